//! Rules 3 to 6: groups that have an owner which stands, and should have another.

use super::super::candidates::{Blocked, Planner};
use crate::db::group::GROUP_FAILURES_MAX;
use crate::db::{Failback, Group, GroupState, MoveCause, MoveKind, Node, ResourceState};
use crate::groups::stop_order::StopOrder;
use csv_types::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeSet;

const MINUTES_PER_DAY: i64 = 1440;

/// What failed on its owner for good goes to another node, or stays failed.
pub(super) fn failures(planner: &mut Planner<'_>) {
    for group in planner.db.groups.values() {
        let GroupState::Failed { reason } = &group.state else { continue };
        if group.maintenance {
            continue;
        }
        let Some(owner) = planner.movable(group) else { continue };
        let best = planner.best(group, Some(owner.id));
        match best {
            // The drain takes it away, or the node's end does.
            Ok(_) if owner.gives_volumes_up() => {}
            Err(_) if owner.leaving => {}
            Err(Blocked::Wait) => {}
            Ok(best) if may_follow_volume(planner, group, best.node()) => {
                // Only a recorded failover keeps failback from returning the group to this node.
                let would_return =
                    group.policy.failback != Failback::Never && group.policy.preferred.contains(&owner.id);
                let cause = if would_return { MoveCause::Failure } else { MoveCause::Rule };
                let reason = format!("it cannot start on {}: {reason}", owner.name);
                planner.release(group, Some(best.node()), (MoveKind::Shutdown, cause), reason);
            }
            Ok(best) => match exhausted(planner, group) {
                None => {
                    let reason = format!("it failed on {}: {reason}", owner.name);
                    let how = (MoveKind::Shutdown, MoveCause::Failure);
                    planner.release(group, Some(best.node()), how, reason);
                }
                Some(why) => give_up(planner, group, why),
            },
            Err(Blocked::NoNode(why)) => {
                let why = exhausted(planner, group).unwrap_or(format!("no other node can take it: {why}"));
                give_up(planner, group, why);
            }
        }
    }
}

/// True if the group failed because its owner lacks a volume, and may move regardless of its failover count. It tries each node
/// once until it has been online again. A policy that allows no failover still holds.
fn may_follow_volume(planner: &Planner<'_>, group: &Group, to: NodeId) -> bool {
    planner.waits_for_volume(group)
        && !planner.failed_there(group, to)
        && group.policy.failover_threshold != Some(0)
}

fn give_up<'a>(planner: &mut Planner<'a>, group: &'a Group, reason: String) {
    if group.given_up.is_none() {
        let (name, generation) = (group.name.clone(), group.generation);
        planner.commands.push(crate::db::Command::GroupGiveUp { name, generation, reason });
    }
}

/// Why the group must not move for failure again, if so.
fn exhausted(planner: &Planner<'_>, group: &Group) -> Option<String> {
    let policy = &group.policy;
    let threshold = match policy.failover_threshold {
        Some(threshold) => usize::try_from(threshold).unwrap_or(usize::MAX),
        None => planner.db.nodes.len().saturating_sub(1).max(1),
    };
    // No more are on record.
    let threshold = threshold.min(GROUP_FAILURES_MAX);
    let lately = |at: &&u64| planner.age_ms(**at) < policy.failover_period_ms;
    if group.failovers.iter().filter(lately).count() < threshold {
        return None;
    }
    if threshold == 0 {
        return Some("its policy allows no failover".into());
    }
    let minutes = policy.failover_period_ms / 60_000;
    let period =
        if minutes.is_multiple_of(60) { format!("{} h", minutes / 60) } else { format!("{minutes} min") };
    let times = if threshold == 1 { "once".into() } else { format!("{threshold} times") };
    Some(format!("it failed over {times} within {period}, the most that its policy allows"))
}

