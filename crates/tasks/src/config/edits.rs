//! The commands that make groups, resources and VMs match what is wanted.

use super::addresses::InUse;
use super::deployment::Lineage;
use super::order::Unmet;
use super::site_records::{TestVm, VmRecord};
use crate::node::names;
use crate::{Result, refusal};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::policy::Failback;
use csv_api_client::model::{GroupSpec, MoveHow, Problem, Remedy, ResourcePolicySpec, ResourceSpec};
use csv_cluster::db::{self, ClusterDb, Command, NewResource, ResourceChange, ResourcePolicy, ResourceState};
use csv_vm::{qemu, vm_copy};
use std::collections::BTreeMap;

/// In each round of simultaneous edits of one object, one succeeds.
const EDIT_TRIES_MAX: usize = 64;

/// Repeats an edit that has lost a race. It has changed nothing then, and is computed again from the winner's result.
pub fn until_current<T>(edit: impl Fn() -> Result<T>) -> Result<T> {
    let is_final =
        |outcome: &Result<T>| !outcome.as_ref().is_err_and(|problem| problem.kind == ProblemKind::Outdated);
    std::iter::repeat_with(&edit).take(EDIT_TRIES_MAX - 1).find(is_final).unwrap_or_else(edit)
}

pub fn named_group<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Group> {
    names::group(db, name).map_err(Problem::not_found)
}

pub fn named_resource<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Resource> {
    names::resource(db, name).map_err(Problem::not_found)
}

pub fn named_vm<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Resource> {
    names::machine(db, name).map_err(Problem::not_found)
}

/// The commands that create the group or make it match `spec`, apart from `online`.
pub fn group_difference(
    db: &ClusterDb,
    name: &str,
    spec: GroupSpec,
    exists: Option<bool>,
) -> Result<Vec<Command>> {
    let before = exists.unwrap_or(db.groups.contains_key(name)).then(|| named_group(db, name)).transpose()?;
    let old = before.map(|group| group.policy.clone()).unwrap_or_default();
    let policy = db::GroupPolicy {
        preferred: spec
            .preferred
            .map_or(Ok(old.preferred), |nodes| names::node_ids(db, &nodes))
            .map_err(Problem::invalid)?,
        persistent: spec.persistent.unwrap_or(old.persistent),
        priority: spec.priority.unwrap_or(old.priority),
        start_after: spec.start_after.unwrap_or(old.start_after),
        start_after_delay_ms: spec.start_after_delay_ms.unwrap_or(old.start_after_delay_ms),
        start_after_agent_ms: spec.start_after_agent_ms.unwrap_or(old.start_after_agent_ms),
        failover_threshold: spec.failover_threshold.map_or(old.failover_threshold, |given| given.0),
        failover_period_ms: spec.failover_period_ms.unwrap_or(old.failover_period_ms),
        vm_restart_delay_ms: spec.vm_restart_delay_ms.map_or(old.vm_restart_delay_ms, |given| given.0),
        failback: match spec.failback {
            None => old.failback,
            Some(Failback::Never) => db::Failback::Never,
            Some(Failback::AtOnce) => db::Failback::AtOnce,
            Some(Failback::Window { from_minute, to_minute }) => {
                db::Failback::Window { from_minute, to_minute }
            }
        },
        anti_affinity: spec.anti_affinity.as_ref().map_or(old.anti_affinity, |all| {
            all.iter().map(|of| db::AntiAffinity { class: of.class.clone(), hard: of.hard }).collect()
        }),
        move_kind: match spec.move_kind {
            None => old.move_kind,
            Some(MoveHow::Live) => db::MoveKind::Live,
            Some(MoveHow::Quick) => db::MoveKind::Quick,
            Some(MoveHow::Shutdown) => db::MoveKind::Shutdown,
        },
    };
    let maintenance = spec.maintenance.filter(|on| *on != before.is_some_and(|group| group.maintenance));
    let first = match before {
        None => Some(Command::GroupAdd { name: name.to_owned(), policy }),
        Some(before) => {
            (before.policy != policy).then(|| Command::GroupPolicy { name: name.to_owned(), policy })
        }
    };
    Ok(first
        .into_iter()
        .chain(maintenance.map(|on| Command::GroupMaintenance { name: name.to_owned(), on }))
        .collect())
}

