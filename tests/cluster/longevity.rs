//! A cluster in service: administration interleaved with faults. See `csv_tests::longevity`.
//!
//! The short runs follow a script, so that each has its most telling faults; `make test-soak` runs random operations.

use csv_tests::longevity::{Plan, run};

#[test]
fn two_nodes_and_a_witness() -> anyhow::Result<()> {
    let script =
        ["crash-witness-holder", "power-on", "edit-memory", "save-vm", "start-vm", "grow", "crash-all"];
    run(&Plan::scripted(2, "two", "xfs", &script)?)
}

#[test]
fn three_nodes() -> anyhow::Result<()> {
    let script =
        ["edit-disk", "drain", "migrate-quick", "hold-write-and-renew", "crash-coordinator", "power-on"];
    run(&Plan::scripted(3, "three", "ext4", &script)?)
}

#[test]
fn four_nodes() -> anyhow::Result<()> {
    let script = [
        "snapshot-vm",
        "remove-node",
        "migrate-live",
        "clone-disk",
        "add-node",
        "lose-path",
        "crash-coordinator",
        "restore-vm",
        "start-vm",
        "delete-copy",
    ];
    run(&Plan::scripted(4, "four", "xfs", &script)?)
}

#[test]
fn outages() -> anyhow::Result<()> {
    let script = [
        "snapshot-vm",
        "stall-array",
        "move-disk",
        "network-outage",
        "migrate-live",
        "fail-array",
        "short-partition",
    ];
    run(&Plan::scripted(6, "three", "xfs", &script)?)
}

/// Only one VM is left after the second step, so each operation meets the state that the one before it has created.
#[test]
fn daily_operations() -> anyhow::Result<()> {
    let script = [
        &["add-shared-disk", "remove-vm", "eject-cd", "add-disk", "insert-cd", "limit-disk", "set-vm"][..],
        &["snapshot-vm", "move-disk", "resize-disk", "migrate-live", "eject-cd", "change-paused-vm"],
        &["save-vm", "move-disk", "resize-disk", "start-vm", "remove-disk", "edit-disk", "move-disk"],
        &["resize-disk"],
        &["restore-vm", "move-disk", "shrink-disk", "start-vm", "move-disk-onto-file", "move-disk-in-place"],
        &["rolling-update"],
    ];
    run(&Plan::scripted(5, "three", "xfs", &script.concat())?)
}

#[test]
#[ignore = "runs for an hour: make test-soak"]
fn soak() -> anyhow::Result<()> {
    run(&Plan::from_environment()?)
}