/// Moves groups away from draining and leaving nodes. One that no other node can take stays on a draining node, and is
/// ended in good order on one that is about to stop.
pub(super) fn drain(planner: &mut Planner<'_>) {
    let db = planner.db;
    if !db.nodes.values().any(Node::gives_volumes_up) {
        return;
    }
    let mut groups: Vec<(&Group, &Node)> = Vec::new();
    for group in db.groups.values() {
        let Some(owner) = planner.movable(group).filter(|owner| owner.gives_volumes_up()) else { continue };
        let starts = group.state == GroupState::Pending
            && !planner.waits_for_volume(group)
            && planner.age_ms(group.since_unix_ms) < db.settings.group_start_wait_ms;
        // A guest that has just arrived or booted would lose its power if its start were cut short.
        let waits = if owner.leaving {
            is_starting_guest(planner, group)
        } else {
            starts || stays_in_quarantine(planner, group, owner)
        };
        if !waits {
            groups.push((group, owner));
        }
    }
    groups.sort_by_key(|(group, _)| (Reverse(group.policy.priority), &group.name));
    let is_shutdown = crate::stop::is_shutting_down(db, &planner.view.reports);
    let order = StopOrder::of(db);
    for (group, owner) in groups {
        let what = if owner.leaving {
            "is about to stop"
        } else if owner.is_barred() {
            "is quarantined"
        } else {
            "is being drained"
        };
        let reason = format!("{} {what}", owner.name);
        let why_offline = match planner.best(group, Some(owner.id)) {
            _ if is_shutdown && owner.leaving => "the cluster is shutting down".to_owned(),
            Ok(best) if planner.room_to_move() && !is_shutdown => {
                let mut how = how(group);
                // The best target is one that has failed only after all have. A node that stops cannot go on trying.
                if owner.leaving && how == MoveKind::Live && group.failed_targets.contains(&best.node()) {
                    how = MoveKind::Quick;
                }
                planner.release(group, Some(best.node()), (how, MoveCause::Drain), reason);
                continue;
            }
            Err(Blocked::NoNode(why)) if owner.leaving => {
                format!("{reason}, and no other node can take it: {why}")
            }
            Ok(_) | Err(Blocked::Wait | Blocked::NoNode(_)) => continue,
        };
        if order.may_stop(group) {
            planner.release(group, None, (MoveKind::Shutdown, MoveCause::Drain), why_offline);
        }
    }
}

fn has_guest(planner: &Planner<'_>, group: &Group) -> bool {
    planner
        .resources(&group.name)
        .iter()
        .any(|of| of.is_machine() && of.status.state == ResourceState::Online)
}

fn is_starting_guest(planner: &Planner<'_>, group: &Group) -> bool {
    let has_vm = planner.resources(&group.name).iter().any(|of| of.is_machine() && of.want_online);
    group.state == GroupState::Pending
        && has_vm
        && (has_guest(planner, group) || !planner.waits_for_volume(group))
        && planner.age_ms(group.since_unix_ms) < planner.db.settings.group_start_wait_ms
}

/// How the group's virtual machines go when nothing is wrong with them.
fn how(group: &Group) -> MoveKind {
    match group.state {
        GroupState::Online | GroupState::Partial { .. } => group.policy.move_kind,
        GroupState::Offline { .. }
        | GroupState::Pending
        | GroupState::Failed { .. }
        | GroupState::Releasing { .. } => MoveKind::Shutdown,
    }
}

/// Moves groups away from where they may not be any more, if there is another place.
pub(super) fn hard_rules(planner: &mut Planner<'_>) {
    for group in planner.db.groups.values() {
        if group.maintenance {
            continue;
        }
        let Some(owner) = planner.movable(group) else { continue };
        let Some(reason) = broken_rule(planner, group, owner) else { continue };
        if !planner.room_to_move() {
            return;
        }
        if let Ok(best) = planner.best(group, Some(owner.id)) {
            planner.release(group, Some(best.node()), (how(group), MoveCause::Rule), reason);
        }
    }
}

fn broken_rule<'a>(planner: &Planner<'a>, group: &'a Group, owner: &Node) -> Option<String> {
    if let Some(resource) = planner.impossible(group, owner.id) {
        return Some(format!("{} is no longer a possible owner of resource {resource}", owner.name));
    }
    // Of two that must not be together, the lesser goes.
    let yields_to = |name: &str| {
        let Some(other) = planner.db.groups.get(name) else { return false };
        let rank = |group: &Group| (Reverse(group.policy.priority), group.name.clone());
        planner.movable(other).is_some_and(|there| there.id == owner.id) && rank(other) < rank(group)
    };
    let mut company = planner.company(group, owner.id, true);
    let (other, class) = company.find(|(other, _)| yields_to(other))?;
    Some(format!("group {other} of the same class '{class}' is on {} too (hard anti-affinity)", owner.name))
}

