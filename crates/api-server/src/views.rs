//! Groups, resources and VMs of the database, as the API presents them.

use crate::guest::{self, Halt};
use crate::{Backend, Result, names};
use csv_api_client::model::policy::{AntiAffinity, Failback};
use csv_api_client::model::{
    self, Checkpoint, Dependency, GroupFailure, MoveHow, Problem, ResourcePolicy, Role, Vm,
};
use csv_cluster::db::redact::{hide, is_secret_property};
use csv_cluster::db::{self, ClusterDb, FileHead, Group, GroupState, Resource, ResourceState};
use csv_cluster::groups::expr::Expr;
use csv_vm::reply::GuestStatus;

use csv_tasks::watch::placement::{Waiting, movement};
use serde_json::json;
use std::collections::BTreeMap;

fn reason(db: &ClusterDb, group: &Group, waiting: &Waiting) -> String {
    let waits = waiting.get(&group.name).filter(|_| group.want_online);
    if let Some(owner) = group.owner.filter(|_| !db.group_owner_stands(group)) {
        let waits = waits.map_or_else(String::new, |waits| format!("; {waits}"));
        return format!("{} was lost{waits}", db.node_name(owner));
    }
    match &group.state {
        GroupState::Offline { .. } if !group.want_online && group.last_owner.is_some() => {
            "stopped on request".to_owned()
        }
        GroupState::Offline { reason } => waits.unwrap_or(reason).clone(),
        GroupState::Pending if !group.want_online => "requested to be offline".to_owned(),
        GroupState::Pending | GroupState::Online => String::new(),
        GroupState::Partial { reason } => reason.clone(),
        GroupState::Failed { reason } => match &group.given_up {
            Some(why) => format!("{reason}; failover stopped: {why}"),
            None => reason.clone(),
        },
        GroupState::Releasing { to: Some(to), how, reason, .. } => {
            format!("to {} ({how}): {reason}", db.node_name(*to))
        }
        GroupState::Releasing { to: None, reason, .. } => format!("going offline: {reason}"),
    }
}

pub(crate) fn group(
    node: Option<&dyn Backend>,
    db: &ClusterDb,
    group: &Group,
    waiting: &Waiting,
) -> Result<model::Group> {
    let (policy, other_nodes) =
        (&group.policy, u32::try_from(db.nodes.len().saturating_sub(1)).unwrap_or(u32::MAX));
    let failures = group.failures.iter().map(|of| GroupFailure {
        node: db.node_name(of.node),
        at_unix_ms: of.at_unix_ms,
        why: of.why.clone(),
    });
    let vms = Vec::from_iter(names::resources_of(db, &group.name).filter(|of| of.is_machine()));
    Ok(model::Group {
        name: group.name.clone(),
        state: group.state.to_string(),
        reason: reason(db, group, waiting),
        node: group.owner.map(|owner| db.node_name(owner)),
        online: group.want_online,
        preferred: names::node_names(db, &policy.preferred),
        priority: policy.priority,
        moving: movement(node, db, group),
        since_unix_ms: group.since_unix_ms,
        maintenance: group.maintenance,
        waits_for: waiting.get(&group.name).cloned(),
        policy: model::GroupPolicy {
            preferred: names::node_names(db, &policy.preferred),
            persistent: policy.persistent,
            priority: policy.priority,
            start_after: policy.start_after.clone(),
            start_after_delay_ms: policy.start_after_delay_ms,
            start_after_agent_ms: policy.start_after_agent_ms,
            failover_threshold: policy.failover_threshold,
            failover_period_ms: policy.failover_period_ms,
            vm_restart_delay_ms: policy.vm_restart_delay_ms,
            failback: match policy.failback {
                db::Failback::Never => Failback::Never,
                db::Failback::AtOnce => Failback::AtOnce,
                db::Failback::Window { from_minute, to_minute } => {
                    Failback::Window { from_minute, to_minute }
                }
            },
            anti_affinity: policy
                .anti_affinity
                .iter()
                .map(|of| AntiAffinity { class: of.class.clone(), hard: of.hard })
                .collect(),
            move_kind: match policy.move_kind {
                db::MoveKind::Live => MoveHow::Live,
                db::MoveKind::Quick => MoveHow::Quick,
                db::MoveKind::Shutdown => MoveHow::Shutdown,
            },
        },
        generation: group.generation,
        last_node: group.last_owner.map(|node| db.node_name(node)),
        placed_unix_ms: group.placed_unix_ms,
        displaced: group.displaced,
        failures: failures.collect(),
        failovers_unix_ms: group.failovers.clone(),
        failovers_allowed: policy.failover_threshold.unwrap_or(other_nodes.max(1)),
        given_up: group.given_up.clone(),
        vms: vms.iter().map(|vm| vm.name.clone()).collect(),
        has_template: vms.iter().any(|vm| vm.is_template()),
        away_at: vms.iter().find_map(|vm| Some(csv_tasks::config::custody::lost(db, db.vm_id(vm))?.site)),
    })
}

