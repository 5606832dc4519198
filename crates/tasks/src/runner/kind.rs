//! What a kind of operation consists of: its state, its claims, and a table of steps.

use super::steps::{Flow, Recovery, Rule};
use crate::{Result, Running};
use csv_cluster::db::Claim;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The value is the operation's state. What a step changes in it is recorded when the step has finished, and is lost if it fails. So
/// a step may only create what the state named before it, or [`Kind::undo`] would not find it.
///
/// The state and the names of the steps are stored formats, which a node of the next release must be able to adopt.
pub trait Kind: Serialize + DeserializeOwned + 'static {
    const NAME: &'static str;
    const STEPS: &'static [Step<Self>];

    /// True if a repeated request gets the running operation instead of a refusal. Never for one that copies a present
    /// state, which it may have captured before that request.
    fn joins(&self) -> bool {
        false
    }

    /// True for the work of schedules, which would otherwise push what users have done out of the history.
    fn is_routine(&self) -> bool {
        false
    }

    fn title(&self) -> String;

    /// Taken together with the state. If another operation holds one of them, the step that has led to this state fails.
    fn claims(&self) -> Vec<Claim>;

    /// Removes what the steps have left. It is repeated until it succeeds.
    fn undo(&mut self, _task: &Running) -> Result<Flow> {
        Ok(Flow::Next)
    }
}

type Run<K> = fn(&mut K, &Running) -> Result<Flow>;

#[derive(Debug)]
pub struct Step<K> {
    pub rule: Rule,
    pub(crate) run: Run<K>,
}

impl<K> Step<K> {
    /// See [`Recovery::Undo`]. It can be cancelled.
    pub(crate) const fn undoable(name: &'static str, run: Run<K>) -> Step<K> {
        Step { rule: Rule::new(name, Recovery::Undo), run }
    }

    /// See [`Recovery::Repeat`].
    pub(crate) const fn repeatable(name: &'static str, run: Run<K>) -> Step<K> {
        Step { rule: Rule::new(name, Recovery::Repeat), run }
    }

    /// See [`Recovery::Finish`].
    pub(crate) const fn required(name: &'static str, run: Run<K>) -> Step<K> {
        Step { rule: Rule::new(name, Recovery::Finish), run }
    }

    pub(crate) const fn cancellable(self) -> Step<K> {
        Step { rule: Rule { can_cancel: true, ..self.rule }, ..self }
    }

    pub(crate) const fn pinned(self) -> Step<K> {
        Step { rule: Rule { is_pinned: true, ..self.rule }, ..self }
    }

    pub(crate) const fn queued(self) -> Step<K> {
        Step { rule: Rule { queues: true, ..self.rule }, ..self }
    }
}
