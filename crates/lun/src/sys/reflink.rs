//! XFS calls for files that share blocks: cloning, the copy-on-write extent size, and leftover reservations.

use linux_raw_sys::general::{FS_XFLAG_COWEXTSIZE, file_clone_range, fsxattr};
use rustix::io::Result;
use rustix::ioctl::{Opcode, Setter, Updater, ioctl, opcode};
use std::os::fd::{AsFd, AsRawFd};

/// `struct xfs_fs_eofblocks`.
#[repr(C, align(8))]
struct Collection {
    version: u32,
    flags: u32,
    filters: [u32; 30],
}
const _: () = assert!(size_of::<Collection>() == 128);

const CLONE_RANGE_OPCODE: Opcode = opcode::write::<file_clone_range>(0x94, 13);
const GET_OPTIONS_OPCODE: Opcode = opcode::read::<fsxattr>(b'X', 31);
const SET_OPTIONS_OPCODE: Opcode = opcode::write::<fsxattr>(b'X', 32);
const COLLECT_OPCODE: Opcode = opcode::read::<Collection>(b'X', 58);

/// `XFS_EOF_FLAGS_SYNC`: wait for each inode's lock instead of skipping the inode.
const COLLECT_SYNC: u32 = 1;

/// Makes `len` bytes of `target` share the blocks of `source`; see ioctl_ficlonerange(2). Each is a file and an offset.
///
/// # Errors
/// The kernel's errno: `EINVAL` for a range that is not aligned and does not end both files, `EOPNOTSUPP` without reflink.
pub fn clone_range(source: (impl AsFd, u64), target: (impl AsFd, u64), len: u64) -> Result<()> {
    // To the kernel, 0 means up to the end of the source.
    if len == 0 {
        return Ok(());
    }
    let src_fd = source.0.as_fd().as_raw_fd().into();
    let range = file_clone_range { src_fd, src_offset: source.1, src_length: len, dest_offset: target.1 };
    // SAFETY: the number is FICLONERANGE, which reads a `struct file_clone_range` from its argument and writes nothing.
    unsafe { ioctl(target.0, Setter::<CLONE_RANGE_OPCODE, file_clone_range>::new(range)) }
}

pub(super) fn options_of(file: impl AsFd) -> Result<fsxattr> {
    let mut options = fsxattr {
        fsx_xflags: 0,
        fsx_extsize: 0,
        fsx_nextents: 0,
        fsx_projid: 0,
        fsx_cowextsize: 0,
        fsx_pad: [0; 8],
    };
    // SAFETY: the number is FS_IOC_FSGETXATTR, which writes a `struct fsxattr` to its argument.
    unsafe { ioctl(file, Updater::<GET_OPTIONS_OPCODE, fsxattr>::new(&mut options)) }?;
    Ok(options)
}

/// The XFS options that a directory passes on to new files: flags, project and the two extent size hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InheritedOptions([u32; 4]);

impl InheritedOptions {
    /// # Errors
    /// The kernel's errno.
    pub fn of(dir: impl AsFd) -> Result<InheritedOptions> {
        let of = options_of(dir)?;
        let flags = of.fsx_xflags & !linux_raw_sys::general::FS_XFLAG_HASATTR;
        Ok(InheritedOptions([flags, of.fsx_projid, of.fsx_extsize, of.fsx_cowextsize]))
    }

    /// # Errors
    /// The kernel's errno.
    pub fn set(self, dir: impl AsFd) -> Result<()> {
        let InheritedOptions([fsx_xflags, fsx_projid, fsx_extsize, fsx_cowextsize]) = self;
        let before = options_of(&dir)?;
        set_options(dir, fsxattr { fsx_xflags, fsx_projid, fsx_extsize, fsx_cowextsize, ..before })
    }
}

/// The unit in which XFS reserves blocks for copy-on-write, if the file or directory has its own.
///
/// # Errors
/// The kernel's errno.
pub fn cow_extent_bytes(file: impl AsFd) -> Result<Option<u32>> {
    let options = options_of(file)?;
    Ok((options.fsx_xflags & FS_XFLAG_COWEXTSIZE != 0).then_some(options.fsx_cowextsize))
}

/// Sets the value that [`cow_extent_bytes`] returns.
///
/// # Errors
/// The kernel's errno: `EINVAL` without reflink.
pub fn set_cow_extent_bytes(file: impl AsFd, bytes: u32) -> Result<()> {
    let before = options_of(&file)?;
    let options =
        fsxattr { fsx_xflags: before.fsx_xflags | FS_XFLAG_COWEXTSIZE, fsx_cowextsize: bytes, ..before };
    set_options(file, options)
}

pub(super) fn set_options(file: impl AsFd, options: fsxattr) -> Result<()> {
    // SAFETY: the number is FS_IOC_FSSETXATTR, which reads a `struct fsxattr` from its argument and writes nothing.
    unsafe { ioctl(file, Setter::<SET_OPTIONS_OPCODE, fsxattr>::new(options)) }
}

/// Frees the unused copy-on-write reservations in the file system of `file`. The kernel skips files that have dirty pages or
/// direct I/O in flight.
///
/// # Errors
/// The kernel's errno.
pub fn free_cow_reservations(file: impl AsFd) -> Result<()> {
    let all = Collection { version: 1, flags: COLLECT_SYNC, filters: [0; 30] };
    // SAFETY: the number is XFS_IOC_FREE_EOFBLOCKS, which reads a `struct xfs_fs_eofblocks` from its argument and writes nothing.
    unsafe { ioctl(file, Setter::<COLLECT_OPCODE, Collection>::new(all)) }
}
