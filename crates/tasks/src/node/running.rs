//! An operation as its driver sees it. As a [`Backend`], it gives commands under the operation's claims, and refuses all work once
//! another driver has taken over.

use super::effects::Effects;
use super::ledger::Live;
use crate::{Backend, LOOK_EVERY, Ledger, Result, refusal};
use csv_api_client::model::{Advice, ClusterStatus, Problem};
use csv_cluster::db::operation::{Failure, Hold, Stage};
use csv_cluster::db::{Batch, Claim, ClusterDb, Command, Operation, OperationChange};
use csv_cluster::groups::manager::GroupView;
use csv_requests::request::{self, ClusterRequest};
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use csv_types::snapshot::Owner;
use csv_types::task::TaskRef;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

const NOTES_MAX: usize = 64;
const MORE_NOTES: &str =
    "further notes were left out; `csvctl --json task list` has those of each VM's own task";
/// Of a note, and of each part of an error.
const TEXT_BYTES_MAX: usize = 2 << 10;
const DETAIL_BYTES_MAX: usize = 16 << 10;
/// Of all remedies of a task. A text whose remedy is left out keeps the API's words.
const REMEDIES_BYTES_MAX: usize = 64 << 10;
const RESULT_BYTES_MAX: usize = 192 << 10;
/// How long a reader waits for the deletion of other copies.
const CLAIM_LIMIT: Duration = Duration::from_secs(30);

pub struct Running {
    node: Arc<dyn Backend>,
    id: String,
    is_local: bool,
    live: Arc<Mutex<Live>>,
    position: Mutex<Position>,
    pub(crate) effects: Effects,
}

#[derive(Debug, Default)]
struct Position {
    turn: u64,
    is_repetition: bool,
    cause: Option<Failure>,
    commands: Vec<Command>,
}

impl std::fmt::Debug for Running {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Running").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.node.ledger().live().remove(&self.id);
    }
}

fn shortened(text: &str, bytes_max: usize) -> String {
    text.char_indices().take_while(|(at, _)| *at < bytes_max).map(|(_, character)| character).collect()
}

fn replaced() -> Problem {
    Problem::conflict("another node has taken the task over, or it was abandoned")
}

