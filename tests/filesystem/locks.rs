//! flock, POSIX and open-file-description locks between nodes, waiting ones too; what happens when a holder closes the file,
//! dies, or is cut off for so long that another node gets the lock; QEMU's own image locking.

use anyhow::{Context as _, ensure};
use csv_tests::driver::Node as _;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, LockKind, LockMode, Op, Reply};
use csv_tests::wait;
use std::process::Stdio;
use std::time::Duration;

/// A lock that must not be granted is watched for this long.
const NOT_GRANTED: Duration = Duration::from_millis(700);
/// A lock that became free is granted well before this.
const GRANTED: Duration = Duration::from_secs(20);
/// A dead process's locks go with it at once; a dead node's after its session.
const HOLDER_DEATH: Duration = Duration::from_secs(60);

/// Locks that one user may wait for at once on a node.
const WAITERS: usize = 1024;

/// Closes between two nodes: one that came too late was seen in a quarter of all.
const CLOSES: usize = 25;

const AGAIN: Reply = Reply::Failed { errno: libc::EAGAIN };
const IO: Reply = Reply::Failed { errno: libc::EIO };
const KINDS: [LockKind; 3] = [LockKind::Flock, LockKind::Posix, LockKind::Ofd];

fn lock(kind: LockKind, mode: LockMode, wait: bool) -> Op {
    Op::Lock { slot: 0, kind, mode, start: 0, len: 0, wait }
}

fn range(mode: LockMode, start: u64, len: u64) -> Op {
    Op::Lock { slot: 0, kind: LockKind::Posix, mode, start, len, wait: false }
}

fn open(lab: &Lab, node: &str, name: &str) -> anyhow::Result<NodeAgent> {
    let mut agent = NodeAgent::start(lab, node, MOUNT)?;
    let how = How { create: true, ..How::default() };
    agent.expect(&Op::Open { slot: 0, name: name.into(), how }, &Reply::Done)?;
    Ok(agent)
}

fn lock_rows(lab: &Lab) -> anyhow::Result<serde_json::Value> {
    Ok(serde_json::from_str(&lab.ctl("n2", &["--json", "volume", "locks"])?)?)
}

fn waiting_on(rows: &serde_json::Value, node: &str) -> usize {
    let waits = |row: &&serde_json::Value| row["node"] == node && row["waits"] == true;
    rows.as_array().map_or(0, |rows| rows.iter().filter(waits).count())
}

/// Shared and exclusive locks of one kind between two nodes, then a waiter that is let in by an unlock.
fn between_nodes(lab: &Lab, kind: LockKind, a: &str, b: &str) -> anyhow::Result<()> {
    use LockMode::{Exclusive, Shared, Unlock};
    let name = format!("lock-{kind:?}-{a}-{b}");
    let (mut first, mut second) = (open(lab, a, &name)?, open(lab, b, &name)?);
    first.expect(&lock(kind, Shared, false), &Reply::Done)?;
    second.expect(&lock(kind, Shared, false), &Reply::Done)?;
    second.expect(&lock(kind, Exclusive, false), &AGAIN)?;
    second.expect(&lock(kind, Unlock, false), &Reply::Done)?;
    first.expect(&lock(kind, Exclusive, false), &Reply::Done)?;
    second.expect(&lock(kind, Shared, false), &AGAIN)?;
    second.send(&lock(kind, Exclusive, true))?;
    let early = second.answer(NOT_GRANTED)?;
    ensure!(early.is_none(), "{kind:?} on {b} was granted while {a} holds it: {early:?}");
    first.expect(&lock(kind, Unlock, false), &Reply::Done)?;
    let granted = second.answer(GRANTED)?.with_context(|| format!("{kind:?} on {b} still waits"))?;
    ensure!(granted == Reply::Done, "{kind:?} on {b}: {granted:?}");
    first.expect(&lock(kind, Shared, false), &AGAIN)?;
    first.stop()?;
    second.stop()
}

/// When close(2) has returned the lock is free, for another node too.
fn closed_is_free(lab: &Lab, kind: LockKind) -> anyhow::Result<()> {
    let name = format!("closed-{kind:?}");
    let (mut first, mut second) = (open(lab, "n1", &name)?, open(lab, "n3", &name)?);
    let open = Op::Open { slot: 0, name, how: How::default() };
    for round in 0..CLOSES {
        for agent in [&mut first, &mut second] {
            agent
                .expect(&lock(kind, LockMode::Exclusive, false), &Reply::Done)
                .with_context(|| format!("{kind:?} in round {round}"))?;
            agent.expect(&Op::Close { slot: 0 }, &Reply::Done)?;
            agent.expect(&open, &Reply::Done)?;
        }
    }
    first.stop()?;
    second.stop()
}

