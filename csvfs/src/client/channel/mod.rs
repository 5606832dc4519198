//! The client's side of a volume's control session: calls that wait for their reply, across reconnects and changes
//! of the coordinator.
//!
//! Who owns what: [`Channel`] owns the table of calls under way; a [`Link`] (in-process or gRPC) only carries
//! messages and is replaced when it breaks. A message lost with its link is sent again on the next one under the
//! same call id, which the coordinator answers from its reply cache; when the coordinator itself is a new one
//! (another epoch, or it does not know the session), a call that had been sent is marked `resent`, so that the
//! coordinator finds out what became of it (safety rule 9).
//!
//! A call waits at most `op_timeout` for its reply while the coordinator is unreachable, then fails with EIO. When its
//! program is killed, or waits for a lock and gets a signal ([`signals`]), a call that was not sent ends at once with
//! EINTR; one that was sent is cancelled at the coordinator.
//!
//! One that is given up after it was sent is withdrawn ([`cancelled`]).
//!
//! What a previous csvfs had sent for a request that the kernel sends again goes out under its number ([`Unanswered`]).
//!
//! A call ends in a thread that waits ([`Channel::call`]) or in a function that is run where the reply arrived
//! ([`Channel::start`]): the second kind costs no switch to another thread, and its function must not block.

mod cancelled;
pub(crate) mod guest_disks;
mod offline;
mod router;
mod signals;
pub(crate) mod unanswered;
mod unsynced;

pub(crate) use router::{Passage, Route, Router};
pub(crate) use signals::Signal;

use crate::client::channel::guest_disks::GuestDisks;
use crate::client::channel::unanswered::Unanswered;
use crate::clock::{now_ms, unix_ms};
use csv_proto as proto;
use csv_sys::pool::{IDLE_LIMIT, Service};
use csv_types::{Epoch, FileId};
use parking_lot::{Condvar, Mutex, MutexGuard};
use proto::{call::Op, client_message::Body as Out};
use rustix::io::Errno;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// What came of an interrupt.
enum Cancelled {
    NotSent,
    Asked,
    Unreachable,
}

/// How long an interrupted call that was sent waits for a lost coordinator.
const INTERRUPTED_WAIT: Duration = Duration::from_secs(5);

/// A blocking lock, a reclaim and a guest's I/O wait until they are answered or interrupted; this is only a bound.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Blocking locks waiting at once, at most; one more is refused with ENOLCK.
const LOCK_WAITS_MAX: usize = 8192;
/// Of these, those of one user: others must still be able to lock.
const LOCK_WAITS_PER_USER_MAX: usize = 1024;

/// Calls under way at once, at most; further ones get EAGAIN from nobody but wait for a place.
const CALLS_MAX: usize = 1024;

/// Interrupts remembered for requests whose handler has not started yet.
const EARLY_INTERRUPTS_MAX: usize = 1024;

/// Carries messages to the coordinator, in order, without blocking. A broken link swallows them.
pub(crate) trait Link: Send + Sync + std::fmt::Debug {
    /// Queues a message.
    fn send(&self, message: proto::ClientMessage);

    /// Is the coordinator in this process?
    fn is_local(&self) -> bool {
        false
    }
}

/// Runs in the thread that received a reply, before anything that the coordinator sent later is looked at.
/// Layout grants are applied there, so that a recall can never overtake the grant it means.
pub(crate) type OnReply = Box<dyn FnOnce(&proto::Reply, Answerer) + Send>;

/// The coordinator that has answered a call, which need not be the one that was asked first.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answerer {
    pub(crate) epoch: Epoch,
    /// It is known to be another node's, which makes durable what it answers.
    pub(crate) is_remote: bool,
}

/// Runs exactly once when a started call has ended, with the reply (which may carry an errno) or the reason why
/// there is none. It runs in the thread that received, expired or interrupted the call and must not block.
pub(crate) type OnDone = Box<dyn FnOnce(Result<proto::Reply, Errno>) + Send>;

/// A call that cannot be started without blocking, as when too many are under way; [`Channel::start_waiting`] does that.
pub(crate) struct NotStarted {
    pub(crate) op: Op,
    pub(crate) done: OnDone,
}

/// Where a call ends.
enum End {
    Thread(Arc<Waiter>),
    Run(Run),
}

struct Run {
    /// Taken when the call ends.
    done: Option<OnDone>,
    request: u64,
    /// A lock waits without one.
    deadline: Option<Instant>,
    on_timeout: Errno,
}

impl Run {
    /// Its program was interrupted, and the coordinator cannot be asked to end it.
    fn end_soon(&mut self) {
        let soon = Instant::now() + INTERRUPTED_WAIT;
        self.deadline = Some(self.deadline.map_or(soon, |deadline| deadline.min(soon)));
        self.on_timeout = Errno::INTR;
    }
}

