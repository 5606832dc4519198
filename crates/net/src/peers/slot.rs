//! The connection to one peer; the states are drawn in the parent module.

use super::beats::Beats;
use super::{PeerAddr, PeerStatus, PeersOptions};
use crate::datagrams::Datagrams;
use crate::error::CallError;
use crate::secrets::Secrets;
use crate::socket::{self, Conn};
use csv_types::NodeId;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::Status;

/// So often in a row an address has to be silent before its connection is left: after a machine stood still, what comes by one
/// network may be seen a moment before what comes by the other.
const SILENT_BEATS: u32 = 3;

type Opened = Option<Result<Arc<Conn>, CallError>>;

#[derive(Debug)]
enum Link {
    Down { until: Instant, why: String },
    Connecting(watch::Receiver<Opened>),
    Up(Arc<Conn>),
    Closed,
}

#[derive(Debug)]
struct State {
    link: Link,
    /// Connections in a row that failed, or broke before the peer had answered anything.
    failures: u32,
    task: Option<AbortHandle>,
}

/// One peer.
#[derive(Debug)]
pub(super) struct Slot {
    node: NodeId,
    target: Mutex<PeerAddr>,
    secrets: Arc<Secrets>,
    options: PeersOptions,
    pub(super) datagrams: Datagrams,
    /// There while a stream of beats is.
    pub(super) beats: Mutex<Option<Beats>>,
    state: Mutex<State>,
    /// The back-off was ended from outside.
    retry: Notify,
    connects: AtomicU64,
    /// Beats in a row at which the connection's address was silent, and another one was not.
    silent_beats: AtomicU32,
    pub(super) beats_dropped: AtomicU64,
    /// The last beat went as a datagram only.
    pub(super) by_datagram: AtomicBool,
    pub(super) datagrams_lost: AtomicBool,
}

