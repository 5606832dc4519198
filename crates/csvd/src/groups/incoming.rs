//! Groups that are migrating to this node: their resources are open and their VMs wait, before this node owns them.
//!
//! An entry lasts while the database has the group on its way here, or here under the next generation. After a cancelled migration, its
//! resources are stopped as leftovers.

use super::driver::Driver;
use super::{Caller, GroupCall, Reply};
use csv_cluster::db::{ClusterDb, GroupState, MoveKind, Resource, ResourceState};
use csv_cluster::groups::local::{Input, Outcome};
use csv_resource_host::protocol::{self, Entry};
use csv_types::NodeId;
use csv_vm::verb::Verb;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// For a guest that was sent to arrive completely.
const ARRIVE_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct Incoming {
    pub(super) generation: u64,
    /// Those that no group here manages yet.
    pub(super) resources: BTreeSet<String>,
    /// The VMs whose guests stay paused.
    paused: BTreeSet<String>,
}

/// The stages of resuming a VM that has arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Open {
        paused: bool,
    },
    /// `found` is why the adoption did not find it online.
    Arrive {
        found: Option<String>,
    },
    Online,
}

/// Whether this generation of the group is being released to that node.
pub(super) fn comes(db: &ClusterDb, group: &str, generation: u64, to: NodeId) -> bool {
    db.groups.get(group).is_some_and(|group| {
        let releasing = matches!(&group.state, GroupState::Releasing { to: Some(node), .. } if *node == to);
        group.generation == generation && releasing
    })
}

fn has_come(db: &ClusterDb, group: &str, generation: u64, to: NodeId) -> bool {
    db.groups.get(group).is_some_and(|group| group.generation == generation + 1 && group.owner == Some(to))
}

impl Driver {
    pub(super) fn expect(&mut self, group: String, generation: u64, paused: Option<String>, reply: Reply) {
        let resources: Option<BTreeSet<String>> = {
            let db = self.node.db.read();
            let names = db.resources.values().filter(|of| of.group == group).map(|of| of.name.clone());
            comes(&db, &group, generation, self.node.me()).then(|| names.collect())
        };
        let answer = match resources {
            None => Err(format!("group {group} is not moving to this node")),
            Some(_) if self.driven.contains_key(&group) => {
                Err(format!("this node is still stopping its previous instance of group {group}"))
            }
            Some(resources) => {
                for resource in &resources {
                    self.leftovers.spare(resource);
                }
                let incoming = self.incoming.entry(group).or_default();
                if incoming.generation != generation {
                    *incoming = Incoming { generation, ..Incoming::default() };
                }
                incoming.resources.extend(resources);
                incoming.paused.extend(paused);
                Ok(Value::Null)
            }
        };
        let _gone = reply.send(answer);
    }

    /// Whether this node still waits for the group, which it does not own yet.
    pub(super) fn expects(&self, group: &str, generation: u64) -> bool {
        self.has_incoming(group, generation) && comes(&self.node.db.read(), group, generation, self.node.me())
    }

    fn has_incoming(&self, group: &str, generation: u64) -> bool {
        self.incoming.get(group).is_some_and(|incoming| incoming.generation == generation)
    }

    pub(super) fn cancel_expect(&mut self, group: &str, generation: u64) {
        if self.has_incoming(group, generation) {
            self.incoming.remove(group);
        }
    }

    /// Whether the resource waits here for its group. A guest does not run in that state, so it may outlast an outage.
    pub(super) fn is_incoming(&self, resource: &str) -> bool {
        self.incoming.values().any(|incoming| incoming.resources.contains(resource))
    }

    /// The groups that were handed over to an earlier incarnation of this node before it could resume their guests.
    pub(super) fn arrived_groups(&self) -> Vec<(String, u64)> {
        let (db, incarnation) = (self.node.db.read(), self.node.incarnation());
        let waits = |(name, incoming): &(&String, &Incoming)| {
            has_come(&db, name, incoming.generation, self.node.me())
                && db
                    .groups
                    .get(*name)
                    .is_some_and(|group| group.incarnation != incarnation || !db.group_owner_stands(group))
        };
        self.incoming
            .iter()
            .filter(waits)
            .map(|(name, incoming)| (name.clone(), incoming.generation + 1))
            .collect()
    }

