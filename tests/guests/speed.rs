//! What cannot be measured without a kernel of one's own (`make bench-guests`): attached disks, and OCFS2 as a peer. Nothing is judged.
//! The machines are emulated, so only ratios within one run mean something.

use super::cluster::{self, MOUNT, VOLUME, ctl};
use super::disks::{Attached, move_to};
use super::faults::take_offline;
use anyhow::Context as _;
use csv_tests::guest::{Rig, Vm};
use serde_json::Value;
use std::time::Duration;

const ROUNDS: usize = 5;
/// What fio does, and how many at a time.
const JOBS: [(&str, u32); 4] = [("read", 1), ("write", 1), ("read", 32), ("write", 32)];
const FIO: &str = "fio --output-format=json --thread --ioengine=libaio --direct=1 --bs=4k --time_based";
const LIMIT: Duration = Duration::from_secs(600);
/// Tables are switched for images of this size, which lie in so many pieces.
const SPLINTERED_BYTES: u64 = 10_000 * 4096;
const EXTENTS: [u64; 3] = [1, 100, 10_000];

/// For each job, the operations per second of each way to do it. `csv-bench --guests` draws them.
type Rates = std::collections::BTreeMap<String, Vec<(String, f64)>>;

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    let rates = &mut Rates::new();
    cluster::create(rig)?;
    splinter(rig)?;
    move_to(rig, "g1")?;
    let (owner, node) = (rig.node("g1")?, rig.node("g2")?);
    let disk = Attached::new(node, "disk")?;
    let table =
        node.sh(&format!("dmsetup table $(basename {})-extents | sort -rnk2 | head -n 1", disk.device))?;
    let sector: u64 = table.split_whitespace().last().context("no table")?.parse()?;
    compare(
        rates,
        node,
        &[
            ("the LUN", &format!("/dev/sda --offset={}", sector * 512)),
            ("attached disk", &disk.device),
            ("file", &disk.image),
        ],
    )?;
    disk.detach()?;
    let disk = Attached::of(owner, "disk", "")?;
    compare(
        rates,
        owner,
        &[("file on the coordinator", &disk.image), ("attached disk there", &disk.device)],
    )?;
    disk.detach()?;
    switches(owner, node)?;
    metadata(rates, node, "csvfs", MOUNT)?;
    take_offline(rig)?;
    ctl(owner, &format!("volume remove {VOLUME}"))?;
    ocfs2(rates, [owner, node])?;
    if let Some(path) = std::env::var_os("CSV_BENCH_OUT") {
        std::fs::write(path, serde_json::to_vec(rates)?)?;
    }
    Ok(())
}

/// Cuts every second piece out of longer files. FUSE does not carry that, so the file system is mounted by hand.
fn splinter(rig: &Rig) -> anyhow::Result<()> {
    take_offline(rig)?;
    let node = rig.node("g1")?;
    node.sh("until mount /dev/sda /mnt; do sleep 1; done")?;
    for extents in EXTENTS {
        let piece = SPLINTERED_BYTES / extents;
        let script = format!(
            "set -e; cd /mnt; dd if=/dev/zero of={extents} bs=1M count=80 oflag=direct
             seq {extents} | awk '{{ print \"fcollapse\", $1 * {piece}, {piece} }}' | xfs_io {extents}
             truncate -s {SPLINTERED_BYTES} {extents}"
        );
        node.start(&script, LIMIT)?.ok()?;
    }
    node.sh("umount /mnt")?;
    ctl(node, &format!("volume online {VOLUME}")).map(drop)
}

