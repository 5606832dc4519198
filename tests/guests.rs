//! A cluster of three virtual machines with a real kernel SCSI disk between them (`make test-vm`): what the reservations
//! do on it, and what the product does when a node loses power, freezes and wakes up, loses its path to the LUN or its
//! network, and when the storage restarts. Failover times are printed, of emulated machines; speed is measured by `make bench-guests` only.
//!
//! A test that cannot run is reported as skipped and fails, so that it is never counted as passed.

#[path = "guests/cluster.rs"]
mod cluster;
#[path = "guests/disks.rs"]
mod disks;
#[path = "guests/faults.rs"]
mod faults;
#[path = "guests/load.rs"]
mod load;
#[path = "guests/reservations.rs"]
mod reservations;
#[path = "guests/speed.rs"]
mod speed;

use csv_tests::guest::{Kernel, Rig, Start};

/// Runs a test and reports its result and time. If `fs` names a file system, the LUN is checked afterwards.
fn with_rig(
    test: &str,
    start: impl FnOnce() -> anyhow::Result<Start>,
    fs: Option<&str>,
    run: impl FnOnce(&Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let started = std::time::Instant::now();
    let report = |outcome: &str| println!("{test}: {outcome} after {:.0} s", started.elapsed().as_secs_f64());
    let rig = match start().inspect_err(|_| report("FAILED"))? {
        Start::Up(rig) => rig,
        Start::Skipped(why) => {
            report("SKIPPED");
            csv_test_support::because(why);
        }
    };
    report("four guests up");
    let result = run(&rig).inspect_err(|_| rig.print_logs()).and_then(|()| rig.finish(fs));
    report(if result.is_ok() { "passed" } else { "FAILED" });
    result
}

#[test]
fn reservations_on_a_kernel_disk() -> anyhow::Result<()> {
    with_rig("reservations", || Rig::start(Kernel::Own), None, reservations::run)
}

#[test]
fn reservations_persist_after_a_node_unregisters() -> anyhow::Result<()> {
    with_rig("unregistering", || Rig::start(Kernel::Own), None, reservations::persist_after_unregistering)
}

#[test]
fn reservations_persist_after_multipathd_registers_a_path() -> anyhow::Result<()> {
    with_rig("multipathd", Rig::start_with_two_paths, None, reservations::persist_after_path_flap)
}

#[test]
fn a_cluster_survives_its_faults() -> anyhow::Result<()> {
    with_rig("cluster", || Rig::start(Kernel::Own), Some("xfs"), faults::run)
}

#[test]
fn a_cluster_survives_its_faults_where_the_kernel_guards_mounted_disks() -> anyhow::Result<()> {
    with_rig("guarded cluster", || Rig::start(Kernel::Guarded), Some("xfs"), faults::run)
}

#[test]
fn attached_disks_survive_their_faults() -> anyhow::Result<()> {
    with_rig(
        "disks",
        || Rig::start(Kernel::Guarded),
        Some("xfs"),
        |rig| disks::run(rig).inspect_err(|_| faults::print_events(rig)),
    )
}

#[test]
fn attached_disks_follow_changes_of_their_images() -> anyhow::Result<()> {
    with_rig(
        "disk images",
        || Rig::start(Kernel::Guarded),
        Some("xfs"),
        |rig| disks::run_image_changes(rig).inspect_err(|_| faults::print_events(rig)),
    )
}

#[test]
#[ignore = "a benchmark: make bench-guests"]
fn speed() -> anyhow::Result<()> {
    with_rig("speed", || Rig::start(Kernel::Own), None, speed::run)
}
