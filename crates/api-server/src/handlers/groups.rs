//! Creating, changing, starting and stopping groups.

use crate::call::Call;
use crate::{Result, names, views};
use csv_api_client::model::{Candidate, Change, Group, GroupSpec};
use csv_cluster::db::{self, ClusterDb, Command, GroupState};
use csv_cluster::groups::candidates::{explain, verdicts};
use csv_cluster::groups::manager::GroupView;
use csv_tasks::config::edits;
use csv_tasks::vms::usage;
use csv_tasks::watch::placement;
use csv_tasks::watch::pursuit::Pursuit;

pub(super) use csv_tasks::config::edits::named_group as named;

pub(crate) fn list(call: &Call) -> Result<Vec<Group>> {
    let db = call.node().db()?;
    let waiting = placement::waiting(call.node(), &db, db.groups.values())?;
    db.groups.values().map(|group| views::group(None, &db, group, &waiting)).collect()
}

pub(crate) fn get(call: &Call) -> Result<Group> {
    let db = call.node().db()?;
    let group = named(&db, call.name())?;
    views::group(Some(call.node()), &db, group, &placement::waiting(call.node(), &db, [group])?)
}

pub(crate) fn candidates(call: &Call) -> Result<Vec<Candidate>> {
    let db = call.node().db()?;
    Ok(ranked(&db, &call.node().view()?, named(&db, call.name())?))
}

/// All nodes, the best first.
pub(super) fn ranked(db: &ClusterDb, view: &GroupView, group: &db::Group) -> Vec<Candidate> {
    let fit = verdicts(db, view, &group.name);
    let row = |(node, why)| Candidate { node: db.node_name(node), fit: fit.contains(&(node, Ok(()))), why };
    explain(db, view, &group.name).into_iter().map(row).collect()
}

pub(crate) fn put(call: &Call, spec: GroupSpec) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name());
    // Unlike a start, a repeated PUT keeps the failure history.
    let online =
        spec.online.filter(|online| !db.groups.get(name).is_some_and(|group| is_settled(group, *online)));
    let edit =
        Change::from(call.node().order_all(&db, edits::group_difference(&db, name, spec, call.exists()?)?)?);
    Ok(edit.then(online.map_or(Ok(false.into()), |online| switch(call, name, online))?))
}

pub(crate) fn remove(call: &Call) -> Result<Change> {
    let is_there = call.node().fresh_db()?.groups.contains_key(call.name());
    Ok((is_there && call.node().order(Command::GroupRemove { name: call.name().to_owned() })?).into())
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    switch(call, call.name(), true)
}

pub(crate) fn stop(call: &Call) -> Result<Change> {
    switch(call, call.name(), false)
}

fn is_settled(group: &db::Group, online: bool) -> bool {
    group.want_online == online
        && if online { group.state == GroupState::Online } else { group.owner.is_none() }
}

/// Brings a group online, or takes it offline.
pub(super) fn switch(call: &Call, name: &str, online: bool) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let group = named(&db, name)?;
    let warnings = if online { usage::check_start(call.node(), &db, name, None)? } else { Vec::new() };
    let pursuit = Pursuit::switch(call.node(), &db, group, None, online, call.reason())?;
    if is_settled(group, online) && online == db.group_owner_stands(group) {
        return Ok(pursuit.changed.into());
    }
    let is_idle = online && !names::resources_of(&db, name).any(|resource| resource.want_online);
    let note = is_idle.then(|| {
        format!("group {name} has no resource that is set to be online; add one, or bring one online")
    });
    Ok(call.follow(&db, pursuit)?.with_notes(note).with_notes(warnings))
}
