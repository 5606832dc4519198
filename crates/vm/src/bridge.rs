//! The Linux bridges of this node, as both types of VM need them.

use csv_resource_api::api::Failure;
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

/// A value that every network device has. Empty if there is no such device.
pub(super) fn attribute(device: &str, name: &str) -> String {
    std::fs::read_to_string(Path::new("/sys/class/net").join(device).join(name))
        .unwrap_or_default()
        .trim()
        .to_owned()
}

pub(super) fn ports(bridge: &str) -> Vec<String> {
    let entries = std::fs::read_dir(Path::new("/sys/class/net").join(bridge).join("brif"))
        .into_iter()
        .flatten()
        .flatten();
    entries.map(|port| port.file_name().to_string_lossy().into_owned()).collect()
}

/// Whether the bridge would change its address to that of a tap: it has none that was set, and no port with a lower one.
pub(super) fn would_take_address(bridge: &str) -> bool {
    const WAS_SET: &str = "3";
    let own = attribute(bridge, "address");
    attribute(bridge, "addr_assign_type") != WAS_SET
        && own != "00:00:00:00:00:00"
        && (own.as_str() >= "fe:ff" || !ports(bridge).iter().any(|port| attribute(port, "address") == own))
}

pub(super) fn filters_vlans(bridge: &str) -> bool {
    setting(bridge, "vlan_filtering") == "1"
}

/// A bridge without VLAN filtering accepts tags for its ports, but ignores them.
pub(super) fn check_vlan_filtering(bridge: &str) -> Result<(), Failure> {
    if !exists(bridge) || filters_vlans(bridge) {
        return Ok(());
    }
    Err(Failure::NotHere(format!(
        "the bridge {bridge} on this node ignores VLANs, so the guest would be in the wrong network; make it \
         VLAN-aware (ip link set {bridge} type bridge vlan_filtering 1), or remove vlan from the network card"
    )))
}
