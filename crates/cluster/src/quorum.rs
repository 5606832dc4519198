//! Who votes, and whether a partition may go on.
//!
//! Node majority over the **voters**, which are Raft's voters. `target_voters` moves the set of voters, one voter at a
//! time, to what it should be:
//! * static quorum: every node with a configured vote that was up once; the witness when their number is even;
//! * dynamic quorum: those of them that are up; the witness when it can be reached and their number is even; when it is even and
//!   there is no witness, one node gives up its vote (of the present voters none if that makes it odd, else the highest number),
//!   so that a cut through the middle always leaves a side that goes on.
//!
//! **Three voters are kept** where the cluster has that many, even if one of them is down or about to stop: any two of them form a
//! quorum, whichever failed first. A smaller set is filled up again as soon as two voters are available. There are two exceptions:
//! * the setting `last_man_standing`, which lets votes follow the nodes down to one;
//! * a graceful stop that would leave a single node without quorum. That node has just been given the volumes and groups, and needs
//!   quorum to run them or to shut them down cleanly, so it gets the only vote.
//!
//! The last voter never goes.
//!
//! **Why no two disjoint majorities can arise.** A new set differs from the old one by one voter. For sets of n and n + 1 voters,
//! the smallest majorities have ⌊n/2⌋ + 1 and ⌊(n+1)/2⌋ + 1 members, together n + 2, and both lie in n + 1 voters: they share one. Raft
//! commits the change by a majority of both sets, and proposes the next one only after that. So a partition that could
//! still win the old set hears of the new one or loses. The step is only proposed when the voters that are up make a majority
//! of the old set (otherwise it could not be committed) and of the new one (otherwise the cluster would stop by its own doing).
//!
//! What dynamic quorum cannot do: with an even number of nodes and no witness the one without a vote cannot go on alone; two nodes
//! without a witness survive the loss of only one of them.

use crate::db::{ClusterDb, Node, NodeState, StopStage, Witness};
use csv_types::NodeId;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

#[cfg(test)]
mod tests;

/// A system disk may take so long for a write of the database, in milliseconds. Until then what runs on its node goes on, and the others
/// count on that node: it is in contact, and only its log is behind. Then it neither votes nor learns anything for good.
pub const DISK_LIMIT_MS: u64 = 60_000;

/// Voters that a cluster keeps, if it has that many.
const VOTERS_MIN: usize = 3;

/// A Raft voter: a node's number, or the witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VoterId(pub u64);

impl VoterId {
    /// The witness, of either kind. Above every node number.
    pub const WITNESS: VoterId = VoterId(1000);

    /// The node, unless it is the witness.
    #[must_use]
    pub fn node(self) -> Option<NodeId> {
        if self == VoterId::WITNESS { None } else { u32::try_from(self.0).ok().map(NodeId) }
    }
}

impl From<NodeId> for VoterId {
    fn from(node: NodeId) -> Self {
        VoterId(u64::from(node.0))
    }
}

impl fmt::Display for VoterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node() {
            Some(node) => node.fmt(f),
            None => f.write_str("witness"),
        }
    }
}

/// Who should vote next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The voters: the present ones, or those with one more or one fewer.
    pub voters: BTreeSet<VoterId>,
    /// Why they change, or why they do not.
    pub reason: String,
}

/// Votes needed of that many voters.
#[must_use]
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Do the live ones make a majority of the voters?
#[must_use]
pub fn has_quorum(voters: &BTreeSet<VoterId>, live: &BTreeSet<VoterId>) -> bool {
    voters.intersection(live).count() >= majority(voters.len())
}

/// How many of the live voters may fail at once without the others losing quorum; `None` without quorum.
#[must_use]
pub fn tolerates(voters: &BTreeSet<VoterId>, live: &BTreeSet<VoterId>) -> Option<usize> {
    voters.intersection(live).count().checked_sub(majority(voters.len()))
}

