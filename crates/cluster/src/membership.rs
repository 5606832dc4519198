//! Who is heard. Every node counts the heartbeats of the others by its own monotonic clock; the leader's view decides.
//!
//! ```text
//!             beat                     no beat for silence_ms
//! silent ───────────────> heard ──────────────────────────────> silent
//! ```
//!
//! * **One-way losses.** Only what arrives here counts. A node that hears the leader but is not heard by it is silent for
//!   the leader, hence `Down`, whatever it thinks itself.
//! * **Being asleep.** A gap between two inputs that is longer than two heartbeats means that *this* node did not run (frozen,
//!   suspended, starved): beats that came meanwhile lie unread. That time is not held against the others. A gap of
//!   `silence_ms` or more restarts every clock and is reported as `Slept`: the others may have given this node up. What it
//!   heard before counts for as long as it would have without the sleep, then its direct I/O stops until the majority
//!   has been asked anew.
//! * Beats of an older incarnation than the newest heard, and those that were made before one that has come, are late messages
//!   and count for nothing. An incarnation that fell silent before the database recorded it is an exception: after a boot the
//!   node knows only the recorded one, and with a slow clock it continues below the one that was heard.
//! * **csvd alone has ended.** The kernel of a machine that lives refuses connections to the port of a csvd that is not there. Such
//!   a node keeps what it has until the next csvd is up, for as long as it would keep it by itself (decision 038).
//! * **Having been the deaf one.** When nobody at all was heard for a while, or this csvd has just started, connections have to be made
//!   anew, and one node is back before the next. Nobody is given up until all have had the time for that (decision 012).
//!
//! The driver must feed `Tick` at least once per heartbeat, however idle it is. [`verdicts`] turns what is heard into commands,
//! level-triggered: it may be called at any time, its commands may be lost or doubled.

use crate::db::{ClusterDb, Command, Node, NodeState, Settings};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// A node that can be reached again has connected within this time, in milliseconds: a try that is under way lasts 2 s, and the pause
/// before the next one 1 s (`csv_net::PeersOptions`).
const RECONNECT_MS: u64 = 3_000;

/// What happened. Times are milliseconds of the local monotonic clock; one that goes back counts as standing still.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A heartbeat arrived. `sent_ms`: what the sender's own clock showed when it was made.
    Beat { from: NodeId, incarnation: u64, sent_ms: u64, at_ms: u64 },
    /// The machine of a node has refused a connection to its csvd: the machine lives, and nobody listens there.
    Refused { from: NodeId, at_ms: u64 },
    /// The machine of a node has taken one. After a refusal that is the next csvd, which is starting.
    Accepted { from: NodeId, at_ms: u64 },
    /// This node leads, and some other node has acknowledged a message of the log that was sent `age_ms` ago.
    Acknowledged { age_ms: u64, at_ms: u64 },
    /// Time passed.
    Tick { at_ms: u64 },
}

/// What changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// A node is heard that was silent, or is heard in a newer incarnation.
    Heard { node: NodeId, incarnation: u64 },
    /// A node was not heard for that long.
    Missed { node: NodeId, silent_ms: u64 },
    /// This node did not run for that long: nothing that lies there unread says that it is still in the cluster.
    Slept { ms: u64 },
}

/// What is known of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// Is it heard?
    pub heard: bool,
    /// Its newest incarnation; 0 before its first beat.
    pub incarnation: u64,
    /// Its incarnation in the database, once that has the node.
    recorded: Option<u64>,
    /// Last beat, or start of its clock.
    pub since_ms: u64,
    /// In which incarnation it sent the beat that came last, and what its own clock showed then. A machine whose
    /// clock is behind begins with a number below its newest; it counts as silent, and has to know that it is heard.
    pub last_beat: (u64, u64),
    /// When its machine last refused a connection to its csvd, or took one after that; `None`: not since its last beat.
    pub refused_ms: Option<u64>,
}

impl Peer {
    /// Whether a beat of this incarnation shows that the node is alive.
    fn accepts(&self, incarnation: u64) -> bool {
        incarnation >= self.incarnation
            || !self.heard && self.recorded.is_some_and(|recorded| incarnation >= recorded)
    }
}

/// The clocks of all peers.
#[derive(Debug, Clone)]
pub struct Heartbeats {
    heartbeat_ms: u64,
    silence_ms: u64,
    peers: BTreeMap<NodeId, Peer>,
    now_ms: u64,
    /// When the newest message of the log was sent that some node has acknowledged.
    acknowledged_ms: u64,
    /// When somebody was heard after nobody had been; at first the start of this csvd.
    reconnected_ms: u64,
}

impl Heartbeats {
    /// No peers yet.
    #[must_use]
    pub fn new(settings: &Settings, now_ms: u64) -> Self {
        let mut heartbeats = Heartbeats {
            heartbeat_ms: 0,
            silence_ms: 0,
            peers: BTreeMap::new(),
            now_ms,
            acknowledged_ms: 0,
            reconnected_ms: now_ms,
        };
        heartbeats.set_thresholds(settings);
        heartbeats
    }

