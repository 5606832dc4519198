//! The kernel's control file that aborts a FUSE connection.

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, openat, statx};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use std::os::fd::OwnedFd;
use std::path::Path;

/// Opens it for the connection that is mounted at `mount_point`. It stays with that one, even if its number is used again.
pub(super) fn open(mount_point: &Path) -> rustix::io::Result<OwnedFd> {
    let connection = statx(CWD, mount_point, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    if !connection.stx_attributes.contains(rustix::fs::StatxAttributes::MOUNT_ROOT) {
        return Err(rustix::io::Errno::INVAL);
    }
    // The host need not have the control file system mounted.
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let control = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    openat(
        control,
        format!("{}/abort", connection.stx_dev_minor),
        OFlags::WRONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )
}
