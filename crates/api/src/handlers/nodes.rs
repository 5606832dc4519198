//! Nodes, and their draining.

use super::moves::{self, best_other};
use crate::call::Call;
use crate::drained::{self, Guests};
use crate::names;
use crate::tasks::{Cancel, LOOK_EVERY, Running};
use crate::views::movement;
use crate::{Backend, Result};
use csv_admin::model::{Awaited, Change, Node, NodeSpec, NodeUse, PlannedMove, Problem};
use csv_admin::text::word;
use csv_cluster::db::volume::health::move_refusal;
use csv_cluster::db::{self, AdminState, ClusterDb, Command, MoveCause};
use csv_cluster::failover::PathState;
use csv_cluster::groups::manager::GroupView;
use csv_types::NodeId;
use std::time::{Duration, Instant};

/// A drain in which nothing has moved for so long is not watched any more.
const STILL_MAX: Duration = Duration::from_secs(300);

fn shown(db: &ClusterDb, view: &GroupView, node: &db::Node) -> Node {
    let report = view.reports.get(&node.id).filter(|_| node.is_up());
    Node {
        name: node.name.clone(),
        address: node.addr.to_string(),
        state: word(node.display_state(view.now_unix_ms)),
        reason: node.down_reason.clone(),
        since_unix_ms: node.since_unix_ms,
        version: node.version.clone(),
        may_vote: node.vote,
        volumes: db.volumes_of(node.id).into_iter().map(str::to_owned).collect(),
        groups: db.groups_of(node.id).len(),
        cpu_percent: report.map(|report| report.cpu_permille / 10),
        memory_used_mib: report.map(|report| report.memory_used_mib),
    }
}

fn named<'a>(db: &'a ClusterDb, call: &Call) -> Result<&'a db::Node> {
    Ok(&db.nodes[&names::node_id(db, call.name()).map_err(Problem::not_found)?])
}

pub(crate) fn list(call: &Call) -> Result<Vec<Node>> {
    let (db, view) = (call.node().db()?, call.node().view()?);
    Ok(db.nodes.values().map(|node| shown(&db, &view, node)).collect())
}

pub(crate) fn get(call: &Call) -> Result<Node> {
    let db = call.node().db()?;
    Ok(shown(&db, &call.node().view()?, named(&db, call)?))
}

pub(crate) fn put(call: &Call, spec: NodeSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let &db::Node { id: node, admin, .. } = named(&db, call)?;
    match spec.state {
        NodeUse::Active => Ok(call.node().order(Command::NodeResume { node })?.into()),
        NodeUse::Paused => Ok(call.node().order(Command::NodePause { node, drain: false })?.into()),
        NodeUse::Drained if admin == AdminState::Paused && held(&db, node).is_empty() => Ok(false.into()),
        NodeUse::Drained => {
            let backend = call.api.node.clone();
            let replies = drained::replies(&db, node, move |name| backend.guest_status(name));
            let guests = Guests::before_drain(&db, node, |name| replies.get(name).cloned());
            let changed = call.node().order(Command::NodePause { node, drain: true })?;
            Ok(Change { changed, ..drain_task(call, &db, node, guests)? })
        }
    }
}

pub(super) fn drain_task(call: &Call, db: &ClusterDb, node: NodeId, guests: Guests) -> Result<Change> {
    let awaits = Awaited::NodeDrained { node: db.node_name(node), vms: guests.names() };
    call.watch(format!("Drain {}", db.node_name(node)), Cancel::Possible, Some(awaits), move |api, task| {
        watch_drain(&*api.node, node, task)?;
        check_guests(&*api.node, node, guests, task)
    })
}

pub(crate) fn clear_quarantine(call: &Call) -> Result<Change> {
    let node = named(&*call.node().fresh_db()?, call)?.id;
    Ok(call.node().order(Command::NodeClearQuarantine { node })?.into())
}

fn held(db: &ClusterDb, node: NodeId) -> Vec<&str> {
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
                409,
                format!("{name} is no longer being drained"),
                "Moves in progress continue. Resume the node, or drain it again.",
            ));
        }
        if let Some(why) = only_damaged_left(&db, node) {
            let next = "The node stays in the draining state. Resume it, or drain it again after the repair.";
            return Err(Problem::new(409, format!("{name} cannot be drained completely: {why}"), next));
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
                409,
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
                Err(Problem::new(409, format!("{} is drained, but {why}", db.node_name(node)), next))
            });
        }
        task.show(format!("waiting for {arriving} to start"), None);
        std::thread::sleep(LOOK_EVERY);
    }
}

pub(crate) fn evict(call: &Call) -> Result<Change> {
    let node = call.node().fresh_db()?.node_by_name(call.name()).map(|node| node.id);
    Ok(node.map_or(Ok(false), |node| call.node().order(Command::NodeEvict { node }))?.into())
}

/// Plays the moves on a copy of the database, so that each group finds the memory that those before it have left.
pub(crate) fn drain_plan(call: &Call) -> Result<Vec<PlannedMove>> {
    let (db, view) = (call.node().db()?, call.node().view()?);
    let (node, mut copy, mut plan) = (named(&db, call)?.id, ClusterDb::clone(&db), Vec::new());
    let mut groups: Vec<_> = db.groups.values().filter(|group| group.owner == Some(node)).collect();
    groups.sort_by_key(|group| std::cmp::Reverse(group.policy.priority));
    for group in groups {
        let how = group.policy.move_kind;
        let (to, note) = match best_other(&copy, &view, group) {
            Ok(to) => {
                let release = moves::release(group, to, how, MoveCause::Drain, String::new());
                let _on_its_way = copy.apply(&release.by(view.me, view.now_unix_ms));
                let has_machines = names::resources_of(&db, &group.name).any(db::Resource::is_machine);
                (
                    vec![db.node_name(to)],
                    if has_machines {
                        format!("{how} migration")
                    } else {
                        "stopped, then started on the target node".to_owned()
                    },
                )
            }
            Err(problem) => (Vec::new(), problem.detail),
        };
        plan.push(PlannedMove { kind: "group".to_owned(), name: group.name.clone(), to, note });
    }
    for volume in db.volumes_of(node) {
        let has_path = |other: NodeId| {
            view.reports
                .get(&other)
                .and_then(|report| report.volumes.get(volume))
                .is_some_and(|report| report.path == PathState::Good)
        };
        let others =
            db.nodes.values().filter(|other| other.id != node && other.takes_volumes() && has_path(other.id));
        let refusal = db.volumes.get(volume).and_then(|volume| move_refusal(&db, volume));
        let to: Vec<String> = others.filter(|_| refusal.is_none()).map(|other| other.name.clone()).collect();
        let note = if to.is_empty() {
            "no other active node has a path to its LUN"
        } else {
            "handed over while I/O continues"
        };
        plan.push(PlannedMove {
            kind: "volume".to_owned(),
            name: volume.to_owned(),
            to,
            note: refusal.unwrap_or_else(|| note.to_owned()),
        });
    }
    Ok(plan)
}
