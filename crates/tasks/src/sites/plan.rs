//! Decides what a site failover does with each VM, and in which order.

use super::map;
use super::roster;
use super::roster::Record;
use crate::config::custody::{lost, site_failovers};
use crate::config::order::in_start_order;
use crate::config::site_records::{Handover, VmRecord};
use crate::node::names;
use crate::snapshots::replica_set::{ReplicaSet, place_of};
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::Filter;
use crate::{Backend, Result};
use csv_api_client::model::{
    FailoverAction, FailoverStep, Problem, ProblemKind, Remedy, RosterVm, SiteFailover,
};
use csv_api_client::text::rfc3339;
use csv_cluster::db::{ClusterDb, GroupPolicy};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::groups::site_watch::RENEW_EVERY_MS;
use csv_types::snapshot::VmLabel;
use csv_vm::references::References;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// A site that has not reported for this long is down, or cannot reach this one. If it was down, its watch has lapsed by then.
pub const SILENCE_MS: u64 = 2 * RENEW_EVERY_MS + 2000;

/// A VM that this cluster has replicas or a record of.
#[derive(Debug, Clone)]
pub struct Candidate {
    pub name: String,
    /// The complete ones, oldest first.
    pub replicas: Vec<ReplicaSet>,
    /// From the cluster that sent the last replica.
    record: Option<Record>,
}

/// What is known of the site that has a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// No other site has it.
    Needless,
    /// The next report of this cluster is not overdue.
    Heard(Uuid),
    Silent,
    /// It does not know of the replicas here, so it would not wait for this site.
    Never,
}

/// False once a cluster's report is overdue. Only the time counts in which this one could have received it.
#[must_use]
pub fn is_heard(db: &ClusterDb, view: &GroupView, cluster: Uuid) -> bool {
    let silent_ms = |at: u64| view.now_unix_ms.saturating_sub(at).min(view.quorum_age_ms.unwrap_or(u64::MAX));
    roster::reported_unix_ms(db, cluster).is_some_and(|at| silent_ms(at) < SILENCE_MS)
}

impl Candidate {
    fn newest(&self) -> Option<&VmLabel> {
        self.replicas.last()?.vm()
    }

    #[must_use]
    pub fn id(&self) -> Option<Uuid> {
        self.record.as_ref().map(|record| record.id).or(self.newest().and_then(|vm| vm.id))
    }

    #[must_use]
    pub fn contact(&self, db: &ClusterDb, view: &GroupView) -> Contact {
        let cluster =
            self.record.as_ref().map(|record| record.cluster).or(self.newest().and_then(|vm| vm.cluster));
        let is_removed = self.record.as_ref().is_some_and(|record| record.removed_unix_ms.is_some());
        match cluster {
            _ if is_removed => Contact::Needless,
            _ if self.reported().is_some_and(|vm| vm.is_unguarded) => Contact::Never,
            Some(own) if own == db.id && self.id().and_then(|id| lost(db, id)).is_none() => Contact::Needless,
            Some(other) if is_heard(db, view, other) => Contact::Heard(other),
            Some(other) if roster::reported_unix_ms(db, other).is_some() => Contact::Silent,
            Some(_) | None => Contact::Never,
        }
    }

    /// Refuses to start the VM from `replica`, unless `order` accepts what may follow.
    pub fn check_consent(&self, replica: &ReplicaSet, contact: Contact, order: &SiteFailover) -> Result<()> {
        let (taken_unix_ms, stopped) =
            (replica.label().created_unix_ms, self.reported().and_then(|vm| vm.stopped_unix_ms));
        let accepts_loss = order.accept_loss == Some(true) || order.snapshot.is_some();
        let (detail, next) = match (contact, stopped.filter(|at| *at > taken_unix_ms && !accepts_loss)) {
            _ if order.force == Some(true) || order.test == Some(true) => return Ok(()),
            (Contact::Heard(_), _) if self.reported().is_some_and(|vm| vm.is_saved) => (
                "it is saved, and its memory cannot be moved".to_owned(),
                "Start it at its site, or discard its saved state.".to_owned(),
            ),
            (Contact::Never, _) => (
                "its site does not know of this replica, and may be running it".to_owned(),
                format!("Make sure that it is stopped there, and {}.", Remedy::ForceFailover),
            ),
            (Contact::Silent, Some(at)) => (
                format!("it ran until {}, but its replica is from {}", rfc3339(at), rfc3339(taken_unix_ms)),
                format!("Start the other site to move it with all writes, or {}.", Remedy::AcceptLoss),
            ),
            (Contact::Needless | Contact::Heard(_) | Contact::Silent, _) => return Ok(()),
        };
        Err(Problem::new(ProblemKind::Conflict, detail, &next)
            .recognizing([Remedy::ForceFailover, Remedy::AcceptLoss]))
    }

