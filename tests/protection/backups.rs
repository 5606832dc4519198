//! Backups, and schedules for all VMs. The shell functions are in `backups/scenarios.sh`.

use super::snapshot_guest::{DEADLINE, add_database, last_report, transactions};
use anyhow::{Context as _, Result, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{kill_csvd, start_csvd, wait_state};
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume};
use csv_tests::{slow_guest, wait};

const BACKUPS: usize = 30;
const SCENARIOS: [&str; 3] = [
    include_str!("../backups/scenarios.sh"),
    include_str!("../backups/sites.sh"),
    include_str!("../backups/fleet.sh"),
];

pub(crate) fn up(setup: Setup) -> Result<Lab> {
    let lab = Lab::start(setup.env("CSV_RHS_TEST_TYPES", "1", "the test holds an operation at a step"))?;
    std::fs::write(lab.dir().join("scenarios.sh"), SCENARIOS.concat())?;
    std::fs::write(lab.dir().join("guest"), slow_guest::image(lab.dir(), 0)?)?;
    Ok(lab)
}

/// What bash runs for `commands`, with the scenarios' functions.
pub(crate) fn script(lab: &Lab, commands: &str) -> String {
    format!("LAB={0}; . {0}/scenarios.sh; set -x; {commands}", lab.dir().display())
}

pub(crate) fn sh(lab: &Lab, node: &str, commands: &str) -> Result<String> {
    lab.sh(node, &format!("exec bash -ec '{}'", script(lab, commands).replace('\'', r"'\''")))
}

/// Kills the csvd of n1 when `command` has done the work of a step, and waits until all tasks have ended.
pub(crate) fn crash_at(lab: &Lab, point: &str, command: &str) -> Result<()> {
    sh(
        lab,
        "n1",
        &format!(
            "touch /run/csv/hold-{point}; {command} >/dev/null 2>&1 </dev/null & within 100 test -e /run/csv/held-{point}"
        ),
    )?;
    kill_csvd(lab, "n1")?;
    sh(lab, "n1", "rm /run/csv/hold-* /run/csv/held-*")?;
    start_csvd(lab, "n1")?;
    wait_state(lab, "n1", "n1", "Up")?;
    sh(lab, "n1", "within 100 is_idle; csvctl volume wait").map(drop)
}

#[test]
fn backups_and_replicas_hold_the_data() -> Result<()> {
    let lab = up(Setup::new("backups", &[&["--nodes", "1", "--size", "1G"], &SECOND_LUN[..]].concat()))?;
    add_second_volume(&lab)?;
    for part in [
        "backups_are_incremental_and_restore_exactly",
        "damage_is_found_and_never_built_on",
        "a_bad_target_changes_nothing",
        "a_copy_needs_consent_and_has_its_whole_chain",
        "one_schedule_protects_all_vms",
        "a_range_is_served",
    ] {
        sh(&lab, "n1", part).context(part)?;
    }
    lab.finish()
}

/// The event before backup `number`.
fn disturb(lab: &Lab, number: usize) -> Result<()> {
    let owner = Groups::of(lab, "n1").owner("db")?;
    match number % 6 {
        1 => lab
            .ctl("n1", &["vm", "move", "db", "--to", if owner == "n2" { "n3" } else { "n2" }, "--live"])
            .map(drop),
        2 => sh(lab, "n1", &format!("csvctl vm resize-disk db disk {}M", 64 + number)).map(drop),
        3 if number % 12 == 3 => sh(
            lab,
            "n1",
            "csvctl vm move-disk db disk --to $([ $(disk db) = $V/db.img ] && echo $W || echo $V)",
        )
        .map(drop),
        4 => crash_at(
            lab,
            &format!("back-up-vm.{}", ["open", "snapshot", "copy", "release", "copy"][number / 6]),
            "csvctl vm backup db --to $B",
        ),
        5 if owner != "n1" => {
            lab.lab("restart", &[&owner])?;
            wait_state(lab, "n1", &owner, "Up")?;
            sh(lab, "n1", "csvctl volume wait; within 100 csvctl vm control db ping-agent").map(drop)
        }
        _ => Ok(()),
    }
}

#[test]
#[ignore = "takes 15 minutes: make test-backups"]
fn every_backup_of_a_database_restores_on_a_new_cluster() -> Result<()> {
    let shape = [&["--size", "2G", "--all-paths"], &SECOND_LUN[..]].concat();
    let lab = up(Setup::new("database", &shape)
        .without_quarantine("nodes crash again and again")
        .set("balance=off", "the test moves the guest"))?;
    add_second_volume(&lab)?;
    sh(&lab, "n1", "mkdir $B")?;
    let (_guest, console) = add_database(&lab)?;
    let committed = || anyhow::Ok(last_report(&console, "committed ")?.parse::<u64>()?);
    let mut taken: Vec<(String, u64)> = Vec::new();
    for number in 0..BACKUPS {
        let last = committed().unwrap_or(0);
        let mut before = wait::until("20 more transactions", DEADLINE, || {
            Ok(Some(committed()?).filter(|now| *now >= last + 20))
        })?;
        let backup = format!("back_up db {}", if number % 2 == 0 { "--no-freeze" } else { "" });
        for is_disturbance in [true, false] {
            if is_disturbance {
                disturb(&lab, number).with_context(|| format!("before backup {number}"))?;
            } else {
                before = before.max(committed().unwrap_or(0));
                sh(&lab, "n1", &backup)?;
            }
            // An interrupted backup may have been completed.
            let listed = sh(&lab, "n1", "listed db '.[].name' 2>/dev/null || true")?;
            taken.extend(Vec::from_iter(
                listed.lines().skip(taken.len()).map(|name| (name.to_owned(), before)),
            ));
        }
    }
    println!(
        "{}",
        sh(
            &lab,
            "n1",
            "csvctl vm stop db --kill; csvctl backup list $B; equal $(ls $V/.snapshots $W/.snapshots | grep -c @) 1"
        )?
    );
    ensure!(taken.len() >= BACKUPS);
    let (new, from) = (up(Setup::new("new", &["--nodes", "1", "--size", "1G"]))?, lab.dir().join("backups"));
    for (name, before) in taken {
        sh(&new, "n1", &format!("csvctl vm restore db {name} --from {} --trust", from.display()))?;
        let found = transactions(&new, "db", &name).with_context(|| format!("backup {name}"))?;
        println!("{name}: {before} transactions were committed before it, and it holds {found}");
        ensure!(found >= before, "backup {name} has lost committed transactions");
    }
    new.finish().and(lab.finish())
}
