//! The order in which the groups of stopping nodes go offline: the reverse of their start order.
//!
//! A group waits for those that start after it. Apart from that, VMs go before services, lower priorities first, and the
//! console's address last. A group that has to wait for a later one takes that one's rank, so no two groups wait for each other.

use crate::db::{CONSOLE_GROUP, ClusterDb, Group};
use std::collections::{BTreeMap, BTreeSet};

/// Whether the group is the console's, whether it has no VM, and its priority. The lowest stops first.
type Rank = (bool, bool, u32);

/// The order for one state of the database.
#[derive(Debug, Default)]
pub struct StopOrder<'a> {
    ranks: BTreeMap<&'a str, Rank>,
    /// The lowest rank that still runs on a stopping node.
    first: Option<Rank>,
    /// The groups that one of those starts after, directly or not.
    needed: BTreeSet<&'a str>,
}

impl<'a> StopOrder<'a> {
    #[must_use]
    pub fn of(db: &'a ClusterDb) -> StopOrder<'a> {
        let with_vm: BTreeSet<&String> =
            db.resources.values().filter(|of| of.is_machine()).map(|vm| &vm.group).collect();
        let is_left = |group: &&Group| {
            let owner = group.owner.and_then(|owner| db.nodes.get(&owner));
            db.group_owner_stands(group) && owner.is_some_and(|owner| owner.leaving && owner.is_working())
        };
        let left: Vec<&Group> = db.groups.values().filter(is_left).collect();
        let mut order = StopOrder::default();
        for group in &left {
            let rank = (group.name == CONSOLE_GROUP, !with_vm.contains(&group.name), group.policy.priority);
            let earlier = started_before(db, group);
            for name in earlier.iter().copied().chain([group.name.as_str()]) {
                let known = order.ranks.entry(name).or_insert(rank);
                *known = rank.max(*known);
            }
            order.needed.extend(earlier);
        }
        order.first = left.iter().filter_map(|group| order.ranks.get(group.name.as_str())).min().copied();
        order
    }

    /// Whether it is the group's turn.
    #[must_use]
    pub fn may_stop(&self, group: &Group) -> bool {
        let name = group.name.as_str();
        !self.needed.contains(name) && self.ranks.get(name).is_none_or(|rank| Some(*rank) <= self.first)
    }
}

fn started_before<'a>(db: &'a ClusterDb, group: &'a Group) -> BTreeSet<&'a str> {
    let (mut found, mut next) = (BTreeSet::new(), vec![group]);
    while let Some(group) = next.pop() {
        let new = group.policy.start_after.iter().filter(|name| found.insert(name.as_str()));
        next.extend(new.filter_map(|name| db.groups.get(name)));
    }
    found
}
