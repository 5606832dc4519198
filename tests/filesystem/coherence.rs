//! Three nodes on the same few files at random against a model, while paths and modes of nodes fail and heal;
//! and workers on all of them at once, in every trouble that there is (decision 030). Repeat a failure
//! with the printed CSV_SEED.

use anyhow::Context as _;
use csv_tests::aged_image::AgedImage;
use csv_tests::checker::ways::{Way, Ways};
use csv_tests::checker::{Checker, LabNode, LocalNode, Node, Shared};
use csv_tests::driver::Driver;
use csv_tests::lab::{Lab, MODE_DEADLINE, MOUNT};
use csv_tests::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use csv_tests::model::Model;
use csv_tests::node_agent::NodeAgent;
use csv_tests::preload;
use csv_tests::rng::{self, Rng};
use csv_tests::trouble::{self, Scene};
use csv_tests::wait;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// About every so many operations something happens to a node's way to its data.
const FAULT_EVERY: u64 = 150;

fn steps() -> u64 {
    if csv_tests::full() { 20_000 } else { 2_000 }
}

fn agents(lab: &Lab, dir: &str) -> anyhow::Result<Vec<NodeAgent>> {
    lab.sh("n2", &format!("mkdir {dir}"))?;
    ["n1", "n2", "n3"].iter().map(|node| NodeAgent::start(lab, node, dir)).collect()
}

/// What can happen to a node without its applications noticing.
fn disturb(lab: &Lab, rng: &mut Rng) -> anyhow::Result<&'static str> {
    match rng.below(7) {
        0 => lab.lab("fail-path", &["n1"]).map(|_| "path of n1 fails"),
        1..4 => {
            lab.lab("heal-path", &["n1"])?;
            // The probe takes seconds, in which thousands of operations would go the other way.
            wait::until("n1 to have its path back", MODE_DEADLINE, || {
                Ok((lab.state("n1")?.mode != "block-redirected").then_some("path of n1 heals"))
            })
        }
        4 => lab.redirect("n1", true).map(|()| "n1 redirected"),
        5 => lab.redirect("n1", false).map(|()| "n1 not redirected"),
        _ => {
            let on = rng.one_in(2);
            lab.redirect("n3", on).map(|()| if on { "n3 redirected" } else { "n3 not redirected" })
        }
    }
}

fn run(fs: &str) -> anyhow::Result<()> {
    let seed = rng::seed(&format!("coherence on {fs}"));
    let lab = Lab::start(Setup::new("coherence", &["--size", "4G"]).fs(fs, BOTH_FILE_SYSTEMS))?;
    let aged = AgedImage::create(&lab, "aged.raw")?.start_load(&lab, "n3")?;
    let dir = format!("{MOUNT}/coherence");
    let mut driver = Driver::new(agents(&lab, &dir)?, Model::new(None), seed);
    // The faults have random numbers of their own, so that the operations stay the same without them.
    let mut rng = Rng::new(seed ^ 0xfa17);
    let faults = Cell::new(0u32);
    driver.run(steps(), |step| {
        // An early fault could keep n1 from direct I/O for the whole run.
        if step >= 200 && rng.one_in(FAULT_EVERY) {
            let what = disturb(&lab, &mut rng)?;
            faults.set(faults.get() + 1);
            println!("step {step}: {what}");
        }
        Ok(())
    })?;
    for agent in driver.into_nodes() {
        agent.stop()?;
    }
    lab.redirect("n1", false)?;
    lab.redirect("n3", false)?;
    lab.lab("heal-path", &["n1"])?;
    aged.stop()?.verify(&lab, "n2")?;
    let counts = lab.state("n1")?.io;
    println!(
        "coherence on {fs}: {} operations, {} faults, seed {seed}; n1 {counts:?}",
        steps(),
        faults.get()
    );
    anyhow::ensure!(faults.get() > 0, "no fault was injected");
    anyhow::ensure!(
        counts.direct_writes > 0 && counts.fs_writes + counts.control_writes > 0,
        "n1 did not write in both ways: {counts:?}"
    );
    lab.finish()
}

#[test]
fn ext4() -> anyhow::Result<()> {
    run("ext4")
}

#[test]
fn xfs() -> anyhow::Result<()> {
    run("xfs")
}

/// Time of the short run, which has each of its kinds at least once.
const SHORT: Duration = Duration::from_secs(40);
/// Time of a long run, if `CSV_TEST_SECONDS` does not say another.
const LONG: Duration = Duration::from_secs(1800);
/// Before and after each fault, the workers run for up to this long, and for at least a sixth of it. `CSV_TEST_AROUND_MS` overrides it.
const AROUND_MS: u64 = 3000;

