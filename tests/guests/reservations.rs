//! Persistent reservations by crates/lun on the guests' disk: each operation, a fence against a frozen writer, a power
//! cut of the storage, the kernel's own calls, and persistence after a node or multipathd has sent a REGISTER.

use super::cluster;
use super::load::Fio;
use anyhow::{Context as _, ensure};
use csv_tests::guest::{Rig, Vm};
use csv_tests::wait;
use serde_json::Value;
use std::time::{Duration, Instant};

const DISK: &str = "/dev/sda";
/// A device of the kernel's device mapper on the disk: there, only the kernel's own calls make reservations.
const MAPPED: &str = "/dev/mapper/lun";
const KEYS: [(&str, &str); 3] = [("g1", "0xa1"), ("g2", "0xa2"), ("g3", "0xa3")];
/// Offset of the block that g1 and g3 both write; hexadecimal for `pr`.
const BLOCK: u64 = 0x20_0000;
const LOOP_LIMIT: Duration = Duration::from_secs(120);

/// One operation of the example `pr` in a guest: its JSON.
fn pr(vm: &Vm, args: &str) -> anyhow::Result<Value> {
    // The example's exit status tells no more than its object does.
    let text = vm.sh(&format!("/csv/bin/examples/pr {args} || test $? -eq 1"))?;
    serde_json::from_str(&text).with_context(|| format!("pr {args}: {text}"))
}

fn good(vm: &Vm, args: &str) -> anyhow::Result<Value> {
    let value = pr(vm, args)?;
    ensure!(value["ok"] == true, "{}: pr {args}: {value}", vm.name);
    Ok(value["result"].clone())
}

fn conflict(vm: &Vm, args: &str) -> anyhow::Result<Value> {
    let value = pr(vm, args)?;
    ensure!(value["ok"] == false && value["conflict"] == true, "{}: pr {args}: {value}", vm.name);
    Ok(value)
}

/// The keys on the disk, in order.
fn keys(vm: &Vm) -> anyhow::Result<Vec<String>> {
    let mut keys: Vec<String> = serde_json::from_value(good(vm, &format!("keys {DISK}"))?["keys"].clone())?;
    keys.sort();
    Ok(keys)
}

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    operations(rig)?;
    busy_successor(rig)?;
    frozen_writer(rig)?;
    storage_power_cut(rig)?;
    kernel_calls(rig)
}

fn operations(rig: &Rig) -> anyhow::Result<()> {
    let [g1, g2, g3] = [rig.node("g1")?, rig.node("g2")?, rig.node("g3")?];
    ensure!(good(g1, &format!("kind {DISK}"))? == "scsi");
    let results = good(g1, &format!("validate {DISK}"))?;
    for one in results.as_array().context("no list")? {
        println!("validate: {}: {} {}", one["name"], one["outcome"], one["text"]);
        ensure!(one["outcome"] != "Failed", "{one}");
    }
    for (name, key) in KEYS {
        let registered = good(rig.node(name)?, &format!("register {DISK} - {key}"))?;
        ensure!(registered["aptpl"] == true, "{name}: {registered}");
    }
    conflict(g2, &format!("register {DISK} 0xbb 0xcc"))?;
    good(g1, &format!("reserve {DISK} 0xa1"))?;
    conflict(g2, &format!("reserve {DISK} 0xa2"))?;
    let status = good(g2, &format!("status {DISK}"))?;
    println!("status: {status}");
    let list = status.as_array().context("no list")?;
    for (name, key) in KEYS {
        let one = list.iter().find(|one| one["key"] == key).with_context(|| format!("no {key}: {status}"))?;
        ensure!(one["initiator"].as_str().is_some_and(|text| text.contains(&format!(":{name}"))), "{one}");
        ensure!(one["holder"] == (name == "g1"), "{one}");
    }
    ensure!(list.len() == KEYS.len(), "{status}");
    for (name, key) in KEYS {
        good(rig.node(name)?, &format!("write {DISK} 0x100000 {key}"))?;
    }
    // An orderly exit and coming back.
    good(g3, &format!("unregister {DISK} 0xa3"))?;
    conflict(g3, &format!("write {DISK} 0x100000 0xa3"))?;
    good(g3, &format!("ensure-registered {DISK} 0xa3"))?;
    good(g3, &format!("write {DISK} 0x100000 0xa3"))?;
    // The reservation goes over to who preempts its holder.
    good(g2, &format!("preempt {DISK} 0xa2 0xa1"))?;
    let holder = good(g2, &format!("reservation {DISK}"))?;
    ensure!(holder["key"] == "0xa2" && holder["type"] == 5, "{holder}");
    conflict(g1, &format!("write {DISK} 0x100000 0xa1"))?;
    good(g1, &format!("ensure-registered {DISK} 0xa1"))?;
    Ok(())
}

