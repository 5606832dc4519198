//! Templates, a fleet's life, and the history of VMs. The shell functions are in `backups/fleet.sh`.

use super::backups::{sh, up};
use anyhow::{Context as _, Result};
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{kill_csvd, start_csvd, wait_state};
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume};
use std::time::Duration;

const SEEDS: u64 = 2;
const STEPS: &str = "60";

#[test]
fn templates_are_protected_and_deployed() -> Result<()> {
    let lab = up(Setup::new("templates", &[&["--size", "1G", "--all-paths"], &SECOND_LUN[..]].concat()))?;
    add_second_volume(&lab)?;
    sh(&lab, "n1", "a_vm_becomes_a_template")?;
    for node in ["n2", "n3"] {
        sh(&lab, node, "is_protected_template base").context(node)?;
    }
    sh(&lab, "n1", "deployed_vms_share_its_blocks")?;
    sh(&lab, "n1", "settings_and_protection_follow_a_vm")?;
    lab.finish()
}

#[test]
#[ignore = "takes five minutes: make test-backups"]
fn a_fleet_keeps_its_addresses_and_its_space_through_its_life() -> Result<()> {
    let lab = up(Setup::new("life", &[&["--nodes", "1", "--size", "1G"], &SECOND_LUN[..]].concat()))?;
    add_second_volume(&lab)?;
    let first = std::env::var("CSV_SEED").map_or(Ok(1), |seed| seed.parse::<u64>())?;
    for seed in (first..first + SEEDS).map(|seed| seed.to_string()) {
        let backups = lab.dir().join(format!("backups{seed}")).display().to_string();
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/fleet_life.py");
        lab.exec("n1", &["python3", "-B", program, &backups, &seed, STEPS], Duration::from_secs(1800))?
            .ok(&format!("seed {seed}"))?;
    }
    lab.finish()
}

#[test]
#[ignore = "takes three minutes: make test-backups"]
fn the_history_names_the_loaded_vm_and_the_time() -> Result<()> {
    let lab = up(Setup::new("history", &["--size", "1G", "--all-paths"])
        .without_quarantine("csvd is killed")
        .set("balance=off", "the test moves the guest"))?;
    sh(&lab, "n1", "ten_vms_run")?;
    let minute = sh(&lab, "n1", "one_vm_is_loaded")?;
    std::thread::sleep(Duration::from_secs(60));
    sh(&lab, "n1", &format!("things_happen_to_it {}", minute.trim()))?;
    for node in lab.nodes() {
        kill_csvd(&lab, node)?;
        start_csvd(&lab, node)?;
        wait_state(&lab, node, node, "Up")?;
    }
    println!("{}", sh(&lab, "n3", &format!("the_history_names_it {}", minute.trim()))?);
    lab.finish()
}
