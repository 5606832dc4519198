//! A recall of the end-of-file right meets a fault. n1 extends a file, n2 coordinates the volume, and another node appends.
//! n1's write must either survive, or be reported as lost by fsync.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::wait;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;
/// The size of the file with n1's last write and the appended byte.
const FULL_SIZE: u64 = 4 * MIB + 1;
const WRITTEN: Reply = Reply::Count { count: MIB };

/// A process on n1.
struct Writer<'a> {
    lab: &'a Lab,
    agent: NodeAgent,
}

impl<'a> Writer<'a> {
    /// Starts a write that extends `file`, and that hangs on the LUN.
    fn start(lab: &'a Lab) -> Result<Self> {
        lab.move_volume("n2")?;
        lab.wait_mode("n1", "direct")?;
        let mut agent = NodeAgent::start(lab, "n1", MOUNT)?;
        let how = How { create: true, direct: true, ..How::default() };
        agent.expect(&Op::Open { slot: 0, name: "file".into(), how }, &Reply::Done)?;
        let write = |mib: u64| Op::Write { slot: 0, offset: mib * MIB, len: MIB, seed: 1 };
        (0..3).try_for_each(|mib| agent.expect(&write(mib), &WRITTEN))?;
        // A small write that is no append goes through the coordinator. It is not synced before the fault, and must not be reported as lost.
        let how = How { direct: false, ..how };
        agent.expect(&Op::Open { slot: 1, name: "small".into(), how }, &Reply::Done)?;
        agent.expect(&Op::Write { slot: 1, offset: 1, len: 100, seed: 2 }, &Reply::Count { count: 100 })?;
        lab.lab("hang-path", &["n1"])?;
        agent.send(&write(3))?;
        let mut writer = Writer { lab, agent };
        writer.check_hangs()?;
        Ok(writer)
    }

    fn check_hangs(&mut self) -> Result<()> {
        ensure!(self.agent.answer(Duration::from_millis(200))?.is_none(), "the write does not hang");
        Ok(())
    }

    /// Runs `fault` while an append on `node` waits for the end-of-file right, and then waits for that append.
    fn during_recall(&mut self, node: &str, fault: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let lab = self.lab;
        std::thread::scope(|scope| {
            let append = scope.spawn(|| lab.sh(node, &format!("echo >> {MOUNT}/file")));
            self.check_hangs()?;
            fault(self)?;
            append.join().expect("no panic").map(drop)
        })
    }

    fn await_write(&mut self) -> Result<()> {
        let reply = self.agent.answer(DEADLINE)?;
        ensure!(reply == Some(WRITTEN), "the write returned {reply:?}");
        Ok(())
    }

    /// Returns the result of fsync and the size of the file.
    fn sync(mut self) -> Result<(Option<Reply>, u64)> {
        self.agent.expect(&Op::Sync { slot: 1 }, &Reply::Done)?;
        self.agent.send(&Op::Sync { slot: 0 })?;
        let synced = self.agent.answer(DEADLINE)?;
        Ok((synced, self.lab.sh("n3", &format!("stat -c %s {MOUNT}/file"))?.trim().parse()?))
    }

    fn check_kept(self) -> Result<()> {
        let (synced, size) = self.sync()?;
        ensure!(
            synced == Some(Reply::Done) && size == FULL_SIZE,
            "fsync returned {synced:?} at {size} bytes"
        );
        Ok(())
    }

    /// The write survives if the fault came before the recall. It can then be repeated, over the appended byte.
    fn check_kept_or_reported(self) -> Result<()> {
        let (synced, size) = self.sync()?;
        println!("fsync returned {synced:?} at {size} bytes");
        let is_reported = synced == Some(Reply::Failed { errno: libc::EIO });
        ensure!(is_reported || synced == Some(Reply::Done) && size >= 4 * MIB, "fsync reported no loss");
        Ok(())
    }
}

fn lab(name: &str) -> Result<Lab> {
    Lab::up_with(name, &["--size", "512M", "--all-paths"])
}

fn signal_csvfs(lab: &Lab, node: &str, signal: &str) -> Result<()> {
    lab.sh(node, &format!("kill -{signal} $(cat /run/csv/{VOLUME}.pid)")).map(drop)
}

/// The write completes while the volume has no coordinator.
#[test]
fn a_slow_write_that_extends_a_file_survives_a_move() -> Result<()> {
    let lab = lab("slow")?;
    let mut writer = Writer::start(&lab)?;
    writer.during_recall("n2", |writer| {
        std::thread::scope(|scope| {
            let moved = scope.spawn(|| lab.ctl("n2", &["volume", "move", VOLUME, "--to", "n3"]));
            // The hand-over waits 3 s for the append.
            std::thread::sleep(Duration::from_secs(2));
            signal_csvfs(&lab, "n3", "STOP")?;
            let is_lost =
                || Ok(lab.ctl("n1", &["events", "--local"])?.contains("to n2 was lost").then_some(()));
            wait::until("n2 to close the session", DEADLINE, is_lost)?;
            lab.lab("heal-path", &["n1"])?;
            let written = writer.await_write();
            signal_csvfs(&lab, "n3", "CONT")?;
            written.and(moved.join().expect("no panic").map(drop))
        })
    })?;
    writer.check_kept()?;
    lab.finish()
}

/// The file system is unmounted cleanly, so the next coordinator announces no loss.
#[test]
fn a_killed_coordinator_loses_only_a_size_that_it_has_not_confirmed() -> Result<()> {
    let lab = lab("size-kill")?;
    let mut writer = Writer::start(&lab)?;
    writer.during_recall("n3", |writer| {
        lab.lab("heal-path", &["n1"])?;
        writer.await_write()
    })?;
    signal_csvfs(&lab, "n2", "KILL")?;
    writer.check_kept()?;

    lab.sh("n1", &format!("rm {MOUNT}/file {MOUNT}/small"))?;
    let mut writer = Writer::start(&lab)?;
    writer.during_recall("n3", |writer| {
        signal_csvfs(&lab, "n2", "STOP")?;
        lab.lab("heal-path", &["n1"])?;
        writer.await_write().and(signal_csvfs(&lab, "n2", "KILL"))
    })?;
    writer.check_kept_or_reported()?;
    lab.finish()
}

/// n1 returns to another coordinator, whose predecessor has ended cleanly.
#[test]
fn a_size_lost_in_a_partition_is_reported_after_a_move() -> Result<()> {
    let lab = lab("size-cut")?;
    let mut writer = Writer::start(&lab)?;
    writer.during_recall("n3", |_| {
        lab.lab("partition", &["n1"])?;
        lab.lab("heal-path", &["n1"]).map(drop)
    })?;
    lab.ctl("n2", &["volume", "move", VOLUME, "--to", "n3"])?;
    lab.lab("heal", &[])?;
    writer.await_write()?;
    let (synced, size) = writer.sync()?;
    ensure!(synced == Some(Reply::Failed { errno: libc::EIO }), "fsync returned {synced:?} at {size} bytes");
    lab.finish()
}
