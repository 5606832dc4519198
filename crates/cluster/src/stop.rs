//! The graceful stop of any set of nodes, in any order (decision 078).
//!
//! ```text
//!        NodeLeave              NodeIdle             NodesDismiss              NodeDown
//!   Up ────────────> Working ─────────────> Idle ─────────────────> Dismissed ──────────> Down
//!                    groups move or stop;   keeps its volumes and    unmounts, and exits
//!                    other programs end     its vote for the others
//! ```
//!
//! The node takes the first two steps ([`Stop`]). The leader takes the third ([`plan`]), because it also chooses the voters: it never
//! counts on a node that it has dismissed. Every wait of the node is bounded, since its host may be about to lose power.

#[cfg(test)]
mod tests;

use crate::db::{
    ClusterDb, Command, Group, GroupState, Node, Resource, ResourceState, StopStage, VolumeState, Witness,
};
use crate::failover::NodeReport;
use crate::quorum::{VoterId, has_quorum};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// How long a group may take to move or stop, in addition to the longest shutdown timeout.
const GROUP_MS: u64 = 600_000;
/// How long a node waits for one that stays to take a volume.
const VOLUME_MS: u64 = 100_000;
/// How long it waits for those that stay to get a majority of the votes.
const VOTE_MS: u64 = 15_000;

/// Whether the whole cluster is stopping, so that no group may start or move. The mark of a node that is down counts only while that
/// incarnation is heard, since it stays in the database until the node returns.
#[must_use]
pub fn is_shutting_down(db: &ClusterDb, reports: &BTreeMap<NodeId, NodeReport>) -> bool {
    let mut standing = db.nodes.values().filter(|node| node.stands()).peekable();
    (standing.peek().is_some() && standing.all(|node| node.leaving))
        || db.nodes.values().any(|node| node.stops_with_all && (node.stands() || is_heard(node, reports)))
}

fn is_heard(node: &Node, reports: &BTreeMap<NodeId, NodeReport>) -> bool {
    reports.get(&node.id).is_some_and(|report| report.incarnation == node.incarnation)
}

/// The leader's part. `voters` must be the only set in force.
#[must_use]
pub fn plan(
    db: &ClusterDb,
    reports: &BTreeMap<NodeId, NodeReport>,
    voters: &BTreeSet<VoterId>,
    now_unix_ms: u64,
) -> Option<Command> {
    // After a power cut the marks of an unfinished shutdown are still there, but the incarnations that bear them are not heard.
    let is_under_way = db.nodes.values().any(|node| {
        node.stops_with_all
            && node.stands()
            && node.stop_stage != StopStage::Dismissed
            && is_heard(node, reports)
    });
    if is_under_way && db.nodes.values().any(|node| node.is_up() && !node.stops_with_all) {
        return Some(Command::ClusterShutdown { reason: "a node has joined during the shutdown".into() });
    }
    // Nobody restarts the guests of a lost node now, so it gets the usual time to return and shut them down.
    let is_awaited = |node: &Node| now_unix_ms.abs_diff(node.since_unix_ms) < db.settings.vm_restart_delay_ms;
    if is_shutting_down(db, reports) && lost_with_guests(db).any(is_awaited) {
        return None;
    }
    let working: BTreeSet<VoterId> =
        db.nodes.values().filter(|node| node.is_working()).map(|node| node.id.into()).collect();
    // A disk witness may stop with the node that holds it.
    let may_hold_witness =
        voters.contains(&VoterId::WITNESS) && matches!(db.quorum.witness, Witness::Disk { .. });
    let is_needed = |node: &Node| {
        let votes = voters.contains(&node.id.into()) || may_hold_witness;
        !working.is_empty() && (has_volume(db, node.id) || (votes && !has_quorum(voters, &working)))
    };
    let idle = db.nodes.values().filter(|node| node.is_up() && node.stop_stage == StopStage::Idle);
    let nodes: Vec<(NodeId, u64)> =
        idle.filter(|node| !is_needed(node)).map(|node| (node.id, node.incarnation)).collect();
    (!nodes.is_empty()).then_some(Command::NodesDismiss { nodes })
}

/// The nodes that have failed under running guests, which may only be paused.
pub fn lost_with_guests(db: &ClusterDb) -> impl Iterator<Item = &Node> {
    db.nodes
        .values()
        .filter(|node| !node.stands() && !node.stopped && guests_on(db, node.id).next().is_some())
}

/// The VMs that the database last knew to run on the node.
pub fn guests_on(db: &ClusterDb, node: NodeId) -> impl Iterator<Item = &Resource> {
    db.resources.values().filter(move |of| {
        of.is_machine()
            && matches!(of.status.state, ResourceState::Online | ResourceState::OfflinePending)
            && db.groups.get(&of.group).is_some_and(|group| group.owner == Some(node))
    })
}

