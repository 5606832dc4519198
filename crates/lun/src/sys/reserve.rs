//! The free blocks that a mounted XFS keeps for its own metadata; see ioctl_xfs_getresblks(2).

use rustix::io::Result;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use std::os::fd::AsFd;

/// `struct xfs_fsop_resblks`.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReservedBlocks {
    /// The size of the pool. Freed blocks refill it first.
    pub total: u64,
    /// What the pool holds now.
    pub available: u64,
}

const SET_OPCODE: Opcode = opcode::read_write::<ReservedBlocks>(b'X', 114);
const GET_OPCODE: Opcode = opcode::read::<ReservedBlocks>(b'X', 115);

/// The reserve pool of the file system of `file`.
///
/// # Errors
/// The kernel's errno.
pub fn xfs_reserved_blocks(file: impl AsFd) -> Result<ReservedBlocks> {
    let mut pool = ReservedBlocks::default();
    // SAFETY: the number is XFS_IOC_GET_RESBLKS, which writes a `struct xfs_fsop_resblks` to its argument.
    unsafe { ioctl(file, Updater::<GET_OPCODE, ReservedBlocks>::new(&mut pool)) }?;
    Ok(pool)
}

/// Sets [`ReservedBlocks::total`] until the next mount.
///
/// # Errors
/// The kernel's errno. After `ENOSPC` the size is set, but the pool is not full.
pub fn set_xfs_reserved_blocks(file: impl AsFd, total: u64) -> Result<()> {
    let mut pool = ReservedBlocks { total, available: 0 };
    // SAFETY: the number is XFS_IOC_SET_RESBLKS, which reads and writes a `struct xfs_fsop_resblks` at its argument.
    unsafe { ioctl(file, Updater::<SET_OPCODE, ReservedBlocks>::new(&mut pool)) }
}
