//! Orders that take their time. Each has a thread that does its work, or watches the cluster do it.

use crate::{Result, unix_ms};
use csv_admin::model::{Awaited, Problem, Role, Task, TaskState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

const NOTES_MAX: usize = 64;
const RUNNING_MAX: usize = 128;
/// With so many, the oldest that has ended is forgotten.
const KEPT_MAX: usize = 256;
/// A task that watches looks so often.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cancel {
    Possible,
    Impossible,
}

/// A task as its thread sees it.
#[derive(Debug)]
pub(crate) struct Running {
    task: watch::Sender<Task>,
    /// Who may not give the order may not cancel it.
    needs: Role,
    is_cancelled: AtomicBool,
}

impl Running {
    pub(crate) fn show(&self, progress: String, percent: Option<u8>) {
        self.task.send_modify(|task| (task.progress, task.percent) = (progress, percent));
    }

    pub(crate) fn note(&self, notes: impl IntoIterator<Item = String>) {
        self.task.send_modify(|task| task.notes.extend(notes.into_iter().take(NOTES_MAX - task.notes.len())));
    }

    pub(crate) fn set_result(&self, result: impl serde::Serialize) {
        self.task.send_modify(|task| task.result = serde_json::to_value(result).ok());
    }

    /// When this is true, the work undoes what it can and ends with an error. Work that ends well was cancelled too late.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    fn runs(&self) -> bool {
        self.task.borrow().state == TaskState::Running
    }

    fn end(&self, outcome: Result<()>) {
        let state = match outcome {
            Ok(()) => TaskState::Done,
            Err(_) if self.is_cancelled() => TaskState::Cancelled,
            Err(_) => TaskState::Failed,
        };
        self.task.send_modify(|task| {
            (task.state, task.problem, task.can_cancel) = (state, outcome.err(), false);
            (task.progress, task.percent) = (String::new(), None);
        });
    }
}

/// The oldest comes first.
#[derive(Debug, Default)]
pub(crate) struct Tasks(Mutex<Vec<Arc<Running>>>);

impl Tasks {
    /// To be asked before an order is given that may need a task.
    pub(crate) fn check_room(&self) -> Result<()> {
        if self.0.lock().iter().filter(|running| running.runs()).count() < RUNNING_MAX {
            return Ok(());
        }
        Err(Problem::new(
            429,
            format!("this node already runs the maximum of {RUNNING_MAX} tasks"),
            "Wait for some of them to finish, or cancel them.",
        ))
    }

    pub(crate) fn start(
        &self,
        title: String,
        (user, needs): (&str, Role),
        cancel: Cancel,
        awaits: Option<Awaited>,
        work: impl FnOnce(&Running) -> Result<()> + Send + 'static,
    ) -> Result<Task> {
        let task = Task {
            id: uuid::Uuid::new_v4().to_string(),
            title,
            user: user.to_owned(),
            begun_unix_ms: unix_ms(),
            state: TaskState::Running,
            progress: String::new(),
            percent: None,
            can_cancel: cancel == Cancel::Possible,
            problem: None,
            notes: Vec::new(),
            result: None,
            awaits,
        };
        let running = Arc::new(Running {
            task: watch::Sender::new(task.clone()),
            needs,
            is_cancelled: AtomicBool::new(false),
        });
        let own = running.clone();
        std::thread::Builder::new()
            .name("api-task".into())
            .spawn(move || own.end(work(&own)))
            .map_err(Problem::internal)?;
        let mut all = self.0.lock();
        if all.len() >= KEPT_MAX
            && let Some(oldest) = all.iter().position(|running| !running.runs())
        {
            all.remove(oldest);
        }
        all.push(running);
        Ok(task)
    }

    pub(crate) fn all(&self) -> Vec<Task> {
        self.0.lock().iter().map(|running| running.task.borrow().clone()).collect()
    }

    /// The task that does this already, if one does.
    pub(crate) fn running(&self, title: &str) -> Option<Task> {
        self.all().into_iter().find(|task| task.state == TaskState::Running && task.title == title)
    }

    pub(crate) fn find(&self, id: &str) -> Result<Arc<Running>> {
        let found = self.0.lock().iter().find(|running| running.task.borrow().id == id).cloned();
        let next = "A task is known only to the node that accepted the request, and only until its csvd exits. Check \
                    the state of the affected object.";
        found.ok_or_else(|| Problem::new(404, format!("there is no task {id} on this node"), next))
    }

    pub(crate) fn get(&self, id: &str) -> Result<Task> {
        Ok(self.find(id)?.task.borrow().clone())
    }

    /// The task when it has ended, or as it is after `limit`.
    pub(crate) async fn wait(&self, id: &str, limit: Duration) -> Result<Task> {
        let mut task = self.find(id)?.task.subscribe();
        let _ = tokio::time::timeout(limit, task.wait_for(|task| task.state != TaskState::Running)).await;
        Ok(task.borrow().clone())
    }

    pub(crate) fn cancel(&self, id: &str, role: Role) -> Result<Task> {
        let (running, task) = (self.find(id)?, self.get(id)?);
        if role < running.needs {
            return Err(Problem::new(
                403,
                format!("\"{}\" is an administrator's task", task.title),
                "Ask an administrator.",
            ));
        }
        if !task.can_cancel {
            let detail = format!("\"{}\" has finished, or cannot be interrupted", task.title);
            return Err(Problem::new(409, detail, "Wait for its result with `csvctl task follow`."));
        }
        running.is_cancelled.store(true, Ordering::Relaxed);
        Ok(task)
    }
}