/// A node fences the holder while its own writes are queued in the target. An abort would hang its session (decision 070).
fn busy_successor(rig: &Rig) -> anyhow::Result<()> {
    let [g1, g2] = [rig.node("g1")?, rig.node("g2")?];
    let load = Fio::start_on(g1, DISK, "--ioengine=libaio --iodepth=4 --offset=64m")?;
    rig.storage.limit_writes(4)?;
    wait::until("g1's writes queue in the target", LOOP_LIMIT, || {
        rig.storage.vm.sh("read -r _ writes </sys/block/vda/inflight; test $writes -ge 2").map(Some)
    })?;
    let report = good(g1, &format!("fence-during-io {DISK} 0xa1 0xa2"))?;
    ensure!(report["victims"][0]["outcome"] == "preempted", "{report}");
    rig.storage.limit_writes(0)?;
    conflict(g2, &format!("write {DISK} 0x100000 0xa2"))?;
    load.finish(g1)?;
    // An idle node can abort the holder's commands.
    good(g2, &format!("ensure-registered {DISK} 0xa2"))?;
    let report = good(g2, &format!("fence {DISK} 0xa2 0xa1"))?;
    ensure!(report["victims"][0]["outcome"] == "aborted", "{report}");
    good(g1, &format!("ensure-registered {DISK} 0xa1")).map(drop)
}

/// A node freezes in the middle of its writes, is fenced, and wakes up: none of its writes may come through.
fn frozen_writer(rig: &Rig) -> anyhow::Result<()> {
    let [g1, g2, g3] = [rig.node("g1")?, rig.node("g2")?, rig.node("g3")?];
    let write = format!(
        "i=0; while dd if=/dev/zero of={DISK} bs=4096 count=1 seek={} oflag=direct 2>/tmp/dd; \
         do i=$((i + 1)); echo $i >/csv/own/writes; done; echo $i; cat /tmp/dd",
        BLOCK / 4096
    );
    let writer = g3.start(&write, LOOP_LIMIT)?;
    let count = g3.own().join("writes");
    let written = || std::fs::read_to_string(&count).ok()?.trim().parse::<u64>().ok();
    wait::until("g3 writes", LOOP_LIMIT, || Ok(written().filter(|n| *n >= 3)))?;
    g3.freeze()?;
    let started = Instant::now();
    let report = good(g1, &format!("fence {DISK} 0xa1 0xa3"))?;
    println!("reservations: fenced a frozen node in {} ms: {report}", started.elapsed().as_millis());
    // This target cannot abort the commands of a node that is not the holder.
    ensure!(report["victims"][0]["outcome"] == "preempted", "{report}");
    ensure!(report["keys"].as_array().is_some_and(|keys| keys.len() == 2), "{report}");
    good(g1, &format!("write {DISK} {BLOCK:#x} 0xa1"))?;
    g3.thaw()?;
    let text = writer.ok()?;
    ensure!(text.contains("Invalid exchange"), "g3's writes ended with: {text}");
    let value = conflict(g3, &format!("write {DISK} {BLOCK:#x} 0xa3"))?;
    ensure!(value["errno"] == 52, "{value}");
    for vm in [g1, g2, g3] {
        let read = good(vm, &format!("read {DISK} {BLOCK:#x}"))?;
        ensure!(read["first"] == 0xc5, "{} reads what the fenced node wrote: {read}", vm.name);
    }
    ensure!(good(g3, &format!("check-fenced {DISK} 0xa3"))? == "fenced");
    let fence = pr(g3, &format!("fence {DISK} 0xa3 0xa1"))?;
    ensure!(fence["kind"] == "fatal", "a fenced node fences: {fence}");
    good(g2, &format!("write {DISK} 0x100000 0xa2"))?;
    Ok(())
}