/// n1 is cut off until n3 has its lock. Then n1's program may not write any more, not even the write that was under way; one
/// whose lock nobody wanted goes on.
fn lost_while_cut_off(lab: &Lab) -> anyhow::Result<()> {
    let exclusive = |wait| lock(LockKind::Flock, LockMode::Exclusive, wait);
    let data = |slot| Op::Open { slot, name: "guarded".into(), how: How { create: true, ..How::default() } };
    let write = |seed| Op::Write { slot: 1, offset: 0, len: 4096, seed };
    let (read, written) = (Op::Read { slot: 1, offset: 0, len: 4096 }, Reply::Count { count: 4096 });
    let (mut loses, mut keeps, mut gains) =
        (open(lab, "n1", "wanted")?, open(lab, "n1", "unwanted")?, open(lab, "n3", "wanted")?);
    for agent in [&mut loses, &mut gains] {
        agent.expect(&data(1), &Reply::Done)?;
    }
    for agent in [&mut loses, &mut keeps] {
        agent.expect(&exclusive(false), &Reply::Done)?;
    }
    gains.send(&exclusive(true))?;
    let rows = wait::until("n3 to wait for the lock", GRANTED, || {
        let rows = lock_rows(lab)?;
        Ok((waiting_on(&rows, "n3") > 0).then_some(rows))
    })?;
    let row = |node: &str, waits: bool| {
        let file = format!("{MOUNT}/wanted");
        let found =
            |row: &&serde_json::Value| row["file"] == *file && row["node"] == node && row["waits"] == waits;
        rows.as_array().and_then(|rows| rows.iter().find(found)).with_context(|| format!("{node}: {rows}"))
    };
    ensure!(row("n1", false)?["program"] == "csv-test-agent" && row("n3", true)?["flock"] == true, "{rows}");

    lab.lab("partition", &["n1"])?;
    let granted = gains.answer(HOLDER_DEATH)?.context("a node that is cut off keeps its lock for ever")?;
    ensure!(granted == Reply::Done, "after n1 was cut off: {granted:?}");
    loses.send(&write(1))?;
    gains.expect(&write(3), &written)?;
    let guarded = gains.call(&read)?;
    ensure!(loses.answer(NOT_GRANTED)?.is_none(), "n1 writes without the network");
    lab.lab("heal", &[])?;
    let late = loses.answer(HOLDER_DEATH)?.context("the write of n1 hangs")?;
    ensure!(late == IO, "a write under a lost lock: {late:?}");
    loses.expect(&write(1), &IO)?;
    loses.expect(&exclusive(false), &IO)?;
    let events = lab.ctl("n1", &["events", "--local"])?;
    ensure!(events.lines().any(|line| line.contains("lock-lost") && line.contains("/wanted")), "{events}");
    keeps.expect(&data(1), &Reply::Done)?;
    keeps.expect(&read, &guarded)?;
    keeps.expect(&write(2), &written)?;
    // A program that opens the file anew knows that it has no lock.
    loses.expect(&Op::Close { slot: 0 }, &Reply::Done)?;
    loses.expect(&write(1), &written)?;
    for agent in [loses, keeps, gains] {
        agent.stop()?;
    }
    Ok(())
}

/// A user of n1 waits for one lock in more processes than he may; others lock all the same, and he goes on in the end.
fn many_waiters(lab: &Lab) -> anyhow::Result<()> {
    let mut holder = open(lab, "n3", "crowded")?;
    holder.expect(&lock(LockKind::Flock, LockMode::Exclusive, false), &Reply::Done)?;
    lab.sh("n1", &format!("chmod 666 {MOUNT}/crowded"))?;
    let script = format!("for i in $(seq {}); do flock {MOUNT}/crowded true & done; wait", WAITERS + 50);
    let mut command = lab.command("n1");
    command.args(["setpriv", "--reuid", "65534", "--clear-groups", "sh", "-c", &script]);
    let mut waiters = command.stderr(Stdio::null()).spawn().context("setpriv")?;
    wait::until("all to wait that may", HOLDER_DEATH, || {
        Ok((waiting_on(&lock_rows(lab)?, "n1") == WAITERS).then_some(()))
    })?;
    let mut other = open(lab, "n1", "quiet")?;
    other.expect(&lock(LockKind::Posix, LockMode::Exclusive, true), &Reply::Done)?;
    holder.stop()?;
    ensure!(wait::exit_within(&mut waiters, HOLDER_DEATH)?.is_some(), "they wait for a lock that is free");
    other.stop()
}

/// A holder that is killed lets the waiter on another node in.
fn holder_killed(lab: &Lab, kind: LockKind) -> anyhow::Result<()> {
    let name = format!("killed-{kind:?}");
    let (mut holder, mut waiter) = (open(lab, "n1", &name)?, open(lab, "n3", &name)?);
    holder.expect(&lock(kind, LockMode::Exclusive, false), &Reply::Done)?;
    waiter.send(&lock(kind, LockMode::Exclusive, true))?;
    ensure!(waiter.answer(NOT_GRANTED)?.is_none(), "{kind:?} was granted twice");
    // The holder's own process, as seen on its node: the one that has this file open.
    lab.sh("n1", &format!("kill -9 $(fuser {MOUNT}/{name} 2>/dev/null)"))?;
    let granted = waiter.answer(HOLDER_DEATH)?.with_context(|| format!("{kind:?} outlives its holder"))?;
    ensure!(granted == Reply::Done, "{kind:?} after the holder's death: {granted:?}");
    waiter.stop()
}

