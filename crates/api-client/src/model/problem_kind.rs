//! The kinds of failure, which decide between retry and undo, and their HTTP statuses.

use serde::{Deserialize, Serialize};

/// Its HTTP status stands for it in JSON and in the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u16", into = "u16")]
#[repr(u16)]
pub enum ProblemKind {
    Malformed = 400,
    NotSignedIn = 401,
    Forbidden = 403,
    NotFound = 404,
    WrongMethod = 405,
    SlowRequest = 408,
    /// The cluster's state does not allow it now.
    Conflict = 409,
    /// The object has changed since it was read.
    Outdated = 412,
    TooLarge = 413,
    WrongRange = 416,
    Invalid = 422,
    Busy = 429,
    Internal = 500,
    /// Quorum, a node or a volume is missing.
    Unavailable = 503,
    /// The change may have been applied.
    OutcomeUnknown = 504,
}

impl ProblemKind {
    /// Every kind, with the title of its status.
    pub const TITLES: [(ProblemKind, &str); 15] = [
        (Self::Malformed, "Bad Request"),
        (Self::NotSignedIn, "Unauthorized"),
        (Self::Forbidden, "Forbidden"),
        (Self::NotFound, "Not Found"),
        (Self::WrongMethod, "Method Not Allowed"),
        (Self::SlowRequest, "Request Timeout"),
        (Self::Conflict, "Conflict"),
        (Self::Outdated, "Precondition Failed"),
        (Self::TooLarge, "Content Too Large"),
        (Self::WrongRange, "Range Not Satisfiable"),
        (Self::Invalid, "Unprocessable Content"),
        (Self::Busy, "Too Many Requests"),
        (Self::Internal, "Internal Server Error"),
        (Self::Unavailable, "Service Unavailable"),
        (Self::OutcomeUnknown, "Gateway Timeout"),
    ];

    /// Whether an outage caused it, so that the same request may succeed later.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(self, Self::Unavailable | Self::OutcomeUnknown)
    }
}

impl From<ProblemKind> for u16 {
    fn from(kind: ProblemKind) -> u16 {
        kind as u16
    }
}

impl From<u16> for ProblemKind {
    fn from(status: u16) -> ProblemKind {
        Self::TITLES
            .iter()
            .map(|(kind, _)| *kind)
            .find(|kind| *kind as u16 == status)
            .unwrap_or(Self::Internal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_stored_as_its_status() {
        assert_eq!(serde_json::to_string(&ProblemKind::OutcomeUnknown).unwrap(), "504");
        assert!(ProblemKind::TITLES.iter().all(|(kind, _)| ProblemKind::from(u16::from(*kind)) == *kind));
        assert_eq!(serde_json::from_str::<ProblemKind>("418").unwrap(), ProblemKind::Internal);
    }
}
