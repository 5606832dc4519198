//! The default VM, which has an attached disk, rides through a partition of its host and through the power-off of all hosts.

use super::disks::{AWAIT_DIRECT, qemu_pid};
use super::libvirt::image;
use super::manual::{COMMAND_LIMIT, WEB};
use super::writer::{await_all_direct, set_coordinator};
use anyhow::ensure;
use csv_tests::guest::net::Network;
use csv_tests::guest::{Rig, Vm};
use csv_tests::slow_guest;
use std::time::{Duration, Instant};

const PARTITION: Duration = Duration::from_secs(15);
const SHUTDOWN_S: u32 = 60;

/// The guest's boots and clean shutdowns, once it writes.
fn lives(host: &Vm) -> anyhow::Result<(u32, u32)> {
    slow_guest::await_write(&image(WEB), COMMAND_LIMIT, |script| host.sh(script))
}

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    let (coordinator, host, disk) = (&rig.nodes[0], &rig.nodes[1], image(WEB));
    set_coordinator(rig, "Volume1", coordinator)?;
    std::fs::write(host.own().join("boot"), slow_guest::image(&rig.common.dir, SHUTDOWN_S)?)?;
    let add = format!(
        "set -e; csvctl disk create {disk} 64M; dd if=/csv/own/boot of={disk} conv=notrunc,fsync
         csvctl disk create {disk}.other 64M; csvctl vm add stopped --disk {disk}.other --memory 32
         csvctl vm add {WEB} --disk {disk} --memory 32 --node {} --start; {AWAIT_DIRECT}",
        host.name
    );
    host.start(&add, COMMAND_LIMIT)?.ok()?;
    let pid = qemu_pid(host)?;
    let scope = host.sh(&format!("cat /proc/{}/cgroup", pid.trim()))?;
    ensure!(scope.contains(&format!("/csv-vm-{WEB}")), "QEMU has no scope of its own: {scope}");
    ensure!(lives(host)? == (1, 0));

    // Heartbeats also use the storage networks.
    Network::taps(&host.name).iter().try_for_each(|tap| rig.network.cut(tap))?;
    std::thread::sleep(PARTITION);
    rig.network.plug(&host.name)?;
    await_all_direct(rig)?;
    ensure!(lives(host)? == (1, 0) && qemu_pid(host)? == pid, "the partition has restarted {WEB}");
    println!("hosts: {WEB} has kept running through a partition of {PARTITION:?}");

    let began = Instant::now();
    // Nobody is left to answer.
    rig.nodes.iter().try_for_each(|host| host.start("systemctl poweroff", COMMAND_LIMIT).map(drop))?;
    rig.nodes.iter().try_for_each(Vm::wait_off)?;
    println!("hosts: all hosts were off after {:.0?}", began.elapsed());
    // In turn: when three emulated hosts boot together, udev gets too little CPU time to find the LUN.
    for host in &rig.nodes {
        host.power_on(&rig.common)?;
        host.wait_up()?;
        host.start("until multipath -ll | grep -q mpath; do sleep 5; done", COMMAND_LIMIT)?.ok()?;
    }

    host.start("until csvctl volume wait; do sleep 1; done", COMMAND_LIMIT)?.ok()?;
    let found = lives(host)?;
    ensure!(found == (2, 1), "{WEB} has {found:?} boots and clean shutdowns");
    let other = host.sh("csvctl vm list | grep stopped")?;
    ensure!(other.contains(" off"), "{other}");
    Ok(())
}
