//! Reads and writes of file data, the whole way: layouts, direct or redirected I/O, small I/O through the
//! coordinator, unaligned writes, appends. The hot path of the FUSE pump answers what a held layout allows at once
//! and sends everything else here, into a thread that may block.
//!
//! Each function is a loop: look at the mode, look at the layout, do the I/O or change what is in the way, look
//! again. Every round makes progress or the loop ends at the operation's time-out or after [`ROUNDS_MAX`] rounds. A
//! direct I/O that fails on its path is repeated block-redirected, so the application sees no error.
//!
//! * [`read`], [`mod@write`]: the loops; * [`blocks`]: LUN blocks, direct or over SMB; * [`layout`]: grants;
//! * [`pages`]: what programs change through a mapping; * [`sync`]: sizes, times and durability.

mod blocks;
mod layout;
mod pages;
mod read;
mod scattered;
pub(super) mod sectors;
mod sync;
mod write;

pub(crate) use blocks::write_through_file;

use super::channel::Caller;
use super::inode::{FileIo, Inode};
use super::modes::read_a_block;
use super::smb_right::SmbPath;
use super::unanswered::SENT_AGAIN;
use super::{VolumeClient, proto_now};
use csv_layout::cache::{IoToken, Outcome, Return};
use csv_lun::LunError;
use csv_types::ModeKind;
use parking_lot::MutexGuard;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Rounds of one operation before it goes through the coordinator whatever else.
const ROUNDS_MAX: u32 = 64;
/// An I/O that the LUN fails while the path to it is good is repeated this often, with a pause before each
/// time. Meanwhile a file system that has shut down is given up, and the I/O succeeds at the next owner; what
/// still fails then is a damaged block.
const FAILED_MAX: u32 = 15;
const FAILED_PAUSE: Duration = Duration::from_millis(200);
/// How often a write that waits for another one checks its mode and whether its process was killed.
const COLLISION_CHECK: Duration = Duration::from_millis(100);
/// Looks at the path before the owner of the file system gives it up, and the pause between them.
const PATH_LOOKS: u32 = 5;
const PATH_PAUSE: Duration = Duration::from_millis(100);
/// A write up to this size into space that is not lent goes along with the request, in bytes.
const SMALL_WRITE_MAX: usize = 64 << 10;
/// Largest request over SMB, in bytes. smbd's buffers are not page-aligned, and FUSE on the coordinator splits what
/// touches more than 256 pages: a full MiB would reach the block service in pieces that are no whole blocks.
pub(crate) const SMB_BYTES_MAX: usize = 512 << 10;

/// A write as FUSE asks for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteAt<'a> {
    /// Place; ignored with `append`.
    pub(crate) offset: u64,
    /// Data.
    pub(crate) data: &'a [u8],
    /// O_APPEND.
    pub(crate) append: bool,
    /// The writer may not keep set-id bits.
    pub(crate) kill_setid: bool,
    /// Written for another node, for which only an overwrite of whole blocks is durable enough: see `fuse::hidden`.
    pub(crate) for_other: bool,
}

/// Where the blocks of an I/O go in this round.
pub(super) enum Blocks {
    Direct(Arc<csv_lun::Lun>),
    Redirected(Arc<csv_smb::pool::SmbPool>, SmbPath),
}

/// Which way data goes in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// By LUN blocks, under a layout.
    Blocks,
    /// Through the coordinator's file system.
    Fs,
    /// By the control protocol: redirected, and SMB cannot be used now, or not yet.
    Call,
}

pub(super) enum Step<T> {
    Done(T),
    Again,
    /// It has waited for a colliding write of this node.
    Waited,
    /// See [`Moved::Failed`].
    Failed,
}

/// What became of a transfer of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Moved {
    Done,
    /// The way changed under it: look again, and repeat it.
    Again,
    /// The LUN failed it, while the path there is good.
    Failed,
}

impl Moved {
    /// What a round comes to that has moved its blocks, with what it has to give.
    pub(super) fn step<T>(self, value: T) -> Step<T> {
        match self {
            Moved::Done => Step::Done(value),
            Moved::Again => Step::Again,
            Moved::Failed => Step::Failed,
        }
    }
}

