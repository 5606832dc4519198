//! Groups, their resources, and virtual machines.

use super::typed::{self, PropertyValue};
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
    /// Its requested state is online.
    pub online: bool,
    pub preferred: Vec<String>,
    pub priority: u32,
    pub moving: Option<Movement>,
}

/// A move in progress. Lists report only its target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Movement {
    pub to: String,
    pub progress: String,
    /// Percentage of the guest's memory transferred, 0 to 100.
    pub percent: Option<u8>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupSpec {
    /// Preferred owner nodes, in order of preference.
    pub preferred: Option<Vec<String>>,
    /// Groups with a higher priority start first; the usual value is 2000.
    #[schema(maximum = 10000)]
    pub priority: Option<u32>,
    pub online: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// Defaults to the most suitable other node.
    pub to: Option<String>,
    /// Defaults to live.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub how: Option<MoveHow>,
}

/// Whether virtual machines keep running, are saved and resumed, or are shut down and restarted.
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
    /// Returned only to administrators, and without secrets.
    pub properties: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResourceSpec {
    /// Its type, as `csvctl resource types` lists them.
    pub kind: String,
    pub group: String,
    /// Null removes a property.
    #[serde(default, deserialize_with = "typed::scalar")]
    #[schema(value_type = BTreeMap<String, PropertyValue>)]
    pub properties: BTreeMap<String, Option<String>>,
    /// Resources that must be online first, such as `[address] and [disk]`.
    pub depends: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Vm {
    pub name: String,
    pub group: String,
    /// running, paused, starting, stopping, stopped, moving, failed or unknown.
    pub state: String,
    pub reason: String,
    pub node: Option<String>,
    pub memory_mib: u64,
    pub cpus: u64,
    pub moving: Option<Movement>,
    /// Edits that take effect at the next cold start. Null when the guest is not running or cannot be queried.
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
    /// As listed by `csvctl resource types VirtualMachine`, such as `disk`, `memory_mib`, `cpus` and `nic`. Null removes a property.
    #[serde(default, deserialize_with = "typed::scalar")]
    #[schema(value_type = BTreeMap<String, PropertyValue>)]
    pub properties: BTreeMap<String, Option<String>>,
    pub preferred: Option<Vec<String>>,
    pub running: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmStop {
    /// Defaults to the VM's `offline_action` property.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub how: Option<StopHow>,
}

/// Save the guest to a file, or power it off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StopHow {
    Save,
    Kill,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLine {
    #[serde(deserialize_with = "typed::keyword")]
    pub kind: LineKind,
}

/// A guest's screen uses VNC (RFC 6143).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LineKind {
    Screen,
    Serial,
}

/// A connection to a guest. It closes after 30 seconds without a read, and when the guest moves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Line {
    pub id: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LineData {
    pub base64: String,
}
