//! A graceful stop of this node, which drives [`csv_cluster::stop`], and its removal from the cluster.

use crate::consensus::Consensus;
use crate::groups::Groups;
use crate::node::{Failed, LocalNode, Proposer};
use anyhow::{Result, bail, ensure};
use csv_cluster::db::{ClusterDb, Command, Node, Refused, StopStage};
use csv_cluster::quorum::{VoterId, majority, may_stop_with_vote};
use csv_cluster::stop::{Local, Next, Stop, group_limit_ms};
use csv_types::NodeId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// For each step of leaving.
pub(crate) const LIMIT: Duration = Duration::from_secs(20);
/// For another node to become leader.
const VOTE_LIMIT: Duration = Duration::from_secs(5);

const CHECK_EVERY: Duration = Duration::from_millis(200);
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);
/// For the other nodes of a shutdown to unmount their volumes.
const UNMOUNT_LIMIT: Duration = Duration::from_secs(60);
/// For the other nodes, and clients that follow the shutdown, to learn that it is complete. A browser polls once a second.
const LINGER: Duration = Duration::from_secs(3);

pub(crate) struct Departure {
    pub(crate) node: LocalNode,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) proposer: Proposer,
    pub(crate) groups: Arc<Groups>,
}

impl Departure {
    /// Whether the database wants this node to stop: by a shutdown, or because an earlier csvd did not finish its stop.
    pub(crate) fn is_ordered(&self) -> bool {
        let is_due = |node: &Node| node.stops_with_all || node.stop_stage != StopStage::Working;
        let db = self.node.db.read();
        db.nodes
            .get(&self.node.me())
            .is_some_and(|node| node.stands_as(self.node.incarnation()) && is_due(node))
    }

    /// Returns false if the stop has timed out.
    async fn drive(&self, half: fn(&mut Stop, &ClusterDb, Local) -> Next) -> bool {
        let (mut stop, mut changes) = (Stop::default(), self.node.db.changes());
        loop {
            let local = Local {
                me: self.node.me(),
                incarnation: self.node.incarnation(),
                has_quorum: self.node.quorum.cut_off().is_none(),
                has_resources: self.groups.has_resources(),
                now_ms: self.node.quorum.now_ms(),
            };
            let next = half(&mut stop, &self.node.db.read(), local);
            match next {
                Next::Done => return true,
                Next::GiveUp => return false,
                Next::Propose(command) => drop(self.proposer.propose(*command, PROPOSE_LIMIT).await),
                Next::Wait => {}
            }
            let _changed = timeout(CHECK_EVERY, changes.changed()).await;
        }
    }

    /// Moves this node's groups away, and takes the rest offline. No group runs here afterwards.
    pub(crate) async fn end_groups(&self) {
        if !self.groups.is_finishing() && !self.drive(Stop::groups).await {
            let text = "its groups have not left in time, so this node takes them offline itself";
            self.node.event("", "stop-impatient", text.to_owned());
        }
        let limit = Duration::from_millis(group_limit_ms(&self.node.db.read()));
        self.groups.stop_all(limit).await;
    }

    /// Waits until no other node needs this one's volumes, vote or leadership.
    pub(crate) async fn release_roles(&self) {
        let is_released = self.drive(Stop::release).await;
        let has_quorum = self.node.quorum.cut_off().is_none();
        if !has_quorum {
            tracing::warn!("stopping without a handover, because this node has no quorum");
        }
        let has_heir = has_quorum
            && self.node.is_up()
            && self.node.db.read().nodes.values().any(|node| node.stands() && !node.leaving);
        if !is_released {
            let text =
                "this node is stopping although the other nodes still need its vote or one of its volumes";
            self.node.event("", "vote-kept", text.to_owned());
        }
        if has_heir {
            self.step_down().await;
        }
    }

    /// After csvfs has exited: returns this node's keys, so that it need not be fenced, and reports it as stopped.
    pub(crate) async fn announce_stop(&self, return_keys: impl FnOnce() -> Vec<(String, u32)>) {
        if !self.node.is_up() {
            return;
        }
        let (node, incarnation) = (self.node.me(), self.node.incarnation());
        let withdrawals = return_keys().into_iter();
        let commands = withdrawals
            .map(|(name, generation)| Command::VolumeWithdraw { name, node, incarnation, generation })
            .chain([Command::NodeDown {
                node,
                incarnation,
                reason: "csvd was stopped".to_owned(),
                planned: true,
            }]);
        for command in commands {
            if let Err(error @ (Failed::Unknown(_) | Failed::NoLeader(_))) =
                self.proposer.insist(command, PROPOSE_LIMIT).await
            {
                return tracing::info!(%error, "the other nodes will detect this stop only by missed heartbeats");
            }
        }
        if self.node.db.read().nodes.get(&node).is_some_and(|node| node.stops_with_all) {
            // The others need this node's vote to record their own stops.
            let are_stopping =
                || self.node.db.read().nodes.values().any(|node| node.stops_with_all && node.stands());
            let all_down = async {
                while are_stopping() && self.consensus.raft().metrics().has_quorum() {
                    sleep(CHECK_EVERY).await;
                }
            };
            let _late = timeout(UNMOUNT_LIMIT, all_down).await;
            sleep(LINGER).await;
        }
    }

