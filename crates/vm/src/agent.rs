//! What is known of a guest's agent, for both types of VM (decision 079).
//!
//! The agent serves one request at a time, and answers nothing while it freezes or thaws. So the freeze, the heartbeat and the clock
//! share one state:
//!
//! ```text
//!   Thawed ──> Freezing ──> Frozen ──> Thawing ──> Thawed
//!                 └── failed, or abandoned ──┘
//! ```
//!
//! Silence counts only in `Thawed`. `Thawing` lasts until the agent has confirmed it, however long that takes.

#[cfg(test)]
mod tests;

use crate::reply::{Freezing, Thawing};
use csv_resource_api::api::Failure;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

/// For the agent to answer a freeze.
pub(crate) const FREEZE_LIMIT: Duration = Duration::from_secs(3600);
/// For it to answer a thaw, which is then repeated.
pub(crate) const THAW_LIMIT: Duration = Duration::from_secs(120);
/// The guest is thawed when its holder has not called for this long.
const HOLD_LIMIT: Duration = Duration::from_secs(60);
/// How long a verb waits, with a holder and without one.
const POLL: Duration = Duration::from_secs(1);
const VERB_LIMIT: Duration = Duration::from_secs(30);
/// After a pause, the quick health checks also try the agent for this long.
const EAGER: Duration = Duration::from_secs(60);
/// A clock that is off by less is left to the guest's time service.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);
const OUTCOMES_MAX: usize = 16;

/// What qemu-ga says of a command that its configuration or a freeze rules out.
pub(crate) const DISABLED: &str = "has been disabled";

/// Why a request has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// The agent has not received it.
    #[error("{0}")]
    Unsent(String),
    /// The agent may still carry it out.
    #[error("{0}")]
    Unanswered(String),
    #[error("{0}")]
    Refused(String),
}

/// The way to a guest's agent.
pub(crate) trait Channel: Clone + Send + 'static {
    /// Takes up to [`FREEZE_LIMIT`] or [`THAW_LIMIT`]. It frees the channel when `is_abandoned` is set.
    fn set_frozen(&self, frozen: bool, is_abandoned: &AtomicBool) -> Result<(), Error>;
    fn is_frozen(&self) -> Result<bool, Error>;
    /// `None` if the agent does not tell it.
    fn time(&self) -> Result<Option<SystemTime>, Error>;
    /// Sets the guest's clock to this node's.
    fn set_time(&self) -> Result<(), Error>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Hold {
    /// Empty for a caller that has not named itself.
    holder: String,
    until: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Thawed,
    Freezing(Hold),
    Frozen(Hold),
    /// With the holder that waits for the outcome.
    Thawing(Option<String>),
}

/// A freeze or a thaw that runs in a thread. Dropping it abandons it.
#[derive(Debug)]
struct Request {
    reply: Receiver<Reply>,
    is_abandoned: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Reply {
    outcome: Result<(), Error>,
    /// The guest is known not to be frozen.
    is_thawed: bool,
}

impl Request {
    fn start(channel: &impl Channel, frozen: bool) -> Request {
        let ((sender, reply), is_abandoned) = (mpsc::channel(), Arc::new(AtomicBool::new(false)));
        let (channel, flag) = (channel.clone(), is_abandoned.clone());
        let work = move || {
            let outcome = channel.set_frozen(frozen, &flag);
            let is_thawed = match &outcome {
                Ok(()) => !frozen,
                Err(Error::Unsent(_)) => frozen,
                Err(Error::Unanswered(_)) => false,
                // A frozen agent always takes a thaw, so this one cannot freeze.
                Err(Error::Refused(why)) if why.contains(DISABLED) => true,
                // Windows reports at the thaw that it has ended the freeze early.
                Err(Error::Refused(_)) => {
                    !frozen && matches!(channel.is_frozen(), Ok(false) | Err(Error::Refused(_)))
                }
            };
            sender.send(Reply { outcome, is_thawed }).is_ok()
        };
        let _seen_as_disconnected = std::thread::Builder::new().name("guest-agent".into()).spawn(work);
        Request { reply, is_abandoned }
    }

    fn wait(&self, limit: Duration) -> Option<Reply> {
        match self.reply.recv_timeout(limit) {
            Ok(reply) => Some(reply),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Reply {
                outcome: Err(Error::Unanswered("this node cannot start a thread".into())),
                is_thawed: false,
            }),
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.is_abandoned.store(true, Ordering::Release);
    }
}

/// A guest that has stalled.
#[derive(Debug, Clone, Copy)]
struct Interruption {
    ended: Instant,
    /// It comes from another QEMU, whose freeze may have been under way.
    has_arrived: bool,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct GuestAgent {
    state: State,
    request: Option<Request>,
    /// Outcomes that their holders have not fetched yet.
    outcomes: VecDeque<(String, Result<(), Error>)>,
    /// Exists unless the state is `Thawed`, so that the next resource host thaws the guest if this one dies.
    marker: PathBuf,
    /// The last reply of the agent. A guest that boots, or has no agent, sends none, so only silence after one counts.
    heard: Option<Instant>,
    interruption: Option<Interruption>,
}

impl GuestAgent {
    pub(crate) fn open(run_dir: &Path, resource: &str) -> GuestAgent {
        let marker = run_dir.join(format!("{}.frozen", resource.replace('/', "%2f")));
        let state = if marker.exists() { State::Thawing(None) } else { State::Thawed };
        GuestAgent {
            state,
            request: None,
            outcomes: VecDeque::new(),
            marker,
            heard: None,
            interruption: None,
        }
    }

