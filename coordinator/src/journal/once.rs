//! Runs the change of a call exactly once, however often the call is sent (safety rule 9). The outcome log
//! ([`crate::backing::OutcomeLog`]) has the reasoning; this is how operations use it.

use super::Durability;
use crate::backing::{Applied, Outcome, State};
use crate::request::rules::is_idempotent;
use crate::request::{Call, Fail};
use csv_proto::call::Op;
use csv_types::FileId;
use rustix::io::Errno;
use std::sync::atomic::Ordering;

/// One change of a call. The caller holds the lock of whatever it changes until [`Once::run`] has returned.
#[derive(Clone, Copy)]
pub(crate) struct Once<'a> {
    durability: &'a Durability,
    call: &'a Call,
    /// How the next coordinator recognises the change if it is interrupted. `None`: it is simply repeated.
    started: Option<State>,
    /// The file whose data changes.
    data: Option<FileId>,
}

impl<'a> Once<'a> {
    /// The change concerns the data of `file`.
    pub(crate) fn of_data(self, file: FileId) -> Once<'a> {
        Once { data: Some(file), ..self }
    }

    /// As [`Once::run`], for a change whose reply needs nothing from the log.
    pub(crate) fn run_plain(self, change: impl FnOnce() -> Result<(), Errno>) -> Result<(), Fail> {
        self.run(|| change().map(|()| Applied::default())).map(drop)
    }

    /// Makes the change and records its outcome.
    ///
    /// # Errors
    /// That of the change, or of writing it to the LUN.
    pub(crate) fn run(self, change: impl FnOnce() -> Result<Applied, Errno>) -> Result<Applied, Fail> {
        let Once { durability: Durability { fs, outcomes, state, .. }, call, .. } = self;
        // A call of an expired session may still get here, while its node is sending it again.
        let oldest = state.lock().sessions.of_call(call.at).map(|session| {
            session.running.keys().filter(|id| !session.lock_waits.contains(id)).min().copied()
        });
        outcomes.set_oldest_running(call.at.node, oldest.ok_or(Errno::INTR)?.unwrap_or(call.at.id));
        // The client tracks unsynced writes but not truncations, so fsync could not report the loss of one.
        let is_truncation = matches!(self.started, Some(State::Truncating(_)));
        let is_buffered = self.data.is_some() && call.at.node == state.options.own_node && !is_truncation;
        let to_sync = self.data.filter(|_| !is_buffered);
        // A replay of the intent log must not come after the recovery of this change.
        self.data.map_or(Ok(()), |file| fs.intents().leave_log(file))?;
        if self.started.is_some_and(|started| !outcomes.start(call.key, started, is_buffered)) {
            return Err(unknown());
        }
        let result = change().and_then(|applied| {
            to_sync.map_or(Ok(()), |file| fs.write_back(file))?;
            Ok(applied)
        });
        if result.is_err() && fs.has_lost_data() {
            // This coordinator is about to end. The next one resolves the started entry.
            return Err(Errno::IO.into());
        }
        let state = result.map_or_else(|errno| State::Failed(errno.raw_os_error()), State::Applied);
        outcomes.finish(call.key, state, is_buffered);
        if to_sync.is_some() {
            fs.commit()?;
            call.is_committed.store(true, Ordering::Relaxed);
        }
        Ok(result?)
    }
}

impl Durability {
    /// `started` describes how the next coordinator recognises the change if it is interrupted.
    pub(crate) fn once<'a>(&'a self, call: &'a Call, started: Option<State>) -> Once<'a> {
        Once { durability: self, call, started, data: None }
    }

    /// What an earlier attempt of this call has applied, if anything.
    ///
    /// # Errors
    /// The error of that attempt; EIO if its outcome is unknown and it must not run twice.
    pub(crate) fn applied_before(&self, call: &Call, op: &Op) -> Result<Option<Applied>, Fail> {
        if !call.resent {
            return Ok(None);
        }
        match self.outcomes.outcome(call.key) {
            Outcome::Applied(applied) => Ok(Some(applied)),
            Outcome::Failed(errno) => Err(errno.into()),
            Outcome::Unknown if !is_idempotent(op) => Err(unknown()),
            Outcome::Unknown | Outcome::NotApplied => Ok(None),
        }
    }
}

fn unknown() -> Fail {
    Fail::new(Errno::IO, "the coordinator changed during this operation, and its outcome is unknown")
}