struct Pending {
    call: proto::Call,
    sent: bool,
    /// Goes out before `open`, and dies with its link.
    reclaim: bool,
    /// See [`Caller`].
    bound: bool,
    tenure: u64,
    handle: u64,
    /// The coordinator is asked to end it early.
    cancelled: bool,
    /// Nobody waits any more; what it may have taken is given back when its reply comes, by `undo`.
    abandoned: bool,
    undo: Option<Op>,
    /// What others must leave alone meanwhile.
    touched: Vec<FileId>,
    end: End,
    on_reply: Option<OnReply>,
}

#[derive(Debug, Default)]
struct Waiter {
    slot: Mutex<WaiterSlot>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct WaiterSlot {
    reply: Option<proto::Reply>,
    interrupted: bool,
}

#[derive(Default)]
struct State {
    changes: unsynced::UnsyncedChanges,
    link: Option<Arc<dyn Link>>,
    /// Calls may go out: the session is welcomed and, in a grace period, everything is reclaimed.
    open: bool,
    epoch: Epoch,
    calls: BTreeMap<u64, Pending>,
    /// FUSE request number to call id, for interrupts.
    by_request: HashMap<u64, u64>,
    early_interrupts: HashMap<u64, Signal>,
    /// Blocking locks among the calls, by user; they do not count as calls under way.
    lock_waits: HashMap<u32, usize>,
    /// Abandoned ones among the calls.
    cancelled: Arc<AtomicUsize>,
    /// The thread of `watch` is going to look at the deadlines by itself.
    watched: bool,
    /// The coordinator does not have the replies of a previous csvfs any more.
    is_another: bool,
    closed: bool,
}

impl State {
    /// The caller has its answer, or gives up.
    fn end(&mut self, id: u64, answered: bool) {
        if answered || !self.withdraw(id) {
            self.remove(id);
        }
    }

    /// Ends a started call without an answer: its function, to be run without the lock.
    fn give_up(&mut self, id: u64) -> Option<(OnDone, Errno)> {
        let End::Run(run) = &mut self.calls.get_mut(&id)?.end else { return None };
        let (done, request, errno) = (run.done.take()?, run.request, run.on_timeout);
        self.by_request.remove(&request);
        self.end(id, false);
        Some((done, errno))
    }

    fn answerer(&self) -> Answerer {
        Answerer { epoch: self.epoch, is_remote: self.link.as_ref().is_some_and(|link| !link.is_local()) }
    }

    fn under_way(&self) -> usize {
        self.calls.len() - self.lock_waits.values().sum::<usize>()
    }

    fn is_full(&self) -> bool {
        self.under_way() >= CALLS_MAX
    }

    /// A lock that waits needs a place of its own kind.
    fn take_lock_wait(&mut self, caller: Caller, op: &Op) -> Result<(), Errno> {
        if !is_lock_wait(op) {
            return Ok(());
        }
        let own = self.lock_waits.get(&caller.uid).copied().unwrap_or(0);
        if own >= LOCK_WAITS_PER_USER_MAX || self.lock_waits.values().sum::<usize>() >= LOCK_WAITS_MAX {
            return Err(Errno::NOLCK);
        }
        self.lock_waits.insert(caller.uid, own + 1);
        Ok(())
    }

