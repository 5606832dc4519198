//! What plain programs rely on: shared mappings, sendfile, appends, and files and times that survive a power cut.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn lab(name: &str) -> Result<Lab> {
    Lab::up_with(name, &["--size", "512M", "--all-paths", "--coordinator", "n2"])
}

fn sh(lab: &Lab, node: &str, script: &str) -> Result<String> {
    Ok(lab.sh(node, &format!("set -e; cd {MOUNT}; {script}"))?.trim().to_owned())
}

/// Runs a function of `ordinary_files.py`.
fn call(lab: &Lab, node: &str, words: &str) -> Result<String> {
    sh(lab, node, &format!("python3 -B {}/ordinary_files.py {words}", env!("CARGO_MANIFEST_DIR")))
}

/// Runs a function on all nodes until `meanwhile` has ended, and returns the sum of their results.
fn on_all_nodes(lab: &Lab, function: &str, meanwhile: impl FnOnce() -> Result<()>) -> Result<u64> {
    sh(lab, "n1", "rm -f stop ready.*")?;
    std::thread::scope(|scope| {
        let runs = NODES.map(|node| scope.spawn(move || call(lab, node, &format!("{function} {node}"))));
        let is_ready = || Ok(sh(lab, "n1", "ls ready.n1 ready.n2 ready.n3").ok());
        let result = wait::until("all nodes to begin", DEADLINE, is_ready).and_then(|_| meanwhile());
        sh(lab, "n1", "touch stop")?;
        let counts = runs.map(|run| Ok(run.join().expect("no panic")?.parse::<u64>()?));
        counts.into_iter().sum::<Result<u64>>().and_then(|sum| result.map(|()| sum))
    })
}

fn cut_power(lab: &Lab, node: &str) -> Result<()> {
    lab.lab("crash", &[node])?;
    wait::until("the failover", DEADLINE, || Ok(sh(lab, "n3", "touch alive").ok())).map(drop)
}

#[test]
fn shared_mappings_lose_nothing_through_moves() -> Result<()> {
    let lab = lab("mapped")?;
    call(&lab, "n1", "prepare")?;
    for (work, result) in [("increment", "counter"), ("insert", "rows")] {
        let done =
            on_all_nodes(&lab, work, || ["n3", "n2"].into_iter().try_for_each(|node| lab.move_volume(node)))?;
        let found = call(&lab, "n2", result)?;
        ensure!(found == done.to_string(), "{work}: {found} of {done} are left");
    }
    lab.finish()
}

#[test]
fn the_largest_atomic_appends_stay_whole() -> Result<()> {
    let lab = lab("appends")?;
    let appended = on_all_nodes(&lab, "append", || Ok(()))?;
    let whole = call(&lab, "n1", "whole_records")?;
    ensure!(whole == appended.to_string(), "{whole} of {appended} records are whole");
    lab.finish()
}

#[test]
fn sendfile_follows_small_and_direct_writes_of_another_node() -> Result<()> {
    let lab = lab("sendfile")?;
    sh(&lab, "n3", "echo 0 >page; truncate -s 1M page")?;
    std::thread::scope(|scope| {
        let server = scope.spawn(|| call(&lab, "n1", "send_versions 4"));
        for version in 1..4 {
            wait::until("sendfile to catch up", DEADLINE, || {
                Ok(sh(&lab, "n3", &format!("ls sent.{}", version - 1)).ok())
            })?;
            let how = if version == 1 { "" } else { "bs=1M iflag=fullblock oflag=direct" };
            let bytes = if version == 1 { "1" } else { "1M" };
            sh(
                &lab,
                "n3",
                &format!("yes {version} | head -c {bytes} | dd of=page conv=notrunc status=none {how}"),
            )?;
        }
        server.join().expect("no panic")
    })?;
    lab.finish()
}

#[test]
fn closed_files_and_their_times_survive_a_power_cut() -> Result<()> {
    let lab = lab("closed")?;
    sh(
        &lab,
        "n2",
        "for f in small large ledger; do yes old | head -c 1M >$f; done; touch -d 2001-01-01 ledger; sync * .",
    )?;
    let time = sh(
        &lab,
        "n1",
        "yes new | head -c 1M | dd of=ledger bs=1M iflag=fullblock conv=notrunc status=none; stat -c %y ledger",
    )?;
    let sums = "cksum small large renamed";
    let written = sh(
        &lab,
        "n2",
        &format!(
            "seq 5000 >small; seq 300000 | dd of=large bs=64k conv=notrunc status=none; seq 9 >tmp; mv tmp renamed; {sums}"
        ),
    )?;
    cut_power(&lab, "n2")?;
    ensure!(sh(&lab, "n3", sums)? == written, "closed files have lost data");
    let found = sh(&lab, "n3", "stat -c %y ledger")?;
    ensure!(found == time, "the time went from {time} to {found}");
    lab.finish()
}

#[test]
fn a_store_into_a_hole_of_a_full_volume_raises_a_signal() -> Result<()> {
    let lab = lab("maphole")?;
    sh(
        &lab,
        "n1",
        "truncate -s 8M sparse; for size in 64M 4M 256K 4K; do while fallocate -l $size $(mktemp -p . 2>&-) 2>&-; do :; done; done",
    )?;
    let script = format!("python3 -B {}/ordinary_files.py store || echo $?", env!("CARGO_MANIFEST_DIR"));
    let status = sh(&lab, "n1", &script)?;
    ensure!(status == (128 + libc::SIGBUS).to_string(), "the store ended with {status:?}");
    lab.finish()
}
