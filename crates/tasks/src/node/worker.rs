//! Runs `csvctl file-helper`, since csvd must never wait for a volume that it serves itself. This is the one protocol for such work:
//! a typed job, lines of progress, a typed reply, a deadline, and a kill when the operation is no longer wanted.

use super::programs;
use super::stall::{StallWatch, transferred_by};
use crate::{Backend, LOOK_EVERY, Result};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_file_helper::files::{Job, Operation};
use csv_file_helper::replication::LinkJob;
use csv_resource_api::holders::HOST_VARIABLE;
use csv_sys::child::Running;
use csv_sys::scope::Scope;
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// For a few changes of names, including a failover of their volume.
pub const SHORT_LIMIT_S: u32 = 60;
/// For copies of any size. One that stalls is reported, and continues when its target responds again.
pub const COPY_LIMIT_S: u32 = 30 * 24 * 3600;
/// A killed helper may be in one last system call, which an undo should not overtake.
const EXIT_LIMIT: Duration = Duration::from_secs(10);

/// The helpers of this csvd.
#[derive(Debug, Default)]
pub struct Helpers {
    is_ending: AtomicBool,
    /// Each running helper shares it.
    running: RwLock<()>,
}

impl Helpers {
    /// Kills them, because csvd is about to exit. Their tasks stay at their steps, and are adopted as after a crash.
    pub fn end(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
        let _one_may_be_unkillable = self.running.try_write_for(EXIT_LIMIT);
    }

    fn check(&self) -> Result<()> {
        if self.is_ending.load(Ordering::Relaxed) {
            Err(Problem::conflict("this node is stopping"))
        } else {
            Ok(())
        }
    }

    /// Never returns after [`Helpers::end`]: a task would take the kill for a failure of its step.
    fn run<T>(&self, helper: impl FnOnce() -> Result<T>) -> Result<T> {
        let running = self.running.read();
        let result = self.check().and_then(|()| helper());
        drop(running);
        while self.check().is_err() {
            std::thread::park();
        }
        result
    }
}

/// Runs a job that reports no progress.
pub fn in_helper<T: DeserializeOwned>(
    node: &dyn Backend,
    volume: &str,
    operation: Operation,
    limit_s: u32,
) -> Result<T> {
    follow_helper(node, volume, operation, limit_s, &|_, _| {})
}

/// `show` gets the step, which may be empty, and the percentage.
pub fn follow_helper<T: DeserializeOwned>(
    node: &dyn Backend,
    volume: &str,
    operation: Operation,
    limit_s: u32,
    show: &dyn Fn(&str, Option<u8>),
) -> Result<T> {
    node.check_wanted()?;
    let effects = node.effects().filter(|_| !operation.is_query());
    let outcome = node.ledger().helpers.run(|| supervise_helper(node, volume, operation, limit_s, show));
    node.running().inspect(|task| task.set_rate(None));
    effects.inspect(|effects| effects.record_unless_refused(&outcome));
    outcome
}

fn supervise_helper<T: DeserializeOwned>(
    node: &dyn Backend,
    volume: &str,
    operation: Operation,
    limit_s: u32,
    show: &dyn Fn(&str, Option<u8>),
) -> Result<T> {
    // A comparison may wait for hours until the other side has read its copy.
    let is_watched = limit_s == COPY_LIMIT_S
        && !matches!(&operation, Operation::Replication(job) if matches!(**job, LinkJob::Compare { .. }));
    let is_long = limit_s == COPY_LIMIT_S || limit_s > SHORT_LIMIT_S && !operation.is_query();
    let overdue = overdue(&operation, limit_s);
    let job = Job { mount_dir: node.config().mount_dir.clone(), volume: volume.to_owned(), operation };
    let csvctl = programs::beside("csvctl");
    // A scope would take longer to create than a short job takes, and each one is logged.
    let mut command = if is_long { Scope::Helper("task").command(csvctl) } else { Command::new(csvctl) };
    command.arg("--config").arg(node.config_path()).arg("file-helper");
    // `node stop` does not wait for the files of a process that has this variable.
    command.env(HOST_VARIABLE, csv_types::groups::TASK_HOST);
    let mut helper = programs::start(&mut command, &job)?.trusted();
    let group = helper.pid();
    tracing::debug!(pid = ?group, volume, "started a file helper");
    let mut watch = StallWatch::new(Instant::now());
    let record =
        |is_stalled| node.running().map_or(Ok(()), |task| task.amend(|stage| stage.is_stalled = is_stalled));
    let supervise = &mut || {
        node.ledger().helpers.check()?;
        let change = is_watched.then(|| watch.observe(Instant::now(), || transferred_by(group))).flatten();
        node.running().inspect(|task| task.set_rate(watch.bytes_per_s));
        change.map_or(Ok(()), record).and_then(|()| node.check_wanted())
    };
    let reply = await_reply(&mut helper, (Duration::from_secs(limit_s.into()), overdue), show, supervise)
        .inspect_err(|_| {
            helper.kill(EXIT_LIMIT);
        })?;
    let Some(reply) = reply else {
        let output = helper.finish(None, || false).map_err(Problem::internal)?;
        let silent = Problem::internal("csvctl file-helper exited without a reply");
        return Err(if output.success() { silent } else { programs::complaint(&output) });
    };
    helper.release();
    if watch.is_stalled {
        record(false)?;
    }
    serde_json::from_str::<Result<T>>(&reply).map_err(Problem::internal)?
}

/// The error for a helper that has not replied in time.
fn overdue(operation: &Operation, limit_s: u32) -> Problem {
    let (subject, check) = if let Operation::Replication(job) = operation {
        let host = if let LinkJob::Post { host, .. } = &**job { host } else { "the destination" };
        (host, "it and the SSH connection")
    } else if let Operation::Backup(_) = operation {
        ("the directory of the backups", "its mount")
    } else {
        ("the volume", "the volume with `csvctl volume list`")
    };
    let detail = format!("{subject} did not respond within {limit_s} s");
    Problem::new(ProblemKind::Conflict, detail, &format!("Check {check}, and try again."))
}

/// `None` if the helper exits without one.
fn await_reply(
    helper: &mut Running,
    (limit, overdue): (Duration, Problem),
    show: &dyn Fn(&str, Option<u8>),
    supervise: &mut dyn FnMut() -> Result<()>,
) -> Result<Option<String>> {
    let began = Instant::now();
    while began.elapsed() < limit {
        let has_exited = helper.poll(LOOK_EVERY);
        for line in helper.take_lines() {
            if line.starts_with('{') {
                return Ok(Some(line));
            }
            let (percent, step) = line.split_once(' ').unwrap_or((&line, ""));
            show(step, percent.parse().ok());
        }
        if has_exited {
            return Ok(None);
        }
        supervise()?;
    }
    Err(overdue)
}
