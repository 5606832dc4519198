//! The cluster as a whole: nodes, quorum, settings, events, alerts, validation.

use super::typed::{self, Quantity, Scalar};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A summary of the cluster's health, with its alerts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    pub name: String,
    /// The node that handled the request.
    pub node: String,
    /// Set if that node has no quorum; the response shows the state at this time.
    pub stale_since_unix_ms: Option<u64>,
    /// Most severe first.
    pub alerts: Vec<Alert>,
    pub nodes: Tally,
    pub volumes: Tally,
    pub vms: Tally,
    pub quorum: Quorum,
}

/// How many of the total work. One that an alert shows to be out of service does not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Tally {
    pub working: usize,
    pub all: usize,
}

/// The cluster that this host should belong to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSpec {
    #[schema(min_length = 1, max_length = 15)]
    pub name: String,
    /// With a token the host joins the cluster; without one, it creates the cluster.
    pub join_token: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewJoinToken {
    /// Up to a year. Defaults to an hour.
    #[serde(default, deserialize_with = "typed::seconds")]
    #[schema(value_type = Option<Quantity>)]
    pub valid_s: Option<u64>,
    /// How many hosts can join with it. Defaults to 1.
    #[schema(minimum = 1, maximum = 64)]
    pub uses: Option<u32>,
}

/// Allows hosts to join.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    pub join_token: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    pub name: String,
    pub address: String,
    /// up, paused, draining, joining, isolated, down or quarantined.
    pub state: String,
    pub reason: String,
    pub since_unix_ms: u64,
    pub version: String,
    /// The volumes that it coordinates.
    pub volumes: Vec<String>,
    /// Number of groups that it owns.
    pub groups: usize,
    /// Load across all its CPUs; absent while the node is unreachable.
    pub cpu_percent: Option<u32>,
    pub memory_used_mib: Option<u64>,
    /// It may be given a vote.
    pub may_vote: bool,
    /// Its host has a reboot or power-off scheduled.
    #[serde(default)]
    pub reboot_pending: bool,
}

/// How far a shutdown of the cluster has come.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Shutdown {
    pub stage: ShutdownStage,
    /// The groups that are going offline now.
    pub stopping_groups: Vec<String>,
    /// The groups that wait for their turn.
    pub waiting_groups: Vec<String>,
    /// The nodes that have not stopped yet.
    pub nodes: Vec<String>,
    /// What has not gone well, such as a guest that had to be powered off.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ShutdownStage {
    /// No shutdown is in progress.
    None,
    Groups,
    /// Programs that the cluster does not manage get time to close their files.
    Programs,
    Volumes,
    Done,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    #[serde(deserialize_with = "typed::keyword")]
    pub state: NodeUse,
}

/// A paused node is assigned nothing new; a drained node also hands over its volumes and groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeUse {
    Active,
    Paused,
    Drained,
}

