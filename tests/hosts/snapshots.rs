//! An attached disk is snapshotted and grown under a running guest, and then restored.

use super::disks::{AWAIT_DIRECT, AWAIT_NONE, qemu_pid, start_vm};
use super::libvirt::{check, image, writes_on, written};
use super::manual::WEB;
use super::writer::{MOUNT, set_coordinator};
use anyhow::ensure;
use csv_tests::guest::{Rig, Vm};

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    let (host, other, image) = (&rig.nodes[1], &rig.nodes[2], image(WEB));
    set_coordinator(rig, "Volume1", &rig.nodes[0])?;
    start_vm(rig, host)?;
    let process = qemu_pid(host)?;

    snapshot(host, other, "first")?;
    host.sh(&format!("csvctl snapshot delete {WEB}@first; {AWAIT_DIRECT}"))?;
    grow(host, other)?;
    let saved = snapshot(host, other, "second")?;

    let sectors = writes_on(other, &image)?;
    ensure!(qemu_pid(host)? == process, "the VM was restarted");
    host.sh(&format!("csvctl vm stop {WEB} --kill; {AWAIT_NONE}"))?;
    check(other, &image, sectors)?;
    host.sh(&format!("csvctl vm restore {WEB} second"))?;
    let restored = written(other, &image, 0)?;
    ensure!(restored == saved, "the restored disk has {restored} sectors, but its snapshot has {saved}");
    Ok(())
}

/// Takes a snapshot, which must contain all earlier writes and no later ones. Returns its number of sectors.
fn snapshot(host: &Vm, other: &Vm, name: &str) -> anyhow::Result<u64> {
    let (image, copy) = (image(WEB), format!("{MOUNT}/.snapshots/{WEB}@{name}/{WEB}.img"));
    let before = writes_on(other, &image)?;
    other.sh(&format!("csvctl vm snapshot {WEB} {name}"))?;
    check(other, &copy, before)?;
    let saved = written(other, &copy, 0)?;
    writes_on(other, &image)?;
    let disks: serde_json::Value = serde_json::from_str(&host.sh("csvctl disk list --json")?)?;
    ensure!(disks[0]["way"] == "csvfs", "a disk with shared blocks has not fallen back to csvfs: {disks}");
    // This host has not read the snapshot yet, so its cache cannot hide a change.
    let later = written(host, &copy, 0)?;
    ensure!(later == saved, "the snapshot changed from {saved} to {later} sectors");
    Ok(saved)
}

/// The device grows and returns to direct I/O. The guest's BIOS keeps the old size, so the host writes to the new space.
fn grow(host: &Vm, other: &Vm) -> anyhow::Result<()> {
    let image = image(WEB);
    other.sh(&format!("csvctl vm resize-disk {WEB} {image} +32M"))?;
    let size: u64 = host.sh("blockdev --getsize64 /dev/mapper/csvfs-Volume1-*[0-9]")?.trim().parse()?;
    ensure!(size == 96 << 20, "the device has {size} bytes instead of 96 MiB");
    let sent = host.sh(&format!(
        "{AWAIT_DIRECT}; head -c 1M /dev/urandom >/tmp/data; cksum </tmp/data
         dd if=/tmp/data of=$(ls /dev/mapper/csvfs-Volume1-*[0-9]) bs=1M seek=95 oflag=direct conv=notrunc,fsync"
    ))?;
    let read = other.sh(&format!("dd if={image} bs=1M skip=95 iflag=direct | cksum"))?;
    ensure!(read == sent, "the image lacks what was written to the end of the grown device");
    Ok(())
}
