//! Begins operations, and advances them. After each change of a record the runner reads it again and continues from what it says, so
//! a command whose outcome was unknown needs no other handling.

pub mod kind;
pub(crate) mod leftovers;
pub mod steps;
pub mod tasks;
#[cfg(test)]
mod tests;

use crate::node::running::to_problem;
use crate::runner::kind::Kind;
use crate::runner::steps::{Event, Next, Recovery, Rule, UNDO};
use crate::{Backend, Result, Running, refusal};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Problem, Role, Task};
use csv_cluster::db::operation::{Ending, Stage};
use csv_cluster::db::{Batch, Claim, ClusterDb, Command, Operation, OperationChange};
use csv_vm::disk_move::reached;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Operations that one node begins and drives at a time.
const RUNNING_MAX: usize = 128;
/// A step that must succeed counts as blocked after failing for this long. A failover of a VM or a volume takes less.
const BLOCKED_AFTER: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 120 });
const RETRY: Duration = Duration::from_secs(1);
const RETRY_BLOCKED: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 5_000 });
const QUEUE_LIMIT: Duration = Duration::from_secs(20);

/// Who asks for an operation.
#[derive(Debug, Clone)]
pub struct Requester {
    pub user: String,
    /// The role that may cancel it.
    pub needs: Role,
    /// The revisions that resources must still have.
    pub expect: BTreeMap<String, u64>,
    /// The request has changed something before its task.
    pub has_effects: bool,
}

/// Work that only this csvd can do, since it is not a [`Kind`]. Its record gives it claims and a history.
#[derive(Debug, Clone, Default)]
pub struct Job {
    pub title: String,
    pub can_cancel: bool,
    pub claims: Vec<Claim>,
    /// The same claims mean the same request, which joins this job.
    pub joins: bool,
    /// Waits for other jobs that have its claims, since those are short.
    pub queues: bool,
    /// If the job only watches the cluster, another node can continue that.
    pub awaits: Option<csv_api_client::model::Awaited>,
    /// See [`Kind::is_routine`].
    pub is_routine: bool,
}

/// The kinds in the records of jobs.
pub const JOB: &str = "job";
pub const WATCH: &str = "watch";

/// To be asked before a command is given that may need a task.
pub fn check_room(node: &dyn Backend) -> Result<()> {
    if node.ledger().live().len() < RUNNING_MAX {
        return Ok(());
    }
    let detail = format!("this node already runs the maximum of {RUNNING_MAX} tasks");
    Err(Problem::new(ProblemKind::Busy, detail, "Wait for some of them to finish, or cancel them."))
}

fn record(
    node: &dyn Backend,
    by: &Requester,
    (kind, title): (&str, String),
    stage: Stage,
    (joins, is_routine): (bool, bool),
) -> Result<Operation> {
    let (view, mut hasher) = (node.view()?, DefaultHasher::new());
    (kind, &stage.state, format!("{:?}", stage.claims)).hash(&mut hasher);
    Ok(Operation {
        id: uuid::Uuid::new_v4().to_string(),
        kind: kind.to_owned(),
        title,
        user: by.user.clone(),
        needs_administrator: by.needs == Role::Administer,
        begun_unix_ms: view.now_unix_ms,
        request: joins.then(|| format!("{:x}", hasher.finish())),
        awaits: None,
        driver: view.me,
        turn: 0,
        stage,
        is_cancelled: false,
        ending: None,
        is_routine,
    })
}

fn stage<K: Kind>(kind: &K, rule: Rule) -> Result<Stage> {
    Ok(Stage {
        step: rule.name.to_owned(),
        state: serde_json::to_string(kind).map_err(Problem::internal)?,
        claims: kind.claims(),
        can_cancel: rule.can_cancel,
        is_pinned: rule.is_pinned,
        ..Stage::default()
    })
}

