//! The VMs of a lost node: how long they wait for it, and when they resume there (decision 069).

use crate::db::{Command, Group, NodeState, ResourceState};
use crate::groups::candidates::Planner;
use crate::groups::paused::protected;

/// How long a node may take to rejoin once the network is back.
const REJOIN_MS: u64 = 15_000;

/// Returns the group to its owner if that has rejoined with the guests still paused.
pub(super) fn resume<'a>(planner: &mut Planner<'a>, group: &'a Group) -> bool {
    let Some(owner) = group.owner.and_then(|id| planner.db.nodes.get(&id)).filter(|node| node.is_up()) else {
        return false;
    };
    let Group { name, generation, .. } = group;
    let is_paused =
        planner.report(owner.id).is_some_and(|report| report.paused_groups.get(name) == Some(generation));
    if is_paused {
        let command = Command::GroupResume {
            name: name.clone(),
            generation: *generation,
            incarnation: owner.incarnation,
        };
        planner.place(group, owner.id, command);
    }
    is_paused
}

/// Why the group is not restarted yet, while its owner may still return with the guests' memory.
pub(super) fn wait_reason(planner: &Planner<'_>, group: &Group) -> Option<String> {
    let (db, view) = (planner.db, planner.view);
    let owner = db.nodes.get(&group.owner?)?;
    let delay_ms = group.policy.vm_restart_delay_ms.unwrap_or(db.settings.vm_restart_delay_ms);
    let has_guest = protected(planner.resources(&group.name).iter().copied())
        .any(|of| of.status.state == ResourceState::Online);
    if delay_ms == 0 || !has_guest || owner.stopped || group.ordered_unix_ms.is_some() {
        return None;
    }
    let age_ms = planner.age_ms(owner.since_unix_ms);
    let waits = match owner.state {
        NodeState::Up | NodeState::Isolated => planner.report(owner.id).is_none() && age_ms < REJOIN_MS,
        NodeState::Down | NodeState::Joining => {
            let rejoin_ms = if view.reports.contains_key(&owner.id) { REJOIN_MS } else { 0 };
            // No node could rejoin while there was no quorum.
            let is_early = age_ms < delay_ms.saturating_add(rejoin_ms)
                || view.quorum_age_ms.is_some_and(|age_ms| age_ms < REJOIN_MS.min(delay_ms));
            // With two nodes, any heartbeat or renewal by the owner would have ended the witness takeover, so its time counts.
            let whole_ms = delay_ms.saturating_add(db.settings.isolation_ms);
            is_early && !(db.nodes.len() == 2 && view.alone_ms.is_some_and(|alone_ms| alone_ms >= whole_ms))
        }
    };
    waits.then(|| {
        format!(
            "its VMs may only be paused, and wait {} s for {} to return; `csvctl group online {}` restarts them now",
            delay_ms.div_ceil(1000), owner.name, group.name
        )
    })
}