    /// Forgets cancelled migrations.
    pub(super) fn check_incoming(&mut self) {
        let me = self.node.me();
        let db = self.node.db.read();
        self.incoming.retain(|group, incoming| {
            let generation = incoming.generation;
            comes(&db, group, generation, me) || has_come(&db, group, generation, me)
        });
    }

    /// Finds the migrations to this node that an earlier csvd has prepared.
    pub(super) fn find_incoming(&mut self) {
        let me = self.node.me();
        let db = self.node.db.read();
        for (name, group) in &db.groups {
            let live = matches!(&group.state, GroupState::Releasing { to: Some(to), how: MoveKind::Live, .. } if *to == me);
            if !live || self.driven.contains_key(name) || self.incoming.contains_key(name) {
                continue;
            }
            let of_group =
                db.resources.values().filter(|of| of.group == *name && self.hosts.is_open(&of.name));
            let resources: BTreeSet<String> = of_group.map(|of| of.name.clone()).collect();
            if !resources.is_empty() {
                let generation = group.generation;
                let incoming = Incoming { generation, resources, ..Incoming::default() };
                self.incoming.insert(name.clone(), incoming);
            }
        }
    }

    /// A VM that the database has online is not online here. Its guest may have arrived, and wait since a restart of csvd or its host.
    pub(super) fn arrived_before(&mut self, local: &GroupCall, resource: &str, found: &str) -> bool {
        let config = self.driven.get(&local.group).and_then(|driven| driven.config.as_ref());
        let was_online = |of: &Resource| of.is_machine() && of.status.state == ResourceState::Online;
        if !config.is_some_and(|config| config.resources.get(resource).is_some_and(was_online)) {
            return false;
        }
        let (verb, arguments) = (Verb::Arrived.name().to_owned(), json!({ "wait_ms": ARRIVE_MS }));
        let caller = Caller::Arrival(local.clone(), Step::Arrive { found: Some(found.to_owned()) });
        self.hosts.call(resource, Entry::control(verb, arguments), caller);
        true
    }

    /// Whether this is a VM whose guest waits to be resumed. It must still be online in the database: after a reassignment, the guest's
    /// memory no longer matches its disks.
    pub(super) fn arrives(&mut self, group: &str, resource: &str) -> Option<Step> {
        let driven = self.driven.get(group);
        let generation = driven.map(|driven| driven.local.generation());
        let machine = driven
            .and_then(|driven| driven.config.as_ref())
            .and_then(|config| config.resources.get(resource))
            .is_some_and(|of| of.is_machine() && of.status.state == ResourceState::Online);
        let incoming = self.incoming.get_mut(group)?;
        let waits = generation == Some(incoming.generation + 1)
            && incoming.resources.remove(resource)
            && self.hosts.is_open(resource);
        let paused = incoming.paused.contains(resource);
        if incoming.resources.is_empty() {
            self.incoming.remove(group);
        }
        (waits && machine).then_some(Step::Open { paused })
    }

    pub(super) fn arrival(
        &mut self,
        local: GroupCall,
        resource: &str,
        step: Step,
        outcome: protocol::Outcome,
    ) {
        let call = local.call;
        let name = resource.to_owned();
        let input = match (step, outcome) {
            (Step::Open { paused }, protocol::Outcome::Done(_)) => {
                let arguments = json!({ "wait_ms": ARRIVE_MS, "paused": paused });
                let verb = Verb::Arrived.name().to_owned();
                let caller = Caller::Arrival(local, Step::Arrive { found: None });
                return self.hosts.call(resource, Entry::control(verb, arguments), caller);
            }
            (Step::Arrive { .. }, protocol::Outcome::Done(_)) => {
                return self.hosts.call(resource, Entry::Online, Caller::Arrival(local, Step::Online));
            }
            (Step::Online, protocol::Outcome::Done(_)) => {
                Input::Found { resource: name, call, online: true, why: String::new() }
            }
            (Step::Open { .. }, protocol::Outcome::Failed { why, retry, elsewhere }) => {
                let outcome = Outcome::Failed { why, retry, elsewhere };
                Input::Answer { resource: name, call, outcome }
            }
            (Step::Arrive { found: Some(why) }, protocol::Outcome::Failed { .. })
            | (Step::Arrive { found: None } | Step::Online, protocol::Outcome::Failed { why, .. }) => {
                Input::Found { resource: name, call, online: false, why }
            }
        };
        self.later(&local, input);
    }
}
