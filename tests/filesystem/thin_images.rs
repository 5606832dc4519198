//! What guests do to thin images: which operations need the coordinator, and how space is allocated. Cases of the shared lab.

use anyhow::{Result, ensure};
use csv_tests::aged_image::AgedImage;
use csv_tests::lab::{Lab, MOUNT};
use csv_types::admin::IoCounts;

const BENCH: &str = "qemu-img bench -f raw -t none -i native";

fn sh(lab: &Lab, node: &str, script: &str) -> Result<String> {
    Ok(lab.sh(node, &format!("set -e; cd {MOUNT}; {script}"))?.trim().to_owned())
}

/// How much a counter of n1 grows while it runs a script.
fn growth(lab: &Lab, counter: fn(IoCounts) -> u64, script: &str) -> Result<u64> {
    let before = counter(lab.state("n1")?.io);
    sh(lab, "n1", script)?;
    Ok(counter(lab.state("n1")?.io) - before)
}

/// The script makes at least 300 requests. A few calls are for opening the file, for its map and for its time.
fn stays_local(lab: &Lab, script: &str) -> Result<()> {
    let calls = growth(lab, |io| io.control_calls, script)?;
    ensure!(calls < 100, "{calls} calls to the coordinator for: {script}");
    Ok(())
}

pub(crate) fn seeks_discards_and_flushes_stay_on_the_node(lab: &Lab) -> Result<()> {
    lab.wait_mode("n1", "direct")?;
    let trim = "seq -f 'fpunch %.0fk 32k' 1024 64 20160 | xfs_io thin.raw";
    sh(lab, "n1", &format!("truncate -s 2T thin.raw; {BENCH} -w --pattern 7 -c 20 -s 1M thin.raw; {trim}"))?;
    stays_local(lab, trim)?;
    stays_local(lab, "test $(xfs_io -c 'seek -dr 0' thin.raw | grep -c DATA) = 301")?;
    stays_local(lab, &format!("{BENCH} -w -c 300 -d 1 -s 4k -S 0 -o 20224k --flush-interval 1 thin.raw"))?;

    // n1 has cached this hole.
    sh(lab, "n2", "xfs_io -c 'pwrite 1g 4k' thin.raw")?;
    let found = sh(lab, "n1", "xfs_io -c 'seek -d 512m' thin.raw")?;
    ensure!(found.ends_with("1073741824"), "n1 does not find the data of n2: {found}");
    sh(lab, "n1", "xfs_io -c 'fpunch 1g 4k' thin.raw")?;
    sh(lab, "n2", "cmp -n 4096 -i 1G:0 thin.raw /dev/zero; rm thin.raw").map(drop)
}

/// QEMU aborts if a hole starts or ends inside a sector.
pub(crate) fn a_seek_returns_a_block_boundary_while_another_node_changes_the_block(lab: &Lab) -> Result<()> {
    sh(lab, "n1", "xfs_io -f -c 'pwrite 0 4m' -c fsync full.raw; truncate -s 4M empty.raw")?;
    // The result when the last block does not match: the end of the file, or ENXIO.
    for (name, whence, no_match) in
        [("full.raw", libc::SEEK_HOLE, "4194304"), ("empty.raw", libc::SEEK_DATA, "6")]
    {
        let change = format!(
            "for i in $(seq 200); do echo 'pwrite 4092k 4k'; echo 'fpunch 4092k 4k'; done | xfs_io {name}"
        );
        let seek = format!(
            "perl -le 'open F, q({name}) or die; print sysseek(F, 0, {whence}) // $! + 0 for 1 .. 2000'"
        );
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| sh(lab, "n2", &change));
            while !writer.is_finished() {
                for found in sh(lab, "n1", &seek)?.lines() {
                    ensure!(["4190208", no_match].contains(&found), "lseek in {name} returned {found}");
                }
            }
            writer.join().expect("the writer does not panic").map(drop)
        })?;
    }
    sh(lab, "n1", "rm full.raw empty.raw").map(drop)
}

pub(crate) fn a_discard_frees_reserved_space_and_any_number_of_extents(lab: &Lab) -> Result<()> {
    let used_kib =
        |name: &str| Ok::<u64, anyhow::Error>(sh(lab, "n1", &format!("du -k {name} | cut -f 1"))?.parse()?);
    sh(lab, "n1", "truncate -s 1G unit.raw; xfs_io -d -c 'pread 0 4k' -c 'pwrite 8m 4k' unit.raw")?;
    ensure!(used_kib("unit.raw")? == 1024);
    sh(lab, "n1", "xfs_io -c 'fpunch 8196k 1020k' unit.raw")?;
    ensure!(used_kib("unit.raw")? == 4);

    AgedImage::with_extents(lab, "trimmed.raw", 5000)?;
    let calls = growth(lab, |io| io.control_calls, "xfs_io -c 'fpunch 0 2t' trimmed.raw")?;
    ensure!((10..400).contains(&calls), "{calls} calls");
    ensure!(lab.map("n1", "trimmed.raw")?.is_empty());
    sh(lab, "n1", "rm unit.raw trimmed.raw").map(drop)
}

pub(crate) fn qemu_is_recognised_without_locks_and_direct_io(lab: &Lab) -> Result<()> {
    let image = "--image-opts driver=raw,file.filename=random.raw,file.locking=off";
    sh(
        lab,
        "n1",
        &format!(
            "truncate -s 8M random.raw; qemu-img bench -t writeback -w -c 2048 -d 16 -s 4k -S 3628k {image}"
        ),
    )?;
    let extents = lab.map("n1", "random.raw")?.len();
    ensure!(extents <= 16, "{extents} extents in 8 MiB");
    sh(lab, "n1", "rm random.raw").map(drop)
}

pub(crate) fn sector_writes_to_one_block_wait_for_each_other(lab: &Lab) -> Result<()> {
    sh(lab, "n1", "dd if=/dev/zero of=sectors.raw bs=1M count=4 oflag=direct status=none")?;
    let detours = growth(
        lab,
        |io| io.control_writes,
        &format!("{BENCH} -w --pattern 7 -c 2048 -d 32 -s 512 sectors.raw"),
    )?;
    ensure!(detours == 0, "{detours} writes went through the coordinator");
    sh(lab, "n2", "qemu-io -f raw -c 'read -P 7 0 1M' sectors.raw; rm sectors.raw").map(drop)
}