/// The record of a new operation.
pub fn new_record<K: Kind>(node: &dyn Backend, by: &Requester, kind: &K) -> Result<Operation> {
    record(
        node,
        by,
        (K::NAME, kind.title()),
        stage(kind, K::STEPS[0].rule)?,
        (kind.joins(), kind.is_routine()),
    )
}

/// Begins an operation, unless the same request is running.
pub fn begin<K: Kind>(node: &Arc<dyn Backend>, by: &Requester, kind: &K) -> Result<Change> {
    check_room(&**node)?;
    begin_record::<K>(node, by, &new_record(&**node, by, kind)?)
}

pub(crate) fn begin_record<K: Kind>(
    node: &Arc<dyn Backend>,
    by: &Requester,
    record: &Operation,
) -> Result<Change> {
    crate::runner::leftovers::check_done(&*node.db()?)?;
    open(node, by, record, false)?.start(|task| drive::<K>(task, false))
}

/// Runs `work` in a thread. A job that claims no VM or file also runs without quorum, and is then known only to this node.
pub fn spawn(
    node: &Arc<dyn Backend>,
    by: &Requester,
    job: Job,
    work: impl FnOnce(&Running) -> Result<()> + Send + 'static,
) -> Result<Change> {
    let needs_quorum = job.claims.iter().any(|claim| !matches!(claim, Claim::Activity { .. }));
    let mut is_local = !needs_quorum && node.status()?.cut_off.is_some();
    let awaits = job.awaits.as_ref().map(|awaits| serde_json::json!(awaits).to_string());
    let stage = Stage { claims: job.claims, can_cancel: job.can_cancel, ..Stage::default() };
    let kind = if job.awaits.is_some() { WATCH } else { JOB };
    let mut record =
        Operation { awaits, ..record(&**node, by, (kind, job.title), stage, (job.joins, job.is_routine))? };
    let began = Instant::now();
    loop {
        let problem = match open(node, by, &record, is_local) {
            Ok(opened) => return opened.start(|task| finish(task, work(task))),
            Err(problem) => problem,
        };
        // The command that it watches was given, so the request has not failed.
        if problem.kind.is_outage() && !needs_quorum && !is_local {
            (is_local, record.id) = (true, uuid::Uuid::new_v4().to_string());
            continue;
        }
        if !job.queues || problem.kind != ProblemKind::Conflict || began.elapsed() > QUEUE_LIMIT {
            return Err(problem);
        }
        let others = node.operations(&*node.fresh_db()?);
        let holder = others.holder(None, |held| record.stage.claims.iter().any(|claim| claim.excludes(held)));
        if holder.is_some_and(|(holder, _)| holder.kind != JOB) {
            return Err(problem);
        }
        std::thread::sleep(crate::LOOK_EVERY / 4);
    }
}

enum Opened {
    /// The same request is running.
    Joined(Task),
    New(Running, Task),
}

impl Opened {
    fn start(self, drive: impl FnOnce(&Running) + Send + 'static) -> Result<Change> {
        match self {
            Opened::Joined(task) => Ok(Change { task: Some(task), ..false.into() }),
            Opened::New(running, task) => {
                in_thread(running, drive).map(|()| Change { task: Some(task), ..true.into() })
            }
        }
    }
}

fn open(node: &Arc<dyn Backend>, by: &Requester, record: &Operation, is_local: bool) -> Result<Opened> {
    let same = |db: &ClusterDb| {
        let mut running = node.operations(db).running.into_values();
        let same = running.find(|other| {
            other.request.is_some() && other.request == record.request && other.id != record.id
        })?;
        Some(Opened::Joined(tasks::shown(&**node, db, &same)))
    };
    if let Some(joined) = same(&*node.db()?) {
        return Ok(joined);
    }
    let task = Running::new(node, record, is_local);
    if by.has_effects {
        task.effects.record();
    }
    if let Err(problem) = insert(&task, by, record) {
        let is_refused = problem.kind == ProblemKind::Conflict && record.request.is_some();
        return is_refused.then(|| same(&*node.fresh_db().ok()?)).flatten().ok_or(problem);
    }
    Ok(Opened::New(task, tasks::shown(&**node, &*node.db()?, record)))
}

