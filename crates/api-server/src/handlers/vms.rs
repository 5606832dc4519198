//! Virtual machines. One that is the only machine of its group is started and stopped with the group.

use super::{groups, resources};
use crate::call::Call;
use crate::guest::{self, Halt};
use crate::guests::Freshness;
use crate::{Result, names, views};
use csv_api_client::model::{
    Change, GroupSpec, Problem, ProblemKind, ResourceSpec, Role, StopHow, Vm, VmRemoval, VmRename, VmSpec,
    VmStop,
};
use csv_cluster::db::{ClusterDb, Command, Resource, ResourceState};
use csv_tasks::config::custody;
use csv_tasks::config::edits;
use csv_tasks::config::edits::has_neighbour;
use csv_tasks::removed::remove_vm::RemoveVm;
use csv_tasks::sites::passes;
use csv_tasks::vms::reboot::Reboot;
use csv_tasks::vms::rename_vm::RenameVm;
use csv_tasks::watch::placement;
use csv_vm::verb::Verb;

pub(super) fn named<'a>(db: &'a ClusterDb, call: &Call) -> Result<&'a Resource> {
    names::machine(db, call.name()).map_err(Problem::not_found)
}

pub(crate) fn list(call: &Call) -> Result<Vec<Vm>> {
    let db = call.node().db()?;
    let waiting = placement::waiting(call.node(), &db, db.groups.values())?;
    let (replies, saved) = (call.api.guest_statuses(&db, Freshness::Current), saved(call, &db));
    let shown = |machine: &Resource| {
        let mut vm = views::vm(None, &db, machine, &waiting)?;
        views::add_saved(&mut vm, machine, &saved, call.session.role);
        if let Some(status) = replies.get(&vm.name).filter(|_| vm.state == "running") {
            views::add_status(&mut vm, machine, status, call.session.role);
        }
        Ok(vm)
    };
    names::machines(&db).map(shown).collect()
}

fn saved(call: &Call, db: &ClusterDb) -> std::sync::Arc<crate::saved::Saved> {
    call.api.saved.get(db, &call.node().config().mount_dir)
}

pub(crate) fn get(call: &Call) -> Result<Vm> {
    let db = call.node().db()?;
    let machine = named(&db, call)?;
    let waiting = placement::waiting(call.node(), &db, db.groups.get(&machine.group))?;
    let mut vm = views::vm(Some(call.node()), &db, machine, &waiting)?;
    match (vm.state == "running").then(|| call.node().verb(&vm.name, Verb::Status)) {
        Some(Ok(status)) => {
            views::add_status(&mut vm, machine, &status, call.session.role);
            vm.guest = (call.session.role == Role::Administer).then(|| serde_json::json!(status));
        }
        Some(Err(problem)) => vm.guest_error = Some(problem.detail),
        None if vm.state == "stopped" => {
            views::add_saved(&mut vm, machine, &saved(call, &db), call.session.role)
        }
        None => {}
    }
    Ok(vm)
}

pub(crate) fn put(call: &Call, spec: VmSpec) -> Result<Change> {
    let (running, edit) = (spec.running, define(call, spec)?);
    Ok(match running {
        Some(true) => edit.then(run(call, true)?),
        Some(false) => edit.then(stop(call, VmStop::default())?),
        None => edit,
    })
}

/// Creates or edits the VM, and neither starts nor stops it.
pub(super) fn define(
    call: &Call,
    VmSpec { mut properties, preferred, placement, .. }: VmSpec,
) -> Result<Change> {
    let (db, exists, placement) = (call.fresh_db()?, call.exists()?, placement.unwrap_or_default());
    if placement.online.is_some() {
        return Err(Problem::invalid("`placement` takes no `online`; use `running`"));
    }
    let before = if exists == Some(true) { Some(named(&db, call)?) } else { named(&db, call).ok() };
    let (kind, group) =
        before.map_or((names::MACHINE, call.name()), |machine| (&machine.kind, &machine.group));
    let note = match before {
        None => {
            crate::new_vm::add_defaults(&*crate::new_vm::with_reports(|| call.fresh_db())?, &mut properties)
        }
        Some(_) => Vec::new(),
    };
    let placement = GroupSpec { preferred: preferred.or(placement.preferred), ..placement };
    let spec = ResourceSpec {
        kind: Some(kind.to_owned()),
        group: Some(group.to_owned()),
        properties,
        ..Default::default()
    };
    let mut commands = [
        edits::group_difference(&db, group, placement, exists)?,
        edits::resource_difference(&db, call.name(), spec, exists)?,
    ];
    // What its type may refuse comes first, where it can.
    if db.groups.contains_key(group) {
        commands.reverse();
    }
    Ok(resources::edit(call, &db, commands.concat())?.with_notes(note))
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let (db, removal) = (call.fresh_db()?, call.query::<VmRemoval>()?);
    let Ok(machine) = named(&db, call) else { return Ok(false.into()) };
    if removal.disks == Some(true) {
        return call.begin(&RemoveVm::new(&db, &machine.name)?);
    }
    // They would stay protected.
    csv_tasks::config::templates::check_not_template(machine, "removed without its disks")?;
    let change = Change::from(call.node().order_all(&db, edits::removal(&db, machine)?)?);
    let released = passes::release_replicas(call.node(), &db, db.vm_id(machine));
    Ok(change.with_notes(
        released.err().map(|problem| format!("warning: its replicas are still held: {}", problem.detail)),
    ))
}