/// What was registered with APTPL outlives a power cut of the storage, and the fence with it.
fn storage_power_cut(rig: &Rig) -> anyhow::Result<()> {
    let before = keys(rig.node("g1")?)?;
    rig.storage.restart(&rig.common)?;
    let g1 = rig.node("g1")?;
    let after = keys(g1)?;
    ensure!(before == after, "before {before:?}, after {after:?}");
    let holder = good(g1, &format!("reservation {DISK}"))?;
    ensure!(holder["type"] == 5, "the reservation is gone: {holder}");
    good(g1, &format!("write {DISK} 0x100000 0xa1"))?;
    conflict(rig.node("g3")?, &format!("write {DISK} 0x100000 0xa3"))?;
    // QEMU's initiator comes back with another session id, so by the standard it is another one, with the same key: it
    // is not registered, and registers again. (An initiator in a kernel keeps its id.)
    conflict(g1, &format!("clear {DISK} 0xa1"))?;
    good(g1, &format!("ensure-registered {DISK} 0xa1"))?;
    ensure!(keys(g1)? == ["0xa1", "0xa1", "0xa2"]);
    // g2's earlier session holds the reservation: this target refuses g2 until another node has taken it.
    let g2 = rig.node("g2")?;
    good(g2, &format!("ensure-registered {DISK} 0xa2"))?;
    ensure!(keys(g1)? == ["0xa1", "0xa1", "0xa2", "0xa2"]);
    let refused = pr(g2, &format!("fence {DISK} 0xa2 0xa1"))?;
    ensure!(refused["kind"] == "fatal", "{refused}");
    // A fence takes both.
    good(g1, &format!("fence {DISK} 0xa1 0xa2"))?;
    ensure!(keys(g1)? == ["0xa1", "0xa1"]);
    conflict(g2, &format!("write {DISK} 0x100000 0xa2"))?;
    good(g2, &format!("ensure-registered {DISK} 0xa2"))?;
    good(g2, &format!("write {DISK} 0x100000 0xa2"))?;
    println!("reservations: they outlived a power cut of the storage: {after:?}, held by {holder}");
    Ok(())
}

/// The same through the kernel's calls (`IOC_PR_*`), which a device of the device mapper has.
fn kernel_calls(rig: &Rig) -> anyhow::Result<()> {
    let [g1, g2, g3] = [rig.node("g1")?, rig.node("g2")?, rig.node("g3")?];
    good(g1, &format!("clear {DISK} 0xa1"))?;
    ensure!(keys(g1)?.is_empty());
    for vm in [g1, g2, g3] {
        vm.sh(&format!(
            "echo \"0 $(blockdev --getsz {DISK}) linear {DISK} 0\" | dmsetup create --noudevsync lun"
        ))?;
        vm.sh(&format!("test -b {MAPPED} || dmsetup mknodes"))?;
    }
    ensure!(good(g1, &format!("kind {MAPPED}"))? == "ioctl");
    for (name, key) in KEYS {
        good(rig.node(name)?, &format!("register-ignore {MAPPED} {key}"))?;
    }
    good(g1, &format!("reserve {MAPPED} 0xa1"))?;
    conflict(g2, &format!("reserve {MAPPED} 0xa2"))?;
    // Only newer kernels can read them.
    let read = pr(g1, &format!("keys {MAPPED}"))?;
    ensure!(read["ok"] == true || read["unsupported"] == true, "{read}");
    let report = good(g2, &format!("preempt-abort {MAPPED} 0xa2 0xa1"))?;
    ensure!(report["aborted"] == true, "{report}");
    // What the kernel did, as SCSI commands see it.
    let left = keys(g2)?;
    ensure!(left == ["0xa2", "0xa3"], "{left:?}");
    let value = conflict(g1, &format!("write {MAPPED} 0x100000 0xa1"))?;
    println!("reservations: the kernel's calls; the fenced write: {value}");
    good(g3, &format!("write {MAPPED} 0x100000 0xa3"))?;
    good(g2, &format!("release {MAPPED} 0xa2"))?;
    good(g2, &format!("clear {MAPPED} 0xa2"))?;
    for vm in [g1, g2, g3] {
        vm.sh("dmsetup remove --noudevsync lun")?;
    }
    Ok(())
}

/// The last REGISTER decides whether the whole LUN's keys persist, even one that unregisters.
pub(crate) fn persist_after_unregistering(rig: &Rig) -> anyhow::Result<()> {
    let [g1, g2, g3] = [rig.node("g1")?, rig.node("g2")?, rig.node("g3")?];
    for (name, key) in KEYS {
        good(rig.node(name)?, &format!("ensure-registered {DISK} {key}"))?;
    }
    good(g1, &format!("fence {DISK} 0xa1 0xa3"))?;
    good(g2, &format!("unregister {DISK} 0xa2"))?;
    fence_survives_restart(rig, g3, &["0xa1"])
}

