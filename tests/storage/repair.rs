//! A damaged volume raises an alert and can be repaired; a growth survives a power cut.

use anyhow::{Context as _, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use csv_tests::wait;
use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;
const LUN_BYTES: u64 = 512 * MIB;

fn lab(fs: &str) -> anyhow::Result<Lab> {
    let lab = Lab::start(Setup::new("repair", &["--all-paths", "--size", "512M"]).fs(fs, BOTH_FILE_SYSTEMS))?;
    lab.sh("n1", &format!("cd {MOUNT}; echo precious >good; echo other >bad; sync good bad ."))?;
    Ok(lab)
}

fn lun(lab: &Lab) -> anyhow::Result<File> {
    Ok(OpenOptions::new().read(true).write(true).open(lab.lun_image())?)
}

fn ctl(lab: &Lab, args: &[&str]) -> anyhow::Result<wait::Ended> {
    lab.exec("n1", &[&["csvctl"], args].concat(), DEADLINE)
}

fn refused(lab: &Lab, args: &[&str], words: &str) -> anyhow::Result<()> {
    let text = ctl(lab, args)?.failed(&args.join(" "))?;
    ensure!(text.contains(words), "{args:?}: no \"{words}\" in: {text}");
    Ok(())
}

/// Runs `volume check` or `volume repair`, which must end with that condition.
fn report(lab: &Lab, verb: &str, condition: &str) -> anyhow::Result<Value> {
    let ended = ctl(lab, &["volume", verb, "--json"])?;
    let report: Value = serde_json::from_str(&ended.stdout).with_context(|| format!("{verb}: {ended:?}"))?;
    ensure!(report["condition"] == condition, "{verb}: {report}");
    ensure!(ended.status.success() == (condition != "damaged"), "{verb}: {ended:?}");
    Ok(report)
}

fn offline(lab: &Lab) -> anyhow::Result<()> {
    lab.ctl("n1", &["volume", "offline", VOLUME]).map(drop)
}

fn wait_readable(lab: &Lab, node: &str) -> anyhow::Result<()> {
    wait::until("the file to be readable", DEADLINE, || {
        let is_online = !lab.owner(node)?.is_empty();
        Ok((is_online && lab.sh(node, &format!("cat {MOUNT}/good"))?.trim() == "precious").then_some(()))
    })
}

fn online(lab: &Lab) -> anyhow::Result<()> {
    lab.ctl("n1", &["volume", "online", VOLUME])?;
    wait_readable(lab, "n1")
}

fn wait_alert(lab: &Lab, expected: bool) -> anyhow::Result<()> {
    wait::until(&format!("the damage alert to be {expected}"), DEADLINE, || {
        Ok((lab.ctl("n1", &["alert", "list"])?.contains("is damaged") == expected).then_some(()))
    })
}

/// Breaks the checksum of an inode. The tools only locate it, because a writing debugfs waits 11 s for MMP.
fn damage_inode(lab: &Lab, fs: &str, inode: &str) -> anyhow::Result<()> {
    let image = lab.lun_image().display().to_string();
    let locate = match fs {
        "ext4" => format!(
            "set -- $(debugfs -R 'imap <{inode}>' {image} | sed -n 's/.*at block \\(.*\\), offset/\\1/p'); echo $(($1 * 4096 + $2))"
        ),
        _ => format!("echo $(($(xfs_db -r -f -c 'convert inode {inode} byte' {image} | cut -d' ' -f1)))"),
    };
    let at: u64 = wait::run(std::process::Command::new("sh").args(["-ec", &locate]), DEADLINE)?
        .ok(&locate)?
        .trim()
        .parse()?;
    // The start of the extent tree in ext4, a timestamp in XFS.
    let lun = lun(lab)?;
    lun.write_all_at(&[0x12; 4], at + 40)?;
    Ok(lun.sync_all()?)
}

fn lose_label(lab: &Lab) -> anyhow::Result<()> {
    let lun = lun(lab)?;
    lun.write_all_at(&[0; 128 << 10], LUN_BYTES - MIB)?;
    Ok(lun.sync_all()?)
}

fn is_reported_and_repaired(fs: &str) -> anyhow::Result<()> {
    let lab = lab(fs)?;
    report(&lab, "check", "no-damage-seen")?;
    refused(&lab, &["volume", "repair"], "not offline")?;
    let inode = lab.sh("n1", &format!("stat -c %i {MOUNT}/bad"))?;
    offline(&lab)?;
    report(&lab, "check", "clean")?;
    damage_inode(&lab, fs, inode.trim())?;
    online(&lab)?;

    lab.exec("n3", &["cat", &format!("{MOUNT}/bad")], DEADLINE)?.failed("reading a damaged file")?;
    wait_alert(&lab, true)?;
    let owner = lab.owner("n1")?;
    refused(&lab, &["volume", "move", VOLUME, if owner == "n1" { "n2" } else { "n1" }], "volume repair")?;
    refused(&lab, &["node", "drain", &owner], "is damaged")?;
    lab.ctl("n1", &["node", "resume", &owner])?;
    ensure!(lab.owner("n1")? == owner, "the damaged volume has moved");
    report(&lab, "check", "damaged")?;

    offline(&lab)?;
    wait_alert(&lab, true)?;
    lose_label(&lab)?;
    let checked = report(&lab, "check", "damaged")?;
    ensure!(checked["findings"].to_string().contains("label"), "{checked}");
    let repaired = std::thread::scope(|scope| {
        let repair = scope.spawn(|| report(&lab, "repair", "repaired"));
        wait::until("the repair's claim", DEADLINE, || {
            Ok(lab.ctl("n1", &["db", "dump"])?.contains(".repair-").then_some(()))
        })?;
        refused(&lab, &["volume", "online", VOLUME], "n1 is repairing")?;
        repair.join().ok().context("the repair's thread panicked")?
    })?;
    ensure!(repaired["label_rewritten"] == true && repaired["log_discarded"] == false, "{repaired}");
    let changed = repaired["changed_files"].to_string();
    ensure!(changed.contains(&format!("{MOUNT}/bad")) && !changed.contains("/good"), "{repaired}");
    lab.sh("n1", &format!("test -s {}", repaired["metadata_backup"]))?;
    wait_alert(&lab, false)?;
    online(&lab)?;
    lab.move_volume(if lab.owner("n1")? == "n1" { "n2" } else { "n1" })?;
    lab.finish()
}

#[test]
fn damage_to_ext4_is_reported_and_repaired() -> anyhow::Result<()> {
    is_reported_and_repaired("ext4")
}

#[test]
fn damage_to_xfs_is_reported_and_repaired() -> anyhow::Result<()> {
    is_reported_and_repaired("xfs")
}

#[test]
fn a_label_that_is_lost_online_is_reported_and_prevents_a_move() -> anyhow::Result<()> {
    let lab = lab("xfs")?;
    let owner = lab.owner("n1")?;
    lose_label(&lab)?;
    wait_alert(&lab, true)?;
    refused(&lab, &["volume", "move", VOLUME, if owner == "n1" { "n2" } else { "n1" }], "volume repair")?;
    offline(&lab)?;
    report(&lab, "check", "damaged")?;
    wait_alert(&lab, true)?;
    let repaired = report(&lab, "repair", "repaired")?;
    ensure!(
        repaired["label_rewritten"] == true && repaired["changed_files"] == serde_json::json!([]),
        "{repaired}"
    );
    wait_alert(&lab, false)?;
    online(&lab)?;
    lab.finish()
}

#[test]
fn a_grown_xfs_survives_a_power_cut_and_another_enlargement() -> anyhow::Result<()> {
    let lab = Lab::up_with("repair", &["--all-paths", "--size", "4G"])?;
    lab.move_volume("n2")?;
    lab.sh("n1", &format!("echo precious >{MOUNT}/good; sync {MOUNT}/good"))?;
    lun(&lab)?.set_len(600 << 30)?;
    lab.ctl("n1", &["volume", "grow"])?;
    // XFS puts each new directory into the next allocation group.
    lab.sh("n1", &format!("cd {MOUNT}; mkdir $(seq 20); sync ."))?;
    lab.lab("crash", &["n2"])?;
    wait::until("another owner", DEADLINE, || Ok(matches!(&*lab.owner("n1")?, "n1" | "n3").then_some(())))?;
    wait_readable(&lab, "n1")?;
    lun(&lab)?.set_len(601 << 30)?;
    lab.lab("restart", &["n2"])?;
    lab.ctl("n1", &["volume", "grow"])?;
    lab.sh("n3", &format!("test -d {MOUNT}/20"))?;
    lab.finish()
}
