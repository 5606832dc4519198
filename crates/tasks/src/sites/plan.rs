//! Decides what a site failover does with each VM, and in which order.

use super::custody::site_failovers;
use super::map;
use super::records::{Origin, VmRecord};
use super::roster::{self, Record};
use crate::snapshots::replica_set::{ReplicaSet, place_of};
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::Filter;
use crate::{Backend, Result, names};
use csv_api_client::model::{FailoverAction, FailoverStep, RosterVm};
use csv_cluster::db::{ClusterDb, GroupPolicy};
use csv_cluster::groups::site_watch::RENEW_EVERY_MS;
use csv_vm::references::References;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// A site that has not reported for this long is down, or cannot reach this one. If it was down, its watch has lapsed by then.
const SILENCE_MS: u64 = 2 * RENEW_EVERY_MS + 2000;

/// A VM that this cluster has replicas or a record of.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub name: String,
    /// The complete ones, oldest first.
    pub replicas: Vec<ReplicaSet>,
    /// From the cluster that sent the last replica.
    record: Option<Record>,
}

/// Whether VMs may still run at their site.
#[derive(Debug, PartialEq, Eq)]
pub enum Liveness {
    /// None is to run there, or that site has been silent.
    Gone,
    /// Its next report is not overdue yet.
    Unknown,
    /// It has reported since, and these are to run there.
    Running(Vec<String>),
}

impl Candidate {
    #[must_use]
    pub fn reported(&self) -> Option<&RosterVm> {
        self.record.as_ref().map(|record| &record.vm)
    }

    /// As if it had not failed over yet. A VM that its site has never reported is started.
    #[must_use]
    pub fn reported_action(&self) -> FailoverAction {
        let is_template =
            self.replicas.last().and_then(ReplicaSet::vm).is_some_and(crate::templates::is_template);
        match &self.record {
            _ if self.replicas.is_empty() => FailoverAction::NoReplica,
            Some(Record { removed_unix_ms: Some(_), .. }) => FailoverAction::Removed,
            Some(Record { vm, .. }) if !vm.online || vm.priority == 0 => FailoverAction::Create,
            _ if is_template => FailoverAction::Create,
            Some(_) | None => FailoverAction::Start,
        }
    }

    #[must_use]
    pub fn action(&self, db: &ClusterDb) -> FailoverAction {
        let newest =
            self.replicas.last().and_then(ReplicaSet::vm).and_then(|vm| Some((vm.id?, vm.site_failovers)));
        let is_present =
            newest.is_some_and(|(id, count)| db.vm_by_id(id).is_some() && count <= site_failovers(db, id));
        if is_present { FailoverAction::Present } else { self.reported_action() }
    }

    #[must_use]
    pub fn start_after(&self) -> &[String] {
        self.reported().map_or(&[], |vm| &vm.start_after)
    }

    /// The bridges that a built-in VM needs here.
    #[must_use]
    pub fn bridges(&self, db: &ClusterDb) -> BTreeSet<String> {
        let vm = self.replicas.last().and_then(ReplicaSet::vm).filter(|vm| vm.kind == names::MACHINE);
        let cards = vm.map(|vm| References::of_properties(&vm.properties).bridges).unwrap_or_default();
        map::bridges(&map::of(db), &cards).into_values().collect()
    }

    #[must_use]
    pub fn view(&self, db: &ClusterDb) -> FailoverStep {
        let newest = self.replicas.last();
        let volumes = newest
            .iter()
            .flat_map(|set| &set.parts)
            .filter_map(|part| Some(db.volumes.get(&part.volume)?.directory()));
        FailoverStep {
            vm: self.name.clone(),
            action: self.action(db),
            replica: newest.map(|set| set.label().name.clone()),
            replica_unix_ms: newest.map(|set| set.label().created_unix_ms),
            priority: self.reported().map(|vm| vm.priority),
            start_after: self.start_after().to_vec(),
            reported_unix_ms: self.record.as_ref().and_then(|of| roster::reported_unix_ms(db, of.cluster)),
            volumes: BTreeSet::from_iter(volumes).into_iter().cloned().collect(),
            bridges: self.bridges(db).into_iter().collect(),
        }
    }
}

/// `asked` is the database at the time of the request, and `db` the present one.
#[must_use]
pub fn liveness(
    chosen: &[Candidate],
    (asked, db): (&ClusterDb, &ClusterDb),
    waited_ms: u64,
    now_unix_ms: u64,
) -> Liveness {
    let current =
        chosen.iter().filter_map(|of| Record::of(db, of.record.as_ref()?.cluster, of.record.as_ref()?.id));
    let online =
        Vec::from_iter(current.filter(|record| record.vm.online && record.removed_unix_ms.is_none()));
    let reported = |db, record: &Record| roster::reported_unix_ms(db, record.cluster);
    let renewed = online.iter().filter(|record| reported(db, record) != reported(asked, record));
    let running = Vec::from_iter(renewed.map(|record| record.vm.name.clone()));
    let is_recent = |record: &Record| {
        reported(db, record).is_some_and(|at| now_unix_ms.saturating_sub(at).max(waited_ms) < SILENCE_MS)
    };
    match (running.is_empty(), online.iter().any(is_recent)) {
        (false, _) => Liveness::Running(running),
        (true, true) => Liveness::Unknown,
        (true, false) => Liveness::Gone,
    }
}

