//! Upgrades as in docs/upgrading.md, while all hosts write and a guest runs on the host that is upgraded.

use super::libvirt::Guest;
use super::look::has_proxmox_plugin;
use super::manual::{start_typed, type_page};
use super::writer::{MOUNT, Writer, await_all_direct, coordinator, finish_all};
use anyhow::{Context as _, ensure};
use csv_tests::guest::{Rig, Vm};
use csv_tests::page::{self, On};

const PAGE: &str = include_str!("../../docs/upgrading.md");

/// The current package replaces itself on the coordinator, as the next release will.
pub(crate) fn reinstall(rig: &Rig) -> anyhow::Result<()> {
    upgrade_host(rig, coordinator(rig, "Volume1")?)
}

/// A cluster that the previous release created keeps its data, and reaches the current feature level.
pub(crate) fn from_previous(rig: &Rig) -> anyhow::Result<()> {
    let (first, file) = (&rig.nodes[0], format!("{MOUNT}/old"));
    let checksum = first.sh(&format!("head -c 1M /dev/urandom | tee {file} | cksum; sync {file}"))?;
    let steps = page::steps(PAGE).into_iter().filter(|step| step.on == On::First);
    let (raise, checks): (Vec<_>, Vec<_>) = steps.partition(|step| step.command.contains("update-level"));
    for host in &rig.nodes {
        type_page(rig, &checks)?;
        upgrade_host(rig, host)?;
    }
    let before = feature_level(first)?;
    type_page(rig, &raise)?;
    let after = feature_level(first)?;
    ensure!(after == u64::from(csv_cluster::db::FEATURE_LEVEL), "the feature level is only {after}");
    println!("hosts: the feature level went from {before} to {after}");
    await_all_direct(rig)?;
    for host in &rig.nodes {
        ensure!(host.sh(&format!("cksum <{file}"))? == checksum, "{file} has changed on {}", host.name);
    }
    Ok(())
}

fn feature_level(host: &Vm) -> anyhow::Result<u64> {
    let status: serde_json::Value = serde_json::from_str(&host.sh("csvctl cluster status --json")?)?;
    status["feature_level"].as_u64().with_context(|| format!("no feature level in {status}"))
}

/// The processes of csvd and csvfs.
pub(crate) fn pids(host: &Vm) -> anyhow::Result<(String, String)> {
    Ok((host.sh("pidof csvd")?, host.sh("pidof csvfs")?))
}

/// The package replaces csvd, and only `volume renew` replaces csvfs.
fn upgrade_host(rig: &Rig, host: &Vm) -> anyhow::Result<()> {
    let each = page::steps(PAGE).into_iter().filter(|step| step.on == On::Each).map(|step| step.command);
    let (renew, install): (Vec<_>, Vec<_>) = each.partition(|command| command.contains("renew"));
    let guest = Guest::start(rig, host)?;
    let before = pids(host)?;
    type_while_all_write(rig, host, &install)?;
    has_proxmox_plugin(host)?;
    let (csvd, csvfs) = pids(host)?;
    ensure!(csvd != before.0, "{}: the old csvd still runs", host.name);
    ensure!(csvfs == before.1, "{}: csvfs was restarted", host.name);
    type_while_all_write(rig, host, &renew)?;
    ensure!(pids(host)?.1 != before.1, "{}: the old csvfs still runs", host.name);
    guest.finish()
}

/// Types commands on a host, and prints for how long the writer of each host stood still meanwhile.
fn type_while_all_write(rig: &Rig, host: &Vm, commands: &[String]) -> anyhow::Result<()> {
    let writers: Vec<_> = rig.nodes.iter().map(Writer::start).collect::<Result<_, _>>()?;
    for command in commands {
        // Both packages have one version number.
        start_typed(host, &command.replace("apt install", "apt install --reinstall --allow-downgrades"))?
            .ok()?;
    }
    println!("hosts: {}: {}: {}", host.name, commands.join("; "), finish_all(writers)?);
    Ok(())
}