/// The next voters, at most one step from `current`. `up`: nodes that the leader hears, itself included.
///
/// Idempotent: with `current` at its goal it answers `current`.
#[must_use]
pub fn target_voters(
    db: &ClusterDb,
    up: &BTreeSet<NodeId>,
    current: &BTreeSet<VoterId>,
    witness_up: bool,
) -> Decision {
    // A node that was dismissed, or has said goodbye, is still heard for a moment.
    let is_down = |node: &NodeId| {
        db.nodes
            .get(node)
            .is_some_and(|node| node.state == NodeState::Down || node.stop_stage == StopStage::Dismissed)
    };
    let mut live: BTreeSet<VoterId> =
        up.iter().copied().filter(|node| !is_down(node)).map(VoterId::from).collect();
    if witness_up {
        live.insert(VoterId::WITNESS);
    }
    let goal = goal(db, up, current, witness_up);
    let keep = |reason: &str| Decision { voters: current.clone(), reason: reason.into() };
    if goal == *current {
        return keep("the voters need no change");
    }
    if !has_quorum(current, &live) {
        return keep("the current voters have no quorum: nothing can be changed");
    }
    let joins = goal.difference(current).map(|&voter| (voter, true));
    let leaves = current.difference(&goal).map(|&voter| (voter, false));
    let has_replacement = goal.difference(current).any(|voter| live.contains(voter));
    let steps = joins.chain(leaves).filter_map(|(voter, joins)| {
        let mut voters = current.clone();
        if joins {
            voters.insert(voter);
        } else {
            voters.remove(&voter);
        }
        if !joins && voters.len() < VOTERS_MIN && goal.len() >= VOTERS_MIN && has_replacement {
            // The replacement joins first.
            return None;
        }
        let margin = tolerates(&voters, &live).filter(|_| !voters.is_empty())?;
        // The safest set first; then go the dead, then those that may stop any moment; then newcomers come, those that
        // stay first.
        let stays = voter.node().map_or(db.quorum.witness != Witness::None, |node| is_staying(db, node));
        let order = (!joins && !live.contains(&voter), !joins && !stays, joins && stays, joins);
        // Who has just come back is the likeliest to fail again, and while the number of votes is even its failure stops all.
        // Of those that give their votes up the newest goes first, for the same reason.
        let since =
            voter.node().and_then(|node| db.nodes.get(&node)).map_or(u64::MAX, |node| node.since_unix_ms);
        let since = if joins { since } else { u64::MAX - since };
        Some(((margin, order, Reverse((since, voter))), joins, voters))
    });
    let Some(((.., Reverse((_, voter))), joins, voters)) = steps.max_by_key(|(rank, ..)| *rank) else {
        return keep("any change would lose quorum");
    };
    Decision { voters, reason: reason(db, voter, joins, live.contains(&voter)) }
}

/// As [`target_voters`], but no vote moves only because of voters that are `awaited`: they do not answer now, and nobody has given them
/// up. Three votes would else become one whenever a disk or a connection is slow.
#[must_use]
pub fn patient_voters(
    db: &ClusterDb,
    up: &BTreeSet<NodeId>,
    current: &BTreeSet<VoterId>,
    witness_up: bool,
    awaited: &BTreeSet<VoterId>,
) -> Decision {
    let with_them = up.iter().copied().chain(awaited.iter().filter_map(|voter| voter.node())).collect();
    let patient = target_voters(db, &with_them, current, witness_up || awaited.contains(&VoterId::WITNESS));
    // A step needs a majority of those that answer, so it is never chosen with the others counted in.
    if patient.voters == *current { patient } else { target_voters(db, up, current, witness_up) }
}

/// The voters that keep their votes although they may not answer. `mute_ms`: for how long one has acknowledged nothing.
/// `quorum_for_ms`: for how long this leader has had its majority; what was before is held against nobody.
#[must_use]
pub fn awaited_voters(
    db: &ClusterDb,
    current: &BTreeSet<VoterId>,
    mute_ms: impl Fn(VoterId) -> Option<u64>,
    quorum_for_ms: u64,
) -> BTreeSet<VoterId> {
    let is_awaited = |voter: &VoterId| match voter.node() {
        Some(node) => {
            let is_up = db.nodes.get(&node).is_some_and(|node| node.state == NodeState::Up);
            is_up && mute_ms(*voter).unwrap_or(u64::MAX).min(quorum_for_ms) <= DISK_LIMIT_MS
        }
        None => quorum_for_ms <= db.settings.contact_limit_ms(),
    };
    current.iter().copied().filter(is_awaited).collect()
}

/// True if the node is in the cluster and not about to stop.
fn is_staying(db: &ClusterDb, node: NodeId) -> bool {
    let node = db.nodes.get(&node);
    node.is_some_and(|node| !node.leaving && matches!(node.state, NodeState::Up | NodeState::Isolated))
}

