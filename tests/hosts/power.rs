//! The host of a virtual machine loses its power.

use super::libvirt::{boot_sector, check, image, written};
use super::manual::{WEB, quick_start, type_page};
use super::writer::await_mode;
use anyhow::{Context as _, ensure};
use csv_tests::guest::{Rig, Vm};
use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, Instant};

const IMAGE_BYTES: u64 = 8 << 20;
const FAILOVER_LIMIT: Duration = Duration::from_secs(240);

/// Has the cluster run the virtual machine of the quick start.
pub(crate) fn start_machine(rig: &Rig) -> anyhow::Result<()> {
    let mut image = File::create(rig.nodes[0].own().join("web1.img"))?;
    image.write_all(&boot_sector(&rig.common.dir)?)?;
    image.set_len(IMAGE_BYTES)?;
    type_page(rig, &quick_start().1)
}

/// The virtual machine of the quick start goes on elsewhere, and everything that it had written is there.
pub(crate) fn cut(rig: &Rig) -> anyhow::Result<()> {
    start_machine(rig)?;
    let host = home(rig, &rig.nodes[0])?.context("the machine runs nowhere")?;
    let other = rig.nodes.iter().find(|other| other.name != host.name).context("no other host")?;
    let before = written(other, &image(WEB), 0)?;
    let began = Instant::now();
    host.reset()?;
    let next = loop {
        if let Some(next) = home(rig, other)?.filter(|next| next.name != host.name) {
            break next;
        }
        ensure!(began.elapsed() < FAILOVER_LIMIT, "the VM was not restarted on another host");
    };
    let started = began.elapsed().as_secs_f64();
    let sectors = written(other, &image(WEB), before)?;
    println!(
        "hosts: {} lost its power, and the machine ran on {} {started:.1} s later, with all its {sectors} sectors after {:.1} s",
        host.name,
        next.name,
        began.elapsed().as_secs_f64()
    );
    host.wait_up()?;
    host.sh("until csvctl node list >/dev/null 2>&1; do sleep 1; done; csvctl volume wait")?;
    await_mode(host, "direct")?;
    other.sh(&format!("csvctl vm stop {WEB} --kill && csvctl vm remove {WEB}"))?;
    check(other, &image(WEB), sectors)
}

/// Where the machine runs, as another host says.
fn home<'a>(rig: &'a Rig, asked: &Vm) -> anyhow::Result<Option<&'a Vm>> {
    let said: serde_json::Value = serde_json::from_str(&asked.sh("csvctl vm list --json")?)?;
    let machines = said.as_array().context("no list of machines")?;
    let machine =
        machines.iter().find(|machine| machine["name"] == WEB).context("the machine is not listed")?;
    ensure!(machine["state"] != "failed", "the machine has failed: {machine}");
    let is_running = machine["state"] == "running";
    Ok(rig.nodes.iter().find(|host| is_running && machine["node"] == host.name.as_str()))
}
