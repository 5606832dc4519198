//! Resources of any type. csvd checks their properties against the type, and the database everything else.

use super::groups;
use crate::call::Call;
use crate::guests::Freshness;
use crate::{Result, images, names, views};
use csv_api_client::model::{Change, Problem, ProblemKind, Resource, ResourceFilter, ResourceSpec};
use csv_cluster::db::{self, ClusterDb, Command, ResourceChange};

use csv_requests::request;
use csv_resource_host::types::share;
use csv_tasks::config::addresses;
use csv_tasks::config::edits;
use csv_tasks::config::edits::{is_active, is_wanted};
use csv_tasks::node::paths;
use csv_tasks::vms::usage;
use csv_tasks::watch::pursuit::Pursuit;
use csv_vm::qemu;
use std::path::Path;

pub(super) use csv_tasks::config::edits::named_resource as named;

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

/// Gives the commands of an edit of the resource in the path, and notes what the user should know about them.
pub(super) fn edit(call: &Call, db: &ClusterDb, commands: Vec<Command>) -> Result<Change> {
    let mut after = ClusterDb { operations: Default::default(), ..db.clone() };
    // The database reports what it refuses.
    commands.iter().for_each(|command| drop(after.apply(&command.clone().by(csv_types::NodeId(0), 0))));
    check_share(call, db, &after)?;
    let warnings = check_vm(call, db, &after)?;
    let records = after.resources.get(call.name()).map(|new| addresses::recording(db, new));
    let all = [commands.clone(), records.unwrap_or_default()].concat();
    let change = Change::from(call.order_all(db, all)?).with_notes(warnings);
    let notes = |command| [images::warning(call.node(), command), deferred(call, db, command)];
    Ok(change.with_notes(commands.iter().flat_map(notes).flatten()))
}

/// Refuses a new path of a share that is not a directory of its volume, because the share would fail on every node.
fn check_share(call: &Call, before: &ClusterDb, after: &ClusterDb) -> Result<()> {
    let path = |db: &ClusterDb| {
        let share = db.resources.get(call.name()).filter(|of| of.kind.eq_ignore_ascii_case("FileShare"))?;
        share
            .properties
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case("path"))
            .map(|(_, path)| path.trim().to_owned())
    };
    let is_on_volume = |path: &String| Path::new(path).starts_with(&call.node().config().mount_dir);
    let Some(new) = path(after).filter(|new| path(before).as_ref() != Some(new) && is_on_volume(new)) else {
        return Ok(());
    };
    let (volume, _) = paths::locate(call.node(), before, &new)?;
    let is_online = before.volumes[&volume].state == db::VolumeState::Online;
    if !is_online || super::disks::is_directory(call, new.clone().into())? == Some(true) {
        return Ok(());
    }
    Err(Problem::refusal(
        ProblemKind::Invalid,
        format!("path: {new} is not a directory"),
        "Create it first, or correct the path.",
    ))
}

/// Checks the machine type and the disks that an edit gives a VM, or makes it start with. Returns warnings.
fn check_vm(call: &Call, db: &ClusterDb, after: &ClusterDb) -> Result<Vec<String>> {
    let Some(new) = after.resources.get(call.name()).filter(|of| of.is_machine()) else {
        return Ok(Vec::new());
    };
    let files = |of: &db::Resource| {
        let disks =
            qemu::devices(&of.properties).unwrap_or_default().disks.into_iter().filter_map(|disk| disk.path);
        Vec::from_iter(disks.chain(of.properties.get("definition").cloned()))
    };
    let old = db.resources.get(call.name());
    // Its return would undo the edit.
    old.filter(|old| old.properties != new.properties)
        .map_or(Ok(()), |old| csv_tasks::config::custody::check_held(db, old))?;
    let kept = old.map(files).unwrap_or_default();
    let added = Vec::from_iter(files(new).into_iter().filter(|file| !kept.contains(file)));
    check_template(old, new, files(new) == kept)?;
    qemu::cloud_init::check_edit(&old.map(|old| old.properties.clone()).unwrap_or_default(), &new.properties)
        .map_err(Problem::invalid)?;
    added.iter().try_for_each(|file| paths::check_image(call.node(), file))?;
    let mut warnings = Vec::new();
    if is_wanted(after, new) && !(added.is_empty() && old.is_some_and(|old| is_wanted(db, old))) {
        warnings = usage::check_writes(call.node(), new)?;
    }
    warnings.extend(crate::restarts::check_memory(db, &call.node().view()?, new)?);
    if old.is_none_or(|old| old.properties.get("machine") != new.properties.get("machine")) {
        warnings.extend(crate::new_vm::type_warning(db, new));
    }
    warnings.extend((!added.is_empty()).then(|| usage::warn_of_sharing(call.node(), new, &added)).flatten());
    Ok(warnings)
}

