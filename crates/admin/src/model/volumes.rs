//! Volumes, the LUNs below them and the disks on them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    pub name: String,
    pub fs: String,
    /// online, starting, releasing, offline or failed.
    pub state: String,
    pub reason: String,
    pub coordinator: Option<String>,
    pub preferred: Vec<String>,
    /// Absent while nobody coordinates it.
    pub size_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub modes: Vec<NodeMode>,
}

/// How one node reaches the data of a volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeMode {
    pub node: String,
    /// direct, block-redirected, fs-redirected, paused or unavailable.
    pub mode: String,
    /// Why not directly, in words.
    pub reason: String,
    /// 0 when that is not known.
    pub since_unix_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// For a volume that the cluster does not have: its device on the node that answers. That is formatted only if it is empty.
    pub lun: Option<String>,
    /// The node on which `lun` was chosen. Any other refuses, since the name may mean another disk there.
    pub lun_node: Option<String>,
    /// For a new volume; ext4 when absent.
    pub fs: Option<FileSystem>,
    /// Nodes that should coordinate it, best first.
    pub preferred: Option<Vec<String>>,
    pub online: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FileSystem {
    Ext4,
    Xfs,
}

/// What an administrator orders of the way of a volume's data, on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ModeSpec {
    /// All data goes through the coordinator's file system.
    pub redirected: Option<bool>,
    /// Reads and writes wait.
    pub maintenance: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeMove {
    pub to: String,
}

/// The I/O of all nodes on a volume since the sample before. That of attached disks passes csvfs by, and is not in it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Sample {
    pub at_unix_ms: u64,
    pub reads_per_s: f64,
    pub writes_per_s: f64,
    /// The mean; absent without any I/O.
    pub read_latency_ms: Option<f64>,
    pub write_latency_ms: Option<f64>,
    pub used_bytes: Option<u64>,
}

/// A disk of the node that answers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Lun {
    pub node: String,
    pub device: String,
    pub size_bytes: u64,
    /// What tells it from others: its name in the node's configuration, model, WWN.
    pub about: String,
    /// What is on it; absent when nothing is known to be.
    pub used_by: Option<String>,
}

/// A disk of a virtual machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    pub path: String,
    pub volume: Option<String>,
    pub vm: String,
}

/// An empty raw image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskSpec {
    #[schema(minimum = 64)]
    pub size_mib: u32,
    /// It takes space as it is written, and is slower for that.
    pub sparse: Option<bool>,
}
