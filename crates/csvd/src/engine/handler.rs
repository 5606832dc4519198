//! What other nodes ask of this one, and the beats that it sends.

use super::local::disk_is_lost;
use super::{Engine, check};
use crate::consensus::transport::rpc_of;
use crate::network::trust;
use crate::node::clock::boot_ms;
use crate::node::contact::vouches;
use bytes::Bytes;
use csv_cluster::contact::Standing;
use csv_cluster::db::Envelope;
use csv_cluster::failover::NodeReport;
use csv_cluster::quorum::VoterId as Voter;
use csv_net::{
    Beat, BeatSource, CallError, Handler, JoinGrant, Joining, Peer, ProposeRefusal, Proposed, RaftCall,
    Refusal, RefusalKind, VoterId, async_trait,
};
use csv_raft::{ProposeError, ServeError};
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A proposal of another node.
const PROPOSE_LIMIT: Duration = Duration::from_secs(5);

/// Serves the cluster protocol.
pub(crate) struct NodeHandler(pub(crate) Arc<Engine>);

/// What goes on all the time (how busy a node is, an owner's signs of life) is told again after this time to the leader, and by
/// owners: by their signs a copy of a LUN is known.
const DETAILS_AGAIN_MS: u64 = 3_000;
/// To all others, and when nothing has changed. A node of an early release does not say that it has forgotten a report.
const REPORT_AGAIN_MS: u64 = 15_000;

/// Of the beats between two nodes that do not lead every second is left out, where more than three in a
/// row have to be missed.
const MISSES_MIN: u64 = 4;

/// Makes this node's beats.
pub(crate) struct Beats {
    engine: Arc<Engine>,
    /// Number of the report that each node has been sent last, and when.
    told: Mutex<BTreeMap<NodeId, (u64, u64)>>,
    /// Nodes that were not sent the last beat.
    skipped: Mutex<BTreeSet<NodeId>>,
}

impl Beats {
    pub(crate) fn of(engine: &Arc<Engine>) -> Beats {
        Beats { engine: engine.clone(), told: Mutex::default(), skipped: Mutex::default() }
    }

    /// What the leader hears counts, and what it says. The others have to know each other too, in case that they lead next.
    fn is_due(&self, peer: NodeId, leader: Option<VoterId>) -> bool {
        let leads = |node: NodeId| leader == Some(node.0.into());
        let is_between_others = leader.is_some() && !leads(peer) && !leads(self.engine.me());
        if !is_between_others || self.engine.db.read().settings.heartbeat_misses < MISSES_MIN {
            return true;
        }
        let mut skipped = self.skipped.lock();
        if !skipped.remove(&peer) {
            skipped.insert(peer);
            return false;
        }
        true
    }

    /// This node's report, if there is news for that one.
    fn report(&self, peer: NodeId, leads: bool, first: bool) -> Option<Bytes> {
        let is_wanted = self.engine.reports.take_wanted(peer);
        let ((own_number, json, owns_any), now_ms) = (self.engine.reports.own()?, boot_ms());
        let again_ms = if leads || owns_any { DETAILS_AGAIN_MS } else { REPORT_AGAIN_MS };
        let mut told = self.told.lock();
        let known = told.get(&peer).filter(|_| !first && !is_wanted);
        if known.is_some_and(|(number, at_ms)| *number == own_number && now_ms < at_ms + again_ms) {
            return None;
        }
        told.insert(peer, (own_number, now_ms));
        Some(json)
    }
}

#[async_trait]
impl Handler for NodeHandler {
    fn allowed(&self, peer: &Peer) -> bool {
        self.0.book.is_member(peer)
    }

    fn connected(&self, peer: &Peer, from: std::net::IpAddr) {
        self.0.book.seen(peer.node_id, from);
    }

    fn speaks_for(&self, peer: &Peer, voter: VoterId) -> bool {
        voter == VoterId::from(peer.node_id.0) || voter == Voter::WITNESS.0
    }

    async fn raft(&self, _peer: Peer, call: RaftCall) -> Result<Bytes, Refusal> {
        let not_here =
            || Refusal::new(RefusalKind::NotHere, format!("voter {} does not run here", call.instance));
        let rpc = rpc_of(call.kind);
        let handle = if call.instance == Voter::WITNESS.0 {
            let voter = self.0.consensus.witness.get().ok_or_else(not_here)?;
            let answer = voter.serve(rpc, &call.payload).await;
            return answer.map(Bytes::from).map_err(|why| Refusal::new(RefusalKind::Stopped, why));
        } else if call.instance == u64::from(self.0.me().0) {
            self.0.consensus.raft().clone()
        } else {
            return Err(not_here());
        };
        match handle.serve(rpc, &call.payload).await {
            Ok(answer) => Ok(answer.into()),
            Err(error @ (ServeError::Gated | ServeError::Fatal(_))) => {
                Err(Refusal::new(RefusalKind::Stopped, error.to_string()))
            }
        }
    }

