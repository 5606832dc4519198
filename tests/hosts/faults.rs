//! What happens to hosts that are in use: their ways to the storage go, they are stopped, they reboot. Each time another one, or
//! the same, writes records on the volume, of which none may fail or be lost.

use super::libvirt::Guest;
use super::linux_guest::LinuxGuest;
use super::manual::start_typed;
use super::writer::{MOUNT, WRITER_LIMIT, Writer, await_mode, coordinator, finish_all};
use anyhow::{Context as _, bail, ensure};
use csv_tests::guest::net::Network;
use csv_tests::guest::rig::LUN_BYTES;
use csv_tests::guest::{Rig, Vm};
use csv_types::admin::Event;
use std::time::{Duration, Instant};

/// For a host whose services wait for each other.
const BOOT_LIMIT: Duration = Duration::from_secs(600);
/// How often both fabrics are pulled; `CSV_TEST_FULL=1` does it ten times.
const PULLS: usize = 2;

/// The host's own clock, by which its events are dated, in Unix milliseconds.
fn clock_ms(host: &Vm) -> anyhow::Result<u64> {
    Ok(host.sh("date +%s%3N")?.trim().parse()?)
}

/// How long after that time the host's way to the data has changed, by its events: a question takes seconds on an emulated host.
fn changed_after(host: &Vm, how: &str, since_ms: u64) -> anyhow::Result<Duration> {
    let events: Vec<Event> = serde_json::from_str(&host.sh("csvctl events --local --json")?)?;
    let mut changes =
        events.iter().filter(|event| event.kind == "mode-change" && event.message.contains(how));
    let change =
        changes.find(|event| event.unix_ms >= since_ms).with_context(|| format!("no event {how}"))?;
    Ok(Duration::from_millis(change.unix_ms - since_ms))
}

