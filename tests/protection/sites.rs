//! Two clusters that are connected by SSH. The shell functions are in `backups/sites.sh`.

use super::backups::{crash_at, script, up};
use anyhow::{Context as _, Result, ensure};
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::slow_guest;
use csv_tests::vm_disks::{SECOND_LUN, add_second_volume};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

const FIRST: usize = 1;
const SECOND: usize = 2;
/// One step may move twenty VMs.
const STEP_DEADLINE: Duration = Duration::from_secs(600);

/// `ssh` reaches them as `site1` and `site2`. sshd runs behind a Unix socket, so no port is opened.
struct Sites {
    labs: [Lab; 2],
    /// Has that `ssh` and its configuration.
    dir: tempfile::TempDir,
}

impl Sites {
    fn up(replica_volume: &str) -> Result<Sites> {
        ["sshd", "socat"].into_iter().for_each(csv_test_support::unless_installed);
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let path = format!("{}:{}", dir.path().display(), std::env::var("PATH")?);
        let site = |name, volume| {
            let shape = [&["--nodes", "1", "--size", "1G", "--volume", volume], &SECOND_LUN[..]].concat();
            let lab = up(Setup::new(name, &shape).without_quarantine("csvd is killed").env(
                "PATH",
                &path,
                "ssh needs its configuration",
            ))?;
            let recorder = Path::new(env!("CARGO_MANIFEST_DIR")).join("backups/record_guest.s");
            std::fs::write(lab.dir().join("recorder"), slow_guest::assemble(&recorder, lab.dir())?)?;
            add_second_volume(&lab).map(|()| lab)
        };
        let sites = Sites { labs: [site("first", "Volume1")?, site("second", replica_volume)?], dir };
        sites.configure_ssh()?;
        [FIRST, SECOND].into_iter().try_for_each(|site| sites.listen(site))?;
        Ok(sites)
    }

    fn lab(&self, site: usize) -> &Lab {
        &self.labs[site - 1]
    }

    fn run(&self, site: usize, commands: &str) -> Result<String> {
        let script = script(self.lab(site), &format!("PATH={}:$PATH; {commands}", self.dir.path().display()));
        self.lab(site)
            .exec("n1", &["bash", "-ec", &script], STEP_DEADLINE)?
            .ok(&format!("site {site}: {commands}"))
    }

    fn configure_ssh(&self) -> Result<()> {
        let (dir, at) = (self.dir.path(), self.dir.path().display());
        let programs = self.lab(FIRST).csvctl().parent().context("csvctl has no directory")?.display();
        let server = format!(
            "HostKey {at}/key\nAuthorizedKeysFile {at}/key.pub\nStrictModes no\nUsePAM yes\nSetEnv HOME={at} PATH={programs}:/usr/bin:/bin\n"
        );
        let host =
            |number| format!("Host site{number}\nProxyCommand socat - UNIX-CONNECT:{at}/site{number}\n");
        let client = format!(
            "IdentityFile {at}/key\nUserKnownHostsFile {at}/known\nStrictHostKeyChecking accept-new\nLogLevel error\n"
        );
        std::fs::write(dir.join("sshd_config"), server)?;
        std::fs::write(dir.join("config"), client + &String::from_iter([FIRST, SECOND].map(host)))?;
        std::fs::write(dir.join("ssh"), format!("#!/bin/sh\nexec /usr/bin/ssh -F {at}/config \"$@\"\n"))?;
        std::fs::set_permissions(dir.join("ssh"), PermissionsExt::from_mode(0o755))?;
        self.run(FIRST, &format!("ssh-keygen -q -t ed25519 -N '' -f {at}/key")).map(drop)
    }

    fn socket(&self, site: usize) -> String {
        format!("{}/site{site}", self.dir.path().display())
    }

