//! Heartbeats: one stream to each peer, one beat in each period, as a datagram where the peer hears those.
//!
//! One thread sends all, at the same moments, whatever else the node is busy with. The queue of a
//! stream holds one: a peer that does not take its beats gets fewer by it, never older ones from here (what lies in its
//! socket while it is frozen, it knows by the time in it), and datagrams go on.

use super::Shared;
use super::slot::Slot;
use crate::datagrams::Sender;
use crate::error::CallError;
use crate::socket::ANSWER_MAX;
use csv_proto::cluster::{Beat, wire};
use csv_types::NodeId;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

/// Beats that may wait for a peer to take them.
const QUEUE: usize = 1;
/// Before a stream is opened again that ended.
const AGAIN: Duration = Duration::from_millis(50);
/// The same when the peer refuses this node's beats.
const REFUSED_AGAIN: Duration = Duration::from_secs(1);

/// Where beats come from. It must not block.
pub trait BeatSource: Send + Sync + 'static {
    /// The next beat to `peer`; it will be queued. `first` on a new stream: the peer may know nothing, so everything
    /// goes in. None: no beat this time.
    fn next(&self, peer: NodeId, first: bool) -> Option<Beat>;

    /// Is a node given up after so few beats that all have to go both ways? A way that is blocked from one moment to the next is
    /// noticed after the third.
    fn is_hasty(&self) -> bool {
        false
    }

    /// A node is given up after so long a silence. Asked when the beats start.
    fn silence_max(&self) -> Duration {
        Duration::ZERO
    }

    /// `peer` refuses this node's beats (evicted, other cluster). Asked again and again while it does.
    fn refused(&self, peer: NodeId, error: &CallError) {
        tracing::debug!(%peer, %error, "beats are refused");
    }
}

/// Wraps the source of the beats, so that whoever holds it can be printed.
#[derive(Clone)]
pub(super) struct Plan {
    source: Arc<dyn BeatSource>,
}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plan").finish_non_exhaustive()
    }
}

impl Plan {
    pub(super) fn new(source: Arc<dyn BeatSource>) -> Plan {
        Plan { source }
    }
}

/// Starts the task that keeps one peer's stream.
pub(super) fn spawn(slot: &Arc<Slot>, plan: watch::Receiver<Option<Plan>>) -> AbortHandle {
    tokio::spawn(keep(Arc::clone(slot), plan)).abort_handle()
}

async fn keep(slot: Arc<Slot>, mut plan: watch::Receiver<Option<Plan>>) {
    loop {
        let now = plan.borrow_and_update().clone();
        *slot.beats.lock() = None;
        let streams = async {
            match &now {
                Some(plan) => streams(&slot, plan).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = streams => {}
            changed = plan.changed() => if changed.is_err() { return },
        }
    }
}

/// Makes stream after stream.
async fn streams(slot: &Arc<Slot>, plan: &Plan) {
    loop {
        let error = stream(slot, plan).await;
        let pause = if matches!(error, CallError::NotAllowed(_)) {
            *slot.beats.lock() = None;
            plan.source.refused(slot.node(), &error);
            REFUSED_AGAIN
        } else {
            tracing::debug!(peer = %slot.node(), %error, "the stream of beats ended");
            AGAIN
        };
        slot.pause(pause).await;
    }
}

/// One stream, until it ends.
async fn stream(slot: &Arc<Slot>, plan: &Plan) -> CallError {
    let conn = match slot.connection().await {
        Ok(conn) => conn,
        Err(error) => return error,
    };
    let (sender, queue) = mpsc::channel(QUEUE);
    let mut beats = Beats {
        source: Arc::clone(&plan.source),
        stream: sender,
        datagrams: slot.datagrams.sender(slot.node()),
        first: true,
        owes: false,
        ended: None,
    };
    beats.send(slot);
    let mut stub = conn.stub();
    let mut answers = match timeout(ANSWER_MAX, stub.beats(ReceiverStream::new(queue))).await {
        Ok(Ok(answers)) => answers.into_inner(),
        Ok(Err(status)) => return slot.refusal(&conn, &status),
        Err(_) => {
            conn.line().kill();
            return CallError::TimedOut;
        }
    };
    slot.healthy(&conn);
    *slot.beats.lock() = Some(beats);
    loop {
        match answers.message().await {
            // A later version may say something.
            Ok(Some(_)) => {}
            Ok(None) => return CallError::Lost("the peer closed the stream".to_owned()),
            Err(status) => return slot.refusal(&conn, &status),
        }
    }
}

/// What goes to one peer, by one stream and as datagrams. These go on for a while after the stream, until there is another one.
pub(super) struct Beats {
    source: Arc<dyn BeatSource>,
    stream: mpsc::Sender<wire::Beat>,
    datagrams: Option<Sender>,
    /// Nothing has gone yet.
    first: bool,
    /// A report was left out, since there was no room for it.
    owes: bool,
    /// When it was noticed that the stream has ended.
    ended: Option<Instant>,
}

impl fmt::Debug for Beats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Beats").field("first", &self.first).finish_non_exhaustive()
    }
}

