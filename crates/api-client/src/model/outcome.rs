//! What comes of a request: a change, a task, or a problem.

use crate::model::{Advice, ProblemKind, Remedy, for_csvctl};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Why a request failed (RFC 9457).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// The meaning of the status, in a few words.
    pub title: String,
    #[serde(rename = "status")]
    #[schema(value_type = u16)]
    pub kind: ProblemKind,
    /// What failed, and on which object.
    pub detail: String,
    /// What to do next.
    pub next: String,
    /// The request was refused before its first effect. Otherwise a part of it may have been applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// The remedies that `detail` and `next` mention.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Advice>,
}

const UNCHANGED: &str = "Nothing was changed.";

/// Removes the number that follows the description of a system error.
fn without_error_numbers(text: &str) -> String {
    let mut parts = text.split(" (os error ");
    let first = parts.next().unwrap_or_default();
    parts.fold(first.to_owned(), |all, part| all + part.split_once(')').map_or(part, |(_, rest)| rest))
}

impl Problem {
    /// Its media type.
    pub const JSON: &str = "application/problem+json";

    pub fn new(kind: ProblemKind, detail: impl std::fmt::Display, next: &str) -> Problem {
        let title = ProblemKind::TITLES.iter().find(|(of, _)| *of == kind).map_or("", |(_, title)| title);
        let detail = without_error_numbers(&format!("{detail:#}"));
        Problem {
            title: title.to_owned(),
            kind,
            detail,
            next: next.to_owned(),
            unchanged: false,
            remedies: Vec::new(),
        }
    }

    /// Puts the remedy in place of the first `{}` in `next`. Use this instead of naming an option or a command of csvctl.
    #[must_use]
    pub fn with_remedy(mut self, remedy: Remedy) -> Problem {
        let advice = Advice::from(remedy);
        self.next = self.next.replacen("{}", &advice.text, 1);
        self.remedies.push(advice);
        self
    }

    /// Adds those of `remedies` that the texts mention, in the API's words or in csvctl's. This is for an error that has arrived as
    /// text, from another process or another site.
    #[must_use]
    pub fn recognizing(mut self, remedies: impl IntoIterator<Item = Remedy>) -> Problem {
        for advice in remedies.into_iter().map(Advice::from) {
            for text in [&mut self.detail, &mut self.next] {
                *text = text.replace(&advice.remedy.for_csvctl(), &advice.text);
            }
            if self.mentions(&advice) && !self.remedies.contains(&advice) {
                self.remedies.push(advice);
            }
        }
        self
    }

    #[must_use]
    pub fn mentions(&self, advice: &Advice) -> bool {
        self.detail.contains(&advice.text) || self.next.contains(&advice.text)
    }

    /// A check has failed. Only this says that nothing was changed, and the API withdraws that if the request has had an effect.
    pub fn refusal(kind: ProblemKind, detail: impl std::fmt::Display, next: &str) -> Problem {
        Problem { unchanged: true, ..Problem::new(kind, detail, format!("{next} {UNCHANGED}").trim_start()) }
    }

    /// The problem of an ended task, whose record has only these parts.
    #[must_use]
    pub fn stored(kind: ProblemKind, detail: &str, next: &str) -> Problem {
        Problem { unchanged: next.ends_with(UNCHANGED), ..Problem::new(kind, detail, next) }
    }

    /// The same problem, for a request that has already had an effect.
    #[must_use]
    pub fn after_effect(self) -> Problem {
        Problem {
            next: self.next.strip_suffix(UNCHANGED).unwrap_or(&self.next).trim_end().to_owned(),
            unchanged: false,
            ..self
        }
    }

    /// The HTTP status of its response.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.kind.into()
    }

    /// csv-web and csvd both read bodies, and refuse them in the same words.
    pub fn no_json(error: impl std::fmt::Display) -> Problem {
        Problem::refusal(
            ProblemKind::Malformed,
            format!("the body is not a JSON object: {error}"),
            "Correct the request.",
        )
    }

    /// The request is well formed, and asks for something that cannot be.
    pub fn invalid(detail: impl std::fmt::Display) -> Problem {
        Problem::refusal(ProblemKind::Invalid, detail, "Correct the request.")
    }

    pub fn not_found(detail: impl std::fmt::Display) -> Problem {
        Problem::new(ProblemKind::NotFound, detail, "Check the name; the object may have been removed.")
    }

    /// The cluster's state does not allow it now.
    pub fn conflict(detail: impl std::fmt::Display) -> Problem {
        Problem::new(
            ProblemKind::Conflict,
            detail,
            "Fix the cause and try again. The event log may have details.",
        )
    }

    pub fn no_majority(detail: impl std::fmt::Display) -> Problem {
        Problem::refusal(
            ProblemKind::Unavailable,
            detail,
            "Try another node, or bring nodes back up until the cluster has quorum.",
        )
    }

    pub fn internal(detail: impl std::fmt::Display) -> Problem {
        Problem::new(
            ProblemKind::Internal,
            detail,
            "Check the node's log; `csvctl diagnose` collects it for a report.",
        )
    }

    pub fn too_large() -> Problem {
        Problem::new(
            ProblemKind::TooLarge,
            format!("a request is limited to {BODY_BYTES_MAX} bytes"),
            "Send a smaller request.",
        )
    }

    pub fn not_signed_in(detail: &str) -> Problem {
        Problem::new(
            ProblemKind::NotSignedIn,
            detail,
            "Sign in, or send a token as `Authorization: Bearer TOKEN`.",
        )
    }
}

