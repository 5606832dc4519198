//! A node loses its path to the LUN in the middle of its work and gets it back: the application sees no error and no
//! wrong byte, and the mode says what happens.

use anyhow::{Context as _, ensure};
use csv_tests::driver::Node as _;
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::membership::replace_csvfs;
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::{rng, wait};
use std::process::Stdio;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(300);
const ROUNDS: u32 = 3;
const BLOCK_BYTES: u64 = 4096;
/// An outage that an SMB worker does not survive, and its node's lease does.
const OUTAGE: Duration = Duration::from_millis(11_500);
/// TCP sends again what was lost in an outage before as much time has passed once more.
const LATE_MAX: Duration = Duration::from_secs(13);

#[test]
fn fio_verifies_through_failing_and_healing_paths() -> anyhow::Result<()> {
    let lab = Lab::up("path")?;
    lab.wait_mode("n1", "direct")?;
    let file = format!("{MOUNT}/path.img");
    // Laid out before: fio that is interrupted while it lays its file out tells nothing.
    lab.sh("n1", &format!("dd if=/dev/zero of={file} bs=1M count=128 oflag=direct conv=fsync status=none"))?;
    let log = tempfile::NamedTempFile::new()?;
    let mut command = lab.command("n1");
    command
        .args([
            "fio",
            "--name=path",
            "--ioengine=libaio",
            "--direct=1",
            "--rw=randrw",
            "--bs=4k",
            "--iodepth=16",
        ])
        .args([
            "--size=128m",
            "--fallocate=none",
            "--verify=crc32c",
            "--verify_fatal=1",
            "--verify_state_save=0",
            "--verify_backlog=512",
        ])
        .args(["--time_based", "--runtime=600"])
        .arg(format!("--filename={file}"))
        .stdin(Stdio::null())
        .stdout(log.reopen()?)
        .stderr(log.reopen()?);
    let mut fio = command.spawn().context("starting fio")?;
    let worked = rounds(&lab, &mut fio);
    // Enough rounds: fio ends at an interrupt, and verifies what it has.
    let pid = nix::unistd::Pid::from_raw(i32::try_from(fio.id())?);
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).ok();
    let status = wait::exit_within(&mut fio, DEADLINE)?;
    let text = std::fs::read_to_string(log.path())?;
    worked.with_context(|| format!("fio says:\n{text}"))?;
    ensure!(status.is_some(), "fio did not end:\n{text}");
    ensure!(text.contains("err= 0"), "fio saw errors ({status:?}):\n{text}");
    ensure!(!text.contains("verify: bad"), "fio read wrong data:\n{text}");

    let events = lab.ctl("n1", &["events", "--local", "--json"])?;
    let changes = events.matches("mode-change").count();
    println!("path_failover: {ROUNDS} failures, {changes} mode changes in the log");
    ensure!(changes >= 2 * usize::try_from(ROUNDS)?, "only {changes} mode changes in the log:\n{events}");
    lab.finish()
}

/// Fails and heals the path; in each state I/O must go on, in the way that the mode names.
fn rounds(lab: &Lab, fio: &mut std::process::Child) -> anyhow::Result<()> {
    for round in 1..=ROUNDS {
        progress(lab, fio, "direct", |io| io.direct_writes)?;
        lab.lab("fail-path", &["n1"])?;
        let row = lab.wait_mode("n1", "block-redirected")?;
        ensure!(row.reason.contains("PathFailed"), "the reason is {:?}", row.reason);
        progress(lab, fio, "block-redirected", |io| io.block_writes)?;
        lab.lab("heal-path", &["n1"])?;
        lab.wait_mode("n1", "direct")?;
        println!("round {round}: failed and healed");
    }
    progress(lab, fio, "direct", |io| io.direct_writes)
}

