//! What both types of VM reply to their verbs. Replies travel as JSON between releases, so each field that an earlier release may
//! lack is optional, and unknown fields are ignored.

use csv_resource_api::api::Failure;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The reply to the verb `status`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestStatus {
    /// The run state as QEMU or libvirt names it, or `off`, `ended` or `hung`.
    pub status: String,
    /// Why the guest is paused, hangs or has ended.
    pub why: Option<String>,
    pub phase: Option<Phase>,
    /// Of QEMU.
    pub pid: Option<i32>,
    pub hardware: Option<GuestHardware>,
    /// The properties that a built-in VM runs with, without secrets.
    pub properties: Option<BTreeMap<String, String>>,
    pub last_failure: Option<String>,
    /// The next start resumes from saved memory.
    pub saved_state: bool,
    /// Its file systems are frozen, or it has not confirmed their thaw.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_frozen: bool,
    /// It hangs, and was paused before that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_paused: bool,
    /// The name of a libvirt guest in libvirt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
}

/// Where a guest is in a start or a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    Starting,
    Running,
    /// On its way to another node.
    Sending,
    /// Complete on another node, and paused there.
    Migrated,
    /// This node waits for the guest, which another one sends.
    Incoming,
    /// The guest shut itself down and stays off.
    Off,
}

/// What the target of a migration must reproduce.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestHardware {
    /// Changes with every cold start of a built-in VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
    /// The images that a libvirt guest has open, by the name of the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disks: Option<BTreeMap<String, String>>,
    /// The inode numbers of the open images, by path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inodes: Option<BTreeMap<String, u64>>,
    /// What only the VM's type reads. It reaches the target unchanged.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

impl GuestHardware {
    pub(crate) fn of(hardware: &impl Serialize) -> Result<GuestHardware, Failure> {
        serde_json::to_value(hardware).and_then(serde_json::from_value).map_err(Failure::new)
    }
}

impl GuestStatus {
    pub(crate) fn of(status: &str) -> GuestStatus {
        GuestStatus { status: status.to_owned(), ..GuestStatus::default() }
    }

    /// This status of a guest whose QEMU hangs.
    pub(crate) fn hung(self, why: String) -> GuestStatus {
        GuestStatus { was_paused: self.is_paused(), status: "hung".to_owned(), why: Some(why), ..self }
    }

    #[must_use]
    pub fn is_running(&self) -> bool {
        self.status == "running"
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.status == "paused" || self.was_paused
    }

    #[must_use]
    pub fn has_left(&self) -> bool {
        self.phase == Some(Phase::Migrated)
    }

    /// The guest is complete on this node, and waits to be resumed.
    #[must_use]
    pub fn has_arrived(&self) -> bool {
        self.phase == Some(Phase::Incoming) && self.is_paused()
    }

    #[must_use]
    pub fn boot_id(&self) -> Option<&str> {
        self.hardware.as_ref()?.boot_id.as_deref()
    }

    /// See [`GuestHardware::disks`].
    #[must_use]
    pub fn live_disks(&self) -> Option<&BTreeMap<String, String>> {
        self.hardware.as_ref()?.disks.as_ref()
    }
}

/// The reply to the verb `freeze`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freezing {
    /// False if the guest has no agent.
    pub frozen: bool,
    /// The guest is still freezing, or is frozen for another holder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pending: bool,
}

/// The reply to the verb `thaw`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thawing {
    pub was_frozen: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pending: bool,
}

/// The reply to the verb `change-device`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceChanged {
    /// Why the guest gets the change only at its next cold start.
    pub pending: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn hardware_passes_through_with_fields_of_other_releases() {
        let hardware =
            json!({ "machine": "pc-q35-7.2", "attached": [0], "boot_id": "b", "later": { "a": 1 } });
        let reply = json!({ "status": "paused", "phase": "incoming", "hardware": hardware, "later": true });
        let status: GuestStatus = serde_json::from_value(reply).unwrap();
        assert!(status.has_arrived() && !status.has_left());
        assert_eq!((status.boot_id(), json!(status.hardware)), (Some("b"), hardware));
    }

    #[test]
    fn a_disk_list_of_another_shape_is_an_error() {
        let reply = json!({ "status": "running", "hardware": { "disks": ["/a"] } });
        assert!(serde_json::from_value::<GuestStatus>(reply).is_err());
    }
}
