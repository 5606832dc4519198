//! Attached disks (decision 052). g1 coordinates the volume, g2 has the disk, and g3 looks on.

use super::cluster::{self, CONVERGE, MOUNT, VOLUME, ctl, wait_mode};
use super::faults::{one_owner, selected, set_path, take_offline};
use super::load::Fio;
use anyhow::{Context as _, ensure};
use csv_tests::guest::{Rig, Vm};
use csv_tests::wait;
use std::time::Instant;

/// An image and its device on a node.
pub(crate) struct Attached<'a> {
    pub(crate) node: &'a Vm,
    pub(crate) image: String,
    pub(crate) device: String,
}

impl<'a> Attached<'a> {
    /// Makes the image, and waits until its disk is direct.
    pub(crate) fn new(node: &'a Vm, name: &str) -> anyhow::Result<Attached<'a>> {
        ctl(node, &format!("disk create {MOUNT}/{name} 64M"))?;
        let disk = Attached::of(node, name, "")?;
        disk.wait_way("direct")?;
        Ok(disk)
    }

    pub(crate) fn of(node: &'a Vm, name: &str, options: &str) -> anyhow::Result<Attached<'a>> {
        let image = format!("{MOUNT}/{name}");
        let device = ctl(node, &format!("disk attach {image} {options}"))?.trim().to_owned();
        Ok(Attached { node, image, device })
    }

    pub(crate) fn wait_way(&self, way: &str) -> anyhow::Result<()> {
        wait::until(&format!("{} goes the way {way}", self.device), CONVERGE, || {
            let rows: Vec<serde_json::Value> = serde_json::from_str(&ctl(self.node, "disk list --json")?)?;
            Ok(rows.iter().any(|row| row["device"] == *self.device && row["way"] == way).then_some(()))
        })
    }

    pub(crate) fn detach(self) -> anyhow::Result<()> {
        ctl(self.node, &format!("disk detach {}", self.device)).map(drop)
    }

    /// What is written to the device here is in the file on another node, and the other way round.
    fn is_its_file(&self, other: &Vm) -> anyhow::Result<()> {
        let ends = [(self.node, &self.device), (other, &self.image)];
        for ((writer, to), (reader, from)) in [(ends[0], ends[1]), (ends[1], ends[0])] {
            let written = writer.sh(&format!(
                "head -c 64k /dev/urandom >/tmp/data && dd if=/tmp/data of={to} bs=64k seek=1000 oflag=direct conv=notrunc,fsync && cksum </tmp/data"
            ))?;
            let read = reader.sh(&format!("dd if={from} bs=64k skip=1000 count=1 iflag=direct | cksum"))?;
            ensure!(read == written, "{from} has not what was written to {to}");
        }
        Ok(())
    }
}

pub(crate) fn move_to(rig: &Rig, node: &str) -> anyhow::Result<()> {
    if one_owner(rig)? != node {
        ctl(rig.node(node)?, &format!("volume move {VOLUME} --to {node}"))?;
    }
    Ok(())
}

type Fault = fn(&Rig, &Attached<'_>) -> anyhow::Result<()>;

/// A guest notices none of these.
const FAULTS: [(&str, Fault); 5] = [
    ("another node frees blocks of the image", recall),
    ("the path fails", path),
    ("its node takes the volume and gives it back", take_over),
    ("csvfs is killed", killed),
    ("the coordinator loses power", power_cut),
];

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    cluster::create(rig)?;
    move_to(rig, "g1")?;
    let (disk, other) = (Attached::new(rig.node("g2")?, "disk")?, rig.node("g3")?);
    others_are_refused(&disk, other)?;
    flushes_reach_the_lun(&disk)?;
    let fio = Fio::start_on(disk.node, &disk.device, "--ioengine=libaio --iodepth=4 --fsync=32")?;
    refused(disk.node, &format!("/csv/bin/csvctl disk detach {}", disk.image), "fio")?;
    refused(disk.node, "/csv/bin/csvctl node stop --wait-s 0", "fio")?;
    for (name, fault) in selected(&FAULTS)? {
        let began = Instant::now();
        fault(rig, &disk)
            .and_then(|()| disk.wait_way("direct"))
            .and_then(|()| disk.is_its_file(other))
            .context(name)?;
        println!("disks: {name}: done in {:.1} s", began.elapsed().as_secs_f64());
    }
    fio.finish(disk.node)?;
    hung(&disk, other).context("csvfs hangs")?;
    cut_off(rig, &disk, other).context("the node is cut off")?;
    let node = disk.node;
    disk.detach()?;
    wait::until("no device is left", CONVERGE, || {
        node.sh("! ls /sys/block/dm-* && ! losetup | grep disk").map(Some)
    })?;
    take_offline(rig)
}

/// The cases that change an attached image without a fault.
pub(crate) fn run_image_changes(rig: &Rig) -> anyhow::Result<()> {
    cluster::create(rig)?;
    move_to(rig, "g1")?;
    let (node, other) = (rig.node("g2")?, rig.node("g3")?);
    shared_image_falls_back(node, other).context("the image shares blocks")?;
    disk_grows_online(node, other).context("the disk grows")?;
    take_offline(rig)
}

/// Writes 1 MiB of random data to the device, and returns its checksum.
fn write_mib(disk: &Attached<'_>, offset_mib: u64) -> anyhow::Result<String> {
    disk.node.sh(&format!(
        "head -c 1M /dev/urandom >/tmp/data && dd if=/tmp/data of={} bs=1M seek={offset_mib} oflag=direct conv=notrunc,fsync && cksum </tmp/data",
        disk.device
    ))
}

fn check_mib(node: &Vm, path: &str, offset_mib: u64, checksum: &str) -> anyhow::Result<()> {
    let found = node.sh(&format!("dd if={path} bs=1M skip={offset_mib} count=1 iflag=direct | cksum"))?;
    ensure!(found == checksum, "{path} has other data at {offset_mib} MiB on {}", node.name);
    Ok(())
}

fn shared_image_falls_back(node: &Vm, other: &Vm) -> anyhow::Result<()> {
    let (disk, copy) = (Attached::new(node, "shared")?, format!("{MOUNT}/.snapshots/before/shared"));
    let before = [(0, write_mib(&disk, 0)?), (16, write_mib(&disk, 16)?), (48, write_mib(&disk, 48)?)];
    ctl(other, &format!("snapshot create before {}", disk.image))?;
    // One write races with the attempt to restore the direct table, and one follows its refusal.
    let early = write_mib(&disk, 0)?;
    wait::until("the reason for the fallback is logged", CONVERGE, || {
        ctl(node, "events --local | grep 'shares blocks with a snapshot'").map(Some)
    })?;
    let late = write_mib(&disk, 16)?;
    disk.wait_way("csvfs")?;
    before.iter().try_for_each(|(offset_mib, checksum)| check_mib(other, &copy, *offset_mib, checksum))?;

    ctl(other, "snapshot delete before")?;
    disk.wait_way("direct")?;
    for (offset_mib, checksum) in [(0, &early), (16, &late), (48, &before[2].1)] {
        check_mib(node, &disk.device, offset_mib, checksum)?;
        check_mib(other, &disk.image, offset_mib, checksum)?;
    }
    disk.is_its_file(other)?;
    disk.detach()
}

fn disk_grows_online(node: &Vm, other: &Vm) -> anyhow::Result<()> {
    let disk = Attached::new(node, "growing")?;
    // fio uses the first 4 MiB.
    let mut written = vec![(63, write_mib(&disk, 63)?)];
    let fio = Fio::start_on(node, &disk.device, "--ioengine=libaio --iodepth=4 --fsync=32")?;
    let output = ctl(node, &format!("disk grow {} 128M 2>&1", disk.image))?;
    ensure!(output.is_empty(), "disk grow printed: {output}");
    let size: u64 = node.sh(&format!("blockdev --getsize64 {}", disk.device))?.trim().parse()?;
    ensure!(size == 128 << 20, "{} has {size} bytes instead of 128 MiB", disk.device);
    written.push((64, write_mib(&disk, 64)?));
    disk.wait_way("direct")?;
    written.push((127, write_mib(&disk, 127)?));
    for (offset_mib, checksum) in &written {
        check_mib(node, &disk.device, *offset_mib, checksum)?;
        check_mib(other, &disk.image, *offset_mib, checksum)?;
    }
    fio.finish(node)?;
    disk.detach()
}

fn refused(node: &Vm, command: &str, words: &str) -> anyhow::Result<()> {
    let said = node.sh(&format!("! {command} 2>&1"))?;
    ensure!(said.contains(words), "{command} says: {said}");
    Ok(())
}

fn others_are_refused(disk: &Attached<'_>, other: &Vm) -> anyhow::Result<()> {
    ensure!(Attached::of(disk.node, "disk", "")?.device == disk.device, "a second time it is another device");
    refused(other, &format!("/csv/bin/csvctl disk attach {}", disk.image), "in use")?;
    refused(other, &format!("qemu-img resize -f raw {} 1G", disk.image), "lock")?;
    refused(disk.node, "mkfs.ext4 -n /dev/sda </dev/null", "in use")?;
    ctl(other, &format!("disk create --sparse {MOUNT}/sparse 64M"))?;
    refused(other, &format!("/csv/bin/csvctl disk attach {MOUNT}/sparse"), "fallocate")?;
    let shared = Attached::of(other, "disk", "--shared")?;
    ensure!(shared.device == disk.device, "{} on one node is {} on another", disk.device, shared.device);
    shared.wait_way("direct")?;
    ensure!(
        !ctl(disk.node, "events --local")?.contains("disk-fallback"),
        "a second node has cost the first its table"
    );
    shared.detach()
}

/// A LUN without a write cache is sent none, so this one is said to have one.
fn flushes_reach_the_lun(disk: &Attached<'_>) -> anyhow::Result<()> {
    disk.node.sh("echo 'temporary write back' | tee /sys/block/sda/device/scsi_disk/*/cache_type")?;
    punch(disk.node, disk)?;
    disk.wait_way("direct")?;
    let flushes =
        || anyhow::Ok(disk.node.sh("awk '{ print $16 }' /sys/block/sda/stat")?.trim().parse::<u64>()?);
    let before = flushes()?;
    disk.node.sh(&format!("for i in 1 2 3 4 5; do sync {}; done", disk.device))?;
    let sent = flushes()? - before;
    ensure!(sent >= 5, "{sent} of 5 flushes have reached the LUN");
    Ok(())
}

/// Frees the blocks that [`Attached::is_its_file`] writes.
fn punch(node: &Vm, disk: &Attached<'_>) -> anyhow::Result<()> {
    node.sh(&format!("fallocate --punch-hole -o 62M -l 1M {}", disk.image)).map(drop)
}

fn recall(rig: &Rig, disk: &Attached<'_>) -> anyhow::Result<()> {
    punch(rig.node("g3")?, disk)?;
    disk.node
        .sh(&format!("dd if={} bs=1M skip=62 count=1 iflag=direct | cmp -n 1M - /dev/zero", disk.device))
        .map(drop)
}

fn path(rig: &Rig, disk: &Attached<'_>) -> anyhow::Result<()> {
    set_path(disk.node, "offline")?;
    wait_mode(disk.node, "block-redirected")?;
    disk.is_its_file(rig.node("g3")?)?;
    set_path(disk.node, "running")
}

fn take_over(rig: &Rig, disk: &Attached<'_>) -> anyhow::Result<()> {
    move_to(rig, &disk.node.name)?;
    ensure!(one_owner(rig)? == disk.node.name, "the volume went elsewhere");
    disk.wait_way("csvfs")?;
    disk.is_its_file(rig.node("g3")?)?;
    move_to(rig, "g1")
}

fn killed(_: &Rig, disk: &Attached<'_>) -> anyhow::Result<()> {
    let pid = format!("$(cat /run/csv/{VOLUME}.pid)");
    disk.node.sh(&format!("old={pid}; kill -KILL $old; while [ {pid} = $old ]; do sleep 0.1; done")).map(drop)
}

fn power_cut(rig: &Rig, disk: &Attached<'_>) -> anyhow::Result<()> {
    rig.power_cut("g1")?;
    cluster::wait_moved(disk.node, "g1")?;
    rig.power_on("g1")?;
    cluster::start_csvd(rig.node("g1")?)?;
    wait_mode(rig.node("g1")?, "direct")?;
    move_to(rig, "g1")
}

/// The kernel writes without csvfs, but not once the blocks are freed; and not with the node's next key either.
fn hung(disk: &Attached<'_>, other: &Vm) -> anyhow::Result<()> {
    let write = format!(
        "timeout 20 dd if=/dev/urandom of={} bs=4k seek=16000 count=1 oflag=direct conv=notrunc",
        disk.device
    );
    disk.node.sh(&format!("kill -STOP $(cat /run/csv/{VOLUME}.pid) && {write}"))?;
    punch(other, disk)?;
    refused(disk.node, &write, "Invalid exchange")?;
    disk.node.sh(&format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))?;
    wait_mode(disk.node, "direct")?;
    // The other node opened the image for writing while this one was fenced (decision 068).
    wait_disk_lost(disk.node, 1)?;
    refused(disk.node, &write, "Input/output error")?;
    ctl(disk.node, &format!("disk detach {}", disk.device))?;
    disk.node.sh(&format!("fallocate -l 64M {}", disk.image))?;
    Attached::of(disk.node, "disk", "")?.wait_way("direct")?;
    disk.is_its_file(other)
}

/// Waits until an attached disk of the node has lost its image to another node this many times.
fn wait_disk_lost(node: &Vm, times: usize) -> anyhow::Result<()> {
    wait::until("the disk has lost its image", CONVERGE, || {
        Ok((ctl(node, "events --local")?.matches("all I/O fails").count() >= times).then_some(()))
    })
}

/// Its guest gets errors, so that it can end. When another node has had the image meanwhile, the disk writes no more.
fn cut_off(rig: &Rig, disk: &Attached<'_>, other: &Vm) -> anyhow::Result<()> {
    let write = format!("dd if=/dev/zero of={} bs=4k count=1 oflag=direct conv=notrunc", disk.device);
    rig.network.cut(&disk.node.name)?;
    disk.wait_way("csvfs")?;
    refused(disk.node, &write, "Input/output error")?;
    wait::until("another node has the image", CONVERGE, || Attached::of(other, "disk", "").map(Some))?
        .detach()?;
    rig.network.plug(&disk.node.name)?;
    wait_disk_lost(disk.node, 2)?;
    refused(disk.node, &write, "Input/output error")?;
    refused(disk.node, &format!("/csv/bin/csvctl disk attach {}", disk.image), "another node has had it")
}
