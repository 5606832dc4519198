//! A guest of libvirt, with its disk on a volume, moves round the hosts while it writes: by virsh, as docs/libvirt.md
//! says, and as a guest of the cluster.

use super::manual::{WEB, type_page};
use anyhow::{Context as _, ensure};
use csv_tests::guest::{Rig, Vm};
use csv_tests::page::{self, On, Step};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const IMAGE_BYTES: u64 = 64 << 20;
/// Prints how many consecutive sectors after the boot sector contain their own number.
const COUNT: &str = "perl -e '$n = 0; read STDIN, $s, 512;
    $n++ while read(STDIN, $s, 512) && unpack(q(V), $s) == $n + 1; print $n'";
/// For a guest in an emulated machine to move.
const MOVE_LIMIT: Duration = Duration::from_secs(600);
/// Moves; `CSV_TEST_FULL=1` makes them 20.
const MOVES: usize = 3;

/// A tenth of the host's only CPU. The guest's BIOS spins while it waits for the disk, where an operating system would sleep.
const CPU_LIMIT: &str = "--set vcpu_period=100000 --set vcpu_quota=10000";

/// Has only the devices that the guest needs to write.
const DOMAIN: &str = "<domain type='TYPE'><name>NAME</name><memory unit='MiB'>32</memory><vcpu>1</vcpu>
    <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
    <cpu mode='custom' match='exact' check='none'><model fallback='allow'>qemu64</model></cpu>
    <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/>
    <source file='/ClusterStorage/Volume1/NAME.img'/><target dev='vda' bus='virtio'/></disk>
    <controller type='usb' model='none'/><memballoon model='none'/><video><model type='none'/></video></devices></domain>";

/// KVM on the host's emulated AMD-V avoids running one emulator inside another.
pub(crate) fn domain_type(host: &Vm) -> anyhow::Result<String> {
    std::env::var("CSV_TEST_DOMAIN_TYPE")
        .or_else(|_| host.sh("test -c /dev/kvm && printf kvm || printf qemu"))
}

/// Where a guest's disk is, unless it has moved.
pub(crate) fn image(guest: &str) -> String {
    format!("/ClusterStorage/Volume1/{guest}.img")
}

/// The first sector of a guest that needs no system.
pub(crate) fn boot_sector(dir: &Path) -> anyhow::Result<Vec<u8>> {
    csv_tests::slow_guest::assemble(&Path::new(env!("CARGO_MANIFEST_DIR")).join("hosts/counter.s"), dir)
}

/// Has libvirt start a guest on a host, and limits its CPU once it has booted.
fn start(rig: &Rig, host: &Vm, guest: &str) -> anyhow::Result<()> {
    start_with_devices(rig, host, guest, &image(guest), "")
}

/// The same with its disk at `image`, and with the XML of further devices.
pub(crate) fn start_with_devices(
    rig: &Rig,
    host: &Vm,
    guest: &str,
    image: &str,
    devices: &str,
) -> anyhow::Result<()> {
    fs::write(host.own().join("sector"), boot_sector(&rig.common.dir)?)?;
    let domain = DOMAIN
        .replace(&self::image("NAME"), image)
        .replace("NAME", guest)
        .replace("</devices>", &format!("{devices}</devices>"))
        .replace("TYPE", &domain_type(host)?);
    fs::write(host.own().join("guest.xml"), domain)?;
    host.sh(&format!(
        "cp /csv/own/sector {image} && truncate -s {IMAGE_BYTES} {image}
         virsh define /csv/own/guest.xml && virsh start {guest}"
    ))?;
    written(host, image, 0)?;
    host.sh(&format!("virsh schedinfo {guest} --live {CPU_LIMIT}")).map(drop)
}

/// Ends the guest at once, as a power cut would, so that what is checked is what its disk has.
fn end(host: &Vm, guest: &str, image: &str, sectors: u64) -> anyhow::Result<()> {
    host.sh(&format!("virsh destroy {guest} && virsh undefine {guest}"))?;
    check(host, image, sectors)?;
    // Another guest of this name may get its disk there.
    host.sh(&format!("rm {image}"))?;
    Ok(())
}