fn insert(task: &Running, by: &Requester, record: &Operation) -> Result<()> {
    let (node, begin) = (task.plain(), OperationChange::Begin(record.clone()));
    if task.is_local() {
        return task.submit(begin, Vec::new());
    }
    let excludes = |held: &Claim| record.stage.claims.iter().any(|claim| claim.excludes(held));
    node.unrecorded().check_free(None, excludes).map_err(refusal)?;
    let commands = vec![Command::Operation(Box::new(begin))];
    let batch = Command::Batch(Batch { expect: by.expect.clone(), commands, ..Batch::default() });
    match node.order(batch.clone()) {
        // The database recognises a repetition.
        Err(problem) if problem.kind == ProblemKind::OutcomeUnknown => {
            node.order(batch).map_err(|_| problem)?
        }
        known => known?,
    };
    if !node.db()?.operations.running.contains_key(&record.id) {
        node.fresh_db()?;
    }
    Ok(())
}

/// If there is no thread, the operation is adopted later.
pub(crate) fn in_thread(task: Running, drive: impl FnOnce(&Running) + Send + 'static) -> Result<()> {
    let id = task.id().parse().ok();
    tracing::debug!(task = task.id(), "starting a task");
    std::thread::Builder::new()
        .name("api-task".into())
        .spawn(move || csv_sys::log::working_for(id, || drive(&task)))
        .map(drop)
        .map_err(Problem::internal)
}

/// Changes the record. An error means that the database has refused the change.
fn commit(task: &Running, record: &Operation, change: &OperationChange, commands: &[Command]) -> Result<()> {
    tracing::debug!(kind = record.kind, step = record.stage.step, "recording the outcome of a step");
    loop {
        let Err(problem) = task.submit(change.clone(), commands.to_vec()) else { return Ok(()) };
        if task.reload().is_none_or(|now| now.turn != record.turn) {
            return Ok(());
        }
        if task.is_local() || !problem.kind.is_outage() {
            return Err(problem);
        }
    }
}

fn end(task: &Running, record: &Operation, outcome: Result<()>, commands: &[Command]) -> Result<()> {
    let ending = match outcome {
        Ok(()) => Ending::Done,
        Err(_) if record.is_cancelled => Ending::Cancelled,
        Err(_) => Ending::Failed,
    };
    let (step, failure) =
        (record.stage.step.clone(), outcome.err().map(|problem| task.failure(&task.effects.settle(problem))));
    let stage = task.completed(Stage { step, failure, ..Stage::default() });
    commit(task, record, &OperationChange::End { hold: record.hold(), stage, ending }, commands)
}

/// Ends a job. Its node shows the outcome even while it cannot be recorded.
pub(crate) fn finish(task: &Running, outcome: Result<()>) {
    if task.plain().status().is_ok_and(|status| status.cut_off.is_some()) {
        task.show_outcome(outcome.clone().map_err(|problem| task.effects.settle(problem)));
    }
    if let Some(Err(problem)) = task.reload().map(|record| end(task, &record, outcome, &[])) {
        tracing::warn!(%problem, "the end of a task was not recorded");
    }
}

/// Advances an operation until it has ended, or has another driver.
pub(crate) fn drive<K: Kind>(task: &Running, is_adopted: bool) {
    if is_adopted {
        task.effects.record();
    }
    let steps = Vec::from_iter(K::STEPS.iter().map(|step| step.rule));
    let mut driver =
        Driver { task, steps, event: is_adopted.then_some(Event::Adopted), attempted: None, has_run: false };
    while let Some(record) = task.reload() {
        driver.advance::<K>(&record);
    }
}

