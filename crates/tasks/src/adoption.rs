//! Finds the operations that have lost their driver, and continues them.

use crate::runner;
use crate::runner::kind::Kind;
use crate::runner::steps;
use crate::runner::{JOB, WATCH};
use crate::volumes::format::Format;
use crate::watch::watching;
use crate::{Backend, Result, Running, kinds, migrate};
use csv_api_client::model::Problem;
use csv_cluster::db::operation::STRANDED;
use csv_cluster::db::{ClusterDb, Command, Operation, OperationChange};
use csv_types::NodeId;
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A job cannot be continued elsewhere, so its node gets this long to return from an outage.
const JOB_GRACE_MS: u64 = 60_000;

pub fn run(node: &Arc<dyn Backend>) -> ! {
    loop {
        std::thread::sleep(LOOK_EVERY);
        if let Err(problem) = look(node) {
            tracing::debug!(%problem, "cannot look for interrupted tasks");
        }
    }
}

/// A node adopts what its earlier csvd has left, and the leader what is left of nodes that are not up.
fn is_orphan(db: &ClusterDb, record: &Operation, (me, leads): (NodeId, bool), now_unix_ms: u64) -> bool {
    let lost_ms =
        db.nodes.get(&record.driver).map_or(u64::MAX, |driver| now_unix_ms.abs_diff(driver.since_unix_ms));
    record.driver == me
        || leads
            && record.may_pass_to(me, &|node| db.presence(node))
            && (record.kind != JOB || lost_ms > JOB_GRACE_MS)
}

pub(crate) fn look(node: &Arc<dyn Backend>) -> Result<()> {
    let db = node.db()?;
    if db.operations.running.is_empty() && !crate::runner::leftovers::is_pending(&db) {
        return Ok(());
    }
    let (status, view) = (node.status()?, node.view()?);
    if status.cut_off.is_some() {
        return Ok(());
    }
    let leads = status.leader == Some(status.node);
    for record in db.operations.running.values() {
        let is_driven = node.ledger().live().contains_key(&record.id);
        if !is_driven
            && record.kind != STRANDED
            && is_orphan(&db, record, (view.me, leads), view.now_unix_ms)
            && let Err(problem) = adopt(node, record)
        {
            tracing::debug!(%problem, id = record.id, "a task was not adopted");
        }
    }
    if leads { migrate::convert(&**node, &db) } else { Ok(()) }
}

fn adopt(node: &Arc<dyn Backend>, record: &Operation) -> Result<()> {
    // A LUN's path has no meaning on another node, so the format of an evicted node ends like a job.
    let is_foreign_format =
        record.kind == Format::NAME && record.stage.is_pinned && record.driver != node.view()?.me;
    let resume: fn(&Running) = match if is_foreign_format { JOB } else { record.kind.as_str() } {
        JOB => |task| {
            let next =
                "It may have been carried out in part. Check the result, and repeat the command.".to_owned();
            runner::finish(task, Err(Problem { next, ..steps::interruption() }));
        },
        WATCH => |task| runner::finish(task, watching::resume(task)),
        name => {
            kinds::ALL
                .iter()
                .find(|kind| kind.name == name)
                .ok_or_else(|| Problem::internal("its kind is unknown"))?
                .resume
        }
    };
    take_over(node, record, resume)
}

pub(crate) fn take_over(node: &Arc<dyn Backend>, record: &Operation, resume: fn(&Running)) -> Result<()> {
    let driver = node.view()?.me;
    node.order(Command::Operation(Box::new(OperationChange::Adopt { hold: record.hold(), driver })))?;
    runner::in_thread(
        Running::new(node, &Operation { turn: record.turn + 1, ..record.clone() }, false),
        resume,
    )
}
