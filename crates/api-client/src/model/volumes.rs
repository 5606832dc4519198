//! Volumes, the LUNs below them and the disks on them.

use super::typed::{self, Quantity};
use csv_types::admin;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// The name in its label, which a rename does not change.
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
    /// Its directory on every node.
    pub path: String,
    /// Its current name, if a rename has made that differ from `name`.
    pub renamed_to: Option<String>,
    /// Its former names whose paths still work.
    #[serde(default)]
    pub old_names: Vec<String>,
    #[serde(default)]
    pub subvolumes: Vec<String>,
    pub id: String,
    /// Increases with each new coordinator.
    pub epoch: u64,
    pub since_unix_ms: u64,
    /// Its requested state is online.
    pub online: bool,
    /// The nodes that have had write access to its LUN.
    pub members: Vec<VolumeMember>,
    /// The transport to the coordinator: auto, port or smb.
    pub control: String,
    /// Maintenance is requested, so reads and writes wait.
    #[serde(default)]
    pub maintenance: bool,
    /// Redirected I/O is requested for all nodes.
    #[serde(default)]
    pub redirected: bool,
    /// The single nodes for which it is requested.
    #[serde(default)]
    pub redirected_nodes: Vec<String>,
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
    #[serde(default, deserialize_with = "typed::switch")]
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
    #[serde(default, deserialize_with = "typed::switch")]
    pub redirected: Option<bool>,
    /// Reads and writes wait.
    #[serde(default, deserialize_with = "typed::switch")]
    pub maintenance: Option<bool>,
    /// Apply `redirected` to this node only.
    pub node: Option<String>,
    /// The transport to the coordinator: auto, port or smb.
    #[serde(default, deserialize_with = "typed::keyword")]
    #[schema(value_type = Option<String>)]
    pub control: Option<admin::ControlChoice>,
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
    #[serde(default, deserialize_with = "typed::switch")]
    pub sparse: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeMember {
    pub node: String,
    pub node_id: u32,
    pub generation: u32,
    pub incarnation: u64,
    /// admitted, fence-pending or fenced.
    pub state: String,
}

/// A LUN that already has the volume's label. It is never formatted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeAdd {
    /// Its device on the node that handles the request. By default it is found by its label.
    pub lun: Option<String>,
    #[serde(default)]
    pub preferred: Vec<String>,
}

/// The options of `csvctl volume create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeFormat {
    /// A device of the node that handles the request.
    pub lun: String,
    /// The node on which `lun` was chosen. Other nodes refuse the request.
    pub lun_node: Option<String>,
    /// Defaults to XFS, which has snapshots. For a LUN too small for XFS, to ext4.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub fs: Option<FileSystem>,
    /// With XFS, keep zeroed blocks ready for first writes.
    #[serde(default, deserialize_with = "typed::switch")]
    pub xfs_exchange: bool,
    /// Keep the file system, and write only a label.
    #[serde(default, deserialize_with = "typed::switch")]
    pub keep_data: bool,
    /// With `keep_data`, remove the reservation keys of a cluster that is shut down for good.
    #[serde(default, deserialize_with = "typed::switch")]
    pub clear_keys: bool,
    /// Overwrite the data on the LUN.
    #[serde(default, deserialize_with = "typed::switch")]
    pub force: bool,
    /// Do not test first that the array rejects the writes of a fenced node.
    #[serde(default, deserialize_with = "typed::switch", skip_serializing_if = "std::ops::Not::not")]
    pub skip_fence_test: bool,
    /// Format the LUN although it has no persistent reservations, so that nothing can stop a hung node from writing to it.
    #[serde(default, deserialize_with = "typed::switch", skip_serializing_if = "std::ops::Not::not")]
    pub without_reservations: bool,
}

/// A volume with an empty file system.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    #[serde(deserialize_with = "typed::trimmed")]
    pub name: String,
    pub format: VolumeFormat,
    #[serde(default)]
    pub preferred: Vec<String>,
}

/// A request to create something, which is checked and not carried out.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Rehearsal {
    /// As `POST /v1/volumes`.
    Volume(NewVolume),
    /// As `PUT /v1/vms/{name}?exists=false`.
    Vm { name: String, spec: Box<super::VmSpec> },
    /// As `PUT /v1/volumes/{volume}/disks/{file}?exists=false`.
    Disk { volume: String, file: String, spec: DiskSpec },
}

/// The mode and I/O counters of a volume on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(value_type = Object)]
pub struct IoState(pub admin::VolumeState);

/// A range of a file on the LUN: `file_offset`, `lun_offset` and `len`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(value_type = Object)]
pub struct Extent(pub admin::MapExtent);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Locks {
    /// Each has `file`, `inode`, `node`, `pid`, `program`, `flock`, `exclusive`, `start`, `end` and `waits`.
    #[schema(value_type = Vec<Object>)]
    pub locks: Vec<admin::LockRow>,
    /// The nodes that did not reply.
    pub silent: Vec<String>,
}

#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
pub struct DespiteGuests {
    /// With true, go ahead although running guests lose their storage.
    #[serde(default, deserialize_with = "super::typed::switch")]
    pub force: Option<bool>,
}

#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
pub struct VolumeRemoval {
    /// With true, remove it although VMs, resources or schedules use it, as before adding it again.
    #[serde(default, deserialize_with = "super::typed::switch")]
    pub force: Option<bool>,
}
