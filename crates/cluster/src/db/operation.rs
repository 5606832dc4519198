//! The records of long operations, with their claims and a bounded history (decision 072). The database does not interpret an
//! operation's state; it decides who drives the operation and what others may do meanwhile.

use super::ClusterDb;
use super::claim::{Access, Claim};
use super::refused::Refused;
use csv_types::NodeId;
use csv_types::task::Query;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Operations that run at a time.
pub const RUNNING_MAX: usize = 2048;
/// The history drops its oldest record above this count, or this many bytes.
pub const HISTORY_MAX: usize = 512;
const HISTORY_BYTES_MAX: usize = 2 << 20;
/// Of the routine operations in the history, for each ending.
const ROUTINE_MAX: usize = 128;
/// Of one stage. It fits into a command together with its escapes.
pub const STAGE_BYTES_MAX: usize = 384 << 10;

/// An error, as the API reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub status: u16,
    pub detail: String,
    pub next: String,
}

/// The part of a record that its driver changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stage {
    pub step: String,
    /// JSON, which belongs to the kind. It may hold hidden properties.
    pub state: String,
    pub claims: Vec<Claim>,
    pub can_cancel: bool,
    /// No other node can take over at this step.
    pub is_pinned: bool,
    /// Why the operation is being undone, or has failed.
    pub failure: Option<Failure>,
    /// Why a step that must succeed keeps failing.
    pub obstacle: Option<Failure>,
    /// The step's transfer has stopped advancing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stalled: bool,
    pub notes: Vec<String>,
    /// JSON: the remedies that the texts mention. Earlier releases drop them, so their size must not decide anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedies: Option<String>,
    /// JSON.
    pub result: Option<String>,
}

impl Stage {
    fn bytes(&self) -> usize {
        let failures = self.failure.iter().chain(&self.obstacle).flat_map(|of| [&of.detail, &of.next]);
        let texts = [&self.state].into_iter().chain(&self.notes).chain(&self.result).chain(failures);
        texts.map(String::len).chain(self.claims.iter().map(|claim| claim.to_string().len())).sum()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    Done,
    Failed,
    Cancelled,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub id: String,
    pub kind: String,
    pub title: String,
    pub user: String,
    /// Operators cannot cancel it.
    pub needs_administrator: bool,
    pub begun_unix_ms: u64,
    /// Identifies the request, if a repetition is to join this operation.
    pub request: Option<String>,
    /// JSON: the state that the operation only waits for, if it does nothing else.
    pub awaits: Option<String>,
    pub driver: NodeId,
    /// Grows with each step and each adoption, so that a late or duplicated command is refused.
    pub turn: u64,
    pub stage: Stage,
    pub is_cancelled: bool,
    pub ending: Option<Ending>,
    /// It must not displace other records from the history.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_routine: bool,
}

impl Operation {
    #[must_use]
    pub fn hold(&self) -> Hold {
        Hold { id: self.id.clone(), turn: self.turn }
    }

    /// The refusal for somebody who needs what this operation has claimed.
    #[must_use]
    pub fn refusal(&self, claim: &Claim) -> Refused {
        Refused::Claimed { what: claim.to_string(), title: self.title.clone(), id: self.id.clone() }
    }
}

/// A driver's proof that it still drives an operation, at the step that it has read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub id: String,
    pub turn: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OperationChange {
    Begin(Operation),
    /// With `unless_cancelled`, a cancellation that was accepted before this command wins.
    Advance {
        hold: Hold,
        stage: Stage,
        unless_cancelled: bool,
    },
    End {
        hold: Hold,
        stage: Stage,
        ending: Ending,
    },
    /// A node takes over from its own earlier csvd, or from a node that is not up.
    Adopt {
        hold: Hold,
        driver: NodeId,
    },
    Cancel {
        id: String,
    },
    /// An administrator releases the claims of a blocked operation, which is left unfinished.
    Abandon {
        id: String,
        user: String,
    },
}

/// The kind of an operation that no node may continue.
pub const STRANDED: &str = "stranded";

/// Whether a node is up; `None` if it was removed from the cluster.
pub type Presence<'a> = &'a dyn Fn(NodeId) -> Option<bool>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Operations {
    pub running: BTreeMap<String, Operation>,
    /// Oldest first.
    pub ended: VecDeque<Operation>,
}

impl Operations {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.running.is_empty() && self.ended.is_empty()
    }

