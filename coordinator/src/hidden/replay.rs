//! Doing again what the former coordinator has left in its intent log ([`super::intent_log`]).

use super::attr::set_attr_of;
use super::data::DIRECT_ALIGN;
use super::intents::{self, Head, Intent, LOG_BYTES, LOG_NAME, Nonce};
use super::spares::{Spare, Spares};
use super::{HiddenFs, Result};
use csv_proto::LogPosition;
use csv_types::FileId;
use rustix::io::Errno;

/// What a replay has come to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Replayed {
    /// All that former coordinators have logged up to here is in the file system.
    pub(crate) kept: LogPosition,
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
    #[error("a node with an earlier release has served the volume since")]
    TooLate,
}

impl HiddenFs {
    /// Replays the log and removes the spares. It comes before any other change and before the first sign of life; when it is
    /// cut short, the next one begins anew.
    ///
    /// # Errors
    /// The journal cannot be written; the log stays for the next coordinator then. Damage to the log or to one of its files is a
    /// [`Loss`] instead, which must not keep the whole volume offline.
    pub(crate) fn replay_intents(&self) -> Result<Replayed> {
        let file = match self.lookup(self.csvfs_dir, LOG_NAME) {
            Err(Errno::NOENT) => return Ok(Replayed::default()),
            found => csv_proto::file_id(found?.file).map_err(|_| Errno::IO)?,
        };
        let fd = self.data_fd(file)?;
        let head = Head::read(&fd)?;
        let mut replayed = Replayed { kept: head.committed, ..Replayed::default() };
        if let Some(nonce) = head.nonce() {
            let is_late = self.last_sign().is_some_and(|sign| sign.epoch.0 > head.committed.epoch);
            let (intents, unread) = self.read_intents(file, nonce);
            replayed.found = intents.len();
            let failed = match (intents.is_empty(), is_late) {
                (true, _) => None,
                (false, true) => Some(Loss::TooLate),
                // The error may have been that of a path which is back by now.
                (false, false) => {
                    self.redo_all(&intents).or_else(|_| self.redo_all(&intents)).err().map(Loss::Failed)
                }
            };
            if failed.is_none() {
                replayed.kept.count += intents.len() as u64;
            }
            replayed.loss = failed.or(unread.map(Loss::Failed));
            Head::closed(replayed.kept).write(&fd)?;
            self.commit()?;
        }
        // A node may have seen a spare under a name that never was logged. It has to find the file gone, and must not be lent it.
        if let Err(error) = Spares::sweep(self) {
            tracing::warn!(%error, "the spares of the former coordinator stay");
        }
        Ok(replayed)
    }

    /// The intents of the log, as far as it can be read, and the error at which reading has ended.
    fn read_intents(&self, file: FileId, nonce: Nonce) -> (Vec<Intent>, Option<Errno>) {
        let mut log = self.read_direct(file, 0, LOG_BYTES).unwrap_or_default();
        let block = u32::try_from(DIRECT_ALIGN).unwrap_or(LOG_BYTES);
        let mut unread = None;
        for offset in (log.len() as u64..LOG_BYTES.into()).step_by(DIRECT_ALIGN) {
            match self.read_direct(file, offset, block) {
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
    fn redo_all(&self, intents: &[Intent]) -> Result<()> {
        let spares = Spares::open(self)?;
        let outcomes: Vec<Result<()>> = intents.iter().map(|intent| self.redo(&spares, intent)).collect();
        // A failure is not latched: nobody has been told anything by this coordinator yet.
        rustix::fs::syncfs(&self.root_dir)?;
        outcomes.into_iter().collect()
    }

    fn redo(&self, spares: &Spares, intent: &Intent) -> Result<()> {
        let file = csv_proto::file_id(intent.after.file).map_err(|_| Errno::IO)?;
        let fd = match self.open_path(file) {
            // Its removal is in the journal.
            Err(Errno::STALE) => return Ok(()),
            other => other?,
        };
        match &intent.named {
            Some(named) if spares.has(self, Spare { number: named.spare, file })? => {
                let dir = csv_proto::file_id(Some(named.dir)).map_err(|_| Errno::IO)?;
                spares.name(&fd, &intent.after, &self.open_path(dir)?, named)
            }
            Some(_) => Ok(()),
            None => {
                self.write(file, intent.offset, &intent.data)?;
                set_attr_of(&fd, &intent.after)
            }
        }
    }
}
