//! The data checker with snapshots, clones, restores and deletions, while faults follow each other closely. `CSV_SEED` repeats
//! the sequence of faults. The layout budget is so small that the aged images force evictions all the time.

use anyhow::{Context as _, ensure};
use csv_tests::checker::ways::Ways;
use csv_tests::checker::{Checker, LabNode, Node, Shared, Sharing};
use csv_tests::lab::{Lab, MODE_DEADLINE, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::rng::{self, Rng};
use csv_tests::trouble::{self, Scene, Trouble};
use csv_tests::wait;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// All files are compared after this many faults.
const FAULTS_PER_ROUND: usize = 10;
/// Slow faults are rare.
const WEIGHTS: [(&str, usize); 9] = [
    ("csvfs-killed", 30),
    ("power", 20),
    ("disk", 20),
    ("move", 15),
    ("two-powers", 5),
    ("worker", 4),
    ("full", 3),
    ("csvfs-stopped", 2),
    ("alone", 1),
];

/// About 1,400 extents and holes, of the 40,000 that the checker's images have.
const LAYOUT_BYTES: &str = "32768";

fn setup() -> Setup {
    Setup::new("snapfaults", &["--size", "1536M"]).env(
        "CSV_LAB_LAYOUT_BYTES",
        LAYOUT_BYTES,
        "evictions must coincide with faults",
    )
}

/// A lower bound of one node's layout evictions. Its counter restarts with csvfs.
#[derive(Debug, Default, Clone, Copy)]
struct Evictions {
    last: u64,
    total: u64,
}

impl Evictions {
    /// The first sample waits until the load has filled the node's budget, so that every fault meets evictions.
    fn sample(&mut self, lab: &Lab, node: &str) -> anyhow::Result<()> {
        let now = wait::until(&format!("layout evictions on {node}"), MODE_DEADLINE, || {
            let rows: Vec<Value> = serde_json::from_str(&lab.ctl(node, &["volume", "state", "--json"])?)?;
            let own = rows.iter().find(|row| row["node"] == node);
            let count = own.map(|row| row["io"]["layout_evictions"].as_u64().unwrap_or(0));
            Ok(count.filter(|count| self.total + count > 0))
        })?;
        self.total += now.checked_sub(self.last).unwrap_or(now);
        self.last = now;
        Ok(())
    }
}

/// Returns how often each action has succeeded and failed.
fn run(setup: Setup, seed: u64, faults: &[&Trouble]) -> anyhow::Result<BTreeMap<&'static str, [u32; 2]>> {
    let lab = Lab::start(setup)?;
    let mut evictions = [Evictions::default(); 3];
    let dir = format!("{MOUNT}/checked");
    lab.sh("n2", &format!("mkdir {dir}"))?;
    let nodes: Vec<LabNode<'_>> =
        lab.nodes().iter().map(|node| LabNode { lab: &lab, node: node.clone(), dir: dir.clone() }).collect();
    let mut checker =
        Checker::new(nodes.iter().map(|node| node as &dyn Node).collect(), Ways::chosen()?, seed)?;
    checker.sharing = Some(Sharing::new(&lab, "checked")?);
    let (mut rng, began, mut count) = (Rng::new(seed), Instant::now(), 0);
    for round in faults.chunks(FAULTS_PER_ROUND) {
        let strike = |shared: &Shared| {
            for fault in round.iter().take_while(|_| !shared.is_over()) {
                std::thread::sleep(Duration::from_millis(500 + rng.below(1500)));
                evictions.iter_mut().zip(lab.nodes()).try_for_each(|(seen, node)| seen.sample(&lab, node))?;
                let said = (fault.strike)(&mut Scene { lab: &lab, rng: &mut rng, shared })?;
                count += 1;
                let tick = shared.book().oracle.tick();
                println!("{} s, tick {tick}, fault {count}: {said}", began.elapsed().as_secs());
                trouble::healthy(&lab)?;
            }
            Ok(())
        };
        let checked = checker.work(false, strike).and_then(|()| checker.settle(Duration::from_secs(1)));
        checked.with_context(|| format!("seed {seed}, after fault {count}"))?;
    }
    let counts = checker.sharing.as_ref().context("nothing was shared")?.counts().clone();
    println!("{count} faults; succeeded and failed: {counts:?}; {}", checker.summary());
    let evictions = evictions.map(|seen| seen.total);
    println!("layout evictions by node: at least {evictions:?}");
    lab.finish()?;
    Ok(counts)
}

#[test]
fn each_quick_fault_once() -> anyhow::Result<()> {
    let faults = ["none", "move", "csvfs-killed", "power"].map(trouble::named);
    let counts =
        run(setup(), rng::seed("snapshot faults"), &faults.into_iter().collect::<anyhow::Result<Vec<_>>>()?)?;
    ensure!(counts.values().any(|[succeeded, _]| *succeeded > 0), "nothing has succeeded: {counts:?}");
    Ok(())
}

#[test]
#[ignore = "takes 5 s for each of CSV_TEST_FAULTS: make test-snapshots"]
fn soak() -> anyhow::Result<()> {
    let seed = rng::seed("snapshot faults");
    let count: usize = std::env::var("CSV_TEST_FAULTS").map_or(Ok(1000), |count| count.parse())?;
    let lots: Vec<&str> =
        WEIGHTS.iter().flat_map(|(name, weight)| std::iter::repeat_n(*name, *weight)).collect();
    let chosen = std::env::var("CSV_TEST_TROUBLE").ok();
    let lots = chosen.as_ref().map_or(lots, |names| names.split(',').collect());
    let mut rng = Rng::new(!seed);
    let faults = (0..count).map(|_| trouble::named(lots[rng.index(lots.len())]));
    let setup = setup().without_quarantine("each node loses power many times");
    let counts = run(setup, seed, &faults.collect::<anyhow::Result<Vec<_>>>()?)?;
    for action in ["snapshot", "clone", "write", "restore", "delete"] {
        ensure!(counts.get(action).is_some_and(|[succeeded, _]| *succeeded > 0), "no {action} has succeeded");
    }
    Ok(())
}