impl Beats {
    /// Sends the next beat, if there is one. A report must not be lost, and goes by the stream.
    pub(super) fn send(&mut self, slot: &Slot) {
        let room = match self.stream.try_reserve() {
            Ok(room) => Some(room),
            Err(TrySendError::Full(())) => {
                slot.beats_dropped.fetch_add(1, Ordering::Relaxed);
                None
            }
            Err(TrySendError::Closed(())) if has_just(&mut self.ended, slot.datagrams.linger()) => None,
            Err(TrySendError::Closed(())) => return,
        };
        if self.first && room.is_none() {
            return;
        }
        let (node, me) = (slot.node(), slot.me());
        let Some(beat) = self.source.next(node, self.first || self.owes && room.is_some()) else { return };
        let mut beat = beat.into_wire(me);
        beat.datagrams_heard = slot.datagrams.heard(node);
        self.owes = room.is_none() && (self.owes || beat.report_json.take().is_some());
        let mut by_datagram = false;
        if let Some(datagrams) = &mut self.datagrams {
            if self.first {
                beat.datagram_key = datagrams.secret().to_vec().into();
            } else if beat.report_json.is_none() {
                datagrams.send(me, slot.target().all(), &beat);
                by_datagram = datagrams.is_heard() && !self.source.is_hasty();
                slot.by_datagram.store(by_datagram, Ordering::Relaxed);
                slot.datagrams_lost.store(datagrams.are_lost(), Ordering::Relaxed);
            }
        }
        if let Some(room) = room.filter(|_| !by_datagram) {
            room.send(beat);
        }
        self.first = false;
    }
}

/// Has the stream ended within that time? `ended`: when that was noticed.
fn has_just(ended: &mut Option<Instant>, within: Duration) -> bool {
    ended.get_or_insert_with(Instant::now).elapsed() < within
}

/// The thread that sends the beats. Nothing else can hold it up: whoever is late is taken for dead. It ends when this goes.
#[derive(Debug)]
pub(super) struct Clock {
    _stop: std::sync::mpsc::Sender<()>,
}

impl Clock {
    /// `None`: there is no thread to be had.
    pub(super) fn start(peers: Weak<Shared>, period: Duration) -> Option<Clock> {
        let (stop, stopped) = std::sync::mpsc::channel();
        let beat = move || {
            let mut next = Instant::now() + period;
            while let Err(RecvTimeoutError::Timeout) =
                stopped.recv_timeout(next.saturating_duration_since(Instant::now()))
            {
                let Some(peers) = peers.upgrade() else { return };
                let slots: Vec<Arc<Slot>> = peers.slots.lock().values().cloned().collect();
                drop(peers);
                for slot in slots {
                    slot.leave_silent_way();
                    if let Some(beats) = &mut *slot.beats.lock() {
                        beats.send(&slot);
                    }
                }
                // After a sleep of the machine there is nothing to make up for.
                next = (next + period).max(Instant::now());
            }
        };
        let started = std::thread::Builder::new().name("beats-out".into()).spawn(beat);
        started.map_err(|error| tracing::error!(%error, "no heartbeats: cannot start a thread")).ok()?;
        Some(Clock { _stop: stop })
    }
}