    fn listen(&self, site: usize) -> Result<()> {
        let socket = self.socket(site);
        let sshd = format!("/usr/sbin/sshd -i -f {}/sshd_config", self.dir.path().display());
        let listen =
            format!("setsid -f socat UNIX-LISTEN:{socket},fork EXEC:'{sshd}' </dev/null >/dev/null 2>&1");
        self.run(site, &format!("mkdir -p /run/sshd; rm -f {socket}; {listen}; within 20 test -S {socket}"))
            .map(drop)
    }

    fn run_all(&self, steps: &[(usize, &str)]) -> Result<()> {
        steps.iter().try_for_each(|(site, commands)| self.run(*site, commands).map(drop))
    }

    /// No new connection reaches `site` until [`Sites::listen`].
    fn cut(&self, site: usize) -> Result<()> {
        Ok(std::fs::remove_file(self.socket(site))?)
    }

    fn crash(&self, site: usize) -> Result<()> {
        self.lab(site).lab("crash", &["n1"]).map(drop)
    }

    fn restart(&self, site: usize) -> Result<()> {
        self.lab(site).lab("restart", &["n1"])?;
        self.run(site, "csvctl volume wait; ip link show prod || ip link add prod up type bridge")?;
        self.listen(site)
    }

    fn replicas_mib(&self) -> Result<u32> {
        Ok(self.run(SECOND, "used_mib $R")?.parse()?)
    }

    fn finish(self) -> Result<()> {
        let [one, two] = self.labs;
        two.finish().and(one.finish())
    }
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_failover_starts_what_ran_and_in_its_order() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let is_planned = |retired| {
        let plan = format!("template:create db:start app:start retired:{retired} late:no-replica");
        sites.run(SECOND, &format!("within 90 is_planned '{plan}'"))
    };
    sites.run(FIRST, "a_fleet_is_replicated")?;
    is_planned("start")?;
    sites.run(FIRST, "csvctl vm stop retired --kill; csvctl vm remove retired --disks")?;
    is_planned("removed")?;
    sites.crash(FIRST)?;
    sites.run(SECOND, "the_fleet_fails_over")?;
    sites.restart(FIRST)?;
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn the_replicas_of_a_removed_vm_expire_or_are_purged_at_the_second_site() -> Result<()> {
    let sites = Sites::up("Replica")?;
    sites.run_all(&[
        (
            FIRST,
            "for name in brief purged kept; do put $V/$name.img 0; add $name $V/$name.img; done
             csvctl snapshot schedule set often --vms brief --every 10s --keep 1 --replicate-to site2:Replica
             csvctl snapshot schedule set daily --vms purged,kept --every 1d --keep 2 --replicate-to site2:Replica
             for name in often daily; do csvctl snapshot schedule run $name; done
             for name in brief purged; do within 30 csvctl vm remove $name --disks; done",
        ),
        (SECOND, "within 60 says 'purged (removed)' vm top --sort space; says 'kept (replica)' vm top --sort space"),
        (FIRST, "csvctl vm purge purged; is_clean() { says 'No removed' vm removed; }; within 90 is_clean"),
        (SECOND, "equal \"$(snapshots | cut -d@ -f1 | uniq)\" kept"),
    ])?;
    sites.finish()
}

/// Checks each line of `all_counts`: no write is lost, and the guest has booted and shut down so often since.
fn check_counts(before: &str, after: &str, (boots, shutdowns): (u32, u32)) -> Result<()> {
    let numbers = |text: &str| text.split_whitespace().map(str::parse).collect::<Result<Vec<u32>, _>>();
    let (old, new) = (numbers(before)?, numbers(after)?);
    let is_right = |(old, new): (&[u32], &[u32])| {
        old[0] > 0 && new[0] >= old[0] && (new[1], new[2]) == (old[1] + boots, old[2] + shutdowns)
    };
    ensure!(
        old.len() == 3 * 18 && new.len() == old.len() && old.chunks(3).zip(new.chunks(3)).all(is_right),
        "{before}\n{after}"
    );
    Ok(())
}

#[test]
#[ignore = "takes four minutes, and needs sshd: make test-backups"]
fn twenty_vms_fail_over_and_back_with_one_command_each() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let counts = |site, boots: u32| {
        sites.run(
            site,
            &format!(
                "for name in $RUNNING; do within 60 has_booted $name {boots}; done; sleep 1; all_counts"
            ),
        )
    };
    sites.run(SECOND, "the_second_site_is_prepared")?;
    sites.run(FIRST, "twenty_vms_are_replicated")?;
    let (first_counts, first_data) = (counts(FIRST, 1)?, sites.run(FIRST, "write_records 70; checksums")?);
    sites.run(FIRST, "the_schedule_runs_again")?;
    sites.run(SECOND, "a_test_is_isolated_and_leaves_nothing")?;