/// Runs each job on these files by turns, and prints the medians of their ratios to the first one.
fn compare(rates: &mut Rates, node: &Vm, files: &[(&str, &str)]) -> anyhow::Result<()> {
    for (rw, depth) in JOBS {
        let round: String = files.iter().map(|(_, file)| format!(" --name=job --filename={file}")).collect();
        let jobs = fio(
            node,
            &format!(
                "--rw=rand{rw} --iodepth={depth} --size=16m --runtime=1 --stonewall{}",
                round.repeat(ROUNDS)
            ),
        )?;
        let iops: Vec<f64> = jobs.iter().filter_map(|job| job[rw]["iops"].as_f64()).collect();
        let median = |of: &dyn Fn(&[f64]) -> f64| {
            let mut values: Vec<f64> = iops.chunks(files.len()).map(of).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        let ways =
            files.iter().enumerate().map(|(at, (way, _))| ((*way).to_owned(), median(&|round| round[at])));
        rates.entry(format!("4k {rw}, depth {depth}")).or_default().extend(ways);
        let ratio = |at: usize| format!(", {} {:.2}", files[at].0, median(&|round| round[at] / round[0]));
        let ratios: String = (1..files.len()).map(ratio).collect();
        println!(
            "speed: 4k {rw:5} depth {depth:2}: {} {:.0}/s{ratios}",
            files[0].0,
            median(&|round| round[0])
        );
    }
    Ok(())
}

fn fio(node: &Vm, options: &str) -> anyhow::Result<Vec<Value>> {
    let said: Value = serde_json::from_str(&node.start(&format!("{FIO} {options}"), LIMIT)?.ok()?)?;
    said["jobs"].as_array().cloned().context("fio tells of no jobs")
}

/// Prints the longest wait of a guest whose table is taken away and comes back, by the extents of its image.
fn switches(owner: &Vm, node: &Vm) -> anyhow::Result<()> {
    for extents in EXTENTS {
        let (image, bytes) = (format!("{MOUNT}/{extents}"), SPLINTERED_BYTES);
        let disk = Attached::of(node, &extents.to_string(), "")?;
        disk.wait_way("direct")?;
        let punches = owner
            .start(&format!("sleep 3; fallocate --punch-hole -o {} -l 4k {image}", bytes - 4096), LIMIT)?;
        let jobs = fio(
            node,
            &format!(
                "--name=job --rw=randwrite --iodepth=4 --size=16m --runtime=8 --filename={}",
                disk.device
            ),
        )?;
        punches.ok()?;
        let longest_ms = jobs[0]["write"]["lat_ns"]["max"].as_u64().context("no latency")? / 1_000_000;
        let table = ctl(node, "events --local | grep -o 'table of.*' | tail -n 1")?;
        println!("speed: {}; the longest write around a recall {longest_ms} ms", table.trim());
        disk.detach()?;
    }
    Ok(())
}

fn metadata(rates: &mut Rates, node: &Vm, system: &str, mount: &str) -> anyhow::Result<()> {
    for (job, dir, files) in [
        ("create", "a", 200),
        ("stat-again", "a", 200),
        ("ls-again", "a", 200),
        ("create-16", "b", 320),
        ("small-file", "c", 5),
    ] {
        let said: Value =
            serde_json::from_str(&node.sh(&format!("/csv/bin/csv-bench meta {mount}/{dir} {job} {files}"))?)?;
        let rate = said["ops_per_s"].as_f64().context("no rate")?;
        println!("speed: {system} {job}: {rate:.1}/s");
        rates.entry(job.to_owned()).or_default().push((system.to_owned(), rate));
    }
    Ok(())
}

/// OCFS2 with its defaults takes the LUN. The second node measures.
fn ocfs2(rates: &mut Rates, nodes: [&Vm; 2]) -> anyhow::Result<()> {
    let members: String =
        nodes.iter().map(|node| format!("o2cb add-node --ip {} peer {}; ", node.addr(), node.name)).collect();
    for node in nodes {
        node.sh(&format!(
            "set -e; mount -t configfs none /sys/kernel/config; mkdir -p /dlm /etc/ocfs2; mount -t ocfs2_dlmfs none /dlm
             o2cb add-cluster peer; {members} o2cb register-cluster peer"
        ))?;
    }
    nodes[0].start("yes | mkfs.ocfs2 -q --force -b 4K -N 2 -J size=16M /dev/sda", LIMIT)?.ok()?;
    nodes.iter().try_for_each(|node| node.sh("mount -t ocfs2 /dev/sda /mnt").map(drop))?;
    nodes[1].sh("dd if=/dev/zero of=/mnt/disk bs=1M count=16 conv=fsync")?;
    compare(rates, nodes[1], &[("OCFS2", "/mnt/disk")])?;
    metadata(rates, nodes[1], "OCFS2", "/mnt")
}