/// Sends groups back to their most preferred owner, one at a time for each node.
pub(super) fn failback(planner: &mut Planner<'_>) {
    let db = planner.db;
    let waits = |group: &&Group| {
        group.displaced
            && group.state == GroupState::Online
            && !group.maintenance
            && group.policy.failback != Failback::Never
            && group.owner.is_some_and(|owner| group.rank(owner) > 0)
            && !group.policy.preferred.is_empty()
    };
    let waiting: Vec<&Group> = db.groups.values().filter(waits).collect();
    if waiting.is_empty() {
        return;
    }
    let mut busy = busy_nodes(planner);
    for group in waiting {
        let Some(owner) = planner.movable(group) else { continue };
        if !planner.room_to_move() || !in_window(planner, group.policy.failback) {
            continue;
        }
        let Some(to) = better_owner(planner, group, owner.id) else { continue };
        if busy.contains(&to) || busy.contains(&owner.id) {
            continue;
        }
        busy.extend([to, owner.id]);
        let reason = format!("it is failing back to {}, a preferred owner", db.node_name(to));
        planner.release(group, Some(to), (how(group), MoveCause::Failback), reason);
    }
}

/// Nodes where a group is arriving, coming online or leaving.
fn busy_nodes(planner: &Planner<'_>) -> BTreeSet<NodeId> {
    let mut busy = BTreeSet::new();
    for group in planner.db.groups.values().filter(|group| planner.db.group_owner_stands(group)) {
        match &group.state {
            GroupState::Pending if planner.waits_for_volume(group) => {}
            GroupState::Pending => busy.extend(group.owner),
            GroupState::Releasing { to, .. } => busy.extend(group.owner.into_iter().chain(*to)),
            GroupState::Online
            | GroupState::Partial { .. }
            | GroupState::Failed { .. }
            | GroupState::Offline { .. } => {}
        }
    }
    busy
}

/// The most preferred owner that can take the group and is up for some time, if the present one is preferred less.
fn better_owner<'a>(planner: &Planner<'a>, group: &'a Group, owner: NodeId) -> Option<NodeId> {
    let db = planner.db;
    let better = group.policy.preferred.iter().take(group.rank(owner));
    let ready = |node: &&&Node| {
        let settled = planner.age_ms(node.since_unix_ms) >= db.settings.settle_ms;
        // What failed somewhere since that node came up may have failed there: not in a circle.
        let period_ms = group.policy.failover_period_ms;
        let mut failovers = group.failovers.iter();
        let failed = failovers.any(|at| *at >= node.since_unix_ms && planner.age_ms(*at) < period_ms);
        settled && !failed && planner.fit(group, node).is_ok()
    };
    let nodes: Vec<&Node> = better.filter_map(|id| db.nodes.get(id)).collect();
    nodes.iter().find(ready).map(|node| node.id)
}

fn in_window(planner: &Planner<'_>, failback: Failback) -> bool {
    match failback {
        Failback::Never => false,
        Failback::AtOnce => true,
        Failback::Window { from_minute, to_minute } => {
            let utc_min = i64::try_from(planner.view.wall_unix_ms / 60_000).unwrap_or(0);
            let minute = (utc_min + i64::from(planner.view.utc_offset_min)).rem_euclid(MINUTES_PER_DAY);
            let (from, to) = (i64::from(from_minute), i64::from(to_minute));
            if from < to { (from..to).contains(&minute) } else { minute >= from || minute < to }
        }
    }
}

/// Quarantine alone is no reason to restart a guest, so a running VM leaves only if it can migrate live.
fn stays_in_quarantine(planner: &Planner<'_>, group: &Group, owner: &Node) -> bool {
    let resources = planner.resources(&group.name);

    let moves_live = how(group) == MoveKind::Live
        && resources.iter().all(|of| of.is_machine() || of.kind == "ClusterSharedVolume");
    let has_failed = matches!(group.state, GroupState::Failed { .. });
    owner.admin != crate::db::AdminState::Draining && has_guest(planner, group) && !moves_live && !has_failed
}