/// True if `node`, which has announced its stop, may stop without giving up its vote: the staying nodes are a majority of each
/// set of `voters`. The witness does not count, since only the leader knows whether it answers.
#[must_use]
pub fn may_stop_with_vote(db: &ClusterDb, node: NodeId, voters: &[BTreeSet<u64>]) -> bool {
    let stays = |voter: &&u64| VoterId(**voter).node().is_some_and(|node| is_staying(db, node));
    // With its own announcement this database has every earlier one, so two nodes never count on each other.
    db.nodes.get(&node).is_some_and(|node| node.leaving)
        && voters.iter().all(|voters| voters.iter().filter(stays).count() >= majority(voters.len()))
}

fn reason(db: &ClusterDb, voter: VoterId, joins: bool, live: bool) -> String {
    let name = voter.node().map_or_else(|| "the witness".to_owned(), |node| db.node_name(node));
    let known = voter.node().is_none_or(|node| db.nodes.contains_key(&node));
    if joins && !live {
        format!("{name} gets a vote while it is down, so that any two of three voters have quorum")
    } else if joins {
        format!("{name} gets a vote")
    } else if !known {
        format!("{name} loses its vote: it is no longer a member of the cluster")
    } else if live {
        format!(
            "{name} loses its vote, to keep the number of votes odd or because it is configured to have none"
        )
    } else {
        format!("{name} loses its vote: it is unreachable")
    }
}

fn goal(
    db: &ClusterDb,
    up: &BTreeSet<NodeId>,
    current: &BTreeSet<VoterId>,
    witness_up: bool,
) -> BTreeSet<VoterId> {
    let dynamic = db.quorum.dynamic;
    let votes = |node: NodeId| {
        let Some(node) = db.nodes.get(&node).filter(|node| node.vote && !node.leaving) else { return false };
        // A newcomer, or one kept out, must be let in first; a node that is down keeps its vote only in a static quorum.
        let heard = up.contains(&node.id) && matches!(node.state, NodeState::Up | NodeState::Isolated);
        heard || (!dynamic && current.contains(&VoterId::from(node.id)))
    };
    let mut goal: BTreeSet<VoterId> =
        db.nodes.keys().copied().filter(|&node| votes(node)).map(VoterId::from).collect();
    if goal.is_empty() {
        return current.clone();
    }
    let witness = db.quorum.witness != Witness::None && (witness_up || !dynamic);
    if let Some(three) = filled_up(db, &goal, current, witness_up) {
        return three;
    }
    if goal.len().is_multiple_of(2) {
        if witness {
            goal.insert(VoterId::WITNESS);
        } else if dynamic {
            give_one_up(&mut goal, current);
        }
    }
    goal
}

/// Three voters: the fewer `nodes` that should vote, the witness, and one that is absent. `None` if there are enough nodes, or if
/// the cluster cannot or should not keep three.
fn filled_up(
    db: &ClusterDb,
    nodes: &BTreeSet<VoterId>,
    current: &BTreeSet<VoterId>,
    witness_up: bool,
) -> Option<BTreeSet<VoterId>> {
    if nodes.len() >= VOTERS_MIN || db.settings.last_man_standing {
        return None;
    }
    let has_witness = db.quorum.witness != Witness::None;
    let mut goal = nodes.clone();
    // A disk witness may stop with the node that holds it, and `may_stop_with_vote` counts on no witness.
    let needs_all_votes = nodes.len() == 1 && db.nodes.values().any(|node| node.leaving);
    if has_witness && (witness_up || !db.quorum.dynamic) && !needs_all_votes {
        goal.insert(VoterId::WITNESS);
    }
    if goal.len() < majority(VOTERS_MIN) {
        return None;
    }
    let may_vote = |node: &&Node| node.vote && node.state != NodeState::Joining;
    let absent = db.nodes.values().filter(may_vote).map(|node| (VoterId::from(node.id), node.since_unix_ms));
    // A witness that does not answer keeps a vote but gets none: it may never have joined.
    let witness = (has_witness && current.contains(&VoterId::WITNESS)).then_some((VoterId::WITNESS, 0));
    // No vote moves without need; otherwise the node that was up last is the likeliest to return.
    let spare = absent
        .chain(witness)
        .filter(|(voter, _)| !goal.contains(voter))
        .max_by_key(|(voter, since)| (current.contains(voter), *since));
    if goal.len() < VOTERS_MIN {
        goal.insert(spare?.0);
    }
    Some(goal)
}

/// Makes an even number odd. A set that is so already stays, so that no vote moves without need.
fn give_one_up(goal: &mut BTreeSet<VoterId>, current: &BTreeSet<VoterId>) {
    let without: Vec<VoterId> = goal.difference(current).copied().collect();
    let one = if let [only] = without[..] { Some(only) } else { goal.last().copied() };
    if let Some(one) = one {
        goal.remove(&one);
    }
}
