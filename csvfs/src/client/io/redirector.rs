//! Sends redirected I/O to the coordinator, over a data connection or SMB, under the right of [`super::right`].

use super::data_link::{DataLink, Job};
use super::data_port::{Availability, DataPort};
use super::path::LunPath;
use super::right::{RedirectRight, State, Target};
use super::{Moved, PIECE_BYTES_MAX};
use crate::client::channel::{Caller, Channel};
use crate::client::state::Base;
use crate::client::state::modes::Modes;
use crate::clock::now_ms;
use crate::events::Events;
use csv_proto as proto;
use csv_proto::call::Op;
use csv_smb::error::Outcome;
use csv_smb::jobs::{self, NotDone, Transfer};
use csv_smb::pool::{SmbError, SmbPool};
use csv_types::FileId;
use parking_lot::RwLock;
use rustix::io::Errno;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Largest request over SMB, in bytes. smbd's buffers are not page-aligned, and FUSE on the coordinator splits what
/// touches more than 256 pages: a full MiB would reach the block service in pieces that are no whole blocks.
const SMB_BYTES_MAX: usize = 512 << 10;
/// Pause before redirected blocks are tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// So long SMB is not tried again after an error that a repetition does not mend, in milliseconds.
const SMB_HOLD_MS: u64 = 5_000;

#[derive(Debug, Clone)]
pub(crate) enum Transport {
    Port(Arc<DataLink>),
    Smb(Arc<SmbPool>),
}

impl Transport {
    pub(crate) fn piece_bytes_max(&self) -> usize {
        match self {
            Transport::Port(_) => PIECE_BYTES_MAX,
            Transport::Smb(_) => SMB_BYTES_MAX,
        }
    }

    /// Starts a job, at the latest with the next [`Transport::flush`]. Never blocks. A job over SMB needs the pool's receiver.
    pub(crate) fn submit(&self, job: Job) {
        let refused = match self {
            Transport::Port(link) => link.submit(job).err().map(|job| job.transfer),
            Transport::Smb(pool) => {
                let Job { target, offset, is_write, transfer } = job;
                let job = jobs::Job { path: target.path().into(), offset, write: is_write, transfer };
                pool.submit(job).err().map(|job| job.transfer)
            }
        };
        if let Some(transfer) = refused {
            transfer.done(Err(NotDone::Rejected));
        }
    }

    pub(crate) fn flush(&self) {
        if let Transport::Port(link) = self {
            link.flush();
        }
    }
}

/// A transfer for which a thread waits. It returns what was read.
struct Awaited {
    source: Vec<u8>,
    sink: Vec<u8>,
    outcome: mpsc::Sender<Result<Vec<u8>, NotDone>>,
}

impl Awaited {
    /// Writes `source` if there is one, and otherwise reads `len` bytes.
    fn run(
        transport: &Transport,
        target: &Target,
        offset: u64,
        source: &[u8],
        len: usize,
    ) -> Result<Vec<u8>, NotDone> {
        let (outcome, done) = mpsc::channel();
        let transfer = Box::new(Awaited { source: source.to_vec(), sink: vec![0; len], outcome });
        transport.submit(Job { target: target.clone(), offset, is_write: !source.is_empty(), transfer });
        transport.flush();
        done.recv().unwrap_or(Err(NotDone::Unknown))
    }
}

impl Transfer for Awaited {
    fn source(&self) -> &[u8] {
        &self.source
    }

    fn sink(&mut self) -> &mut [u8] {
        &mut self.sink
    }

    fn done(self: Box<Self>, moved: Result<usize, NotDone>) {
        let Awaited { mut sink, outcome, .. } = *self;
        sink.truncate(moved.unwrap_or(0));
        let _the_receiver_waits = outcome.send(moved.map(|_| sink));
    }
}