    fn beat(&self, peer: &Peer, beat: Beat) {
        let engine = &self.0;
        let from = peer.node_id;
        let (out, is_late) = engine.detector.receive(from, &beat, engine.quorum.now_ms());
        engine.membership_news(&out);
        if !is_late {
            engine.control.quorum.hear(&beat);
            if beat.leader == Some(from.0.into()) && beat.term == engine.consensus.raft().metrics().term {
                engine.consensus.follow_clock(beat.sent_unix_ms);
            }
        }
        if beat.report_wanted {
            engine.reports.note_wanted(from);
        }
        if let Some(json) = &beat.report_json {
            match serde_json::from_slice::<NodeReport>(json) {
                Ok(report) => {
                    // A coordinator here may wait for a csvfs that hangs there.
                    if engine.reports.store(from, &report) {
                        engine.volumes.wake_all();
                    }
                }
                Err(error) => tracing::warn!(node = %peer.node_id, %error, "cannot parse a report"),
            }
        }
    }

    async fn propose(&self, peer: Peer, envelope: Bytes) -> Proposed {
        let refuse = |text: String| ProposeRefusal::Refused(Refusal::new(RefusalKind::Failed, text));
        let decoded = Envelope::decode(&envelope).map_err(|error| refuse(error.to_string()))?;
        if decoded.by != peer.node_id {
            return Err(refuse(format!("{peer} is not allowed to send commands for {}", decoded.by)));
        }
        match self.0.consensus.give(decoded, PROPOSE_LIMIT).await {
            Ok(answer) => Ok(answer.into()),
            Err(ProposeError::NotLeader { leader }) => {
                Err(ProposeRefusal::NotLeader { leader: leader.map(|(id, _)| id) })
            }
            Err(ProposeError::Rejected(why)) => {
                Err(ProposeRefusal::Refused(Refusal::new(RefusalKind::Busy, why)))
            }
            Err(ProposeError::Unknown(why) | ProposeError::Fatal(why)) => {
                Err(ProposeRefusal::Refused(Refusal::new(RefusalKind::UnknownOutcome, why)))
            }
        }
    }

    async fn admin(&self, _peer: Peer, request_json: Bytes) -> Result<Bytes, Refusal> {
        check::answer_node(&self.0, &request_json).await
    }

    async fn join(&self, joining: Joining) -> Result<JoinGrant, Refusal> {
        self.0.admit_node(joining).await
    }

    fn is_node(&self, addr: std::net::IpAddr) -> bool {
        trust::is_node(&self.0.db.read(), addr)
    }
}

impl BeatSource for Beats {
    fn next(&self, peer: NodeId, first: bool) -> Option<Beat> {
        let engine = &self.engine;
        if engine.is_stopping() {
            return None;
        }
        let metrics = engine.consensus.raft().metrics();
        // Without its database it takes part in nothing: the others have to give it up.
        if metrics.role == csv_raft::Role::Stopped || disk_is_lost(&metrics) {
            return None;
        }
        if !first && !self.is_due(peer, metrics.leader) {
            return None;
        }
        let witness = engine.consensus.witness.get().map(|voter| voter.handle().metrics());
        let standing = metrics.speaks_since_ms().map(|quorum_age_ms| {
            let db = engine.db.read();
            let log_index = metrics.last_log.unwrap_or(0);
            let said =
                engine.detector.query(|heard| Standing::of(&db, heard, peer, quorum_age_ms, log_index));
            csv_net::Standing {
                up_as: said.up_as,
                heard_as: said.heard_as,
                heard_boot_ms: said.heard_ms,
                log_index: said.log_index,
            }
        });
        Some(Beat {
            incarnation: engine.incarnation(),
            sent_unix_ms: engine.proposer.cluster_ms(),
            term: metrics.term,
            leader: metrics.leader,
            has_quorum: vouches(&metrics, witness.as_ref()),
            report_json: self.report(peer, metrics.leader == Some(peer.0.into()), first),
            standing,
            sent_boot_ms: boot_ms(),
            report_wanted: !engine.reports.has(peer),
        })
    }

    fn is_hasty(&self) -> bool {
        self.engine.db.read().settings.heartbeat_misses < MISSES_MIN
    }

    fn silence_max(&self) -> Duration {
        Duration::from_millis(self.engine.db.read().settings.silence_ms())
    }

    fn refused(&self, peer: NodeId, error: &CallError) {
        tracing::warn!(%peer, %error, "this node's heartbeats are being rejected");
    }
}
