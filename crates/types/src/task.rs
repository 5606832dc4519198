//! What a coordinator knows of the cluster's tasks. It keeps no list of them, but queries its csvd before a task changes a volume.

use crate::NodeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// What the temporary files of a task are named after. The task's ID follows.
pub const FILE_PREFIX: &str = ".csv-task-";
/// What the bookkeeping entries of a disk move are named after. They can be created on a full volume.
pub const MOVE_PREFIX: &str = ".csv-move-";

/// The task for which a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRef {
    /// The task's ID.
    pub id: Uuid,
    /// Grows with each step and each change of the driver.
    pub turn: u64,
}

/// A question about a task, which csvd answers from everything that the cluster has decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Query {
    /// Is the task running, and driven by this node?
    IsDrivenBy {
        /// The node that has sent the request.
        node: NodeId,
        /// Absent for a file operation, which carries none.
        turn: Option<u64>,
    },
    /// Does the task still claim files of the volume in order to replace them?
    IsReplacing,
}

/// The task to which a file with this name belongs.
#[must_use]
pub fn owner_of(name: &[u8]) -> Option<Uuid> {
    let (_, rest) =
        name.starts_with(b".").then(|| std::str::from_utf8(name).ok())??.split_once(FILE_PREFIX)?;
    rest.get(..uuid::fmt::Hyphenated::LENGTH)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_name_and_its_partial_name_have_an_owner() {
        let id = Uuid::from_u128(7);
        for name in [format!("{FILE_PREFIX}{id}-0.qcow2"), format!(".{FILE_PREFIX}{id}-0.partial")] {
            assert_eq!(owner_of(name.as_bytes()), Some(id));
        }
        assert_eq!([owner_of(b".csv-task-notes"), owner_of(b"disk.img")], [None, None]);
    }
}