fn applied(spec: &ResourcePolicySpec, old: &ResourcePolicy) -> ResourcePolicy {
    ResourcePolicy {
        restart_threshold: spec.restart_threshold.unwrap_or(old.restart_threshold),
        restart_period_ms: spec.restart_period_ms.unwrap_or(old.restart_period_ms),
        restart_delay_ms: spec.restart_delay_ms.unwrap_or(old.restart_delay_ms),
        retry_after_ms: spec.retry_after_ms.unwrap_or(old.retry_after_ms),
        affects_group: spec.affects_group.unwrap_or(old.affects_group),
        pending_timeout_ms: spec.pending_timeout_ms.unwrap_or(old.pending_timeout_ms),
        deadlock_timeout_ms: spec.deadlock_timeout_ms.unwrap_or(old.deadlock_timeout_ms),
        separate_monitor: spec.separate_monitor.unwrap_or(old.separate_monitor),
        looks_alive_ms: spec.looks_alive_ms.map_or(old.looks_alive_ms, |given| given.0),
        is_alive_ms: spec.is_alive_ms.map_or(old.is_alive_ms, |given| given.0),
    }
}

/// The commands that create the resource or make it match `spec`.
pub fn resource_difference(
    db: &ClusterDb,
    name: &str,
    spec: ResourceSpec,
    exists: Option<bool>,
) -> Result<Vec<Command>> {
    let ResourceSpec { kind, group, mut properties, depends, possible, checkpoints, policy, online } = spec;
    let possible = possible.map(|nodes| names::node_ids(db, &nodes)).transpose().map_err(Problem::invalid)?;
    if !exists.unwrap_or(db.resources.contains_key(name)) {
        let (kind, group) = kind.zip(group).ok_or_else(|| {
            Problem::invalid(format!("the new resource {name} needs a `kind` and a `group`"))
        })?;
        let resource = NewResource {
            name: name.to_owned(),
            kind,
            group,
            properties: properties.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(),
            depends: depends.unwrap_or_default(),
            possible: possible.unwrap_or_default(),
            policy: applied(&policy, &ResourcePolicy::default()),
            checkpoints: checkpoints.unwrap_or_default(),
            want_online: online.unwrap_or(true),
        };
        return Ok(vec![Command::ResourceAdd { resource }]);
    }
    let (before, name) = (named_resource(db, name)?, name.to_owned());
    if kind.is_some_and(|kind| !before.kind.eq_ignore_ascii_case(&kind)) {
        return Err(Problem::conflict(format!(
            "{name} already exists as a resource of type {}",
            before.kind
        )));
    }
    // csvd resolves the case of names later.
    properties.retain(|key, value| match value {
        Some(value) => before.properties.get(key) != Some(value),
        None => csv_types::input::find(before.properties.keys(), key).is_some(),
    });
    let change = ResourceChange {
        properties,
        depends: depends.filter(|new| *new != before.depends),
        group: group.filter(|new| *new != before.group),
        possible: possible.filter(|new| *new != before.possible),
        checkpoints: checkpoints.filter(|new| *new != before.checkpoints),
        policy: Some(applied(&policy, &before.policy)).filter(|new| *new != before.policy),
    };
    let edit =
        (change != ResourceChange::default()).then(|| Command::ResourceSet { name: name.clone(), change });
    let switch =
        |online| if online { Command::ResourceOnline { name } } else { Command::ResourceOffline { name } };
    Ok(edit.into_iter().chain(online.filter(|new| *new != before.want_online).map(switch)).collect())
}

/// Whether the resource runs, starts or stops on some node.
pub fn is_active(db: &ClusterDb, of: &db::Resource) -> bool {
    db.groups.get(&of.group).is_some_and(|group| group.owner.is_some())
        && !matches!(of.status.state, ResourceState::Offline | ResourceState::Failed)
}

/// Whether the cluster is to run the resource.
#[must_use]
pub fn is_wanted(db: &ClusterDb, of: &db::Resource) -> bool {
    of.want_online && db.groups.get(&of.group).is_some_and(|group| group.want_online)
}

/// Fails unless the VM is stopped, and nothing is about to start it.
pub fn check_stopped(db: &ClusterDb, vm: &db::Resource) -> Result<()> {
    let state = match vm.status.state {
        state if is_active(db, vm) => state.to_string(),
        state if is_wanted(db, vm) => format!("{state}, and is to be started"),
        ResourceState::Offline
        | ResourceState::OnlinePending
        | ResourceState::Online
        | ResourceState::OfflinePending
        | ResourceState::Failed
        | ResourceState::Unknown => return Ok(()),
    };
    Err(Problem::new(ProblemKind::Conflict, format!("{} is {state}", vm.name), "First {}.")
        .with_remedy(Remedy::StopVm { vm: vm.name.clone() }))
}