/// The replicas of VMs on all volumes that are online, and the last state of those that have failed back.
pub fn replicas(node: &dyn Backend, db: &ClusterDb, needed: Option<&str>) -> Result<Vec<Part>> {
    let (filter, needed) =
        (Filter { with_check: true, ..Filter::default() }, Vec::from_iter(needed.map(str::to_owned)));
    let mut inventory = Inventory::query(node, db, |_| true, filter, &needed);
    inventory.check_listed(&needed)?;
    inventory.check_online_listed(db, |_| needed.is_empty())?;
    let is_last_state = |part: &Part| {
        let sent = part.label().vm.as_ref().and_then(|vm| Origin::of(db, vm.id?)?.sent);
        place_of(part.label()).is_some_and(|place| Some(place.set) == sent)
    };
    inventory
        .parts
        .retain(|part| part.label().vm.is_some() && (part.label().is_received || is_last_state(part)));
    Ok(inventory.parts)
}

/// Returns the VMs in start order. With `volume`, those whose replicas are all elsewhere are left out.
#[must_use]
pub fn candidates(replicas: Vec<Part>, records: Vec<Record>, volume: Option<&str>) -> Vec<Candidate> {
    let mut by_id = BTreeMap::<(Option<Uuid>, String), Vec<Part>>::new();
    for part in replicas {
        let is_usable =
            |vm: &&csv_types::snapshot::VmLabel| vm.part.as_ref().is_none_or(|place| !place.is_mixed);
        let Some(vm) = part.label().vm.as_ref().filter(is_usable) else { continue };
        by_id
            .entry((vm.id, if vm.id.is_some() { String::new() } else { vm.name.clone() }))
            .or_default()
            .push(part);
    }
    let complete =
        |parts: Vec<Part>| Vec::from_iter(ReplicaSet::all(parts).into_iter().filter(ReplicaSet::is_complete));
    let mut series = Vec::from_iter(by_id.into_values().map(complete));
    let covered = BTreeSet::from_iter(series.iter().filter_map(|sets| sets.last()?.vm()?.id));
    let has_none = |record: &&Record| record.removed_unix_ms.is_none() && !covered.contains(&record.id);
    let lacking = Vec::from_iter(records.iter().filter(has_none).map(|record| Candidate {
        name: record.vm.name.clone(),
        replicas: Vec::new(),
        record: Some(record.clone()),
    }));
    let mut records =
        BTreeMap::from_iter(records.into_iter().map(|record| ((record.cluster, record.id), record)));
    for (sets, volume) in series.iter_mut().filter_map(|sets| Some((sets, volume?))) {
        sets.retain(|set| set.on(volume).is_some());
        // A copy of the same files elsewhere is not used.
        sets.iter_mut().for_each(|set| set.parts.sort_by_key(|part| part.volume != volume));
    }
    // A VM has the name of its newest replica. Of namesakes, the one that has arrived last has replaced the others.
    series.sort_by_key(|sets| {
        sets.last().map(|set| (set.label().arrival.filter(|_| volume.is_some()), set.label().created_unix_ms))
    });
    let named = BTreeMap::from_iter(series.into_iter().filter_map(|replicas| {
        let name = replicas.last()?.vm()?.name.clone();
        let received = replicas.iter().rfind(|set| set.label().is_received).and_then(ReplicaSet::vm);
        let record = received.and_then(|vm| records.remove(&vm.cluster.zip(vm.id)?));
        Some((name.clone(), Candidate { name, replicas, record }))
    }));
    let default = GroupPolicy::default().priority;
    let all = named.into_values().chain(lacking).collect();
    in_start_order(all, |of| (&of.name, of.reported().map_or(default, |vm| vm.priority), of.start_after()))
}

