//! `csvctl vm move-disk` between two arrays, for an attached disk and for a libvirt guest, while both guests write.

use super::disks::{AWAIT_DIRECT, AWAIT_NONE, qemu_pid, start_vm};
use super::libvirt::{Guest, check, image, writes_on};
use super::manual::{COMMAND_LIMIT, WEB};
use super::replace::add_second_volume;
use super::writer::set_coordinator;
use anyhow::ensure;
use csv_tests::guest::Rig;

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    let _storage = add_second_volume(rig)?;
    move_attached_disk(rig)?;
    let mut guest = Guest::start(rig, &rig.nodes[2])?;
    guest.move_disk("Volume2")?;
    guest.finish()?;
    let left = rig.nodes[0].sh("find /ClusterStorage/Volume[12]/ -maxdepth 1 -name '.csv-move-*'")?;
    ensure!(left.is_empty(), "the moves left files behind: {left}");
    Ok(())
}

fn move_attached_disk(rig: &Rig) -> anyhow::Result<()> {
    let (first, host) = (&rig.nodes[0], &rig.nodes[1]);
    let (source, target) = (image(WEB), image(WEB).replace("Volume1", "Volume2"));
    set_coordinator(rig, "Volume1", first)?;
    start_vm(rig, host)?;
    let (process, before) = (qemu_pid(host)?, writes_on(first, &source)?);
    let output =
        first.start(&format!("csvctl vm move-disk {WEB} {source} --to Volume2"), COMMAND_LIMIT)?.ok()?;
    println!("hosts: {}", output.trim());
    first.sh(&format!("test ! -e {source}"))?;
    check(first, &target, before)?;
    // A coordinator has no direct I/O. Each volume gets its own, so that rebalancing moves neither.
    set_coordinator(rig, "Volume2", &rig.nodes[2])?;
    host.sh(&format!("while dmsetup ls | grep -q csvfs-Volume1; do sleep 0.5; done; {AWAIT_DIRECT}"))?;
    // A write that was lost during the move would leave a gap, at which the count stops.
    let sectors = writes_on(first, &target)?;
    ensure!(qemu_pid(host)? == process, "the VM was restarted");
    host.sh(&format!("csvctl vm stop {WEB} --kill; csvctl vm remove {WEB}; {AWAIT_NONE}"))?;
    check(first, &target, sectors)
}