/// A volume or group that a drain would move in the current state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlannedMove {
    /// volume, group, or proxmox-guest for one that the drain leaves running.
    pub kind: String,
    pub name: String,
    /// Eligible target nodes; empty if there are none.
    pub to: Vec<String>,
    /// How it would be moved, or why it cannot be.
    pub note: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Quorum {
    pub voters: Vec<String>,
    /// The voters that respond.
    pub live: Vec<String>,
    /// How many more voters can fail at the same time; absent without quorum.
    pub tolerates: Option<usize>,
    pub witness: String,
    /// Adjust votes automatically to the nodes that are up.
    pub dynamic: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuorumSpec {
    #[serde(default, deserialize_with = "typed::switch")]
    pub dynamic: Option<bool>,
    /// An empty device, visible to every node, to use as the witness. An empty string means no witness.
    pub witness_disk: Option<String>,
    /// Whether each of these nodes may vote.
    #[serde(default, deserialize_with = "typed::switch")]
    pub votes: std::collections::BTreeMap<String, bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDiskWitness {
    /// A device of the node that handles the request. Every node must see it.
    pub device: String,
    /// The node on which `device` was chosen. Other nodes refuse the request.
    pub lun_node: Option<String>,
    /// Its key in the nodes' configuration. Defaults to `witness`.
    pub name: Option<String>,
    /// Overwrite the data on the device.
    #[serde(default, deserialize_with = "typed::switch")]
    pub force: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewWitnessNode {
    #[schema(value_type = String)]
    pub address: std::net::IpAddr,
    /// Defaults to `witness`.
    pub name: Option<String>,
}

/// Networks are named as `GET /v1/networks` lists them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworksSpec {
    /// The network for volume traffic, or `any`.
    pub data: Option<String>,
    /// The network for VM migration, or `any`.
    pub migration: Option<String>,
    /// Whether each of these networks is excluded from all traffic.
    #[serde(default, deserialize_with = "typed::switch")]
    pub excluded: std::collections::BTreeMap<String, bool>,
}

/// A backup of the cluster database, including its secrets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Backup {
    /// The contents of the file that `csvctl cluster restore` reads.
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Setting {
    pub name: String,
    pub value: String,
    pub default: String,
    pub unit: String,
    /// The valid range or values.
    pub takes: String,
    pub help: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingSpec {
    #[serde(deserialize_with = "typed::scalar")]
    #[schema(value_type = Scalar)]
    pub value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    Info,
    Warning,
    Error,
}

/// An entry in the cluster's event log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// Sequence number, assigned without gaps. A full log drops old events of its most frequent kind.
    pub number: u64,
    /// The event code; see docs/reference/events.md. Codes from 7000 are the audit trail.
    pub code: u32,
    pub at_unix_ms: u64,
    pub severity: Severity,
    pub node: Option<String>,
    pub subject: String,
    pub message: String,
    /// Description of this kind of event.
    pub meaning: String,
    /// The number of `node`.
    pub node_id: Option<u32>,
}

/// Which events are wanted.
#[derive(Debug, Clone, Default, Deserialize, utoipa::IntoParams)]
pub struct EventFilter {
    /// Only events with a higher sequence number.
    pub after: Option<u64>,
    /// Only events of at least this severity.
    #[param(inline)]
    #[serde(default, deserialize_with = "typed::keyword")]
    pub severity: Option<Severity>,
    /// Only events with this text in the node, subject or message (case-insensitive).
    pub text: Option<String>,
    /// Only events about the node, volume, group or resource with exactly this name.
    pub subject: Option<String>,
    /// Only the audit trail, or everything else.
    #[serde(default, deserialize_with = "typed::switch")]
    pub audit: Option<bool>,
    /// Return at most this many events: with `after` the next ones, otherwise the newest.
    pub limit: Option<u16>,
}

/// A condition that needs an administrator's attention.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Alert {
    pub kind: AlertKind,
    /// The name of a node, volume, group or VM, or of the cluster.
    pub subject: String,
    pub severity: Severity,
    pub text: String,
    /// Recommended action.
    pub next: String,
    /// The alert has not lasted long enough yet to trigger a notification.
    pub pending: bool,
}

/// In order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AlertKind {
    NoMajority,
    VolumeDown,
    VolumeDamaged,
    RecordDamaged,
    NodeDown,
    GroupFailed,
    ImageDeleted,
    VmStorageOffline,
    VmHung,
    VolumeStalled,
    VmPaused,
    VmFrozen,
    VolumeMaintenance,
    VolumeFilling,
    QuorumAtRisk,
    NoFencing,
    DiskNotShared,
    Redirected,
    VmRestarted,
    CertificateEnding,
    SnapshotFailed,
    ReplicationLagging,
    BackupMissed,
    CopyDamaged,
    CopyNotFrozen,
    VmFailedOver,
    SiteUnanswered,
    CdMissing,
    VmEmulated,
    NodeQuarantined,
    NoFailoverCapacity,
    SystemDiskFilling,
    ClockSkew,
    TaskBlocked,
    TaskStalled,
    Test,
}

/// Recipients of alert notifications. A PUT replaces the whole configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Notifications {
    pub mail: Option<Mail>,
    /// A URL to which a `Notice` is posted.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub webhook: Option<String>,
    /// How long a volume can be redirected before a notification is sent. Defaults to 300.
    #[serde(default, deserialize_with = "typed::seconds")]
    #[schema(value_type = Option<Quantity>)]
    pub redirected_after_s: Option<u32>,
    /// For `If-Match`. It is ignored in a request's body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Mail {
    /// `smtp://HOST`, `smtps://USER:PASSWORD@HOST`, or `smtp://USER:PASSWORD@HOST?tls=required` for STARTTLS.
    #[serde(deserialize_with = "typed::trimmed")]
    pub server_url: String,
    #[serde(deserialize_with = "typed::trimmed")]
    pub from: String,
    #[serde(deserialize_with = "typed::list")]
    #[schema(min_items = 1)]
    pub to: Vec<String>,
}

/// The payload sent to a webhook.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Notice {
    pub cluster: String,
    /// The whole notification as text, as chat systems expect it.
    pub text: String,
    pub begun: Vec<Alert>,
    /// Kind and subject of the resolved alerts.
    pub ended: Vec<String>,
}

/// The last validation that this node has run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Validation {
    pub at_unix_ms: Option<u64>,
    pub checks: Vec<Check>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Check {
    pub area: String,
    pub name: String,
    /// passed, warning, failed or skipped.
    pub outcome: String,
    pub text: String,
    pub next: Option<String>,
}