    sites.crash(FIRST)?;
    println!("{}", sites.run(SECOND, "twenty_vms_fail_over")?);
    ensure!(sites.run(SECOND, "checksums")? == first_data, "the second site has other data");
    let (second_counts, second_data) = (counts(SECOND, 2)?, sites.run(SECOND, "write_records 3; checksums")?);
    check_counts(&first_counts, &second_counts, (1, 0))?;

    sites.restart(FIRST)?;
    sites.run(FIRST, "the_first_site_stands_down")?;
    check_counts(&first_counts, &sites.run(FIRST, "all_counts")?, (0, 0))?;

    println!("{}", sites.run(SECOND, "csvctl site failback --to site1")?);
    sites.run(FIRST, "twenty_vms_are_back")?;
    ensure!(sites.run(FIRST, "checksums")? == second_data, "the first site has other data");
    check_counts(&second_counts, &counts(FIRST, 3)?, (1, 1))?;
    sites.run(SECOND, "equal \"$(states)$(files -type f)\" $R/media/tools.iso")?;
    sites.run(FIRST, "the_schedule_runs_again")?;
    for site in [FIRST, SECOND] {
        sites.run(site, "within 60 has_no_move_left")?;
    }
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_site_that_gets_no_answer_waits_until_it_is_told_to_start() -> Result<()> {
    let sites = Sites::up("Replica")?;
    sites.run(
        FIRST,
        "for name in db web local; do add_guest $name --start; within 60 has_booted $name 1; done
         csvctl snapshot schedule set dr --vms db,web --every 1d --keep 2 --replicate-to site2:Replica
         csvctl snapshot schedule run dr; csvctl snapshot schedule remove dr",
    )?;
    sites.run(SECOND, "within 60 is_lossless 2")?;
    sites.crash(FIRST)?;
    sites.run(SECOND, "says 'are lost' site failover web")?;
    sites.cut(SECOND)?;
    sites.restart(FIRST)?;
    sites.run_all(&[
        (FIRST, "is_waiting_after_an_outage"),
        (FIRST, "csvctl site start; for name in db web; do within 60 has_booted $name 2; done"),
        (FIRST, "csvctl site set --start-unanswered on"),
    ])?;

    sites.crash(FIRST)?;
    sites.restart(FIRST)?;
    sites
        .run(FIRST, "for name in db web; do within 150 has_booted $name 3; done; alerted site-unanswered")?;
    sites.listen(SECOND)?;
    sites.run_all(&[
        (FIRST, "within 60 has_states 'off=1 running=2'; alerted vm-failed-over; within 30 fails alerted site-unanswered"),
        (FIRST, "refused 'has failed over' vm start web; csvctl site reclaim web"),
        (SECOND, "refused 'has been reclaimed' vm start web; within 30 has_states off=1; alerted vm-failed-over"),
        (FIRST, "csvctl vm start web"),
    ])?;
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_failback_keeps_what_a_vm_wrote_at_both_sites() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let socket = sites.socket(SECOND);
    sites.run(FIRST, "two_vms_are_replicated")?;
    let replicated = sites.run(FIRST, &format!("mv {socket} {socket}.cut; md5sum <$V/web/a/disk.img"))?;
    sites.run(SECOND, "csvctl site failover")?;
    let diverged = sites
        .run(FIRST, "csvctl vm stop web --kill >&2; put $V/web/a/disk.img 9; md5sum <$V/web/a/disk.img")?;
    sites.run(FIRST, &format!("mv {socket}.cut {socket}; within 60 alerted vm-failed-over"))?;
    let notes = sites.run(SECOND, "csvctl site failback --to site1 2>&1")?;
    ensure!(notes.contains("they are in web@undo-") && !notes.contains("idle@undo-"), "{notes}");
    ensure!(sites.run(FIRST, "md5sum <$V/web/a/disk.img")? == replicated);
    ensure!(sites.run(FIRST, "the_held_undo_snapshot_is_restored")? == diverged);
    sites.run(SECOND, "test ! -e /ClusterStorage/Replica/web")?;
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_vm_fails_over_and_back_step_by_step() -> Result<()> {
    let sites = Sites::up("Volume1")?;
    let state = "md5sum <$V/web.img; hardware";
    let guest = sites.run(
        FIRST,
        &format!("put $V/web.img 1 512; add web $V/web.img --set nic=user --start >&2; {state}"),
    )?;
    sites.run(
        FIRST,
        "csvctl snapshot schedule set dr --all-vms --every 10s --keep 2 --replicate-to site2:Volume1 --verify-every 1h; within 60 has_replica",
    )?;
    sites.run(
        SECOND,
        "csvctl site failover --volume Volume1 --test; equal $(csvctl api GET /v1/vms/web-test/nics | jq length) 0; csvctl vm stop web-test; csvctl vm remove web-test --disks",
    )?;

    // The first site is not lost, and continues its schedule.
    crash_at(sites.lab(SECOND), "recover-vm.start", "csvctl site failover --volume Volume1 --force")?;
    ensure!(
        sites.run(SECOND, &format!("within 60 csvctl vm control web status >&2; {state}"))? == guest,
        "the second site runs another guest"
    );
    sites.run(FIRST, "within 60 alerted vm-failed-over; within 30 has_states off=1")?;
    sites.run(
        SECOND,
        "csvctl vm stop web; says 'belongs to this cluster' site failover --volume Volume1; has_states off=1; put $V/web.img 9",
    )?;
    let changed = sites.run(SECOND, "md5sum <$V/web.img")?;

    sites.run(
        SECOND,
        "csvctl vm snapshot web back; csvctl snapshot replicate web@back --to site1:Volume1; csvctl snapshot verify web@back --to site1:Volume1",
    )?;
    sites.run(
        FIRST,
        "equal $(csvctl --json snapshot list | jq '.[] | select(.name == \"web@back\").own_bytes < 2097152') true",
    )?;
    let back = sites.run(FIRST, &format!("csvctl site failover web --volume Volume1 >&2; {state}"))?;
    ensure!(
        back.starts_with(changed.trim()) && back.lines().skip(1).eq(guest.lines().skip(1)),
        "{back} instead of {changed} and {guest}"
    );
    sites.run(FIRST, "within 90 is_replicated_since ${EPOCHSECONDS}999; ! alerted vm-failed-over")?;

    sites.run(FIRST, "mkdir $B")?;
    crash_at(
        sites.lab(FIRST),
        "back-up-vm.verify",
        "csvctl snapshot schedule set day --vm web --every 1d --keep 1 --backup-to $B --verify-every 1d",
    )?;
    sites.run(FIRST, "csvctl backup verify $B; equal $(listed web length) 1")?;
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn files_return_to_their_own_paths_and_a_failback_checks_first() -> Result<()> {
    let sites = Sites::up("Replica")?;
    sites.run(FIRST, "namesakes_are_replicated")?;
    let files = "files -type f";
    let before = sites.run(FIRST, files)?;
    sites
        .run(SECOND, "csvctl site failover --force; has_states running=3; a_missing_bridge_stops_nothing")?;
    // The second command waits for the first, whose task continues.
    let notes = sites.run(
        SECOND,
        "csvctl api POST /v1/site-failbacks '{\"to\": \"site1\"}' >&2; csvctl site failback --to site1 2>&1",
    )?;
    ensure!(!notes.contains("has failed"), "{notes}");
    ensure!(sites.run(FIRST, &format!("has_states running=3; {files}"))? == before, "files were renamed");
    sites.finish()
}

#[test]
#[ignore = "takes ten minutes, and needs sshd: make test-backups"]
fn twenty_writing_guests_move_there_and_back_twice() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let empty_mib = sites.replicas_mib()?;
    sites.run(FIRST, "twenty_writers_are_replicated")?;
    let replicas_mib = sites.replicas_mib()? - empty_mib;
    ensure!(
        replicas_mib < 2 * 32,
        "the replicas of a template of 32 MiB and its VMs take {replicas_mib} MiB"
    );
    let (files, data) =
        (sites.run(FIRST, "files")?, sites.run(FIRST, "twenty_writers_are_here 0 >&2; writers_data")?);
    let have_arrived = |site, moves: u32| {
        let found = sites.run(site, &format!("twenty_writers_are_here {moves} >&2; writers_data"))?;
        ensure!(found == data, "the data has changed in move {moves}");
        Ok(())
    };
    for moves in [1, 3] {
        sites.run_all(&[
            (SECOND, "within 60 is_lossless 21; moves_cleanly failover"),
            (FIRST, "has_states off=21; refused 'csvctl site reclaim writer7' vm start writer7"),
        ])?;
        have_arrived(SECOND, moves)?;
        sites.run(
            SECOND,
            if moves == 1 { "moves_cleanly failback --to site1" } else { "moves_cleanly failback" },
        )?;
        have_arrived(FIRST, moves + 1)?;
        ensure!(sites.run(FIRST, "files")? == files, "the first site has other files");
        sites.run_all(&[
            (SECOND, "equal \"$(states)$(files -mindepth 1)\" ''"),
            (FIRST, "the_schedule_runs_again; nothing_is_left_of_the_moves"),
            (SECOND, "nothing_is_left_of_the_moves"),
        ])?;
    }
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_replica_without_a_schedule_moves_with_all_writes_or_with_consent() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let empty_mib = sites.replicas_mib()?;
    sites.run(FIRST, "clones_are_replicated_by_hand")?;
    let replicas_mib = sites.replicas_mib()? - empty_mib;
    ensure!(replicas_mib < 64 + 16, "the replicas of a VM of 64 MiB and its clone take {replicas_mib} MiB");
    sites.run_all(&[
        (SECOND, "within 60 is_lossless 3; moves_cleanly failover; has_records db 2 1; has_records web 2 1"),
        (
            FIRST,
            "has_states off=3; for name in db web; do refused 'csvctl site reclaim' vm start $name; done",
        ),
        (SECOND, "moves_cleanly failback --to site1"),
        (FIRST, "all_are_replicated_by_hand"),
        (SECOND, "within 60 is_lossless 3"),
        (FIRST, "csvctl cluster shutdown"),
        (SECOND, "a_known_loss_needs_consent"),
    ])?;
    sites.restart(FIRST)?;
    sites.run_all(&[
        (FIRST, "has_records db 4 3; within 60 has_places 'db:here twin:away web:away'; has_records web 3 3"),
        (SECOND, "says 'they are in web@undo-' site failback"),
        (FIRST, "equal \"$(snapshots .held | sed s/@undo-.*//)\" web"),
    ])?;
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_move_carries_the_whole_definition_in_both_directions() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let restore = format!("its_backup_is_mapped_back {}/backups", sites.lab(SECOND).dir().display());
    sites.run_all(&[
        (FIRST, "vms_are_edited_after_their_replicas"),
        (SECOND, "within 60 is_lossless 4; a_test_removes_only_its_own"),
        (SECOND, "a_chain_without_its_bridge_is_refused"),
        (FIRST, "the_chain_has_stayed 0"),
        (SECOND, "the_chain_arrives_with_its_edits"),
        (SECOND, "the_second_site_changes_things"),
        (FIRST, "ip link delete prod"),
        (SECOND, "refused 'has no bridge prod' site failback --to site1; the_chain_has_stayed 1"),
        (FIRST, "add_bridge prod"),
        (SECOND, "moves_cleanly failback; has_states running=1; moves_cleanly failback born; has_states ''"),
        (FIRST, "all_are_back_with_their_edits"),
        (FIRST, &restore),
    ])?;
    sites.finish()
}

#[test]
#[ignore = "needs sshd: make test-backups"]
fn a_move_is_repeated_after_a_crash_of_either_site() -> Result<()> {
    let sites = Sites::up("Replica")?;
    let (failover, failback) = ("failover", "failback --to site1");
    let settle = || {
        [FIRST, SECOND]
            .into_iter()
            .try_for_each(|site| sites.run(site, "within 150 has_ended_its_tasks").map(drop))
    };
    sites.run(FIRST, "a_slow_recorder_is_replicated")?;

    // The first site has not given the VM up yet.
    sites.run(SECOND, "within 60 is_lossless 1; in_background site failover")?;
    sites.run(FIRST, "within 90 is_shutting_down db")?;
    sites.crash(FIRST)?;
    sites.run(
        SECOND,
        "within 90 grep -q 'stopped responding during the move' $LAB/background; has_states ''",
    )?;
    sites.restart(FIRST)?;
    sites.run_all(&[
        (SECOND, "within 60 is_lossless 1; moves_cleanly failover; has_records db 2 0"),
        (SECOND, "moves_cleanly failback --to site1"),
        (FIRST, "has_records db 3 1"),
    ])?;

    let crashes = [
        (failover, SECOND, "copy", SECOND),
        (failback, FIRST, "copy", SECOND),
        (failover, SECOND, "keep", FIRST),
        (failback, FIRST, "publish", FIRST),
    ];
    for (moves, (command, target, step, victim)) in (2..).zip(crashes) {
        let origin = FIRST + SECOND - target;
        let interrupt = || {
            sites.run(target, &format!("touch /run/csv/hold-recover-vm.{step}"))?;
            sites.run(SECOND, if target == SECOND { "within 60 is_lossless 1" } else { "true" })?;
            sites.run(SECOND, &format!("in_background site {command}"))?;
            sites.run(target, &format!("is_held recover-vm.{step}"))?;
            sites.crash(victim)?;
            if victim == origin {
                sites.run(target, "release_steps")?;
            }
            sites.restart(victim)?;
            sites.run(target, "release_steps")?;
            settle()?;
            sites.run(origin, "runs_no_guest; refused 'csvctl site reclaim db' vm start db")?;
            sites.run(SECOND, &format!("csvctl site {command}"))?;
            sites.run(target, &format!("has_records db {} {moves}; equal \"$(snapshots '.held and (.name | contains(\"undo\"))')\" ''", moves + 2))?;
            sites.run(origin, "runs_no_guest")
        };
        interrupt().with_context(|| format!("{command}, with a crash of site {victim} after {step}"))?;
    }
    sites.run_all(&[
        (FIRST, "the_schedule_runs_again; nothing_is_left_of_the_moves"),
        (SECOND, "nothing_is_left_of_the_moves; equal \"$(states)$(files -mindepth 1)\" ''"),
    ])?;
    sites.finish()
}
