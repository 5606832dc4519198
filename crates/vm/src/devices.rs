//! The disks, CD drives and network cards of a VM, and changes to them, for both types of VM.
//!
//! A change is made to the running guest first, where that is possible, and then to its configuration. So the configuration never
//! names an image that QEMU has refused, and a change that was interrupted can be repeated.

use csv_api_client::model::{DiskBus, VmDisk, VmNic};
use csv_resource_api::api::Failure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::PathBuf;

/// The largest VLAN ID.
pub const VLAN_MAX: u16 = 4094;
/// The largest limit of a disk. QEMU takes up to 10^15 operations or bytes per second.
pub const LIMIT_MAX: u64 = 100_000_000;
/// The models of network cards. The first is the default.
pub const NIC_MODELS: [&str; 5] = ["virtio", "e1000", "e1000e", "rtl8139", "vmxnet3"];

/// What a VM has.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Devices {
    /// Includes the UEFI variables and the definition, which can be moved like disks.
    pub disks: Vec<VmDisk>,
    pub nics: Vec<VmNic>,
}

/// In a limit or a VLAN ID, `None` keeps the value and 0 removes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum Change {
    AddDisk {
        disk: String,
        path: PathBuf,
        bus: DiskBus,
    },
    RemoveDisk {
        disk: String,
    },
    /// Inserts or ejects a CD. A drive that does not exist is added, on `bus`.
    Medium {
        disk: String,
        path: Option<PathBuf>,
        bus: DiskBus,
    },
    Limit {
        disk: String,
        iops: Option<u64>,
        mibps: Option<u64>,
    },
    Nic {
        nic: String,
        vlan: Option<u16>,
        model: Option<String>,
    },
    Size {
        memory_mib: Option<u64>,
        cpus: Option<u64>,
    },
}

/// The arguments of the verb `grow-disk`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    pub disk: String,
    pub size_bytes: u64,
}

/// The limit after a change.
pub(crate) fn changed<T: Copy + Default + PartialEq>(old: Option<T>, new: Option<T>) -> Option<T> {
    new.or(old).filter(|value| *value != T::default())
}

pub(crate) fn arguments<T: DeserializeOwned>(verb: &str, arguments: &Value) -> Result<T, Failure> {
    T::deserialize(arguments).map_err(|error| Failure::Config(format!("arguments of \"{verb}\": {error}")))
}

/// The reply to the verb `change-device`.
pub(crate) fn reply(pending: Option<&str>) -> Value {
    json!(crate::reply::DeviceChanged { pending: pending.map(str::to_owned) })
}

/// Whether an image is in the format qcow2, where nothing else says so.
#[must_use]
pub fn is_named_qcow2(path: &std::path::Path) -> bool {
    path.extension().is_some_and(|extension| extension == "qcow2")
}

/// Operators may insert only `.iso` files, since a guest can read its CD. Any user could link such a name to another VM's disk.
///
/// # Errors
/// `named` has that extension, and the file `real` that it leads to does not.
pub fn check_iso(named: &std::path::Path, real: &std::path::Path) -> Result<(), String> {
    let is_iso = |path: &std::path::Path| path.to_string_lossy().to_lowercase().ends_with(".iso");
    if is_iso(real) || !is_iso(named) {
        return Ok(());
    }
    Err(format!(
        "{} is a link to a file that is no ISO image; an administrator can insert that by its own path",
        named.display()
    ))
}
