//! Sends and receives heartbeats.

use crate::consensus::Consensus;
use crate::node::contact::vouches;
use crate::node::{FailureDetector, LocalNode, Proposer, QuorumWriter, ReplicatedLog, Reports, boot_ms};
use bytes::Bytes;
use csv_cluster::contact::Standing;
use csv_cluster::failover::NodeReport;
use csv_cluster::membership::{Input, Output};
use csv_cluster::quorum::DISK_LIMIT_MS;
use csv_net::{Beat, BeatSource, CallError, Peers, VoterId};
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Feeds the failure detector, and acts on its findings.
#[derive(Clone)]
pub(crate) struct Liveness {
    pub(crate) node: LocalNode,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) proposer: Proposer,
    pub(crate) peers: Peers,
    pub(crate) detector: Arc<FailureDetector>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) quorum: QuorumWriter,
}

impl Liveness {
    pub(crate) fn step(&self, input: &Input) {
        self.handle(&self.detector.step(input));
    }

    /// Returns whether the heartbeat has a report that the agents must see.
    pub(crate) fn receive(&self, from: NodeId, beat: &Beat) -> bool {
        let (out, is_late) = self.detector.receive(from, beat, self.node.quorum.now_ms());
        self.handle(&out);
        if !is_late {
            self.quorum.receive(beat);
            if beat.leader == Some(from.0.into()) && beat.term == self.consensus.raft().metrics().term {
                self.consensus.follow_clock(beat.sent_unix_ms);
            }
        }
        if beat.report_wanted {
            self.reports.note_wanted(from);
        }
        let Some(json) = &beat.report_json else { return false };
        let report = serde_json::from_slice::<NodeReport>(json);
        let report =
            report.inspect_err(|error| tracing::warn!(node = %from, %error, "cannot parse a report"));
        report.is_ok_and(|report| self.reports.store(from, &report))
    }

    fn handle(&self, outputs: &[Output]) {
        for output in outputs {
            match output {
                Output::Heard { node, .. } => self.peers.retry_now(*node),
                Output::Missed { node, silent_ms } => {
                    tracing::info!(%node, silent_ms, "no heartbeat");
                    self.reports.forget(*node);
                }
                Output::Slept { ms } => {
                    self.quorum.stalled(self.proposer.next_mark());
                    let text =
                        format!("this node stalled for {ms} ms; the other nodes may have declared it down");
                    self.node.event("", "slept", text);
                }
            }
        }
    }
}

/// Between reports of details (load, disk heartbeats) to the leader, and from owners, whose disk heartbeats reveal copies of a LUN.
const DETAILS_AGAIN_MS: u64 = 3_000;
/// Between all other reports without a change.
const REPORT_AGAIN_MS: u64 = 15_000;
/// With at least this many allowed misses, two nodes that do not lead exchange only every second heartbeat.
const MISSES_MIN: u64 = 4;

pub(crate) struct Beats {
    node: LocalNode,
    consensus: Arc<Consensus>,
    detector: Arc<FailureDetector>,
    reports: Arc<Reports>,
    /// The number of the last report that was sent to each node, and when.
    sent: Mutex<BTreeMap<NodeId, (u64, u64)>>,
    /// The nodes whose last heartbeat was skipped.
    skipped: Mutex<BTreeSet<NodeId>>,
}

impl Beats {
    pub(crate) fn of(from: &Liveness) -> Beats {
        let Liveness { node, consensus, detector, reports, .. } = from.clone();
        Beats { node, consensus, detector, reports, sent: Mutex::default(), skipped: Mutex::default() }
    }

    /// Only the leader's heartbeats have an effect. The other nodes exchange them because either may lead next.
    fn is_due(&self, peer: NodeId, leader: Option<VoterId>) -> bool {
        let leads = |node: NodeId| leader == Some(node.0.into());
        let is_between_others = leader.is_some() && !leads(peer) && !leads(self.node.me());
        if !is_between_others || self.node.db.read().settings.heartbeat_misses < MISSES_MIN {
            return true;
        }
        let mut skipped = self.skipped.lock();
        if !skipped.remove(&peer) {
            skipped.insert(peer);
            return false;
        }
        true
    }

    /// This node's report, if one is due for that node.
    fn report(&self, peer: NodeId, leads: bool, first: bool) -> Option<Bytes> {
        let is_wanted = self.reports.take_wanted(peer);
        let ((own_number, json, owns_any), now_ms) = (self.reports.own()?, boot_ms());
        let again_ms = if leads || owns_any { DETAILS_AGAIN_MS } else { REPORT_AGAIN_MS };
        let mut sent = self.sent.lock();
        let known = sent.get(&peer).filter(|_| !first && !is_wanted);
        if known.is_some_and(|(number, at_ms)| *number == own_number && now_ms < at_ms + again_ms) {
            return None;
        }
        sent.insert(peer, (own_number, now_ms));
        Some(json)
    }
}

impl BeatSource for Beats {
    fn next(&self, peer: NodeId, first: bool) -> Option<Beat> {
        if self.node.is_stopping() {
            return None;
        }
        let metrics = self.consensus.raft().metrics();
        // A node without its database must be declared down.
        if metrics.role == csv_raft::Role::Stopped || disk_is_lost(&metrics) {
            return None;
        }
        if !first && !self.is_due(peer, metrics.leader) {
            return None;
        }
        let witness = self.consensus.witness.get().map(|voter| voter.handle().metrics());
        let standing = metrics.speaks_since_ms().map(|quorum_age_ms| {
            let db = self.node.db.read();
            let log_index = metrics.last_log.unwrap_or(0);
            let standing =
                self.detector.query(|heard| Standing::of(&db, heard, peer, quorum_age_ms, log_index));
            csv_net::Standing {
                up_as: standing.up_as,
                heard_as: standing.heard_as,
                heard_boot_ms: standing.heard_ms,
                log_index: standing.log_index,
            }
        });
        Some(Beat {
            incarnation: self.node.incarnation(),
            sent_unix_ms: self.consensus.cluster_ms(),
            term: metrics.term,
            leader: metrics.leader,
            has_quorum: vouches(&metrics, witness.as_ref()),
            report_json: self.report(peer, metrics.leader == Some(peer.0.into()), first),
            standing,
            sent_boot_ms: boot_ms(),
            report_wanted: !self.reports.has(peer),
        })
    }

    fn is_hasty(&self) -> bool {
        self.node.db.read().settings.heartbeat_misses < MISSES_MIN
    }

    fn silence_max(&self) -> Duration {
        Duration::from_millis(self.node.db.read().settings.silence_ms())
    }

    fn refused(&self, peer: NodeId, error: &CallError) {
        tracing::warn!(%peer, %error, "this node's heartbeats are being rejected");
    }
}

/// Whether a write of the log has exceeded its limit.
pub(crate) fn disk_is_lost(metrics: &csv_raft::Metrics) -> bool {
    metrics.write_age_ms.is_some_and(|age_ms| age_ms > DISK_LIMIT_MS)
}
