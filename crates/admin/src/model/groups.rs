//! Groups, their resources, and virtual machines.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Group {
    pub name: String,
    /// offline, pending, online, partially online, failed or moving.
    pub state: String,
    pub reason: String,
    pub node: Option<String>,
    /// It is wanted online.
    pub online: bool,
    pub preferred: Vec<String>,
    pub priority: u32,
    pub moving: Option<Movement>,
}

/// A move that is under way. Lists tell only where it goes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Movement {
    pub to: String,
    pub progress: String,
    /// Of a guest's memory, 0 to 100.
    pub percent: Option<u8>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupSpec {
    /// Nodes that should have it, best first.
    pub preferred: Option<Vec<String>>,
    /// Higher ones start first; 2000 is usual.
    #[schema(maximum = 10000)]
    pub priority: Option<u32>,
    pub online: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The best of the other nodes when absent.
    pub to: Option<String>,
    /// Live when absent.
    pub how: Option<MoveHow>,
}

/// Virtual machines go on running, are saved and resumed, or are shut down and started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MoveHow {
    Live,
    Quick,
    Shutdown,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Resource {
    pub name: String,
    pub kind: String,
    pub group: String,
    pub state: String,
    pub reason: String,
    pub depends: String,
    /// They are told to administrators only, and without the secrets among them.
    pub properties: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResourceSpec {
    /// Its type, as `csvctl resource types` lists them.
    pub kind: String,
    pub group: String,
    /// Null removes one.
    #[serde(default)]
    pub properties: BTreeMap<String, Option<String>>,
    /// What must be online before it, such as `[address] and [disk]`.
    pub depends: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Vm {
    pub name: String,
    pub group: String,
    /// running, starting, stopping, stopped, moving, failed or unknown.
    pub state: String,
    pub reason: String,
    pub node: Option<String>,
    pub memory_mib: u64,
    pub cpus: u64,
    pub moving: Option<Movement>,
    /// Edits that take effect at the next cold start. Null in lists, and when the guest is not running or cannot be queried.
    #[serde(default)]
    pub pending_changes: Option<Vec<PendingChange>>,
}

/// A property whose configured value differs from the one that the guest runs with. Null means not set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PendingChange {
    pub property: String,
    pub running: Option<String>,
    pub configured: Option<String>,
}

/// A virtual machine; a new one gets a group of its name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    /// As `csvctl resource types VirtualMachine` lists them, such as `disk`, `memory_mib`, `cpus` and `nic`. Null removes one.
    #[serde(default)]
    pub properties: BTreeMap<String, Option<String>>,
    pub preferred: Option<Vec<String>>,
    pub running: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmStop {
    /// As its property `offline_action` says when absent.
    pub how: Option<StopHow>,
}

/// A guest is saved to a file, or ended as by a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StopHow {
    Save,
    Kill,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLine {
    pub kind: LineKind,
}

/// A guest's screen speaks VNC (RFC 6143).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LineKind {
    Screen,
    Serial,
}

/// A connection to a guest. It ends when nobody has read from it for half a minute, and when the guest moves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Line {
    pub id: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LineData {
    pub base64: String,
}
