//! VLAN tags on a Linux bridge (docs/vm-disks.md), for a built-in VM and for a libvirt guest.

use super::libvirt::{boot_sector, image, start_with_devices};
use anyhow::{Result, ensure};
use csv_tests::guest::{Rig, Vm};
use serde_json::{Value, json};

const BRIDGE: &str = "guests";
const MAC: &str = "52:54:00:00:00:aa";
/// Makes QEMU send a few frames from the guest's address.
const ANNOUNCE: &str =
    r#"'{"execute":"announce-self","arguments":{"initial":50,"max":550,"rounds":5,"step":100}}'"#;

pub(crate) fn run(rig: &Rig) -> Result<()> {
    for (host, filters) in rig.nodes.iter().zip([1, 1, 0]) {
        host.sh(&format!("ip link add name {BRIDGE} up type bridge vlan_filtering {filters}"))?;
    }
    let (first, disk) = (&rig.nodes[0], image("built-in"));
    std::fs::write(first.own().join("sector"), boot_sector(&rig.common.dir)?)?;
    first.sh(&format!(
        "cp /csv/own/sector {disk}; truncate -s 8M {disk}
         csvctl vm create built-in --disk {disk} --memory 32 --set nic=tap,bridge={BRIDGE},mac={MAC} --node h1 --start"
    ))?;
    follows_its_tag(rig, "built-in", &format!("csvctl vm control built-in qmp {ANNOUNCE}"))?;
    let card = format!(
        "<interface type='bridge'><source bridge='{BRIDGE}'/><mac address='{MAC}'/><model type='virtio'/>
         <rom enabled='no'/></interface>"
    );
    start_with_devices(rig, first, "imported", &image("imported"), &card)?;
    first.sh("csvctl vm import imported")?;
    follows_its_tag(rig, "imported", &format!("virsh qemu-monitor-command imported {ANNOUNCE}"))
}

/// The VM starts on h1. The bridge of h3 ignores VLANs, so a tagged guest would be in the wrong network there.
fn follows_its_tag(rig: &Rig, vm: &str, announce: &str) -> Result<()> {
    let (first, second) = (&rig.nodes[0], &rig.nodes[1]);
    for vlan in [20, 30] {
        first.sh(&format!("csvctl vm set {vm} --vlan {vlan}"))?;
        is_only_in(first, vlan, announce)?;
    }
    first.sh(&format!("csvctl vm migrate {vm} --to h2 --live"))?;
    is_only_in(second, 30, announce)?;
    let refusal = first.sh(&format!("! csvctl vm migrate {vm} --to h3 --live 2>&1"))?;
    ensure!(refusal.contains("ignores VLANs"), "the migration to h3 failed for another reason: {refusal}");
    first.sh(&format!("csvctl vm set {vm} --vlan 0"))?;
    is_only_in(second, 1, announce)?;
    first.sh(&format!("csvctl vm stop {vm} --kill; csvctl vm remove {vm}")).map(drop)
}

/// The guest's port is an access port of this VLAN, and the bridge learns the guest's address there.
fn is_only_in(host: &Vm, vlan: u16, announce: &str) -> Result<()> {
    let ports: Value = serde_json::from_str(
        &host.sh(&format!("bridge -json vlan show dev $(ls /sys/class/net/{BRIDGE}/brif)"))?,
    )?;
    let expected = json!([{ "vlan": vlan, "flags": ["PVID", "Egress Untagged"] }]);
    ensure!(
        ports[0]["vlans"] == expected,
        "the port on {} should be only in VLAN {vlan}: {ports}",
        host.name
    );
    host.sh(&format!(
        "until {announce}; bridge fdb show br {BRIDGE} vlan {vlan} | grep -q {MAC}; do sleep 0.5; done"
    ))
    .map(drop)
}
