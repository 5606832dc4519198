//! A store of blocks that were filled with zeros while nobody needed any, for disks that cannot zero by themselves (decision 054).
//! XFS gives them to a file in exchange for a hole, so a burst of first writes does not wait for zeros.
//!
//! The store lies in files without a name. They go with the mount, so a crash leaves nothing to clear up or to trust.

use super::space::{Space, grow, write_zeros};
use super::{FsKind, Result};
use csv_lun::sys;
use csv_types::ByteRange;
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// The store grows by so much at a time, which is what a handover may have to wait for.
const PIECE_BYTES: u64 = 16 << 20;
const STORE_BYTES_MAX: u64 = 1 << 30;
/// The store takes no more than this part of the free space.
const FREE_SHARE: u64 = 16;
/// The zeros for a smaller hole take less time than the commit that it needs anyway.
const HOLE_BYTES_MIN: u64 = 1 << 20;
/// The store is filled when nobody has asked for so long, since zeros would take the disk away from a writer.
const QUIET: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Piece {
    fd: OwnedFd,
    /// The zeros begin here; in front of them are the holes that it got for others.
    offset: u64,
}

/// The blocks that are ready. There are none before a file has needed some.
#[derive(Debug, Default)]
pub(super) struct Store {
    pieces: VecDeque<Piece>,
    asked_at: Option<Instant>,
    /// `None` until it was tried.
    can_exchange: Option<bool>,
}

impl Space<'_> {
    /// Gives a hole zeroed blocks for as long as the store has some, and returns what is left of it. The file grows as needed.
    pub(super) fn take_zeroed(&self, fd: &OwnedFd, mut hole: ByteRange) -> Result<ByteRange> {
        if self.fs.kind != FsKind::Xfs || hole.len() < HOLE_BYTES_MIN {
            return Ok(hole);
        }
        self.fs.zeroed.lock().asked_at = Some(Instant::now());
        while !hole.is_empty() {
            let Some(mut piece) = self.fs.zeroed.lock().pieces.pop_front() else { break };
            let len = hole.len().min(PIECE_BYTES - piece.offset);
            grow(fd, hole.start + len)?;
            if let Err(error) = sys::exchange_range((fd, hole.start), (&piece.fd, piece.offset), len) {
                tracing::debug!(%error, "a file takes no blocks from the store; its zeros are written");
                break;
            }
            hole.start += len;
            piece.offset += len;
            if piece.offset < PIECE_BYTES {
                self.fs.zeroed.lock().pieces.push_front(piece);
            }
        }
        Ok(hole)
    }

    /// Brings the store one piece nearer to the size that it should have. False when there is nothing to do at `now`.
    ///
    /// # Errors
    /// ENOSPC, EIO. The store is empty then, until a file needs it again.
    pub fn tend_zeroed(&self, now: Instant) -> Result<bool> {
        self.resize_store(now).inspect_err(|_| {
            self.empty_store();
        })
    }

    /// Frees the blocks of the store. False when it had none.
    pub(super) fn empty_store(&self) -> bool {
        // Freeing blocks may take long, so the lock is not held for it.
        let previous = std::mem::take(&mut *self.fs.zeroed.lock());
        !previous.pieces.is_empty()
    }

    fn resize_store(&self, now: Instant) -> Result<bool> {
        let store = self.fs.zeroed.lock();
        let Some(asked_at) = store.asked_at.filter(|_| store.can_exchange != Some(false)) else {
            return Ok(false);
        };
        let (bytes, is_tried) = (store.pieces.len() as u64 * PIECE_BYTES, store.can_exchange.is_some());
        drop(store);
        let space = self.fs.statfs()?;
        let wanted = STORE_BYTES_MAX.min((space.bavail * u64::from(space.frsize) + bytes) / FREE_SHARE);
        if !is_tried {
            let can_exchange = self.can_exchange()?;
            self.fs.zeroed.lock().can_exchange = Some(can_exchange);
        } else if bytes > wanted + PIECE_BYTES / 2 {
            let last = self.fs.zeroed.lock().pieces.pop_back();
            drop(last);
        } else if bytes + PIECE_BYTES <= wanted && now >= asked_at + QUIET {
            let piece = self.new_piece()?;
            self.fs.zeroed.lock().pieces.push_back(piece);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn can_exchange(&self) -> Result<bool> {
        let (fd, block) = (self.nameless_file()?, self.fs.align());
        grow(&fd, 2 * block)?;
        Ok(sys::exchange_range((&fd, 0), (&fd, block), block).is_ok())
    }

    fn new_piece(&self) -> Result<Piece> {
        let fd = self.nameless_file()?;
        rustix::fs::fallocate(&fd, FallocateFlags::empty(), 0, PIECE_BYTES)?;
        write_zeros(&fd, ByteRange::new(0, PIECE_BYTES))?;
        self.fs.latch.pass(rustix::fs::fsync(&fd))?;
        Ok(Piece { fd, offset: 0 })
    }

    pub(super) fn nameless_file(&self) -> Result<OwnedFd> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        rustix::fs::openat(self.fs.fds.open_path(self.fs.csvfs_dir)?, c".", flags, Mode::RUSR | Mode::WUSR)
    }
}
