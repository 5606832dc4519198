//! Sizes and times of what was written under a grant, and making it durable.

use super::Services;
use crate::client::cache::meta::MetaCache;
use crate::client::channel::{Answerer, Caller, Channel};
use crate::client::inode::losses::Tell;
use crate::client::inode::{FileIo, Inode, InodeTable};
use crate::client::io::Moved;
use crate::client::io::flushes::Flushes;
use crate::client::io::path::LunPath;
use crate::client::layouts::LayoutClient;
use crate::client::open::guest_claims::GuestClaims;
use crate::client::open::{OpenFiles, OpenHandle};
use crate::client::state::Base;
use crate::client::state::attached::Attached;
use crate::client::state::lease::SessionLease;
use crate::client::state::modes::Modes;
use crate::events::Events;
use crate::restart_file::RestartFile;
use csv_proto as proto;
use csv_types::Epoch;
use parking_lot::MutexGuard;
use proto::call::Op;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often somebody who waits for another one's commit looks whether he was killed.
const KILLED_LOOK: Duration = Duration::from_millis(100);

/// Whether an open file that is told of a loss is told again the next time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Always,
    ForGuest,
}

#[derive(Debug)]
pub(crate) struct Syncer {
    flushes: Flushes,
    chan: Arc<Channel>,
    inodes: Arc<InodeTable>,
    modes: Arc<Modes>,
    attached: Arc<Attached>,
    events: Arc<Events>,
    restart_file: Arc<RestartFile>,
    lease: Arc<SessionLease>,
    meta: Arc<MetaCache>,
    guests: Arc<GuestClaims>,
    files: Arc<OpenFiles>,
    path: Arc<LunPath>,
    layouts: Arc<LayoutClient>,
}

impl Syncer {
    pub(crate) fn new(base: &Base, lower: &Services) -> Arc<Syncer> {
        Arc::new(Syncer {
            flushes: Flushes::default(),
            chan: base.chan.clone(),
            inodes: base.inodes.clone(),
            modes: base.modes.clone(),
            attached: base.attached.clone(),
            events: base.events.clone(),
            restart_file: base.restart_file.clone(),
            lease: base.lease.clone(),
            meta: lower.meta.clone(),
            guests: lower.guests.clone(),
            files: lower.files.clone(),
            path: lower.path.clone(),
            layouts: lower.layouts.clone(),
        })
    }

    /// Tells the coordinator the size and the time of what was written under a grant.
    pub(crate) fn commit(&self, caller: Caller, inode: &Arc<Inode>) -> Result<(), Errno> {
        // What somebody else is telling must have arrived too: a time that is set next would be overtaken by it.
        let _turn = self.turn_to_commit(caller, inode)?;
        let (size, mtime, seen_seq, direct_writes) = {
            let mut io = inode.io.lock();
            let size = io.cache.uncommitted_size();
            io.telling = io.wrote_at.take();
            (size, io.telling, io.cache.seen_seq(), io.direct_writes.begin())
        };
        if size.is_none() && mtime.is_none() {
            return Ok(());
        }
        let op = Op::LayoutCommit(proto::LayoutCommit {
            file: Some(inode.file.into()),
            size,
            mtime,
            kill_suidgid: false,
            seen_seq,
        });
        let file = inode.clone();
        // This runs before the next Welcome can say that unsynced data was lost.
        let note = Box::new(move |reply: &proto::Reply, by: Answerer| {
            // Another node's coordinator has synced the file before it confirms a size.
            if size.is_some() && reply.errno == 0 {
                let mut io = file.io.lock();
                if by.is_remote || reply.is_durable {
                    io.direct_writes.done(direct_writes);
                } else {
                    io.at_coordinator.made(by.epoch);
                }
            }
        });
        let outcome = self.chan.call_with(caller, op, Some(note), self.chan.timeout(caller));
        self.meta.changed(inode.file);
        let mut io = inode.io.lock();
        io.telling = None;
        self.inodes.note_unsynced(inode.file, &io);
        match outcome {
            Ok(_) => {
                if let Some(size) = size {
                    io.cache.size_committed(size);
                }
                io.told.note(self.meta.ask(), None, mtime);
                io.note(&self.restart_file, inode.file);
                Ok(())
            }
            Err(error) => {
                if io.wrote_at.is_none() {
                    io.wrote_at = mtime;
                }
                Err(error)
            }
        }
    }

