//! Nodes change trees of small files under directory delegations, through faults. `trees.py` has the workers and their model.

use anyhow::{Context as _, Result, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use csv_tests::rng::{self, Rng};
use csv_tests::trouble::healthy;
use csv_tests::wait;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/trees.py");

struct Worker<'a> {
    lab: &'a Lab,
    name: String,
    state: PathBuf,
    process: Child,
}

impl<'a> Worker<'a> {
    fn start(lab: &'a Lab, node: &str, rng: &mut Rng) -> Result<Worker<'a>> {
        let (seed, state) = (rng.next_u64(), lab.dir().to_owned());
        let name = format!("w{seed:016x}-");
        let script = format!(
            "cd {MOUNT}; exec python3 -B {SCRIPT} work {name} {seed} {0} 2>{0}/{name}.err",
            state.display()
        );
        let process = lab.command(node).args(["sh", "-c", &script]).stdin(Stdio::null()).spawn()?;
        let mut worker = Worker { lab, name, state, process };
        worker.goes_on().map(|()| worker)
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.state.join(format!("{}.{extension}", self.name))
    }

    fn failure(&self) -> String {
        std::fs::read_to_string(self.file("err")).unwrap_or_default()
    }

    /// Waits for some hundred more calls.
    fn goes_on(&mut self) -> Result<()> {
        let journal = self.file("journal");
        let size = || journal.metadata().map_or(0, |about| about.len());
        let goal = size() + 100_000;
        wait::until("the worker to go on", DEADLINE, || {
            Ok((size() > goal || self.process.try_wait()?.is_some()).then_some(()))
        })?;
        ensure!(self.process.try_wait()?.is_none(), "the worker has failed: {}", self.failure());
        Ok(())
    }

    /// Compares its tree, as `node` sees it, with the model.
    fn check(mut self, node: &str, is_dead: bool) -> Result<()> {
        std::fs::write(self.file("stop"), "")?;
        let status = wait::exit_within(&mut self.process, DEADLINE)?.context("the worker does not end")?;
        ensure!(is_dead || status.success(), "the worker has failed: {}", self.failure());
        let (name, dead) = (&self.name, if is_dead { "dead" } else { "" });
        let check = format!("python3 -B {SCRIPT} check {name} {} {dead}", self.state.display());
        self.lab
            .sh(node, &format!("set -e; cd {MOUNT}; {check}; rm -rf {name} shared/{name}* group/{name}*"))
            .map(drop)
    }
}

fn lab(name: &str, fs: &str) -> Result<Lab> {
    let shape = ["--size", "1G", "--all-paths", "--coordinator", "n2"];
    let lab = Lab::start(
        Setup::new(name, &shape)
            .fs(fs, BOTH_FILE_SYSTEMS)
            .without_quarantine("nodes lose power again and again"),
    )?;
    lab.sh("n3", &format!("cd {MOUNT}; mkdir shared group; chgrp 7 group; chmod g+s group")).map(|_| lab)
}

fn rounds() -> Result<u32> {
    Ok(std::env::var("CSV_TEST_ROUNDS")
        .map_or(Ok(if csv_tests::full() { 25 } else { 1 }), |text| text.parse())?)
}

fn kill_csvfs(lab: &Lab, node: &str) -> Result<()> {
    lab.sh(node, &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)")).map(drop)
}

fn restart(lab: &Lab, nodes: &[&str]) -> Result<()> {
    nodes.iter().try_for_each(|node| lab.lab("restart", &[node, "--wait-s", "0"]).map(drop))?;
    healthy(lab)?;
    if lab.owner("n1")? == "n2" { Ok(()) } else { lab.move_volume("n2") }
}

fn programs_notice_no_fault_of_others(fs: &str) -> Result<()> {
    let (lab, mut rng) = (lab("trees", fs)?, Rng::new(rng::seed("trees")));
    for _ in 0..rounds()? {
        let on_coordinator = Worker::start(&lab, "n2", &mut rng)?;
        let mut workers = [Worker::start(&lab, "n1", &mut rng)?, Worker::start(&lab, "n3", &mut rng)?];
        lab.sh("n1", &format!("ls -lR {MOUNT}/{} >/dev/null 2>&1 || :", on_coordinator.name))?;
        lab.move_volume("n3")?;
        lab.move_volume("n2")?;
        on_coordinator.check("n1", false)?;
        let faults: [(&str, &dyn Fn() -> Result<()>); 6] = [
            ("a restart of the holder's csvfs", &|| kill_csvfs(&lab, "n1")),
            ("a walk by another node", &|| {
                lab.sh("n2", &format!("du {MOUNT} >/dev/null 2>&1 || :")).map(drop)
            }),
            ("redirection", &|| lab.redirect("n1", true)),
            ("its end", &|| lab.redirect("n1", false)),
            ("the coordinator's power cut", &|| lab.lab("crash", &["n2"]).map(drop)),
            ("its return", &|| restart(&lab, &["n2"])),
        ];
        for (what, fault) in faults {
            fault().and_then(|()| workers.iter_mut().try_for_each(Worker::goes_on)).context(what)?;
        }
        workers.into_iter().zip(["n3", "n2"]).try_for_each(|(worker, node)| worker.check(node, false))?;
    }
    lab.finish()
}

#[test]
fn programs_notice_no_fault_of_others_on_xfs() -> Result<()> {
    programs_notice_no_fault_of_others("xfs")
}

#[test]
fn programs_notice_no_fault_of_others_on_ext4() -> Result<()> {
    programs_notice_no_fault_of_others("ext4")
}

#[test]
fn the_changes_of_a_dead_node_are_replayed() -> Result<()> {
    let (lab, mut rng) = (lab("replayed", "xfs")?, Rng::new(rng::seed("trees")));
    let mut has_replayed = false;
    // A node may die just when its log is empty.
    for round in 0..rounds()? + 3 {
        for dead in [&["n1"][..], &["n1", "n2"]] {
            let worker = Worker::start(&lab, "n1", &mut rng)?;
            std::thread::scope(|scope| {
                let cuts = Vec::from_iter(dead.iter().map(|node| scope.spawn(|| lab.lab("crash", &[node]))));
                cuts.into_iter().try_for_each(|cut| cut.join().expect("no panic").map(drop))
            })?;
            restart(&lab, dead)?;
            worker.check("n3", true).with_context(|| format!("after the death of {dead:?}"))?;
            for node in lab.nodes() {
                let events = lab.ctl(node, &["events", "--local"])?;
                has_replayed |= events
                    .lines()
                    .any(|line| line.contains("changes-replayed") && !line.contains(" 0 changes"));
            }
        }
        if has_replayed && round + 1 >= rounds()? {
            break;
        }
    }
    ensure!(has_replayed, "no change was ever replayed");
    lab.finish()
}
