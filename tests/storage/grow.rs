//! A volume grows with its LUN while its nodes write, on both file systems.

use anyhow::{Context as _, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use csv_tests::wait;
use rustix::thread::CapabilitySet;
use std::time::Duration;

const BEFORE_MIB: u64 = 512;
const AFTER_MIB: u64 = 1024;
/// After the second time.
const LAST_MIB: u64 = 1280;
/// More than there was room for before.
const WRITTEN_MIB: u64 = 600;
const DEADLINE: Duration = Duration::from_secs(120);

/// Size of the volume as a node sees it, in MiB.
fn size_mib(lab: &Lab, node: &str) -> anyhow::Result<u64> {
    let text = lab.sh(node, &format!("df -BM --output=size {MOUNT} | tail -1"))?;
    text.trim().trim_end_matches('M').parse().with_context(|| text.clone())
}

fn grows(fs: &str, is_allowed: bool) -> anyhow::Result<()> {
    let lab = Lab::start(
        Setup::new("grow", &["--all-paths", "--size", &format!("{BEFORE_MIB}M")]).fs(fs, BOTH_FILE_SYSTEMS),
    )?;
    lab.move_volume("n2")?;
    let refused =
        lab.exec("n3", &[lab.csvctl().as_os_str(), "volume".as_ref(), "grow".as_ref()], DEADLINE)?;
    let text = refused.failed("growing without a larger LUN")?;
    ensure!(text.contains("on the storage first"), "{text}");

    lab.sh("n1", &format!("head -c 32M /dev/urandom > {MOUNT}/kept; sync {MOUNT}/kept"))?;
    let sum = lab.sh("n2", &format!("b3sum < {MOUNT}/kept"))?;
    // A line each 10 ms, of which none may be missing.
    let writer = format!(
        "cd {MOUNT}; (n=0; while [ ! -e end ]; do n=$((n+1)); echo $n >> lines || echo line $n >&2; sleep 0.01; done) \
         >/dev/null 2>/run/csv/failed </dev/null &"
    );
    lab.sh("n3", &writer)?;
    let lun = std::fs::OpenOptions::new().write(true).open(lab.lun_image())?;
    lun.set_len(AFTER_MIB << 20)?;
    if !is_allowed {
        return refused_whole(&lab, &sum);
    }
    println!("{fs}: {}", lab.ctl("n3", &["volume", "grow", VOLUME])?.trim());
    for node in ["n1", "n2", "n3"] {
        wait::until(&format!("the new size on {node}"), DEADLINE, || {
            Ok((size_mib(&lab, node)? > AFTER_MIB * 9 / 10).then_some(()))
        })?;
    }
    // The next owner has not touched what is new, and finds the label.
    lab.lab("crash", &["n2"])?;
    wait::until("another owner", DEADLINE, || Ok((lab.owner("n1")? != "n2").then_some(())))?;
    lab.lab("restart", &["n2"])?;
    lab.wait_mode("n1", "direct")?;
    let fill = format!(
        "dd if=/dev/urandom of={MOUNT}/new bs=1M count={WRITTEN_MIB} oflag=direct conv=fsync status=none"
    );
    lab.sh("n1", &format!("{fill}; b3sum < {MOUNT}/new > {MOUNT}/new.sum"))?;
    lab.sh("n3", &format!("touch {MOUNT}/end"))?;
    lun.set_len(LAST_MIB << 20)?;
    println!("{fs}: {}", lab.ctl("n1", &["volume", "grow"])?.trim());
    wait::until("the last size", DEADLINE, || Ok((size_mib(&lab, "n2")? > LAST_MIB * 9 / 10).then_some(())))?;
    let next = if lab.owner("n1")? == "n1" { "n2" } else { "n1" };
    lab.move_volume(next)?;
    let lines = lab.sh("n2", &format!("awk '$1 != NR {{ exit 1 }} END {{ print NR }}' {MOUNT}/lines"))?;
    ensure!(lines.trim().parse::<u64>()? > 10, "{lines} lines");
    let failed = lab.sh("n3", "head /run/csv/failed")?;
    ensure!(failed.is_empty(), "of {} appends these have failed:\n{failed}", lines.trim());
    for node in ["n1", "n2", "n3"] {
        ensure!(lab.sh(node, &format!("b3sum < {MOUNT}/kept"))? == sum, "{node} reads something else");
        lab.sh(node, &format!("b3sum < {MOUNT}/new | cmp - {MOUNT}/new.sum"))?;
    }
    let properties: serde_json::Value = serde_json::from_str(&lab.ctl("n1", &["db", "dump"])?)?;
    let left = |key: &&String| key.contains(".grow") || key.contains(".seen.");
    let left: Vec<_> =
        properties["properties"].as_object().context("no properties")?.keys().filter(left).collect();
    ensure!(left.is_empty(), "left in the database: {left:?}");
    lab.finish()
}

/// The kernel would refuse it: that is said, and the volume is as it was, its label too.
fn refused_whole(lab: &Lab, sum: &str) -> anyhow::Result<()> {
    let grow = lab.exec("n3", &[lab.csvctl().as_os_str(), "volume".as_ref(), "grow".as_ref()], DEADLINE)?;
    let text = grow.failed("growing without CAP_SYS_RESOURCE")?;
    ensure!(text.contains("CAP_SYS_RESOURCE"), "{text}");
    println!("ext4: {}", text.trim());
    let next = if lab.owner("n1")? == "n1" { "n2" } else { "n1" };
    lab.move_volume(next)?;
    ensure!(size_mib(lab, "n3")? < BEFORE_MIB, "it has grown all the same");
    ensure!(lab.sh("n3", &format!("b3sum < {MOUNT}/kept"))? == sum, "n3 reads something else");
    Ok(())
}

#[test]
fn ext4_grows() -> anyhow::Result<()> {
    if !rustix::thread::capabilities(None)?.effective.contains(CapabilitySet::SYS_RESOURCE) {
        csv_test_support::because("growing a mounted ext4 needs CAP_SYS_RESOURCE");
    }
    grows("ext4", true)
}

#[test]
fn a_refused_growth_leaves_ext4_unchanged() -> anyhow::Result<()> {
    csv_test_support::unless_privileged();
    // The nodes inherit this thread's limit.
    rustix::thread::remove_capability_from_bounding_set(CapabilitySet::SYS_RESOURCE)?;
    grows("ext4", false)
}

#[test]
fn xfs_grows() -> anyhow::Result<()> {
    grows("xfs", true)
}
