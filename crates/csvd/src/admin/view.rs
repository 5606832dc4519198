//! The state of the cluster as this node sees it.

use crate::consensus::Consensus;
use crate::membership::manager;
use crate::node::{AskNode, FailureDetector, LocalNode, ReplicatedLog, Reports};
use crate::witness::driver::DiskWitness;
use anyhow::{Result, ensure};
use csv_api_client::model::{ClusterStatus, NodeStatus, QuorumStatus};
use csv_cluster::db::{ClusterDb, DisplayState, Node};
use csv_cluster::groups::balance::{Balance, Trigger, balance};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::quorum::{VoterId as Voter, tolerates};
use csv_net::Peers;
use csv_raft::{Metrics, Role};
use csv_requests::check::NodeRequest;
use csv_requests::request::{Ask, History};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const HISTORY_LIMIT: Duration = Duration::from_secs(10);
/// A voter that has replied to the leader within this time counts as live.
const ACK_AGE_MS_MAX: u64 = 2_000;
/// After this, a read uses this node's database as it is.
const READ_MAX: Duration = Duration::from_millis(1500);

pub(crate) struct ClusterView {
    pub(crate) node: LocalNode,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) peers: Peers,
    pub(crate) detector: Arc<FailureDetector>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) witness: Arc<DiskWitness>,
}

impl ClusterView {
    /// The caller supplies `witness_at` if it is wanted, because the witness LUN may be slow.
    pub(crate) fn status(&self, witness_at: Option<String>) -> ClusterStatus {
        let metrics = self.consensus.raft().metrics();
        let has_had_quorum =
            self.node.quorum.cut_off().is_none() || self.node.quorum.last_contact().is_some();
        let seen = Seen { me: self.node.me(), incarnation: self.node.incarnation(), has_had_quorum };
        let db = self.node.db.read();
        let voters = metrics.voter_ids();
        let now = self.consensus.cluster_ms();
        let nodes = db
            .nodes
            .values()
            .map(|node| (node, observed(node, now, &seen, self.detector.hears(node.id))))
            .map(|(node, (state, reason))| NodeStatus {
                id: node.id,
                name: node.name.clone(),
                addr: node.addr.to_string(),
                state: state.to_string(),
                reason: reason.to_owned(),
                since_unix_ms: node.since_unix_ms,
                votes: voters.contains(&u64::from(node.id.0)),
                volumes: db.volumes_of(node.id).into_iter().map(str::to_owned).collect(),
                version: node.version.clone(),
            })
            .collect();
        ClusterStatus {
            name: db.name.clone(),
            id: db.id,
            node: self.node.identity.name.clone(),
            cut_off: self.node.quorum.cut_off(),
            stale_since_unix_ms: self.stale_since_unix_ms(),
            feature_level: db.feature_level,
            leader: metrics.leader.map(|leader| voter_name(&db, Voter(leader))),
            term: metrics.term,
            applied: metrics.applied.unwrap_or(0),
            nodes,
            quorum: QuorumStatus { witness_at, ..self.quorum(&db, &metrics) },
        }
    }

    pub(crate) fn witness_at(&self) -> Option<String> {
        let holder = self.witness.holder()?;
        Some(match holder {
            Ok(Some(node)) => self.node.db.read().node_name(node),
            Ok(None) => "nobody".to_owned(),
            Err(error) => format!("unknown on this node: {error:#}"),
        })
    }

    fn quorum(&self, db: &ClusterDb, metrics: &Metrics) -> QuorumStatus {
        let voters: BTreeSet<Voter> = metrics.voter_ids().into_iter().map(Voter).collect();
        let cut_off = self.node.quorum.cut_off();
        let answers = |voter: &&Voter| {
            if voter.0 == metrics.id {
                return true;
            }
            let acked = metrics.followers.get(&voter.0).and_then(|follower| follower.ack_age_ms);
            match metrics.role {
                Role::Leader => acked.is_some_and(|age| age <= ACK_AGE_MS_MAX),
                // Only the leader sees acknowledgements; other nodes rely on heartbeats.
                Role::Learner | Role::Follower | Role::Candidate | Role::Stopped => voter
                    .node()
                    .map_or(cut_off.is_none() && metrics.has_quorum(), |node| self.detector.hears(node)),
            }
        };
        let live: BTreeSet<Voter> = voters.iter().filter(answers).copied().collect();
        let names = |set: &BTreeSet<Voter>| set.iter().map(|voter| voter_name(db, *voter)).collect();
        QuorumStatus {
            witness: db.quorum.witness.to_string(),
            witness_at: None,
            witness_problem: self.witness.problem(),
            dynamic: db.quorum.dynamic,
            voters: names(&voters),
            live: names(&live),
            // Without quorum, the last heartbeats prove nothing.
            tolerates: if cut_off.is_some() { None } else { tolerates(&voters, &live) },
        }
    }

