//! Nodes, and their draining.

use super::moves::{self, best_other};
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{Awaited, Change, ClusterStatus, Node, NodeSpec, NodeUse, PlannedMove, Problem};
use csv_api_client::text::word;
use csv_cluster::db::volume::health::move_refusal;
use csv_cluster::db::{self, AdminState, ClusterDb, Command, MoveCause};
use csv_cluster::failover::PathState;
use csv_cluster::groups::manager::GroupView;
use csv_tasks::runner::Job;
use csv_tasks::vms::proxmox;
use csv_tasks::watch::drained;
use csv_tasks::watch::drained::Guests;
use csv_tasks::watch::watching;
use csv_tasks::watch::watching::held;
use csv_types::NodeId;

fn shown(db: &ClusterDb, view: &GroupView, status: &ClusterStatus, node: &db::Node) -> Node {
    // The status also knows when the database is from before the start of this node.
    let (state, reason) = match status.nodes.iter().find(|of| of.id == node.id) {
        Some(observed) => (observed.state.to_lowercase(), observed.reason.clone()),
        None => (word(node.display_state(view.now_unix_ms)), node.down_reason.clone()),
    };
    let report = view.reports.get(&node.id).filter(|_| node.is_up());
    Node {
        name: node.name.clone(),
        address: node.addr.to_string(),
        state,
        reason,
        since_unix_ms: node.since_unix_ms,
        version: node.version.clone(),
        may_vote: node.vote,
        reboot_pending: report.is_some_and(|report| report.is_reboot_pending),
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
    let (db, view, status) = (call.node().db()?, call.node().view()?, call.node().status()?);
    Ok(db.nodes.values().map(|node| shown(&db, &view, &status, node)).collect())
}

pub(crate) fn get(call: &Call) -> Result<Node> {
    let db = call.node().db()?;
    Ok(shown(&db, &call.node().view()?, &call.node().status()?, named(&db, call)?))
}

pub(crate) fn put(call: &Call, spec: NodeSpec) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let &db::Node { id: node, admin, .. } = named(&db, call)?;
    let left_running = || {
        let name = db.node_name(node);
        let guests =
            Vec::from_iter(proxmox::running_on(call.node(), &db, &name).into_iter().map(|guest| guest.name));
        (!guests.is_empty()).then(|| {
            format!("warning: guests of Proxmox VE keep running on {name}: {}; migrate them before you stop the node", guests.join(", "))
        })
    };
    match spec.state {
        NodeUse::Active => Ok(call.node().order(Command::NodeResume { node })?.into()),
        NodeUse::Paused => Ok(call.node().order(Command::NodePause { node, drain: false })?.into()),
        NodeUse::Drained if admin == AdminState::Paused && held(&db, node).is_empty() => {
            Ok(Change::from(false).with_notes(left_running()))
        }
        NodeUse::Drained => {
            let backend = call.api.node.clone();
            let replies = drained::replies(&db, node, move |name| backend.guest_status(name));
            let guests = Guests::before_drain(&db, node, |name| replies.get(name).cloned());
            let changed = call.node().order(Command::NodePause { node, drain: true })?;
            let awaits = Awaited::NodeDrained { node: db.node_name(node), vms: guests.names() };
            let job = Job {
                title: watching::title(&awaits),
                can_cancel: true,
                awaits: Some(awaits),
                ..Job::default()
            };
            let change = call.watch(job, move |_, task| watching::drain(node, guests, task))?;
            Ok(Change { changed, ..change }.with_notes(left_running()))
        }
    }
}

pub(crate) fn clear_quarantine(call: &Call) -> Result<Change> {
    let node = named(&*call.node().fresh_db()?, call)?.id;
    Ok(call.node().order(Command::NodeClearQuarantine { node })?.into())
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
    plan.extend(proxmox::running_on(call.node(), &db, &db.node_name(node)));
    Ok(plan)
}
