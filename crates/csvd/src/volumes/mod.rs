//! The volumes on this node.

pub(crate) mod adapters;
pub(crate) mod agent;
pub(crate) mod copies;
pub(crate) mod directories;
pub(crate) mod fence_request;

use crate::supervisor::Supervisor;
use agent::Agent;
use std::path::PathBuf;
use std::sync::Arc;

/// A volume that runs on this node.
pub(crate) struct LocalVolume {
    pub(crate) name: String,
    pub(crate) csvfs: Arc<Supervisor>,
    /// Where the LUN is, if this node has a path.
    pub(crate) device: Option<PathBuf>,
    pub(crate) agent: Arc<Agent>,
}