    pub fn all(&self) -> impl Iterator<Item = &Operation> {
        self.ended.iter().chain(self.running.values())
    }

    #[must_use]
    pub fn get(&self, id: &str) -> Option<&Operation> {
        self.running.get(id).or_else(|| self.ended.iter().find(|operation| operation.id == id))
    }

    pub(super) fn bytes(&self) -> usize {
        self.all().map(|operation| operation.title.len() + operation.stage.bytes()).sum()
    }

    /// The first claim that `matches`, with its holder, which is not the operation `except`.
    pub fn holder(
        &self,
        except: Option<&str>,
        matches: impl Fn(&Claim) -> bool,
    ) -> Option<(&Operation, &Claim)> {
        let mut others = self.running.values().filter(|other| Some(other.id.as_str()) != except);
        others.find_map(|other| Some((other, other.stage.claims.iter().find(|claim| matches(claim))?)))
    }

    /// Fails, and names the holder, if there is one as in [`Operations::holder`].
    pub fn check_free(&self, except: Option<&str>, matches: impl Fn(&Claim) -> bool) -> Result<(), Refused> {
        self.holder(except, matches).map_or(Ok(()), |(holder, claim)| Err(holder.refusal(claim)))
    }

    /// The operation, unless it has ended, advanced or been adopted since.
    pub fn held(&self, Hold { id, turn }: &Hold) -> Result<&Operation, Refused> {
        let held = self.running.get(id).filter(|operation| operation.turn == *turn);
        held.ok_or_else(|| Refused::Task {
            id: id.clone(),
            why: "has ended, or another node has taken it over".into(),
        })
    }

    /// Returns false if the change was made already.
    pub fn apply(&mut self, change: &OperationChange, presence: Presence<'_>) -> Result<bool, Refused> {
        let mut operation = match change {
            OperationChange::Begin(new) if self.get(&new.id).is_some() => return Ok(false),
            OperationChange::Begin(_) if self.running.len() >= RUNNING_MAX => {
                return Err(Refused::TooMany { what: "running tasks".into(), max: RUNNING_MAX as u64 });
            }
            OperationChange::Begin(new) => Operation { ending: None, ..new.clone() },
            OperationChange::Advance { hold, .. }
            | OperationChange::End { hold, .. }
            | OperationChange::Adopt { hold, .. } => {
                Operation { turn: hold.turn + 1, ..self.held(hold)?.clone() }
            }
            OperationChange::Cancel { id } | OperationChange::Abandon { id, .. } => {
                let gone = || Refused::Task { id: id.clone(), why: "has ended".into() };
                self.running.get(id).ok_or_else(gone)?.clone()
            }
        };
        operation
            .change(change, presence)
            .map_err(|why| Refused::Task { id: operation.id.clone(), why: why.into() })?;
        if operation.ending.is_some() {
            operation.stage = Stage {
                state: String::new(),
                claims: Vec::new(),
                can_cancel: false,
                obstacle: None,
                ..operation.stage
            };
        }
        if operation.stage.bytes() > STAGE_BYTES_MAX {
            return Err(Refused::Invalid(format!(
                "the record of a task is limited to {STAGE_BYTES_MAX} bytes"
            )));
        }
        let claims = &operation.stage.claims;
        self.check_free(Some(&operation.id), |held| claims.iter().any(|claim| claim.excludes(held)))?;
        Ok(self.store(operation))
    }