/// Each sector that the guest wrote has its own number, without a gap.
pub(crate) fn check(host: &Vm, image: &str, sectors: u64) -> anyhow::Result<()> {
    let found: u64 = host.sh(&format!("{COUNT} <{image}"))?.parse()?;
    ensure!(found >= sectors, "{image} has lost sector {} of {sectors}", found + 1);
    Ok(())
}

/// A guest that stays on its host while something happens there.
pub(crate) struct Guest<'a> {
    rig: &'a Rig,
    host: &'a Vm,
    name: String,
    image: String,
    process: String,
}

impl<'a> Guest<'a> {
    pub(crate) fn start(rig: &'a Rig, host: &'a Vm) -> anyhow::Result<Guest<'a>> {
        let name = format!("guest-{}", host.name);
        start(rig, host, &name)?;
        let image = image(&name);
        let process = host.sh(&format!("pgrep -f '[g]uest={name},'"))?;
        Ok(Guest { rig, host, name, image, process })
    }

    /// Its disk goes to another volume while it runs, as docs/existing-images.md says.
    pub(crate) fn change_volume(&mut self, volume: &str) -> anyhow::Result<()> {
        for Step { command, .. } in page::steps(include_str!("../../docs/existing-images.md")) {
            self.host.sh(&command.replace(WEB, &self.name).replace("Volume1", volume))?;
        }
        self.image = self.image.replace("Volume1", volume);
        Ok(())
    }

    /// The cluster imports the guest, moves its disk to another volume, and returns it to libvirt.
    pub(crate) fn move_disk(&mut self, volume: &str) -> anyhow::Result<()> {
        let Guest { name, image, .. } = &self;
        let script = format!(
            "csvctl vm import {name}; csvctl vm move-disk {name} vda --to {volume}; test ! -e {image}
             csvctl vm export {name}"
        );
        self.host.start(&script, MOVE_LIMIT)?.ok()?;
        self.image = self.image.replace("Volume1", volume);
        Ok(())
    }

    /// Waits until it has written more than before.
    pub(crate) fn writes_on(&self) -> anyhow::Result<()> {
        writes_on(self.host, &self.image).map(drop)
    }

    /// It is the same process that still writes, and nothing of what it wrote is lost.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let sectors = writes_on(&self.rig.nodes[0], &self.image)?;
        let process = self.host.sh(&format!("pgrep -f '[g]uest={},'", self.name))?;
        ensure!(process == self.process, "{} was started anew", self.name);
        end(self.host, &self.name, &self.image, sectors)
    }
}

/// The manual's command that moves `web1` to `h2`.
pub(crate) fn move_command() -> anyhow::Result<String> {
    let steps = page::steps(include_str!("../../docs/libvirt.md"));
    Ok(steps.into_iter().find(|step| step.on != On::Every).context("the page moves no guest")?.command)
}

/// Has the guest go round.
pub(crate) fn migrate(rig: &Rig) -> anyhow::Result<()> {
    start(rig, &rig.nodes[0], WEB)?;
    let command = move_command()?;
    let mut sectors = written(&rig.nodes[0], &image(WEB), 0)?;
    let count = if csv_tests::full() { 20 } else { MOVES };
    for (from, to) in (0..count).map(|at| (at % rig.nodes.len(), (at + 1) % rig.nodes.len())) {
        let (from, to) = (&rig.nodes[from], &rig.nodes[to]);
        let began = Instant::now();
        from.sh(&command.replace("h2", &to.name))?;
        let took = began.elapsed().as_secs_f64();
        to.sh("virsh domstate web1 | grep -q running")?;
        let owner = to.sh(&format!("stat -c %U {}", image(WEB)))?;
        ensure!(owner.trim() == "libvirt-qemu", "the disk is {}'s", owner.trim());
        let now = written(&rig.nodes[0], &image(WEB), sectors)?;
        println!(
            "hosts: the guest moved from {} to {} in {took:.1} s, and has written {now} sectors",
            from.name, to.name
        );
        sectors = now;
    }
    end(&rig.nodes[count % rig.nodes.len()], WEB, &image(WEB), sectors)
}

