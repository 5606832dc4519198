//! Which VMs would stay down after the loss of a node.

use super::candidates::{Blocked, Planner, Unfit};
use super::manager::GroupView;
use crate::db::{ClusterDb, Group, Node};
use csv_types::NodeId;
use std::cmp::Reverse;

/// Places the groups of `lost` as a failover would, and returns the VMs that memory, anti-affinity or what they need of a host keeps
/// off all other nodes.
#[must_use]
pub fn stranded_vms(db: &ClusterDb, view: &GroupView, lost: NodeId) -> Vec<String> {
    let fails_over =
        |group: &&Group| group.want_online && group.policy.priority > 0 && group.home() == Some(lost);
    let mut groups: Vec<&Group> = db.groups.values().filter(fails_over).collect();
    groups.sort_by_key(|group| Reverse(group.policy.priority));
    let (mut planner, mut stranded) = (Planner::new(db, view), Vec::new());
    for group in groups {
        let is_full = |node: &Node| {
            node.id != lost
                && matches!(
                    planner.fit(group, node),
                    Err(Unfit::Memory { .. } | Unfit::Together { .. } | Unfit::Host { .. })
                )
        };
        match planner.best(group, Some(lost)) {
            Ok(best) => planner.assign(group, best.node(), String::new()),
            Err(Blocked::NoNode(_)) if db.nodes.values().any(is_full) => {
                let vms =
                    planner.resources(&group.name).iter().filter(|of| of.is_machine() && of.want_online);
                stranded.extend(vms.map(|vm| vm.name.clone()));
            }
            Err(Blocked::NoNode(_) | Blocked::Wait) => {}
        }
    }
    stranded
}
