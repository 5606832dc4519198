//! The intent log, `/.csvfs/intents`: while other nodes make many files, each change costs one write
//! to the LUN instead of a commit of the journal. The next coordinator does again what the journal
//! has missed (decision 056).
//!
//! ```text
//!       BURST_MIN files in a period           a period with fewer
//! idle ─────────────────────────────> burst ───────────────────────────────────> idle
//!                                     │   ^   (checkpoint; spares are removed)
//!                                     └───┘
//!           checkpoint: each period; new spares; no room left; another change of a young file
//! ```
//!
//! Only three changes are logged: a spare gets a name, and a *young* file is written or gets other
//! attributes. A file is young from its name until the next checkpoint, which writes its data, commits the
//! journal and so empties the log. A replay is right because:
//!
//! * Whatever else changes a young file, grants it or syncs it has a checkpoint made first
//!   ([`BackingFs::leave_log`]), so a replay overwrites nothing newer.
//! * A name is logged only while the journal has all that it may rest on ([`super::name_changes`]), so a
//!   replay finds its place as it was.
//! * A name is given again only to what still is a spare, so a replay undoes no later rename or removal.
//! * The attribute that names the valid batches changes in the journal, ahead of all
//!   that follows a checkpoint.
//!
//! Batches hold file contents, which must not outlive their files. So they are overwritten with zeros at the
//! end of each period, at syncfs, and after a replay.

use super::attr::{file_type, set_attr_of};
use super::data::pwrite_full;
use super::intents::{self, Head, Intent, LOG_BYTES, LOG_NAME, Named, Nonce};
use super::spares::{Kind, Spare, Spares};
use super::times::change_time;
use super::{BackingFs, CallKey, Result, id_in};
use bytes::Bytes;
use csv_lun::sys;
use csv_proto::{Attr, LogPosition, SetAttr};
use csv_types::{ByteRange, Epoch, FileId};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A larger write would be written twice for little gain, in bytes.
const WRITE_BYTES_MAX: usize = 256 << 10;
/// So many new files and directories in one period are a burst. A single file, as the image of a machine, is
/// made where the file system wants it.
pub(crate) const BURST_MIN: u32 = 8;
/// With less room than this no spares are made, so that users get the last of it.
const FREE_BYTES_MIN: u64 = 64 << 20;
const FREE_INODES_MIN: u64 = 4096;

/// See the module. Locks are taken in the order of the fields.
#[derive(Debug, Default)]
pub(super) struct IntentLog {
    /// Spares are made with this lock alone, so that logging goes on meanwhile and the burst does not end.
    restocking: Mutex<()>,
    /// One batch is written at a time; the changes that come meanwhile share the next one.
    writing: Mutex<()>,
    /// This lock is held from a change until its intent is queued, so that intents are in the
    /// order of their changes.
    state: Mutex<State>,
    /// Young files have a lock of their own, since a checkpoint holds the other one while it
    /// waits for the LUN.
    young: Mutex<HashSet<FileId>>,
}

/// A file or directory that was a spare.
#[derive(Debug)]
pub(crate) struct Made {
    pub(crate) attr: Attr,
    /// With [`BackingFs::restock`] in the background now, no later call has to wait for spares.
    pub(crate) wants_restock: bool,
}

#[derive(Debug, Default)]
struct State {
    /// New files and directories in this period.
    asked: u32,
    burst: Option<(Log, Spares)>,
    /// Where the last burst has ended.
    ended_at: LogPosition,
}

#[derive(Debug)]
struct Log {
    fd: Arc<OwnedFd>,
    /// Behind the last intent that was queued.
    position: LogPosition,
    /// A checkpoint that fails leaves `None`, so that no batch is written until one succeeds.
    nonce: Option<Nonce>,
    /// Where the next batch begins, in bytes.
    end: u64,
    /// Batches that were not wiped reach up to here, in bytes.
    used: u64,
    /// The calls that have queued these intents are about to write them.
    queued: Vec<Intent>,
}

impl Log {
    fn queue(&mut self, intent: Intent) {
        self.queued.push(intent);
        self.position.count += 1;
    }