impl VolumeClient {
    /// A direct I/O failed, on the device or `by_file`: the path is given up for now, or the node is fenced,
    /// or the block is damaged, or the fault is the caller's. May take half a second.
    pub(super) fn direct_failed(&self, error: &LunError, by_file: bool) -> Result<Moved, Errno> {
        match error {
            // Whoever was fenced waits, and goes on when the cluster has let this node in again.
            LunError::PathFailed { .. } | LunError::Shrunk { .. } | LunError::Fenced { .. } => {
                Ok(if self.lun_lost(error) { Moved::Again } else { Moved::Failed })
            }
            // The file system here became read-only, and is given up soon.
            LunError::ReadOnly { .. } if by_file => Ok(Moved::Failed),
            LunError::MountedHere { path } => {
                // Not by csvfs: somebody has mounted it here by hand.
                if self.reach.is_device() && matches!(csv_lun::is_mounted(path), Ok(Some(_))) {
                    self.path_failed(&error.to_string());
                }
                Ok(Moved::Again)
            }
            LunError::ReadOnly { .. }
            | LunError::OutOfBounds { .. }
            | LunError::Misaligned { .. }
            | LunError::BufferTooSmall { .. }
            | LunError::Unsuitable { .. } => {
                self.events.report("lun-error", error.to_string());
                Err(Errno::IO)
            }
        }
    }

    /// Has the path to the LUN failed, and not just one I/O? Then it is given up. One answer is enough to
    /// keep it. Where the file system is mounted a failed path moves the volume, so there it gets more time.
    pub(crate) fn path_given_up(&self, error: &LunError) -> bool {
        let looks = if self.reach.is_device() { 1 } else { PATH_LOOKS };
        for look in 0..looks {
            if look > 0 {
                std::thread::sleep(PATH_PAUSE);
            }
            if self.modes.path_answers() {
                return false;
            }
        }
        self.path_failed(&error.to_string());
        true
    }

    /// A node that does no I/O finds out here that it has lost the LUN. An owner does so by its sign of life.
    pub(crate) fn look_at_path(&self) {
        // A storage may show nothing to a node that it keeps out.
        let is_out = self.is_suspended() || self.is_refused_by_lun() || self.modes.is_unregistered();
        if is_out || !self.modes.is_path_good() || self.is_coordinator() {
            return;
        }
        let Some(lun) = self.modes.lun() else { return };
        // When the LUN refuses a direct table, only the guest hears of it.
        let is_registered = |()| if self.claim.is_lent() { lun.check_registered() } else { Ok(()) };
        match read_a_block(&lun).and_then(is_registered) {
            Ok(()) => self.claim_lun(),
            Err(error) => {
                self.lun_lost(&error);
            }
        }
    }

    /// Does this error of an I/O say that this node has lost the LUN? What follows from that is seen to.
    pub(crate) fn lun_lost(&self, error: &LunError) -> bool {
        match error {
            // Other nodes may still see the full size. The test block is near the old end, so the path returns with that size.
            LunError::PathFailed { .. } | LunError::Shrunk { .. } => self.path_given_up(error),
            LunError::Fenced { .. } => {
                self.refused_by_lun(error.to_string());
                true
            }
            LunError::ReadOnly { .. }
            | LunError::MountedHere { .. }
            | LunError::OutOfBounds { .. }
            | LunError::Misaligned { .. }
            | LunError::BufferTooSmall { .. }
            | LunError::Unsuitable { .. } => false,
        }
    }

    /// Before an I/O is repeated that failed while the path is good; `failed` counts.
    ///
    /// # Errors
    /// EIO when it was repeated often enough: told to the application, as a local disk would.
    pub(super) fn failed_again(&self, inode: &Inode, failed: &mut u32) -> Result<(), Errno> {
        *failed += 1;
        if *failed < FAILED_MAX {
            std::thread::sleep(FAILED_PAUSE);
            return Ok(());
        }
        let text = format!(
            "I/O on file {} fails although the LUN is reachable: a block is damaged, or a thin LUN is full; \
             see the kernel log. The application receives EIO",
            inode.file
        );
        self.events.report("io-error", text);
        Err(Errno::IO)
    }