pub(crate) fn remedies_of(stage: &Stage) -> Vec<Advice> {
    stage.remedies.as_ref().and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

fn add_remedies(all: &mut Vec<Advice>, remedies: &[Advice]) {
    for advice in remedies {
        if all.contains(advice) {
            continue;
        }
        all.push(advice.clone());
        if !serde_json::to_string(all).is_ok_and(|json| json.len() <= REMEDIES_BYTES_MAX) {
            all.pop();
        }
    }
}

pub(crate) fn to_problem(failure: &Failure) -> Problem {
    Problem::stored(failure.status.into(), &failure.detail, &failure.next)
}

impl Running {
    /// From now on, and until the value is dropped, this csvd does not adopt the operation.
    pub(crate) fn new(node: &Arc<dyn Backend>, record: &Operation, is_local: bool) -> Running {
        let Stage { notes, result, .. } = record.stage.clone();
        let live = Arc::new(Mutex::new(Live {
            notes,
            remedies: remedies_of(&record.stage),
            result,
            ..Live::default()
        }));
        node.ledger().live().insert(record.id.clone(), live.clone());
        let position = Position { turn: record.turn, ..Position::default() }.into();
        Running {
            node: node.clone(),
            id: record.id.clone(),
            is_local,
            live,
            position,
            effects: Effects::default(),
        }
    }

    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The node, for work that belongs to this operation.
    #[must_use]
    pub fn node(&self) -> &dyn Backend {
        self
    }

    /// The node, for work that does not.
    pub(crate) fn plain(&self) -> &Arc<dyn Backend> {
        &self.node
    }

    /// True if the record is only in this csvd's memory.
    pub(crate) fn is_local(&self) -> bool {
        self.is_local
    }

    pub fn show(&self, progress: String, percent: Option<u8>) {
        let mut live = self.live.lock();
        let rate = live.bytes_per_s.map(|bytes| format!("{}/s of I/O", indicatif::BinaryBytes(bytes)));
        let left = live.pace.observe(Instant::now(), percent);
        let parts = [Some(shortened(&progress, TEXT_BYTES_MAX)), rate, left].into_iter().flatten();
        (live.progress, live.percent) = (Vec::from_iter(parts).join(", "), percent);
    }

    pub(crate) fn set_rate(&self, bytes_per_s: Option<u64>) {
        self.live.lock().bytes_per_s = bytes_per_s;
    }

    /// Shows a percentage that needs no explanation.
    pub fn report(&self) -> impl Fn(u8) {
        |percent| self.show(format!("{percent} % done"), Some(percent))
    }

    /// A repeated step does not repeat its notes.
    pub fn note(&self, notes: impl IntoIterator<Item = String>) {
        for note in notes.into_iter().map(|note| shortened(&note, TEXT_BYTES_MAX)) {
            let all = &mut self.live.lock().notes;
            if all.len() < NOTES_MAX && !all.contains(&note) {
                all.push(if all.len() + 1 < NOTES_MAX { note } else { MORE_NOTES.to_owned() });
            }
        }
    }

    /// Records the remedies that a note or the result mentions.
    pub fn offer(&self, remedies: &[Advice]) {
        add_remedies(&mut self.live.lock().remedies, remedies);
    }

    /// The problem as the record stores it. Its remedies are stored with those of the task.
    pub(crate) fn failure(&self, problem: &Problem) -> Failure {
        self.offer(&problem.remedies);
        let (detail, next) =
            (shortened(&problem.detail, DETAIL_BYTES_MAX), shortened(&problem.next, TEXT_BYTES_MAX));
        Failure { status: problem.status(), detail, next }
    }

    pub fn set_result(&self, result: impl serde::Serialize) {
        let text = serde_json::to_string(&result).ok().filter(|text| text.len() <= RESULT_BYTES_MAX);
        self.note(
            text.is_none().then(|| {
                format!("the result was dropped, because it has more than {RESULT_BYTES_MAX} bytes")
            }),
        );
        self.live.lock().result = text;
    }

    /// Gives these commands together with the end of the step: both happen once, or neither does.
    pub fn commit_with(&self, commands: impl IntoIterator<Item = Command>) {
        self.position.lock().commands.extend(commands);
    }

    pub(crate) fn result<T: serde::de::DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(self.live.lock().result.as_ref()?).ok()
    }

    /// False if no driver has run the current step before.
    #[must_use]
    pub fn is_repetition(&self) -> bool {
        self.position.lock().is_repetition
    }

    /// Why the operation is being undone.
    #[must_use]
    pub fn cause(&self) -> Option<Problem> {
        self.position.lock().cause.as_ref().map(to_problem)
    }

    fn with_record<T>(&self, read: impl FnOnce(&Operation) -> T) -> Option<T> {
        match self.is_local {
            true => self.node.ledger().local().running.get(&self.id).map(read),
            false => self.node.db().ok()?.operations.running.get(&self.id).map(read),
        }
    }

    /// When this is true, the work stops with an error. Work that ends well was cancelled too late.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.with_record(|record| record.is_cancelled && record.stage.can_cancel) == Some(true)
    }

    pub(crate) fn check_driver(&self) -> Result<()> {
        let turn = self.position.lock().turn;
        let is_held = self.with_record(|record| record.turn == turn) == Some(true);
        is_held.then_some(()).ok_or_else(replaced)
    }

    /// What lets a coordinator check the driver. A task that only this node knows has none.
    pub(crate) fn reference(&self) -> Option<TaskRef> {
        Some(TaskRef { id: self.id.parse().ok().filter(|_| !self.is_local)?, turn: self.turn() })
    }

    pub(crate) fn turn(&self) -> u64 {
        self.position.lock().turn
    }

    /// The user who has asked for the operation, as the owner of a copy.
    #[must_use]
    pub fn person(&self) -> Owner {
        Owner::Person { user: self.with_record(|record| record.user.clone()).unwrap_or_default() }
    }

    /// Changes the record within a step. The change lasts until the step has finished.
    pub(crate) fn amend(&self, change: impl FnOnce(&mut Stage)) -> Result<()> {
        let record = self
            .with_record(Operation::clone)
            .filter(|record| record.turn == self.turn())
            .ok_or_else(replaced)?;
        let mut stage = record.stage.clone();
        change(&mut stage);
        if stage == record.stage {
            return Ok(());
        }
        let change =
            OperationChange::Advance { hold: record.hold(), stage: stage.clone(), unless_cancelled: false };
        let sent = self.submit(change, Vec::new());
        // The outcome may be unknown.
        match self.reload().filter(|now| now.turn == record.turn + 1 && now.stage.claims == stage.claims) {
            Some(now) => self.position.lock().turn = now.turn,
            None => return sent.and(Err(replaced())),
        }
        Ok(())
    }

    /// Takes further claims, until the step has finished. Fails if another operation has one.
    pub(crate) fn claim(&self, claims: impl IntoIterator<Item = Claim>) -> Result<()> {
        self.amend(|stage| {
            let new = Vec::from_iter(claims.into_iter().filter(|claim| !stage.claims.contains(claim)));
            stage.claims.extend(new);
        })
    }

    /// Runs `work` with further claims, for which it waits briefly.
    pub fn with_claims<T>(&self, claims: &[Claim], work: impl FnOnce() -> Result<T>) -> Result<T> {
        let (before, began) =
            (self.with_record(|record| record.stage.claims.clone()).unwrap_or_default(), Instant::now());
        while let Err(problem) = self.claim(claims.to_vec()) {
            if began.elapsed() > CLAIM_LIMIT || self.check_wanted().is_err() {
                return Err(problem);
            }
            std::thread::sleep(LOOK_EVERY);
        }
        let outcome = work();
        let released = self.amend(|stage| stage.claims = before);
        outcome.and_then(|value| released.map(|()| value))
    }

    /// As the check before each request, but with everything that the cluster has decided.
    pub fn confirm_driver(&self) -> Result<()> {
        self.node.fresh_db().and_then(|_| self.check_driver())
    }

    pub(crate) fn check_wanted(&self) -> Result<()> {
        self.check_driver()?;
        if self.is_cancelled() { Err(Problem::conflict("the task was cancelled")) } else { Ok(()) }
    }

    /// Prepares for one run of the step in `record`.
    pub(crate) fn start_step(&self, record: &Operation, is_repetition: bool) {
        let cause = record.stage.failure.clone();
        *self.position.lock() = Position { turn: record.turn, is_repetition, cause, commands: Vec::new() };
    }

    pub(crate) fn take_commands(&self) -> Vec<Command> {
        std::mem::take(&mut self.position.lock().commands)
    }

    /// `stage` with the notes and the result so far.
    pub(crate) fn completed(&self, stage: Stage) -> Stage {
        let live = self.live.lock();
        let remedies = serde_json::to_string(&live.remedies).ok().filter(|_| !live.remedies.is_empty());
        Stage { notes: live.notes.clone(), remedies, result: live.result.clone(), ..stage }
    }

    pub(crate) fn show_outcome(&self, outcome: Result<()>) {
        self.live.lock().outcome = Some(outcome);
    }

    /// The current record, unless it has ended or has another driver. Waits for quorum.
    pub(crate) fn reload(&self) -> Option<Operation> {
        while !self.is_local && self.node.fresh_db().is_err() {
            // This node has left the cluster.
            self.node.db().ok()?;
            std::thread::sleep(LOOK_EVERY);
        }
        let me = self.node.view().ok()?.me;
        self.with_record(Operation::clone).filter(|record| record.driver == me)
    }

    /// Changes the record, together with `commands`. The outcome may be unknown.
    pub(crate) fn submit(&self, change: OperationChange, mut commands: Vec<Command>) -> Result<()> {
        let mut claims = match &change {
            OperationChange::Advance { stage, .. } => stage.claims.clone(),
            OperationChange::Begin(new) => new.stage.claims.clone(),
            OperationChange::End { .. }
            | OperationChange::Adopt { .. }
            | OperationChange::Cancel { .. }
            | OperationChange::Abandon { .. } => Vec::new(),
        };
        // What it holds already must not stop it from undoing its work.
        self.with_record(|record| claims.retain(|claim| !record.stage.claims.contains(claim)));
        let db = self.node.db()?;
        let both = [&db.operations, &self.node.unrecorded()];
        let excludes = |held: &Claim| claims.iter().any(|claim| claim.excludes(held));
        both.iter().try_for_each(|of| of.check_free(Some(&self.id), excludes)).map_err(refusal)?;
        // Only a job is local, and a job has no steps that commit commands.
        if !self.is_local {
            commands.push(Command::Operation(Box::new(change)));
            return self.node().order(Command::Batch(Batch { commands, ..Batch::default() })).map(drop);
        }
        self.node.ledger().local().apply(&change, &|_| Some(true)).map(drop).map_err(refusal)
    }
}

