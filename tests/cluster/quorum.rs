//! Quorum with default settings: whatever has a majority keeps running, and what has none says who is missing.

use anyhow::{Context as _, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::membership::{wait_state, wait_votes};
use csv_tests::wait;
use serde_json::Value;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);

fn quorum(lab: &Lab, node: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&lab.ctl(node, &["--json", "quorum", "show"])?)?)
}

/// Waits until `node` can write a file on the volume.
fn wait_writable(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let script = format!("timeout -s KILL 10 sh -c 'echo {node} > {MOUNT}/{node} && sync {MOUNT}/{node}'");
    wait::until(&format!("{node} to write to the volume"), DEADLINE, || lab.sh(node, &script).map(Some))
        .map(drop)
}

#[test]
fn the_survivor_keeps_its_applications_when_the_witness_holder_dies() -> anyhow::Result<()> {
    let lab = Lab::up_with("survivor", &["--nodes", "2", "--witness", "--all-paths", "--size", "512M"])?;
    wait_votes(&lab, "n1")?;
    let holder = quorum(&lab, "n1")?["witness_at"].as_str().context("the witness has no holder")?.to_owned();
    let survivor = if holder == "n1" { "n2" } else { "n1" };
    lab.ctl(survivor, &["group", "add", "app"])?;
    let add = ["resource", "add", "app", "--group=app", "--type=GenericApplication"];
    let possible = format!("--possible={survivor}");
    let properties = ["--set=command=/bin/sleep 4711", "--set=env=DSN=made-up-password", &possible];
    lab.ctl(survivor, &[&add[..], &properties].concat())?;
    lab.ctl(survivor, &["group", "online", "app"])?;
    let pid = || lab.sh(survivor, "pgrep -x sleep -a | grep 4711");
    let before = wait::until("the application to run", DEADLINE, || pid().map(Some))?;
    let dump = lab.ctl(survivor, &["db", "dump"])?;
    ensure!(
        !dump.contains("made-up-password") && !dump.contains("sleep 4711"),
        "the dump shows too much:\n{dump}"
    );
    let self_fences = || anyhow::Ok(lab.ctl(survivor, &["events", "--local"])?.matches("cut-off").count());
    let self_fences_before = self_fences()?;

    lab.lab("crash", &[&holder])?;
    wait_state(&lab, survivor, &holder, "Down")?;
    wait_writable(&lab, survivor)?;
    ensure!(self_fences()? == self_fences_before, "{survivor} fenced itself");
    ensure!(pid()? == before, "the application was restarted");
    lab.lab("restart", &[&holder])?;
    lab.finish()
}

#[test]
fn any_two_of_three_nodes_have_quorum() -> anyhow::Result<()> {
    let lab = Lab::up_with("twoof3", &["--all-paths", "--size", "512M"])?;
    wait_votes(&lab, "n1")?;
    // Neither a graceful stop nor a crash takes a vote away.
    for (verb, first, second, third) in [("stop", "n2", "n1", "n3"), ("crash", "n3", "n2", "n1")] {
        lab.lab(verb, &[first])?;
        wait_state(&lab, third, first, "Down")?;
        wait_writable(&lab, third)?;
        lab.lab("crash", &[second])?;
        wait::until("the status to name the missing nodes", DEADLINE, || {
            let shown = lab.ctl(third, &["quorum", "show"])?;
            ensure!(shown.contains(&format!("Quorum needs 1 of {second}, {first}")), "{shown}");
            Ok(Some(()))
        })?;
        lab.lab("restart", &[first, "--wait-s", "0"])?;
        wait_state(&lab, third, first, "Up")?;
        wait_writable(&lab, third)?;
        lab.lab("restart", &[second])?;
        wait_state(&lab, third, second, "Up")?;
    }
    lab.finish()
}

#[test]
fn a_node_without_quorum_stops_without_a_handover() -> anyhow::Result<()> {
    let lab = Lab::up_with("alone", &["--all-paths", "--size", "512M"])?;
    wait_votes(&lab, "n1")?;
    lab.lab("partition", &["n2"])?;
    // Its own database still lists the other two as up.
    lab.lab("stop", &["n2"])?;
    let log = std::fs::read_to_string(lab.dir().join("n2/log/csvd.log"))?;
    ensure!(log.contains("stopping without a handover"), "{log}");
    wait_writable(&lab, "n1")?;
    lab.finish()
}

#[test]
fn a_former_sole_voter_does_not_stop_a_forced_cluster() -> anyhow::Result<()> {
    let lab = Lab::up_with("former", &["--nodes", "2", "--all-paths", "--size", "512M"])?;
    ensure!(quorum(&lab, "n2")?["voters"] == serde_json::json!(["n1"]), "n1 is not the only voter");
    // n1 commits entries that n2 never gets.
    lab.lab("crash", &["n2"])?;
    wait_state(&lab, "n1", "n2", "Down")?;
    lab.lab("crash", &["n1"])?;
    lab.lab("restart", &["n2", "--wait-s", "0"])?;
    let force = ["cluster", "start", "--force", "--yes-i-know", lab.name()];
    wait::until("the forced start", DEADLINE, || lab.ctl("n2", &force).map(Some))?;
    wait::until("n2 to lead", DEADLINE, || {
        Ok((quorum(&lab, "n2")?["voters"] == serde_json::json!(["n2"])).then_some(()))
    })?;

    lab.lab("restart", &["n1", "--wait-s", "0"])?;
    wait::until("n1 to stand aside", DEADLINE, || {
        Ok(lab.ctl("n1", &["cluster", "status"])?.contains("cluster rejoin").then_some(()))
    })?;
    wait_writable(&lab, "n2")?;
    let token = lab.ctl("n2", &["cluster", "token"])?;
    lab.ctl("n1", &["cluster", "rejoin", token.trim()])?;
    wait_state(&lab, "n2", "n1", "Up")?;
    wait_writable(&lab, "n1")?;
    lab.finish()
}
