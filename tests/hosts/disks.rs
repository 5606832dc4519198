//! Attached disks among udev and multipathd, and under a virtual machine of the cluster (docs/disks.md).

use super::libvirt::{boot_sector, check, image, written};
use super::manual::WEB;
use super::writer::set_coordinator;
use anyhow::ensure;
use csv_tests::guest::{Rig, Vm};

pub(crate) const AWAIT_DIRECT: &str = "until csvctl disk list | grep -q direct; do sleep 0.5; done";
pub(crate) const AWAIT_NONE: &str = "while dmsetup ls | grep -q csvfs-; do sleep 0.5; done";

pub(crate) fn attach(rig: &Rig) -> anyhow::Result<()> {
    let host = &rig.nodes[1];
    set_coordinator(rig, "Volume1", &rig.nodes[0])?;
    left_alone(host)?;
    under_a_machine(rig)
}

/// A guest's file system is none of the host's.
fn left_alone(host: &Vm) -> anyhow::Result<()> {
    let image = image("attached");
    host.sh(&format!(
        "set -e; csvctl disk create {image} 64M; mkfs.ext4 -q -E nodiscard -L of-a-guest {image}
         device=$(csvctl disk attach {image}); {AWAIT_DIRECT}
         udevadm trigger --subsystem-match=block --settle; multipathd reconfigure; e2fsck -fn $device"
    ))?;
    let known =
        host.sh("udevadm info --export-db | grep of-a-guest || true; multipath -ll | grep csvfs- || true")?;
    ensure!(known.is_empty(), "the host has looked into the disk: {known}");
    host.sh(&format!("csvctl disk detach {image} && rm {image} && {AWAIT_NONE}")).map(drop)
}

/// Starts the manual's VM on an attached disk of 64 MiB, on a host that is not the coordinator.
pub(crate) fn start_vm(rig: &Rig, host: &Vm) -> anyhow::Result<()> {
    let image = image(WEB);
    std::fs::write(host.own().join("boot"), boot_sector(&rig.common.dir)?)?;
    host.sh(&format!(
        "set -e; rm -f {image}; csvctl disk create {image} 64M; dd if=/csv/own/boot of={image} conv=notrunc
         csvctl vm add {WEB} --disk {image} --memory 32 --node {} --start; {AWAIT_DIRECT}",
        host.name
    ))?;
    Ok(())
}

/// The process ID of the only QEMU on a host.
pub(crate) fn qemu_pid(host: &Vm) -> anyhow::Result<String> {
    host.sh("pidof qemu-system-x86_64")
}

/// The machine moves round all hosts, the coordinator among them, and leaves no device behind.
fn under_a_machine(rig: &Rig) -> anyhow::Result<()> {
    let (mut host, image) = (&rig.nodes[1], image(WEB));
    start_vm(rig, host)?;
    let mut sectors = written(host, &image, 0)?;
    for next in [2, 0, 1].map(|number| &rig.nodes[number]) {
        host.sh(&format!("csvctl vm move {WEB} --to {} --live && {AWAIT_NONE}", next.name))?;
        sectors = written(host, &image, written(host, &image, sectors)?)?;
        println!(
            "hosts: on {} after {sectors} sectors: {}",
            next.name,
            next.sh("csvctl disk list | grep csvfs-")?.trim()
        );
        host = next;
    }
    host.sh(&format!(
        "{AWAIT_DIRECT}; csvctl vm stop {WEB} --kill && csvctl vm remove {WEB} && {AWAIT_NONE}"
    ))?;
    check(host, &image, sectors)?;
    host.sh(&format!("rm {image}")).map(drop)
}
