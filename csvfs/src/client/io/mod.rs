//! Moves blocks between this node and the LUN: directly, or redirected through the coordinator.

pub(crate) mod blocks;
pub(crate) mod claim;
pub(crate) mod data_link;
pub(crate) mod data_port;
pub(crate) mod flushes;
pub(crate) mod frames;
pub(crate) mod path;
pub(crate) mod reach;
pub(crate) mod redirector;
pub(crate) mod right;
mod scattered;

use crate::client::io::redirector::Transport;
use crate::client::io::right::Target;
use std::sync::Arc;

/// The largest request on a data connection, in bytes.
pub(crate) const PIECE_BYTES_MAX: usize = 1 << 20;

/// Where the blocks of an I/O go in this round.
pub(crate) enum Blocks {
    Direct(Arc<csv_lun::Lun>),
    Redirected(Transport, Target),
}

/// Which way data goes in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// By LUN blocks, under a layout.
    Blocks,
    /// Through the coordinator's file system.
    Fs,
    /// By the control protocol: redirected, and no transport can be used now, or not yet.
    Call,
}

pub(crate) enum Step<T> {
    Done(T),
    Again,
    /// It has waited for a colliding write of this node.
    Waited,
    /// See [`Moved::Failed`].
    Failed,
    /// See [`Moved::Overdue`].
    Overdue,
}

/// What became of a transfer of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moved {
    Done,
    /// The way changed under it: look again, and repeat it.
    Again,
    /// The LUN failed it, while the path there is good.
    Failed,
    /// The network is too slow to move these blocks while their layout is held.
    Overdue,
}

impl Moved {
    /// What a round comes to that has moved its blocks, with what it has to give.
    pub(crate) fn step<T>(self, value: T) -> Step<T> {
        match self {
            Moved::Done => Step::Done(value),
            Moved::Again => Step::Again,
            Moved::Failed => Step::Failed,
            Moved::Overdue => Step::Overdue,
        }
    }
}