impl Backend for Running {
    fn config(&self) -> &LocalConfig {
        self.node.config()
    }

    fn config_path(&self) -> &std::path::Path {
        self.node.config_path()
    }

    fn db(&self) -> Result<Arc<ClusterDb>> {
        self.node.db()
    }

    fn property(&self, key: &str) -> Option<String> {
        self.node.property(key)
    }

    fn status(&self) -> Result<ClusterStatus> {
        self.node.status()
    }

    fn stale_since_unix_ms(&self) -> Option<u64> {
        self.node.stale_since_unix_ms()
    }

    fn view(&self) -> Result<GroupView> {
        self.node.view()
    }

    fn cluster(&self, request: ClusterRequest) -> Result<request::ClusterReply> {
        if let ClusterRequest::Control(_) = request {
            self.check_driver()?;
        }
        let (ClusterRequest::Command(ask), false) = (&request, self.is_local) else {
            return self.effects.cluster(&*self.node, request);
        };
        let mut batch = if let Command::Batch(batch) = &*ask.command {
            batch.clone()
        } else {
            Batch { commands: vec![(*ask.command).clone()], ..Batch::default() }
        };
        batch.hold = Some(Hold { id: self.id.clone(), turn: self.position.lock().turn });
        self.effects
            .cluster(&*self.node, request::Command { command: Box::new(Command::Batch(batch)) }.into())
    }

    fn volume(&self, request: &Request) -> Result<Answer> {
        self.check_driver()?;
        self.effects.volume(&*self.node, request)
    }

    fn event(&self, kind: &str, text: String) {
        self.node.event(kind, text);
    }

    fn ledger(&self) -> &Ledger {
        self.node.ledger()
    }

    fn running(&self) -> Option<&Running> {
        Some(self)
    }

    fn effects(&self) -> Option<&Effects> {
        Some(&self.effects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_api_client::model::Remedy;

    #[test]
    fn the_remedies_of_a_task_are_bounded() {
        let stop = |number: usize| Advice::from(Remedy::StopVm { vm: format!("vm{number}") });
        let mut all = Vec::new();
        add_remedies(&mut all, &[stop(0), stop(0)]);
        assert_eq!(all, [stop(0)]);
        let large =
            Remedy::Restore { snapshot: "u".into(), vm: None, paths: vec!["x".repeat(REMEDIES_BYTES_MAX)] };
        add_remedies(&mut all, &[large.into(), stop(1)]);
        assert_eq!(all, [stop(0), stop(1)]);
    }
}
