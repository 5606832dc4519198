//! Virtual machines. One that is the only machine of its group is started and stopped with the group.

use super::{groups, resources};
use crate::call::Call;
use crate::{Backend, Result};
use csv_admin::guest::Halt;
use csv_admin::model::{Change, GroupSpec, Move, Problem, ResourceSpec, Role, Vm, VmSpec, VmStop};
use csv_admin::text::word;
use csv_admin::wait::Goal;
use csv_admin::{guest, names, request};
use csv_cluster::db::redact::is_secret_property;
use csv_cluster::db::{ClusterDb, Command, Resource, ResourceState};

fn shown(node: Option<&dyn Backend>, db: &ClusterDb, machine: &Resource) -> Result<Vm> {
    let group = groups::named(db, &machine.group)?;
    let moving = groups::movement(node, db, group);
    let state = match machine.status.state {
        _ if moving.is_some() => "moving",
        ResourceState::Failed => "failed",
        _ if group.owner.is_none() => "stopped",
        _ if !db.group_owner_stands(group) => "unknown",
        ResourceState::Online => "running",
        ResourceState::OnlinePending | ResourceState::Unknown => "starting",
        ResourceState::OfflinePending => "stopping",
        ResourceState::Offline => "stopped",
    };

    Ok(Vm {
        name: machine.name.clone(),
        group: group.name.clone(),
        state: state.to_owned(),
        reason: if machine.status.why.is_empty() { groups::reason(group) } else { &machine.status.why }
            .to_owned(),
        node: group.owner.map(|owner| db.node_name(owner)),
        memory_mib: machine.memory_mib(),
        cpus: machine.cpus(),
        moving,
        pending_changes: None,
    })
}

/// Adds what only the guest's own status shows.
fn add_status(vm: &mut Vm, machine: &Resource, status: &serde_json::Value, role: Role) {
    match Halt::of(machine, status) {
        Some(Halt::Paused(reason)) => (vm.state, vm.reason) = ("paused".to_owned(), reason),
        Some(Halt::ShutDown) => {
            (vm.state, vm.reason) = ("stopped".to_owned(), "the guest has shut itself down".to_owned())
        }
        None => {}
    }
    vm.pending_changes = guest::pending_changes(machine, status);
    // As with the properties of a resource, any value may hold a secret.
    for change in vm.pending_changes.iter_mut().flatten() {
        for value in [&mut change.running, &mut change.configured] {
            value.take_if(|value| role != Role::Administer || is_secret_property(&change.property, value));
        }
    }
}

pub(super) fn named<'a>(db: &'a ClusterDb, call: &Call) -> Result<&'a Resource> {
    names::machine(db, call.name()).map_err(Problem::not_found)
}

pub(crate) fn list(call: &Call) -> Result<Vec<Vm>> {
    let db = call.node().db()?;
    let mut vms =
        names::machines(&db).map(|machine| shown(None, &db, machine)).collect::<Result<Vec<Vm>>>()?;
    let running: Vec<&Resource> =
        vms.iter().filter(|vm| vm.state == "running").map(|vm| &db.resources[&vm.name]).collect();
    let node = call.api.node.clone();
    let replies = call.api.guests.of(&running, move |name| groups::guest_status(&*node, name));
    for vm in vms.iter_mut().filter(|vm| vm.state == "running") {
        if let Some(status) = replies.get(&vm.name) {
            add_status(vm, &db.resources[&vm.name], status, call.session.role);
        }
    }
    Ok(vms)
}

pub(crate) fn get(call: &Call) -> Result<Vm> {
    let db = call.node().db()?;
    let machine = named(&db, call)?;
    let mut vm = shown(Some(call.node()), &db, machine)?;
    if vm.state == "running"
        && let Some(status) = groups::guest_status(call.node(), &vm.name)
    {
        add_status(&mut vm, machine, &status, call.session.role);
    }
    Ok(vm)
}

pub(crate) fn put(call: &Call, VmSpec { properties, preferred, running }: VmSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let (kind, group) =
        named(&db, call).map_or((names::MACHINE, call.name()), |machine| (&machine.kind, &machine.group));
    let mut commands = [
        groups::difference(&db, group, &GroupSpec { preferred, ..GroupSpec::default() })?,
        resources::difference(
            &db,
            call.name(),
            ResourceSpec { kind: kind.to_owned(), group: group.to_owned(), properties, depends: None },
        )?,
    ];
    // What its type may refuse comes first, where it can.
    if db.groups.contains_key(group) {
        commands.reverse();
    }
    let changed = call.node().order_all(&db, commands.into_iter().flatten().collect())?;
    let switched = match running {
        Some(true) => start(call)?,
        Some(false) => stop(call, VmStop::default())?,
        None => false.into(),
    };
    Ok(Change { changed: changed || switched.changed, ..switched })
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let Ok(machine) = named(&db, call) else { return Ok(false.into()) };
    let mut commands = vec![Command::ResourceRemove { name: machine.name.clone() }];
    if names::resources_of(&db, &machine.group).count() == 1 {
        commands.push(Command::GroupRemove { name: machine.group.clone() });
    }
    Ok(call.node().order_all(&db, commands)?.into())
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let machine = named(&db, call)?;
    let (group, online) =
        (groups::named(&db, &machine.group)?, Command::ResourceOnline { name: machine.name.clone() });
    if !group.want_online || group.owner.is_none() {
        if !machine.want_online {
            call.node().order(online)?;
        }
        return groups::switch(call, &group.name, true);
    }
    if machine.want_online && machine.status.state == ResourceState::Online {
        let status =
            guest::may_stay_off(machine).then(|| groups::guest_status(call.node(), &machine.name)).flatten();
        let is_off = status.is_some_and(|status| Halt::of(machine, &status) == Some(Halt::ShutDown));
        if is_off {
            let (resource, verb) = (machine.name.clone(), "start".to_owned());
            call.node().ask(request::Control { resource, verb, arguments: serde_json::json!({}) })?;
        }
        return Ok(is_off.into());
    }
    groups::pursue(call, &db, group, Goal::ResourceOnline(machine.name.clone()), online)
}

pub(crate) fn stop(call: &Call, VmStop { how }: VmStop) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name().to_owned());
    let machine = named(&db, call)?;
    let group = groups::named(&db, &machine.group)?;
    let is_off = group.owner.is_none()
        || matches!(machine.status.state, ResourceState::Offline | ResourceState::Failed);
    if let Some(how) = how.filter(|_| !is_off) {
        call.node().ask(request::Control {
            resource: name.clone(),
            verb: word(how),
            arguments: serde_json::json!({}),
        })?;
    }
    if names::resources_of(&db, &group.name).filter(|of| of.is_machine()).count() == 1 {
        return groups::switch(call, &group.name, false);
    }
    if is_off && !machine.want_online {
        return Ok(false.into());
    }
    groups::pursue(call, &db, group, Goal::ResourceOffline(name.clone()), Command::ResourceOffline { name })
}

pub(crate) fn move_to(call: &Call, order: Move) -> Result<Change> {
    let db = call.node().fresh_db()?;
    groups::move_group(call, &db, &named(&db, call)?.group, order)
}