    fn turn_to_commit<'a>(&self, caller: Caller, inode: &'a Inode) -> Result<MutexGuard<'a, ()>, Errno> {
        let deadline = Instant::now() + self.chan.timeout(caller);
        loop {
            if let Some(turn) = inode.commits.try_lock_for(KILLED_LOOK) {
                return Ok(turn);
            }
            if self.chan.is_killed(caller) {
                return Err(Errno::INTR);
            }
            if Instant::now() >= deadline {
                return Err(Errno::IO);
            }
        }
    }

    /// Has `Syncer::flush` anything to do?
    pub(crate) fn has_to_flush(&self, caller: Caller, inode: &Inode) -> bool {
        let io = inode.io.lock();
        io.has_uncommitted()
            || io.is_volatile()
            || io.stranded_size.is_some()
            || io.losses.concern(caller.handle)
    }

    /// close(2): makes what was written durable, because most kernels do not pass sync(2) on. Guests flush their own disks.
    ///
    /// It tells the open file when acknowledged data may be lost (safety rule 7):
    /// the lease ended over a size that was not committed, a coordinator went down without writing back what
    /// went through it, or a flush of the LUN failed. Who has the file open for reading hears of it from
    /// fsync only.
    ///
    /// The report stays for the next fsync. This may be the close of a duplicate, as in a child process, whose result nobody checks.
    ///
    /// # Errors
    /// EIO for lost data; those of the commit.
    pub(crate) fn flush(&self, caller: Caller, inode: &Arc<Inode>) -> Result<(), Errno> {
        // With the usual timeout for a guest disk too: nothing interrupts the close of a process that is exiting.
        self.commit(Caller { handle: 0, ..caller }, inode)?;
        let reads = |open: &OpenHandle| open.flags & libc::O_ACCMODE.cast_unsigned() == 0;
        if self.files.handles.lock().get(&caller.handle).is_some_and(reads) {
            return Ok(());
        }
        if inode.io.lock().stranded_size.is_some() {
            return Err(Errno::IO);
        }
        let begun = Some(inode.io.lock()).filter(|io| io.is_volatile()).map(|io| io.at_coordinator.begin());
        if let Some(begun) = begun.filter(|_| !self.chan.guests.contains(caller.handle)) {
            self.sync_there(Caller { handle: 0, ..caller }, inode, begun, false)?;
        }
        self.report_loss(caller, inode, Repeat::Always)
    }

    /// Tells an open file that acknowledged data may be lost: once, but a guest's disk each time. QEMU repeats a flush that has
    /// failed when its guest is let go on, and the guest would take the success of that one for the answer.
    fn report_loss_once(&self, caller: Caller, inode: &Inode) -> Result<(), Errno> {
        if self.chan.guests.is_displaced(caller.handle) {
            return Err(Errno::IO);
        }
        self.report_loss(caller, inode, Repeat::ForGuest)
    }

    fn report_loss(&self, caller: Caller, inode: &Inode, repeat: Repeat) -> Result<(), Errno> {
        if !inode.io.lock().losses.concern(caller.handle) {
            return Ok(());
        }
        let tell = if repeat == Repeat::Always || self.chan.guests.contains(caller.handle) {
            inode.io.lock().losses.tell_again(caller.handle)
        } else {
            let tell = inode.io.lock().losses.tell(caller.handle);
            self.files.loss_reported(caller.handle);
            tell
        };
        if tell == Tell::New {
            let text = format!(
                "data written to file {} may be lost; fsync or close returns EIO to each process that has it open",
                inode.file
            );
            self.events.report("data-lost", text);
        }
        if tell == Tell::Nothing { Ok(()) } else { Err(inode.io.lock().losses.errno()) }
    }

    /// Answers [`csv_lun::disk::LOSS_OPCODE`].
    pub(crate) fn has_guest_lost(&self, inode: &Inode) -> bool {
        // The guest has stopped at an error. Under a direct table that error came from the LUN itself, past csvfs,
        // and may have been that of a flush.
        if self.attached.may_have_failed_flush(inode.file) && !self.path.finds_itself_fenced() {
            let text = format!("the LUN has failed a request from the attached disk of file {}", inode.file);
            self.events.report("data-lost", format!("{text}; writes that were not flushed may be lost"));
            let mut io = inode.io.lock();
            self.files.has_lost(inode.file, &mut io);
            // This answer reports the loss. Otherwise the restarted guest would be told of it, and be restarted again.
            io.losses.tell(0);
            drop(io);
            self.attached.ring(Some(inode.file));
            return true;
        }
        let untold = inode.io.lock().losses.untold();
        untold.into_iter().any(|handle| self.chan.guests.contains(handle))
            || self.files.open_as(inode.file).into_iter().any(|handle| self.files.lost.bars(handle))
    }

    /// Notes a loss for every file of which `lost` says so.
    fn note_lost(&self, lost: impl Fn(&mut FileIo) -> bool) {
        for inode in self.inodes.all() {
            let mut io = inode.io.lock();
            if lost(&mut io) {
                self.files.has_lost(inode.file, &mut io);
                self.inodes.note_unsynced(inode.file, &io);
            }
        }
    }

    /// A coordinator ended without writing back: what depended on it is lost. A size that only this node knows is
    /// not: what was written is on the LUN, the space for it was durable when it was granted, and the next
    /// coordinator is told the size.
    pub(crate) fn unsynced_lost(&self, epoch: Epoch) {
        self.repeat_times();
        self.note_lost(|io| {
            let lost = io.at_coordinator.older_than(epoch);
            if lost {
                io.at_coordinator.forget();
            }
            lost
        });
    }

    /// Reports the times of open files again, since the previous coordinator may not have committed them.
    fn repeat_times(&self) {
        for inode in self.files.open_files().into_iter().filter_map(|file| self.inodes.by_file(file)) {
            let mut io = inode.io.lock();
            if io.direct_writes.any() && io.wrote_at.is_none() {
                io.wrote_at = io.direct_write_time;
                self.inodes.note_written(inode.file);
            }
        }
    }

    /// The coordinator of `epoch` has written back all that went through it, so no later power
    /// cut can lose that.
    pub(crate) fn written_back(&self, epoch: Epoch) {
        if self.chan.epoch() != epoch {
            return;
        }
        self.chan.written_back(epoch);
        for inode in self.inodes.all() {
            let mut io = inode.io.lock();
            // A sync must wait for the next Welcome, which reports an unconfirmed size as lost.
            if !self.layouts.returned_sizes.is_unconfirmed(inode.file) {
                io.at_coordinator.forget();
                self.inodes.note_unsynced(inode.file, &io);
            }
        }
    }

    /// Notes the loss of logged writes that a new coordinator has not found, as after a LUN
    /// has lost its cache.
    pub(crate) fn look_for_logged(&self, welcome: &proto::Welcome) {
        self.note_lost(|io| io.logged.is_lost(welcome));
    }

    /// A flush of the LUN's cache failed: whatever was in it may be lost, of every file, and a later flush
    /// would not say so.
    pub(crate) fn device_lost(&self) {
        self.note_lost(FileIo::lose_device_cache);
    }

    /// fsync(2), fdatasync(2). What this node wrote to the LUN is flushed by this node; size and times, and
    /// whatever went through the coordinator, are made durable there.
    pub(crate) fn fsync(&self, caller: Caller, inode: &Arc<Inode>, datasync: bool) -> Result<(), Errno> {
        // A time is no data; the coordinator is told within a second, or when somebody asks.
        if !datasync || inode.io.lock().has_new_size() {
            self.commit(caller, inode)?;
        }
        self.report_loss_once(caller, inode)?;
        // Asked once: who has the file system mounted may change meanwhile, and one of the two must be done.
        let by_device = self.path.reach.is_device();
        let opens = inode.io.lock().unflushed_opens;
        let (on_device, at_coordinator, ask_coordinator) = {
            let io = inode.io.lock();
            // Where the file system is mounted only its own sync reaches the disk.
            let ask = !datasync || !by_device || self.has_data_elsewhere(&io);
            (io.on_device.any().then(|| io.on_device.begin()), io.at_coordinator.begin(), ask)
        };
        if (on_device.is_some() || opens.any() && !ask_coordinator) && by_device {
            self.flush_lun()?;
        }
        if ask_coordinator || !self.modes.is_direct() {
            let was_stranded = inode.io.lock().stranded_size.is_some();
            self.sync_there(caller, inode, at_coordinator, datasync)?;
            if was_stranded {
                self.guests.give_up_size(inode);
            }
        }
        if let Some(begun) = on_device {
            let mut io = inode.io.lock();
            io.on_device.done(begun);
            self.inodes.note_unsynced(inode.file, &io);
        }
        inode.io.lock().unflushed_opens.done(opens.begin());
        if datasync && by_device && self.modes.is_direct() {
            let widening = inode.io.lock().widening_after_flush();
            if let Some(Err(error)) = widening.map(|need| self.layouts.get_layout(caller, inode, need)) {
                tracing::debug!(%error, file = %inode.file, "the next flush goes to the coordinator too");
            }
        }
        // The coordinator may have changed meanwhile, and the next one has nothing to write of what the
        // previous lost.
        self.report_loss_once(caller, inode)
    }

    /// May there be data of the file that a flush of the LUN by this node does not make durable?
    fn has_data_elsewhere(&self, io: &FileIo) -> bool {
        // Nothing is held of a file that seems to be empty: others may have written it, and its name may be
        // in the intent log.
        io.at_coordinator.any() || !io.holds_whole_file() || !self.lease.is_alive()
    }

    /// Has fdatasync(2) nothing to do?
    pub(crate) fn has_durable_data(&self, caller: Caller, inode: &Inode) -> bool {
        let io = inode.io.lock();
        !io.on_device.any()
            && !io.unflushed_opens.any()
            && !io.has_new_size()
            && !io.losses.concern(caller.handle)
            && !self.files.lost.bars(caller.handle)
            && !self.has_data_elsewhere(&io)
            && self.path.reach.is_device()
            && self.modes.is_direct()
    }

    /// syncfs(2) and sync(2): whatever was written on this node is made durable, and whatever else the
    /// coordinator has in memory.
    ///
    /// # Errors
    /// EIO, also when data was lost of which no program has been told; EINTR.
    pub(crate) fn syncfs(&self, caller: Caller) -> Result<(), Errno> {
        let (inodes, mut outcome) = (self.inodes.all(), Ok(()));
        for inode in inodes.iter().filter(|inode| inode.io.lock().has_uncommitted()) {
            match self.commit(caller, inode) {
                // It was removed meanwhile.
                Ok(()) | Err(Errno::STALE | Errno::NOENT) => {}
                Err(errno) => outcome = Err(errno),
            }
        }
        if self.path.reach.is_device() && inodes.iter().any(|inode| inode.io.lock().on_device.any()) {
            self.flush_lun()?;
        }
        self.chan.call(caller, Op::Syncfs(proto::SyncFs {}))?;
        if inodes.iter().any(|inode| inode.io.lock().losses.concern(0)) {
            return Err(Errno::IO);
        }
        outcome
    }

    /// Makes what had been done at the coordinator when `begun` was noted durable there.
    fn sync_there(&self, caller: Caller, inode: &Inode, begun: u64, datasync: bool) -> Result<(), Errno> {
        let op = Op::Fsync(proto::Fsync { file: Some(inode.file.into()), datasync, dir: false });
        let (logged, direct_writes) = {
            let io = inode.io.lock();
            (io.logged, (!datasync && !io.has_uncommitted()).then(|| io.direct_writes.begin()))
        };
        self.chan.call(caller, op)?;
        let mut io = inode.io.lock();
        io.at_coordinator.done(begun);
        io.logged.synced(logged);
        io.direct_writes.done(direct_writes.unwrap_or(0));
        self.inodes.note_unsynced(inode.file, &io);
        Ok(())
    }

    /// A size that a recall took along was told to a coordinator that had others waiting for it.
    fn sync_size_left(&self, inode: &Inode) -> Result<(), Errno> {
        let begun = {
            let mut io = inode.io.lock();
            if !std::mem::take(&mut io.size_left) {
                return Ok(());
            }
            io.at_coordinator.begin()
        };
        let synced = self.sync_there(Caller::default(), inode, begun, true);
        inode.io.lock().size_left |= synced.is_err();
        synced
    }

    pub(crate) fn flush_lun(&self) -> Result<(), Errno> {
        if !self.modes.is_direct() {
            return Ok(());
        }
        let Some(lun) = self.modes.lun() else { return Ok(()) };
        self.flushes.run(|| match lun.flush() {
            Ok(()) => Ok(()),
            // What the device itself says is lost no flush by another way brings back.
            Err(error) if error.is_of_device() => {
                self.events.report("lun-error", error.to_string());
                self.device_lost();
                Ok(())
            }
            Err(error) => match self.path.direct_failed(&error, false)? {
                // The coordinator's flush (which follows in any other mode) reaches the same device.
                Moved::Done | Moved::Again | Moved::Overdue => Ok(()),
                // The device itself failed it, and no other way mends that.
                Moved::Failed => {
                    self.device_lost();
                    Ok(())
                }
            },
        })
    }

    /// Files written since their last commit, for the timer.
    pub(crate) fn commit_all(&self) {
        for inode in self.inodes.written() {
            let committed = if inode.io.lock().has_uncommitted() {
                let committed = self.commit(Caller::default(), &inode);
                self.layouts.closed(&inode);
                committed
            } else {
                Ok(())
            };
            let committed = committed.and_then(|()| self.sync_size_left(&inode));
            if let Err(error) = committed {
                tracing::debug!(%error, file = %inode.file, "commit is tried again later");
                if error == Errno::IO {
                    // Nobody answers: the others would wait as long.
                    return;
                }
            }
        }
    }
}