    /// The volumes that have its newest replica, by those at its site.
    #[must_use]
    pub fn volumes(&self) -> BTreeMap<String, String> {
        let parts = self.replicas.last().into_iter().flat_map(|set| &set.parts);
        parts
            .rev()
            .map(|part| {
                (
                    place_of(part.label()).map(|place| place.volume.clone()).unwrap_or_default(),
                    part.volume.clone(),
                )
            })
            .collect()
    }

    #[must_use]
    pub fn reported(&self) -> Option<&RosterVm> {
        self.record.as_ref().map(|record| &record.vm)
    }

    /// As if it had not failed over yet. A VM that its site has never reported is started.
    #[must_use]
    pub fn reported_action(&self) -> FailoverAction {
        let is_template =
            self.replicas.last().and_then(ReplicaSet::vm).is_some_and(crate::config::templates::is_template);
        match &self.record {
            _ if self.replicas.is_empty() => FailoverAction::NoReplica,
            Some(Record { removed_unix_ms: Some(_), .. }) => FailoverAction::Removed,
            Some(Record { vm, .. }) if !vm.online || vm.priority == 0 => FailoverAction::Create,
            _ if is_template => FailoverAction::Create,
            Some(_) | None => FailoverAction::Start,
        }
    }

    /// A site that responds can also replace a copy here that it has reclaimed.
    #[must_use]
    pub fn action(&self, db: &ClusterDb, contact: Contact) -> FailoverAction {
        let is_present = self.id().is_some_and(|id| {
            let is_outdated = matches!(contact, Contact::Heard(_)) && lost(db, id).is_some();
            db.vm_by_id(id).is_some()
                && !is_outdated
                && self.newest().and_then(|vm| vm.site_failovers) <= site_failovers(db, id)
        });
        match (self.reported_action(), contact) {
            _ if is_present => FailoverAction::Present,
            // A planned move keeps a VM running, whatever its priority.
            (FailoverAction::Create, Contact::Heard(_)) if self.reported().is_some_and(|vm| vm.online) => {
                FailoverAction::Start
            }
            (action, _) => action,
        }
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
        map::cards(&map::for_copy(db, vm.and_then(|vm| vm.cluster)).bridges, &cards).into_values().collect()
    }

