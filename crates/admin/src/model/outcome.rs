//! What comes of a request: a change, a task, or a problem.

use csv_cluster::db::Refused;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Why a request failed (RFC 9457).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// The meaning of the status, in a few words.
    pub title: String,
    pub status: u16,
    /// What failed, and on which object.
    pub detail: String,
    /// What to do next.
    pub next: String,
}

impl Problem {
    /// Its media type.
    pub const JSON: &str = "application/problem+json";

    /// Each status that a problem may have, with its title.
    pub const TITLES: [(u16, &str); 13] = [
        (400, "Bad Request"),
        (401, "Unauthorized"),
        (403, "Forbidden"),
        (404, "Not Found"),
        (405, "Method Not Allowed"),
        (408, "Request Timeout"),
        (409, "Conflict"),
        (413, "Content Too Large"),
        (422, "Unprocessable Content"),
        (429, "Too Many Requests"),
        (500, "Internal Server Error"),
        (503, "Service Unavailable"),
        (504, "Gateway Timeout"),
    ];

    pub fn new(status: u16, detail: impl std::fmt::Display, next: &str) -> Problem {
        let title = Problem::TITLES.iter().find(|(of, _)| *of == status).map_or("", |(_, title)| title);
        Problem { title: title.to_owned(), status, detail: format!("{detail:#}"), next: next.to_owned() }
    }

    /// csv-web and csvd both read bodies, and refuse them in the same words.
    pub fn no_json(error: impl std::fmt::Display) -> Problem {
        Problem::new(
            400,
            format!("the body is not a JSON object: {error}"),
            "Correct the request; nothing was changed.",
        )
    }

    /// The request is well formed, and asks for something that cannot be.
    pub fn invalid(detail: impl std::fmt::Display) -> Problem {
        Problem::new(422, detail, "Correct the request; nothing was changed.")
    }

    pub fn not_found(detail: impl std::fmt::Display) -> Problem {
        Problem::new(404, detail, "Check the name; the object may have been removed.")
    }

    /// The cluster's state does not allow it now.
    pub fn conflict(detail: impl std::fmt::Display) -> Problem {
        Problem::new(409, detail, "Fix the cause and try again. The event log may have details.")
    }

    pub fn no_majority(detail: impl std::fmt::Display) -> Problem {
        Problem::new(
            503,
            detail,
            "Nothing was changed. Try another node, or bring nodes back up until the cluster has quorum.",
        )
    }

    pub fn internal(detail: impl std::fmt::Display) -> Problem {
        Problem::new(500, detail, "Check the node's log; `csvctl diagnose` collects it for a report.")
    }

    pub fn too_large() -> Problem {
        Problem::new(
            413,
            format!("a request is limited to {BODY_BYTES_MAX} bytes"),
            "Send a smaller request.",
        )
    }

    pub fn not_signed_in(detail: &str) -> Problem {
        Problem::new(401, detail, "Sign in, or send a token as `Authorization: Bearer TOKEN`.")
    }
}

/// The body of a request has no more bytes.
pub const BODY_BYTES_MAX: usize = 128 << 10;

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n{}", self.detail, self.next)
    }
}

impl std::error::Error for Problem {}

impl From<Refused> for Problem {
    fn from(refused: Refused) -> Problem {
        if matches!(
            refused,
            Refused::BadName { .. } | Refused::Invalid(_) | Refused::Setting(_) | Refused::NotFound { .. }
        ) {
            return Problem::invalid(refused);
        }
        Problem::conflict(refused)
    }
}

/// The response to a change request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Change {
    /// False if the requested state already applied.
    pub changed: bool,
    /// The task that continues after the response, if any.
    pub task: Option<Task>,
}

impl From<bool> for Change {
    fn from(changed: bool) -> Change {
        Change { changed, task: None }
    }
}

/// A long-running request. Only the node that accepted it knows the task; the requested change outlives both.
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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TaskState {
    Running,
    Done,
    Failed,
    Cancelled,
}