pub(crate) fn reboot(call: &Call) -> Result<Change> {
    let db = call.fresh_db()?;
    let warnings = csv_tasks::vms::usage::check_writes(call.node(), named(&db, call)?)?;
    crate::restarts::check_reboot(call.node(), &db, named(&db, call)?)?;
    Ok(call.begin(&Reboot::new(&db, call.name())?)?.with_notes(warnings))
}

pub(crate) fn rename(call: &Call, VmRename { to }: VmRename) -> Result<Change> {
    let db = call.fresh_db()?;
    if named(&db, call)?.name == to {
        Ok(false.into())
    } else {
        call.begin(&RenameVm::new(&db, call.name(), to)?)
    }
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    run(call, false)
}

/// A client that repeats its PUT must not reset the count of failovers, as starting the group does.
fn run(call: &Call, keeps_history: bool) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let machine = named(&db, call)?;
    csv_tasks::config::templates::check_not_template(machine, "started")?;
    node.order_all(&db, Vec::from_iter(custody::restarting(&db, db.vm_id(machine))))?;
    let (group, state) = (groups::named(&db, &machine.group)?, machine.status.state);
    if group.want_online
        && machine.want_online
        && state == ResourceState::Online
        && db.group_owner_stands(group)
    {
        let status = guest::may_stay_off(machine).then(|| node.guest_status(&machine.name)).flatten();
        let is_off = status.is_some_and(|status| Halt::of(machine, &status) == Some(Halt::ShutDown));
        if is_off {
            node.control(&machine.name, Verb::Start)?;
        }
        return Ok(is_off.into());
    }

    let is_placed = group.owner.is_some() && (keeps_history || state == ResourceState::Failed);
    if group.want_online && (is_placed || !machine.want_online || has_neighbour(&db, machine)) {
        return resources::switch(call, &db, true);
    }
    let enabled =
        !machine.want_online && node.order(Command::ResourceOnline { name: machine.name.clone() })?;
    Ok(Change::from(enabled).then(groups::switch(call, &group.name, true)?))
}

pub(crate) fn stop(call: &Call, VmStop { how }: VmStop) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let machine = named(&db, call)?;
    let is_active = edits::is_active(&db, machine);
    if is_active
        && how != Some(StopHow::Kill)
        && let Some(lost) = crate::images::lost_at_stop(&call.api.node, machine.clone())
    {
        let next = "Rename the original back, or copy the data out from inside the guest. To give the data up, turn the VM off (kill).";
        return Err(Problem::refusal(
            ProblemKind::Conflict,
            format!("{}. A stop would lose it", lost.text()),
            next,
        ));
    }
    if let Some(how) = how.filter(|_| is_active) {
        let verb = match how {
            StopHow::Save => Verb::Save,
            StopHow::Kill => Verb::Kill,
        };
        let kept = |problem: Problem| Problem {
            detail: format!("cannot {verb} {}; it keeps running: {}", machine.name, problem.detail),
            ..problem
        };
        call.node().control(&machine.name, verb).map_err(kept)?;
    }
    // The stop must reach the database to cancel a reboot.
    let is_claimed = call.node().check_unclaimed(&db, |claim| claim.vm() == Some(&machine.name)).is_err();
    Ok(Change::from(how.is_some() && is_active).then(match has_neighbour(&db, machine) {
        false => groups::switch(call, &machine.group, false)?,
        true if is_active || machine.want_online || is_claimed => resources::switch(call, &db, false)?,
        true => false.into(),
    }))
}
