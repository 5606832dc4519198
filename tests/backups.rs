//! Backups, schedules for all VMs, and the second site. The shell functions are in `backups/scenarios.sh`.

use super::snapshot_guest::{DEADLINE, add_database, last_report, transactions};
use anyhow::{Context as _, Result, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{kill_csvd, start_csvd, wait_state};
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume};
use csv_tests::wait;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const BACKUPS: usize = 30;

pub(crate) fn up(setup: Setup) -> Result<Lab> {
    let lab = Lab::start(setup.env("CSV_RHS_TEST_TYPES", "1", "the test holds an operation at a step"))?;
    std::fs::copy(
        concat!(env!("CARGO_MANIFEST_DIR"), "/backups/scenarios.sh"),
        lab.dir().join("scenarios.sh"),
    )?;
    Ok(lab)
}

pub(crate) fn sh(lab: &Lab, node: &str, commands: &str) -> Result<String> {
    let script = format!("LAB={0}; . {0}/scenarios.sh; set -x; {commands}", lab.dir().display());
    lab.sh(node, &format!("exec bash -ec '{}'", script.replace('\'', r"'\''")))
}

/// Kills the csvd of n1 when `command` has done the work of a step, and waits until all tasks have ended.
fn crash_at(lab: &Lab, point: &str, command: &str) -> Result<()> {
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

/// Writes an `ssh` into `dir` that reaches each lab under the host name `site1` or `site2`. sshd runs there behind a Unix socket, so
/// no port is opened.
fn connect(dir: &Path, labs: [&Lab; 2]) -> Result<()> {
    let at = dir.display();
    let programs = labs[0].csvctl().parent().context("csvctl has no directory")?.display();
    let server = format!(
        "HostKey {at}/key\nAuthorizedKeysFile {at}/key.pub\nStrictModes no\nUsePAM yes\nSetEnv PATH={programs}:/usr/bin:/bin\n"
    );
    let host = |number| format!("Host site{number}\nProxyCommand socat - UNIX-CONNECT:{at}/site{number}\n");
    let client = format!(
        "IdentityFile {at}/key\nUserKnownHostsFile {at}/known\nStrictHostKeyChecking accept-new\nLogLevel error\n"
    );
    std::fs::write(dir.join("sshd_config"), server)?;
    std::fs::write(dir.join("config"), client + &String::from_iter([1, 2].map(host)))?;
    std::fs::write(dir.join("ssh"), format!("#!/bin/sh\nexec /usr/bin/ssh -F {at}/config \"$@\"\n"))?;
    std::fs::set_permissions(dir.join("ssh"), PermissionsExt::from_mode(0o755))?;
    labs[0].sh("n1", &format!("ssh-keygen -q -t ed25519 -N '' -f {at}/key"))?;
    for (number, lab) in (1..).zip(labs) {
        let (socket, sshd) = (format!("{at}/site{number}"), format!("/usr/sbin/sshd -i -f {at}/sshd_config"));
        let listen =
            format!("setsid -f socat UNIX-LISTEN:{socket},fork EXEC:'{sshd}' </dev/null >/dev/null 2>&1");
        lab.sh("n1", &format!("mkdir -p /run/sshd; {listen}; until test -S {socket}; do sleep 0.1; done"))?;
    }
    Ok(())
}

/// Also returns the directory of the `ssh` that connects them.
fn two_sites(replica_volume: &str) -> Result<(tempfile::TempDir, Lab, Lab)> {
    ["sshd", "socat"].into_iter().for_each(csv_test_support::unless_installed);
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH")?);
    let site = |name, volume| {
        up(Setup::new(name, &["--nodes", "1", "--size", "1G", "--volume", volume])
            .without_quarantine("csvd is killed")
            .env("PATH", &path, "ssh needs its configuration"))
    };
    let (one, two) = (site("first", "Volume1")?, site("second", replica_volume)?);
    connect(dir.path(), [&one, &two])?;
    Ok((dir, one, two))
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_failover_starts_what_ran_and_in_its_order() -> Result<()> {
    let (dir, one, two) = two_sites("Replica")?;
    let run = |lab: &Lab, commands: &str| {
        sh(lab, "n1", &format!("PATH={}:$PATH; {commands}", dir.path().display()))
    };
    run(&one, "a_fleet_is_replicated")?;
    run(&two, "within 90 is_planned 'template:create db:start app:start retired:start late:no-replica'")?;
    run(&one, "csvctl vm stop retired --kill; csvctl vm remove retired --disks")?;
    run(&two, "within 30 is_planned 'template:create db:start app:start retired:removed late:no-replica'")?;
    one.finish()?;
    run(&two, "the_fleet_fails_over")?;
    two.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_site_fails_over_and_back() -> Result<()> {
    let (dir, one, two) = two_sites("Volume1")?;
    let run = |lab: &Lab, commands: &str| {
        sh(lab, "n1", &format!("PATH={}:$PATH; {commands}", dir.path().display()))
    };
    let state = "md5sum <$V/web.img; hardware";
    let guest =
        run(&one, &format!("put $V/web.img 1 512; add web $V/web.img --set nic=user --start >&2; {state}"))?;
    run(
        &one,
        "csvctl snapshot schedule set dr --all-vms --every 10s --keep 2 --replicate-to site2:Volume1 --verify-every 1h; within 60 has_replica",
    )?;
    run(
        &two,
        "csvctl site failover --volume Volume1 --test; equal $(csvctl api GET /v1/vms/web-test/nics | jq length) 0; csvctl vm stop web-test; csvctl vm remove web-test --disks",
    )?;

    // The first site is not lost, but comes back with its schedule.
    crash_at(&two, "recover-vm.start", "csvctl site failover --volume Volume1")?;
    ensure!(
        run(&two, &format!("within 60 csvctl vm control web status >&2; {state}"))? == guest,
        "the second site runs another guest"
    );
    run(&one, "within 60 is_stale; csvctl vm stop web")?;
    run(
        &two,
        "csvctl vm stop web; refused 'belongs to this cluster' site failover --volume Volume1; put $V/web.img 9",
    )?;
    let changed = run(&two, "md5sum <$V/web.img")?;

    run(
        &two,
        "csvctl vm snapshot web back; csvctl snapshot replicate web@back --to site1:Volume1; csvctl snapshot verify web@back --to site1:Volume1",
    )?;
    run(
        &one,
        "equal $(csvctl --json snapshot list | jq '.[] | select(.name == \"web@back\").own_bytes < 2097152') true",
    )?;
    let back = run(&one, &format!("csvctl site failover --volume Volume1 >&2; {state}"))?;
    ensure!(
        back.starts_with(changed.trim()) && back.lines().skip(1).eq(guest.lines().skip(1)),
        "{back} instead of {changed} and {guest}"
    );
    run(
        &one,
        "is_current() { ! is_stale && csvctl --json snapshot schedule list | jq -en 'input[0].replication_error == null'; }; within 90 is_current",
    )?;

    run(&one, "mkdir $B")?;
    crash_at(
        &one,
        "back-up-vm.verify",
        "csvctl snapshot schedule set day --vm web --every 1d --keep 1 --backup-to $B --verify-every 1d",
    )?;
    run(&one, "csvctl backup verify $B; equal $(listed web length) 1")?;
    two.finish().and(one.finish())
}