/// Cuts the storage's power. Afterwards it has exactly these keys, and refuses the writes of `outsider`.
fn fence_survives_restart(rig: &Rig, outsider: &Vm, wanted: &[&str]) -> anyhow::Result<()> {
    rig.storage.restart(&rig.common)?;
    let after = keys(outsider)?;
    ensure!(after == wanted, "after its restart the storage has the keys {after:?}, not {wanted:?}");
    let holder = good(outsider, &format!("reservation {DISK}"))?;
    ensure!(holder["key"] == wanted[0] && holder["type"] == 5, "the reservation is gone: {holder}");
    conflict(outsider, &format!("write {DISK} 0x100000")).map(drop)
}

/// Replaces the built-in settings for LIO, which need kernel modules that the guests do not load.
const MULTIPATH_CONF: &str = r#"defaults {
    find_multipaths yes
    user_friendly_names yes
    polling_interval 1
}
blacklist {
    devnode "^vd"
}
devices {
    device {
        vendor "LIO-ORG"
        product ".*"
        hardware_handler "0"
        detect_prio no
        prio const
        path_selector "round-robin 0"
    }
}
"#;
const MAP: &str = "mpatha";

/// Starts udevd and multipathd in a guest, with the package's configuration, and waits for the map.
fn start_multipathd(vm: &Vm) -> anyhow::Result<()> {
    std::fs::write(vm.own().join("multipath.conf"), MULTIPATH_CONF)?;
    std::fs::write(vm.own().join("csvfs.conf"), include_str!("../../packaging/multipath.conf"))?;
    vm.sh("mkdir -p /etc/multipath/conf.d
         cp /csv/own/multipath.conf /etc/
         cp /csv/own/csvfs.conf /etc/multipath/conf.d/
         setsid --fork /lib/systemd/systemd-udevd >>/csv/own/log/udevd.log 2>&1 </dev/null
         until udevadm control --ping 2>/dev/null; do sleep 0.5; done
         udevadm trigger --action=add --subsystem-match=block --sysname-match='sd*'
         udevadm settle
         setsid --fork multipathd -d >>/csv/own/log/multipathd.log 2>&1 </dev/null")?;
    wait_path(vm, "sda active ready")?;
    wait_path(vm, "sdb active ready")?;
    wait::until("the multipath device", LOOP_LIMIT, || {
        vm.sh(&format!("test -b /dev/mapper/{MAP}")).map(Some)
    })?;
    let config = vm.sh("multipathd show config | sed -n '/^overrides/,/^}/p'")?;
    ensure!(
        config.contains("scsi:iscsi") && config.contains("fast_io_fail_tmo"),
        "multipathd did not accept the package's iSCSI section: {config}"
    );
    Ok(())
}

/// Waits until multipathd reports a path as `DISK STATE_IN_THE_MAP STATE_OF_THE_CHECKER`.
fn wait_path(vm: &Vm, wanted: &str) -> anyhow::Result<()> {
    wait::until(wanted, LOOP_LIMIT, || {
        let paths = vm.sh("multipathd show paths raw format '%d %t %T'")?;
        ensure!(paths.lines().any(|line| line.trim() == wanted), "the paths are: {paths}");
        Ok(Some(()))
    })
}

/// multipathd registers a path that comes back with the key and the flags that csvd gave it.
pub(crate) fn persist_after_path_flap(rig: &Rig) -> anyhow::Result<()> {
    let [g1, g2] = [rig.node("g1")?, rig.node("g2")?];
    start_multipathd(g1)?;
    cluster::create_on(std::slice::from_ref(g1), &format!("/dev/mapper/{MAP}"))?;
    let before = keys(g2)?;
    let [key, second] = before.as_slice() else { anyhow::bail!("two paths have the keys {before:?}") };
    ensure!(key == second, "{before:?}");

    // csvd would register the path, and turn persistence on again, automatically.
    g1.sh("kill -STOP $(pidof csvd)")?;
    g1.sh("multipathd fail path sdb")?;
    wait_path(g1, "sdb failed faulty")?;
    good(g1, &format!("unregister /dev/sdb {key}"))?;
    ensure!(keys(g2)?.len() == 1);
    g1.sh("multipathd reinstate path sdb")?;
    wait::until("multipathd registers sdb", LOOP_LIMIT, || Ok((keys(g2)? == before).then_some(())))?;

    g1.power_cut()?;
    fence_survives_restart(rig, g2, &[key, key])
}
