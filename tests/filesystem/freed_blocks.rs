//! Blocks that are freed under a layout must never be written through it any more.
//!
//! n1 writes one file in a loop, directly. n2 truncates, punches, unlinks and replaces that file. Everything else on
//! the volume is full of pattern files, made anew after every round from the space that was freed, so a write that
//! comes too late lands in one of them. Every byte of them is checked.
//!
//! What is free goes back to a thin LUN when somebody asks for that.

use anyhow::{Context as _, ensure};
use csv_tests::driver::Node as _;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{Allocate, How, Op, Reply};
use csv_tests::rng::{self, Rng};
use csv_tests::{tools, wait};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The file that is fought over.
const VICTIM_BYTES: u64 = 64 << 20;
const WRITE_BYTES: u64 = 64 << 10;
/// MiB per pattern file: small, so that freed space is taken at once.
const PATTERN_MIB: &str = "4";
/// Fewer in a round say too little.
const PATTERN_FILES_MIN: u64 = 16;
const DEADLINE: Duration = Duration::from_secs(600);

const CREATE: How =
    How { create: true, exclusive: false, truncate: false, append: false, direct: false, read_only: false };

fn rounds() -> u64 {
    if csv_tests::full() { 60 } else { 4 }
}

/// Writes until told to stop; opens the name anew now and then, because n2 replaces it.
fn writer(mut agent: NodeAgent, seed: u64, stop: &AtomicBool, writes: &AtomicU64) -> anyhow::Result<()> {
    let mut rng = Rng::new(seed);
    let direct = How { direct: true, ..CREATE };
    while !stop.load(Ordering::Relaxed) {
        agent.call(&Op::Open { slot: 0, name: "victim".into(), how: direct })?;
        for _ in 0..64 {
            let offset = rng.below(VICTIM_BYTES / WRITE_BYTES) * WRITE_BYTES;
            let op = Op::Write { slot: 0, offset, len: WRITE_BYTES, seed: rng.next_u64() };
            let reply = agent.call(&op)?;
            if matches!(reply, Reply::Count { .. }) {
                writes.fetch_add(1, Ordering::Relaxed);
            } else {
                // The volume is full on purpose.
                ensure!(reply == Reply::Failed { errno: 28 }, "write on n1: {}", reply.brief());
            }
        }
    }
    agent.stop()
}

/// Frees the victim's blocks, each round in the next way.
fn free(agent: &mut NodeAgent, round: u64, rng: &mut Rng) -> anyhow::Result<&'static str> {
    let name = || "victim".to_owned();
    let (what, ops) = match round % 4 {
        0 => ("truncate", vec![Op::Truncate { name: name(), size: rng.below(VICTIM_BYTES) }]),
        1 => {
            let punch = Op::Allocate { slot: 1, kind: Allocate::Punch, offset: 4096, len: VICTIM_BYTES / 2 };
            ("punch", vec![Op::Open { slot: 1, name: name(), how: CREATE }, punch, Op::Close { slot: 1 }])
        }
        2 => ("unlink", vec![Op::Unlink { name: name() }]),
        _ => ("rename over it", vec![Op::Rename { from: format!("new{round}"), to: name() }]),
    };
    for op in ops {
        let reply = agent.call(&op)?;
        // A name that is not there yet, or no space for a new one, is no fault of this test.
        let fine = matches!(reply, Reply::Done | Reply::Failed { errno: 2 | 28 });
        ensure!(fine, "n2 {op:?}: {}", reply.brief());
        if reply != Reply::Done {
            break;
        }
    }
    Ok(what)
}

