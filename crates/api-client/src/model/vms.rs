//! Virtual machines.

use super::typed::{self, PropertyValue};
use super::{GroupSpec, Movement};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Vm {
    pub name: String,
    pub group: String,
    /// running, frozen, paused, hung, starting, stopping, stopped, moving, failed or unknown.
    pub state: String,
    pub reason: String,
    pub node: Option<String>,
    pub memory_mib: u64,
    pub cpus: u64,
    pub moving: Option<Movement>,
    /// Edits that take effect at the next cold start. Null when the guest is neither running nor saved, or cannot be queried.
    #[serde(default)]
    pub pending_changes: Option<Vec<PendingChange>>,
    /// Its resource type: `VirtualMachine` or `LibvirtDomain`.
    pub kind: String,
    pub since_unix_ms: u64,
    /// The state of its resource.
    pub resource_state: String,
    /// Its node has failed, and no other has taken it over yet.
    pub node_lost: bool,
    /// `memory_mib` without the pending changes.
    pub running_memory_mib: u64,
    /// `cpus` without the pending changes.
    pub running_cpus: u64,
    /// The reply to the verb `status`. Returned only for a single VM, and only to administrators.
    pub guest: Option<serde_json::Value>,
    /// Why the guest of a single VM could not be queried.
    pub guest_error: Option<String>,
    /// Stays the same for the life of the VM, also through a rename.
    #[serde(default)]
    pub id: String,
    /// Changes with each edit. Send it as `If-Match: "REVISION"` to change the VM only if nobody else has.
    #[serde(default)]
    pub revision: u64,
    /// It is stopped, and its next start resumes a saved guest.
    #[serde(default)]
    pub saved: bool,
    /// It cannot start, and its disks cannot be written.
    #[serde(default)]
    pub template: bool,
    /// The other site that has it. It cannot be started or edited here.
    #[serde(default)]
    pub away_at: Option<String>,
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
    #[serde(default, deserialize_with = "typed::switch")]
    pub running: Option<bool>,
    /// The policy of its group. Use `running` instead of its `online`.
    pub placement: Option<GroupSpec>,
}

/// One edit of an existing VM. It is checked in full before any part takes effect.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmEdit {
    /// As in `VmSpec`.
    #[serde(default, deserialize_with = "typed::scalar")]
    #[schema(value_type = BTreeMap<String, PropertyValue>)]
    pub properties: BTreeMap<String, Option<String>>,
    /// This and `cpus` are as in `VmSizeSpec`.
    #[serde(default, deserialize_with = "typed::mib")]
    #[schema(value_type = Option<typed::Quantity>)]
    pub memory_mib: Option<u32>,
    pub cpus: Option<u32>,
    /// The network card that `vlan` and `nic_model` apply to, as in `VmNicSpec`. Defaults to `nic`.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub nic: Option<String>,
    pub vlan: Option<u16>,
    #[serde(default, deserialize_with = "typed::keyword")]
    pub nic_model: Option<String>,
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

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmImport {
    /// An existing group that is online on this node. Defaults to a new group with the guest's name.
    pub group: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRename {
    #[serde(deserialize_with = "typed::trimmed")]
    pub to: String,
}

#[derive(Debug, Clone, Copy, Deserialize, utoipa::IntoParams)]
pub struct VmRemoval {
    /// With true, also delete its writable disks, its firmware and TPM state, its saved state and its definition.
    #[serde(default, deserialize_with = "typed::switch")]
    pub disks: Option<bool>,
}

/// One action for several VMs. One that fails does not hold up the others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmBatch {
    #[serde(deserialize_with = "typed::keyword")]
    pub action: BatchAction,
    pub vms: Vec<String>,
    /// For `move`. Defaults to the best other node for each VM.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub to: Option<String>,
    /// For `snapshot`: the name, which gets the prefix `VM@`. Defaults to the time.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub snapshot: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BatchAction {
    Start,
    Stop,
    Reboot,
    Move,
    Snapshot,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BatchOutcome {
    pub vm: String,
    /// Null if the action has succeeded.
    pub error: Option<String>,
    /// What needs attention although it has succeeded, such as writes that were lost or held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}