    /// As [`Consensus::see_all`], for a read, which must not wait for an election.
    pub(crate) async fn see_all_briefly(&self) -> Result<(), String> {
        let metrics = self.consensus.raft().metrics();
        let is_heard = metrics
            .leader
            .and_then(|leader| Voter(leader).node())
            .is_some_and(|leader| self.detector.hears(leader));
        if !is_heard || !metrics.has_quorum() {
            return Err("the leader is not heard".to_owned());
        }
        tokio::time::timeout(READ_MAX, self.consensus.see_all(READ_MAX))
            .await
            .map_err(|_| "the leader did not reply in time")?
    }

    /// The progress of the tasks that another node drives.
    pub(crate) async fn task_progress(
        &self,
        node: NodeId,
    ) -> Result<BTreeMap<String, (String, Option<u8>)>, String> {
        if self.detector.hears(node) {
            self.peers.ask(node, NodeRequest::Progress, READ_MAX).await
        } else {
            Ok(BTreeMap::new())
        }
    }

    /// Since when this node's database may be stale (Unix ms), if it has no quorum.
    pub(crate) fn stale_since_unix_ms(&self) -> Option<u64> {
        self.node.quorum.cut_off().filter(|_| !self.node.quorum.is_starting())?;
        // A contact before this csvd started is not known.
        let age_ms = self.node.quorum.now_ms().saturating_sub(self.node.quorum.last_contact().unwrap_or(0));
        Some(self.consensus.cluster_ms().saturating_sub(age_ms))
    }

    pub(crate) fn group_view(&self) -> GroupView {
        manager::group_view(&self.node, &self.consensus, &self.reports, &self.witness)
    }

    pub(crate) fn balance_dry_run(&self) -> Balance {
        balance(&self.node.db.read(), &self.group_view(), Trigger::DryRun)
    }

    /// Reads the load history that one node has stored.
    pub(crate) async fn history(&self, ask: History) -> Result<<History as Ask>::Answer> {
        ensure!(self.detector.hears(ask.node), "it sends no heartbeats");
        let read = self.peers.ask(ask.node, NodeRequest::History { query: ask.query }, HISTORY_LIMIT).await;
        read.and_then(|read| read).map_err(|why: String| anyhow::Error::msg(why))
    }
}

/// What this node knows besides its database.
struct Seen {
    me: NodeId,
    incarnation: u64,
    /// Since csvd started. Until then, the database is from an earlier run.
    has_had_quorum: bool,
}

/// A node's state and its reason. It is up only if the database can know that.
fn observed<'a>(node: &'a Node, now_unix_ms: u64, seen: &Seen, is_heard: bool) -> (DisplayState, &'a str) {
    let is_old_self = node.id == seen.me && node.incarnation != seen.incarnation;
    if !node.is_up() || seen.has_had_quorum && !is_old_self {
        (node.display_state(now_unix_ms), &node.down_reason)
    } else if node.id == seen.me {
        (DisplayState::Joining, "it has started, and has not rejoined the cluster yet")
    } else if is_heard {
        (DisplayState::Joining, "it sends heartbeats, but this node has not had quorum since it started")
    } else {
        (DisplayState::Isolated, "no heartbeat since this node started")
    }
}

fn voter_name(db: &ClusterDb, voter: Voter) -> String {
    voter.node().map_or_else(|| "witness".to_owned(), |node| db.node_name(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_node_is_up_by_the_database_of_an_earlier_run() {
        use DisplayState::{Down, Isolated, Joining, Up};
        let mut bed = csv_requests::testbed::Bed::nodes(4);
        bed.down(4);
        let states = |newer: u64, has_had_quorum| {
            let seen = Seen {
                me: NodeId(1),
                incarnation: bed.db.nodes[&NodeId(1)].incarnation + newer,
                has_had_quorum,
            };
            Vec::from_iter(bed.db.nodes.values().map(|node| observed(node, bed.now, &seen, node.id.0 < 3).0))
        };
        assert_eq!(states(0, false), [Joining, Joining, Isolated, Down]);
        assert_eq!(states(1, true), [Joining, Up, Up, Down]);
        assert_eq!(states(0, true), [Up, Up, Up, Down]);
    }
}