    /// The guest was reset, or has ended.
    pub(crate) fn forget(&mut self) {
        self.enter_thawed();
        (self.heard, self.interruption) = (None, None);
    }

    fn enter_thawed(&mut self) {
        self.request = None;
        if std::mem::replace(&mut self.state, State::Thawed) != State::Thawed {
            let _only_causes_another_thaw = std::fs::remove_file(&self.marker);
        }
        self.excuse_silence();
    }

    /// Whether the guest's writes may be waiting for a thaw.
    pub(crate) fn may_be_frozen(&self) -> bool {
        self.state != State::Thawed
    }

    /// Whether a request can expect a prompt answer.
    pub(crate) fn is_responsive(&self) -> bool {
        self.heard.is_some() && !self.may_be_frozen()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.request.is_some()
    }

    /// Whether [`GuestAgent::tend`] should not wait for the next thorough health check.
    pub(crate) fn is_urgent(&self) -> bool {
        self.may_be_frozen() || self.interruption.is_some_and(|pause| pause.ended.elapsed() < EAGER)
    }

    pub(crate) fn note_answer(&mut self) {
        self.heard = Some(Instant::now());
    }

    /// Nothing is expected of the agent until it has answered again.
    pub(crate) fn note_absence(&mut self) {
        self.heard = None;
    }

    /// The silence so far is not the guest's fault.
    pub(crate) fn excuse_silence(&mut self) {
        self.heard = self.heard.map(|_| Instant::now());
    }

    /// For how long the agent should have answered.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.heard.filter(|_| !self.may_be_frozen()).map(|heard| heard.elapsed())
    }

    /// The guest has stalled, so its clock may be behind.
    pub(crate) fn note_pause(&mut self) {
        let has_arrived = self.interruption.is_some_and(|pause| pause.has_arrived);
        self.interruption = Some(Interruption { ended: Instant::now(), has_arrived });
        self.excuse_silence();
    }

    /// The guest continues from a migration or a saved state.
    pub(crate) fn note_arrival(&mut self) {
        (self.interruption, self.heard) =
            (Some(Interruption { ended: Instant::now(), has_arrived: true }), None);
    }

    /// Continues a freeze or a thaw, and sets the clock after a pause. What fails is repeated by the next call.
    pub(crate) fn tend(&mut self, channel: &impl Channel, now: Instant) {
        if let State::Freezing(hold) | State::Frozen(hold) = &self.state
            && now >= hold.until
        {
            self.begin_thaw(None);
        }
        self.advance(channel, Duration::ZERO);
        let Some(pause) = self.interruption.filter(|_| !self.may_be_frozen()) else { return };
        if pause.has_arrived {
            match channel.is_frozen() {
                Ok(true) => {
                    let _thawed_anyway = self.mark();
                    self.begin_thaw(None);
                }
                Ok(false) | Err(Error::Refused(_)) => {}
                Err(Error::Unsent(_) | Error::Unanswered(_)) => return,
            }
            self.interruption = Some(Interruption { has_arrived: false, ..pause });
            return self.tend(channel, now);
        }
        match correct_clock(channel) {
            Ok(()) => self.interruption = None,
            Err(Error::Refused(why)) => {
                tracing::info!(why, "the guest agent has refused to set the clock");
                self.interruption = None;
            }
            Err(Error::Unsent(_) | Error::Unanswered(_)) => {}
        }
    }

    fn mark(&self) -> Result<(), Failure> {
        std::fs::write(&self.marker, [])
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", self.marker.display())))
    }

    fn begin_thaw(&mut self, holder: Option<String>) {
        (self.state, self.request) = (State::Thawing(holder), None);
    }

    /// Sends a thaw that is due, and waits up to `limit` for the request in flight.
    fn advance(&mut self, channel: &impl Channel, limit: Duration) {
        if matches!(self.state, State::Thawing(_)) && self.request.is_none() {
            self.request = Some(Request::start(channel, false));
        }
        let Some(reply) = self.request.as_ref().and_then(|request| request.wait(limit)) else { return };
        self.request = None;
        let holder = match std::mem::replace(&mut self.state, State::Thawing(None)) {
            State::Freezing(hold) if reply.outcome.is_ok() => {
                self.state = State::Frozen(hold);
                return;
            }
            State::Freezing(hold) | State::Frozen(hold) => Some(hold.holder),
            State::Thawing(holder) => holder,
            State::Thawed => None,
        };
        self.outcomes.extend(holder.map(|holder| (holder, reply.outcome)));
        self.outcomes.drain(..self.outcomes.len().saturating_sub(OUTCOMES_MAX));
        if reply.is_thawed {
            self.enter_thawed();
        }
    }