#[test]
fn late_writes_never_hit_other_files() -> anyhow::Result<()> {
    let seed = rng::seed("freed_blocks");
    let lab = Lab::start(Setup::new("freed", &["--size", "512M"]).any_fs())?;
    let dir = format!("{MOUNT}/freed");
    // A full XFS cannot create the files that replace the victim.
    lab.sh("n2", &format!("mkdir {dir}; cd {dir}; touch $(seq -f new%g {})", rounds()))?;
    let agent_program = tools::agent()?.to_string_lossy().into_owned();
    let mut rng = Rng::new(seed);
    let (stop, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let writer_agent = NodeAgent::start(&lab, "n1", &dir)?;
    let mut freer = NodeAgent::start(&lab, "n2", &dir)?;
    let result = std::thread::scope(|scope| {
        let writing = scope.spawn(|| writer(writer_agent, seed, &stop, &writes));
        let mut round_trip = |round: u64| -> anyhow::Result<()> {
            let what = free(&mut freer, round, &mut rng)?;
            let patterns = format!("{MOUNT}/patterns{round}");
            let fill = [agent_program.as_str(), "fill", &patterns, PATTERN_MIB];
            let files = lab.exec("n2", &fill, DEADLINE)?.ok("filling the volume")?;
            let files = files.trim().to_owned();
            let verify = [agent_program.as_str(), "verify", &patterns, PATTERN_MIB, &files];
            // From n1, which reads the LUN itself: n2 might still have in memory what it wrote.
            lab.exec("n1", &verify, DEADLINE)?.ok(&format!("after {what}, seed {seed}, round {round}"))?;
            println!("round {round}: {what}, {files} pattern files intact, {writes:?} writes so far");
            // Some rounds keep their files, so that the free space is always small.
            // When they are nearly everything, all go: a round without pattern files would find nothing.
            if rng.one_in(2) || files.parse::<u64>()? < PATTERN_FILES_MIN {
                lab.sh("n2", &format!("rm -rf {MOUNT}/patterns*"))?;
            }
            Ok(())
        };
        let result = (0..rounds()).try_for_each(&mut round_trip);
        stop.store(true, Ordering::Relaxed);
        let wrote = writing.join().map_err(|_| anyhow::anyhow!("the writer panicked"))?;
        result.and(wrote.context("the writer on n1"))
    });
    result?;
    freer.stop()?;
    let counts = lab.state("n1")?.io;
    println!("freed_blocks: {writes:?} writes, n1 {counts:?}, seed {seed}");
    ensure!(counts.direct_writes > 100, "n1 wrote directly only {} times", counts.direct_writes);
    ensure!(counts.layouts_recalled > 0, "no layout was recalled");
    lab.finish()
}

/// Space of the LUN's image that is in use on this machine, in MiB.
fn used_mib(lab: &Lab) -> anyhow::Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    Ok(std::fs::metadata(lab.lun_image())?.blocks() * 512 / (1 << 20))
}

#[test]
fn free_space_goes_back_to_a_thin_lun() -> anyhow::Result<()> {
    const WRITTEN_MIB: u64 = 600;
    const DISCARD_DEADLINE: Duration = Duration::from_secs(30);
    let lab = Lab::up_with("trim", &["--size", "2G"])?;
    let kept = format!("{MOUNT}/kept");
    lab.sh(
        "n1",
        &format!("dd if=/dev/urandom of={kept} bs=1M count=64 oflag=direct conv=fsync status=none"),
    )?;
    let sum = lab.sh("n1", &format!("b3sum < {kept}"))?;
    // As root on any node by fstrim, and by csvctl.
    for (node, trim) in [("n1", ""), ("n3", ""), ("n2", "csvctl"), ("n2", "itself")] {
        let before = used_mib(&lab)?;
        let dd =
            format!("dd if=/dev/urandom of={MOUNT}/gone bs=1M count={WRITTEN_MIB} oflag=direct conv=fsync");
        lab.sh("n1", &dd)?;
        let full = used_mib(&lab)?;
        lab.sh("n1", &format!("rm {MOUNT}/gone"))?;
        ensure!(full >= before + WRITTEN_MIB / 2, "writing took the image from {before} to {full} MiB");
        let said = match trim {
            "csvctl" => lab.ctl(node, &["volume", "trim", "--json"])?,
            "itself" => {
                lab.ctl(node, &["cluster", "settings", "trim_period_ms", "1000"])?;
                let owner = lab.owner(node)?;
                wait::until("the owner to give free space back", DEADLINE, || {
                    let events = lab.ctl(&owner, &["events", "--local"])?;
                    Ok(events.lines().find(|line| line.contains("trimmed:")).map(str::to_owned))
                })?
            }
            _ => lab.sh(node, &format!("fstrim -v {MOUNT}"))?,
        };
        // XFS returns from FITRIM before its discards have completed, on a local disk too.
        let after = wait::until("the discards to complete", DISCARD_DEADLINE, || {
            let after = used_mib(&lab)?;
            ensure!(after + WRITTEN_MIB * 9 / 10 <= full, "{node}: {full} MiB before, {after} after: {said}");
            Ok(Some(after))
        })?;
        println!("trim on {node}: {before} MiB, {full} with the file, {after} without it: {}", said.trim());
    }
    let refused =
        lab.exec("n1", &["setpriv", "--reuid=1000", "--clear-groups", "fstrim", MOUNT], DEADLINE)?;
    refused.failed("fstrim by a user")?;
    ensure!(lab.sh("n3", &format!("b3sum < {kept}"))? == sum, "what was not free has changed");
    lab.finish()
}