/// Gives the `chosen` VMs their `present` replicas. What their site had reported when they were chosen still applies.
pub fn take_replicas(chosen: &mut [Candidate], present: Vec<Candidate>) {
    let id = |of: &Candidate| of.replicas.last()?.vm()?.id;
    let mut present = BTreeMap::from_iter(present.into_iter().filter_map(|of| Some((id(&of)?, of.replicas))));
    for vm in chosen {
        if let Some(replicas) = id(vm).and_then(|id| present.remove(&id)) {
            vm.replicas = replicas;
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::sets::tests::part;
    use FailoverAction::{Create, NoReplica, Removed, Start};
    use csv_types::snapshot::VmLabel;

    const CLUSTER: Uuid = Uuid::from_u128(100);

    fn replica(id: u128, name: &str) -> Part {
        let (mut part, id) = (part("V", name, 1), Some(Uuid::from_u128(id)));
        part.snapshot.label.is_received = true;
        part.snapshot.label.vm =
            Some(VmLabel { name: name.into(), id, cluster: Some(CLUSTER), ..VmLabel::default() });
        part
    }

    fn record(id: u128, name: &str, online: bool, priority: u32, after: &[&str]) -> Record {
        let start_after = after.iter().map(|name| (*name).to_owned()).collect();
        let vm = RosterVm { name: name.into(), online, priority, start_after, ..RosterVm::default() };
        Record { cluster: CLUSTER, id: Uuid::from_u128(id), vm, removed_unix_ms: None }
    }

    #[test]
    fn only_what_ran_is_started_and_in_its_order() {
        let names = ["web", "db", "template", "retired", "manual", "by-hand", "foreign"];
        let received = (1..).zip(names).map(|(id, name)| replica(id, name)).collect();
        let records = vec![
            record(1, "web", true, 3000, &["db"]),
            record(2, "db", true, 1000, &[]),
            record(3, "template", false, 2500, &[]),
            Record { removed_unix_ms: Some(1), ..record(4, "retired", true, 2400, &[]) },
            record(5, "manual", true, 0, &[]),
            Record { cluster: Uuid::nil(), ..record(7, "foreign", false, 9000, &[]) },
            record(8, "new", true, 2300, &[]),
            Record { removed_unix_ms: Some(1), ..record(9, "gone", true, 2000, &[]) },
        ];
        let plan = candidates(received, records, Some("V"));
        assert_eq!(
            Vec::from_iter(plan.iter().map(|of| (of.name.as_str(), of.reported_action()))),
            [
                ("template", Create),
                ("retired", Removed),
                ("new", NoReplica),
                ("by-hand", Start),
                ("foreign", Start),
                ("db", Start),
                ("web", Start),
                ("manual", Create)
            ]
        );
    }

    #[test]
    fn a_site_counts_as_gone_only_when_its_report_is_overdue() {
        let mut bed = csv_node_tools::testbed::Bed::nodes(1);
        let mut report = |online, now_unix_ms| {
            let vm = RosterVm { id: Uuid::from_u128(1).to_string(), ..record(1, "a", online, 1, &[]).vm };
            let roster = csv_api_client::model::SiteRoster {
                name: "a".into(),
                cluster: CLUSTER.to_string(),
                vms: vec![vm],
            };
            roster::accept(&bed.db, roster, now_unix_ms, |_| true)
                .unwrap()
                .into_iter()
                .for_each(|command| _ = bed.ok(command));
            bed.db.clone()
        };
        let (asked, alive, stopped) = (report(true, 1000), report(true, 2000), report(false, 3000));
        let chosen = candidates(vec![replica(1, "a")], Record::all(&asked), None);
        let found = |db, waited_ms, now_unix_ms| liveness(&chosen, (&asked, db), waited_ms, now_unix_ms);
        assert_eq!(
            [found(&asked, 0, 999 + SILENCE_MS), found(&asked, 0, 1000 + SILENCE_MS)],
            [Liveness::Unknown, Liveness::Gone]
        );
        assert_eq!(found(&asked, SILENCE_MS, 0), Liveness::Gone, "the clock was set back");
        assert_eq!(
            [found(&alive, 0, 2000), found(&stopped, 0, 3000)],
            [Liveness::Running(vec!["a".into()]), Liveness::Gone]
        );
    }

    #[test]
    fn a_replica_that_arrives_later_is_used_but_not_that_of_a_namesake() {
        let newer = |id, name| {
            let mut part = replica(id, name);
            part.snapshot.label.name = "newer".into();
            part
        };
        let mut chosen =
            candidates(vec![replica(1, "a"), replica(2, "b")], vec![record(1, "a", true, 9000, &[])], None);
        take_replicas(
            &mut chosen,
            candidates(vec![newer(1, "a"), newer(3, "b")], vec![record(1, "a", false, 1, &[])], None),
        );
        let found = chosen.iter().map(|of| (of.replicas[0].label().name.as_str(), of.reported_action()));
        assert_eq!(Vec::from_iter(found), [("newer", Start), ("b", Start)]);
    }

    #[test]
    fn a_cycle_loses_no_vm() {
        let records = vec![record(1, "a", true, 1, &["b"]), record(2, "b", true, 2, &["a"])];
        let plan = candidates(vec![replica(1, "a"), replica(2, "b")], records, None);
        assert_eq!(Vec::from_iter(plan.iter().map(|of| of.name.as_str())), ["b", "a"]);
    }
}
