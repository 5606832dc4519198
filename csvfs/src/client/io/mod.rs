//! Moves blocks between this node and the LUN: directly, or redirected through the coordinator.

pub(crate) mod blocks;
pub(crate) mod claim;
pub(crate) mod flushes;
pub(crate) mod path;
pub(crate) mod reach;
pub(crate) mod redirector;
mod scattered;
pub(crate) mod smb_right;

use crate::client::io::smb_right::SmbPath;
use std::sync::Arc;

/// Largest request over SMB, in bytes. smbd's buffers are not page-aligned, and FUSE on the coordinator splits what
/// touches more than 256 pages: a full MiB would reach the block service in pieces that are no whole blocks.
pub(crate) const SMB_BYTES_MAX: usize = 512 << 10;

/// Where the blocks of an I/O go in this round.
pub(crate) enum Blocks {
    Direct(Arc<csv_lun::Lun>),
    Redirected(Arc<csv_smb::pool::SmbPool>, SmbPath),
}

/// Which way data goes in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// By LUN blocks, under a layout.
    Blocks,
    /// Through the coordinator's file system.
    Fs,
    /// By the control protocol: redirected, and SMB cannot be used now, or not yet.
    Call,
}

pub(crate) enum Step<T> {
    Done(T),
    Again,
    /// It has waited for a colliding write of this node.
    Waited,
    /// See [`Moved::Failed`].
    Failed,
}

/// What became of a transfer of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moved {
    Done,
    /// The way changed under it: look again, and repeat it.
    Again,
    /// The LUN failed it, while the path there is good.
    Failed,
}

impl Moved {
    /// What a round comes to that has moved its blocks, with what it has to give.
    pub(crate) fn step<T>(self, value: T) -> Step<T> {
        match self {
            Moved::Done => Step::Done(value),
            Moved::Again => Step::Again,
            Moved::Failed => Step::Failed,
        }
    }
}
