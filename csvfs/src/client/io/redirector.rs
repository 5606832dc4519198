//! Sends redirected I/O to the coordinator over SMB, under the right of [`super::smb_right`].

use super::path::LunPath;
use super::smb_right::{SmbPath, SmbRight, State};
use super::{Moved, SMB_BYTES_MAX};
use crate::client::channel::{Caller, Channel};
use crate::client::inode::Inode;
use crate::client::state::Base;
use crate::client::state::modes::Modes;
use crate::clock::now_ms;
use crate::events::Events;
use csv_proto as proto;
use csv_proto::call::Op;
use csv_smb::error::Outcome;
use csv_smb::pool::{SmbError, SmbPool};
use parking_lot::RwLock;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Pause before redirected blocks are tried again.
const SMB_RETRY_PAUSE: Duration = Duration::from_millis(20);
/// So long SMB is not tried again after an error that a repetition does not mend, in milliseconds.
const SMB_HOLD_MS: u64 = 5_000;

#[derive(Debug)]
pub(crate) struct Redirector {
    pub(crate) workers: RwLock<Option<Arc<SmbPool>>>,
    smb_right: Arc<SmbRight>,
    /// SMB is not tried before this time of [`now_ms`].
    smb_hold_until_ms: AtomicU64,
    chan: Arc<Channel>,
    modes: Arc<Modes>,
    events: Arc<Events>,
    path: Arc<LunPath>,
}

impl Redirector {
    pub(crate) fn new(base: &Base, path: &Arc<LunPath>, first_number: u64) -> Arc<Redirector> {
        Arc::new(Redirector {
            workers: RwLock::default(),
            smb_right: Arc::new(SmbRight::after(first_number - 1)),
            smb_hold_until_ms: 0.into(),
            chan: base.chan.clone(),
            modes: base.modes.clone(),
            events: base.events.clone(),
            path: path.clone(),
        })
    }

    /// The SMB pool.
    pub(crate) fn pool(&self) -> Result<Arc<SmbPool>, Errno> {
        self.workers.read().clone().ok_or(Errno::IO)
    }

    /// May a write or a call of this node still land whose outcome nobody knows (decisions 024 and 040)? Then
    /// nothing is written without waiting for that.
    pub(crate) fn has_unknown_outcomes(&self) -> bool {
        self.smb_right.is_uncertain() || self.chan.has_cancelled()
    }

    /// What stands for the LUN on the share.
    pub(crate) fn block_path(&self) -> SmbPath {
        self.smb_right.path("block", "")
    }

    /// What stands for a file on the share.
    pub(crate) fn file_path(&self, inode: &Inode) -> SmbPath {
        self.smb_right.path("file", &format!("-{}-{}", inode.file.ino, inode.file.generation))
    }

    /// The session has this token now.
    pub(crate) fn set_token(&self, token: String) {
        let used = {
            let mut state = self.smb_right.state.lock();
            if state.token == token {
                return;
            }
            state.token = token;

            // A right that was never renewed is the one with which a session begins.
            std::mem::take(&mut state.used) || state.number > 0
        };
        if used {
            self.request_right(|_| true);
        }
    }