#[test]
fn locks_between_nodes() -> anyhow::Result<()> {
    let lab = Lab::up("locks")?;
    for kind in KINDS {
        for (a, b) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1")] {
            between_nodes(&lab, kind, a, b)?;
        }
        closed_is_free(&lab, kind)?;
        holder_killed(&lab, kind)?;
        println!("locks: {kind:?} between all nodes, after a close and after a holder's death");
    }
    byte_ranges(&lab)?;
    many_waiters(&lab)?;
    lost_while_cut_off(&lab)?;
    node_crash(&lab)?;
    lab.finish()
}

/// Ranges split and stay apart; flock and POSIX locks do not see each other.
fn byte_ranges(lab: &Lab) -> anyhow::Result<()> {
    use LockMode::{Exclusive, Shared, Unlock};
    let (mut first, mut second) = (open(lab, "n1", "ranges")?, open(lab, "n3", "ranges")?);
    first.expect(&range(Exclusive, 0, 100), &Reply::Done)?;
    first.expect(&range(Unlock, 40, 20), &Reply::Done)?;
    second.expect(&range(Exclusive, 40, 20), &Reply::Done)?;
    second.expect(&range(Shared, 39, 1), &AGAIN)?;
    second.expect(&range(Shared, 60, 1), &AGAIN)?;
    second.expect(&range(Exclusive, 100, 0), &Reply::Done)?;
    first.expect(&range(Exclusive, 1 << 40, 1), &AGAIN)?;
    second.expect(&lock(LockKind::Flock, Exclusive, false), &Reply::Done)?;
    first.stop()?;
    second.stop()
}

/// A node that crashes loses its locks, but not before its session is over.
fn node_crash(lab: &Lab) -> anyhow::Result<()> {
    let (mut holder, mut waiter) = (open(lab, "n1", "crash")?, open(lab, "n3", "crash")?);
    holder.expect(&lock(LockKind::Posix, LockMode::Exclusive, false), &Reply::Done)?;
    waiter.send(&lock(LockKind::Posix, LockMode::Exclusive, true))?;
    lab.lab("crash", &["n1"])?;
    let granted = waiter.answer(HOLDER_DEATH)?.context("a crashed node keeps its lock for ever")?;
    ensure!(granted == Reply::Done, "after the node's crash: {granted:?}");
    waiter.stop()?;
    lab.lab("restart", &["n1"])?;
    lab.wait_mode("n1", "direct").map(drop)
}

pub(crate) fn qemu_refuses_an_image_open_on_another_node(lab: &Lab) -> anyhow::Result<()> {
    let image = format!("{MOUNT}/vm.img");
    lab.sh("n1", &format!("truncate -s 64M {image}"))?;
    let drive = format!("file={image},format=raw,cache=none,if=none,id=d0");
    let mut machine =
        vec!["qemu-system-x86_64", "-machine", "q35", "-accel", "tcg", "-m", "64", "-S", "-nodefaults"];
    // Without a device on the drive QEMU does not lock for writing.
    machine.extend(["-display", "none", "-drive", &drive, "-device", "virtio-blk-pci,drive=d0"]);
    let monitor = ["-monitor", "stdio"];
    let mut command = lab.command("n1");
    command.args(&machine).args(monitor).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut first = command.spawn().context("starting qemu on n1")?;
    let mut input = first.stdin.take().context("qemu without standard input")?;
    let output = first.stdout.take().context("qemu without standard output")?;
    // The monitor greets before the drive is open, but answers a question only afterwards.
    std::io::Write::write_all(&mut input, b"info block\n")?;
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(output)).map_while(Result::ok);
    ensure!(lines.any(|line| line.contains(&image)), "qemu on n1 did not open {image}");

    let second = lab.exec("n3", &[&machine[..], &["-monitor", "none"]].concat(), Duration::from_secs(20));
    let text = match second {
        Ok(ended) => ended.failed("qemu on n3 with the image of n1")?,
        Err(error) => anyhow::bail!("qemu on n3 opened an image that is open on n1: {error:#}"),
    };
    ensure!(
        text.contains("lock\nIs another process") || text.contains("\"write\" lock"),
        "qemu on n3 failed for another reason: {text}"
    );
    println!("locks: qemu on n3 says {}", text.trim());

    std::io::Write::write_all(&mut input, b"quit\n")?;
    ensure!(wait::exit_within(&mut first, GRANTED)?.is_some(), "qemu on n1 did not quit");
    // Free again.
    let mut again = lab.command("n3");
    let script = format!("echo quit | {} -monitor stdio", machine.join(" "));
    wait::run(again.args(["sh", "-c", &script]), Duration::from_secs(30))?
        .ok("qemu on n3 after n1 has quit")?;
    Ok(())
}