    fn leave_lock_wait(&mut self, call: &proto::Call) {
        let uid = call.cred.map_or(0, |cred| cred.uid);
        if call.op.as_ref().is_some_and(is_lock_wait)
            && let Entry::Occupied(mut own) = self.lock_waits.entry(uid)
        {
            *own.get_mut() -= 1;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }

    fn remove(&mut self, id: u64) -> Option<Pending> {
        let pending = self.calls.remove(&id)?;
        self.cancelled.fetch_sub(usize::from(pending.abandoned), Ordering::Release);
        self.leave_lock_wait(&pending.call);
        Some(pending)
    }
}

fn is_lock_wait(op: &Op) -> bool {
    matches!(op, Op::Setlk(lock) if lock.wait)
}

/// `F_UNLCK`.
const UNLOCK: u32 = 2;

fn is_unlock(op: &Op) -> bool {
    matches!(op, Op::Setlk(proto::SetLock { lock: Some(lock), .. }) if lock.r#type == UNLOCK)
}

/// What gives back the thing that a call took for a caller who does not know of it.
fn undo(call: &proto::Call) -> Option<Op> {
    let op = call.op.as_ref()?;
    if let Op::Setlk(set) = op {
        let lock = set.lock.filter(|lock| lock.r#type != UNLOCK)?;
        let unlock = proto::Lock { r#type: UNLOCK, ..lock };
        return Some(Op::Setlk(proto::SetLock { lock: Some(unlock), wait: false, ..*set }));
    }
    if let Op::Open(open @ proto::Open { is_open: false, .. }) = op {
        return Some(Op::Close(proto::Close { handle: open.handle, file: open.file }));
    }
    if let Op::Create(create) = op {
        return Some(Op::Close(proto::Close { handle: create.handle, file: None }));
    }
    None
}

/// See the module.
pub(crate) struct Channel {
    state: Mutex<State>,
    /// `State::open`, for those who only look.
    open: AtomicBool,
    /// When the link to a coordinator broke, by [`now_ms`]; 0 while there is one, and before the first.
    broken_at_ms: AtomicU64,
    room: Condvar,
    /// The outcome of a call that was given up is known.
    settled: Condvar,
    /// `State::cancelled`, for those who only look.
    cancelled: Arc<AtomicUsize>,
    deadlines: Condvar,
    /// Runs [`Channel::watch`].
    watcher: OnceLock<Service>,
    router: OnceLock<Weak<dyn Router>>,
    /// See [`offline`].
    offline: AtomicBool,
    next_call: AtomicU64,
    /// See [`Caller::tenure`]. It changes under the lock.
    tenure: AtomicU64,
    pub(crate) unanswered: Unanswered,
    pub(crate) guests: GuestDisks,
    op_timeout: Duration,
    /// Calls sent since the start.
    pub(crate) calls: AtomicU64,
    /// Is this thread being killed?
    is_dying: fn(u32) -> bool,
}

impl std::fmt::Debug for Channel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channel").finish_non_exhaustive()
    }
}

/// Who calls, and under which FUSE request (0 when it is none).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Caller {
    /// FUSE request number, for signals.
    pub(crate) request: u64,
    /// User.
    pub(crate) uid: u32,
    /// Group.
    pub(crate) gid: u32,
    /// Thread, as csvfs sees it; 0 when it does not.
    pub(crate) pid: u32,
    /// Its umask, for creating calls.
    pub(crate) umask: u32,
    /// To be done by this coordinator or not at all: the call ends with ENOTCONN when the link breaks.
    pub(crate) bound: bool,
    /// Not 0: it sends data that was acknowledged earlier. It has no timeout, but fails once this node's sessions are no longer
    /// continuous, because another node may have written since.
    pub(crate) tenure: u64,
    /// Open file through which it came; 0 when that does not matter.
    pub(crate) handle: u64,
}

impl Channel {
    /// Whoever gets a signal is being killed, except for [`tests::SURVIVOR`].
    #[cfg(test)]
    pub(crate) fn new(op_timeout: Duration) -> Channel {
        let channel =
            Channel::after(op_timeout, Unanswered::default(), GuestDisks::default(), 1, Epoch::default());
        Channel { is_dying: |thread| thread != tests::SURVIVOR, ..channel }
    }

    /// Goes on after a process that has left these calls, whose last coordinator was of `epoch`. `first_call`: greater than all its
    /// numbers.
    pub(crate) fn after(
        op_timeout: Duration,
        unanswered: Unanswered,
        guests: GuestDisks,
        first_call: u64,
        epoch: Epoch,
    ) -> Channel {
        let state = State { epoch, ..State::default() };
        Channel {
            cancelled: state.cancelled.clone(),
            state: Mutex::new(state),
            open: AtomicBool::new(false),
            broken_at_ms: AtomicU64::new(0),
            room: Condvar::new(),
            settled: Condvar::new(),
            deadlines: Condvar::new(),
            watcher: OnceLock::new(),
            router: OnceLock::new(),
            offline: AtomicBool::new(false),
            next_call: AtomicU64::new(first_call),
            tenure: AtomicU64::new(1),
            unanswered,
            op_timeout,
            guests,
            calls: AtomicU64::new(0),
            is_dying: crate::programs::is_dying,
        }
    }

    /// How long an operation waits for the coordinator.
    pub(crate) fn timeout(&self, caller: Caller) -> Duration {
        if caller.tenure != 0 || self.guests.contains(caller.handle) { WAIT_MAX } else { self.op_timeout }
    }

    pub(crate) fn tenure(&self) -> u64 {
        self.tenure.load(Ordering::Acquire)
    }

    /// True if the caller's data must not be written any more.
    pub(crate) fn is_outdated(&self, caller: Caller) -> bool {
        caller.tenure != 0 && caller.tenure != self.tenure()
    }

    /// This node has lost what it held.
    pub(crate) fn end_tenure(&self) {
        let state = self.state.lock();
        self.tenure.fetch_add(1, Ordering::AcqRel);
        drop(state);
        self.end_calls(Errno::IO, |pending| pending.tenure != 0);
    }

    /// Epoch of the ownership that the session belongs to.
    pub(crate) fn epoch(&self) -> Epoch {
        self.state.lock().epoch
    }

    /// True if the coordinator of that epoch is connected.
    pub(crate) fn is_linked_in(&self, epoch: Epoch) -> bool {
        let state = self.state.lock();
        state.link.is_some() && state.epoch == epoch
    }