/// One fabric is off while a host boots, and comes later. Then the other one goes: all that is written takes the late way, which has
/// to be registered, or it would look like a fence.
pub(crate) fn late_fabric(rig: &Rig) -> anyhow::Result<()> {
    let host = &rig.nodes[2];
    let [_, first, late] = Network::taps(&host.name);
    let fences = || host.sh("csvctl events --local | grep -cE 'suspended|new-life' || true");
    // multipath takes a single path only of a LUN that it knows, which a new host does not.
    host.sh("sed -i '/^[^#]/d' /etc/multipath/wwids")?;
    // With the default of 8 retries, the boot waits two minutes for the missing portal.
    host.sh("iscsiadm -m node --op update -n node.session.initial_login_retry_max -v 1")?;
    rig.network.cut(&late)?;
    host.reboot()?;
    // open-iscsi keeps the boot waiting for the portal that does not answer.
    host.start("until csvctl node list >/dev/null 2>&1; do sleep 1; done; csvctl volume wait", BOOT_LIMIT)?
        .ok()?;
    await_mode(host, "direct")?;
    let before = fences()?;
    let writer = Writer::start(host)?;
    rig.network.plug(&host.name)?;
    // Those that are there already say so.
    host.sh("iscsiadm -m node --login || true
         until [ $(multipath -ll | grep -c 'active ready running') -ge 2 ]; do sleep 0.5; done")?;
    writer.writes_on()?;
    rig.network.cut(&first)?;
    host.sh("until multipath -ll | grep -q 'failed'; do sleep 0.5; done")?;
    writer.writes_on()?;
    await_mode(host, "direct")?;
    // A take-over reads the LUN's keys, which has to go by the late path too.
    host.sh(&format!(
        "csvctl volume move Volume1 --to {} 2>&1 || true; csvctl volume move Volume1 --to {}",
        rig.nodes[0].name, host.name
    ))?;
    rig.network.plug(&host.name)?;
    let pause = writer.finish()?.as_secs_f64();
    ensure!(fences()? == before, "{} was fenced, or believed so", host.name);
    println!("hosts: {} goes by a path that came late; longest pause {pause:.1} s", host.name);
    Ok(())
}

/// The storage makes the LUN larger, and the volume grows with it while all write. One command is enough for all paths.
pub(crate) fn grow(rig: &Rig) -> anyhow::Result<()> {
    let size = |host: &Vm| -> anyhow::Result<u64> {
        let text = host.sh(&format!("df -BM --output=size {MOUNT} | tail -n 1 | tr -dc 0-9"))?;
        text.trim().parse().with_context(|| text.clone())
    };
    let host = &rig.nodes[1];
    let before = size(host)?;
    let writers: Vec<_> = rig.nodes.iter().map(Writer::start).collect::<Result<_, _>>()?;
    rig.storage.grow(2 * LUN_BYTES)?;
    let said = host.sh("csvctl volume grow Volume1")?;
    println!("hosts: {}; {}", said.trim(), finish_all(writers)?);
    for host in &rig.nodes {
        let now = size(host)?;
        ensure!(now > before * 9 / 5, "{} sees {now} MiB after {before}", host.name);
        await_mode(host, "direct")?;
    }
    Ok(())
}

/// Both fabrics of a host that writes are pulled, and plugged in again.
pub(crate) fn pull_fabrics(rig: &Rig) -> anyhow::Result<()> {
    let coordinator = coordinator(rig, "Volume1")?;
    let host = rig.nodes.iter().find(|host| host.name != coordinator.name).context("no other host")?;
    await_mode(host, "direct")?;
    let guest = Guest::start(rig, host)?;
    // At full speed it would take the host's one processor for itself.
    let job = format!("exec fio {} --rate_iops=20 --filename={MOUNT}/fio.img", csv_tests::fio::JOB);
    host.sh(&format!("dd if=/dev/zero of={MOUNT}/fio.img bs=1M count=64 conv=fsync"))?;
    let fio = host.start(&job, WRITER_LIMIT)?;
    let writer = Writer::start(host)?;
    for pull in 0..if csv_tests::full() { 10 } else { PULLS } {
        let [_, fabrics @ ..] = Network::taps(&host.name);
        if pull % 2 == 1 {
            // multipathd does this by itself now and then, and the device queues again afterwards.
            host.sh("multipathd reload map mpatha")?;
        }
        let pulled_ms = clock_ms(host)?;
        fabrics.iter().try_for_each(|tap| rig.network.cut(tap))?;
        await_mode(host, "block-redirected")?;
        writer.writes_on()?;
        let plugged_ms = clock_ms(host)?;
        rig.network.plug(&host.name)?;
        await_mode(host, "direct")?;
        println!(
            "hosts: both fabrics of {} pulled: redirected after {:.1} s; direct {:.1} s after they were back",
            host.name,
            changed_after(host, "to block-redirected", pulled_ms)?.as_secs_f64(),
            changed_after(host, "to direct", plugged_ms)?.as_secs_f64()
        );
        // Which connections csvd has ended, and when.
        let ended = host.sh("csvctl events --local | grep iscsi-dead | tail -n 2 | cut -c 1-160 || true")?;
        ended.lines().for_each(|line| println!("hosts: {line}"));
    }
    println!("hosts: longest pause of the writer {:.1} s", writer.finish()?.as_secs_f64());
    if let Some(said) = fio.ended() {
        bail!("fio ended before its time: {said}");
    }
    host.sh("pkill -INT -o -x fio")?;
    let said = fio.wait()?;
    ensure!(said.stdout.contains("err= 0"), "fio saw errors:\n{}{}", said.stdout, said.stderr);
    host.sh(&format!("rm {MOUNT}/fio.img"))?;
    guest.finish()
}

/// A node that is stopped as `validate` advises stays so until it is started, and is not stopped under a guest.
pub(crate) fn stop(rig: &Rig) -> anyhow::Result<()> {
    let host = &rig.nodes[1];
    let guest = Guest::start(rig, host)?;
    let said =
        host.start("csvctl node stop --wait-s 0", BOOT_LIMIT)?.wait()?.failed("a stop under a guest")?;
    ensure!(said.contains("qemu"), "the guest is not named: {said}");
    guest.finish()?;
    host.start("csvctl node stop", BOOT_LIMIT)?.ok()?;
    // A unit that is started again is never inactive in between.
    host.sh("until [ $(systemctl is-active csvd) = inactive ]; do sleep 0.5; done")?;
    host.sh("systemctl start csvd; csvctl volume wait")?;
    await_mode(host, "direct").map(drop)
}

/// libvirt's own way with guests when their host shuts down, libvirt-guests(8).
const SLEEPING_GUESTS: &str = "printf 'ON_BOOT=start\\nON_SHUTDOWN=suspend\\n' > /etc/default/libvirt-guests
    systemctl enable --now libvirt-guests";

/// Each host reboots in turn, without a word to the cluster before, with a guest of libvirt on it, while the others write.
pub(crate) fn reboot(rig: &Rig) -> anyhow::Result<()> {
    let mut guest = LinuxGuest::start(rig)?;
    for host in &rig.nodes {
        guest.move_to(host)?;
        let others: Vec<_> = rig.nodes.iter().filter(|other| other.name != host.name).collect();
        let writers: Vec<_> = others.iter().map(|other| Writer::start(other)).collect::<Result<_, _>>()?;
        start_typed(host, SLEEPING_GUESTS)?.ok()?;
        let began = Instant::now();
        host.reboot()?;
        // The agent starts before the boot is complete.
        host.start("while systemctl list-jobs | grep -q csv; do sleep 2; done", BOOT_LIMIT)?.ok()?;
        host.sh(&format!("csvctl volume wait; systemctl is-active csv-volumes; mountpoint {MOUNT}"))?;
        println!("hosts: {} has rebooted in {:.0} s", host.name, began.elapsed().as_secs_f64());
        println!("hosts: {}", finish_all(writers)?);
        guest.writes_on()?;
    }
    println!("hosts: the guest's file system is clean, and has all {} lines that it synced", guest.finish()?);
    Ok(())
}
