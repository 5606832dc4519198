//! XFS project quotas; see quotactl(2) and xfs_quota(8).

use super::reflink::{options_of, set_options};
use nix::libc;
use rustix::fs::FileType;
use rustix::io::{Errno, Result};
use rustix::mount::{FsOpenFlags, fsopen};
use std::os::fd::{AsFd, AsRawFd};

/// `FS_XFLAG_PROJINHERIT`.
const INHERITS_PROJECT: u32 = 0x200;
const PRJQUOTA: libc::c_int = 2;
const LIMIT_UNIT_BYTES: u64 = 1024;

/// `struct if_dqblk`.
#[repr(C)]
#[derive(Default)]
struct Quota {
    hard_limit: u64,
    soft_limit: u64,
    used_bytes: u64,
    inodes_and_times: [u64; 5],
    valid: u32,
}
const _: () = assert!(size_of::<Quota>() == size_of::<libc::dqblk>());

/// True if this kernel has `CONFIG_XFS_QUOTA`.
#[must_use]
pub fn xfs_has_quotas() -> bool {
    let _loads_the_module = fsopen("xfs", FsOpenFlags::FSOPEN_CLOEXEC);
    std::path::Path::new("/proc/fs/xfs/xqm").exists()
}

/// The project of a regular file or directory, or 0.
///
/// # Errors
/// The kernel's errno.
pub fn project_of(file: impl AsFd) -> Result<u32> {
    options_of(file).map(|options| options.fsx_projid)
}

/// Moves a regular file or a directory, but not its entries, to a project, even beyond its limit. A directory passes it on to new entries.
///
/// # Errors
/// The kernel's errno.
pub fn set_project(file: impl AsFd, project: u32) -> Result<()> {
    let is_directory = FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode) == FileType::Directory;
    let mut options = options_of(&file)?;
    options.fsx_xflags |= if is_directory { INHERITS_PROJECT } else { 0 };
    options.fsx_projid = project;
    set_options(file, options)
}

/// Sets the hard limit of a project in the file system of `file`. 0 removes it.
///
/// # Errors
/// The kernel's errno.
pub fn set_project_limit(file: impl AsFd, project: u32, bytes: u64) -> Result<()> {
    let mut quota =
        Quota { hard_limit: bytes.div_ceil(LIMIT_UNIT_BYTES), valid: libc::QIF_BLIMITS, ..Quota::default() };
    quotactl(file, libc::Q_SETQUOTA, project, &mut quota)
}

/// The space that a project uses in the file system of `file`.
///
/// # Errors
/// The kernel's errno.
pub fn project_bytes(file: impl AsFd, project: u32) -> Result<u64> {
    let mut quota = Quota::default();
    match quotactl(file, libc::Q_GETQUOTA, project, &mut quota) {
        Ok(()) | Err(Errno::NOENT) => Ok(quota.used_bytes),
        Err(errno) => Err(errno),
    }
}

fn quotactl(file: impl AsFd, command: libc::c_int, project: u32, quota: &mut Quota) -> Result<()> {
    let (fd, command) = (file.as_fd().as_raw_fd(), libc::QCMD(command, PRJQUOTA));
    // SAFETY: the command is Q_GETQUOTA or Q_SETQUOTA, which accesses one `struct if_dqblk` at the address.
    let status =
        unsafe { libc::syscall(libc::SYS_quotactl_fd, fd, command, project, std::ptr::from_mut(quota)) };
    if status == 0 { Ok(()) } else { Err(Errno::from_raw_os_error(nix::errno::Errno::last_raw())) }
}