    /// Acknowledged changes of these files and directories are lost, so their next sync fails.
    pub(crate) fn changes_lost(&self, files: impl Iterator<Item = FileId>) {
        self.state.lock().changes.lose(files);
    }

    /// Which calls earlier coordinators may have received.
    pub(crate) fn history(&self) -> proto::CallHistory {
        let state = self.state.lock();
        proto::CallHistory {
            epoch: state.epoch.0,
            last_call: Some(self.next_call.load(Ordering::Relaxed) - 1),
        }
    }

    /// Is the coordinator reachable and ready for calls?
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// Does any call wait for the coordinator? Blocking locks do not count.
    pub(crate) fn has_calls(&self) -> bool {
        self.state.lock().under_way() > 0
    }

    /// For how many milliseconds the link to the coordinator has been broken; `None` when it is not, or there was none yet.
    pub(crate) fn broken_for_ms(&self) -> Option<u64> {
        let at_ms = self.broken_at_ms.load(Ordering::Acquire);
        (at_ms > 0).then(|| now_ms().saturating_sub(at_ms))
    }

    /// Sends a message that is no call (returns, answers, reports). Lost when there is no link: what must not be
    /// lost is sent again by reclaim or by the coordinator's next recall.
    pub(crate) fn post(&self, body: Out) {
        let state = self.state.lock();
        if let Some(link) = &state.link {
            link.send(proto::ClientMessage { epoch: state.epoch.0, body: Some(body) });
        }
    }

    /// As [`Channel::post`], unless another coordinator has taken over since `epoch`.
    pub(crate) fn post_in(&self, epoch: Epoch, body: Out) {
        let state = self.state.lock();
        if let Some(link) = state.link.as_ref().filter(|_| state.epoch == epoch) {
            link.send(proto::ClientMessage { epoch: epoch.0, body: Some(body) });
        }
    }

    /// Calls and waits for the reply.
    ///
    /// # Errors
    /// The coordinator's errno; EIO after the time-out; EINTR when let go early; ENOMEDIUM while the volume is offline by order;
    /// ESHUTDOWN after `close`.
    pub(crate) fn call(&self, caller: Caller, op: Op) -> Result<proto::Reply, Errno> {
        self.call_with(caller, op, None, self.timeout(caller))
    }

    /// As [`Channel::call`], with work to do in the receiving thread and a time-out of its own.
    pub(crate) fn call_with(
        &self,
        caller: Caller,
        op: Op,
        on_reply: Option<OnReply>,
        timeout: Duration,
    ) -> Result<proto::Reply, Errno> {
        check(self.run(caller, op, on_reply, timeout, false)?)
    }

    /// As [`Channel::call`], but a reply with an errno is a reply.
    ///
    /// # Errors
    /// Only when there is no reply.
    pub(crate) fn ask(&self, caller: Caller, op: Op) -> Result<proto::Reply, Errno> {
        self.run(caller, op, None, self.timeout(caller), false)
    }

    /// A call of the reclaim, which goes out before `open` and is not repeated on another link.
    ///
    /// # Errors
    /// As [`Channel::call`]; ENOTCONN when the link broke.
    pub(crate) fn call_reclaim(&self, op: Op) -> Result<proto::Reply, Errno> {
        check(self.run(Caller::default(), op, None, WAIT_MAX, true)?)
    }

    fn run(
        &self,
        caller: Caller,
        mut op: Op,
        on_reply: Option<OnReply>,
        timeout: Duration,
        reclaim: bool,
    ) -> Result<proto::Reply, Errno> {
        let route = if reclaim { None } else { self.route(caller, &mut op, true) };
        let mut passage = match route.unwrap_or(Route::Send(Passage::default())) {
            Route::Send(passage) => passage,
            Route::Answered(outcome) => {
                let answerer = self.state.lock().answerer();
                outcome.iter().zip(on_reply).for_each(|(reply, on_reply)| on_reply(reply, answerer));
                return outcome;
            }
        };
        let sent = Passage { held: std::mem::take(&mut passage.held), on_end: None, ..passage };
        let mut outcome = self.send_and_wait(caller, (op, sent), on_reply, timeout, reclaim);
        passage.end(outcome.as_mut().ok());
        outcome
    }

    fn send_and_wait(
        &self,
        caller: Caller,
        op: (Op, Passage),
        on_reply: Option<OnReply>,
        timeout: Duration,
        reclaim: bool,
    ) -> Result<proto::Reply, Errno> {
        let waiter = Arc::new(Waiter::default());
        let deadline = Instant::now() + timeout;
        let id = self.begin(caller, op, &waiter, on_reply, deadline, reclaim)?;
        let outcome = self.wait(id, &waiter, deadline);
        let mut state = self.state.lock();
        if caller.request != 0 {
            state.by_request.remove(&caller.request);
        }
        state.end(id, outcome.is_ok());
        drop(state);
        self.room.notify_one();
        outcome
    }

