//! Resources whose files are on a volume, with default settings: they wait for the volume without failing, and start when it is back.

use anyhow::{Context as _, ensure};
use csv_cluster::db::{EventKind, ResourceState};
use csv_tests::groups::{Groups, resource};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::wait;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(90);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Each is alone in a group of its name.
const RESOURCES: [&str; 3] = ["vm", "app", "script"];

/// A VM without an operating system; QEMU still runs.
fn add_vm(groups: Groups<'_>, disk: &str) -> anyhow::Result<()> {
    let properties =
        [("disk", disk), ("memory_mib", "32"), ("accelerator", "tcg"), ("offline_action", "kill")];
    groups.add("vm", &[])?;
    groups.add_resource(&resource("vm", "vm", "VirtualMachine", &properties))
}

/// A VM, an application that reaches the volume through a symbolic link, and a script that is stored on it.
fn add_resources(lab: &Lab) -> anyhow::Result<()> {
    let link = lab.dir().join("data");
    std::os::unix::fs::symlink(MOUNT, &link)?;
    let script = format!("{MOUNT}/script");
    lab.sh(
        "n1",
        &format!("cd {MOUNT}; truncate -s 16M vm.img; printf '#!/bin/sh\\n' >script; chmod +x script"),
    )?;
    lab.sh("n1", &format!("cd {MOUNT}; sync vm.img script ."))?;
    let groups = Groups::of(lab, "n1");
    add_vm(groups, &format!("{MOUNT}/vm.img"))?;
    // It exits when the volume fails its requests.
    let command = format!("sh -c 'while cat {}/script; do sleep 0.2; done >/dev/null'", link.display());
    groups.add("app", &[])?;
    groups.add_resource(&resource("app", "app", "GenericApplication", &[("command", &command)]))?;
    groups.add("script", &[])?;
    groups.add_resource(&resource("script", "script", "GenericScript", &[("script", &script)]))?;
    RESOURCES.iter().try_for_each(|name| groups.order("online", name))?;
    all_run(groups, &[0; 3])
}

fn generations(groups: Groups<'_>) -> anyhow::Result<Vec<u64>> {
    RESOURCES.iter().map(|name| Ok(groups.group(name)?.generation)).collect()
}

/// Waits until every group is online under a later ownership than these, and checks that none has ever failed.
fn all_run(groups: Groups<'_>, before: &[u64]) -> anyhow::Result<()> {
    for (name, before) in RESOURCES.iter().zip(before) {
        groups.wait(name, "to have a new owner", DEADLINE, |group| group.generation > *before)?;
        let group = groups.wait_online(name, DEADLINE)?;
        ensure!(group.failovers.is_empty(), "{name} has used a failover");
    }
    let db = groups.db()?;
    let failed = db.events.after(0).find(|event| event.id == EventKind::GroupFailed.id());
    ensure!(failed.is_none(), "{failed:?}");
    Ok(())
}

fn waits_for_volume(groups: Groups<'_>, name: &str) -> anyhow::Result<()> {
    wait::until(&format!("{name} to wait for its volume"), DEADLINE, || {
        let status = groups.resource(name)?.status;
        let waits = status.why.starts_with(&format!("waits for volume {VOLUME}"));
        ensure!(waits && status.state == ResourceState::OnlinePending, "it is {status:?}");
        Ok(Some(()))
    })
}

fn power_cut(lab: &Lab) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let crashes = NODES.map(|node| scope.spawn(move || lab.lab("crash", &[node]).map(drop)));
        crashes.into_iter().try_for_each(|crash| crash.join().ok().context("the thread panicked")?)
    })?;
    NODES.iter().try_for_each(|node| lab.lab("restart", &[node, "--wait-s", "0"]).map(drop))
}

fn qemu(groups: Groups<'_>) -> anyhow::Result<u64> {
    let status = groups.control("vm", "status", &serde_json::json!({}))?;
    status["pid"].as_u64().with_context(|| format!("the VM has no QEMU: {status}"))
}