/// The guest comes into the cluster while it runs, goes where the cluster sends it, is started again when it was
/// killed, and goes back to libvirt.
pub(crate) fn join_cluster(rig: &Rig) -> anyhow::Result<()> {
    let first = &rig.nodes[0];
    // Its disk comes to the volume while it runs.
    start_with_devices(rig, first, WEB, "/var/lib/libvirt/images/web1.img", "")?;
    type_page(rig, &page::steps(include_str!("../../docs/existing-images.md")))?;
    let mut sectors = written(&rig.nodes[0], &image(WEB), 0)?;
    first.sh("csvctl vm import web1")?;
    for to in &rig.nodes[1..] {
        let began = Instant::now();
        first.sh(&format!("csvctl vm move web1 --to {} --live", to.name))?;
        let took = began.elapsed().as_secs_f64();
        ensure!(home(rig)?.name == to.name, "libvirt runs the guest elsewhere than the cluster says");
        sectors = written(&rig.nodes[0], &image(WEB), sectors)?;
        println!("hosts: the cluster moved the guest to {} in {took:.1} s", to.name);
    }
    let drained = home(rig)?;
    first.start(&format!("csvctl node drain {}", drained.name), MOVE_LIMIT)?.ok()?;
    let host = home(rig)?;
    ensure!(host.name != drained.name, "the guest is still on {}, which was drained", host.name);
    sectors = written(&rig.nodes[0], &image(WEB), sectors)?;
    first.sh(&format!("csvctl node resume {}", drained.name))?;
    host.sh("before=$(pgrep -f '[g]uest=web1,') && kill -KILL $before
         until now=$(pgrep -f '[g]uest=web1,') && [ $now != $before ]; do sleep 0.5; done
         until virsh domstate web1 | grep -q running; do sleep 0.5; done")?;
    leave_with_a_reboot(rig, host)?;
    first.sh("csvctl vm export web1")?;
    home(rig)?.sh("virsh list --persistent --name | grep -x web1")?;
    end(home(rig)?, WEB, &image(WEB), sectors)
}

/// The host of the cluster's guest reboots without a drain. The guest moves away first, and is not started anew.
fn leave_with_a_reboot(rig: &Rig, host: &Vm) -> anyhow::Result<()> {
    host.sh("until csvctl vm list | grep '^web1 ' | grep -q running; do sleep 0.5; done")?;
    let began = Instant::now();
    host.reboot()?;
    host.sh("until csvctl node list >/dev/null 2>&1; do sleep 1; done; csvctl volume wait")?;
    let next = home(rig)?;
    ensure!(next.name != host.name, "the guest has stayed on {}", host.name);
    next.sh("pgrep -f '[g]uest=web1,.* -incoming '").context("the guest was started anew")?;
    let took = began.elapsed().as_secs_f64();
    println!(
        "hosts: {} has rebooted in {took:.0} s; the cluster's guest went to {} live",
        host.name, next.name
    );
    Ok(())
}

/// The host whose libvirt has the guest. No other one may know of it.
fn home(rig: &Rig) -> anyhow::Result<&Vm> {
    let mut homes = Vec::new();
    for host in &rig.nodes {
        if host.sh("virsh list --all --name")?.lines().any(|name| name == "web1") {
            homes.push(host);
        }
    }
    let names: Vec<&str> = homes.iter().map(|host| host.name.as_str()).collect();
    ensure!(homes.len() == 1, "the guest is on {names:?}");
    homes.pop().context("no host has the guest")
}

/// Waits until a guest has written more sectors than that, as a host sees its disk. How many?
pub(crate) fn written(host: &Vm, image: &str, than: u64) -> anyhow::Result<u64> {
    let script = format!("until n=$({COUNT} <{image}) && [ $n -gt {than} ]; do sleep 1; done; echo $n");
    Ok(host.sh(&script)?.trim().parse()?)
}

/// Waits until a guest has written more than it has now, and returns its number of sectors.
pub(crate) fn writes_on(host: &Vm, image: &str) -> anyhow::Result<u64> {
    written(host, image, written(host, image, 0)?)
}