    /// Takes the settings and the peers' incarnations from a changed database.
    pub fn follow(&mut self, db: &ClusterDb) {
        self.set_thresholds(&db.settings);
        for (node, peer) in &mut self.peers {
            peer.recorded = db.nodes.get(node).map(|node| node.incarnation);
        }
    }

    fn set_thresholds(&mut self, settings: &Settings) {
        self.heartbeat_ms = settings.heartbeat_ms;
        self.silence_ms = settings.silence_ms();
    }

    /// Who is to be heard. A new peer has the whole time before it counts as missed; it counts as not heard until its
    /// first beat.
    pub fn set_peers(&mut self, peers: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| peers.contains(node));
        for &node in peers {
            let since_ms = self.now_ms;
            self.peers.entry(node).or_insert(Peer {
                heard: false,
                incarnation: 0,
                recorded: None,
                since_ms,
                last_beat: (0, 0),
                refused_ms: None,
            });
        }
    }

    /// Takes an input. Outputs are appended.
    pub fn step(&mut self, input: &Input, out: &mut Vec<Output>) {
        let at_ms = match input {
            Input::Beat { at_ms, .. }
            | Input::Refused { at_ms, .. }
            | Input::Accepted { at_ms, .. }
            | Input::Acknowledged { at_ms, .. }
            | Input::Tick { at_ms } => *at_ms,
        };
        self.advance(at_ms, out);
        match *input {
            Input::Beat { from, incarnation, sent_ms, .. } => self.beat(from, incarnation, sent_ms, out),
            Input::Refused { from, .. } => {
                let now_ms = self.now_ms;
                self.peers.entry(from).and_modify(|peer| peer.refused_ms = Some(now_ms));
            }
            Input::Accepted { from, .. } => {
                let now_ms = self.now_ms;
                let refused_ms = self.peers.get_mut(&from).and_then(|peer| peer.refused_ms.as_mut());
                // A csvd that hangs accepts as well, and nobody waits for that.
                refused_ms.into_iter().for_each(|at_ms| *at_ms = now_ms);
            }
            Input::Acknowledged { age_ms, .. } => {
                let sent_ms = self.now_ms.saturating_sub(age_ms);
                self.somebody_lived_at(sent_ms);
                self.acknowledged_ms = self.acknowledged_ms.max(sent_ms);
            }
            Input::Tick { .. } => self.expire(out),
        }
    }

    /// Notes the end of a time in which nobody was heard. A shorter one cannot have made anybody silent.
    fn somebody_lived_at(&mut self, at_ms: u64) {
        let last_ms = self.peers.values().map(|peer| peer.since_ms).fold(self.acknowledged_ms, u64::max);
        let gap_max_ms =
            self.silence_ms.saturating_sub(self.heartbeat_ms).max(self.heartbeat_ms.saturating_mul(2));
        if at_ms.saturating_sub(last_ms) > gap_max_ms {
            self.reconnected_ms = at_ms;
        }
    }

    /// May a silent peer be alive, and not have connected again yet?
    fn may_be_connecting(&self, peer: &Peer) -> bool {
        let is_unheard_since = peer.incarnation == 0 || peer.since_ms < self.reconnected_ms;
        is_unheard_since && self.now_ms - self.reconnected_ms < self.silence_ms.saturating_add(RECONNECT_MS)
    }

    /// Lets time pass; sleep is not held against the peers.
    fn advance(&mut self, at_ms: u64, out: &mut Vec<Output>) {
        let gap_ms = at_ms.saturating_sub(self.now_ms);
        self.now_ms += gap_ms;
        if gap_ms >= self.silence_ms {
            out.push(Output::Slept { ms: gap_ms });
            for peer in self.peers.values_mut() {
                peer.since_ms = self.now_ms;
            }
        } else if gap_ms > self.heartbeat_ms.saturating_mul(2) {
            let asleep_ms = gap_ms - self.heartbeat_ms;
            for peer in self.peers.values_mut() {
                peer.since_ms = (peer.since_ms + asleep_ms).min(self.now_ms);
            }
        }
    }

    /// Was a beat made before the one of that node that came last? Beats take different ways.
    #[must_use]
    pub fn is_late(&self, from: NodeId, incarnation: u64, sent_ms: u64) -> bool {
        self.peers
            .get(&from)
            .is_some_and(|peer| peer.last_beat.0 == incarnation && sent_ms < peer.last_beat.1)
    }

    fn beat(&mut self, from: NodeId, incarnation: u64, sent_ms: u64, out: &mut Vec<Output>) {
        if self.is_late(from, incarnation, sent_ms) {
            return;
        }
        if self.peers.get(&from).is_some_and(|peer| peer.accepts(incarnation)) {
            self.somebody_lived_at(self.now_ms);
        }
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.last_beat = (incarnation, sent_ms);
        if !peer.accepts(incarnation) {
            return;
        }
        let news = !peer.heard || incarnation > peer.incarnation;
        *peer = Peer { heard: true, incarnation, since_ms: self.now_ms, refused_ms: None, ..*peer };
        if news {
            out.push(Output::Heard { node: from, incarnation });
        }
    }

    fn expire(&mut self, out: &mut Vec<Output>) {
        for (&node, peer) in &mut self.peers {
            let silent_ms = self.now_ms - peer.since_ms;
            if peer.heard && silent_ms >= self.silence_ms {
                peer.heard = false;
                out.push(Output::Missed { node, silent_ms });
            }
        }
    }

    /// What is known of a peer.
    #[must_use]
    pub fn peer(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node)
    }

    /// For how long a peer was not heard, this node's own sleep left out.
    #[must_use]
    pub fn silent_ms(&self, node: NodeId) -> Option<u64> {
        self.peers.get(&node).map(|peer| self.now_ms - peer.since_ms)
    }

    /// Peers that have missed a beat, and for which somebody still waits: their csvd alone may have ended.
    #[must_use]
    pub fn doubtful(&self, wait_ms: u64) -> Vec<NodeId> {
        let is_doubtful = |peer: &Peer| {
            let silent_ms = self.now_ms - peer.since_ms;
            peer.incarnation > 0 && silent_ms > self.heartbeat_ms.saturating_mul(2) && silent_ms < wait_ms
        };
        self.peers.iter().filter(|(_, peer)| is_doubtful(peer)).map(|(&node, _)| node).collect()
    }

    /// Has only the csvd of a silent peer ended, as far as its machine has said within the last `silence_ms`? The next one may be
    /// there and not be heard yet.
    #[must_use]
    pub fn is_without_csvd(&self, node: NodeId) -> bool {
        let refused_ms = self.peers.get(&node).and_then(|peer| peer.refused_ms);
        refused_ms.is_some_and(|at_ms| self.now_ms - at_ms < self.silence_ms)
    }

    /// The nodes that are heard.
    #[must_use]
    pub fn heard(&self) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.heard).map(|(&node, _)| node).collect()
    }
}

