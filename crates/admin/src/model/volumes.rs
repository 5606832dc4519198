//! Volumes, the LUNs below them and the disks on them.

use super::typed::{self, Quantity};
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
    /// Absent while the volume has no coordinator.
    pub size_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub modes: Vec<NodeMode>,
}

/// How one node accesses the data of a volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeMode {
    pub node: String,
    /// direct, block-redirected, fs-redirected, paused or unavailable.
    pub mode: String,
    /// Why I/O is not direct.
    pub reason: String,
    /// 0 if unknown.
    pub since_unix_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// For a volume that is not in the cluster yet: its device on the node that handles the request. Formatted only if empty.
    pub lun: Option<String>,
    /// The node on which `lun` was chosen. Other nodes refuse the request, since the name may refer to another disk there.
    pub lun_node: Option<String>,
    /// File system for a new volume. Defaults to ext4.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub fs: Option<FileSystem>,
    /// Preferred coordinator nodes, in order of preference.
    pub preferred: Option<Vec<String>>,
    pub online: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FileSystem {
    Ext4,
    Xfs,
}

/// The I/O mode that an administrator sets for a volume on all nodes.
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

/// The I/O of all nodes on a volume since the previous sample. I/O of attached disks bypasses csvfs and is not included.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Sample {
    pub at_unix_ms: u64,
    pub reads_per_s: f64,
    pub writes_per_s: f64,
    /// The mean; absent if there was no I/O.
    pub read_latency_ms: Option<f64>,
    pub write_latency_ms: Option<f64>,
    pub used_bytes: Option<u64>,
}

/// A disk of the node that handled the request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Lun {
    pub node: String,
    pub device: String,
    pub size_bytes: u64,
    /// Identifying details: its name in the node's configuration, model, WWN.
    pub about: String,
    /// What uses the disk; absent if no use is known.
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
    /// At least 64 MiB.
    #[serde(deserialize_with = "typed::mib")]
    #[schema(value_type = Quantity)]
    pub size_mib: u32,
    /// Allocate space on first write, which is slower.
    pub sparse: Option<bool>,
}
