//! Three nodes commit to one SQLite or LMDB database while the volume moves. No commit may be lost.

use anyhow::{Context as _, Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use std::process::Command;
use std::time::Duration;

/// The distribution's own, which finds its package of LMDB.
const PYTHON: &str = "/usr/bin/python3";
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const JOURNAL_MODES: [&str; 6] = ["delete", "truncate", "persist", "memory", "wal", "off"];
const MMAP_BYTES: [u64; 2] = [0, 128 << 20];
const DEADLINE: Duration = Duration::from_secs(600);

fn call(lab: &Lab, node: &str, action: &str, case: &str, argument: &str) -> Result<String> {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/databases.py");
    let script = format!("cd {MOUNT}/{case} && exec {PYTHON} -B {program} {action} {case} {argument}");
    lab.exec(node, &["sh", "-c", &script], DEADLINE)?.ok(&format!("{action} on {node}"))
}

fn move_volume(lab: &Lab) -> Result<()> {
    for _ in 0..if csv_tests::full() { 10 } else { 1 } {
        lab.move_volume(if lab.owner("n3")? == "n1" { "n2" } else { "n1" })?;
    }
    Ok(())
}

/// Returns the number of commits.
fn run_case(lab: &Lab, case: &str) -> Result<String> {
    lab.sh("n1", &format!("mkdir {MOUNT}/{case}"))?;
    call(lab, "n1", "create", case, "")?;
    std::thread::scope(|scope| {
        let writers = NODES.map(|node| scope.spawn(move || call(lab, node, "write", case, node)));
        let has_begun = || {
            let are_ready =
                lab.sh("n1", &format!("cd {MOUNT}/{case}; ls ready.n1 ready.n2 ready.n3")).is_ok();
            Ok((are_ready || writers.iter().any(|writer| writer.is_finished())).then_some(()))
        };
        let moved =
            wait::until("each node's first commit", DEADLINE, has_begun).and_then(|()| move_volume(lab));
        lab.sh("n1", &format!("touch {MOUNT}/{case}/stop"))?;
        writers.into_iter().try_for_each(|writer| writer.join().expect("no panic").map(drop)).and(moved)
    })?;
    call(lab, "n2", "check", case, "")
}

fn run(suite: &str, cases: &[String]) -> Result<()> {
    let lab = Lab::up_with(suite, &["--size", "512M"])?;
    let mut failures = Vec::new();
    for case in cases {
        match run_case(&lab, case).with_context(|| case.clone()) {
            Ok(commits) => println!("{case}: all {} commits are there", commits.trim()),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    lab.finish()
}

#[test]
fn sqlite_loses_no_commit_in_any_journal_mode() -> Result<()> {
    let cases = JOURNAL_MODES.map(|mode| MMAP_BYTES.map(|bytes| format!("sqlite-{mode}-{bytes}")));
    run("sqlite", cases.as_flattened())
}

#[test]
fn lmdb_under_a_lock_loses_no_commit() -> Result<()> {
    if !Command::new(PYTHON).args(["-c", "import lmdb"]).output().is_ok_and(|output| output.status.success())
    {
        csv_test_support::because("python3-lmdb is not installed");
    }
    run("lmdb", &["lmdb-write", "lmdb-writemap"].map(str::to_owned))
}
