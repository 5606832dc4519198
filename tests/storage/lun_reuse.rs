//! An administrator names a LUN that the cluster still uses, or reuses one that it has only just given up.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::membership::{wait_state, wait_volume};
use csv_tests::vm_disks::refused;
use csv_tests::wait;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(90);
const SHAPE: [&str; 5] = ["--size", "512M", "--all-paths", "--coordinator", "n2"];
/// A node's device for the lab's second disk.
const SPARE: &str =
    r#"$(csvctl api GET /v1/luns | jq -r '.[] | select(.about | startswith("Spare")).device')"#;

fn is_not_overwritten(lab: &Lab, node: &str, device: &str, why: &str) -> Result<()> {
    refused(lab, node, &format!("volume create --name Other --force --lun {device}"), why)?;
    refused(lab, node, &format!("quorum set --force --disk {device}"), why)
}

fn witness_holder(lab: &Lab) -> Result<&'static str> {
    wait::until("the witness to be held", DEADLINE, || {
        let shown = lab.ctl("n1", &["quorum", "show"])?;
        Ok(["n1", "n2", "n3"].into_iter().find(|node| shown.contains(&format!("held by {node}"))))
    })
}

fn does_not_come_online(lab: &Lab, why: &str) -> Result<()> {
    lab.ctl("n1", &["volume", "online", VOLUME])?;
    wait::until("the volume to be refused", DEADLINE, || {
        let list = lab.ctl("n1", &["volume", "list"])?;
        ensure!(list.contains(why), "{list}");
        Ok(Some(()))
    })
}

#[test]
fn force_overwrites_no_lun_that_the_cluster_uses() -> Result<()> {
    let lab = Lab::up_with("inuse", &[&SHAPE[..], &["--disk", "320M:Spare"]].concat())?;
    lab.sh("n3", &format!("echo kept > {MOUNT}/file && sync {MOUNT}/file"))?;
    ["n1", "n2", "n3"].iter().try_for_each(|node| lab.wait_mode(node, "direct").map(drop))?;
    for state in ["online", "offline"] {
        lab.ctl("n1", &["volume", state, VOLUME])?;
        let before = lab.registrations()?;
        for node in ["n1", "n2"] {
            let device = lab.lun_device(node)?.display().to_string();
            is_not_overwritten(&lab, node, &device, &format!("label of volume {VOLUME}"))?;
        }
        let after = lab.registrations()?;
        ensure!(after == before, "the keys of the {state} volume have changed from {before:?} to {after:?}");
    }
    let kept =
        lab.sh("n1", &format!("csvctl volume online {VOLUME}; csvctl volume wait; cat {MOUNT}/file"))?;
    ensure!(kept.ends_with("kept\n"), "n1 reads {kept:?}");

    let properties = "--set device=Spare --set fs=ext4 --set mount=/mnt";
    lab.sh(
        "n1",
        &format!("csvctl group add g && csvctl resource add d --group g --type PhysicalDisk {properties}"),
    )?;
    is_not_overwritten(&lab, "n2", SPARE, "disk of resource d")?;

    lab.sh("n1", &format!("csvctl resource remove d && csvctl quorum set --name Spare --disk {SPARE}"))?;
    let format = format!("volume create --name Other --force --lun {SPARE}");
    refused(&lab, "n2", &format, "the cluster's disk witness")?;
    lab.sh("n2", &format!("csvctl quorum set --no-witness && csvctl {format}"))?;
    lab.finish()
}

#[test]
fn a_witness_whose_holder_has_crashed_can_be_created_again() -> Result<()> {
    let lab = Lab::up_with("rewitness", &["--size", "512M", "--all-paths", "--disk", "320M:Spare"])?;
    let create = format!("quorum set --name Spare --disk {SPARE}");
    lab.sh("n1", &format!("csvctl {create}"))?;
    let holder = witness_holder(&lab)?;
    let other = if holder == "n1" { "n3" } else { "n1" };
    lab.lab("crash", &[holder])?;
    lab.ctl(other, &["quorum", "set", "--no-witness"])?;
    refused(&lab, other, &create, "--force")?;
    lab.sh(other, &format!("csvctl {create} --force"))?;
    lab.lab("restart", &[holder])?;
    lab.finish()
}