#[derive(Debug)]
pub(crate) struct Redirector {
    pub(crate) port: Arc<DataPort>,
    pub(crate) workers: RwLock<Option<Arc<SmbPool>>>,
    right: Arc<RedirectRight>,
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
            port: DataPort::new(base.counts.clone(), base.events.clone()),
            workers: RwLock::default(),
            right: Arc::new(RedirectRight::after(first_number - 1)),
            smb_hold_until_ms: 0.into(),
            chan: base.chan.clone(),
            modes: base.modes.clone(),
            events: base.events.clone(),
            path: path.clone(),
        })
    }

    /// The transport that can carry data immediately. Without one, the caller uses a call. Connections and SMB workers are
    /// started on the way, and nothing waits for that.
    pub(crate) fn transport(&self) -> Option<Transport> {
        if self.path.is_coordinator() {
            return None;
        }
        match self.port.availability() {
            Availability::NoSession => None,
            Availability::Ready(link) => Some(Transport::Port(link)),
            Availability::UseSmb if now_ms() < self.smb_hold_until_ms.load(Ordering::Acquire) => None,
            Availability::UseSmb => {
                let pool = self.workers.read().clone()?;
                let is_ready = pool.is_ready().inspect_err(|error| self.hold_back(error)).is_ok_and(|is| is);
                is_ready.then_some(Transport::Smb(pool))
            }
        }
    }

    /// May a write or a call of this node still land whose outcome nobody knows (decisions 024 and 040)? Then
    /// nothing is written without waiting for that.
    pub(crate) fn has_unknown_outcomes(&self) -> bool {
        self.right.is_uncertain() || self.chan.has_cancelled()
    }

    /// A file, or without one the LUN, under the current right.
    pub(crate) fn target(&self, file: Option<FileId>) -> Target {
        self.right.target(file)
    }

    /// The session has this token now.
    pub(crate) fn set_token(&self, token: Arc<str>) {
        let used = {
            let mut state = self.right.state.lock();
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

    /// The outcome of a write is unknown. Call this before the layout under which it was sent can be returned.
    pub(crate) fn outcome_unknown(&self, target: &Target) {
        self.request_right(|state| state.number == target.right);
    }

    fn request_right(&self, only_if: impl FnOnce(&State) -> bool) {
        let Some(number) = self.right.next(only_if) else { return };
        let (right, modes) = (self.right.clone(), self.modes.clone());
        let done = Box::new(move |outcome| {
            right.answered(number, outcome);
            modes.wake();
        });
        let op = Op::RedirectRight(proto::RedirectRight { number });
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
        if !self.right.is_uncertain() {
            return Ok(());
        }
        self.request_right(|state| !state.asked && self.right.is_uncertain());
        let killed = std::cell::Cell::new(false);
        while !killed.get() {
            if let Some(outcome) = self.right.renewal() {
                return outcome;
            }
            self.modes.wait_change(self.modes.kind(), || {
                killed.set(killed.get() || self.chan.is_killed(caller));
                killed.get() || self.right.renewal().is_some()
            });
        }
        Err(Errno::INTR)
    }

    /// Returns the bytes that were read, which are fewer only at the end of a file.
    pub(crate) fn read(
        &self,
        transport: &Transport,
        target: &Target,
        offset: u64,
        out: &mut [u8],
    ) -> Result<usize, NotDone> {
        let mut done = 0;
        for piece in out.chunks_mut(transport.piece_bytes_max()) {
            let at = offset + done as u64;
            let got = match transport {
                _ if target.is_overdue(Instant::now()) => return Err(NotDone::Rejected),
                Transport::Smb(pool) => {
                    pool.read_at(&target.path(), at, piece).map_err(|error| self.smb_failed(&error))?
                }
                Transport::Port(_) => {
                    let data = Awaited::run(transport, target, at, &[], piece.len())?;
                    piece[..data.len()].copy_from_slice(&data);
                    data.len()
                }
            };
            done += got;
            if got < piece.len() {
                break;
            }
        }
        Ok(done)
    }

    /// After an error, a part may have been written. If that is unknown, the next right has been requested.
    pub(crate) fn write(
        &self,
        transport: &Transport,
        target: &Target,
        offset: u64,
        data: &[u8],
    ) -> Result<(), NotDone> {
        let step = transport.piece_bytes_max();
        let written =
            data.chunks(step).zip((offset..).step_by(step)).try_for_each(|(piece, at)| match transport {
                _ if target.is_overdue(Instant::now()) => Err(NotDone::Rejected),
                Transport::Smb(pool) => {
                    pool.write_at(&target.path(), at, piece).map_err(|error| self.smb_failed(&error))
                }
                Transport::Port(_) => Awaited::run(transport, target, at, piece, 0).map(drop),
            });
        if written == Err(NotDone::Unknown) {
            self.outcome_unknown(target);
        }
        written
    }

    fn smb_failed(&self, error: &SmbError) -> NotDone {
        tracing::debug!(%error, "redirected I/O over SMB has failed");
        match error.outcome() {
            Outcome::Unknown => return NotDone::Unknown,
            Outcome::Fatal => self.hold_back(error),
            Outcome::Rejected => {}
        }
        NotDone::Rejected
    }

    /// Blocks that were not moved completely are repeated, since the layout may have been recalled or the server restarted. A server
    /// that goes down can also cut a read short.
    pub(crate) fn moved(target: &Target, is_complete: Result<bool, NotDone>) -> Moved {
        match is_complete {
            Ok(true) => Moved::Done,
            Err(NotDone::Rejected) if target.is_overdue(Instant::now()) => Moved::Overdue,
            Ok(false) | Err(_) => {
                std::thread::sleep(RETRY_PAUSE);
                Moved::Again
            }
        }
    }

    /// SMB does not work and will not by itself: for a while redirected data goes by the control protocol.
    fn hold_back(&self, error: &SmbError) {
        let (now, until) = (now_ms(), &self.smb_hold_until_ms);
        if until.swap(now + SMB_HOLD_MS, Ordering::AcqRel) < now {
            let text = format!("redirected I/O is using the slower control protocol: {error}");
            self.events.report("smb-error", text);
        }
    }

    pub(crate) fn pause_before_retry(&self, caller: Caller, deadline: Instant) -> Result<(), Errno> {
        if self.chan.is_killed(caller) {
            return Err(Errno::INTR);
        }
        if self.chan.is_offline() {
            return Err(Errno::NOMEDIUM);
        }
        if Instant::now() >= deadline {
            let text = "file-system redirected I/O failed, because the coordinator did not reply within op_timeout_ms; \
                        check its network and its paths to the LUN";
            self.events.report("io-error", text.to_owned());
            return Err(Errno::IO);
        }
        std::thread::sleep(Duration::from_millis(50));
        // What is repeated in a new session has to know first which locks were lost.
        self.path.wait_for_reclaim(caller)
    }
}
