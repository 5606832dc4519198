//! A lab with two volumes, for the suites that change and move the disks of a guest.

use crate::lab::{Lab, MOUNT};

use crate::vmguest::Machine;
use crate::wait;
use anyhow::{Context as _, ensure};
use csv_api_client::model::{Lun, VmDisk};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
/// The mount point of the second volume.
pub const SECOND: &str = "/ClusterStorage/Volume2";
/// Gives a lab the LUN of that volume.
pub const SECOND_LUN: [&str; 2] = ["--disk", "512M:Volume2"];

/// Creates the second volume.
///
/// # Errors
/// A command fails.
pub fn add_second_volume(lab: &Lab) -> anyhow::Result<()> {
    let luns: Vec<Lun> = serde_json::from_str(&lab.ctl("n1", &["api", "GET", "/v1/luns"])?)?;
    let lun = luns.into_iter().find(|lun| lun.about.contains("Volume2")).context("n1 has no second LUN")?;
    lab.sh(
        "n1",
        &format!("csvctl volume create --lun {} --name Volume2; csvctl volume add Volume2", lun.device),
    )?;
    lab.nodes().iter().try_for_each(|node| lab.ctl(node, &["volume", "wait"]).map(drop))
}

/// Runs `work` while disk moves take the precautions for QEMU 10.1.0: a pause for the scan of a qcow2 image, and a background copy.
///
/// # Errors
/// A node cannot be reached, or `work` fails.
pub fn with_all_precautions(lab: &Lab, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let on_all = |script| lab.nodes().iter().try_for_each(|node| lab.sh(node, script).map(drop));
    on_all(r#"echo '{"qemu": {"major": 10, "minor": 1, "micro": 0}}' >/run/csv/qemu-version"#)?;
    work()?;
    on_all("rm /run/csv/qemu-version")
}

/// What `csvctl vm disks` lists.
///
/// # Errors
/// The command fails.
pub fn disks(lab: &Lab, node: &str, vm: &str) -> anyhow::Result<Vec<VmDisk>> {
    Ok(serde_json::from_str(&lab.ctl(node, &["--json", "vm", "disks", vm])?)?)
}

/// Every file and link on both volumes, and the directories of moves.
///
/// # Errors
/// They cannot be listed.
pub fn files(lab: &Lab, node: &str) -> anyhow::Result<Vec<String>> {
    let find = format!(
        "find {MOUNT}/ {SECOND}/ -name '.csvfs' -prune -o \\( ! -type d -o -name '.csv-move*' \\) -print | sort"
    );
    Ok(lab.sh(node, &find)?.lines().map(str::to_owned).collect())
}

/// Waits until no move of the VM is recorded, and returns the path of its first disk.
///
/// # Errors
/// A move stays recorded.
pub fn settled_image(lab: &Lab, node: &str, vm: &str) -> anyhow::Result<String> {
    wait::until("the move to be resolved", DEADLINE, || {
        let disks = disks(lab, node, vm)?;
        Ok(disks[0].path.clone().filter(|_| disks.iter().all(|disk| disk.moving_to.is_none())))
    })
}

/// The rest of each line that the guest has printed with this prefix.
///
/// # Errors
/// Its console cannot be read.
pub fn reports(machine: &Machine, prefix: &str) -> anyhow::Result<Vec<String>> {
    let text = String::from_utf8_lossy(&std::fs::read(machine.console.path())?).into_owned();
    let report =
        |line: &str| Some(line.trim_end().split_once(prefix)?.1.strip_suffix('.')?.trim().to_owned());
    Ok(text.lines().filter_map(report).collect())
}

/// Waits until a guest with `csv.devices` sees these disks with their sizes in MiB, and this many SCSI CD drives.
///
/// # Errors
/// It sees others.
pub fn guest_sees(machine: &Machine, expected: &str) -> anyhow::Result<()> {
    wait::until(&format!("the guest to see {expected}"), DEADLINE, || {
        let seen = reports(machine, "csv-devices:")?.pop();
        ensure!(seen.as_deref() == Some(expected), "it sees {seen:?}");
        Ok(Some(()))
    })
}

/// Runs a command of csvctl that must fail with this text.
///
/// # Errors
/// It succeeds, or fails otherwise.
pub fn refused(lab: &Lab, node: &str, command: &str, text: &str) -> anyhow::Result<()> {
    let said = lab.sh(node, &format!("! csvctl {command} 2>&1"))?;
    ensure!(said.contains(text), "`{command}` did not fail with {text:?}: {said}");
    Ok(())
}
