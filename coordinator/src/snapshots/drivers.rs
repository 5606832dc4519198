//! Rejects the requests of a task that has ended or has another driver (decision 077).
//!
//! A node that returns from a partition resends its calls, and may not know yet that it was replaced. The check is repeated under
//! the locks of the change, so that the next driver's work cannot come between the two.

use super::{Result, Snapshots};
use crate::request::Call;
use csv_types::snapshot::RefusalKind;
use csv_types::task::Query;
use std::time::Duration;
use uuid::Uuid;

/// Covers an election, or a restart of csvd.
pub(super) const PATIENT: Duration = Duration::from_secs(25);
/// Under locks, for which applications may be waiting. The task then repeats its request.
pub(super) const BRIEF: Duration = Duration::from_secs(2);

pub(super) fn check(
    service: &Snapshots,
    call: &Call,
    (task, turn): (Uuid, Option<u64>),
    limit: Duration,
) -> Result<()> {
    let query = Query::IsDrivenBy { node: call.at.node, turn };
    match (service.state.options.tasks)(task, query, limit) {
        Some(true) => Ok(()),
        Some(false) => Err(RefusalKind::Conflict.because("the task has ended, or another node has taken it over").into()),
        None => Err(RefusalKind::Interrupted
            .because("the volume's coordinator cannot reach the cluster to confirm the task; check `csvctl quorum show`")
            .into()),
    }
}