    /// A write ended so. To be called before the layout under which it was sent can go back.
    pub(crate) fn wrote<T>(&self, path: &SmbPath, done: &Result<T, SmbError>) {
        if done.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown) {
            self.outcome_unknown(path);
        }
    }

    /// The outcome of a write to this file is unknown.
    pub(crate) fn outcome_unknown(&self, path: &SmbPath) {
        self.request_right(|state| state.number == path.right);
    }

    fn request_right(&self, only_if: impl FnOnce(&State) -> bool) {
        let Some(number) = self.smb_right.next(only_if) else { return };
        let (right, modes) = (self.smb_right.clone(), self.modes.clone());
        let done = Box::new(move |outcome| {
            right.answered(number, outcome);
            modes.wake();
        });
        let op = Op::SmbRight(proto::SmbRight { number });
        if let Err(refused) = self.chan.start(Caller::default(), op, done) {
            // Too many calls are under way; whoever waits for the right asks again.
            (refused.done)(Err(Errno::AGAIN));
        }
    }

    /// Waits until no write of unknown outcome can arrive any more.
    ///
    /// # Errors
    /// EINTR; EIO when the coordinator does not answer in time.
    pub(crate) fn await_right(&self, caller: Caller) -> Result<(), Errno> {
        if !self.smb_right.is_uncertain() {
            return Ok(());
        }
        self.request_right(|state| !state.asked && self.smb_right.is_uncertain());
        let killed = std::cell::Cell::new(false);
        while !killed.get() {
            if let Some(outcome) = self.smb_right.renewal() {
                return outcome;
            }
            self.modes.wait_change(self.modes.kind(), || {
                killed.set(killed.get() || self.chan.is_killed(caller));
                killed.get() || self.smb_right.renewal().is_some()
            });
        }
        Err(Errno::INTR)
    }

    pub(crate) fn read(
        &self,
        pool: &csv_smb::pool::SmbPool,
        path: &str,
        place: u64,
        out: &mut [u8],
    ) -> Result<Moved, Errno> {
        let mut at = place;
        for piece in out.chunks_mut(SMB_BYTES_MAX) {
            let len = piece.len();
            let moved = self.classify(pool.read_at(path, at, piece), len)?;
            if moved != Moved::Done {
                return Ok(moved);
            }
            at += len as u64;
        }
        Ok(Moved::Done)
    }

    /// What an SMB transfer means for the loop: a refused or unknown outcome is repeated (the same bytes at the same
    /// place), since the layout may have been recalled or the server restarted meanwhile. A server that goes down can
    /// also refuse the password or cut a read short.
    pub(crate) fn classify(
        &self,
        done: Result<usize, csv_smb::pool::SmbError>,
        want: usize,
    ) -> Result<Moved, Errno> {
        match done {
            Ok(got) if got == want => Ok(Moved::Done),
            Err(error) if error.is_fatal() => {
                self.hold_back(&error);
                Ok(Moved::Again)
            }
            other => {
                match other {
                    Ok(got) => tracing::debug!(got, want, "a short redirected read is repeated"),
                    Err(error) => tracing::debug!(%error, "redirected I/O is repeated"),
                }
                std::thread::sleep(SMB_RETRY_PAUSE);
                Ok(Moved::Again)
            }
        }
    }

    /// SMB does not work and will not by itself: for a while redirected data goes by the control protocol.
    pub(crate) fn hold_back(&self, error: &csv_smb::pool::SmbError) {
        let (now, until) = (now_ms(), &self.smb_hold_until_ms);
        if until.swap(now + SMB_HOLD_MS, Ordering::AcqRel) < now {
            let text = format!("redirected I/O is using the slower control protocol: {error}");
            self.events.report("smb-error", text);
        }
    }

    pub(crate) fn is_held_back(&self) -> bool {
        now_ms() < self.smb_hold_until_ms.load(Ordering::Acquire)
    }

    /// Can redirected data go by SMB at once? Workers are started on the way; nothing waits for that. On the coordinator itself no
    /// data goes by SMB.
    pub(crate) fn is_ready(&self) -> bool {
        if self.is_held_back() {
            return false;
        }
        let Some(pool) = self.pool().ok().filter(|_| !self.path.is_coordinator()) else { return true };
        pool.is_ready().unwrap_or_else(|error| {
            self.hold_back(&error);
            false
        })
    }

    pub(crate) fn pause_before_retry(
        &self,
        caller: Caller,
        error: &csv_smb::pool::SmbError,
        deadline: Instant,
    ) -> Result<(), Errno> {
        if self.chan.is_killed(caller) {
            return Err(Errno::INTR);
        }
        if self.chan.is_offline() {
            return Err(Errno::NOMEDIUM);
        }
        if Instant::now() >= deadline {
            self.events.report("smb-error", format!("file-system redirected I/O failed: {error}"));
            return Err(Errno::IO);
        }
        std::thread::sleep(Duration::from_millis(50));
        // What is repeated in a new session has to know first which locks were lost.
        self.path.wait_for_reclaim(caller)
    }
}
