//! Live migrations, as in csvd's `migrate.rs` and `incoming.rs`. The memory itself moves when the handover is committed.

use crate::event::Ctx;
use csv_cluster::db::{ClusterDb, Command, Group, GroupState, MoveKind, Node, ResourceState};
use csv_types::NodeId;
use std::collections::BTreeMap;

const TRANSFER_MS: (u64, u64) = (200, 4_000);

#[derive(Debug, Default)]
pub(super) struct Migrations {
    /// By group: when its move was ordered, and when its transfer ends.
    outgoing: BTreeMap<String, (u64, u64)>,
    /// By group: the generation under which its guest has arrived.
    arrived: BTreeMap<String, u64>,
}

impl Migrations {
    /// Returns false if the group does not leave by a live migration.
    pub(super) fn begin(&mut self, ctx: &mut Ctx<'_>, db: &ClusterDb, group: &Group) -> bool {
        let mut resources = db.resources.values().filter(|of| of.group == group.name);
        let is_live = matches!(group.state, GroupState::Releasing { to: Some(_), how: MoveKind::Live, .. })
            && resources.all(|of| of.is_machine() && of.status.state == ResourceState::Online);
        if is_live
            && self.outgoing.get(&group.name).is_none_or(|(ordered, _)| *ordered != group.since_unix_ms)
        {
            let end_ms = ctx.mono_ms() + ctx.rng.range(TRANSFER_MS.0, TRANSFER_MS.1);
            self.outgoing.insert(group.name.clone(), (group.since_unix_ms, end_ms));
        }
        is_live
    }

    /// What the source has to propose.
    pub(super) fn step(&self, db: &ClusterDb, group: &Group, now_ms: u64) -> Option<Command> {
        let (_, end_ms) =
            self.outgoing.get(&group.name).filter(|(ordered, _)| *ordered == group.since_unix_ms)?;
        let GroupState::Releasing { to: Some(to), .. } = group.state else { return None };
        let (name, generation, node) = (group.name.clone(), group.generation, group.owner?);
        if !db.nodes.get(&to).is_some_and(Node::receives_guests) {
            return Some(Command::GroupReleaseCancelled {
                name,
                generation,
                node,
                reason: "its target is gone".into(),
            });
        }
        (now_ms >= *end_ms).then_some(Command::GroupMigrated { name, generation, node })
    }

    pub(super) fn receive(&mut self, group: &str, generation: u64) {
        self.arrived.insert(group.to_owned(), generation);
    }

    pub(super) fn adopt(&mut self, group: &str, generation: u64) {
        self.arrived.retain(|name, arrived| name != group || *arrived > generation);
    }

    pub(super) fn awaits(&self, resource: &str) -> bool {
        resource.strip_prefix("the-").is_some_and(|group| self.arrived.contains_key(group))
    }

    pub(super) fn has_arrivals(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Returns the groups whose arrived guests have become leftovers.
    pub(super) fn forget_stale(&mut self, db: &ClusterDb, me: NodeId, is_finishing: bool) -> Vec<String> {
        let is_stale = |(name, generation): &(String, u64)| {
            let is_gone = |group: &Group| {
                group.generation > *generation || group.generation == *generation && group.owner != Some(me)
            };
            is_finishing || db.groups.get(name).is_none_or(is_gone)
        };
        let stale: BTreeMap<String, u64>;
        (stale, self.arrived) = std::mem::take(&mut self.arrived).into_iter().partition(is_stale);
        stale.into_keys().collect()
    }

    /// The groups that were handed over to an earlier incarnation.
    pub(super) fn stranded(&self, db: &ClusterDb, incarnation: u64) -> Vec<(String, u64)> {
        let is_stranded = |(name, generation): &(String, u64)| {
            db.groups.get(name).is_some_and(|group| {
                group.generation == *generation
                    && (group.incarnation != incarnation || !db.group_owner_stands(group))
            })
        };
        self.arrived.clone().into_iter().filter(is_stranded).collect()
    }
}
