//! The failover to this site, its tests, and what the other site reports for it.

use super::batches::{self, Selection};
use super::vms;
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{
    Change, FailoverAction, FailoverStep, PlanFilter, Problem, ProblemKind, SiteFailover, SiteMap,
    SiteMapEdit, SiteReclaim, SiteRoster, StopHow, TakenVms, VmStop,
};
use csv_cluster::db::{ClusterDb, FLEET_LEVEL};
use csv_tasks::kinds::recover_vm::{Mode, RecoverVm};
use csv_tasks::kinds::remove_vm::RemoveVm;
use csv_tasks::names::told;
use csv_tasks::sites::plan::{self, Candidate, Liveness};
use csv_tasks::sites::records::{TestVm, VmRecord};
use csv_tasks::sites::roster::{self, Record};
use csv_tasks::sites::{custody, give_up, isolation, map};
use csv_tasks::snapshots::replica_set::{ReplicaSet, order_by_paths};
use csv_tasks::snapshots::replicas;
use csv_tasks::snapshots::sets::Part;
use csv_tasks::{Backend, LOOK_EVERY, Running, edits, volumes};
use std::collections::BTreeMap;
use std::time::Instant;

/// The VMs whose disks are cloned at a time. The cluster has its own limit on concurrent starts.
pub(super) const WIDTH: usize = 16;
const RECORDS_PER_COMMIT: usize = 64;

pub(crate) fn accept_roster(call: &Call, roster: SiteRoster) -> Result<TakenVms> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    node.check_level(FLEET_LEVEL)?;
    let has_changed = node.order_all(&db, roster::tie_breaks(&db, &roster))?;
    let db = if has_changed { node.fresh_db()? } else { db };
    // While the replicas cannot be listed, every record stays.
    let received = std::cell::LazyCell::new(|| plan::replicas(node, &db, None));
    let has_replica = |id| {
        let is_its = |part: &Part| part.label().vm.as_ref().is_some_and(|vm| vm.id == Some(id));
        received.as_ref().map_or(true, |parts| parts.iter().any(is_its))
    };
    let taken = roster::taken(&db, &roster);
    roster::reclaimed(&db, &roster).iter().try_for_each(|(id, lost)| give_up(node, *id, lost))?;
    for commands in
        roster::accept(&db, roster, node.view()?.now_unix_ms, has_replica)?.chunks(RECORDS_PER_COMMIT)
    {
        node.order_all(&db, commands.to_vec())?;
    }
    Ok(taken)
}

pub(crate) fn get_map(call: &Call) -> Result<SiteMap> {
    Ok(map::of(&*call.node().db()?))
}

pub(crate) fn edit_map(call: &Call, edit: SiteMapEdit) -> Result<Change> {
    let db = call.fresh_db()?;
    let new = map::edited(map::of(&db), edit)?;
    call.node().check_level(FLEET_LEVEL)?;
    Ok((map::of(&db) != new && call.node().replace(&db, map::KEY, &new)?).into())
}

fn candidates(node: &dyn Backend, db: &ClusterDb, volume: Option<&str>) -> Result<Vec<Candidate>> {
    let volume =
        volume.map(|typed| volumes::named(db, typed)).transpose()?.map(|volume| volume.name.as_str());
    Ok(plan::candidates(plan::replicas(node, db, volume)?, Record::all(db), volume))
}

pub(crate) fn plan(call: &Call) -> Result<Vec<FailoverStep>> {
    let (db, PlanFilter { volume }) = (call.node().db()?, call.query()?);
    Ok(candidates(call.node(), &db, volume.as_deref())?.iter().map(|of| of.view(&db)).collect())
}

/// The replica of one VM to start from. `sets` are oldest first.
fn newest<'a>(sets: &'a [ReplicaSet], named: Option<&str>, now_unix_ms: u64) -> Result<&'a ReplicaSet> {
    if let Some(name) = named {
        let is_named = |set: &&ReplicaSet| set.parts.iter().any(|part| part.label().name == name);
        let missing =
            || Problem::not_found(format!("it has no complete replica {name:?}; see `csvctl snapshot list`"));
        return sets.iter().find(is_named).ok_or_else(missing);
    }
    let last = &sets[sets.len() - 1];
    match replicas::latest_by_date(sets, now_unix_ms) {
        Some(other) if other.label().created_unix_ms > last.label().created_unix_ms => {
            let detail = format!(
                "its replica {} has arrived last, but {} has a later date",
                last.label().name,
                other.label().name
            );
            Err(Problem::new(ProblemKind::Conflict, detail, "Choose one with --snapshot."))
        }
        Some(_) | None => Ok(last),
    }
}