fn resource_policy(of: &db::ResourcePolicy) -> ResourcePolicy {
    ResourcePolicy {
        restart_threshold: of.restart_threshold,
        restart_period_ms: of.restart_period_ms,
        restart_delay_ms: of.restart_delay_ms,
        retry_after_ms: of.retry_after_ms,
        affects_group: of.affects_group,
        looks_alive_ms: of.looks_alive_ms,
        is_alive_ms: of.is_alive_ms,
        pending_timeout_ms: of.pending_timeout_ms,
        deadlock_timeout_ms: of.deadlock_timeout_ms,
        separate_monitor: of.separate_monitor,
    }
}

/// Only administrators see properties: a command line or an environment may hold a secret under any name.
pub(crate) fn resource(db: &ClusterDb, of: &Resource, role: Role) -> Result<model::Resource> {
    let visible = of.properties.clone().into_iter().filter(|_| role == Role::Administer);
    let (mut secrets, properties): (BTreeMap<_, _>, _) =
        visible.partition(|(name, value)| is_secret_property(name, value));
    for (name, value) in &mut secrets {
        hide(name, value);
    }
    let checkpoint = |(index, path): (usize, &String)| {
        let saved =
            db.checkpoints.get(&FileHead::key(&of.name, index)).and_then(|value| FileHead::decode(value));
        let head = saved.map(|(head, _)| head).filter(|head| head.path == *path);
        Checkpoint {
            path: path.clone(),
            saved: json!(head),
            saved_by: head.map(|head| db.node_name(head.node)),
        }
    };
    Ok(model::Resource {
        revision: of.revision,
        name: of.name.clone(),
        kind: of.kind.clone(),
        group: of.group.clone(),
        state: of.status.state.to_string(),
        reason: of.status.why.clone(),
        depends: of.depends.clone(),
        properties,
        secrets,
        node: db.groups.get(&of.group).and_then(|group| group.owner).map(|owner| db.node_name(owner)),
        since_unix_ms: of.status.since_unix_ms,
        online: of.want_online,
        needs: match Expr::parse(&of.depends).ok().and_then(dependency) {
            Some(Dependency::All(parts)) => parts,
            other => Vec::from_iter(other),
        },
        possible: names::node_names(db, &of.possible),
        policy: resource_policy(&of.policy),
        checkpoints: of.checkpoints.iter().enumerate().map(checkpoint).collect(),
    })
}

fn dependency(expr: Expr) -> Option<Dependency> {
    let all = |parts: Vec<Expr>| parts.into_iter().filter_map(dependency).collect();
    match expr {
        Expr::Nothing => None,
        Expr::Resource(name) => Some(Dependency::Resource(name)),
        Expr::All(parts) => Some(Dependency::All(all(parts))),
        Expr::Any(parts) => Some(Dependency::Any(all(parts))),
    }
}

/// The state as far as the database knows it.
pub(crate) fn vm_state(db: &ClusterDb, machine: &Resource) -> &'static str {
    let Some(group) = db.groups.get(&machine.group) else { return "unknown" };
    match machine.status.state {
        _ if movement(None, db, group).is_some() => "moving",
        ResourceState::Failed => "failed",
        _ if group.owner.is_none() => "stopped",
        _ if !db.group_owner_stands(group) => "unknown",
        ResourceState::Online => "running",
        ResourceState::OnlinePending | ResourceState::Unknown => "starting",
        ResourceState::OfflinePending => "stopping",
        ResourceState::Offline => "stopped",
    }
}

