//! Tasks that only watch the cluster carry out a request. They send no command, so any node can continue one.

use super::drained::Guests;
use super::placement::movement;
use super::pursuit::{BOOTS_UNKNOWN, Pursuit};
use super::wait::Goal;
use crate::config::edits::{named_group, named_resource};
use crate::node::names;
use crate::runner::tasks;
use crate::{Backend, LOOK_EVERY, Result, Running};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Awaited, Problem};
use csv_cluster::db::volume::health::move_refusal;
use csv_cluster::db::{AdminState, ClusterDb, Command, Resource};
use csv_types::NodeId;
use std::time::{Duration, Instant};

/// A drain in which nothing has moved for so long is not watched any more.
const STILL_MAX: Duration = Duration::from_secs(300);

#[must_use]
pub fn title(awaited: &Awaited) -> String {
    match awaited {
        Awaited::GroupOnline(name) | Awaited::ResourceOnline(name) => format!("Start {name}"),
        Awaited::GroupOffline(name) | Awaited::ResourceOffline(name) => format!("Stop {name}"),
        Awaited::GroupMoved { group, to } => format!("Move {group} to {to}"),
        Awaited::NodeDrained { node, .. } => format!("Drain {node}"),
    }
}

pub type Watcher = Box<dyn FnOnce(&Running) -> Result<()> + Send>;

/// The watch for a request that was given earlier.
pub fn resumed(db: &ClusterDb, awaited: &Awaited) -> Result<Watcher> {
    let node_id = |name: &str| names::node_id(db, name).map_err(Problem::not_found);
    let (group, goal) = match awaited {
        Awaited::GroupOnline(group) => (group, Goal::Online),
        Awaited::GroupOffline(group) => (group, Goal::Offline),
        Awaited::GroupMoved { group, to } => (group, Goal::Moved(node_id(to)?)),
        Awaited::ResourceOnline(name) => {
            (&named_resource(db, name)?.group, Goal::ResourceOnline(name.clone()))
        }
        Awaited::ResourceOffline(name) => {
            (&named_resource(db, name)?.group, Goal::ResourceOffline(name.clone()))
        }
        Awaited::NodeDrained { node, vms } => {
            let (node, guests, has_guests) = (node_id(node)?, Guests::resumed(db, vms), !vms.is_empty());
            return Ok(Box::new(move |task| {
                task.note(has_guests.then(|| BOOTS_UNKNOWN.to_owned()));
                drain(node, guests, task)
            }));
        }
    };
    let moves_guests =
        matches!(goal, Goal::Moved(_)) && names::resources_of(db, group).any(Resource::is_machine);
    let pursuit = Pursuit::resumed(db, named_group(db, group)?, goal);
    Ok(Box::new(move |task| {
        task.note(moves_guests.then(|| BOOTS_UNKNOWN.to_owned()));
        pursuit.follow(&**task.plain(), task)
    }))
}

/// Continues an adopted watch.
pub(crate) fn resume(task: &Running) -> Result<()> {
    let db = task.node().fresh_db()?;
    let awaited = serde_json::from_str(&tasks::find(task, &db, task.id())?.0.awaits.unwrap_or_default())
        .map_err(Problem::internal)?;
    resumed(&db, &awaited)?(task)
}

/// Waits until the node is empty, and its guests run elsewhere.
pub fn drain(node: NodeId, guests: Guests, task: &Running) -> Result<()> {
    watch_drain(&**task.plain(), node, task)?;
    check_guests(&**task.plain(), node, guests, task)
}

/// The groups and volumes of a node.
#[must_use]
pub fn held(db: &ClusterDb, node: NodeId) -> Vec<&str> {
    [db.groups_of(node), db.volumes_of(node)].concat()
}

/// Why a drain is at its end, when the node holds nothing but volumes that must not move.
fn only_damaged_left(db: &ClusterDb, node: NodeId) -> Option<String> {
    let refusal = |name: &str| {
        Some(format!("{name} is not moved, because {}", move_refusal(db, db.volumes.get(name)?)?))
    };
    let reasons: Vec<String> = db.volumes_of(node).into_iter().map(refusal).collect::<Option<_>>()?;
    (db.groups_of(node).is_empty() && !reasons.is_empty()).then(|| reasons.join("; "))
}

fn watch_drain(backend: &dyn Backend, node: NodeId, task: &Running) -> Result<()> {
    let at_first = held(&*backend.fresh_db()?, node).len();
    let mut last = (String::new(), Instant::now());
    loop {
        let db = backend.db()?;
        let (name, left) = (db.node_name(node), held(&db, node));
        if left.is_empty() {
            let is_down = db.nodes.get(&node).is_some_and(|node| !node.is_up());
            task.note(is_down.then(|| {
                format!(
                    "warning: {name} is down; whatever it still owned at that time was failed over, not moved"
                )
            }));
            return Ok(());
        }
        if task.is_cancelled() {
            backend.order(Command::NodePause { node, drain: false })?;
        }
        if db.nodes.get(&node).is_none_or(|node| node.admin != AdminState::Draining) {
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("{name} is no longer being drained"),
                "Moves in progress continue. Resume the node, or drain it again.",
            ));
        }
        if let Some(why) = only_damaged_left(&db, node) {
            let next = "The node stays in the draining state. Resume it, or drain it again after the repair.";
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("{name} cannot be drained completely: {why}"),
                next,
            ));
        }
        let moving = db
            .groups_of(node)
            .into_iter()
            .find_map(|group| Some((group, movement(Some(backend), &db, &db.groups[group])?)));
        let all = at_first.max(left.len());
        let of_next = moving.as_ref().and_then(|(_, moving)| moving.percent).unwrap_or(0);
        let percent = (100 * (all - left.len()) + usize::from(of_next)) / all;
        let moving =
            moving.map(|(group, moving)| format!("; {group} is moving to {} {}", moving.to, moving.progress));
        let text = format!("{name} still has {}{}", left.join(", "), moving.unwrap_or_default());
        if text != last.0 {
            task.show(text.clone(), u8::try_from(percent).ok());
            last = (text, Instant::now());
        } else if last.1.elapsed() > STILL_MAX {
            let detail =
                format!("{text}, and nothing has moved for {} s; the drain continues", STILL_MAX.as_secs());
            return Err(Problem::new(
                ProblemKind::Conflict,
                detail,
                &format!("`csvctl node drain {name} --dry-run` shows what cannot be moved, and why."),
            ));
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

/// A saved guest resumes only after its group has left the node, so this waits for the groups first.
fn check_guests(backend: &dyn Backend, node: NodeId, mut guests: Guests, task: &Running) -> Result<()> {
    let emptied = Instant::now();
    loop {
        let db = backend.db()?;
        let arriving = guests.arriving(&db, emptied.elapsed()).join(", ");
        if arriving.is_empty() || task.is_cancelled() {
            return guests.interrupted(&db, |name| backend.guest_status(name)).map_or(Ok(()), |why| {
                let next =
                    "The drain need not be repeated. Check these VMs; `csvctl events` shows the cause.";
                Err(Problem::new(
                    ProblemKind::Conflict,
                    format!("{} is drained, but {why}", db.node_name(node)),
                    next,
                ))
            });
        }
        task.show(format!("waiting for {arriving} to start"), None);
        std::thread::sleep(LOOK_EVERY);
    }
}
