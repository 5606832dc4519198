//! The steps of a fence test, which one node requests from another.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The upper half of every test key: "CSVK".
pub const KEY_PREFIX: u64 = 0x4353_564b;

/// One run of the test, which determines its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunId(pub u32);

/// Which of a run's two keys a node uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// The node on which the test was started.
    Tester,
    Peer,
}

impl Side {
    #[must_use]
    pub fn other(self) -> Side {
        if self == Side::Tester { Side::Peer } else { Side::Tester }
    }
}

impl RunId {
    #[must_use]
    pub fn random() -> RunId {
        RunId(uuid::Uuid::new_v4().as_fields().0 & !1)
    }

    #[must_use]
    pub fn key(self, side: Side) -> u64 {
        KEY_PREFIX << 32 | u64::from(self.0) | u64::from(side == Side::Peer)
    }

    #[must_use]
    pub fn owns(self, keys: &[u64]) -> bool {
        !keys.is_empty() && keys.iter().all(|key| key & !1 == self.key(Side::Tester))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Remove the keys of an interrupted test, register and reserve.
    Begin,
    /// Look for the device that has this run's keys. That proves it to be the same LUN.
    Find,
    Register,
    /// Fence the other side.
    Fence,
    /// Fill the block with this byte, through each path.
    Write(u8),
    Read,
    /// Restore the block, and remove all keys.
    End(Vec<u8>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub run: RunId,
    pub side: Side,
    /// The LUN on the node that performs the step; unused by `Action::Find`.
    pub device: PathBuf,
    pub action: Action,
}

/// What became of a write through one path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Write {
    Accepted,
    /// With a reservation conflict.
    Rejected,
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    Done,
    Device(PathBuf),
    Writes(Vec<(PathBuf, Write)>),
    Block(Vec<u8>),
    /// The array did not carry out the fence, and why.
    NotFenced(String),
}
