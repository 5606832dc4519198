//! Resources of any type. csvd checks their properties against the type, and the database everything else.

use super::groups;
use crate::call::Call;
use crate::pursuit::Pursuit;
use crate::{Backend, Result, images, names, views};
use csv_admin::model::{Change, Problem, Resource, ResourceFilter, ResourcePolicySpec, ResourceSpec};
use csv_cluster::db::{self, ClusterDb, Command, NewResource, ResourceChange, ResourcePolicy, ResourceState};
use csv_host::request;

pub(super) fn named<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Resource> {
    names::resource(db, name).map_err(Problem::not_found)
}

pub(crate) fn list(call: &Call) -> Result<Vec<Resource>> {
    let db = call.node().db()?;
    let ResourceFilter { group } = call.query()?;
    let wanted = db.resources.values().filter(|of| group.as_ref().is_none_or(|group| of.group == *group));
    wanted.map(|resource| views::resource(&db, resource, call.session.role)).collect()
}

pub(crate) fn get(call: &Call) -> Result<Resource> {
    let db = call.node().db()?;
    views::resource(&db, named(&db, call.name())?, call.session.role)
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
pub(super) fn difference(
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
    let (before, name) = (named(db, name)?, name.to_owned());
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

/// Gives the commands of an edit, and notes what the user should know about them.
pub(super) fn edit(node: &dyn Backend, db: &ClusterDb, commands: Vec<Command>) -> Result<Change> {
    let change = Change::from(node.order_all(db, commands.clone())?);
    Ok(change.with_notes(
        commands
            .iter()
            .flat_map(|command| [images::warning(node, command), deferred(node, db, command)])
            .flatten(),
    ))
}

/// Names the edited properties that a running resource does not pick up.
fn deferred(node: &dyn Backend, db: &ClusterDb, command: &Command) -> Option<String> {
    let Command::ResourceSet { name, change } = command else { return None };
    let resource = db.resources.get(name).filter(|of| is_active(db, of) && !change.properties.is_empty())?;
    let info = node.ask(request::ResourceTypes { kind: Some(resource.kind.clone()) }).ok()?.pop()?;
    let is_live = |key: &str| info.properties.iter().any(|property| property.names(key) && property.live);
    let later: Vec<&str> = change.properties.keys().map(String::as_str).filter(|key| !is_live(key)).collect();
    (!later.is_empty()).then(|| {
        format!(
            "the change to {} takes effect the next time {name} comes online: stop it, then start it",
            later.join(", ")
        )
    })
}

/// Whether the resource runs, starts or stops on some node.
pub(crate) fn is_active(db: &ClusterDb, of: &db::Resource) -> bool {
    db.groups.get(&of.group).is_some_and(|group| group.owner.is_some())
        && !matches!(of.status.state, ResourceState::Offline | ResourceState::Failed)
}

pub(crate) fn put(call: &Call, spec: ResourceSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    spec.group.as_ref().map(|group| names::group(&db, group)).transpose().map_err(Problem::invalid)?;
    edit(call.node(), &db, difference(&db, call.name(), spec, call.exists()?)?)
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let is_there = call.node().fresh_db()?.resources.contains_key(call.name());
    Ok((is_there && call.node().order(Command::ResourceRemove { name: call.name().to_owned() })?).into())
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    switch(call, &*call.node().fresh_db()?, true)
}

pub(crate) fn stop(call: &Call) -> Result<Change> {
    switch(call, &*call.node().fresh_db()?, false)
}

pub(super) fn switch(call: &Call, db: &ClusterDb, online: bool) -> Result<Change> {
    let (name, group) = (call.name(), groups::named(db, &named(db, call.name())?.group)?);
    let pursuit = Pursuit::switch(call.node(), db, group, Some(name), online, call.reason())?;
    if online && !group.want_online {
        let note = format!(
            "{name} is now set to be online with its group, but group {} is set to be offline",
            group.name
        );
        return Ok(Change::from(pursuit.changed).with_notes([note]));
    }
    pursuit.into_task(call, db)
}