    /// Starts a call that ends in `done`, without ever blocking. A lock that waits does so for as long as it takes.
    ///
    /// # Errors
    /// Too many calls are under way.
    pub(crate) fn start(&self, caller: Caller, mut op: Op, done: OnDone) -> Result<(), Box<NotStarted>> {
        let mut passage = match self.route(caller, &mut op, false) {
            Some(Route::Send(passage)) => passage,
            Some(Route::Answered(outcome)) => {
                done(outcome);
                return Ok(());
            }
            None => return Err(Box::new(NotStarted { op, done })),
        };
        let state = self.state.lock();
        let is_full = state.is_full() && !is_lock_wait(&op);
        // Unlocks and registrations must precede later requests. The numbers of locks and handles bound them.
        let keeps_place = is_unlock(&op) || matches!(&op, Op::Open(open) if open.is_registration());
        if (is_full || state.is_held_up(&op)) && !state.closed && !keeps_place {
            drop(state);
            passage.end(None);
            return Err(Box::new(NotStarted { op, done }));
        }
        let done = passage.before(done);
        self.start_locked(state, caller, (op, passage), done);
        Ok(())
    }

    /// As [`Channel::start`]; waits for a place among the calls under way.
    pub(crate) fn start_waiting(&self, caller: Caller, mut op: Op, done: OnDone) {
        let mut passage = match self.route(caller, &mut op, true).unwrap_or(Route::Send(Passage::default())) {
            Route::Send(passage) => passage,
            Route::Answered(outcome) => return done(outcome),
        };
        let done = passage.before(done);
        let deadline = Instant::now() + if is_lock_wait(&op) { WAIT_MAX } else { self.timeout(caller) };
        let mut state = self.state.lock();
        if let Err(errno) = self.wait_for_place(&mut state, caller, &op, deadline) {
            drop(state);
            return done(Err(errno));
        }
        self.start_locked(state, caller, (op, passage), done);
    }

    fn start_locked(
        &self,
        mut state: MutexGuard<'_, State>,
        caller: Caller,
        (op, passage): (Op, Passage),
        done: OnDone,
    ) {
        if state.closed {
            drop(state);
            return done(Err(Errno::SHUTDOWN));
        }
        if self.is_offline() {
            drop(state);
            return done(Err(Errno::NOMEDIUM));
        }
        if self.ends_early(&mut state, caller, Some(&op)) {
            drop(state);
            return done(Err(Errno::INTR));
        }
        if let Err(errno) = state.take_lock_wait(caller, &op) {
            drop(state);
            return done(Err(errno));
        }
        let is_limited = !is_lock_wait(&op) && !self.guests.contains(caller.handle);
        let deadline = is_limited.then(|| Instant::now() + self.op_timeout);
        let run = Run { done: Some(done), request: caller.request, deadline, on_timeout: Errno::IO };
        self.enter(&mut state, caller, (op, passage), End::Run(run), None, false);
        // Every deadline is as far away as the one before, so a thread that sleeps until one need not be woken.
        if !state.watched {
            self.check_deadlines(&mut state);
        }
    }

    /// Sets the service that calls [`Channel::watch`].
    pub(crate) fn set_watcher(&self, watcher: Service) {
        self.watcher.get_or_init(|| watcher).wake();
    }

    fn check_deadlines(&self, state: &mut State) {
        if std::mem::replace(&mut state.watched, true) {
            self.deadlines.notify_one();
        } else if let Some(watcher) = self.watcher.get() {
            watcher.wake();
        }
    }

    /// Ends started calls at their deadlines. Returns when no call has one, and after [`Channel::close`].
    pub(crate) fn watch(&self) {
        let mut state = self.state.lock();
        while !state.closed {
            let now = Instant::now();
            let times = state.calls.iter().filter_map(|(id, pending)| match &pending.end {
                End::Run(Run { done: Some(_), deadline: Some(deadline), .. }) => Some((*deadline, *id)),
                End::Run(_) | End::Thread(_) => None,
            });
            let (due, later): (Vec<_>, Vec<_>) = times.partition(|(deadline, _)| *deadline <= now);
            if !due.is_empty() {
                let ended: Vec<_> = due.into_iter().filter_map(|(_, id)| state.give_up(id)).collect();
                MutexGuard::unlocked(&mut state, || {
                    for (done, errno) in ended {
                        done(Err(errno));
                        self.room.notify_one();
                    }
                });
                continue;
            }
            let next = later.into_iter().min();
            state.watched = next.is_some();
            let Some((deadline, _)) = next else { return };
            // Most calls end long before their deadline, and the thread is not needed until then.
            self.deadlines.wait_until(&mut state, deadline.min(now + IDLE_LIMIT));
        }
    }