    /// Blocks the running operations for good, because this database may be older than their end. Repeating a step could then overwrite
    /// newer data. Their claims stay until an administrator abandons them.
    pub(super) fn strand(&mut self, why: &str) {
        self.running.retain(|_, operation| !operation.stage.claims.is_empty());
        for operation in self.running.values_mut() {
            let detail = format!("{why}, so it is not known how far the task has come");
            let next = format!("Check its VM and files, then run `csvctl task abandon {}`.", operation.id);
            (operation.kind, operation.turn) = (STRANDED.to_owned(), operation.turn + 1);
            (operation.stage.obstacle, operation.stage.can_cancel) =
                (Some(Failure { status: 409, detail, next }), false);
        }
    }

    fn store(&mut self, operation: Operation) -> bool {
        if operation.ending.is_none() {
            return self.running.insert(operation.id.clone(), operation.clone()) != Some(operation);
        }
        self.running.remove(&operation.id);
        let ending = operation.ending;
        self.ended.push_back(operation);
        let is_routine = |ended: &Operation| ended.is_routine && ended.ending == ending;
        if self.ended.iter().filter(|ended| is_routine(ended)).count() > ROUTINE_MAX {
            self.ended.iter().position(is_routine).and_then(|oldest| self.ended.remove(oldest));
        }
        let mut bytes: usize = self.ended.iter().map(|ended| ended.stage.bytes()).sum();
        while self.ended.len() > HISTORY_MAX || bytes > HISTORY_BYTES_MAX {
            bytes -= self.ended.pop_front().map_or(bytes, |oldest| oldest.stage.bytes());
        }
        true
    }
}

impl ClusterDb {
    /// Answers the coordinator of `volume`.
    #[must_use]
    pub fn answer_about_task(&self, volume: &str, id: &str, query: Query) -> bool {
        let task = self.operations.running.get(id);
        let replaces = |claim: &Claim| matches!(claim, Claim::Path { volume: on, access: Access::Replace, .. } if on == volume);
        match query {
            Query::IsDrivenBy { node, turn } => {
                task.is_some_and(|task| task.driver == node && turn.is_none_or(|turn| turn == task.turn))
            }
            Query::IsReplacing => task.is_some_and(|task| task.stage.claims.iter().any(replaces)),
        }
    }
}

impl Operation {
    /// True if it cannot continue until an administrator removes the cause.
    #[must_use]
    pub fn is_blocked(&self, presence: Presence<'_>) -> bool {
        self.ending.is_none()
            && (self.stage.obstacle.is_some() || self.stage.is_pinned && presence(self.driver) == Some(false))
    }

    /// True unless another node is, or may still be, working on it.
    #[must_use]
    pub fn may_pass_to(&self, node: NodeId, presence: Presence<'_>) -> bool {
        node == self.driver || presence(self.driver).is_none_or(|is_up| !is_up && !self.stage.is_pinned)
    }

    fn change(&mut self, change: &OperationChange, presence: Presence<'_>) -> Result<(), &'static str> {
        match change {
            OperationChange::Begin(_) => {}
            OperationChange::Advance { unless_cancelled: true, .. } if self.is_cancelled => {
                return Err("was cancelled");
            }
            OperationChange::Advance { stage, .. } => self.stage = stage.clone(),
            OperationChange::End { stage, ending, .. } => {
                (self.stage, self.ending) = (stage.clone(), Some(*ending))
            }
            OperationChange::Adopt { driver, .. } if self.may_pass_to(*driver, presence) => {
                self.driver = *driver
            }
            OperationChange::Adopt { .. } => return Err("stays with its node"),
            OperationChange::Cancel { .. } if self.stage.can_cancel => self.is_cancelled = true,
            OperationChange::Cancel { .. } => return Err("cannot be interrupted at this step"),
            OperationChange::Abandon { user, .. } if self.is_blocked(presence) => {
                let detail = format!("{user} has abandoned the task at its step \"{}\"", self.stage.step);
                let next =
                    "Its work is neither finished nor undone. Check its VM and files before you use them."
                        .into();
                (self.stage.failure, self.ending) =
                    (Some(Failure { status: 409, detail, next }), Some(Ending::Failed));
            }
            OperationChange::Abandon { .. } => return Err("is not blocked, so it cannot be abandoned"),
        }
        Ok(())
    }
}