struct Driver<'a> {
    task: &'a Running,
    steps: Vec<Rule>,
    /// What has happened at the recorded step, if it is not to be run now.
    event: Option<Event>,
    /// When the recorded step was first run or held up, unless that is yet to come.
    attempted: Option<Instant>,
    has_run: bool,
}

impl Driver<'_> {
    fn advance<K: Kind>(&mut self, record: &Operation) {
        let task = self.task;
        task.start_step(record, self.has_run);
        let known = steps::rule(&self.steps, &record.stage.step)
            .zip(serde_json::from_str::<K>(&record.stage.state).ok());
        let Some((rule, mut kind)) = known else {
            return self.retry(record, &Problem::internal("the task's record is from another release"));
        };
        if let Ok(Err(problem)) = task.db().map(|db| task.node().check_records(&db)) {
            return self.retry(record, &problem);
        }
        self.attempted.get_or_insert_with(Instant::now);
        self.has_run = true;
        let event = self.event.take().unwrap_or_else(|| run(task, &mut kind, rule));
        // The step may have amended the record.
        let record = &Operation { turn: task.turn(), ..record.clone() };
        let commands = if matches!(event, Event::Finished(_)) { task.take_commands() } else { Vec::new() };
        let advance = |stage, unless_cancelled| {
            let stage = task.completed(stage);
            commit(
                task,
                record,
                &OperationChange::Advance { hold: record.hold(), stage, unless_cancelled },
                &commands,
            )
        };
        let committed = match steps::next(&self.steps, rule, event) {
            Next::Run => return,
            Next::Retry(problem) => return self.retry(record, &problem),
            Next::Enter(next) => stage(&kind, next).and_then(|stage| advance(stage, rule.can_cancel)),
            // The recorded state names all that the step may have created.
            Next::Undo(cause) => {
                let (step, failure) = (UNDO.to_owned(), Some(task.failure(&task.effects.settle(cause))));
                advance(
                    Stage { step, failure, can_cancel: false, obstacle: None, ..record.stage.clone() },
                    false,
                )
            }
            Next::Succeed => end(task, record, Ok(()), &commands),
            Next::Fail(problem) => {
                let cause = problem.or(record.stage.failure.as_ref().map(to_problem));
                end(task, record, Err(cause.unwrap_or_else(steps::interruption)), &commands)
            }
        };
        match committed {
            Ok(()) => (self.attempted, self.has_run) = (None, false),
            Err(problem) => {
                self.event = Some(Event::Refused(problem));
                std::thread::sleep(crate::LOOK_EVERY / 4);
            }
        }
    }

    fn retry(&mut self, record: &Operation, problem: &Problem) {
        self.task.show(format!("waiting: {}", problem.detail), None);
        let obstacle = Some(self.task.failure(problem));
        let is_blocked = self.attempted.get_or_insert_with(Instant::now).elapsed() > BLOCKED_AFTER;
        if is_blocked && record.stage.obstacle != obstacle {
            let stage = self.task.completed(Stage { obstacle, ..record.stage.clone() });
            let change = OperationChange::Advance { hold: record.hold(), stage, unless_cancelled: false };
            let _tried_again = commit(self.task, record, &change, &[]);
        }
        std::thread::sleep(if is_blocked { RETRY_BLOCKED } else { RETRY });
    }
}

fn run<K: Kind>(task: &Running, kind: &mut K, rule: Rule) -> Event {
    let step = K::STEPS
        .iter()
        .find(|step| step.rule == rule)
        .map_or(K::undo as fn(&mut K, &Running) -> _, |step| step.run);
    task.show(rule.name.replace('-', " "), None);
    let wanted = if rule.recovery == Recovery::Finish { Ok(()) } else { task.check_wanted() };
    let run_dir = &task.plain().config().run_dir;
    reached(run_dir, &format!("{}.before-{}", K::NAME, rule.name));
    let event = wanted.and_then(|()| step(kind, task)).map_or_else(Event::Failed, Event::Finished);
    reached(run_dir, &format!("{}.{}", K::NAME, rule.name));
    event
}
