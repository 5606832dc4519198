//! What csvd asks a coordinator about subvolumes. It travels as a [`crate::snapshot::Request`].

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Per volume.
pub const SUBVOLUMES_MAX: usize = 256;

/// Each can be repeated, and is answered with a [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Changes nothing.
    List,
    /// Creates a subvolume, or changes its limit.
    Put {
        /// That of its directory in the volume's root.
        name: String,
        /// 0 removes the limit, and `None` keeps it.
        limit_bytes: Option<u64>,
    },
    /// Removes an empty subvolume.
    Remove(String),
}

/// The subvolumes of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Whether their limits apply.
    pub quotas: Quotas,
    /// By name.
    pub subvolumes: BTreeMap<String, Space>,
}

/// The state of project quotas on the coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Quotas {
    /// Space is counted and limited.
    On,
    /// The file system had no subvolume when it was mounted.
    NeedRemount,
    /// The kernel lacks them.
    Unsupported,
}

/// The space of one subvolume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// 0 if it has no limit.
    pub limit_bytes: u64,
    /// Known only while quotas are on.
    pub used_bytes: Option<u64>,
}
