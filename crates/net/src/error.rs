//! What became of a call, and TLS errors in plain words.

use csv_proto::cluster::{Refusal, RefusalKind};
use std::error::Error;
use tokio_rustls::rustls::{AlertDescription, Error as TlsError};
use tonic::{Code, Status};

/// What became of a call that got no good answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// It was not sent: no connection, or the peer is not known. Nothing happened.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// It was sent, and no answer came in time. It may have happened.
    #[error("no response in time")]
    TimedOut,
    /// It was sent, then the connection broke. It may have happened.
    #[error("the connection was lost during the call: {0}")]
    Lost(String),
    /// The peer looked at it and refused. Nothing happened, except with [`RefusalKind::UnknownOutcome`].
    #[error("refused: {0}")]
    Refused(Refusal),
    /// The peer does not take calls from this node: evicted, of another cluster, speaking for another.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The answer was not understood, or a message was too large for the other side. It may have happened.
    #[error("protocol error: {0}")]
    Protocol(String),
}

impl CallError {
    /// Must the caller reckon with both: that it happened, and that it did not?
    #[must_use]
    pub fn may_have_happened(&self) -> bool {
        match self {
            CallError::TimedOut | CallError::Lost(_) | CallError::Protocol(_) => true,
            CallError::Refused(refusal) => refusal.kind == RefusalKind::UnknownOutcome,
            CallError::Unreachable(_) | CallError::NotAllowed(_) => false,
        }
    }

    pub(crate) fn from_status(status: &Status) -> CallError {
        let text = status.message().to_owned();
        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => CallError::NotAllowed(text),
            Code::OutOfRange | Code::DataLoss => CallError::Protocol(text),
            Code::ResourceExhausted => CallError::Refused(Refusal::new(RefusalKind::Busy, text)),
            // A message that the peer does not understand, or a call that it does not have: nothing happened.
            Code::InvalidArgument
            | Code::Unimplemented
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::NotFound
            | Code::AlreadyExists => CallError::Refused(Refusal::new(RefusalKind::Failed, text)),
            Code::DeadlineExceeded => CallError::TimedOut,
            Code::Ok | Code::Cancelled | Code::Unknown | Code::Internal | Code::Unavailable => {
                // A status displays itself with the debug form of its causes.
                broken(
                    &status
                        .source()
                        .map(with_sources)
                        .map_or(text.clone(), |cause| format!("{text}: {cause}")),
                )
            }
        }
    }
}

/// An error's text with its causes', each once.
pub(crate) fn with_sources(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

/// A connection that ended under a call. In TLS 1.3 a server tells only after the handshake that it refuses the
/// client's certificate; HTTP/2 passes it on as text.
fn broken(text: &str) -> CallError {
    if text.contains("received fatal alert") {
        return CallError::NotAllowed(format!(
            "the peer does not accept this node's certificate ({text}); it belongs to another cluster, or one \
             of the clocks is wrong"
        ));
    }
    CallError::Lost(text.to_owned())
}

/// An error of a TLS handshake in plain words. Nodes of early releases look at clocks and at their cluster's authority.
pub(crate) fn explain_tls(error: &std::io::Error) -> String {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>());
    match tls {
        Some(TlsError::AlertReceived(AlertDescription::CertificateExpired)) => {
            "it considers this node's certificate expired or not yet valid; compare the clocks".to_owned()
        }
        Some(TlsError::AlertReceived(AlertDescription::UnknownCA | AlertDescription::BadCertificate)) => {
            "it does not accept this node's certificate; the two belong to different clusters".to_owned()
        }
        Some(_) | None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_never_a_failure() {
        for code in
            [Code::Unknown, Code::Internal, Code::Unavailable, Code::Cancelled, Code::DeadlineExceeded]
        {
            assert!(CallError::from_status(&Status::new(code, "x")).may_have_happened(), "{code}");
        }
        for code in [Code::PermissionDenied, Code::Unimplemented, Code::FailedPrecondition] {
            assert!(!CallError::from_status(&Status::new(code, "x")).may_have_happened(), "{code}");
        }
    }
}