    fn begin(
        &self,
        caller: Caller,
        (op, passage): (Op, Passage),
        waiter: &Arc<Waiter>,
        on_reply: Option<OnReply>,
        deadline: Instant,
        reclaim: bool,
    ) -> Result<u64, Errno> {
        let mut state = self.state.lock();
        if reclaim && state.link.is_none() || caller.bound && !state.open {
            return Err(Errno::NOTCONN);
        }
        // The calls that fill the table are themselves waiting for these.
        let is_awaited = reclaim || matches!(op, Op::Directory(_));
        if !is_awaited {
            self.wait_for_place(&mut state, caller, &op, deadline)?;
        }
        if state.closed {
            return Err(Errno::SHUTDOWN);
        }
        if self.is_offline() && !is_awaited {
            return Err(Errno::NOMEDIUM);
        }
        if self.guests.is_displaced(caller.handle) || self.is_outdated(caller) {
            return Err(Errno::IO);
        }
        state.take_lock_wait(caller, &op)?;
        if self.ends_early(&mut state, caller, Some(&op)) {
            waiter.slot.lock().interrupted = true;
        }
        Ok(self.enter(&mut state, caller, (op, passage), End::Thread(waiter.clone()), on_reply, reclaim))
    }

    /// Puts a call into the table and sends it, if calls go out now.
    fn enter(
        &self,
        state: &mut State,
        caller: Caller,
        (op, Passage { after_change, held, .. }): (Op, Passage),
        end: End,
        on_reply: Option<OnReply>,
        reclaim: bool,
    ) -> u64 {
        // Ids are given out under the lock, so that they go out in order.
        let id = self.next_call.fetch_add(1, Ordering::Relaxed);
        let mut call = proto::Call {
            id,
            cred: Some(proto::Cred {
                uid: caller.uid,
                gid: caller.gid,
                pid: caller.pid,
                umask: caller.umask,
            }),
            resent: false,
            first_sent_unix_ms: unix_ms(),
            after_change,
            held,
            op: Some(op),
        };
        let sent = self.unanswered.enter(caller.request, &mut call);
        let id = call.id;
        call.resent = sent && state.is_another;
        let mut pending = Pending {
            call,
            sent,
            reclaim,
            bound: caller.bound,
            tenure: caller.tenure,
            handle: caller.handle,
            cancelled: false,
            abandoned: false,
            undo: None,
            touched: Vec::new(),
            end,
            on_reply,
        };
        if caller.request != 0 {
            state.by_request.insert(caller.request, id);
        }
        if (state.open || reclaim)
            && let Some(link) = state.link.clone()
        {
            pending.sent = true;
            self.calls.fetch_add(1, Ordering::Relaxed);
            let epoch = state.epoch.0;
            let body = Some(Out::Call(pending.call.clone()));
            state.calls.insert(id, pending);
            link.send(proto::ClientMessage { epoch, body });
        } else {
            state.calls.insert(id, pending);
        }
        id
    }

    fn wait(&self, id: u64, waiter: &Waiter, deadline: Instant) -> Result<proto::Reply, Errno> {
        let mut deadline = deadline;
        let mut on_timeout = Errno::IO;
        let mut slot = waiter.slot.lock();
        loop {
            if let Some(reply) = slot.reply.take() {
                return Ok(reply);
            }
            if slot.interrupted {
                slot.interrupted = false;
                drop(slot);
                match self.cancel(id) {
                    Cancelled::NotSent => return Err(Errno::INTR),
                    Cancelled::Asked => deadline = deadline.min(Instant::now() + self.op_timeout),
                    // What became of it is not known. The link usually comes back soon; but Ctrl-C has to work.
                    Cancelled::Unreachable => {
                        deadline = deadline.min(Instant::now() + INTERRUPTED_WAIT);
                        on_timeout = Errno::INTR;
                    }
                }
                slot = waiter.slot.lock();
                continue;
            }
            if waiter.changed.wait_until(&mut slot, deadline).timed_out() && slot.reply.is_none() {
                return Err(on_timeout);
            }
        }
    }

    fn cancel(&self, id: u64) -> Cancelled {
        Channel::cancel_locked(&mut self.state.lock(), id)
    }

    fn cancel_locked(state: &mut State, id: u64) -> Cancelled {
        let (open, epoch, link) = (state.open, state.epoch.0, state.link.clone());
        let Some(pending) = state.calls.get_mut(&id) else { return Cancelled::NotSent };
        if !pending.sent {
            return Cancelled::NotSent;
        }
        pending.cancelled = true;
        match link.filter(|_| open) {
            Some(link) => {
                let body = Some(Out::Cancel(proto::Cancel { call_id: id }));
                link.send(proto::ClientMessage { epoch, body });
                Cancelled::Asked
            }
            None => Cancelled::Unreachable,
        }
    }

