//! Resources of any type.

use crate::Result;
use crate::call::Call;
use csv_admin::model::{Change, Problem, Resource, ResourceSpec, Role};
use csv_admin::names;
use csv_cluster::db::redact::is_secret_property;
use csv_cluster::db::{self, ClusterDb, Command, NewResource, ResourceChange, ResourcePolicy};

/// Only administrators see properties: a command line or an environment may hold a secret under any name.
fn shown(call: &Call, resource: &db::Resource) -> Resource {
    let is_shown =
        |name: &str, value: &str| call.session.role == Role::Administer && !is_secret_property(name, value);
    Resource {
        name: resource.name.clone(),
        kind: resource.kind.clone(),
        group: resource.group.clone(),
        state: resource.status.state.to_string(),
        reason: resource.status.why.clone(),
        depends: resource.depends.clone(),
        properties: resource
            .properties
            .clone()
            .into_iter()
            .filter(|(name, value)| is_shown(name, value))
            .collect(),
    }
}

pub(crate) fn list(call: &Call) -> Result<Vec<Resource>> {
    Ok(call.node().db()?.resources.values().map(|resource| shown(call, resource)).collect())
}

pub(crate) fn get(call: &Call) -> Result<Resource> {
    Ok(shown(call, names::resource(&*call.node().db()?, call.name()).map_err(Problem::not_found)?))
}

/// The command that makes the resource, or makes it so.
pub(super) fn difference(db: &ClusterDb, name: &str, spec: ResourceSpec) -> Result<Option<Command>> {
    let (ResourceSpec { kind, group, mut properties, depends }, name) = (spec, name.to_owned());
    let Some(before) = db.resources.get(&name) else {
        let resource = NewResource {
            name,
            kind,
            group,
            properties: properties.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(),
            depends: depends.unwrap_or_default(),
            possible: Vec::new(),
            policy: ResourcePolicy::default(),
            checkpoints: Vec::new(),
            want_online: true,
        };
        return Ok(Some(Command::ResourceAdd { resource }));
    };
    if !before.kind.eq_ignore_ascii_case(&kind) {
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
    let (depends, group) =
        (depends.filter(|depends| *depends != before.depends), (group != before.group).then_some(group));
    let change = ResourceChange { properties, depends, group, ..ResourceChange::default() };
    Ok((change != ResourceChange::default()).then_some(Command::ResourceSet { name, change }))
}

pub(crate) fn put(call: &Call, spec: ResourceSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    Ok(call.node().order_all(&db, Vec::from_iter(difference(&db, call.name(), spec)?))?.into())
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let is_there = call.node().fresh_db()?.resources.contains_key(call.name());
    Ok((is_there && call.node().order(Command::ResourceRemove { name: call.name().to_owned() })?).into())
}