/// Why a failover without names leaves a VM out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Skip {
    Present,
    HandedAway,
    Removed,
    Stopped,
    NoReplica,
}

impl Skip {
    fn of(vm: &Candidate, db: &ClusterDb, is_test: bool) -> Option<Skip> {
        let is_away =
            || db.resources.get(&vm.name).is_some_and(|vm| custody::lost(db, db.vm_id(vm)).is_some());
        match if is_test { vm.reported_action() } else { vm.action(db) } {
            FailoverAction::Removed => Some(Skip::Removed),
            FailoverAction::NoReplica => Some(Skip::NoReplica),
            FailoverAction::Present if is_away() => Some(Skip::HandedAway),
            FailoverAction::Present => Some(Skip::Present),
            FailoverAction::Create => is_test.then_some(Skip::Stopped),
            FailoverAction::Start => None,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Skip::Present => "belongs to this cluster",
            Skip::HandedAway => "handed to the other site (see `csvctl site reclaim`)",
            Skip::Removed => "removed at the other site",
            Skip::Stopped => "stopped at the other site",
            Skip::NoReplica => "without a replica",
        }
    }
}

/// The VMs to fail over, and notes about those that are left out.
fn select(
    mut all: Vec<Candidate>,
    db: &ClusterDb,
    order: &SiteFailover,
) -> Result<(Vec<Candidate>, Vec<String>)> {
    let has_replica = |name: Option<&String>| {
        all.iter().any(|of| !of.replicas.is_empty() && name.is_none_or(|name| of.name == *name))
    };
    let missing = order.vms.iter().map(Some).chain([None]).find(|name| !has_replica(*name));
    if let Some(name) = missing {
        let (place, of) =
            (order.volume.as_deref().unwrap_or("this cluster"), name.map_or("any VM", String::as_str));
        return Err(Problem::not_found(format!("{place} has no replica of {of}; see `csvctl site plan`")));
    }
    if !order.vms.is_empty() {
        all.retain(|of| !of.replicas.is_empty() && order.vms.contains(&of.name));
        return Ok((all, Vec::new()));
    }
    let mut left_out = BTreeMap::<Skip, Vec<String>>::new();
    all.retain(|of| {
        let why = Skip::of(of, db, order.test == Some(true));
        why.inspect(|why| left_out.entry(*why).or_default().push(of.name.clone())).is_none()
    });
    let notes =
        Vec::from_iter(left_out.iter().map(|(why, names)| {
            format!("skipped, {}: {}", why.text(), told(names.iter().map(String::as_str)))
        }));
    // The administrator may have stopped them all for this failover. The rest of an interrupted one may all be stopped.
    let continues = !all.is_empty() && left_out.contains_key(&Skip::Present);
    if !continues && all.iter().all(|of| of.reported_action() != FailoverAction::Start) {
        let detail = ["no VM is left that was running when its site last reported".to_owned()]
            .into_iter()
            .chain(notes);
        let detail = Vec::from_iter(detail).join("; ");
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Check `csvctl site plan`, and name the VMs to start.",
        ));
    }
    Ok((all, notes))
}

/// Waits until the other site's next report is overdue, and fails if it arrives instead.
fn await_silence(task: &Running, asked: &ClusterDb, chosen: &[Candidate]) -> Result<()> {
    let (node, began) = (task.node(), Instant::now());
    loop {
        let waited_ms = began.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        match plan::liveness(chosen, (asked, &*node.db()?), waited_ms, node.view()?.now_unix_ms) {
            Liveness::Gone => return Ok(()),
            Liveness::Unknown => task.show("checking that the other site is down".to_owned(), None),
            Liveness::Running(vms) => {
                let detail =
                    format!("the other site is up, and is running {}", told(vms.iter().map(String::as_str)));
                let next = "Stop them there, or run `csvctl cluster shutdown` there. With --force, they run at both sites until it has stopped them.";
                return Err(Problem::refusal(ProblemKind::Conflict, detail, next));
            }
        }
        node.check_wanted()?;
        std::thread::sleep(LOOK_EVERY);
    }
}

