//! XFS calls for files that share blocks: cloning, the copy-on-write extent size, and leftover reservations.

use rustix::io::Result;
use rustix::ioctl::{Opcode, Setter, Updater, ioctl, opcode};
use std::os::fd::{AsFd, AsRawFd};

/// `struct file_clone_range`.
#[repr(C)]
struct CloneRange {
    source_fd: i64,
    source_offset: u64,
    len: u64,
    target_offset: u64,
}

/// `struct fsxattr`.
#[repr(C)]
#[derive(Default)]
pub(super) struct InodeOptions {
    pub(super) flags: u32,
    extent_bytes: u32,
    extents: u32,
    pub(super) project: u32,
    cow_extent_bytes: u32,
    pad: [u8; 8],
}
const _: () = assert!(size_of::<InodeOptions>() == 28);

/// `struct xfs_fs_eofblocks`.
#[repr(C, align(8))]
struct Collection {
    version: u32,
    flags: u32,
    filters: [u32; 30],
}
const _: () = assert!(size_of::<Collection>() == 128);

const CLONE_RANGE_OPCODE: Opcode = opcode::write::<CloneRange>(0x94, 13);
const GET_OPTIONS_OPCODE: Opcode = opcode::read::<InodeOptions>(b'X', 31);
const SET_OPTIONS_OPCODE: Opcode = opcode::write::<InodeOptions>(b'X', 32);
const COLLECT_OPCODE: Opcode = opcode::read::<Collection>(b'X', 58);

/// `FS_XFLAG_COWEXTSIZE`.
const HAS_COW_EXTENT_SIZE: u32 = 0x0001_0000;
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
    let source_fd = source.0.as_fd().as_raw_fd().into();
    let range = CloneRange { source_fd, source_offset: source.1, len, target_offset: target.1 };
    // SAFETY: the number is FICLONERANGE, which reads a `struct file_clone_range` from its argument and writes nothing.
    unsafe { ioctl(target.0, Setter::<CLONE_RANGE_OPCODE, CloneRange>::new(range)) }
}

pub(super) fn options_of(file: impl AsFd) -> Result<InodeOptions> {
    let mut options = InodeOptions::default();
    // SAFETY: the number is FS_IOC_FSGETXATTR, which writes a `struct fsxattr` to its argument.
    unsafe { ioctl(file, Updater::<GET_OPTIONS_OPCODE, InodeOptions>::new(&mut options)) }?;
    Ok(options)
}

/// The unit in which XFS reserves blocks for copy-on-write, if the file or directory has its own.
///
/// # Errors
/// The kernel's errno.
pub fn cow_extent_bytes(file: impl AsFd) -> Result<Option<u32>> {
    let options = options_of(file)?;
    Ok((options.flags & HAS_COW_EXTENT_SIZE != 0).then_some(options.cow_extent_bytes))
}

/// Sets the value that [`cow_extent_bytes`] returns.
///
/// # Errors
/// The kernel's errno: `EINVAL` without reflink.
pub fn set_cow_extent_bytes(file: impl AsFd, bytes: u32) -> Result<()> {
    let before = options_of(&file)?;
    let options =
        InodeOptions { flags: before.flags | HAS_COW_EXTENT_SIZE, cow_extent_bytes: bytes, ..before };
    set_options(file, options)
}

pub(super) fn set_options(file: impl AsFd, options: InodeOptions) -> Result<()> {
    // SAFETY: the number is FS_IOC_FSSETXATTR, which reads a `struct fsxattr` from its argument and writes nothing.
    unsafe { ioctl(file, Setter::<SET_OPTIONS_OPCODE, InodeOptions>::new(options)) }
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
