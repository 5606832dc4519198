//! The state machine that every kind of operation follows. A kind is a table of steps, and this module decides from that table what
//! comes after each event. It does no I/O.

use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;

/// The name of the step that every kind has besides its table. It must succeed.
pub const UNDO: &str = "undo";

/// What happens when a step does not finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// An error or the loss of the driver undoes the operation.
    Undo,
    /// An error undoes the operation. A new driver repeats the step.
    Repeat,
    /// The operation is past its commit point, so the step is repeated until it succeeds.
    Finish,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    pub name: &'static str,
    pub recovery: Recovery,
    pub can_cancel: bool,
    /// Only the node that has begun the operation can run the step.
    pub is_pinned: bool,
    /// The step is repeated if the database refuses its result, as when another operation was faster with a claim.
    pub queues: bool,
}

impl Rule {
    #[must_use]
    pub const fn new(name: &'static str, recovery: Recovery) -> Rule {
        Rule {
            name,
            recovery,
            can_cancel: matches!(recovery, Recovery::Undo),
            is_pinned: false,
            queues: false,
        }
    }
}

/// How a step has finished.
#[derive(Debug, Clone, PartialEq)]
pub enum Flow {
    /// After the last step the operation is done, and after [`UNDO`] it has failed.
    Next,
    Goto(&'static str),
    /// The operation has succeeded, even if it was being undone.
    Done,
    /// The step knows that it has changed nothing, so the operation can still be undone.
    Undo(Problem),
    /// The operation ends without an undo.
    Fail(Problem),
}

#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    Finished(Flow),
    Failed(Problem),
    /// The database has refused the commands or claims with which the step has finished.
    Refused(Problem),
    /// This driver has taken over at the step, which may have run partly or wholly.
    Adopted,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    Run,
    /// Runs the step again after a pause.
    Retry(Problem),
    Enter(Rule),
    Undo(Problem),
    Succeed,
    /// Without a problem, for the cause of the undo.
    Fail(Option<Problem>),
}

/// The rule of a step, if this release knows it.
#[must_use]
pub fn rule(steps: &[Rule], name: &str) -> Option<Rule> {
    steps.iter().copied().chain([Rule::new(UNDO, Recovery::Finish)]).find(|rule| rule.name == name)
}

#[must_use]
pub fn interruption() -> Problem {
    Problem::new(
        ProblemKind::Conflict,
        "the task was interrupted, because its node failed or lost contact, or its csvd restarted",
        "Repeat the command.",
    )
}

#[must_use]
pub fn next(steps: &[Rule], at: Rule, event: Event) -> Next {
    match (event, at.recovery) {
        (Event::Adopted, Recovery::Undo) => Next::Undo(interruption()),
        (Event::Adopted, Recovery::Repeat | Recovery::Finish) => Next::Run,
        (Event::Refused(problem), _) if at.queues => Next::Retry(problem),
        (Event::Failed(problem) | Event::Refused(problem), Recovery::Finish) => Next::Retry(problem),
        // The cluster or the volume was unavailable.
        (Event::Failed(problem), Recovery::Repeat) if problem.kind.is_outage() => Next::Retry(problem),
        (Event::Finished(Flow::Undo(problem)), _) if at.name == UNDO => Next::Retry(problem),
        (Event::Failed(problem) | Event::Refused(problem) | Event::Finished(Flow::Undo(problem)), _) => {
            Next::Undo(problem)
        }
        (Event::Finished(Flow::Done), _) => Next::Succeed,
        (Event::Finished(Flow::Fail(problem)), _) => Next::Fail(Some(problem)),
        (Event::Finished(Flow::Next), _) if at.name == UNDO => Next::Fail(None),
        (Event::Finished(Flow::Next), _) => steps
            .iter()
            .skip_while(|rule| **rule != at)
            .nth(1)
            .map_or(Next::Succeed, |rule| Next::Enter(*rule)),
        (Event::Finished(Flow::Goto(name)), _) => rule(steps, name)
            .map_or_else(|| Next::Retry(Problem::internal(format!("there is no step {name}"))), Next::Enter),
    }
}
