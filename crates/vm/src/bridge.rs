//! The Linux bridges of this node, as both types of VM need them.

use csv_resource_base::api::Failure;
use std::path::{Path, PathBuf};

fn settings(bridge: &str) -> PathBuf {
    Path::new("/sys/class/net").join(bridge).join("bridge")
}

/// False for other devices, such as those of Open vSwitch.
pub(super) fn exists(bridge: &str) -> bool {
    settings(bridge).exists()
}

/// Empty if the kernel does not have the setting.
pub(super) fn setting(bridge: &str, name: &str) -> String {
    std::fs::read_to_string(settings(bridge).join(name)).unwrap_or_default().trim().to_owned()
}

/// A bridge without VLAN filtering accepts tags for its ports, but ignores them.
pub(super) fn check_vlan_filtering(bridge: &str) -> Result<(), Failure> {
    if !exists(bridge) || setting(bridge, "vlan_filtering") == "1" {
        return Ok(());
    }
    Err(Failure::NotHere(format!(
        "the bridge {bridge} on this node ignores VLANs, so the guest would be in the wrong network; make it \
         VLAN-aware (ip link set {bridge} type bridge vlan_filtering 1), or remove vlan from the network card"
    )))
}