    #[must_use]
    pub fn view(&self, db: &ClusterDb, contact: Contact, refusal: Option<&Problem>) -> FailoverStep {
        let newest = self.replicas.last();
        let volumes = newest
            .iter()
            .flat_map(|set| &set.parts)
            .filter_map(|part| Some(db.volumes.get(&part.volume)?.directory()));
        FailoverStep {
            vm: self.name.clone(),
            action: refusal.map_or(self.action(db, contact), |_| FailoverAction::Refused),
            refusal: refusal.map(|problem| format!("{}. {}", problem.detail, problem.next)),
            remedies: refusal.map(|problem| problem.remedies.clone()).unwrap_or_default(),
            lossless: matches!(contact, Contact::Heard(_)),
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

/// The replicas of VMs on all volumes that are online, and the last state of those that have failed back.
pub fn replicas(node: &dyn Backend, db: &ClusterDb, needed: Option<&str>) -> Result<Vec<Part>> {
    let (filter, needed) =
        (Filter { with_check: true, ..Filter::default() }, Vec::from_iter(needed.map(str::to_owned)));
    let mut inventory = Inventory::query(node, db, |_| true, filter, &needed);
    inventory.check_listed(&needed)?;
    inventory.check_online_listed(db, |_| needed.is_empty())?;
    let is_last_state = |part: &Part| {
        let id = part.label().vm.as_ref().and_then(|vm| vm.id);
        let sent = id.and_then(|id| Handover::of(db, id)).filter(|of| !of.is_failover).and_then(|of| of.sent);
        place_of(part.label()).is_some_and(|place| Some(place.set) == sent)
    };
    inventory
        .parts
        .retain(|part| part.label().vm.is_some() && (part.label().is_received || is_last_state(part)));
    Ok(inventory.parts)
}

/// Returns the VMs in start order. With `volume`, those whose replicas are all elsewhere are left out.
#[must_use]
pub fn candidates(replicas: Vec<Part>, records: &[Record], volume: Option<&str>) -> Vec<Candidate> {
    let mut by_id = BTreeMap::<(Option<Uuid>, String), Vec<Part>>::new();
    for part in replicas {
        let is_usable = |vm: &&VmLabel| vm.part.as_ref().is_none_or(|place| !place.is_mixed);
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
        let (last, vm) = (replicas.last()?.label(), replicas.last()?.vm()?);
        // The last state of a failback does not show which cluster has got the VM.
        let has_it = |of: &Record| {
            if last.is_received {
                Some(of.cluster) == vm.cluster
            } else {
                of.vm.site_failovers > vm.site_failovers
            }
        };
        let of_vm = records.iter().filter(|of| Some(of.id) == vm.id && has_it(of));
        let record = of_vm.max_by_key(|of| of.vm.site_failovers).cloned();
        Some((name.clone(), Candidate { name, replicas, record }))
    }));
    let default = GroupPolicy::default().priority;
    let all = named.into_values().chain(lacking).collect();
    in_start_order(all, |of| (&of.name, of.reported().map_or(default, |vm| vm.priority), of.start_after()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::sets::tests::part;
    use FailoverAction::{Create, NoReplica, Removed, Start};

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
        let records = [
            record(1, "web", true, 3000, &["db"]),
            record(2, "db", true, 1000, &[]),
            record(3, "template", false, 2500, &[]),
            Record { removed_unix_ms: Some(1), ..record(4, "retired", true, 2400, &[]) },
            record(5, "manual", true, 0, &[]),
            Record { cluster: Uuid::nil(), ..record(7, "foreign", false, 9000, &[]) },
            record(8, "new", true, 2300, &[]),
            Record { removed_unix_ms: Some(1), ..record(9, "gone", true, 2000, &[]) },
        ];
        let plan = candidates(received, &records, Some("V"));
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

    /// The contact with the site of a VM whose replica is from 500, and whether a failover with `order` accepts it.
    fn consent(
        report: Option<Option<u64>>,
        (now_unix_ms, quorum_age_ms): (u64, u64),
        order: &SiteFailover,
    ) -> (Contact, bool) {
        let mut bed = csv_requests::testbed::Bed::nodes(1);
        for stopped_unix_ms in report.into_iter() {
            let vm = RosterVm { id: Uuid::from_u128(1).to_string(), stopped_unix_ms, ..RosterVm::default() };
            let roster = csv_api_client::model::SiteRoster {
                cluster: CLUSTER.to_string(),
                vms: vec![vm],
                ..Default::default()
            };
            roster::accept(&bed.db, roster, 1000, |_| true)
                .unwrap()
                .into_iter()
                .for_each(|command| _ = bed.ok(command));
        }
        let mut part = replica(1, "a");
        part.snapshot.label.created_unix_ms = 500;
        let vm = candidates(vec![part], &Record::all(&bed.db), None).remove(0);
        let contact =
            vm.contact(&bed.db, &GroupView { now_unix_ms, quorum_age_ms: Some(quorum_age_ms), ..bed.view() });
        (contact, vm.check_consent(&vm.replicas[0], contact, order).is_ok())
    }

    #[test]
    fn a_site_is_silent_only_when_its_report_could_have_arrived() {
        let contact = |times| consent(Some(None), times, &SiteFailover::default()).0;
        let times = [(999 + SILENCE_MS, u64::MAX), (1000 + SILENCE_MS, u64::MAX), (u64::MAX, SILENCE_MS - 1)];
        assert_eq!(times.map(contact), [Contact::Heard(CLUSTER), Contact::Silent, Contact::Heard(CLUSTER)]);
    }

    #[test]
    fn a_known_loss_and_an_unknown_site_need_consent() {
        let plain = SiteFailover::default();
        let orders = [
            plain.clone(),
            SiteFailover { accept_loss: Some(true), ..plain.clone() },
            SiteFailover { force: Some(true), ..plain },
        ];
        let accepted = |report| orders.each_ref().map(|order| consent(report, (u64::MAX, u64::MAX), order).1);
        assert_eq!([Some(None), Some(Some(500))].map(accepted), [[true; 3]; 2]);
        assert_eq!([Some(Some(501)), None].map(accepted), [[false, true, true], [false, false, true]]);
    }

    #[test]
    fn a_cycle_loses_no_vm() {
        let records = [record(1, "a", true, 1, &["b"]), record(2, "b", true, 2, &["a"])];
        let plan = candidates(vec![replica(1, "a"), replica(2, "b")], &records, None);
        assert_eq!(Vec::from_iter(plan.iter().map(|of| of.name.as_str())), ["b", "a"]);
    }
}