/// Only its operation makes a template, because that also protects the disks.
fn check_template(old: Option<&db::Resource>, new: &db::Resource, keeps_files: bool) -> Result<()> {
    let mut values = new
        .properties
        .iter()
        .filter(|(key, _)| key.to_lowercase().starts_with(csv_types::groups::TEMPLATE))
        .map(|(_, value)| csv_types::input::switch(value) != Ok(false))
        .peekable();
    let was_template = old.is_some_and(db::Resource::is_template);
    if values.peek().is_none() && was_template || values.any(|is_on| is_on != was_template) {
        return Err(Problem::invalid("the property template cannot be edited; use `csvctl vm template`"));
    }
    old.filter(|_| !keeps_files)
        .map_or(Ok(()), |old| csv_tasks::config::templates::check_not_template(old, "given other disks"))
}

/// Names the edited properties that a running resource does not pick up.
fn deferred(call: &Call, db: &ClusterDb, command: &Command) -> Option<String> {
    let node = call.node();
    let Command::ResourceSet { name, change } = command else { return None };
    let resource = db.resources.get(name).filter(|of| is_active(db, of) && !change.properties.is_empty())?;
    let info = node.ask(request::ResourceTypes { kind: Some(resource.kind.clone()) }).ok()?.pop()?;
    let is_live = |key: &str| info.properties.iter().any(|property| property.names(key) && property.live);
    let mut later: Vec<&str> =
        change.properties.keys().map(String::as_str).filter(|key| !is_live(key)).collect();
    // An edit may have restored the value that a guest runs with.
    let now = node.db().ok()?;
    let status = resource
        .is_machine()
        .then(|| call.api.guest_statuses(&now, Freshness::Current).remove(name))
        .flatten();
    if let Some(pending) =
        status.and_then(|status| crate::guest::pending_changes(now.resources.get(name)?, &status))
    {
        later.retain(|key| pending.iter().any(|change| change.property.eq_ignore_ascii_case(key)));
    }
    (!later.is_empty()).then(|| {
        format!(
            "the change to {} takes effect the next time {name} comes online: stop it, then start it",
            later.join(", ")
        )
    })
}

pub(crate) fn put(call: &Call, spec: ResourceSpec) -> Result<Change> {
    let db = call.fresh_db()?;
    spec.group.as_ref().map(|group| names::group(&db, group)).transpose().map_err(Problem::invalid)?;
    edit(call, &db, edits::resource_difference(&db, call.name(), spec, call.exists()?)?)
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let db = call.fresh_db()?;
    let Some(removed) = db.resources.get(call.name()) else { return Ok(false.into()) };
    // Until the feature level is raised, one share keeps the passwords for all shares of its group.
    let passwords = share::password_files(&call.node().config().state_dir, &removed.group);
    let heir = names::resources_of(&db, &removed.group)
        .find(|of| of.kind == removed.kind && of.name != removed.name);
    let handover =
        heir.filter(|heir| removed.checkpoints == passwords && heir.checkpoints.is_empty()).map(|heir| {
            Command::ResourceSet {
                name: heir.name.clone(),
                change: ResourceChange { checkpoints: Some(passwords), ..Default::default() },
            }
        });
    let commands = [Command::ResourceRemove { name: removed.name.clone() }]
        .into_iter()
        .chain(handover)
        .chain(csv_tasks::config::removal::recording(&db, removed));
    Ok(call.node().order_all(&db, commands.collect())?.into())
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    switch(call, &*call.node().fresh_db()?, true)
}

pub(crate) fn stop(call: &Call) -> Result<Change> {
    switch(call, &*call.node().fresh_db()?, false)
}

pub(super) fn switch(call: &Call, db: &ClusterDb, online: bool) -> Result<Change> {
    let (name, group) = (call.name(), groups::named(db, &named(db, call.name())?.group)?);
    let starts = online && group.want_online;
    let warnings =
        if starts { usage::check_start(call.node(), db, &group.name, Some(name))? } else { Vec::new() };
    let pursuit = Pursuit::switch(call.node(), db, group, Some(name), online, call.reason())?;
    if online && !group.want_online {
        let note = format!(
            "{name} is now set to be online with its group, but group {} is set to be offline",
            group.name
        );
        return Ok(Change::from(pursuit.changed).with_notes([note]));
    }
    Ok(call.follow(db, pursuit)?.with_notes(warnings))
}