    /// The program of a FUSE request got a signal. False when it has to be told of again, since the program may be killed later.
    pub(crate) fn interrupt(&self, request: u64, signal: Signal) -> bool {
        let mut state = self.state.lock();
        let found = state.by_request.get(&request).copied().filter(|id| state.calls.contains_key(id));
        let Some(id) = found else {
            // Most of these belong to requests that were just answered; request numbers never come again.
            if state.early_interrupts.len() >= EARLY_INTERRUPTS_MAX {
                state.early_interrupts.clear();
            }
            state.early_interrupts.insert(request, signal);
            if self.has_cancelled() {
                self.settled.notify_all();
            }
            return false;
        };
        let call = &state.calls[&id].call;
        let thread = call.cred.map_or(0, |cred| cred.pid);
        if !self.ends(signal, call.op.as_ref(), thread) {
            return false;
        }
        let waiter = match &state.calls[&id].end {
            End::Thread(waiter) => Some(waiter.clone()),
            End::Run(_) => None,
        };
        match waiter {
            Some(waiter) => {
                drop(state);
                waiter.slot.lock().interrupted = true;
                waiter.changed.notify_all();
            }
            None => self.interrupt_started(state, id),
        }
        true
    }

    fn interrupt_started(&self, mut state: MutexGuard<'_, State>, id: u64) {
        match Channel::cancel_locked(&mut state, id) {
            Cancelled::Asked => {}
            Cancelled::NotSent => {
                let ended = state.give_up(id);
                drop(state);
                if let Some((done, _)) = ended {
                    done(Err(Errno::INTR));
                }
                self.room.notify_one();
            }
            // As for a thread that waits.
            Cancelled::Unreachable => {
                if let Some(Pending { end: End::Run(run), .. }) = state.calls.get_mut(&id) {
                    run.end_soon();
                }
                self.check_deadlines(&mut state);
            }
        }
    }

    /// A reply arrived. Returns the files that its call may have changed unnoticed, because it was given up.
    pub(crate) fn replied(&self, reply: proto::Reply) -> Vec<FileId> {
        let state = self.state.lock();
        let given_up = state.calls.get(&reply.id).filter(|pending| pending.abandoned);
        let touched = given_up.map(|pending| pending.touched.clone()).unwrap_or_default();
        self.take_reply(state, reply);
        touched
    }

    fn take_reply(&self, mut state: MutexGuard<'_, State>, mut reply: proto::Reply) {
        let is_uncommitted = !state.answerer().is_remote && !reply.is_durable;
        let next_call = self.next_call.load(Ordering::Relaxed);
        let State { calls, changes, .. } = &mut *state;
        let Some(pending) = calls.get_mut(&reply.id) else { return };
        if reply.errno == 0 && !changes.answered(&pending.call, is_uncommitted, next_call) {
            reply.errno = Errno::IO.raw_os_error();
        }
        if reply.errno == proto::MOVED {
            // It was not carried out. The link is going to break; on the next one the call is as good as new.
            pending.sent = false;
            if pending.abandoned {
                state.remove(reply.id);
                self.settled.notify_all();
            }
            return;
        }
        if pending.abandoned {
            // Ahead of whoever has waited for this.
            if let Some(op) = pending.undo.take().filter(|_| reply.errno == 0) {
                self.send_unasked(&state, op);
            }
            state.remove(reply.id);
            self.settled.notify_all();
            self.room.notify_one();
            return;
        }
        let on_reply = pending.on_reply.take();
        let waiter = match &mut pending.end {
            End::Thread(waiter) => waiter.clone(),
            End::Run(run) => {
                let (done, request) = (run.done.take(), run.request);
                state.by_request.remove(&request);
                state.remove(reply.id);
                drop(state);
                self.room.notify_one();
                if let Some(done) = done {
                    done(Ok(reply));
                }
                return;
            }
        };
        let answerer = state.answerer();
        drop(state);
        if let Some(on_reply) = on_reply {
            on_reply(&reply, answerer);
        }
        waiter.slot.lock().reply = Some(reply);
        waiter.changed.notify_all();
    }

    /// Calls `commit` if this node's coordinator has answered changes that are not known to be durable. It returns whether
    /// the coordinator of that epoch has committed them. Without this, a loss would be reported for changes that the file system
    /// committed long ago.
    pub(crate) fn commit_changes(&self, commit: impl FnOnce(Epoch) -> bool) {
        let state = self.state.lock();
        let (epoch, is_due) = (state.epoch, state.changes.any() && !state.answerer().is_remote);
        // A number of its own lies between the changes that were answered before and those that follow.
        let begun = is_due.then(|| self.next_call.fetch_add(1, Ordering::Relaxed));
        drop(state);
        if let Some(begun) = begun
            && commit(epoch)
        {
            let mut state = self.state.lock();
            if state.epoch == epoch {
                state.changes.committed(begun);
            }
        }
    }

