//! Disk compactions. The task keeps the position, and the volume's coordinator does each step.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, DiskCompaction, NewDiskCompaction, Problem};
use csv_tasks::node::paths::{locate, readable};
use csv_tasks::runner::Job;
use csv_tasks::snapshots::store::{Failure, Store};
use csv_tasks::{LOOK_EVERY, Running};
use csv_types::compaction::{Progress, Step};
use csv_types::snapshot::{RefusalKind, Reply, Request};
use std::time::{Duration, Instant};

/// A failing step is repeated for this long, which covers a failover and its grace period.
const STALL_LIMIT: Duration = Duration::from_secs(120);
const RESUME: &str = "The image is intact. Repeat the compaction to continue it.";

pub(crate) fn start(call: &Call, new: NewDiskCompaction) -> Result<Change> {
    let NewDiskCompaction { path, unshare, dry_run } = new;
    let db = call.node().fresh_db()?;
    let (volume, below) = locate(call.node(), &db, &path)?;
    let title = format!("{} {path}", if dry_run { "Examine" } else { "Compact" });
    call.job(Job { title, can_cancel: true, ..Job::default() }, move |api, task| {
        let store = Store { node: &*api.node, volume: &volume };
        let first = Step { path: below, offset: 0, unshare, dry_run };
        let done = walk(store, first.clone(), task)?;
        let extents_after = if dry_run {
            done.extents.saturating_sub(done.removed_extents)
        } else {
            walk(store, Step { dry_run: true, ..first }, task)?.extents
        };
        let Progress { extents: extents_before, copied_bytes, unshared_bytes, .. } = done;
        task.set_result(DiskCompaction {
            path,
            dry_run,
            extents_before,
            extents_after,
            copied_bytes,
            unshared_bytes,
        });
        Ok(())
    })
}

/// Runs the steps up to the end of the file, and adds up their counts.
fn walk(store: Store<'_>, mut step: Step, task: &Running) -> Result<Progress> {
    let mut sum = Progress::default();
    loop {
        let progress = advance(store, &step, task)?;
        sum.extents += progress.extents;
        sum.removed_extents += progress.removed_extents;
        sum.copied_bytes += progress.copied_bytes;
        sum.unshared_bytes += progress.unshared_bytes;
        let Some(next) = progress.next else { return Ok(sum) };
        step.offset = next;
        let percent = (next / progress.size_bytes.div_ceil(100).max(1)).min(100);
        task.show(
            if step.dry_run { "counting extents" } else { "copying" }.to_owned(),
            percent.try_into().ok(),
        );
    }
}

fn advance(store: Store<'_>, step: &Step, task: &Running) -> Result<Progress> {
    let began = Instant::now();
    while !task.is_cancelled() {
        let problem = match store.ask(Request::Compact(step.clone())) {
            Ok(Reply::Compacted(progress)) => return Ok(progress),
            Ok(_) => return Err(Problem::internal("csvfs has sent a reply of the wrong kind")),
            Err(Failure::Refused(refusal)) if step.offset > 0 || refusal.kind == RefusalKind::Full => {
                return Err(Problem::new(ProblemKind::Conflict, refusal.message, RESUME));
            }
            Err(refused @ Failure::Refused(_)) => return Err(refused.into()),
            Err(Failure::Other(problem)) => problem,
        };
        let is_down = store.node.db().is_ok_and(|db| readable(&db).get(store.volume) != Some(&true));
        if is_down || began.elapsed() > STALL_LIMIT {
            return Err(problem);
        }
        task.show(format!("waiting for {}", store.volume), None);
        std::thread::sleep(LOOK_EVERY);
    }
    Err(Problem::new(ProblemKind::Conflict, "the compaction was cancelled", RESUME))
}