#[test]
fn resources_wait_for_their_volume_and_start_when_it_is_back() -> anyhow::Result<()> {
    let lab = Lab::up_with("outages", &["--size", "512M", "--all-paths"])?;
    let groups = Groups::of(&lab, "n1");
    add_resources(&lab)?;

    let pid = qemu(groups)?;
    lab.move_volume(if lab.owner("n1")? == "n3" { "n1" } else { "n3" })?;
    ensure!(qemu(groups)? == pid, "the VM was restarted because its volume moved");

    // More outages than the application has restarts.
    for _ in 0..2 {
        lab.ctl("n1", &["volume", "offline", VOLUME, "--force"])?;
        waits_for_volume(groups, "app")?;
        lab.ctl("n1", &["volume", "online", VOLUME])?;
        all_run(groups, &[0; 3])?;
    }

    // The volume comes late: only after every resource has found that it is missing.
    let before = generations(groups)?;
    lab.ctl("n1", &["volume", "offline", VOLUME, "--force"])?;
    power_cut(&lab)?;
    for (name, before) in RESOURCES.iter().zip(&before) {
        groups.wait(name, "to have a new owner", DEADLINE, |group| group.generation > *before)?;
        waits_for_volume(groups, name)?;
    }
    lab.ctl("n1", &["volume", "online", VOLUME])?;
    all_run(groups, &before)?;

    let before = generations(groups)?;
    power_cut(&lab)?;
    all_run(groups, &before)?;
    RESOURCES.iter().try_for_each(|name| groups.offline(name))?;
    lab.finish()
}

/// Waits until the node has an alert with these words, or has none.
fn wait_alert(lab: &Lab, node: &str, words: &str, is_raised: bool) -> anyhow::Result<()> {
    wait::until(&format!("the alert \"{words}\" to be raised: {is_raised}"), DEADLINE, || {
        let alerts = lab.sh(node, "csvctl alert list || true")?;
        ensure!(alerts.contains(words) == is_raised, "{node} has: {alerts}");
        Ok(Some(()))
    })
}

#[test]
fn a_disk_on_no_volume_and_a_deleted_image_raise_alerts() -> anyhow::Result<()> {
    const LOCAL: &str = "on no cluster volume";
    const DELETED: &str = "was deleted or renamed";
    let lab = Lab::up_with("images", &["--size", "512M"])?;
    let (groups, image) = (Groups::of(&lab, "n1"), format!("{MOUNT}/vm.img"));
    lab.sh("n1", &format!("truncate -s 16M {image}"))?;
    add_vm(groups, &image)?;

    let said = lab.sh("n1", &format!("csvctl resource set vm --set disk1={MOUNT}.img 2>&1"))?;
    ensure!(said.contains(LOCAL), "no warning in: {said}");
    wait_alert(&lab, "n2", LOCAL, true)?;
    groups.set("vm", "disk1", None)?;
    wait_alert(&lab, "n2", LOCAL, false)?;

    groups.online("vm")?;
    wait_alert(&lab, "n1", DELETED, false)?;
    let other = if groups.owner("vm")? == "n2" { "n1" } else { "n2" };
    lab.sh(other, &format!("truncate -s 16M {image}.new && mv {image}.new {image}"))?;
    NODES.iter().try_for_each(|node| wait_alert(&lab, node, DELETED, true))?;
    let said = lab.sh("n1", &format!("! csvctl group move vm --to {other} --live 2>&1"))?;
    ensure!(said.contains("was replaced"), "the migration failed for another reason: {said}");
    groups.offline("vm")?;
    groups.online("vm")?;
    NODES.iter().try_for_each(|node| wait_alert(&lab, node, DELETED, false))?;

    lab.sh(other, &format!("rm {image}"))?;
    NODES.iter().try_for_each(|node| wait_alert(&lab, node, DELETED, true))?;
    for how in ["", "--save"] {
        let said = lab.sh("n1", &format!("! csvctl vm stop vm {how} 2>&1"))?;
        ensure!(said.contains(DELETED), "the stop failed for another reason: {said}");
    }
    lab.ctl("n1", &["vm", "stop", "vm", "--kill"])?;
    wait_alert(&lab, "n1", DELETED, false)?;
    lab.finish()
}
