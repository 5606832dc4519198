//! How long a group waits after the groups in its `start_after` have come online. Both waits count from that moment.

use crate::db::{ClusterDb, Group, GroupState, ResourceState};
use crate::failover::NodeReport;
use csv_types::NodeId;
use std::collections::BTreeMap;

/// The groups that `group` starts after, as far as they are online, with the time since.
fn online_before<'a>(
    db: &'a ClusterDb,
    group: &'a Group,
    now_unix_ms: u64,
) -> impl Iterator<Item = (&'a Group, u64)> {
    let before = group.policy.start_after.iter().filter_map(|name| db.groups.get(name));
    before
        .filter(|before| {
            before.want_online && matches!(before.state, GroupState::Online | GroupState::Partial { .. })
        })
        .map(move |before| (before, now_unix_ms.abs_diff(before.since_unix_ms)))
}

fn running_vms(db: &ClusterDb, group: &Group) -> Vec<String> {
    let vms = db.resources.values().filter(|of| of.group == group.name && of.is_machine());
    vms.filter(|vm| vm.status.state == ResourceState::Online).map(|vm| vm.name.clone()).collect()
}

/// Why the group does not start yet, although the groups before it are online.
pub(super) fn wait_reason(
    db: &ClusterDb,
    reports: &BTreeMap<NodeId, NodeReport>,
    group: &Group,
    now_unix_ms: u64,
) -> Option<String> {
    let policy = &group.policy;
    online_before(db, group, now_unix_ms).find_map(|(before, age_ms)| {
        let name = &before.name;
        if age_ms < policy.start_after_delay_ms {
            return Some(format!(
                "it starts {} s after group {name}",
                policy.start_after_delay_ms.div_ceil(1000)
            ));
        }
        let ready = before.owner.and_then(|owner| reports.get(&owner)?.ready_groups.get(name));
        let waits = age_ms < policy.start_after_agent_ms
            && ready != Some(&before.generation)
            && !running_vms(db, before).is_empty();
        waits.then(|| {
            format!(
                "it waits up to {} s for the guest agents of group {name}",
                policy.start_after_agent_ms.div_ceil(1000)
            )
        })
    })
}

/// The groups of `me` whose guest agents another group waits for, each with its generation and its VMs.
#[must_use]
pub fn awaited_agents(db: &ClusterDb, me: NodeId, now_unix_ms: u64) -> BTreeMap<String, (u64, Vec<String>)> {
    let waiting = db.groups.values().filter(|group| {
        group.policy.start_after_agent_ms > 0 && group.want_online && !db.group_owner_stands(group)
    });
    waiting
        .flat_map(|group| {
            online_before(db, group, now_unix_ms)
                .filter(|(_, age_ms)| *age_ms < group.policy.start_after_agent_ms)
        })
        .filter(|(before, _)| before.owner == Some(me))
        .map(|(before, _)| (before.name.clone(), (before.generation, running_vms(db, before))))
        .collect()
}
