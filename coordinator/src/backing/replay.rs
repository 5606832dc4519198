//! Doing again what the previous coordinator has left in its intent log ([`super::intent_log`]).

use super::attr::set_attr_of;
use super::data::DIRECT_ALIGN;
use super::intent_log::Intents;
use super::intents::{self, Head, Intent, LOG_BYTES, LOG_NAME, Nonce};
use super::spares::{Spare, Spares};
use super::{Applied, OutcomeLog, Result, State, id_in};
use csv_lun::sys;
use csv_proto::{LogPosition, SetAttr};
use csv_types::{Epoch, FileId};
use rustix::io::Errno;

/// What a replay has come to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Replayed {
    /// All that previous coordinators have logged up to here is in the file system. `None` when nothing tells.
    pub(crate) kept: Option<LogPosition>,
    /// So many intents were found in the log.
    pub(crate) found: usize,
    pub(crate) loss: Option<Loss>,
}

/// Why logged changes may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Loss {
    #[error("replaying them failed with {0}")]
    Failed(Errno),
    /// The files may have changed since, so nothing is replayed.
    #[error("a node with an earlier release has served the volume in the meantime")]
    TooLate,
}

impl Intents<'_> {
    /// Replays the log and removes the spares, for the coordinator of `epoch`. That has to come
    /// before any other change and before the first disk heartbeat. A replay that is cut short is begun
    /// anew by the next coordinator.
    ///
    /// # Errors
    /// The journal cannot be written; the log stays for the next coordinator then. Damage to the log or to
    /// one of its files is a [`Loss`] instead, which must not keep the whole volume offline.
    pub(crate) fn replay_intents(&self, epoch: Epoch, outcomes: &OutcomeLog) -> Result<Replayed> {
        // An error may be that of a path which is back a moment later.
        let replayed = match self.replay_log(epoch, outcomes).or_else(|_| self.replay_log(epoch, outcomes)) {
            Ok(replayed) => replayed,
            Err(errno) => {
                self.fs.commit()?;
                Replayed { loss: Some(Loss::Failed(errno)), ..Replayed::default() }
            }
        };
        // A node may have seen a spare under a name that never was logged. It has to find the file gone, and
        // must not be granted it.
        if let Err(error) = Spares::sweep(self.fs) {
            tracing::warn!(%error, "cannot remove the previous coordinator's spare files");
        }
        Ok(replayed)
    }

    fn replay_log(&self, epoch: Epoch, outcomes: &OutcomeLog) -> Result<Replayed> {
        let file = match self.fs.names().lookup(self.fs.csvfs_dir, LOG_NAME) {
            Err(Errno::NOENT) => return Ok(Replayed::default()),
            found => id_in(found?.file)?,
        };
        let fd = self.fs.fds.data_fd(file)?;
        let Some(head) = Head::read(&fd)? else { return Ok(Replayed::default()) };
        let mut kept = head.committed;
        let Some(nonce) = head.nonce() else {
            if !head.is_wiped {
                self.wipe_closed_log(file, kept);
            }
            return Ok(Replayed { kept: Some(kept), ..Replayed::default() });
        };
        // A disk heartbeat with an epoch that is not reached yet is that of the volume of which this
        // one is a copy.
        let is_late = self
            .fs
            .heartbeat()
            .last_sign()
            .is_some_and(|sign| kept.epoch < sign.epoch.0 && sign.epoch < epoch);
        let (intents, unread) = self.read_intents(file, nonce);
        let failed = match (intents.is_empty(), is_late) {
            (true, _) => None,
            (false, true) => Some(Loss::TooLate),
            (false, false) => self
                .redo_all(&intents, outcomes)
                .or_else(|_| self.redo_all(&intents, outcomes))
                .err()
                .map(Loss::Failed),
        };
        if failed.is_none() {
            kept.count += intents.len() as u64;
        }
        Head::closed(kept, false).write(&fd)?;
        self.fs.commit()?;
        self.wipe_closed_log(file, kept);
        Ok(Replayed { kept: Some(kept), found: intents.len(), loss: failed.or(unread.map(Loss::Failed)) })
    }

    /// A failure keeps no volume offline: the next burst or the next coordinator tries again.
    fn wipe_closed_log(&self, file: FileId, committed: LogPosition) {
        let wiped = self.fs.fds.direct_fd(file).and_then(|fd| {
            intents::wipe(&fd, LOG_BYTES.into())?;
            Head::closed(committed, true).write(&fd)
        });
        if let Err(error) = wiped {
            tracing::warn!(%error, "cannot wipe file contents from the intent log");
        }
    }

    /// The intents of the log, as far as it can be read, and the error at which reading has ended.
    fn read_intents(&self, file: FileId, nonce: Nonce) -> (Vec<Intent>, Option<Errno>) {
        let mut log = self.fs.read_direct(file, 0, LOG_BYTES).unwrap_or_default();
        let block = u32::try_from(DIRECT_ALIGN).unwrap_or(LOG_BYTES);
        let mut unread = None;
        for offset in (log.len() as u64..LOG_BYTES.into()).step_by(DIRECT_ALIGN) {
            match self.fs.read_direct(file, offset, block) {
                Ok(bytes) => log.extend(bytes),
                Err(errno) => {
                    unread = Some(errno);
                    break;
                }
            }
        }
        (intents::decode(nonce, &log), unread)
    }

    /// Does all that can be done, and returns the first error.
    fn redo_all(&self, intents: &[Intent], calls: &OutcomeLog) -> Result<()> {
        let spares = Spares::open(self.fs)?;
        let redo = |intent: &Intent| {
            self.redo(&spares, intent)?;
            if let Some(call) = intent.named.as_ref().and_then(|named| named.call) {
                calls.finish(call, State::Applied(Applied { file: intent.after.file, count: 0 }), false);
            }
            Ok(())
        };
        let outcomes: Vec<Result<()>> = intents.iter().map(redo).collect();
        let synced = rustix::fs::syncfs(&self.fs.fds.root_dir);
        if synced.is_err() {
            // The failure is reported as a loss. Left with its files, it would be latched at their next sync
            // and end this coordinator.
            let files =
                intents.iter().filter_map(|intent| self.fs.fds.data_fd(id_in(intent.after.file).ok()?).ok());
            files.for_each(|fd| drop(sys::take_write_back_error(fd)));
        }
        outcomes.into_iter().chain([synced]).collect()
    }

    fn redo(&self, spares: &Spares, intent: &Intent) -> Result<()> {
        let file = id_in(intent.after.file)?;
        let fd = match self.fs.fds.open_path(file) {
            // Its removal is in the journal.
            Err(Errno::STALE) => return Ok(()),
            other => other?,
        };
        match &intent.named {
            Some(named) if spares.has(self.fs, Spare { number: named.spare, file })? => {
                let dir = id_in(Some(named.dir))?;
                let dir_fd = self.fs.fds.open_path(dir)?;
                // The journal lacks this name, so it holds no later change of the directory either.
                self.fs.change_times.backdated(dir, &dir_fd, named.dir_time, || {
                    self.fs.change_times.backdated(file, &fd, intent.ctime, || {
                        spares.name(&fd, &intent.after, &dir_fd, named)
                    })?;
                    set_attr_of(&dir_fd, &SetAttr { mtime: named.dir_time, ..SetAttr::default() })
                })
            }
            Some(_) => Ok(()),
            None => self.fs.change_times.backdated(file, &fd, intent.ctime, || {
                self.fs.write(file, intent.offset, &intent.data)?;
                set_attr_of(&fd, &intent.after)
            }),
        }
    }
}
