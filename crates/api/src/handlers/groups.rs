//! Groups: making, starting, stopping and moving them.

use crate::call::Call;
use crate::tasks::{Cancel, LOOK_EVERY, Running};
use crate::{Backend, Result};
use csv_admin::guest::{self, Boots};
use csv_admin::model::{Change, Group, GroupSpec, Move, MoveHow, Movement, Problem};
use csv_admin::wait::{Goal, Look, Verdict, Watch, progress};
use csv_admin::{names, request};
use csv_cluster::db::{self, ClusterDb, Command, GroupState, MoveCause, MoveKind};
use csv_cluster::groups::candidates::{explain, verdicts};
use csv_cluster::groups::manager::GroupView;
use csv_types::NodeId;
use std::time::Instant;

/// Where a group goes, and with a `node` to ask also how far it is. Lists do without that, since each owner would be waited for.
pub(super) fn movement(node: Option<&dyn Backend>, db: &ClusterDb, group: &db::Group) -> Option<Movement> {
    let GroupState::Releasing { to: Some(to), .. } = group.state else { return None };
    let told = node
        .and_then(|node| node.ask(request::MoveProgress { group: group.name.clone() }).ok()?)
        .unwrap_or_default();
    Some(Movement { to: db.node_name(to), progress: told.text, percent: told.percent })
}

pub(super) fn reason(group: &db::Group) -> &str {
    match &group.state {
        GroupState::Offline { reason }
        | GroupState::Partial { reason }
        | GroupState::Failed { reason }
        | GroupState::Releasing { reason, .. } => reason,
        GroupState::Pending | GroupState::Online => "",
    }
}

fn shown(node: Option<&dyn Backend>, db: &ClusterDb, group: &db::Group) -> Group {
    Group {
        name: group.name.clone(),
        state: group.state.to_string(),
        reason: reason(group).to_owned(),
        node: group.owner.map(|owner| db.node_name(owner)),
        online: group.want_online,
        preferred: group.policy.preferred.iter().map(|node| db.node_name(*node)).collect(),
        priority: group.policy.priority,
        moving: movement(node, db, group),
    }
}

pub(super) fn named<'a>(db: &'a ClusterDb, name: &str) -> Result<&'a db::Group> {
    names::group(db, name).map_err(Problem::not_found)
}

pub(crate) fn list(call: &Call) -> Result<Vec<Group>> {
    let db = call.node().db()?;
    Ok(db.groups.values().map(|group| shown(None, &db, group)).collect())
}

pub(crate) fn get(call: &Call) -> Result<Group> {
    let db = call.node().db()?;
    Ok(shown(Some(call.node()), &db, named(&db, call.name())?))
}

/// The command that makes the group, or gives it that policy.
pub(super) fn difference(db: &ClusterDb, name: &str, spec: &GroupSpec) -> Result<Option<Command>> {
    let (before, name) = (db.groups.get(name).map(|group| &group.policy), name.to_owned());
    let mut policy = before.cloned().unwrap_or_default();
    policy.priority = spec.priority.unwrap_or(policy.priority);
    if let Some(preferred) = &spec.preferred {
        policy.preferred = names::node_ids(db, preferred).map_err(Problem::invalid)?;
    }
    Ok(match before {
        None => Some(Command::GroupAdd { name, policy }),
        Some(before) => (*before != policy).then_some(Command::GroupPolicy { name, policy }),
    })
}

pub(crate) fn put(call: &Call, spec: GroupSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let changed = call.node().order_all(&db, Vec::from_iter(difference(&db, call.name(), &spec)?))?;
    let switched = spec.online.map_or(Ok(false.into()), |online| switch(call, call.name(), online))?;
    Ok(Change { changed: changed || switched.changed, ..switched })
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

/// Brings a group online, or takes it offline.
pub(super) fn switch(call: &Call, name: &str, online: bool) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let group = named(&db, name)?;
    if group.want_online == online
        && if online { group.state == GroupState::Online } else { group.owner.is_none() }
    {
        return Ok(false.into());
    }
    match online {
        true => pursue(call, &db, group, Goal::Online, Command::GroupOnline { name: name.to_owned() }),
        false => pursue(
            call,
            &db,
            group,
            Goal::Offline,
            Command::GroupOffline { name: name.to_owned(), reason: call.reason() },
        ),
    }
}

pub(crate) fn move_to(call: &Call, order: Move) -> Result<Change> {
    move_group(call, &*call.node().fresh_db()?, call.name(), order)
}

/// The best node for a group besides its owner.
pub(super) fn best_other(db: &ClusterDb, view: &GroupView, group: &db::Group) -> Result<NodeId> {
    let (fit, mut reasons) = (verdicts(db, view, &group.name), Vec::new());
    for (node, why) in
        explain(db, view, &group.name).into_iter().filter(|(node, _)| Some(*node) != group.owner)
    {
        if fit.contains(&(node, Ok(()))) {
            return Ok(node);
        }
        reasons.push(why);
    }
    Err(Problem::conflict(format!("no other node can host {}: {}", group.name, reasons.join("; "))))
}

