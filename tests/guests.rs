//! A cluster of three virtual machines with a real kernel SCSI disk between them (`make test-vm`): what the reservations
//! do on it, and what the product does when a node loses power, freezes and wakes up, loses its path to the LUN or its
//! network, and when the storage restarts. Failover times are printed, of emulated machines; speed is measured by `make bench-guests` only.
//!
//! Where QEMU or a kernel cannot be had, the suite says so and ends well.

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

fn with_rig(
    test: &str,
    kernel: Kernel,
    run: impl FnOnce(&Rig) -> anyhow::Result<()>,
) -> anyhow::Result<Option<Box<Rig>>> {
    with_rig_from(test, || Rig::start(kernel), run)
}

fn with_rig_from(
    test: &str,
    start: impl FnOnce() -> anyhow::Result<Start>,
    run: impl FnOnce(&Rig) -> anyhow::Result<()>,
) -> anyhow::Result<Option<Box<Rig>>> {
    let started = std::time::Instant::now();
    let rig = match start()? {
        Start::Up(rig) => rig,
        Start::Skipped(why) => {
            println!("{test}: SKIPPED: {why}");
            return Ok(None);
        }
    };
    println!("{test}: four guests up in {:.1} s", started.elapsed().as_secs_f64());
    let result = run(&rig);
    if result.is_err() {
        rig.print_logs();
    }
    result.map(|()| Some(rig))
}

#[test]
fn reservations_on_a_kernel_disk() -> anyhow::Result<()> {
    let rig = with_rig("reservations", Kernel::Own, reservations::run)?;
    rig.map_or(Ok(()), |rig| rig.finish(None))
}

#[test]
fn reservations_persist_after_a_node_unregisters() -> anyhow::Result<()> {
    let rig = with_rig("unregistering", Kernel::Own, reservations::persist_after_unregistering)?;
    rig.map_or(Ok(()), |rig| rig.finish(None))
}

#[test]
fn reservations_persist_after_multipathd_registers_a_path() -> anyhow::Result<()> {
    let rig = with_rig_from("multipathd", Rig::start_with_two_paths, reservations::persist_after_path_flap)?;
    rig.map_or(Ok(()), |rig| rig.finish(None))
}

#[test]
fn a_cluster_survives_its_faults() -> anyhow::Result<()> {
    let rig = with_rig("cluster", Kernel::Own, faults::run)?;
    rig.map_or(Ok(()), |rig| rig.finish(Some("xfs")))
}

#[test]
fn a_cluster_survives_its_faults_where_the_kernel_guards_mounted_disks() -> anyhow::Result<()> {
    let rig = with_rig("guarded cluster", Kernel::Guarded, faults::run)?;
    rig.map_or(Ok(()), |rig| rig.finish(Some("xfs")))
}

#[test]
fn attached_disks_survive_their_faults() -> anyhow::Result<()> {
    let rig =
        with_rig("disks", Kernel::Guarded, |rig| disks::run(rig).inspect_err(|_| faults::print_events(rig)))?;
    rig.map_or(Ok(()), |rig| rig.finish(Some("xfs")))
}

#[test]
fn attached_disks_follow_changes_of_their_images() -> anyhow::Result<()> {
    let run = |rig: &Rig| disks::run_image_changes(rig).inspect_err(|_| faults::print_events(rig));
    with_rig("disk images", Kernel::Guarded, run)?.map_or(Ok(()), |rig| rig.finish(Some("xfs")))
}

#[test]
#[ignore = "a benchmark: make bench-guests"]
fn speed() -> anyhow::Result<()> {
    with_rig("speed", Kernel::Own, speed::run)?.map_or(Ok(()), |rig| rig.finish(None))
}
