//! Decides what a site failover does with each VM, and in which order. Nothing here does I/O.

use super::roster::{self, Record};
use super::sets::Part;
use csv_api_client::model::{FailoverAction, FailoverStep, RosterVm};
use csv_cluster::db::{ClusterDb, GroupPolicy};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// A VM that a volume has replicas or a record of.
#[derive(Debug)]
pub struct Candidate {
    pub name: String,
    /// In the order of their arrival.
    pub replicas: Vec<Part>,
    /// From the cluster that sent the last replica.
    record: Option<Record>,
}

impl Candidate {
    #[must_use]
    pub fn reported(&self) -> Option<&RosterVm> {
        self.record.as_ref().map(|record| &record.vm)
    }

    /// A VM that its site has never reported is started.
    #[must_use]
    pub fn action(&self) -> FailoverAction {
        match &self.record {
            _ if self.replicas.is_empty() => FailoverAction::NoReplica,
            Some(Record { removed_unix_ms: Some(_), .. }) => FailoverAction::Removed,
            Some(Record { vm, .. }) if !vm.online || vm.priority == 0 => FailoverAction::Create,
            Some(_) | None => FailoverAction::Start,
        }
    }

    #[must_use]
    pub fn start_after(&self) -> &[String] {
        self.reported().map_or(&[], |vm| &vm.start_after)
    }

    #[must_use]
    pub fn view(&self, db: &ClusterDb) -> FailoverStep {
        let newest = self.replicas.last().map(Part::label);
        FailoverStep {
            vm: self.name.clone(),
            action: self.action(),
            replica: newest.map(|label| label.name.clone()),
            replica_unix_ms: newest.map(|label| label.created_unix_ms),
            priority: self.reported().map(|vm| vm.priority),
            start_after: self.start_after().to_vec(),
            reported_unix_ms: self
                .record
                .as_ref()
                .and_then(|of| roster::reported_unix_ms(db, &of.volume, of.cluster)),
        }
    }
}

/// Returns the VMs in start order. `received` are in the order of their arrival.
#[must_use]
pub fn candidates(received: Vec<Part>, records: Vec<Record>) -> Vec<Candidate> {
    let mut by_id = BTreeMap::<(Option<Uuid>, String), Vec<Part>>::new();
    for part in received {
        let Some(vm) = &part.label().vm else { continue };
        by_id
            .entry((vm.id, if vm.id.is_some() { String::new() } else { vm.name.clone() }))
            .or_default()
            .push(part);
    }
    let has_none = |record: &&Record| {
        record.removed_unix_ms.is_none() && !by_id.contains_key(&(Some(record.id), String::new()))
    };
    let lacking = Vec::from_iter(records.iter().filter(has_none).map(|record| Candidate {
        name: record.vm.name.clone(),
        replicas: Vec::new(),
        record: Some(record.clone()),
    }));
    let mut records =
        BTreeMap::from_iter(records.into_iter().map(|record| ((record.cluster, record.id), record)));
    // A VM has the name of its newest replica. Of namesakes, the one that has arrived last has replaced the others.
    let mut series = Vec::from_iter(by_id.into_values());
    series.sort_by_key(|parts| parts.last().and_then(|part| part.label().arrival));
    let named = BTreeMap::from_iter(series.into_iter().filter_map(|replicas| {
        let vm = replicas.last()?.label().vm.as_ref()?;
        let (name, record) = (vm.name.clone(), vm.cluster.zip(vm.id).and_then(|key| records.remove(&key)));
        Some((name.clone(), Candidate { name, replicas, record }))
    }));
    in_start_order(named.into_values().chain(lacking).collect())
}

/// Each comes after those that it waits for, and otherwise the higher priority comes first.
fn in_start_order(mut waiting: Vec<Candidate>) -> Vec<Candidate> {
    let default = GroupPolicy::default().priority;
    waiting.sort_by_key(|of| Reverse(of.reported().map_or(default, |vm| vm.priority)));
    let (mut ordered, mut left) = (Vec::new(), BTreeSet::from_iter(waiting.iter().map(|of| of.name.clone())));
    while !waiting.is_empty() {
        let is_ready = |of: &Candidate| !of.start_after().iter().any(|other| left.contains(other));
        // Records of different clusters can form a cycle.
        let next = waiting.remove(waiting.iter().position(is_ready).unwrap_or(0));
        left.remove(&next.name);
        ordered.push(next);
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::super::sets::tests::part;
    use super::*;
    use FailoverAction::{Create, NoReplica, Removed, Start};
    use csv_types::snapshot::VmLabel;

    const CLUSTER: Uuid = Uuid::from_u128(100);

    fn replica(id: u128, name: &str) -> Part {
        let (mut part, id) = (part("V", name, 1), Some(Uuid::from_u128(id)));
        part.snapshot.label.vm =
            Some(VmLabel { name: name.into(), id, cluster: Some(CLUSTER), ..VmLabel::default() });
        part
    }

    fn record(id: u128, name: &str, online: bool, priority: u32, after: &[&str]) -> Record {
        let start_after = after.iter().map(|name| (*name).to_owned()).collect();
        let vm = RosterVm { name: name.into(), online, priority, start_after, ..RosterVm::default() };
        Record { cluster: CLUSTER, id: Uuid::from_u128(id), volume: "V".into(), vm, removed_unix_ms: None }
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
        let plan = candidates(received, records);
        assert_eq!(
            Vec::from_iter(plan.iter().map(|of| (of.name.as_str(), of.action()))),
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
    fn a_cycle_loses_no_vm() {
        let records = vec![record(1, "a", true, 1, &["b"]), record(2, "b", true, 2, &["a"])];
        let plan = candidates(vec![replica(1, "a"), replica(2, "b")], records);
        assert_eq!(Vec::from_iter(plan.iter().map(|of| of.name.as_str())), ["b", "a"]);
    }
}