#[test]
fn a_relabelled_lun_is_not_mounted_as_its_former_volume() -> Result<()> {
    let lab = Lab::up_with("relabel", &SHAPE)?;
    lab.ctl("n1", &["volume", "offline", VOLUME])?;
    let device = lab.lun_device("n1")?.display().to_string();
    lab.ctl("n1", &["volume", "create", "--lun", &device, "--name", "Old", "--keep-data"])?;
    does_not_come_online(&lab, &format!("is volume Old, not {VOLUME}"))?;
    lab.finish()
}

#[test]
fn a_lun_formatted_under_the_same_name_is_not_mounted_as_its_former_volume() -> Result<()> {
    let lab = Lab::up_with("namesake", &SHAPE)?;
    ["n1", "n2", "n3"].iter().try_for_each(|node| lab.wait_mode(node, "direct").map(drop))?;
    lab.ctl("n1", &["volume", "offline", VOLUME])?;
    let device = lab.lun_device("n2")?.display().to_string();
    let options =
        format!("--force --fs {} --cluster-id $(csvctl cluster status --json | jq -r .id)", lab.fs());
    lab.sh("n2", &format!("csvctl volume create --lun {device} --name {VOLUME} {options}"))?;
    does_not_come_online(&lab, &format!("another volume named {VOLUME}"))?;

    let advice = ["offline", "remove --force", "add"].map(|verb| format!("csvctl volume {verb} {VOLUME}"));
    lab.sh("n1", &advice.join(" && "))?;
    wait_volume(&lab, "Online")?;
    lab.wait_mode("n3", "direct")?;
    lab.finish()
}

#[test]
fn a_node_that_learns_of_a_removal_late_leaves_the_new_witness_alone() -> Result<()> {
    let lab = Lab::up_with("late", &SHAPE)?;
    // From the second generation on, a volume's keys differ from those of a witness.
    let remove = format!("csvctl volume offline {VOLUME} --force && csvctl volume remove {VOLUME}");
    lab.sh("n1", &format!("{remove} && csvctl volume add {VOLUME}"))?;
    wait_volume(&lab, "Online")?;
    lab.move_volume("n2")?;
    lab.wait_mode("n3", "direct")?;
    let pid = lab.sh("n3", &format!("cat /run/csv/{VOLUME}.pid"))?;
    lab.lab("partition", &["n3"])?;
    lab.sh("n1", &remove)?;
    let device = lab.lun_device("n2")?.display().to_string();
    lab.ctl("n2", &["quorum", "set", "--force", "--name", VOLUME, "--disk", &device])?;
    let held = wait::until("the witness to be held", DEADLINE, || {
        let keys = lab.registrations()?;
        Ok(keys.iter().any(|line| line.starts_with("reservation ")).then_some(keys))
    })?;
    lab.lab("heal", &[])?;
    wait_state(&lab, "n1", "n3", "Up")?;
    wait::until("n3 to be done with the LUN", DEADLINE, || {
        let busy = format!("test -d /proc/{} || grep -qsx free-lun /proc/*/task/*/comm", pid.trim());
        Ok(lab.sh("n3", &busy).err())
    })?;
    let now = lab.registrations()?;
    ensure!(now == held, "the keys of the witness have changed from {held:?} to {now:?}");

    let format = format!("csvctl volume create --name New --fs {} --force --lun {device}", lab.fs());
    let said = lab.sh("n2", &format!("csvctl quorum set --no-witness && {format}"))?;
    ensure!(!said.contains("not run"), "keys were left on the LUN: {said}");
    lab.finish()
}
