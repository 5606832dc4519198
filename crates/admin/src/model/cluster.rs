//! The cluster as a whole: nodes, quorum, settings, events, alerts, validation.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Is everything all right, and if not, what comes first?
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    pub name: String,
    /// The node that answers.
    pub node: String,
    /// That node reaches no majority, and all that it tells is as it was then.
    pub stale_since_unix_ms: Option<u64>,
    /// The worst comes first.
    pub alerts: Vec<Alert>,
    pub nodes: Tally,
    pub volumes: Tally,
    pub vms: Tally,
    pub quorum: Quorum,
}

/// So many of all are up, online or running.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Tally {
    pub working: usize,
    pub all: usize,
}

/// The cluster that this machine is to be in.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSpec {
    #[schema(min_length = 1, max_length = 15)]
    pub name: String,
    /// With one it joins that cluster; without, it makes it.
    pub join_token: Option<String>,
}

/// Lets one machine join, within an hour.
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
    /// How many groups it has.
    pub groups: usize,
    /// Of all its processors; absent while it is not heard.
    pub cpu_percent: Option<u32>,
    pub memory_used_mib: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    pub state: NodeUse,
}

/// A paused node gets nothing new; a drained one also gives away what it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeUse {
    Active,
    Paused,
    Drained,
}

/// Something that a drain would move, as things are now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlannedMove {
    /// volume or group.
    pub kind: String,
    pub name: String,
    /// Where it can go; nowhere when this is empty.
    pub to: Vec<String>,
    /// How it goes, or why it cannot.
    pub note: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Quorum {
    pub voters: Vec<String>,
    /// The voters that answer.
    pub live: Vec<String>,
    /// So many more may fail at one time; absent without a majority.
    pub tolerates: Option<usize>,
    pub witness: String,
    /// Votes follow the nodes that are up.
    pub dynamic: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuorumSpec {
    pub dynamic: Option<bool>,
    /// An empty device that every node sees becomes the witness; the empty text means no witness.
    pub witness_disk: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Setting {
    pub name: String,
    pub value: String,
    pub default: String,
    pub unit: String,
    /// Its range, or the words that it takes.
    pub takes: String,
    pub help: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingSpec {
    pub value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    Info,
    Warning,
    Error,
}

/// An entry of the cluster's log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// It grows without gaps.
    pub number: u64,
    /// The code of its kind, see docs/reference/events.md. From 7000 on they are the audit trail.
    pub code: u32,
    pub at_unix_ms: u64,
    pub severity: Severity,
    pub node: Option<String>,
    pub subject: String,
    pub message: String,
    /// What events of this kind mean.
    pub meaning: String,
}

/// Which events are wanted.
#[derive(Debug, Clone, Default, Deserialize, utoipa::IntoParams)]
pub struct EventFilter {
    /// Only those with a greater number.
    pub after: Option<u64>,
    /// Only those that are at least so bad.
    #[param(inline)]
    pub severity: Option<Severity>,
    /// Only those with this text in node, subject or message, in whatever case.
    pub text: Option<String>,
    /// Only the audit trail, or everything else.
    pub audit: Option<bool>,
    /// Only the newest so many.
    pub limit: Option<u16>,
}

/// Something that needs an administrator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Alert {
    pub kind: AlertKind,
    /// The name of a node, volume, group or machine, or of the cluster.
    pub subject: String,
    pub severity: Severity,
    pub text: String,
    /// What to do about it.
    pub next: String,
    /// It has not lasted long enough yet for anybody to be notified.
    pub pending: bool,
}

/// In the order in which they should be seen to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AlertKind {
    NoMajority,
    VolumeDown,
    VolumeDamaged,
    NodeDown,
    GroupFailed,
    ImageDeleted,
    VolumeStalled,
    VolumeFilling,
    QuorumAtRisk,
    NoFencing,
    DiskNotShared,
    Redirected,
    VmRestarted,
    CertificateEnding,
    Test,
}

/// Whom the cluster tells of alerts. A PUT replaces all of it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Notifications {
    pub mail: Option<Mail>,
    /// A URL to which a `Notice` is posted.
    pub webhook: Option<String>,
    /// A volume may be redirected for so long before anybody is told; 300 when absent.
    pub redirected_after_s: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Mail {
    /// `smtp://HOST`, `smtps://USER:PASSWORD@HOST`, or `smtp://USER:PASSWORD@HOST?tls=required` for STARTTLS.
    pub server_url: String,
    pub from: String,
    #[schema(min_items = 1)]
    pub to: Vec<String>,
}

/// What a webhook is sent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Notice {
    pub cluster: String,
    /// All of it in words, as chat systems expect it.
    pub text: String,
    pub begun: Vec<Alert>,
    /// Kind and subject of the alerts that are over.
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
