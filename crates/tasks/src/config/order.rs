//! The start order of VMs that move between sites one by one. An entry for a VM that is not here is kept aside until that arrives.

use super::edits;
use super::site_records::VmRecord;
use crate::node::names;
use crate::{Backend, Result};
use csv_api_client::model::RosterVm;
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Command, Resource};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The names of the VMs that one starts after, and that its group's policy does not have.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Unmet(pub BTreeSet<String>);

impl VmRecord for Unmet {
    const TABLE: Table<Self> = Table::new("site-order.");
}

impl Unmet {
    #[must_use]
    pub fn replacing(&self, vm: Uuid) -> Command {
        if self.0.is_empty() { Unmet::removed(vm) } else { self.stored(vm) }
    }
}

/// The commands that put one entry back into a policy. One that the database would refuse, as for a cycle, stays aside.
fn restoring(db: &ClusterDb) -> Option<Vec<Command>> {
    let entries =
        Unmet::all(db).into_iter().flat_map(|(id, unmet)| unmet.0.into_iter().map(move |name| (id, name)));
    entries.into_iter().find_map(|(id, name): (Uuid, String)| {
        let earlier = &db.resources.get(&name).filter(|other| other.is_machine())?.group;
        let (group, mut unmet) = (db.groups.get(&db.vm_by_id(id)?.group)?, Unmet::of(db, id)?);
        let mut policy = group.policy.clone();
        policy.start_after.extend(
            (*earlier != group.name && !policy.start_after.contains(earlier)).then(|| earlier.clone()),
        );
        unmet.0.remove(&name);
        let commands = vec![Command::GroupPolicy { name: group.name.clone(), policy }, unmet.replacing(id)];
        edits::rehearse(db, &commands).ok().map(|()| commands)
    })
}

/// Makes each VM start after those that are here now.
pub(crate) fn restore(node: &dyn Backend) -> Result<()> {
    while super::edits::apply(node, |db| Ok(restoring(db).unwrap_or_default()))? {}
    Ok(())
}

/// The commands that put the entries for a VM aside, so that it can be removed after its move.
#[must_use]
pub fn leaving(db: &ClusterDb, vm: &Resource) -> Vec<Command> {
    let waits = |other: &&Resource| {
        db.groups.get(&other.group).is_some_and(|group| group.policy.start_after.contains(&vm.group))
    };
    let aside = names::machines(db).filter(waits).map(|other| {
        let mut unmet = Unmet::of(db, db.vm_id(other)).unwrap_or_default();
        unmet.0.insert(vm.name.clone());
        unmet.stored(db.vm_id(other))
    });
    aside.chain(edits::leaving_start_order(db, vm)).collect()
}

/// Each comes after those that it waits for, and otherwise the higher priority comes first. `policy` returns a VM's name, its priority
/// and those that it waits for.
pub fn in_start_order<T>(mut waiting: Vec<T>, policy: impl Fn(&T) -> (&String, u32, &[String])) -> Vec<T> {
    waiting.sort_by_key(|of| Reverse(policy(of).1));
    let (mut ordered, mut left) =
        (Vec::new(), BTreeSet::from_iter(waiting.iter().map(|of| policy(of).0.clone())));
    while !waiting.is_empty() {
        let is_ready = |of: &T| !policy(of).2.iter().any(|other| left.contains(other));
        // Records of different clusters can form a cycle.
        let next = waiting.remove(waiting.iter().position(is_ready).unwrap_or(0));
        left.remove(policy(&next).0);
        ordered.push(next);
    }
    ordered
}

/// The VMs that move together: those that run and are connected by their start order. Each chain is in that order, and the one with
/// the highest priority comes first.
#[must_use]
pub fn chains(vms: Vec<RosterVm>) -> Vec<Vec<RosterVm>> {
    let vms = in_start_order(vms, |vm| (&vm.name, vm.priority, &vm.start_after));
    let running =
        BTreeMap::from_iter(vms.iter().zip(0..).filter(|(vm, _)| vm.online).map(|(vm, at)| (&vm.name, at)));
    let mut chain_of = Vec::from_iter(0..vms.len());
    for (at, vm) in vms.iter().enumerate().filter(|(_, vm)| vm.online) {
        for earlier in vm.start_after.iter().filter_map(|name| running.get(name).copied()) {
            let [from, to]: [usize; 2] = [at, earlier].map(|at| chain_of[at]);
            chain_of.iter_mut().filter(|chain| **chain == from).for_each(|chain| *chain = to);
        }
    }
    let mut chains = BTreeMap::<usize, Vec<RosterVm>>::new();
    vms.iter().zip(chain_of).for_each(|(vm, chain)| chains.entry(chain).or_default().push(vm.clone()));
    let mut chains = Vec::from_iter(chains.into_values());
    chains.sort_by_key(|chain| Reverse(chain.iter().map(|vm| vm.priority).max()));
    chains
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    #[test]
    fn only_running_vms_with_a_start_order_move_together() {
        let vm = |name: &str, online, priority, after: &[&str]| RosterVm {
            name: name.into(),
            online,
            priority,
            start_after: after.iter().map(ToString::to_string).collect(),
            ..RosterVm::default()
        };
        let all = vec![
            vm("web", true, 9, &["db", "dns", "elsewhere"]),
            vm("alone", true, 5, &["off"]),
            vm("db", true, 2, &[]),
            vm("dns", true, 1, &[]),
            vm("off", false, 3, &["db"]),
        ];
        let names = |chain: Vec<RosterVm>| Vec::from_iter(chain.into_iter().map(|vm| vm.name)).join(" ");
        assert_eq!(Vec::from_iter(chains(all).into_iter().map(names)), ["db dns web", "alone", "off"]);
    }

    #[test]
    fn an_entry_survives_the_absence_of_its_vm_and_makes_no_cycle() {
        let mut bed = Bed::nodes(1);
        ["db", "web"].into_iter().for_each(|name| bed.machine(name, 1));
        let [db, web] = ["db", "web"].map(|name| bed.db.vm_id(&bed.db.resources[name]));
        let settle = |bed: &mut Bed| {
            while let Some(commands) = restoring(&bed.db) {
                commands.into_iter().for_each(|command| _ = bed.ok(command));
            }
            ["db", "web"].map(|name| bed.db.groups[name].policy.start_after.join(" "))
        };
        bed.ok(Unmet(["db".into(), "absent".into()].into()).stored(web));
        assert_eq!(
            (settle(&mut bed), Unmet::of(&bed.db, web).unwrap().0.len()),
            (["", "db"].map(String::from), 1)
        );
        leaving(&bed.db, &bed.db.resources["db"]).into_iter().for_each(|command| _ = bed.ok(command));
        assert!(bed.db.groups["web"].policy.start_after.is_empty());
        assert_eq!(settle(&mut bed), ["", "db"]);
        bed.ok(Unmet(["web".into()].into()).stored(db));
        assert_eq!(settle(&mut bed), ["", "db"]);
    }
}
