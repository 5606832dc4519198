//! Creating, changing, starting and stopping groups.

use crate::call::Call;
use crate::pursuit::Pursuit;
use crate::views::{self, convert};
use crate::{Result, names};
use csv_admin::model::policy::Failback;
use csv_admin::model::{Candidate, Change, Group, GroupSpec, Problem};
use csv_cluster::db::{self, ClusterDb, Command, GroupState};
use csv_cluster::groups::candidates::{explain, verdicts};
use csv_cluster::groups::manager::GroupView;

pub(super) fn named<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Group> {
    names::group(db, name).map_err(Problem::not_found)
}

pub(crate) fn list(call: &Call) -> Result<Vec<Group>> {
    let db = call.node().db()?;
    let waiting = views::waiting(call.node(), &db, db.groups.values())?;
    db.groups.values().map(|group| views::group(None, &db, group, &waiting)).collect()
}

pub(crate) fn get(call: &Call) -> Result<Group> {
    let db = call.node().db()?;
    let group = named(&db, call.name())?;
    views::group(Some(call.node()), &db, group, &views::waiting(call.node(), &db, [group])?)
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

/// The commands that create the group or make it match `spec`, apart from `online`.
pub(super) fn difference(
    db: &ClusterDb,
    name: &str,
    spec: GroupSpec,
    exists: Option<bool>,
) -> Result<Vec<Command>> {
    let before = exists.unwrap_or(db.groups.contains_key(name)).then(|| named(db, name)).transpose()?;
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
        anti_affinity: spec.anti_affinity.as_ref().map_or(Ok(old.anti_affinity), convert)?,
        move_kind: spec.move_kind.as_ref().map_or(Ok(old.move_kind), convert)?,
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

pub(crate) fn put(call: &Call, spec: GroupSpec) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name());
    // Unlike a start, a repeated PUT keeps the failure history.
    let online =
        spec.online.filter(|online| !db.groups.get(name).is_some_and(|group| is_settled(group, *online)));
    let edit = Change::from(call.node().order_all(&db, difference(&db, name, spec, call.exists()?)?)?);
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
    let pursuit = Pursuit::switch(call.node(), &db, group, None, online, call.reason())?;
    if is_settled(group, online) && online == db.group_owner_stands(group) {
        return Ok(pursuit.changed.into());
    }
    let is_idle = online && !names::resources_of(&db, name).any(|resource| resource.want_online);
    let note = is_idle.then(|| {
        format!("group {name} has no resource that is set to be online; add one, or bring one online")
    });
    Ok(pursuit.into_task(call, &db)?.with_notes(note))
}
