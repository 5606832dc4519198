//! One read or write of the data path that needs no thought any more: which LUN blocks, which buffer, and what is held
//! until it is over.

use super::abi::{InHeader, IoIn};
use crate::client::channel::Caller;
use crate::client::inode::Inode;
use crate::client::prepared::{Prepared, Span};
use crate::redirected::{Permit, Target};
use csv_layout::cache::IoToken;
use csv_lun::{AlignedBuf, Place};
use std::sync::Arc;

/// What an I/O holds until it is over.
#[derive(Debug)]
pub(super) enum Holds {
    /// A layout of this node.
    Layout { inode: Arc<Inode>, token: IoToken },
    /// The I/O is smbd's, for another node.
    Redirected(Box<(Target, Permit)>),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Hot {
    pub(super) unique: u64,
    pub(super) caller: Caller,
    pub(super) holds: Holds,
    pub(super) place: Place,
    /// Whole LUN blocks to move.
    pub(super) block_len: usize,
    /// Where the asked bytes begin in the buffer, and how many they are.
    pub(super) skip: usize,
    pub(super) len: usize,
    /// Offset in the file.
    pub(super) offset: u64,
    pub(super) write: bool,
    /// The ring has already written the reply.
    pub(super) is_answered: bool,
    pub(super) buf: AlignedBuf,
}

impl Hot {
    /// `buf` has the data of a write, or room for the blocks of a read.
    pub(super) fn new(header: &InHeader, io: IoIn, prepared: Prepared<Holds>, buf: AlignedBuf) -> Hot {
        let Prepared { holds, place, span: Span { block_len, skip, len, .. } } = prepared;
        Hot {
            unique: header.unique,
            caller: Caller { handle: io.handle, ..caller(header) },
            holds,
            place,
            block_len,
            skip,
            len,
            offset: io.offset,
            write: header.opcode == super::abi::WRITE,
            is_answered: false,
            buf,
        }
    }

    /// True if an application of this node waits for it.
    pub(super) fn is_own(&self) -> bool {
        matches!(self.holds, Holds::Layout { .. })
    }
}

/// Who asks.
pub(super) fn caller(header: &InHeader) -> Caller {
    Caller {
        request: header.unique,
        uid: header.uid,
        gid: header.gid,
        pid: header.pid,
        umask: 0,
        bound: false,
        tenure: 0,
        handle: 0,
    }
}