    /// The coordinator of `epoch` has committed all the changes that it answered.
    pub(crate) fn written_back(&self, epoch: Epoch) {
        self.state.lock().changes.written_back(epoch);
    }

    /// A link is up and the coordinator has said Welcome. Calls stay back until [`Channel::open`].
    pub(crate) fn linked(&self, link: Arc<dyn Link>, epoch: Epoch) {
        let mut state = self.state.lock();
        state.link = Some(link);
        self.broken_at_ms.store(0, Ordering::Release);
        let previous = std::mem::replace(&mut state.epoch, epoch);
        if previous != epoch {
            state.changes.ended(previous);
        }
        state.open = false;
        self.open.store(false, Ordering::Release);
    }

    /// Calls may go out; those under way are sent (again). `same_coordinator` means that it still has the reply
    /// cache of this session.
    pub(crate) fn open(&self, same_coordinator: bool) {
        let mut state = self.state.lock();
        state.open = true;
        self.open.store(true, Ordering::Release);
        let Some(link) = state.link.clone() else { return };
        let epoch = state.epoch.0;
        if !same_coordinator {
            state.is_another = true;
            state.forget_withdrawn();
            self.settled.notify_all();
            self.room.notify_all();
        }
        let again = |pending: &&mut Pending| !pending.reclaim && (!pending.bound || pending.abandoned);
        for pending in state.calls.values_mut().filter(again) {
            if pending.sent && !same_coordinator {
                pending.call.resent = true;
            }
            pending.sent = true;
            self.calls.fetch_add(1, Ordering::Relaxed);
            link.send(proto::ClientMessage { epoch, body: Some(Out::Call(pending.call.clone())) });
            if pending.cancelled || pending.abandoned {
                let body = Some(Out::Cancel(proto::Cancel { call_id: pending.call.id }));
                link.send(proto::ClientMessage { epoch, body });
            }
        }
    }

    /// Ends calls under way with EIO that must not be sent to the next coordinator.
    pub(crate) fn refuse(&self, barred: impl Fn(&proto::Call) -> bool) {
        self.end_calls(Errno::IO, |pending| barred(&pending.call));
    }

    /// Fails the waiting calls of a guest disk that the coordinator has refused.
    pub(crate) fn refuse_handle(&self, handle: u64) {
        self.end_calls(Errno::IO, |pending| pending.handle == handle);
    }

    /// Lock requests that wait for others to let go.
    pub(crate) fn lock_waits(&self) -> Vec<proto::SetLock> {
        let state = self.state.lock();
        let waits = |pending: &Pending| match &pending.call.op {
            Some(Op::Setlk(lock)) if lock.wait && !pending.abandoned => Some(*lock),
            _ => None,
        };
        state.calls.values().filter_map(waits).collect()
    }

    /// A call whose reply nobody waits for.
    fn send_unasked(&self, state: &State, op: Op) {
        let Some(link) = &state.link else { return };
        let id = self.next_call.fetch_add(1, Ordering::Relaxed);
        let call = proto::Call {
            id,
            cred: Some(proto::Cred::default()),
            first_sent_unix_ms: unix_ms(),
            op: Some(op),
            ..proto::Call::default()
        };
        link.send(proto::ClientMessage { epoch: state.epoch.0, body: Some(Out::Call(call)) });
    }

    /// The link broke. Calls under way wait for the next one.
    pub(crate) fn unlinked(&self) {
        let mut state = self.state.lock();
        if state.link.take().is_some() {
            self.broken_at_ms.store(now_ms(), Ordering::Release);
        }
        state.open = false;
        self.open.store(false, Ordering::Release);
        for pending in state.calls.values_mut().filter(|pending| pending.reclaim || pending.bound) {
            let End::Thread(waiter) = &pending.end else { continue };
            let errno = Errno::NOTCONN.raw_os_error();
            waiter.slot.lock().reply = Some(proto::Reply { errno, ..proto::Reply::default() });
            waiter.changed.notify_all();
        }
        for pending in state.calls.values_mut().filter(|pending| pending.cancelled) {
            if let End::Run(run) = &mut pending.end {
                run.end_soon();
            }
        }
        self.check_deadlines(&mut state);
    }

    /// No more calls; those waiting end with EIO at their time-out or at once when interrupted.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        // These have no deadline that would end them.
        self.end_calls(Errno::SHUTDOWN, |pending| {
            pending.tenure != 0 || self.guests.contains(pending.handle)
        });
        self.settled.notify_all();
        self.room.notify_all();
        self.deadlines.notify_all();
    }
}

/// A reply with an errno as an error.
pub(crate) fn check(reply: proto::Reply) -> Result<proto::Reply, Errno> {
    match reply.errno {
        0 => Ok(reply),
        errno => Err(Errno::from_raw_os_error(errno)),
    }
}

#[cfg(test)]
mod tests;