fn has_volume(db: &ClusterDb, node: NodeId) -> bool {
    db.volumes.values().any(|volume| {
        volume.owner == Some(node)
            || matches!(volume.state, VolumeState::Releasing { to, .. } if to == Some(node))
    })
}

/// The groups that are on the node, or that may have a guest waiting there.
fn groups_on(db: &ClusterDb, node: NodeId) -> impl Iterator<Item = &Group> {
    db.groups.values().filter(move |group| {
        let is_coming = matches!(group.state, GroupState::Releasing { to, .. } if to == Some(node));
        (group.owner == Some(node) || is_coming) && db.group_owner_stands(group)
    })
}

/// Whether a group of the node's earlier incarnation can still be given back to it, with its paused guests.
fn may_resume(db: &ClusterDb, node: NodeId) -> bool {
    db.groups.values().any(|group| group.want_online && group.owner == Some(node))
}

/// How long a stop waits for groups while none of them gets anywhere.
#[must_use]
pub fn group_limit_ms(db: &ClusterDb) -> u64 {
    GROUP_MS + longest_shutdown_ms(db)
}

fn longest_shutdown_ms(db: &ClusterDb) -> u64 {
    db.resources.values().filter(|of| of.want_online).map(Resource::shutdown_timeout_ms).max().unwrap_or(0)
}

/// What a stopping node knows of itself.
#[derive(Debug, Clone, Copy)]
pub struct Local {
    pub me: NodeId,
    pub incarnation: u64,
    pub has_quorum: bool,
    /// A resource, such as a paused guest, may be on this node.
    pub has_resources: bool,
    /// By a monotonic clock.
    pub now_ms: u64,
}

/// What the node is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Propose this, and ask again.
    Propose(Box<Command>),
    Wait,
    Done,
    /// Go on, although what it has waited for has not happened.
    GiveUp,
}

/// The waits of one node's stop.
#[derive(Debug, Default)]
pub struct Stop {
    /// How much was left to wait for, and since when.
    progress: Option<(usize, u64)>,
}

impl Stop {
    /// The first half: the node's groups move away, or go offline.
    pub fn groups(&mut self, db: &ClusterDb, local: Local) -> Next {
        let Some(node) = member(db, local) else {
            // Paused guests can be shut down only when the node is back in the cluster.
            return if local.has_resources {
                self.wait(0, local, longest_shutdown_ms(db), Next::Wait)
            } else {
                Next::Done
            };
        };
        let next = if !node.leaving {
            leave(local)
        } else if groups_on(db, local.me).next().is_some()
            || (local.has_resources && may_resume(db, local.me))
        {
            Next::Wait
        } else {
            return Next::Done;
        };
        self.wait(1 + left_on_stopping_nodes(db), local, group_limit_ms(db), next)
    }

    /// The second half, when nothing on the node uses a volume any more: it waits until no other node needs it.
    pub fn release(&mut self, db: &ClusterDb, local: Local) -> Next {
        let Some(node) = member(db, local) else { return Next::Done };
        let others = || db.nodes.values().filter(|other| other.id != local.me);
        let owns = has_volume(db, local.me);
        let next = match node.stop_stage {
            StopStage::Dismissed => return Next::Done,
            _ if !node.leaving => leave(local),
            StopStage::Working => {
                Next::Propose(Box::new(Command::NodeIdle { node: local.me, incarnation: local.incarnation }))
            }
            StopStage::Idle => Next::Wait,
        };
        let limit_ms = match others().any(|other| other.leaving && other.is_working()) {
            true => group_limit_ms(db),
            false if lost_with_guests(db).next().is_some() => VOLUME_MS + db.settings.vm_restart_delay_ms,
            false if owns => VOLUME_MS,
            false => VOTE_MS,
        };
        self.wait(left_on_stopping_nodes(db) + db.volumes_of(local.me).len(), local, limit_ms, next)
    }

    /// `next`, unless `left` has not changed for `limit_ms`.
    fn wait(&mut self, left: usize, local: Local, limit_ms: u64, next: Next) -> Next {
        self.progress.take_if(|(before, _)| *before != left);
        let (_, since_ms) = *self.progress.get_or_insert((left, local.now_ms));
        if local.now_ms.saturating_sub(since_ms) < limit_ms { next } else { Next::GiveUp }
    }
}

/// This node, while it takes part in the cluster.
fn member(db: &ClusterDb, local: Local) -> Option<&Node> {
    db.nodes.get(&local.me).filter(|node| local.has_quorum && node.stands_as(local.incarnation))
}

fn leave(local: Local) -> Next {
    Next::Propose(Box::new(Command::NodeLeave { node: local.me, incarnation: local.incarnation }))
}

/// The stopping nodes that still work, and their groups.
fn left_on_stopping_nodes(db: &ClusterDb) -> usize {
    let stopping = db.nodes.values().filter(|node| node.leaving && node.is_working());
    stopping.map(|node| 1 + db.groups_of(node.id).len()).sum()
}