    /// The first step of leaving. That can change the leader, so every command is repeated until its outcome is known.
    pub(crate) async fn drain(&self) -> Result<()> {
        let node = self.node.me();
        if self.node.db.read().nodes.len() == 1 {
            bail!(
                "this is the cluster's last node; run `csvctl cluster destroy` to delete the cluster, which \
                 keeps the data on its LUNs"
            );
        }
        self.proposer.insist(Command::NodePause { node, drain: true }, LIMIT).await?;
        let is_drained = |db: &ClusterDb| db.volumes_of(node).is_empty() && db.groups_of(node).is_empty();
        ensure!(
            self.node.db.wait_until(LIMIT * 6, is_drained).await,
            "this node could not be drained; see `csvctl events`, move its volumes and groups and try again"
        );
        Ok(())
    }

    /// The last step of leaving, when nothing runs here any more.
    pub(crate) async fn evict_self(&self) -> Result<()> {
        let node = self.node.me();
        let incarnation = self.node.incarnation();
        let reason = "it leaves the cluster".to_owned();
        self.proposer.insist(Command::NodeDown { node, incarnation, reason, planned: true }, LIMIT).await?;
        match self.proposer.insist(Command::NodeEvict { node }, LIMIT).await {
            // Not found: an earlier attempt was applied.
            Ok(_) | Err(Failed::Refused(Refused::NotFound { .. })) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The other nodes need quorum without this one. Of two nodes without a witness, one has the only vote.
    pub(crate) async fn hand_vote_over(&self) -> Result<()> {
        let (node, incarnation) = (self.node.me(), self.node.incarnation());
        self.proposer.insist(Command::NodeLeave { node, incarnation }, LIMIT).await?;
        if !self.is_expendable(LIMIT).await {
            // It stays, so it votes again.
            let resumed = self.proposer.insist(Command::NodeResume { node }, LIMIT).await;
            let state = resumed.map_or_else(
                |error| {
                    format!("; run `csvctl node resume` so that it can own volumes and vote again ({error})")
                },
                |_| String::new(),
            );
            bail!(
                "the other nodes would lose quorum without this one and stall: see `csvctl quorum show` and \
                 `csvctl node list`, bring the others up, then try again{state}"
            );
        }
        self.step_down().await;
        Ok(())
    }

    /// Waits until the other nodes have quorum without this one and a witness that runs on it.
    async fn is_expendable(&self, limit: Duration) -> bool {
        let witness = self.consensus.witness.get().is_some();
        let expendable = |metrics: &csv_raft::Metrics| {
            is_expendable(self.node.me(), witness, &metrics.voters)
                || may_stop_with_vote(&self.node.db.read(), self.node.me(), &metrics.voters)
        };
        self.consensus.raft().wait_for(limit, expendable).await.is_ok()
    }

    async fn step_down(&self) {
        let raft = self.consensus.raft();
        // The other nodes still commit its last commands, and elect a leader when it is silent.
        if raft.metrics().role == csv_raft::Role::Leader && raft.step_down(VOTE_LIMIT).await.is_err() {
            tracing::warn!("no other node has become leader yet");
        }
    }
}

/// Whether the node has no vote, and the others have quorum without it and a witness that runs on it.
fn is_expendable(node: NodeId, witness: bool, voters: &[BTreeSet<u64>]) -> bool {
    let own = u64::from(node.0);
    let stays = |voter: &&u64| **voter != own && !(witness && **voter == VoterId::WITNESS.0);
    voters
        .iter()
        .all(|voters| !voters.contains(&own) && voters.iter().filter(stays).count() >= majority(voters.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_goes_when_the_others_have_a_majority_without_it() {
        let w = VoterId::WITNESS.0;
        let goes = |witness: bool, voters: &[&[u64]]| {
            let voters: Vec<_> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            is_expendable(NodeId(1), witness, &voters)
        };
        assert!(!goes(false, &[&[1]]), "the only vote of a pair");
        assert!(!goes(false, &[&[1, 2], &[2]]), "half of a change");
        assert!(goes(false, &[&[2]]));
        assert!(!goes(true, &[&[2, w]]), "the witness goes with it");
        assert!(goes(false, &[&[2, w]]));
        assert!(goes(true, &[&[2, 3, w]]));
    }
}
