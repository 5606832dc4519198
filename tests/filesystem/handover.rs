//! csvfs is killed, and replaced in good order, again and again under programs of a data server and of the
//! coordinating node. They notice nothing but a pause: no error, no wrong byte, their files stay open and
//! locked, and every call is done once.

use anyhow::{Context as _, ensure};
use csv_tests::aged_image::AgedImage;
use csv_tests::fio::Fio;
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::Setup;
use csv_tests::membership::replace_csvfs;
use csv_tests::wait;
use std::process::{Child, Stdio};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
/// For programs to work between two ends of csvfs.
const PAUSE: Duration = Duration::from_millis(1500);

/// Appends numbers to a file that it has open and locked, and changes names, each of which fails when it is
/// done twice or not at all.
const WORKER: &str = r#"
fail() { echo "$1 failed in round $i" >> /run/csv/failed; exit 1; }
exec 9>> "$dir/grows" || fail open
flock -n 9 || fail flock
i=0
while [ ! -e /run/csv/stop ]; do
    i=$((i + 1))
    echo "$i" >&9 || fail append
    mkdir "$dir/made" || fail mkdir
    (set -C; : > "$dir/made/new") || fail create
    ln "$dir/made/new" "$dir/made/link" || fail link
    mv "$dir/made/new" "$dir/made/moved" || fail rename
    rm "$dir/made/moved" "$dir/made/link" || fail unlink
    rmdir "$dir/made" || fail rmdir
done
echo "$i" > /run/csv/rounds
"#;

pub(crate) fn work(lab: &Lab, node: &str) -> anyhow::Result<Child> {
    lab.sh(node, &format!("mkdir {MOUNT}/{node}; rm -f /run/csv/stop /run/csv/failed"))?;
    let mut command = lab.command(node);
    command.args(["sh", "-c", &format!("dir={MOUNT}/{node}; {WORKER}")]);
    command.stdin(Stdio::null()).spawn().context("starting a worker")
}

/// The worker has seen no error, and its file has each number once.
pub(crate) fn check_work(lab: &Lab, node: &str, mut worker: Child) -> anyhow::Result<()> {
    let other = if node == "n1" { "n2" } else { "n1" };
    let lock = format!("flock -n {MOUNT}/{node}/grows true");
    lab.exec(other, &["sh", "-c", &lock], DEADLINE)?.failed("the lock of a file that is still open")?;
    lab.sh(node, "touch /run/csv/stop")?;
    let status = wait::exit_within(&mut worker, DEADLINE)?;
    let failed = lab.sh(node, "cat /run/csv/failed 2>/dev/null || true")?;
    ensure!(status.is_some_and(|status| status.success()), "the worker of {node}: {status:?} {failed}");
    let rounds = lab.sh(node, "cat /run/csv/rounds")?;
    lab.sh(other, &format!("seq {} | cmp - {MOUNT}/{node}/grows", rounds.trim()))?;
    println!("{node}: {} rounds", rounds.trim());
    Ok(())
}

fn run(how: &str, times: usize) -> anyhow::Result<()> {
    let lab = Lab::up("handover")?;
    lab.wait_mode("n1", "direct")?;
    let aged = AgedImage::create(&lab, "aged.raw")?.start_load(&lab, "n1")?;
    let nodes = ["n1", "n2"];
    let fios = nodes.map(|node| Fio::start(&lab, node, "handover"));
    let workers = nodes.map(|node| work(&lab, node));
    for time in 0..times {
        // The volume goes to and fro, so each is the coordinator's in its turn.
        let (owner, data_server) = if lab.owner("n1")? == "n2" { ("n2", "n1") } else { ("n1", "n2") };
        let node = if time % 2 == 0 { data_server } else { owner };
        replace_csvfs(&lab, node, how).with_context(|| format!("csvfs of {node} ends, time {time}"))?;
        std::thread::sleep(PAUSE);
        let failed = lab.sh(node, "cat /run/csv/failed 2>/dev/null || true")?;
        ensure!(failed.is_empty(), "after {time} ends, on {node}: {failed}");
    }
    for (node, worker) in nodes.into_iter().zip(workers) {
        check_work(&lab, node, worker?)?;
    }
    for fio in fios {
        fio?.stop(DEADLINE)?;
    }
    aged.stop()?.verify(&lab, "n2")?;
    let events = lab.ctl("n1", &["events"])?;
    ensure!(!events.contains("must be fenced"), "a node was fenced for a csvfs that ended:\n{events}");
    lab.finish()
}