fn recover(call: &Call, vm: &Candidate, order: &SiteFailover) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name());
    let set = newest(&vm.replicas, order.snapshot.as_deref(), call.node().view()?.now_unix_ms)?;
    let target = if order.test == Some(true) {
        (format!("{name}-test"), Mode::Isolated)
    } else {
        (name.to_owned(), Mode::Original)
    };
    let stays_stopped = order.vms.is_empty() && vm.reported_action() == FailoverAction::Create;
    let recovery = RecoverVm::from_replica(&db, target, set)?
        .as_reported(vm.reported(), stays_stopped)
        .on_network(order.network.clone());
    call.begin(&recovery.checked(call.node(), &db, order.trust == Some(true))?)
}

pub(crate) fn fail_over(call: &Call, order: SiteFailover) -> Result<Change> {
    let (db, is_test) = (call.node().fresh_db()?, order.test == Some(true));
    let (mut chosen, notes) = select(candidates(call.node(), &db, order.volume.as_deref())?, &db, &order)?;
    if order.snapshot.is_some() && chosen.len() > 1 {
        return Err(Problem::invalid("a snapshot can be chosen for only one VM"));
    }
    if let Some(bridge) = &order.network {
        is_test
            .then_some(())
            .ok_or_else(|| Problem::invalid("only a test takes a network; see `csvctl site map`"))?;
        map::check_bridge(bridge).and(call.node().check_level(FLEET_LEVEL))?;
        // Each libvirt guest is checked when its definition has been copied.
        let planned = chosen.iter().flat_map(|of| of.bridges(&db));
        isolation::check(bridge, planned.chain(isolation::used_here(call.node(), &db)?))?;
    }
    let names = Vec::from_iter(chosen.iter().map(|of| of.name.clone()));
    let title = format!("{} {} VMs", if is_test { "Test the failover of" } else { "Fail over" }, names.len());
    batches::in_phases(call, title, names.clone(), move |batch| {
        if !is_test && order.force != Some(true) {
            await_silence(batch.task, &db, &chosen)?;
            // A transfer may have completed meanwhile, and its retention may have deleted the older replicas.
            let node = batch.task.node();
            plan::take_replicas(&mut chosen, candidates(node, &*node.fresh_db()?, order.volume.as_deref())?);
        }
        batch.task.note(notes);
        let mut after = chosen.iter().map(|of| (of.name.clone(), of.start_after().to_vec())).collect();
        order_by_paths(
            chosen.iter().filter_map(|of| Some((&of.name, of.replicas.last()?.parts.as_slice()))),
            &mut after,
        );
        let selection = Selection { after, ..Selection::of(&names, WIDTH, "") };
        let chosen = BTreeMap::from_iter(chosen.iter().map(|of| (of.name.as_str(), of)));
        batch.phase(&selection, &|call| recover(call, chosen[call.name()], &order));
        Ok(())
    })
}

/// Removes a stopped VM with its files, also if others start after it.
pub(super) fn remove(call: &Call) -> Result<Change> {
    let db = call.fresh_db()?;
    // The edits of other removals would make a comparison with the revisions fail.
    edits::leaving_start_order(&db, vms::named(&db, call)?)
        .into_iter()
        .try_for_each(|edit| call.node().order(edit).map(drop))?;
    call.begin(&RemoveVm::new(&*call.fresh_db()?, call.name())?)
}

pub(crate) fn remove_tests(call: &Call) -> Result<Change> {
    let db = call.fresh_db()?;
    let names = Vec::from_iter(
        names::machines(&db).filter(|vm| TestVm::of(&db, db.vm_id(vm)).is_some()).map(|vm| vm.name.clone()),
    );
    if names.is_empty() {
        return Ok(false.into());
    }
    let names = Vec::from_iter(names.into_iter().take(batches::VMS_MAX));
    batches::in_phases(call, format!("Remove {} test VMs", names.len()), names.clone(), move |batch| {
        batch.phase(&Selection::of(&names, WIDTH, "stopping"), &|call| {
            vms::stop(call, VmStop { how: Some(StopHow::Kill) })
        });
        batch.phase(&Selection::of(&names, WIDTH, "removing"), &remove);
        Ok(())
    })
}

pub(crate) fn reclaim(call: &Call, SiteReclaim { vms }: SiteReclaim) -> Result<Change> {
    let db = call.fresh_db()?;
    let ids = vms.iter().map(|name| Ok(db.vm_id(edits::named_vm(&db, name)?))).collect::<Result<Vec<_>>>()?;
    let lost = ids.into_iter().filter(|id| custody::lost(&db, *id).is_some());
    Ok(call.node().order_all(&db, lost.map(|id| custody::taking_over(&db, id, None)).collect())?.into())
}
