//! The sites that have replicas of each VM, however those were sent. A guard ends only with its VM, or by an administrator's command.

use super::schedule::{IN_USE, Plan};
use crate::node::names;
use crate::{Backend, Result};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::{ClusterDb, Command};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::groups::site_watch::{GUARDS, WATCHES, Watch, guards, watch_key};
use csv_file_helper::replication::Destination;
use std::collections::BTreeSet;
use uuid::Uuid;

pub fn watches(db: &ClusterDb) -> impl Iterator<Item = Watch> {
    WATCHES.all(db).into_iter().map(|(_, watch)| watch)
}

/// The host to which a schedule replicates VMs.
pub(crate) fn second_site(plan: &Plan) -> Option<String> {
    let spec = &plan.definition.spec;
    let to = spec.replicate_to.as_ref().filter(|_| spec.vm.is_some() || spec.has_members())?;
    to.parse::<Destination>().ok()?.host
}

/// The schedules that replicate the VM to another site.
pub(crate) fn schedules(db: &ClusterDb, vm: Uuid) -> impl Iterator<Item = Plan> {
    let replicating = Plan::all(db).into_iter().filter(|plan| second_site(plan).is_some());
    replicating
        .flat_map(move |plan| plan.members(db, Some(vm)))
        .filter(move |plan| plan.definition.vm_id == Some(vm))
}

/// The VMs that a schedule replicates to another site.
pub(crate) fn scheduled(db: &ClusterDb) -> BTreeSet<Uuid> {
    let replicating = Plan::all(db).into_iter().filter(|plan| second_site(plan).is_some());
    replicating.flat_map(|plan| plan.members(db, None)).filter_map(|plan| plan.definition.vm_id).collect()
}

/// Whether `host` has replicas of the VM, or is to get some. Only then may it request the VM.
#[must_use]
pub fn is_entrusted(db: &ClusterDb, vm: Uuid, host: &String) -> bool {
    guards(db, vm).contains(host) || schedules(db, vm).any(|plan| second_site(&plan).as_ref() == Some(host))
}

/// The hosts that get reports.
#[must_use]
pub fn hosts(db: &ClusterDb) -> BTreeSet<String> {
    let guarding = names::machines(db).flat_map(|vm| guards(db, db.vm_id(vm)));
    guarding.chain(Plan::all(db).iter().filter_map(second_site)).collect()
}

/// The commands that precede a VM's first replica at `host`. This site may be lost as soon as that has arrived.
#[must_use]
pub fn adding(db: &ClusterDb, host: &str, vm: Uuid, now_unix_ms: u64) -> Vec<Command> {
    let mut hosts = BTreeSet::from_iter(guards(db, vm));
    if !hosts.insert(host.to_owned()) || db.vm_by_id(vm).is_none() {
        return Vec::new();
    }
    let watch = Watch { host: host.to_owned(), unix_ms: now_unix_ms, ..Watch::default() };
    let first = [watch_key(db, host).set(&watch), IN_USE.set(&true)];
    first
        .into_iter()
        .filter(|_| Watch::of(db, host).is_none())
        .chain([GUARDS.key(vm).set(&Vec::from_iter(hosts))])
        .collect()
}

/// Returns true if the guard is new.
pub fn add(node: &dyn Backend, host: &str, vm: Uuid) -> Result<bool> {
    super::edits::apply(node, |db| Ok(adding(db, host, vm, node.view()?.now_unix_ms)))
}

/// The commands that remove the guards of removed VMs.
pub(crate) fn pruning(db: &ClusterDb) -> Vec<Command> {
    let used = BTreeSet::from_iter(names::machines(db).map(|vm| db.vm_id(vm).to_string()));
    GUARDS.ids(db).filter(|id| !used.contains(*id)).map(|id| GUARDS.key(id).remove()).collect()
}

/// The commands that end the reports to a site, and the waits for it.
pub fn forgetting(db: &ClusterDb, host: &String) -> Result<Vec<Command>> {
    if let Some(plan) = Plan::all(db).iter().find(|plan| second_site(plan).as_ref() == Some(host)) {
        let detail = format!("schedule {} replicates VMs to {host}", plan.name);
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Remove it first, or give it another destination.",
        ));
    }
    let without = |vm: Uuid| {
        let mut hosts = guards(db, vm);
        hosts.remove(hosts.iter().position(|other| other == host)?);
        GUARDS.key(vm).update(db, Some(&hosts).filter(|hosts| !hosts.is_empty()))
    };
    let watch = watch_key(db, host).update(db, None);
    Ok(names::machines(db).filter_map(|vm| without(db.vm_id(vm))).chain(watch).collect())
}

/// The commands that let the VMs start which wait for another site.
#[must_use]
pub fn overriding(db: &ClusterDb, view: &GroupView) -> Vec<Command> {
    let ended = |watch| Watch { is_holding: false, is_unanswered: true, unix_ms: view.now_unix_ms, ..watch };
    watches(db)
        .filter(|watch| watch.holds(db, view))
        .map(|watch| watch_key(db, &watch.host).set(&ended(watch)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    #[test]
    fn a_guard_needs_no_schedule_and_ends_only_by_command_or_with_its_vm() {
        let mut bed = Bed::nodes(1);
        bed.machine("web", 1);
        let (id, b) = (bed.db.vm_id(&bed.db.resources["web"]), "b".to_owned());
        for host in ["b", "c", "b"] {
            adding(&bed.db, host, id, 5).into_iter().for_each(|command| _ = bed.ok(command));
        }
        assert!(pruning(&bed.db).is_empty() && is_entrusted(&bed.db, id, &b));
        forgetting(&bed.db, &b).unwrap().into_iter().for_each(|command| _ = bed.ok(command));
        assert_eq!((hosts(&bed.db), watches(&bed.db).count()), (["c".to_owned()].into(), 1));
        bed.db.resources.clear();
        assert_eq!((pruning(&bed.db).len(), adding(&bed.db, "d", id, 5).len()), (1, 0));
    }
}