    /// Only while the log is empty and no batch is being written. After a failure it is tried again.
    fn wipe(&mut self) {
        match intents::wipe(&self.fd, self.used) {
            Ok(()) => self.used = 0,
            Err(error) => tracing::warn!(%error, "cannot wipe file contents from the intent log"),
        }
    }
}

/// The intent log.
#[derive(Debug, Clone, Copy)]
pub struct Intents<'a> {
    pub(super) fs: &'a BackingFs,
}

impl BackingFs {
    /// See [`Intents`].
    #[must_use]
    pub fn intents(&self) -> Intents<'_> {
        Intents { fs: self }
    }

    /// Changes the attributes of what is open as `fd`, in a way that is not logged.
    pub(super) fn change_attr(
        &self,
        file: FileId,
        fd: &OwnedFd,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.intents().leave_log(file)?;
        if file_type(fd)? == FileType::Directory { self.name_changes.change(change) } else { change() }
    }

    /// Is the volume far enough from full to hold some space back?
    pub(crate) fn has_room(&self) -> bool {
        self.statfs().is_ok_and(|space| {
            space.bavail.saturating_mul(space.frsize.into()) >= FREE_BYTES_MIN
                && space.ffree >= FREE_INODES_MIN
        })
    }
}

impl Intents<'_> {
    /// Makes a file or directory out of a spare, with the lock of `dir` held. `attr` has its mode,
    /// owner and times. With `None` nothing has happened: the caller makes it the usual way, which
    /// also tells what is wrong.
    pub(crate) fn make_logged(
        &self,
        (epoch, call): (Epoch, CallKey),
        kind: Kind,
        (dir, name): (FileId, &[u8]),
        attr: &SetAttr,
    ) -> Option<Made> {
        let mut state = self.fs.intents.state.lock();
        state.asked = state.asked.saturating_add(1);
        if state.asked == BURST_MIN && state.burst.is_none() {
            let begun = self.begin_burst(LogPosition { epoch: epoch.0, ..state.ended_at });
            state.burst =
                begun.inspect_err(|error| tracing::debug!(%error, "the intent log is not used")).ok();
        }
        let (_, spares) = state.burst.as_ref().filter(|(log, _)| log.nonce.is_some())?;
        if spares.next(kind).is_none() && spares.fit(self.fs, dir).is_some() {
            MutexGuard::unlocked(&mut state, || self.restock(kind));
        }
        let (log, spares) = state.burst.as_mut().filter(|(log, _)| log.nonce.is_some())?;
        if self.fs.is_hidden(dir, name) || !self.fs.name_changes.are_committed() {
            return None;
        }
        let dir_fd = spares.fit(self.fs, dir)?;
        let Spare { number, file } = spares.next(kind)?;
        let fd = self.fs.fds.any_fd(file).ok()?;
        let name = Bytes::copy_from_slice(name);
        let mut named = Named { spare: number, dir: dir.into(), name, call: Some(call), dir_time: None };
        // The file has to be young before anybody can find it.
        self.fs.intents.young.lock().extend((kind == Kind::File).then_some(file));
        spares.name(&fd, attr, &dir_fd, &named).ok()?;
        spares.used(kind);
        named.dir_time = change_time(&dir_fd).ok();
        let made = self.fs.attr_of(&fd, file).ok()?;
        log.queue(Intent { named: Some(named), ..intent(&made) });
        Some(Made { attr: made, wants_restock: spares.is_half_used(kind) })
    }

    /// Makes more spares if few are left. Without any, files are made the usual way.
    pub(crate) fn restock(&self, kind: Kind) {
        if let Err(error) = self.try_restock(kind) {
            tracing::debug!(%error, "no spares are made");
        }
    }

    fn try_restock(&self, kind: Kind) -> Result<()> {
        let _turn = self.fs.intents.restocking.lock();
        if !self.fs.has_room() {
            return Err(Errno::NOSPC);
        }
        let order = self.fs.intents.state.lock().burst.as_mut().and_then(|(_, spares)| spares.order(kind));
        let Some(order) = order else { return Ok(()) };
        let made = order.make(self.fs)?;
        self.begin_writing_young()?;
        if let Some((log, spares)) = &mut self.fs.intents.state.lock().burst {
            self.checkpoint_log(log)?;
            spares.add(kind, made);
        }
        Ok(())
    }

    /// As [`BackingFs::write`], and then sets `attr`, if the file is young. With false the caller has to write.
    pub(crate) fn write_logged(
        &self,
        file: FileId,
        offset: u64,
        data: &Bytes,
        attr: Option<SetAttr>,
    ) -> bool {
        data.len() <= WRITE_BYTES_MAX
            && self.change_young(file, |fd| {
                self.fs.journaled.lock().remove(&file);
                pwrite_full(fd, data, offset)?;
                attr.map_or(Ok(()), |set| set_attr_of(fd, &set))?;
                Ok(Intent { offset, data: data.clone(), ..intent(&self.fs.attr_of(fd, file)?) })
            })
    }

    /// As [`BackingFs::setattr`], if the file is young. With false the caller has to set them.
    pub(crate) fn setattr_logged(&self, file: FileId, set: &SetAttr) -> bool {
        self.change_young(file, |fd| {
            set_attr_of(fd, set)?;
            Ok(intent(&self.fs.attr_of(fd, file)?))
        })
    }

    /// Puts every logged change on the LUN, where the next coordinator finds it, and tells how far that is.
    /// The LUN's cache is not flushed.
    ///
    /// # Errors
    /// See [`BackingFs::fsync`].
    pub(crate) fn write_intents(&self) -> Result<LogPosition> {
        let _turn = self.fs.intents.writing.lock();
        let mut state = self.fs.intents.state.lock();
        let Some((log, _)) = &mut state.burst else { return Ok(state.ended_at) };
        let position = log.position;
        let Some(nonce) = log.nonce else { return self.checkpoint_log(log).map(|()| position) };
        if log.queued.is_empty() {
            return Ok(position);
        }
        let batch = intents::encode(nonce, std::mem::take(&mut log.queued));
        let (fd, offset) = (Arc::clone(&log.fd), log.end);
        log.end += batch.len() as u64;
        log.used = log.used.max(log.end);
        let fits = log.end <= LOG_BYTES.into();
        drop(state);
        if !fits || pwrite_full(&fd, &batch, offset).is_err() {
            self.checkpoint()?;
        }
        Ok(position)
    }

    /// To be called before a file is changed, granted or synced in any way that is not logged.
    pub(crate) fn leave_log(&self, file: FileId) -> Result<()> {
        if self.is_young(file) { self.checkpoint() } else { Ok(()) }
    }

    /// Makes every logged change durable without the log.
    pub(super) fn checkpoint(&self) -> Result<()> {
        match &mut self.fs.intents.state.lock().burst {
            Some((log, _)) if !self.is_empty(log) => self.checkpoint_log(log),
            Some(_) | None => Ok(()),
        }
    }

    /// As [`BackingFs::checkpoint`], and wipes the log.
    pub(super) fn checkpoint_and_wipe(&self) -> Result<()> {
        let _writing = self.fs.intents.writing.lock();
        self.fs.intents.state.lock().burst.as_mut().map_or(Ok(()), |(log, _)| self.empty_log(log))
    }

    /// The caller holds the `writing` lock.
    fn empty_log(&self, log: &mut Log) -> Result<()> {
        if !self.is_empty(log) {
            self.checkpoint_log(log)?;
        }
        log.wipe();
        Ok(())
    }

    /// Ends a period, which lasts about a second: makes a checkpoint, and clears up when a burst is over.
    ///
    /// # Errors
    /// See [`BackingFs::fsync`].
    pub(crate) fn end_log_period(&self) -> Result<()> {
        let _turn = self.fs.intents.restocking.lock();
        let _writing = self.fs.intents.writing.lock();
        let state = &mut *self.fs.intents.state.lock();
        let is_over = std::mem::take(&mut state.asked) < BURST_MIN || !self.fs.has_room();
        let Some((log, _)) = &mut state.burst else { return Ok(()) };
        self.empty_log(log)?;
        if !is_over {
            return Ok(());
        }
        Head::closed(log.position, log.used == 0).write(&log.fd)?;
        (state.ended_at, state.burst) = (log.position, None);
        Spares::sweep(self.fs)
    }

    fn begin_burst(&self, position: LogPosition) -> Result<(Log, Spares)> {
        if self.fs.alive.is_none() || !self.fs.has_room() {
            return Err(Errno::NOSPC);
        }
        let spares = Spares::open(self.fs)?;
        let (attr, _) = self.fs.names().create(self.fs.csvfs_dir, LOG_NAME, 0o600, 0)?;
        let file = id_in(attr.file)?;
        self.fs.space().make_written(file, ByteRange::new(0, LOG_BYTES.into()))?;
        let fd = self.fs.fds.direct_fd(file)?;
        let used = if Head::read(&fd)?.is_none_or(|head| head.is_wiped) { 0 } else { LOG_BYTES.into() };
        let mut log = Log { fd, position, nonce: None, end: 0, used, queued: Vec::new() };
        self.checkpoint_log(&mut log)?;
        Ok((log, spares))
    }

    fn checkpoint_log(&self, log: &mut Log) -> Result<()> {
        log.nonce = None;
        let young = self.young();
        // All writes are begun before the first is waited for.
        for step in [sys::WriteBack::Begin, sys::WriteBack::Finish] {
            young.iter().try_for_each(|file| self.write_young(*file, step))?;
        }
        let nonce: Nonce = rand::random();
        Head::open(log.position, nonce).write(&log.fd)?;
        self.fs.commit()?;
        self.fs.intents.young.lock().clear();
        (log.nonce, log.end, log.queued) = (Some(nonce), 0, Vec::new());
        Ok(())
    }

    /// Begins what a checkpoint would have to do while it holds up all calls.
    fn begin_writing_young(&self) -> Result<()> {
        for file in self.young() {
            // An error is told only once, so no checkpoint may pass this file before it is latched.
            let state = self.fs.intents.state.lock();
            self.write_young(file, sys::WriteBack::Begin)?;
            MutexGuard::unlock_fair(state);
        }
        Ok(())
    }

    pub(super) fn write_young(&self, file: FileId, step: sys::WriteBack) -> Result<()> {
        match self.fs.fds.data_fd(file) {
            Err(Errno::STALE) => Ok(()),
            // After any error the pages count as clean, and the log has the only copy.
            // So the log has to stay for the next coordinator.
            fd => self.fs.latch.pass(sys::write_back(fd?, step).map_err(|_| Errno::IO)),
        }
    }

    /// Makes a change and queues its intent, if the file is young. One that fails is left to the caller,
    /// whose try begins with a checkpoint.
    fn change_young(&self, file: FileId, change: impl FnOnce(&OwnedFd) -> Result<Intent>) -> bool {
        if !self.is_young(file) {
            return false;
        }
        let state = &mut *self.fs.intents.state.lock();
        // A checkpoint may have come first.
        let Some((log, _)) = state.burst.as_mut().filter(|_| self.is_young(file)) else { return false };
        self.fs.fds.data_fd(file).and_then(|fd| change(&fd)).map(|intent| log.queue(intent)).is_ok()
    }

    fn young(&self) -> Vec<FileId> {
        self.fs.intents.young.lock().iter().copied().collect()
    }

    fn is_young(&self, file: FileId) -> bool {
        self.fs.intents.young.lock().contains(&file)
    }

    fn is_empty(&self, log: &Log) -> bool {
        log.nonce.is_some()
            && log.end == 0
            && log.queued.is_empty()
            && self.fs.intents.young.lock().is_empty()
    }
}

/// The intent that leaves a file with these attributes.
fn intent(attr: &Attr) -> Intent {
    let Attr { file, mode, uid, gid, atime, mtime, ctime, .. } = *attr;
    let (mode, uid, gid) = (Some(mode), Some(uid), Some(gid));
    Intent {
        after: SetAttr { file, mode, uid, gid, atime, mtime, ..SetAttr::default() },
        ctime,
        ..Intent::default()
    }
}