/// Rounds of work and trouble for some time, then a clean end of everything.
fn in_trouble(fs: &str, short: bool) -> anyhow::Result<()> {
    let seed = rng::seed(&format!("coherence in trouble on {fs}"));
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let around_ms = number("CSV_TEST_AROUND_MS").unwrap_or(AROUND_MS).max(1);
    let time = number("CSV_TEST_SECONDS").map_or(if short { SHORT } else { LONG }, Duration::from_secs);
    let troubles = trouble::chosen(short, fs)?;
    let mut setup = Setup::new("trouble", &["--size", "768M"])
        .fs(fs, BOTH_FILE_SYSTEMS)
        .without_quarantine("random faults hit a node more than twice");
    if !short {
        setup =
            setup.env("LD_PRELOAD", &preload::library()?.display().to_string(), "one fault steps a clock");
    }
    let lab = Lab::start(setup)?;
    let dir = format!("{MOUNT}/checked");
    lab.sh("n2", &format!("mkdir {dir}"))?;
    let nodes: Vec<LabNode<'_>> =
        lab.nodes().iter().map(|node| LabNode { lab: &lab, node: node.clone(), dir: dir.clone() }).collect();
    let mut checker =
        Checker::new(nodes.iter().map(|node| node as &dyn Node).collect(), Ways::chosen()?, seed)?;
    let mut rng = Rng::new(seed ^ 0x7120_b1e5);
    let (began, burst) = (Instant::now(), number("CSV_TEST_BURST").unwrap_or(1).max(1));
    for round in 1.. {
        // Each kind once, then at random.
        let trouble = match troubles.get(round - 1) {
            Some(next) if short => next,
            _ => troubles[rng.index(troubles.len())],
        };
        let around =
            [0, 1].map(|_| Duration::from_millis(around_ms / 6 + rng.below(around_ms - around_ms / 6)));
        let mut said = Vec::new();
        let mut strike = |shared: &Shared| {
            std::thread::sleep(around[0]);
            for _ in 0..burst {
                let transport = lab.state("n3")?.control;
                let what = (trouble.strike)(&mut Scene { lab: &lab, rng: &mut rng, shared })?;
                said.push(format!("over {transport}: {what}"));
                trouble::healthy(&lab)?;
                std::thread::sleep(around[1]);
            }
            Ok(())
        };
        let at = began.elapsed().as_secs();
        let worked = checker.work(trouble.apart, &mut strike).and_then(|()| checker.settle(trouble.lingers));
        let told = format!("{at} s, round {round}, {} {}", trouble.name, said.join("\n    "));
        println!("{told}");
        worked.with_context(|| format!("after {} s, seed {seed}, {told}", began.elapsed().as_secs()))?;
        let has_enough = number("CSV_TEST_FAULTS").is_some_and(|faults| round as u64 * burst >= faults);
        if has_enough || began.elapsed() >= time && (!short || round >= troubles.len()) {
            break;
        }
    }
    println!("coherence in trouble on {fs}: {}, seed {seed}", checker.summary());
    lab.finish()
}

/// A local file system does nothing wrong, so nothing may be found there, whatever the workers do side by side.
#[test]
fn a_local_directory_has_no_faults() -> anyhow::Result<()> {
    let dir = tempfile::tempdir_in("/var/tmp")?;
    let nodes = ["a", "b", "c"].map(|name| LocalNode { name: name.into(), dir: dir.path().into() });
    let nodes = nodes.iter().map(|node| node as &dyn Node).collect();
    // All agents are in one process here, which has its POSIX locks in common.
    let ways = Ways::all().without(Way::Locks);
    let mut checker = Checker::new(nodes, ways, rng::seed("a local directory"))?;
    for _ in 0..4 {
        let idle = |_: &Shared| {
            std::thread::sleep(Duration::from_millis(500));
            Ok(())
        };
        checker.work(false, idle)?;
        checker.settle(Duration::ZERO)?;
    }
    println!("a local directory: {}", checker.summary());
    anyhow::ensure!(checker.shared().book().answered > 1000, "hardly anything was done");
    Ok(())
}

#[test]
fn in_short_trouble() -> anyhow::Result<()> {
    in_trouble("xfs", true)
}

#[test]
#[ignore = "runs for half an hour, or for CSV_TEST_SECONDS"]
fn ext4_in_trouble() -> anyhow::Result<()> {
    in_trouble("ext4", false)
}

#[test]
#[ignore = "runs for half an hour, or for CSV_TEST_SECONDS"]
fn xfs_in_trouble() -> anyhow::Result<()> {
    in_trouble("xfs", false)
}
