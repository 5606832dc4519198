//! What happens to hosts that are in use: their ways to the storage go, they are updated, they reboot. Each time another one, or
//! the same, writes records on the volume, of which none may fail or be lost.

use super::libvirt::Guest;
use super::linux_guest::LinuxGuest;
use super::{give_package, has_proxmox_plugin, start_typed, type_page};
use anyhow::{Context as _, bail, ensure};
use csv_tests::guest::channel::Running;
use csv_tests::guest::net::Network;
use csv_tests::guest::rig::LUN_BYTES;
use csv_tests::guest::{Rig, Vm};
use csv_tests::page::{self, On};
use csv_types::admin::Event;
use std::time::{Duration, Instant};

/// For as long as a writer is wanted.
const WRITER_LIMIT: Duration = Duration::from_secs(3600);
/// For a host whose services wait for each other.
const BOOT_LIMIT: Duration = Duration::from_secs(600);
const MOUNT: &str = "/ClusterStorage/Volume1";
/// How often both fabrics are pulled; `CSV_TEST_FULL=1` does it ten times.
const PULLS: usize = 2;

/// Writes records on one host.
struct Writer<'a> {
    host: &'a Vm,
    running: Running,
}

impl<'a> Writer<'a> {
    fn start(host: &'a Vm) -> anyhow::Result<Writer<'a>> {
        let name = &host.name;
        // What another one has left would be taken for its progress.
        host.sh("rm -f /run/stamps")?;
        let script = format!("exec /csv/own/agent stamp {MOUNT}/{name}.stamps /run/stamps 1");
        let running = host.start(&script, WRITER_LIMIT)?;
        let writer = Writer { host, running };
        writer.writes_on()?;
        Ok(writer)
    }

    /// Waits until it has written more than before.
    fn writes_on(&self) -> anyhow::Result<()> {
        let script = "last() { od -An -t u8 -N 8 /run/stamps 2>/dev/null || echo 0; }
            from=$(last); until [ $(last) -gt $((from + 5)) ]; do sleep 0.2; done";
        self.host.sh(script).map(drop).with_context(|| {
            let said = self.running.ended().unwrap_or_else(|| "it stands still".to_owned());
            format!("the writer on {} does not get on: {said}", self.host.name)
        })
    }

    /// Ends it. Nothing may have failed, and everything that was durable must be there.
    fn finish(self) -> anyhow::Result<Duration> {
        self.writes_on()?;
        ensure!(self.running.ended().is_none(), "the writer on {} has ended", self.host.name);
        let file = format!("{MOUNT}/{}.stamps", self.host.name);
        self.host.sh("pkill -KILL -f '[a]gent stamp '")?;
        let script = format!("/csv/own/agent stamps {file} $(od -An -t u8 -N 8 /run/stamps)");
        self.host.sh(&script)?;
        let pause = self.host.sh("od -An -t u8 -j 8 -N 8 /run/stamps")?;
        Ok(Duration::from_millis(pause.trim().parse()?))
    }
}

/// Ends writers, and tells their longest pauses in words.
fn finish_all(writers: Vec<Writer<'_>>) -> anyhow::Result<String> {
    let mut pauses = Vec::new();
    for writer in writers {
        let host = writer.host;
        pauses.push(format!("{:.1} s on {}", writer.finish()?.as_secs_f64(), host.name));
    }
    Ok(format!("longest pause {}", pauses.join(", ")))
}

/// Waits until a host reaches the data in that way, as it says itself.
pub(crate) fn await_mode(host: &Vm, mode: &str) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let name = &host.name;
    let script =
        format!("until csvctl volume state | grep '^{name} ' | grep -q '  {mode} '; do sleep 0.2; done");
    host.sh(&script).with_context(|| format!("{name} is not {mode}"))?;
    Ok(began.elapsed())
}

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
    let coordinator = rig.nodes[0].sh("csvctl volume list | awk '$1 == \"Volume1\" {print $4}'")?;
    let host = rig.nodes.iter().find(|host| host.name != coordinator.trim()).context("no other host")?;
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

/// Names the package of an earlier state, from which hosts are updated.
const BEFORE: &str = "CSV_PACKAGE_BEFORE";

/// Gives a host the package before this one.
fn go_back(host: &Vm) -> anyhow::Result<()> {
    give_package(host, BEFORE, "before.deb")?;
    start_typed(host, "apt install --reinstall --allow-downgrades ./before.deb")?.ok()?;
    // An earlier package may contain the plugin itself. It then gets the file back, so that the upgrade has to move it again.
    host.sh("dpkg-deb --field /csv/own/before.deb Pre-Depends | grep -q csvfs-proxmox ||
        { dpkg --purge csvfs-proxmox && dpkg --install /csv/own/before.deb; }")?;
    host.sh("csvctl volume renew Volume1").map(drop)
}

/// The processes of csvd and csvfs.
pub(crate) fn pids(host: &Vm) -> anyhow::Result<(String, String)> {
    Ok((host.sh("pidof csvd")?, host.sh("pidof csvfs")?))
}

/// Each host is updated in turn as the page says, while all write and a guest runs on it: csvd is another one afterwards, and csvfs
/// only when that is asked for.
pub(crate) fn update(rig: &Rig) -> anyhow::Result<()> {
    if std::env::var_os(BEFORE).is_some() {
        rig.nodes.iter().try_for_each(go_back)?;
    }
    let steps = page::steps(include_str!("../../docs/upgrading.md"));
    type_page(rig, &steps.iter().filter(|step| step.on == On::First).cloned().collect::<Vec<_>>())?;
    let each = steps.into_iter().filter(|step| step.on == On::Each).map(|step| step.command);
    let (renew, install): (Vec<_>, Vec<_>) = each.partition(|command| command.contains("renew"));
    for host in &rig.nodes {
        let guest = Guest::start(rig, host)?;
        guest.hold_back()?;
        let before = pids(host)?;
        type_while_all_write(rig, host, &install)?;
        has_proxmox_plugin(host)?;
        let (csvd, csvfs) = pids(host)?;
        ensure!(csvd != before.0, "{}: the old csvd runs on", host.name);
        ensure!(csvfs == before.1, "{}: csvfs was started anew", host.name);
        type_while_all_write(rig, host, &renew)?;
        ensure!(pids(host)?.1 != before.1, "{}: the old csvfs runs on", host.name);
        guest.finish()?;
    }
    Ok(())
}

/// Types commands on a host, and prints for how long the writer of each host stood still meanwhile.
fn type_while_all_write(rig: &Rig, host: &Vm, commands: &[String]) -> anyhow::Result<()> {
    let writers: Vec<_> = rig.nodes.iter().map(Writer::start).collect::<Result<_, _>>()?;
    for command in commands {
        // Both packages have one version number.
        start_typed(host, &command.replace("apt install", "apt install --reinstall"))?.ok()?;
    }
    println!("hosts: {}: {}: {}", host.name, commands.join("; "), finish_all(writers)?);
    Ok(())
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
        host.sh(&format!("csvctl volume wait; systemctl is-active csv-volumes; mountpoint {MOUNT}"))?;
        println!("hosts: {} has rebooted in {:.0} s", host.name, began.elapsed().as_secs_f64());
        println!("hosts: {}", finish_all(writers)?);
        guest.writes_on()?;
    }
    println!("hosts: the guest's file system is clean, and has all {} lines that it synced", guest.finish()?);
    Ok(())
}