impl Slot {
    pub(super) fn new(
        node: NodeId,
        target: PeerAddr,
        secrets: Arc<Secrets>,
        options: PeersOptions,
        datagrams: Datagrams,
    ) -> Slot {
        let link = Link::Down { until: Instant::now(), why: "not tried yet".to_owned() };
        Slot {
            node,
            target: Mutex::new(target),
            secrets,
            options,
            datagrams,
            beats: Mutex::new(None),
            state: Mutex::new(State { link, failures: 0, task: None }),
            retry: Notify::new(),
            connects: AtomicU64::new(0),
            silent_beats: AtomicU32::new(0),
            beats_dropped: AtomicU64::new(0),
            by_datagram: AtomicBool::new(false),
            datagrams_lost: AtomicBool::new(false),
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// The node that calls.
    pub(super) fn me(&self) -> NodeId {
        self.secrets.me().node_id
    }

    pub(super) fn target(&self) -> PeerAddr {
        self.target.lock().clone()
    }

    /// Is it still the same node at the same address? What further addresses it has, the next connection needs to know.
    pub(super) fn takes(&self, now: &PeerAddr) -> bool {
        let mut target = self.target.lock();
        let is_same = *target == PeerAddr { more: target.more.clone(), ..now.clone() };
        if is_same {
            target.more.clone_from(&now.more);
        }
        is_same
    }

    /// A task that ends with the slot.
    pub(super) fn owns(&self, task: AbortHandle) {
        self.state.lock().task = Some(task);
    }

    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        if let Link::Up(conn) = &state.link {
            conn.line().kill();
        }
        state.link = Link::Closed;
        if let Some(task) = state.task.take() {
            task.abort();
        }
    }

    pub(super) fn retry_now(&self) {
        let mut state = self.state.lock();
        if let Link::Down { until, .. } = &mut state.link {
            *until = Instant::now();
            state.failures = 0;
            self.retry.notify_waiters();
        }
    }

    pub(super) fn status(&self) -> PeerStatus {
        let state = self.state.lock();
        let (connected, problem) = match &state.link {
            Link::Up(conn) if conn.is_live() => (true, None),
            Link::Up(_) => (false, Some("the connection was lost".to_owned())),
            Link::Down { why, .. } => (false, Some(why.clone())),
            Link::Connecting(_) => (false, Some("connecting".to_owned())),
            Link::Closed => (false, Some("no longer a peer".to_owned())),
        };
        PeerStatus {
            connected,
            problem,
            connects: self.connects.load(Ordering::Relaxed),
            beats_dropped: self.beats_dropped.load(Ordering::Relaxed),
            datagrams: self.by_datagram.load(Ordering::Relaxed),
            datagrams_lost: self.datagrams_lost.load(Ordering::Relaxed),
        }
    }

    /// The connection, made when there is none. Several callers wait for the same attempt, which goes on when they
    /// give up.
    pub(super) async fn connection(self: &Arc<Self>) -> Result<Arc<Conn>, CallError> {
        let mut opened = match self.look()? {
            Found::Up(conn) => return Ok(conn),
            Found::Connecting(opened) => opened,
        };
        let outcome = match opened.wait_for(Option::is_some).await {
            Ok(outcome) => outcome.clone(),
            Err(_) => None,
        };
        outcome.unwrap_or_else(|| Err(CallError::Unreachable("connecting was aborted".to_owned())))
    }

    fn look(self: &Arc<Self>) -> Result<Found, CallError> {
        let mut state = self.state.lock();
        let dead = match &state.link {
            Link::Up(conn) if conn.is_live() => return Ok(Found::Up(Arc::clone(conn))),
            Link::Up(conn) => Some(conn.is_proven()),
            Link::Connecting(opened) if opened.has_changed().is_ok() => {
                return Ok(Found::Connecting(opened.clone()));
            }
            // The task that connected has ended without a word.
            Link::Connecting(_) => None,
            Link::Down { until, why } if Instant::now() < *until => {
                return Err(CallError::Unreachable(why.clone()));
            }
            Link::Closed => return Err(CallError::Unreachable("no longer a peer".to_owned())),
            Link::Down { .. } => None,
        };
        if dead == Some(false) {
            // It broke before the peer had answered anything: counts as a failed attempt, so that a peer that
            // drops each connection at once is not tried in a tight loop.
            let why = "the peer closed the connection immediately".to_owned();
            self.down(&mut state, why.clone());
            return Err(CallError::Unreachable(why));
        }
        let (sender, opened) = watch::channel(None);
        state.link = Link::Connecting(opened.clone());
        tokio::spawn(Arc::clone(self).open(sender));
        Ok(Found::Connecting(opened))
    }

    fn down(&self, state: &mut State, why: String) {
        let wait = self.options.backoff_min.saturating_mul(1 << state.failures.min(16));
        let wait = wait.min(self.options.backoff_max);
        state.failures = state.failures.saturating_add(1);
        state.link = Link::Down { until: Instant::now() + wait, why };
    }

    async fn open(self: Arc<Self>, done: watch::Sender<Opened>) {
        let outcome = self.attempt().await;
        let mut state = self.state.lock();
        if matches!(state.link, Link::Closed) {
            done.send_replace(Some(Err(CallError::Unreachable("no longer a peer".to_owned()))));
            return;
        }
        let outcome = match outcome {
            Ok(conn) => {
                let conn = Arc::new(conn);
                self.connects.fetch_add(1, Ordering::Relaxed);
                state.link = Link::Up(Arc::clone(&conn));
                Ok(conn)
            }
            Err(why) => {
                self.down(&mut state, why.clone());
                Err(CallError::Unreachable(why))
            }
        };
        drop(state);
        done.send_replace(Some(outcome));
    }

    async fn attempt(&self) -> Result<Conn, String> {
        let target = self.target();
        let (reach_max, shake_max) = (self.options.connect_timeout, self.options.handshake_timeout);
        let mut addrs: Vec<_> = target.all().collect();
        // Those from which beats come are tried first.
        addrs.sort_by_key(|addr| !self.datagrams.is_heard_at(self.node, addr.ip()));
        loop {
            let (conn, peer) =
                socket::open_any(addrs.clone(), self.secrets.client(), reach_max, shake_max).await?;
            if peer.has(&target.key_sha256) {
                return Ok(conn);
            }
            // The node's previous address may belong to another node by now.
            addrs.retain(|addr| *addr != conn.addr);
            if addrs.is_empty() {
                return Err(format!(
                    "the host at {} is {peer} of cluster {}, not {} as this cluster knows it",
                    conn.addr, peer.cluster_id, target.name
                ));
            }
        }
    }

    /// Have beats come from the connection's address so lately that the peer counts as alive? Then it is busy when it does not
    /// answer, and a new connection would only cost it more.
    pub(super) fn is_heard(&self, conn: &Conn) -> bool {
        self.datagrams.is_alive_at(self.node, conn.addr.ip())
    }

    /// Leaves a connection at an address that is silent while beats come from another one: its network is down.
    pub(super) fn leave_silent_way(&self) {
        let target = self.target.lock();
        if target.more.is_empty() {
            return;
        }
        let is_heard = |addr: SocketAddr| self.datagrams.is_heard_at(self.node, addr.ip());
        let state = self.state.lock();
        let Link::Up(conn) = &state.link else { return };
        if is_heard(conn.addr) || !target.all().any(is_heard) {
            self.silent_beats.store(0, Ordering::Relaxed);
        } else if self.silent_beats.fetch_add(1, Ordering::Relaxed) + 1 == SILENT_BEATS {
            tracing::info!(peer = target.name, from = %conn.addr, "the connection is switching to another network");
            conn.line().kill();
        }
    }

    /// What a failed call's status means. One that the peer itself sent proves the connection.
    pub(super) fn refusal(&self, conn: &Arc<Conn>, status: &Status) -> CallError {
        let error = CallError::from_status(status);
        match &error {
            CallError::Lost(why) if !conn.is_live() && !conn.is_proven() => {
                self.broke(conn, why.clone());
            }
            CallError::NotAllowed(why) if !conn.is_live() => self.broke(conn, why.clone()),
            CallError::Lost(_) | CallError::NotAllowed(_) => {}
            CallError::Refused(_)
            | CallError::Protocol(_)
            | CallError::TimedOut
            | CallError::Unreachable(_) => self.healthy(conn),
        }
        error
    }

    fn broke(&self, conn: &Arc<Conn>, why: String) {
        let mut state = self.state.lock();
        if matches!(&state.link, Link::Up(up) if Arc::ptr_eq(up, conn)) {
            self.down(&mut state, why);
        }
    }

    /// The peer works: the next failure is the first one again.
    pub(super) fn healthy(&self, conn: &Conn) {
        if !conn.is_proven() {
            conn.prove();
            self.state.lock().failures = 0;
        }
    }

    /// Waits until the back-off is over, or for `at_least`, or until it is ended from outside.
    pub(super) async fn pause(&self, at_least: Duration) {
        let retry = self.retry.notified();
        let until = match &self.state.lock().link {
            Link::Down { until, .. } => *until,
            Link::Connecting(_) | Link::Up(_) | Link::Closed => Instant::now(),
        };
        let until = until.max(Instant::now() + at_least);
        tokio::select! {
            () = tokio::time::sleep_until(until) => {}
            () = retry => {}
        }
    }
}

enum Found {
    Up(Arc<Conn>),
    Connecting(watch::Receiver<Opened>),
}
