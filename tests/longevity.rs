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
#[ignore = "runs for an hour: make test-soak"]
fn soak() -> anyhow::Result<()> {
    run(&Plan::from_environment()?)
}