/// The body of a request has no more bytes.
pub const BODY_BYTES_MAX: usize = 128 << 10;
/// For the lists of VMs and snapshots that two sites exchange.
pub const SITE_BODY_BYTES_MAX: usize = 16 << 20;

/// In csvctl's words.
impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(for_csvctl(&format!("{}\n{}", self.detail, self.next), &self.remedies).trim_end())
    }
}

impl std::error::Error for Problem {}

/// The response to a change request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Change {
    /// False if the requested state already applied.
    pub changed: bool,
    /// The task that continues after the response, if any.
    pub task: Option<Task>,
    /// Warnings and advice for the user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Change {
    /// Fails if its task has failed or was cancelled.
    pub fn check(mut self) -> anyhow::Result<Change> {
        let Some(task) = &mut self.task else { return Ok(self) };
        anyhow::ensure!(
            task.state != TaskState::Cancelled,
            "the task was cancelled; `csvctl events` shows by whom"
        );
        task.problem.take().map_or(Ok(self), |problem| Err(problem.into()))
    }

    /// The result of its task, or null.
    pub fn result(&self) -> serde_json::Value {
        self.task.as_ref().and_then(|task| task.result.clone()).unwrap_or_default()
    }

    #[must_use]
    pub fn with_notes(mut self, notes: impl IntoIterator<Item = String>) -> Change {
        self.notes.extend(notes);
        self
    }

    /// This change followed by another, whose task it takes.
    #[must_use]
    pub fn then(self, next: Change) -> Change {
        Change { changed: self.changed || next.changed, task: next.task, ..self }.with_notes(next.notes)
    }
}

impl From<bool> for Change {
    fn from(changed: bool) -> Change {
        Change { changed, task: None, notes: Vec::new() }
    }
}

/// A long-running request. Every node knows it, and it continues or is undone if its node fails.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Task {
    pub id: String,
    pub title: String,
    pub user: String,
    pub begun_unix_ms: u64,
    pub state: TaskState,
    /// Description of the current step.
    pub progress: String,
    /// Progress from 0 to 100, if known.
    pub percent: Option<u8>,
    pub can_cancel: bool,
    /// Why the task failed.
    pub problem: Option<Problem>,
    /// Warnings and advice for the user.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The remedies that its problem, its notes and its result mention.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Advice>,
    /// What it has produced; the route's summary names the type.
    pub result: Option<serde_json::Value>,
    /// Set if the task only watches the cluster. If its node is lost, send this to `POST /v1/tasks` on any node.
    pub awaits: Option<Awaited>,
    /// The node that runs it.
    #[serde(default)]
    pub node: String,
    /// It needs an administrator, and its state is `failed` meanwhile. It keeps its VM and files reserved, and continues when the
    /// cause is fixed.
    #[serde(default)]
    pub blocked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TaskState {
    Running,
    Done,
    Failed,
    Cancelled,
}

/// A state that has been requested, and that the cluster reaches automatically.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Awaited {
    GroupOnline(String),
    GroupOffline(String),
    GroupMoved {
        group: String,
        to: String,
    },
    ResourceOnline(String),
    ResourceOffline(String),
    NodeDrained {
        node: String,
        /// The VMs that are to keep running.
        vms: Vec<String>,
    },
}

/// The query of every route that can start a task.
#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
pub struct WatchOption {
    /// With false, no task is started that would only watch the cluster carry out the request.
    #[serde(default, deserialize_with = "super::typed::switch")]
    pub watch: Option<bool>,
}

/// The query of a route that creates or changes an object.
#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
pub struct Precondition {
    /// With false, only create the object. With true, only change it.
    #[serde(default, deserialize_with = "super::typed::switch")]
    pub exists: Option<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_before_the_first_effect_says_that_nothing_was_changed() {
        let refusal = Problem::invalid("no");
        assert!(refusal.unchanged && refusal.next.ends_with(UNCHANGED));
        let late = refusal.after_effect();
        assert_eq!((late.unchanged, late.next.as_str()), (false, "Correct the request."));
    }

    #[test]
    fn a_system_error_has_no_number() {
        let detail = format!("cannot write a: {}; try b", std::io::Error::from_raw_os_error(28));
        assert_eq!(Problem::conflict(detail).detail, "cannot write a: No space left on device; try b");
    }
}
