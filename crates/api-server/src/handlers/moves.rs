//! Moving groups and VMs on request.

use super::{groups, vms};
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Move, MoveHow, Problem};
use csv_cluster::db::{ClusterDb, Command, Group, MoveCause, MoveKind, Resource};
use csv_cluster::groups::manager::GroupView;
use csv_tasks::watch::pursuit::Pursuit;
use csv_tasks::watch::wait::Goal;
use csv_types::NodeId;

pub(crate) fn group(call: &Call, order: Move) -> Result<Change> {
    start(call, &*call.node().fresh_db()?, call.name(), order)
}

pub(crate) fn vm(call: &Call, order: Move) -> Result<Change> {
    let db = call.node().fresh_db()?;
    start(call, &db, &vms::named(&db, call)?.group, order)
}

/// The best node for a group besides its owner.
pub(super) fn best_other(db: &ClusterDb, view: &GroupView, group: &Group) -> Result<NodeId> {
    let mut others = groups::ranked(db, view, group);
    others.retain(|row| group.owner.is_none_or(|owner| db.node_name(owner) != row.node));
    if let Some(best) = others.iter().find(|row| row.fit) {
        return names::node_id(db, &best.node).map_err(Problem::internal);
    }
    let why = others.into_iter().map(|row| row.why).reduce(|all, next| format!("{all}; {next}"));
    Err(Problem::conflict(format!(
        "no other node can host {}: {}",
        group.name,
        why.as_deref().unwrap_or("there is none")
    )))
}

pub(super) fn release(group: &Group, to: NodeId, how: MoveKind, cause: MoveCause, reason: String) -> Command {
    Command::GroupRelease {
        name: group.name.clone(),
        generation: group.generation,
        to: Some(to),
        how,
        reason,
        cause,
    }
}

fn start(call: &Call, db: &ClusterDb, name: &str, order: Move) -> Result<Change> {
    let (group, view) = (groups::named(db, name)?, call.node().view()?);
    let to = order.to.map(|to| names::node_id(db, &to)).transpose().map_err(Problem::invalid)?;
    if group.owner.is_none() {
        let next = format!(
            "`csvctl group online {name}` starts it; `csvctl group set {name} --preferred NODE` chooses where."
        );
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("cannot move group {name}: it has no owner"),
            &next,
        ));
    }
    let to = to.map_or_else(|| best_other(db, &view, group), Ok)?;
    if group.owner == Some(to) && group.home() == Some(to) {
        return Ok(false.into());
    }
    let how = match order.how {
        Some(MoveHow::Live) | None if names::resources_of(db, name).any(Resource::is_machine) => {
            MoveKind::Live
        }
        Some(MoveHow::Quick) => MoveKind::Quick,
        Some(MoveHow::Live | MoveHow::Shutdown) | None => MoveKind::Shutdown,
    };
    if how != MoveKind::Live || crate::guest::live_obstacle(names::resources_of(db, name)).is_some() {
        crate::restarts::check_move(call.node(), db, group, to)?;
    }
    let unfit =
        groups::ranked(db, &view, group).into_iter().find(|row| !row.fit && row.node == db.node_name(to));
    let warning = unfit.map(|row| {
        format!(
            "warning: {}; moving the group there anyway as requested, but it may be moved away again",
            row.why
        )
    });
    let command = release(group, to, how, MoveCause::Order, call.reason());
    Ok(call
        .follow(db, Pursuit::order(call.node(), db, group, Goal::Moved(to), command)?)?
        .with_notes(warning))
}
