//! Operations as users see them: any node lists, shows and cancels the tasks of all nodes.

use crate::node::running::{remedies_of, to_problem};
use crate::{Backend, Result, refusal};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Role, Task, TaskState};
use csv_cluster::db::operation::Ending;
use csv_cluster::db::{ClusterDb, Command, Operation, OperationChange};
use csv_requests::request;
use std::collections::BTreeMap;

/// What an administrator can do about a blocked task.
#[must_use]
pub fn obstacle(db: &ClusterDb, record: &Operation) -> Option<Problem> {
    let Operation { id, stage, .. } = record;
    let lost = || format!("only {} can continue it, and that node is not up", db.node_name(record.driver));
    let why = stage.obstacle.as_ref().map_or_else(lost, |obstacle| obstacle.detail.clone());
    let next = format!(
        "Fix the cause, and the task continues by itself. Until then its VM and files stay reserved; `csvctl task abandon {id}` \
         releases them as they are."
    );
    let detail = format!("\"{}\" is blocked at its step \"{}\": {why}", record.title, stage.step);
    record.is_blocked(&|node| db.presence(node)).then(|| Problem::new(ProblemKind::Conflict, detail, &next))
}

/// Has the progress only if this node drives it.
pub(crate) fn shown(node: &dyn Backend, db: &ClusterDb, record: &Operation) -> Task {
    let live = node
        .ledger()
        .live()
        .get(&record.id)
        .filter(|_| record.ending.is_none())
        .map(|live| live.lock().clone());
    let (stage, obstacle) = (&record.stage, obstacle(db, record));
    let unrecorded = live.as_ref().and_then(|live| live.outcome.clone());
    let (state, mut problem) = match (record.ending, unrecorded) {
        (Some(Ending::Done), _) | (None, Some(Ok(()))) => (TaskState::Done, None),
        (Some(Ending::Failed), _) => (TaskState::Failed, stage.failure.as_ref().map(to_problem)),
        (Some(Ending::Cancelled), _) => (TaskState::Cancelled, stage.failure.as_ref().map(to_problem)),
        (None, Some(Err(problem))) => (TaskState::Failed, Some(problem)),
        // A client that waits must learn that it has to act.
        (None, None) if obstacle.is_some() => (TaskState::Failed, obstacle.clone()),
        (None, None) => (TaskState::Running, None),
    };
    let (notes, result) =
        live.as_ref().map_or((&stage.notes, &stage.result), |live| (&live.notes, &live.result));
    let remedies = live.as_ref().map_or_else(|| remedies_of(stage), |live| live.remedies.clone());
    if let Some(problem) = problem.as_mut().filter(|problem| problem.remedies.is_empty()) {
        problem.remedies = remedies.iter().filter(|advice| problem.mentions(advice)).cloned().collect();
    }
    let running = live.as_ref().filter(|_| state == TaskState::Running);
    Task {
        id: record.id.clone(),
        title: record.title.clone(),
        user: record.user.clone(),
        begun_unix_ms: record.begun_unix_ms,
        state,
        progress: running.map(|live| live.progress.clone()).unwrap_or_default(),
        percent: running.and_then(|live| live.percent),
        can_cancel: stage.can_cancel && state == TaskState::Running,
        problem,
        notes: notes.clone(),
        remedies,
        result: result.as_ref().and_then(|result| serde_json::from_str(result).ok()),
        awaits: record.awaits.as_ref().and_then(|awaits| serde_json::from_str(awaits).ok()),
        node: db.node_name(record.driver),
        blocked: obstacle.is_some(),
    }
}

fn with_progress<'a>(
    node: &dyn Backend,
    db: &ClusterDb,
    records: impl Iterator<Item = &'a Operation>,
) -> Vec<Task> {
    let mut by_node = BTreeMap::new();
    let complete = |record: &Operation| {
        let mut task = shown(node, db, record);
        if task.state == TaskState::Running && task.node != node.config().node {
            let ask = || node.ask(request::TaskProgress { node: record.driver }).unwrap_or_default();
            let absent = || (format!("waiting for {}, or for another node to take over", task.node), None);
            (task.progress, task.percent) =
                by_node.entry(record.driver).or_insert_with(ask).remove(&record.id).unwrap_or_else(absent);
        }
        task
    };
    records.map(complete).collect()
}

/// Oldest first.
pub fn all(node: &dyn Backend) -> Result<Vec<Task>> {
    let Ok(db) = node.db() else { return Ok(Vec::new()) };
    let local = node.ledger().local().clone();
    let mut tasks = with_progress(node, &db, db.operations.all().chain(local.all()));
    tasks.sort_by_key(|task| task.begun_unix_ms);
    Ok(tasks)
}

/// Also returns whether the record is only in this csvd's memory.
pub(crate) fn find(node: &dyn Backend, db: &ClusterDb, id: &str) -> Result<(Operation, bool)> {
    let local = node.ledger().local().get(id).map(|record| (record.clone(), true));
    let next =
        "`csvctl task list` shows the recent ones. If it is older, check the state of the affected object.";
    let found = local.or_else(|| db.operations.get(id).map(|record| (record.clone(), false)));
    found.ok_or_else(|| Problem::new(ProblemKind::NotFound, format!("there is no task {id}"), next))
}

pub fn get(node: &dyn Backend, id: &str) -> Result<Task> {
    let db = node.db()?;
    Ok(with_progress(node, &db, [&find(node, &db, id)?.0].into_iter()).remove(0))
}

fn change(node: &dyn Backend, is_local: bool, change: OperationChange) -> Result<()> {
    match is_local {
        true => node.ledger().local().apply(&change, &|_| Some(true)).map(drop).map_err(refusal),
        false => node.order(Command::Operation(Box::new(change))).map(drop),
    }
}

pub fn cancel(node: &dyn Backend, id: &str, role: Role) -> Result<Task> {
    let ((record, is_local), task) = (find(node, &*node.db()?, id)?, get(node, id)?);
    if record.needs_administrator && role < Role::Administer {
        return Err(Problem::new(
            ProblemKind::Forbidden,
            format!("\"{}\" is an administrator's task", task.title),
            "Ask an administrator.",
        ));
    }
    if !task.can_cancel {
        let detail = format!("\"{}\" has finished, or cannot be interrupted", task.title);
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Wait for its result with `csvctl task follow`.",
        ));
    }
    change(node, is_local, OperationChange::Cancel { id: id.to_owned() }).map(|()| task)
}

pub fn abandon(node: &dyn Backend, id: &str, user: &str) -> Result<Task> {
    let (_, is_local) = find(node, &*node.fresh_db()?, id)?;
    change(node, is_local, OperationChange::Abandon { id: id.to_owned(), user: user.to_owned() })?;
    get(node, id)
}