pub(crate) fn vm(
    node: Option<&dyn Backend>,
    db: &ClusterDb,
    machine: &Resource,
    waiting: &Waiting,
) -> Result<Vm> {
    let group = names::group(db, &machine.group).map_err(Problem::not_found)?;
    let (moving, node_lost) =
        (movement(node, db, group), group.owner.is_some() && !db.group_owner_stands(group));
    let state = vm_state(db, machine);
    let is_settled =
        state == "running" && matches!(group.state, GroupState::Online | GroupState::Partial { .. });
    let away_at = csv_tasks::config::custody::lost(db, db.vm_id(machine)).map(|lost| lost.site);
    let lost = away_at.as_ref().map(|site| format!("it has failed over to {site}"));
    Ok(Vm {
        name: machine.name.clone(),
        group: group.name.clone(),
        state: state.to_owned(),
        reason: match machine.status.why.as_str() {
            _ if machine.is_template() => "it is a template".to_owned(),
            _ if state == "stopped" && lost.is_some() => lost.unwrap_or_default(),
            "" if !machine.want_online => "requested to stay off".to_owned(),
            "" if !is_settled => reason(db, group, waiting),
            "" if group.maintenance => "its group is in maintenance".to_owned(),
            why => why.to_owned(),
        },
        node: group.owner.map(|owner| db.node_name(owner)),
        memory_mib: machine.memory_mib(),
        cpus: machine.cpus(),
        moving,
        pending_changes: None,
        kind: machine.kind.clone(),
        since_unix_ms: machine.status.since_unix_ms,
        resource_state: machine.status.state.to_string(),
        node_lost,
        running_memory_mib: machine.memory_mib(),
        running_cpus: machine.cpus(),
        guest: None,
        guest_error: None,
        id: db.vm_id(machine).to_string(),
        revision: machine.revision,
        saved: false,
        template: machine.is_template(),
        away_at,
    })
}

/// Adds what only the guest's own status shows.
pub(crate) fn add_status(vm: &mut Vm, machine: &Resource, status: &GuestStatus, role: Role) {
    match Halt::of(machine, status) {
        Some(Halt::Paused(reason)) => (vm.state, vm.reason) = ("paused".to_owned(), reason),
        Some(Halt::Hung(reason)) => (vm.state, vm.reason) = ("hung".to_owned(), reason),
        Some(Halt::Frozen) => {
            let reason =
                "its file systems are frozen for a snapshot, until its guest agent confirms the thaw";
            (vm.state, vm.reason) = ("frozen".to_owned(), reason.to_owned());
        }
        Some(Halt::ShutDown) => {
            (vm.state, vm.reason) = ("stopped".to_owned(), "the guest has shut itself down".to_owned())
        }
        None => {}
    }
    add_pending(vm, machine, status, role);
}

/// A saved guest resumes with the hardware that it had.
pub(crate) fn add_saved(vm: &mut Vm, machine: &Resource, saved: &crate::saved::Saved, role: Role) {
    let Some(saved) = saved.get(&vm.name).filter(|_| vm.state == "stopped" && vm.away_at.is_none()) else {
        return;
    };
    let Some(properties) = saved else {
        return "its disks have changed since its memory was saved, so the next start boots it"
            .clone_into(&mut vm.reason);
    };
    (vm.saved, vm.reason) = (true, "its memory is saved, and the next start resumes the guest".to_owned());
    add_pending(
        vm,
        machine,
        &GuestStatus { properties: Some(properties.clone()), ..Default::default() },
        role,
    );
}

fn add_pending(vm: &mut Vm, machine: &Resource, status: &GuestStatus, role: Role) {
    vm.pending_changes = guest::pending_changes(machine, status);
    if let Some(properties) = status.properties.clone() {
        let running = Resource { properties, ..machine.clone() };
        (vm.running_memory_mib, vm.running_cpus) = (running.memory_mib(), running.cpus());
    }
    // As with the properties of a resource, any value may hold a secret.
    for change in vm.pending_changes.iter_mut().flatten() {
        for value in [&mut change.running, &mut change.configured] {
            value.take_if(|value| role != Role::Administer || is_secret_property(&change.property, value));
        }
    }
}