    /// The beginning of each round of a read or write: which way it goes now. Waits out a pause, which does not count
    /// against the deadline, and until no lost write of this node can arrive any more.
    ///
    /// # Errors
    /// EINTR when the program is killed; EIO after the deadline or when the volume is unavailable here; ENOMEDIUM while it is offline by
    /// order.
    pub(super) fn next_way(&self, caller: Caller, deadline: &mut Instant) -> Result<Way, Errno> {
        loop {
            if self.chan.is_killed(caller) {
                return Err(Errno::INTR);
            }
            if self.chan.is_offline() {
                return Err(Errno::NOMEDIUM);
            }
            if Instant::now() >= *deadline {
                return Err(Errno::IO);
            }
            // The end of this ownership waits for what is done for other nodes; they ask the next owner.
            if caller.bound && self.reach.owner().is_none() {
                return Err(Errno::IO);
            }
            let way = match self.modes.kind() {
                ModeKind::Unavailable => return Err(Errno::IO),
                ModeKind::Paused => {
                    self.wait_for(caller, ModeKind::Paused, || false)?;
                    *deadline = Instant::now() + self.chan.timeout(caller);
                    continue;
                }
                ModeKind::FsRedirected | ModeKind::BlockRedirected if !self.smb_is_ready() => Way::Call,
                ModeKind::FsRedirected => {
                    self.wait_for_reclaim(caller)?;
                    Way::Fs
                }
                // The file system is being mounted or unmounted here.
                ModeKind::Direct if self.reach.is_closed() => {
                    self.wait_for(caller, ModeKind::Direct, || !self.reach.is_closed())?;
                    *deadline = Instant::now() + self.chan.timeout(caller);
                    continue;
                }
                ModeKind::Direct | ModeKind::BlockRedirected => Way::Blocks,
            };
            // What is done for another node waits for that node's doubts, not for this one's.
            if !caller.bound {
                self.settle_smb(caller)?;
            }
            return Ok(way);
        }
    }

    /// Nothing goes through the coordinator's files while it is being told what this node holds: a lock may turn out to be lost.
    ///
    /// # Errors
    /// EINTR.
    pub(super) fn wait_for_reclaim(&self, caller: Caller) -> Result<(), Errno> {
        if !self.is_reclaiming() {
            return Ok(());
        }
        self.wait_for(caller, self.modes.kind(), || !self.is_reclaiming())
    }

    /// Waits until the mode is not `seen` any more or `over` is true, however long that takes.
    ///
    /// # Errors
    /// EINTR.
    fn wait_for(&self, caller: Caller, seen: ModeKind, over: impl Fn() -> bool) -> Result<(), Errno> {
        let killed = std::cell::Cell::new(false);
        self.modes.wait_change(seen, || {
            killed.set(killed.get() || self.chan.is_killed(caller));
            let in_vain = caller.bound && self.reach.owner().is_none() || self.chan.is_offline();
            killed.get() || over() || in_vain
        });
        if killed.get() { Err(Errno::INTR) } else { Ok(()) }
    }

    /// The path to the LUN failed: redirect, and probe until it is back.
    pub(crate) fn path_failed(&self, why: &str) {
        self.modes.path_failed(why);
    }

    /// The token of an I/O that needs no read-modify-write.
    pub(crate) fn plain_hit(&self, inode: &Inode, outcome: Outcome) -> Option<IoToken> {
        match outcome {
            Outcome::Hit(token) => Some(token),
            Outcome::HitRmw(token) => {
                self.end_io(inode, token, false);
                None
            }
            Outcome::Busy | Outcome::Miss => None,
        }
    }

    /// Ends an I/O under a layout and sends what became free to return. Returns true if a write has taken effect; any other write
    /// must not be acknowledged.
    pub(crate) fn end_io(&self, inode: &Inode, token: IoToken, wrote: bool) -> bool {
        self.end_io_of(inode, token, wrote, None)
    }

    /// As [`VolumeClient::end_io`]; `append` is the request, if it is an append, which must not be done once more.
    pub(super) fn end_io_of(&self, inode: &Inode, token: IoToken, wrote: bool, append: Option<u64>) -> bool {
        let mut returns: Vec<Return> = Vec::new();
        let mut io = inode.io.lock();
        let wrote = io.cache.end(token, wrote, &mut returns);
        if wrote {
            io.appended = append.map_or(io.appended, |request| request & !SENT_AGAIN);
            self.note_written(inode, &mut io);
        }
        self.send_returns(inode.file, &mut io, &returns);
        inode.io_ended.notify_all();
        wrote
    }

    /// Locks a file's layout for an I/O in the current mode.
    fn lock_for_io<'a>(&self, inode: &'a Inode) -> MutexGuard<'a, FileIo> {
        let mut io = inode.io.lock();
        if self.modes.kind() == ModeKind::BlockRedirected {
            io.forget_unindexed();
        }
        io
    }

    /// Blocks of a file were written on the LUN: it has another time, and something to be flushed.
    pub(crate) fn note_written(&self, inode: &Inode, io: &mut FileIo) {
        // The kernel does not know of every write: some are done for other nodes, and others end after it has asked again.
        if io.wrote_at.replace(proto_now()).is_none() {
            self.inodes.note_written(inode.file);
            self.meta.changed(inode.file);
        }
        let was_flushed = !io.on_device.any();
        io.on_device.made(csv_types::Epoch::default());
        if was_flushed {
            self.inodes.note_unsynced(inode.file, io);
        }
        io.note(&self.book, inode.file);
    }
}