/// An older kernel does not send requests again: only an end in good order keeps the files.
#[test]
fn with_an_older_kernel_programs_outlive_a_csvfs_that_is_replaced() -> anyhow::Result<()> {
    let reason = "the test is about kernels before 6.9";
    let lab = Lab::start(Setup::new("older", &["--size", "512M"]).env("CSV_LAB_NO_RESEND", "1", reason))?;
    lab.wait_mode("n1", "direct")?;
    let worker = work(&lab, "n1")?;
    for _ in 0..3 {
        replace_csvfs(&lab, "n1", &format!("csvctl volume renew {VOLUME}"))?;
        std::thread::sleep(PAUSE);
    }
    check_work(&lab, "n1", worker)?;
    let open =
        format!("exec 9> {MOUNT}/lost; kill -KILL $(cat /run/csv/{VOLUME}.pid); sleep 3; echo lost >&9");
    lab.exec("n1", &["sh", "-c", &open], DEADLINE)?.failed("writing to a file that is lost")?;
    lab.wait_mode("n1", "direct")?;
    ensure!(lab.ctl("n1", &["events", "--local"])?.contains("files-lost"), "nobody says that files are lost");
    lab.finish()
}

#[test]
fn programs_outlive_a_csvfs_that_is_killed() -> anyhow::Result<()> {
    run(&format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"), 10)
}

/// Sends a burst of large writes, and kills csvfs while its memory grows to receive them.
const KILL_DURING_A_BURST: &str = r#"
pid=$(cat "$pid_file")
read -r _ before _ < /proc/$pid/statm
fio --name=burst --filename="$image" --ioengine=libaio --direct=1 --rw=write --bs=1m --size=64m \
    --iodepth=64 --iodepth_batch_submit=64 --verify=crc32c --verify_state_save=0 &
enough=$((before + (16 << 20) / $(getconf PAGESIZE)))
while read -r _ now _ < /proc/$pid/statm && [ "$now" -lt $enough ] && kill -0 $!; do :; done
kill -KILL "$pid"
wait $!
"#;

/// The kernel does not resend a request whose copy into csvfs was interrupted by the kill.
#[test]
fn writes_survive_a_kill_while_csvfs_receives_them() -> anyhow::Result<()> {
    // The lab inherits this. With small pages, most kills arrive during a page fault.
    rustix::thread::disable_transparent_huge_pages(true)?;
    let lab = Lab::up("burst");
    rustix::thread::disable_transparent_huge_pages(false)?;
    let lab = lab?;
    lab.sh("n1", &format!("dd if=/dev/zero of={MOUNT}/image bs=1M count=64 conv=fsync"))?;
    let script = format!("pid_file=/run/csv/{VOLUME}.pid image={MOUNT}/image; {KILL_DURING_A_BURST}");
    for round in 0..3 {
        // A new csvfs has no buffers to reuse.
        replace_csvfs(&lab, "n3", &format!("csvctl volume renew {VOLUME}"))?;
        replace_csvfs(&lab, "n3", &script).with_context(|| format!("round {round}"))?;
    }
    lab.finish()
}

#[test]
fn programs_outlive_a_csvfs_that_is_replaced() -> anyhow::Result<()> {
    run(&format!("csvctl volume renew {VOLUME}"), 10)
}

/// Renewals that follow each other closely are no crash loop, and a request waits for the next csvfs.
#[test]
fn files_and_requests_outlive_renewals_in_a_row() -> anyhow::Result<()> {
    let lab = Lab::up("renewals")?;
    let script = format!(
        "set -e; cd {MOUNT}; exec 3>>open; echo >file
        for i in $(seq 12); do csvctl volume renew; echo $i >&3; done & renewals=$!
        while kill -0 $renewals 2>/dev/null; do csvctl volume map {MOUNT}/file >/dev/null; done
        wait $renewals; wc -l <open"
    );
    let lines = lab.sh("n1", &script)?;
    ensure!(lines.lines().last() == Some("12"), "{lines}");
    lab.finish()
}

/// A program on n1 keeps a synced file open during `fault`, and must not be told of a loss. n2 is the coordinator.
fn check_no_false_loss(lab: &Lab, fault: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    lab.wait_mode("n1", "direct")?;
    lab.move_volume("n2")?;
    let program = format!(
        "import os, sys\nfd = os.open('{MOUNT}/image', os.O_RDWR | os.O_CREAT)\nos.write(fd, bytes(1 << 20))\nos.fsync(fd)\n\
         open('/run/csv/synced', 'w')\nsys.stdin.read()\nos.fsync(fd)\nos.close(fd)"
    );
    let mut holder = lab.command("n1").args(["python3", "-c", &program]).stdin(Stdio::piped()).spawn()?;
    lab.sh("n1", "until [ -e /run/csv/synced ]; do sleep 0.05; done")?;
    fault()?;
    lab.sh("n1", &format!("touch {MOUNT}/after-fault"))?;
    drop(holder.stdin.take());
    let status = wait::exit_within(&mut holder, DEADLINE)?;
    ensure!(status.is_some_and(|status| status.success()), "fsync of a synced file failed: {status:?}");
    ensure!(!lab.ctl("n1", &["events", "--local"])?.contains("data-lost"), "a loss was reported");
    Ok(())
}

/// The coordinator crashes immediately after the restart, before any background sync can hide a false loss.
#[test]
fn a_synced_file_reports_no_loss_after_a_restart_and_a_failover() -> anyhow::Result<()> {
    let lab = Lab::up_with("synced", &["--size", "512M", "--all-paths"])?;
    check_no_false_loss(&lab, || {
        lab.ctl("n1", &["volume", "renew", VOLUME])?;
        lab.lab("crash", &["n2"]).map(drop)
    })?;
    lab.lab("restart", &["n2"])?;
    lab.wait_mode("n2", "direct")?;
    lab.finish()
}

/// The append needs the end-of-file right that the hung csvfs holds, so the next csvfs starts without a session.
#[test]
fn a_synced_file_reports_no_loss_after_a_fence_and_a_restart() -> anyhow::Result<()> {
    let lab = Lab::up_with("fenced", &["--size", "512M", "--all-paths"])?;
    check_no_false_loss(&lab, || {
        lab.sh("n1", &format!("kill -STOP $(cat /run/csv/{VOLUME}.pid)"))?;
        lab.sh("n2", &format!("echo >> {MOUNT}/image"))?;
        ensure!(lab.ctl("n2", &["events"])?.contains("n1 must be fenced"), "n1 was not fenced");
        replace_csvfs(&lab, "n1", &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))
    })?;
    lab.sh("n1", &format!("{{ head -c 1M /dev/zero; echo; }} | cmp - {MOUNT}/image"))?;
    lab.finish()
}

/// A successor that could not reach its coordinator would leave the node's programs waiting for ever.
#[test]
fn a_csvfs_stays_when_its_successor_cannot_use_the_certificate() -> anyhow::Result<()> {
    let lab = Lab::up_with("unfit", &["--size", "512M"])?;
    lab.wait_mode("n1", "direct")?;
    let (pid, renew) = (format!("cat /run/csv/{VOLUME}.pid"), format!("csvctl volume renew {VOLUME}"));
    let before = lab.sh("n1", &pid)?;
    lab.sh("n1", "cd /etc/csv/secrets; mv node.pem kept; echo nonsense > node.pem")?;
    let said = lab.exec("n1", &["sh", "-c", &renew], DEADLINE)?.failed("a renewal")?;
    ensure!(said.contains("was not restarted") && said.contains("certificate"), "{said}");
    ensure!(lab.sh("n1", &pid)? == before, "csvfs has ended");
    lab.sh("n1", &format!("mkdir {MOUNT}/still; cd /etc/csv/secrets; mv kept node.pem"))?;
    replace_csvfs(&lab, "n1", &renew)?;
    lab.finish()
}
