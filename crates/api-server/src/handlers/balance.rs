//! Moving VMs off overloaded nodes on request.

use super::{groups, moves};
use crate::call::Call;
use crate::{Backend, Result, names};
use csv_api_client::model::{Balance, BalanceMove, Change, NotMoved, Problem};
use csv_cluster::db::{ClusterDb, MoveCause, MoveKind};
use csv_requests::request;
use csv_tasks::watch::pursuit::Pursuit;
use csv_tasks::watch::wait::Goal;

pub(crate) fn plan(call: &Call) -> Result<Balance> {
    let (db, found) = (call.node().db()?, call.node().ask(request::BalanceDryRun {})?);
    let moves = found.moves.into_iter().map(|of| BalanceMove {
        group: of.group,
        from: db.node_name(of.from),
        to: db.node_name(of.to),
        why: of.why,
        failed: None,
    });
    let kept = found.kept.into_iter().map(|of| NotMoved { what: of.what, why: of.why });
    Ok(Balance { moves: moves.collect(), kept: kept.collect() })
}

/// Orders all moves, then waits for one after the other while they run side by side.
pub(crate) fn run(call: &Call) -> Result<Change> {
    let (db, mut balance, watches) = (call.node().fresh_db()?, plan(call)?, call.watches()?);
    let changed = !balance.moves.is_empty();
    let started = call.task("Balance the nodes".to_owned(), move |api, task| {
        let ordered: Vec<_> = balance.moves.iter().map(|of| order(&*api.node, &db, of)).collect();
        for (of, pursuit) in balance.moves.iter_mut().zip(ordered) {
            let moved =
                pursuit.and_then(|pursuit| if watches { pursuit.follow(&*api.node, task) } else { Ok(()) });
            of.failed = moved.err().map(|problem| problem.detail);
        }
        task.set_result(&balance);
        let failed: Vec<_> = balance
            .moves
            .iter()
            .filter_map(|of| Some(format!("{}: {}", of.group, of.failed.as_ref()?)))
            .collect();
        let detail = format!(
            "{} of {} groups were not moved:\n{}",
            failed.len(),
            balance.moves.len(),
            failed.join("\n")
        );
        if failed.is_empty() { Ok(()) } else { Err(Problem::conflict(detail)) }
    })?;
    Ok(Change { changed, ..started })
}

fn order(node: &dyn Backend, db: &ClusterDb, of: &BalanceMove) -> Result<Pursuit> {
    let (group, to) = (groups::named(db, &of.group)?, names::node_id(db, &of.to).map_err(Problem::conflict)?);
    if group.owner.is_none_or(|owner| db.node_name(owner) != of.from) {
        return Err(Problem::conflict(format!("the group is no longer on {}", of.from)));
    }
    let command = moves::release(group, to, MoveKind::Live, MoveCause::Balance, of.why.clone());
    Pursuit::order(node, db, group, Goal::Moved(to), command)
}