/// This node and the time, for [`verdicts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observer {
    /// This node, the leader.
    pub me: NodeId,
    /// Its incarnation.
    pub incarnation: u64,
    /// Time of the cluster (Unix ms), see [`crate::clock`].
    pub now_unix_ms: u64,
}

/// The leader's verdicts on all nodes, itself included. Late or doubled ones are refused by the database (incarnations).
#[must_use]
pub fn verdicts(db: &ClusterDb, heartbeats: &Heartbeats, observer: Observer) -> Vec<Command> {
    let verdict = |node: &Node| {
        if node.id == observer.me {
            return heard_verdict(db, node, observer.incarnation, observer.now_unix_ms);
        }
        let peer = heartbeats.peer(node.id)?;
        if peer.heard {
            return heard_verdict(db, node, peer.incarnation, observer.now_unix_ms);
        }
        let silent_ms = heartbeats.silent_ms(node.id)?;
        let silent = silent_ms >= db.settings.silence_ms() && !heartbeats.may_be_connecting(peer);
        let is_awaited = silent_ms < db.settings.contact_limit_ms() && heartbeats.is_without_csvd(node.id);
        silent.then(|| silent_verdict(db, node, is_awaited, observer.now_unix_ms)).flatten()
    };
    db.nodes.values().filter_map(verdict).collect()
}

fn heard_verdict(db: &ClusterDb, node: &Node, incarnation: u64, now_unix_ms: u64) -> Option<Command> {
    let newer = incarnation > node.incarnation;
    let up = match node.state {
        NodeState::Up if !newer && node.is_barred() && !node.quarantined(now_unix_ms) => {
            return Some(Command::NodeClearQuarantine { node: node.id });
        }
        NodeState::Up => newer,
        NodeState::Isolated => incarnation >= node.incarnation,
        NodeState::Joining | NodeState::Down => newer && node.feature_level >= db.feature_level,
    };
    up.then_some(Command::NodeUp { node: node.id, incarnation })
}

/// `is_awaited`: only its csvd has ended, and the next one may still come in time.
fn silent_verdict(db: &ClusterDb, node: &Node, is_awaited: bool, now_unix_ms: u64) -> Option<Command> {
    let (id, incarnation) = (node.id, node.incarnation);
    let isolation_ms = db.settings.isolation_ms;
    let reason = match is_awaited {
        true => "its csvd exited; waiting for it to restart".to_owned(),
        false => "no heartbeat".to_owned(),
    };
    let over = match node.state {
        NodeState::Joining | NodeState::Down => return None,
        NodeState::Up => node.leaving || (isolation_ms == 0 && !is_awaited),
        NodeState::Isolated => !is_awaited && now_unix_ms.abs_diff(node.since_unix_ms) >= isolation_ms,
    };
    match node.state {
        _ if over => Some(Command::NodeDown { node: id, incarnation, reason, planned: node.leaving }),
        NodeState::Up => Some(Command::NodeIsolated { node: id, incarnation, reason }),
        NodeState::Isolated | NodeState::Joining | NodeState::Down => None,
    }
}