    fn take_outcome(&mut self, holder: &str) -> Option<Result<(), Error>> {
        let at = self.outcomes.iter().position(|(of, _)| of == holder)?;
        self.outcomes.remove(at).map(|(_, outcome)| outcome)
    }

    /// The verb `freeze`.
    pub(crate) fn freeze(&mut self, channel: &impl Channel, arguments: &Value) -> Result<Value, Failure> {
        let holder = holder_of(arguments);
        if holder.is_empty() {
            self.take_outcome(holder);
            if self.may_be_frozen() {
                return Err(Failure::new("the guest is already frozen for another snapshot"));
            }
        }
        // A freeze that the previous QEMU has begun may still be running.
        let is_unknown = |agent: &GuestAgent| {
            agent.interruption.is_some_and(|pause| pause.has_arrived && pause.ended.elapsed() < EAGER)
        };
        if !holder.is_empty() && is_unknown(self) {
            self.tend(channel, Instant::now());
            if is_unknown(self) {
                return Ok(json!(Freezing { frozen: false, is_pending: true }));
            }
        }
        let hold = Hold { holder: holder.to_owned(), until: Instant::now() + HOLD_LIMIT };
        if !self.may_be_frozen() && self.outcomes.iter().all(|(of, _)| of != holder) {
            self.mark()?;
            (self.state, self.request) = (State::Freezing(hold.clone()), Some(Request::start(channel, true)));
        }
        self.advance(channel, if holder.is_empty() { VERB_LIMIT } else { POLL });
        if let Some(Err(why)) = self.take_outcome(holder) {
            self.advance(channel, Duration::ZERO);
            return Err(Failure::new(format!("the freeze has failed in the guest agent: {why}")));
        }
        if let State::Freezing(own) | State::Frozen(own) = &mut self.state
            && own.holder == holder
        {
            own.until = Instant::now() + HOLD_LIMIT;
        }
        let frozen = matches!(&self.state, State::Frozen(own) if own.holder == holder);
        if !frozen && holder.is_empty() {
            self.begin_thaw(None);
            return Err(too_slow("freeze"));
        }
        Ok(json!(Freezing { frozen, is_pending: !frozen }))
    }

    /// The verb `thaw`. A caller without a name ends any freeze.
    pub(crate) fn thaw(&mut self, channel: &impl Channel, arguments: &Value) -> Result<Value, Failure> {
        let holder = holder_of(arguments);
        let is_own = |hold: &Hold| holder.is_empty() || hold.holder == holder;
        let was_frozen = matches!(&self.state, State::Frozen(hold) if is_own(hold));
        if was_frozen || holder.is_empty() {
            self.take_outcome(holder);
            self.begin_thaw(Some(holder.to_owned()));
        } else if matches!(&self.state, State::Freezing(hold) if is_own(hold)) {
            self.begin_thaw(None);
            self.take_outcome(holder);
        }
        let is_awaited = |state: &State| matches!(state, State::Thawing(Some(of)) if of == holder);
        let limit = if holder.is_empty() { VERB_LIMIT } else { POLL };
        self.advance(channel, if is_awaited(&self.state) { limit } else { Duration::ZERO });
        let reply = match self.take_outcome(holder) {
            Some(Ok(())) => Thawing { was_frozen: was_frozen || !holder.is_empty(), is_pending: false },
            Some(Err(why)) => {
                return Err(Failure::new(format!("the thaw has failed in the guest agent: {why}")));
            }
            None if holder.is_empty() => return Err(too_slow("thaw")),
            None => Thawing { was_frozen: false, is_pending: is_awaited(&self.state) },
        };
        Ok(json!(reply))
    }

    /// Thaws a guest that is about to stop or to leave this node, and waits for that while `may_wait` says so.
    pub(crate) fn release(&mut self, channel: &impl Channel, mut may_wait: impl FnMut() -> bool) {
        if matches!(self.state, State::Freezing(_) | State::Frozen(_)) {
            self.begin_thaw(None);
        }
        while self.may_be_frozen() {
            let began = Instant::now();
            self.advance(channel, POLL);
            if !self.may_be_frozen() || !may_wait() {
                return;
            }
            std::thread::sleep(POLL.saturating_sub(began.elapsed()));
        }
    }
}

fn holder_of(arguments: &Value) -> &str {
    arguments["holder"].as_str().unwrap_or_default()
}

fn too_slow(request: &str) -> Failure {
    Failure::new(format!(
        "the guest agent has not completed the {request} within {} s; the guest is thawed as soon as it responds",
        VERB_LIMIT.as_secs()
    ))
}

fn correct_clock(channel: &impl Channel) -> Result<(), Error> {
    let time =
        channel.time().or_else(|error| matches!(error, Error::Refused(_)).then_some(None).ok_or(error))?;
    let offset = time.map(|time| time.elapsed().unwrap_or_else(|ahead| ahead.duration()));
    if offset.is_some_and(|offset| offset < CLOCK_TOLERANCE) { Ok(()) } else { channel.set_time() }
}
