//! Restores, retention and tasks never destroy what the user did not name. The shell functions are in `backups/copies.sh`.

use super::backups::{sh, up};
use anyhow::{Context as _, Result};
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::membership::start_csvd;
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume};
use csv_tests::wait;
use std::time::Duration;

fn run(lab: &Lab, parts: &[&str]) -> Result<()> {
    let script = lab.dir().join("copies.sh");
    std::fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/backups/copies.sh"), &script)?;
    parts.iter().try_for_each(|part| {
        sh(lab, "n1", &format!(". {}; {part}", script.display())).map(drop).context(part.to_string())
    })
}

fn one_node(suite: &str) -> Result<Lab> {
    let lab = up(Setup::new(suite, &[&["--nodes", "1", "--size", "512M"], &SECOND_LUN[..]].concat()))?;
    add_second_volume(&lab).map(|()| lab)
}

#[test]
fn a_restore_is_exact_exclusive_and_can_be_undone() -> Result<()> {
    let lab = one_node("restores")?;
    run(
        &lab,
        &[
            "a_directory_is_restored_exactly",
            "a_vm_restore_can_be_undone",
            "a_backup_is_claimed_by_its_restore",
        ],
    )?;
    lab.finish()
}

#[test]
fn a_copy_has_an_owner_and_stays_private() -> Result<()> {
    let lab = one_node("owners")?;
    run(
        &lab,
        &[
            "only_its_owner_prunes_a_backup",
            "copies_keep_their_protection",
            "a_program_keeps_its_capabilities",
            "a_stream_needs_its_real_base",
            "a_copy_is_of_one_instant",
            "a_disk_with_data_elsewhere_is_refused",
        ],
    )?;
    lab.finish()
}

#[test]
#[ignore = "takes three minutes: make test-backups"]
fn a_fleet_keeps_its_size_until_it_is_purged() -> Result<()> {
    let lab = one_node("families")?;
    run(
        &lab,
        &["two_families_are_deployed", "moves_and_restores_keep_blocks_shared", "removed_vms_leave_nothing"],
    )?;
    lab.finish()
}

/// The last part follows the manual's procedure for a LUN that is lost for good.
#[test]
fn a_full_or_lost_volume_is_no_trap() -> Result<()> {
    let lab = one_node("traps")?;
    run(&lab, &["a_full_volume_can_be_left", "a_backing_file_is_remembered", "a_lost_volume_is_replaced"])?;
    lab.finish()
}

#[test]
fn a_node_stops_during_a_backup_that_hangs() -> Result<()> {
    let lab = up(Setup::new("stops", &["--size", "512M"]))?;
    run(&lab, &["a_hanging_backup_does_not_keep_its_node"])?;
    wait::until("another node to undo the backup", Duration::from_secs(90), || {
        sh(&lab, "n2", "csvctl api GET /v1/tasks | jq -e 'all(.state != \"running\")' && test -z \"$(ls $V/.snapshots)\"").map(Some)
    })?;
    start_csvd(&lab, "n1")?;
    sh(&lab, "n1", "csvctl volume wait; back_up web")?;
    lab.finish()
}

#[test]
fn a_stalled_volume_delays_nothing_on_the_others() -> Result<()> {
    let lab = one_node("stalls")?;
    run(&lab, &["a_stalled_volume_blocks_no_other"])?;
    lab.finish()
}