/// Waits until a count has grown by some hundred.
fn progress(
    lab: &Lab,
    fio: &mut std::process::Child,
    mode: &str,
    count: impl Fn(&csv_types::admin::IoCounts) -> u64,
) -> anyhow::Result<()> {
    let start = count(&lab.state("n1")?.io);
    wait::until(&format!("writes in mode {mode}"), Duration::from_secs(60), || {
        ensure!(fio.try_wait()?.is_none(), "fio has ended");
        Ok((count(&lab.state("n1")?.io) >= start + 200).then_some(()))
    })
}

/// Something keeps smbd from starting on the node that is to coordinate the volume, and passes.
#[test]
fn a_coordinator_gets_its_smbd_when_that_can_start() -> anyhow::Result<()> {
    let lab = Lab::up("smbd")?;
    lab.wait_mode("n3", "block-redirected")?;
    lab.sh("n2", "mount --bind /bin/false $(command -v smbd)")?;
    replace_csvfs(&lab, "n2", &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))?;
    wait::until("smbd to fail", DEADLINE, || {
        Ok(lab.ctl("n2", &["events", "--local"])?.contains("smbd-failed").then_some(()))
    })?;
    lab.sh("n2", "umount $(command -v smbd)")?;
    lab.move_volume("n2")?;
    lab.use_smb(true)?;
    lab.sh(
        "n3",
        &format!("dd if=/dev/zero of={MOUNT}/smbd bs=1M count=4 oflag=direct conv=fsync status=none"),
    )?;
    ensure!(lab.owner("n1")? == "n2", "another node coordinates the volume");
    lab.wait_mode("n3", "block-redirected")?;
    lab.finish()
}

#[test]
fn a_redirected_write_that_was_held_up_does_not_come_back() -> anyhow::Result<()> {
    late_writes(Lab::up("late")?)
}

#[test]
fn a_write_over_smb_that_was_held_up_does_not_come_back() -> anyhow::Result<()> {
    let lab = Lab::up("latesmb")?;
    lab.use_smb(true)?;
    late_writes(lab)
}

fn late_writes(lab: Lab) -> anyhow::Result<()> {
    lab.wait_mode("n3", "block-redirected")?;
    held_up(&lab, "by-block")?;
    lab.redirect("n3", true)?;
    held_up(&lab, "by-file")?;
    lab.finish()
}

/// Cuts n3 off the coordinator while it writes, lets it write the same block again, and looks whether that stays.
fn held_up(lab: &Lab, name: &str) -> anyhow::Result<()> {
    let mut writer = NodeAgent::start(lab, "n3", MOUNT)?;
    let write = |seed| Op::Write { slot: 0, offset: 0, len: BLOCK_BYTES, seed };
    let written = Reply::Count { count: BLOCK_BYTES };
    let how = How { create: true, ..How::default() };
    writer.expect(&Op::Open { slot: 0, name: name.into(), how }, &Reply::Done)?;
    // From then on a worker has the file open and a layout is held.
    for _ in 0..20 {
        writer.expect(&write(0), &written)?;
    }
    lab.lab("partition", &["n3", "--from", "n2"])?;
    writer.send(&write(1))?;
    let early = writer.answer(OUTAGE)?;
    lab.lab("heal", &[])?;
    ensure!(early.is_none(), "{name}: answered without the coordinator: {early:?}");
    let answer = writer.answer(DEADLINE)?;
    ensure!(answer.as_ref() == Some(&written), "{name}: after the outage the write gives {answer:?}");
    writer.expect(&write(2), &written)?;
    writer.expect(&Op::Sync { slot: 0 }, &Reply::Done)?;
    let newest = Reply::data(&rng::pattern(2, usize::try_from(BLOCK_BYTES)?));
    let synced = Instant::now();
    // What must not happen can only be waited out.
    while synced.elapsed() < LATE_MAX {
        let now = writer.call(&Op::Read { slot: 0, offset: 0, len: BLOCK_BYTES })?;
        ensure!(
            now == newest,
            "{name}: {:?} after the last write was synced the file is another",
            synced.elapsed()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    writer.stop()
}