pub(super) fn move_group(call: &Call, db: &ClusterDb, name: &str, order: Move) -> Result<Change> {
    let group = named(db, name)?;
    let to = match order.to {
        Some(to) => names::node_id(db, &to).map_err(Problem::invalid)?,
        None => best_other(db, &call.node().view()?, group)?,
    };
    if group.owner == Some(to) && group.home() == Some(to) {
        return Ok(false.into());
    }
    let how = match order.how {
        Some(MoveHow::Live) | None if names::resources_of(db, name).any(db::Resource::is_machine) => {
            MoveKind::Live
        }
        Some(MoveHow::Quick) => MoveKind::Quick,
        Some(MoveHow::Live | MoveHow::Shutdown) | None => MoveKind::Shutdown,
    };
    let release = Command::GroupRelease {
        name: name.to_owned(),
        generation: group.generation,
        to: Some(to),
        how,
        reason: call.reason(),
        cause: MoveCause::Order,
    };
    pursue(call, db, group, Goal::Moved(to), release)
}

/// Gives an order, and watches until the group has reached its goal.
pub(super) fn pursue(
    call: &Call,
    db: &ClusterDb,
    group: &db::Group,
    goal: Goal,
    command: Command,
) -> Result<Change> {
    let title = match &goal {
        Goal::Online => format!("Start {}", group.name),
        Goal::Offline => format!("Stop {}", group.name),
        Goal::Moved(to) => format!("Move {} to {}", group.name, db.node_name(*to)),
        Goal::ResourceOnline(name) => format!("Start {name}"),
        Goal::ResourceOffline(name) => format!("Stop {name}"),
    };
    // libvirt ends a guest here when it has sent it, so a late cancel would put its only copy at risk.
    let keeps_guests =
        names::resources_of(db, &group.name).all(|of| !of.is_machine() || of.kind == names::MACHINE);
    let can_cancel = keeps_guests && matches!(command, Command::GroupRelease { how: MoveKind::Live, .. })
        || goal == Goal::Online && !group.want_online;
    let boots = if let Command::GroupRelease { how, .. } = &command {
        Boots::before_move(db, &group.name, *how, |name| guest_status(call.node(), name))
            .map_err(Problem::conflict)?
    } else {
        Boots::default()
    };
    let changed = call.node().order(command)?;
    let (watch, cancel) = (
        Watch::new(db, group, goal, changed),
        if can_cancel { Cancel::Possible } else { Cancel::Impossible },
    );
    let task = call.task(title, cancel, move |api, task| {
        follow(&*api.node, watch, task)?;
        boots.check(|name| guest_status(&*api.node, name)).map_err(Problem::conflict)
    })?;
    Ok(Change { changed, ..task })
}

/// The reply of a VM to the verb `status`.
pub(crate) fn guest_status(node: &dyn Backend, name: &str) -> Option<serde_json::Value> {
    let (resource, verb) = (name.to_owned(), guest::STATUS.to_owned());
    node.ask(request::Control { resource, verb, arguments: serde_json::json!({}) }).ok()
}

fn follow(node: &dyn Backend, mut watch: Watch, task: &Running) -> Result<()> {
    let (begun, name) = (Instant::now(), watch.group.clone());
    loop {
        let db = node.db()?;
        let group = named(&db, &name)?;
        let moves = matches!(group.state, GroupState::Releasing { to: Some(_), .. });
        let moving = if moves {
            node.ask(request::MoveProgress { group: name.clone() }).unwrap_or_default()
        } else {
            None
        };
        let waits = if group.want_online && !db.group_owner_stands(group) {
            node.ask(request::GroupsWaiting {})?.remove(&name)
        } else {
            None
        };
        let look = Look { db: &db, waits: waits.as_deref(), moving: moving.as_ref(), at: begun.elapsed() };
        match watch.look(look) {
            Verdict::Reached => return Ok(()),
            Verdict::Not(why) => return Err(Problem::conflict(why)),
            Verdict::Wait if !task.is_cancelled() => {}
            Verdict::Wait if watch.goal == Goal::Online => {
                node.order(Command::GroupOffline {
                    name: name.clone(),
                    reason: "its start was cancelled".to_owned(),
                })?;
            }
            // It is asked for until the group is somewhere, since the move may not have begun yet.
            Verdict::Wait => node.ask(request::GiveUpMove { group: name.clone() }).unwrap_or_default(),
        }
        let (text, percent) = progress::text(look, group);
        task.show(text, percent);
        std::thread::sleep(LOOK_EVERY);
    }
}