/// A VM that shares its group with another is started and stopped without the group.
#[must_use]
pub fn has_neighbour(db: &ClusterDb, machine: &db::Resource) -> bool {
    names::resources_of(db, &machine.group).any(|other| other.is_machine() && other.name != machine.name)
}

/// The commands that remove a stopped VM, and its group if that holds nothing else.
pub fn removal(db: &ClusterDb, machine: &db::Resource) -> Result<Vec<Command>> {
    let (name, is_alone) = (&machine.name, names::resources_of(db, &machine.group).count() == 1);
    let mut commands = vec![Command::ResourceRemove { name: name.clone() }];
    commands.extend(is_alone.then(|| Command::GroupRemove { name: machine.group.clone() }));
    commands.extend(TestVm::of(db, db.vm_id(machine)).map(|_| TestVm::removed(db.vm_id(machine))));
    commands.extend(Unmet::of(db, db.vm_id(machine)).map(|_| Unmet::removed(db.vm_id(machine))));
    commands.extend(Lineage::of(db, db.vm_id(machine)).map(|_| Lineage::removed(db.vm_id(machine))));
    commands.extend(super::addresses::FORMER.key(db.vm_id(machine)).update(db, None));
    let owner = named_group(db, &machine.group)?.owner.filter(|_| is_alone || is_active(db, machine));
    rehearse(db, &commands).map_err(|problem| match owner {
        Some(owner) => {
            let detail = format!("{name} is {} on {}", machine.status.state, db.node_name(owner));
            Problem::new(problem.kind, detail, "First {}.").with_remedy(Remedy::StopVm { vm: name.clone() })
        }
        None => problem,
    })?;
    commands.extend(super::removal::recording(db, machine));
    Ok(commands)
}

/// The commands that let the other groups start without the VM's, so that it can be removed.
#[must_use]
pub fn leaving_start_order(db: &ClusterDb, machine: &db::Resource) -> Vec<Command> {
    let is_alone = names::resources_of(db, &machine.group).count() == 1;
    let later =
        db.groups.values().filter(|group| is_alone && group.policy.start_after.contains(&machine.group));
    let edit = |group: &db::Group| {
        let mut policy = group.policy.clone();
        policy.start_after.retain(|name| *name != machine.group);
        Command::GroupPolicy { name: group.name.clone(), policy }
    };
    later.map(edit).collect()
}

/// The commands that create a VM in a group of its name, or give it exactly these properties. Its secrets and identity are kept.
pub fn definition(
    db: &ClusterDb,
    name: &str,
    kind: &str,
    wanted: BTreeMap<String, String>,
) -> Result<Vec<Command>> {
    let before = db.resources.get(name);
    let current = before.map(|vm| vm_copy::without_secrets(vm.properties.clone())).unwrap_or_default();
    let replaced = current.into_keys().filter(|key| key != qemu::IDENTITY);
    let mut properties: BTreeMap<String, Option<String>> = replaced.map(|key| (key, None)).collect();
    properties.extend(wanted.into_iter().map(|(key, value)| (key, Some(value))));
    let group = before.map_or(name, |vm| &vm.group);
    let spec = ResourceSpec {
        kind: Some(kind.to_owned()),
        group: Some(group.to_owned()),
        properties,
        ..ResourceSpec::default()
    };
    let exists = Some(before.is_some());
    Ok([
        group_difference(db, group, GroupSpec::default(), exists)?,
        resource_difference(db, name, spec, exists)?,
    ]
    .concat())
}

/// Refuses commands that the database would refuse for another reason than a claim, or that give a resource an address in use,
/// before any file is changed.
pub fn rehearse(db: &ClusterDb, commands: &[Command]) -> Result<()> {
    let mut copy = ClusterDb { operations: Default::default(), ..db.clone() };
    commands
        .iter()
        .try_for_each(|command| copy.apply(&command.clone().by(csv_types::NodeId(0), 0)).map(drop))
        .map_err(refusal)?;
    let edited = commands.iter().filter_map(|command| {
        if let Command::ResourceAdd { resource: NewResource { name, .. } }
        | Command::ResourceSet { name, .. } = command
        {
            copy.resources.get(name)
        } else {
            None
        }
    });
    edited.into_iter().try_for_each(|resource| InUse::of(db).check(resource.into()))
}

/// Gives the commands that `plan` computes from the present database, unless what they change has changed meanwhile.
pub fn apply(node: &dyn crate::Backend, plan: impl Fn(&ClusterDb) -> Result<Vec<Command>>) -> Result<bool> {
    let attempt = || {
        let db = node.fresh_db()?;
        node.order_if_current(&db, plan(&db)?)
    };
    until_current(attempt)
}
