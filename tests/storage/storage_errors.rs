//! Trouble of the LUN that is none of a node's: a damaged block, a file system that shuts itself down, and
//! I/O that stands still. No healthy node is fenced for it, the volume does not go round the cluster, and
//! nobody suffers who need not.

use anyhow::{Context as _, ensure};
use csv_lun::reservation::Reservations;
use csv_lun::sys::limit_loop_device;
use csv_tests::driver::Node as _;
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::wait;
use csv_types::NodeId;
use serde::Deserialize;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(60);
/// What a program waits for a block that cannot be read, at most.
const DAMAGED_LIMIT: Duration = Duration::from_secs(15);
/// For so long the file system is shut down again as soon as somebody has it.
const IN_VAIN: Duration = Duration::from_secs(20);
/// Ownerships in that time: the first two follow at once, then the waits are 5, 10 and 20 s.
const OWNERSHIPS_MAX: u64 = 5;

/// A row of `csvctl volume list --json`.
#[derive(Debug, Deserialize)]
struct Volume {
    state: String,
    reason: String,
    owner: Option<String>,
    epoch: u64,
}

fn volume(lab: &Lab) -> anyhow::Result<Volume> {
    let mut rows: Vec<Volume> = serde_json::from_str(&lab.ctl("n1", &["volume", "list", "--json"])?)?;
    rows.pop().context("no volume")
}

/// One block of a file cannot be read or written on a node, the owner or another. The program that asks is
/// told so, everything else goes on, and the volume stays.
#[test]
fn a_damaged_block_moves_no_volume() -> anyhow::Result<()> {
    let lab = Lab::up_with("damaged", &["--size", "512M"])?;
    let before = volume(&lab)?;
    let file = format!("{MOUNT}/file");
    lab.sh("n1", &format!("dd if=/dev/urandom of={file} bs=1M count=8 oflag=direct conv=fsync status=none"))?;
    let sum = lab.sh("n1", &format!("b3sum < {file}"))?;
    let extent = lab.map("n1", "file")?.into_iter().next().context("no extent")?;
    let at = extent.lun_offset + (1 << 20);
    for node in ["n2", "n1"] {
        lab.lab("damage-path", &[node, "--at", &at.to_string()])?;
        let dd = |what: &str| format!("dd {what} bs=4096 count=1 conv=notrunc status=none");
        let begun = Instant::now();
        for io in [
            format!("if={file} of=/dev/null iflag=direct skip=256"),
            format!("if=/dev/zero of={file} oflag=direct seek=256"),
        ] {
            let text = lab.exec(node, &["sh", "-c", &dd(&io)], DEADLINE)?.failed(&io)?;
            ensure!(text.contains("Input/output error"), "{node}: {text}");
        }
        let took = begun.elapsed();
        ensure!(took < 2 * DAMAGED_LIMIT, "{node} was told after {} ms", took.as_millis());
        lab.sh(node, &dd(&format!("if={file} of=/dev/null iflag=direct skip=257")))?;
        let row = lab.state(node)?;
        ensure!(row.mode == "direct", "{node} is {} ({})", row.mode, row.reason);
        let events = lab.ctl(node, &["events", "--local"])?;
        ensure!(events.matches("io-error").count() >= 2, "no event for each I/O on {node}:\n{events}");
        let told = format!("{node}: I/O on file");
        wait::until("the cluster to be told", DEADLINE, || {
            let events = lab.ctl("n1", &["events"])?;
            ensure!(events.matches(&told).count() == 1, "not once for all I/O on {node}:\n{events}");
            Ok(Some(()))
        })?;
        lab.lab("heal-path", &[node])?;
        println!("damaged: {node} was told EIO twice in {} ms", took.as_millis());
    }
    ensure!(lab.sh("n2", &format!("b3sum < {file}"))? == sum, "the file changed");
    let after = volume(&lab)?;
    ensure!((after.epoch, &after.owner) == (before.epoch, &before.owner), "it moved: {before:?}, {after:?}");
    lab.finish()
}

/// As the file system does by itself when it cannot write its journal.
fn shut_down(lab: &Lab, node: &str) -> anyhow::Result<()> {
    lab.sh(node, &shutdown_script()).map(drop)
}

fn shutdown_script() -> String {
    format!(
        "for f in /proc/$(cat /run/csv/{VOLUME}.pid)/fd/*; do \
             if [ -d $f/.csvfs/orphans ]; then xfs_io -x -c shutdown $f; exit; fi; \
         done; echo no file system is mounted; exit 1"
    )
}

fn make_files(lab: &Lab, node: &str, tag: &str) -> anyhow::Result<()> {
    let script = format!(
        "cd {MOUNT}; for i in $(seq 50); do echo $i > {tag}-$i; sync {tag}-$i; done; \
         for i in $(seq 50); do [ $(cat {tag}-$i) = $i ]; done"
    );
    lab.sh(node, &script).with_context(|| format!("{node} works on files {tag}"))?;
    Ok(())
}

/// Returns the volume as its next owner has it.
fn recovers_from_a_shutdown(lab: &Lab) -> anyhow::Result<Volume> {
    let before = volume(lab)?;
    make_files(lab, "n1", "before")?;
    shut_down(lab, before.owner.as_deref().context("no owner")?)?;
    let begun = Instant::now();
    // A data server's calls wait, and are answered by the next owner.
    make_files(lab, "n1", "after")?;
    println!("shutdown: n1 went on after {} ms at most", begun.elapsed().as_millis());
    let after = volume(lab)?;
    ensure!(after.state == "Online" && after.epoch == before.epoch + 1, "{before:?}, {after:?}");
    let events = lab.ctl("n1", &["events"])?;
    ensure!(!events.contains("must be fenced"), "somebody was fenced:\n{events}");
    Ok(after)
}

#[test]
fn an_ext4_that_shut_down_is_recovered() -> anyhow::Result<()> {
    let setup = Setup::new("ext4down", &["--size", "512M", "--all-paths"]).fs("ext4", BOTH_FILE_SYSTEMS);
    let lab = Lab::start(setup)?;
    recovers_from_a_shutdown(&lab)?;
    lab.finish()
}

/// The owner gives a file system up that has shut down, and the next one recovers it: the others notice
/// nothing. When that happens to each owner at once, the volume waits, and says why.
#[test]
fn a_file_system_that_shut_down_is_recovered() -> anyhow::Result<()> {
    let lab = Lab::up_with("shutdown", &["--size", "512M", "--all-paths"])?;
    let after = recovers_from_a_shutdown(&lab)?;

    let (begun, mut said) = (Instant::now(), String::new());
    while begun.elapsed() < IN_VAIN {
        let now = volume(&lab)?;
        if now.state == "Online"
            && let Some(owner) = &now.owner
        {
            // It may have been given up in between.
            shut_down(&lab, owner).ok();
        } else if now.reason.contains("as on the previous owner") {
            said = now.reason;
        }
    }
    let epochs = volume(&lab)?.epoch - after.epoch;
    println!("in vain: {epochs} ownerships in {} s: {said}", IN_VAIN.as_secs());
    ensure!(epochs <= OWNERSHIPS_MAX, "{epochs} ownerships in {} s", IN_VAIN.as_secs());
    ensure!(said.contains("the file system failed"), "volume list does not say why it waits: {said:?}");
    ensure!(lab.ctl("n1", &["events"])?.contains(" 3015 "), "no event says why it waits");
    wait::until("the volume to come back", DEADLINE, || Ok((volume(&lab)?.state == "Online").then_some(())))?;
    for tag in ["before", "after"] {
        let count = lab.sh("n3", &format!("ls {MOUNT} | grep -c ^{tag}-"))?;
        ensure!(count.trim() == "50", "{count} files {tag}");
    }
    make_files(&lab, "n3", "end")?;
    lab.finish()
}

/// Applications on the coordinator outlive its mount, so the files and directories that they hold open must too.
#[test]
fn new_files_on_the_coordinator_survive_a_shutdown() -> anyhow::Result<()> {
    let lab = Lab::up_with("newfiles", &["--size", "512M", "--all-paths"])?;
    let script = format!(
        "set -e; mkdir {MOUNT}/new; cd {MOUNT}/new; exec 3> open; ({}); \
         echo first >&3; echo second > other; sync open other . ..",
        shutdown_script()
    );
    let before = volume(&lab)?;
    lab.sh(before.owner.as_deref().context("no owner")?, &script)?;
    let contents = lab.sh("n1", &format!("cd {MOUNT}/new && cat open other"))?;
    ensure!(contents.trim() == "first\nsecond", "the files hold {contents:?}");
    ensure!(volume(&lab)?.epoch > before.epoch, "the volume was not mounted again");
    lab.finish()
}

/// On the coordinator, symlink and append return before the commit. Applications outlive a fence, and those changes do not.
#[test]
fn fsync_reports_what_a_fenced_coordinator_lost() -> anyhow::Result<()> {
    const PROGRAM: &str = r#"
import os, sys, time
os.chdir(sys.argv[1])
os.mkdir("changed"); os.mkdir("old")
files = [os.open("data", os.O_RDWR | os.O_CREAT | os.O_APPEND)]
files += [os.open(name, os.O_RDONLY) for name in ("changed", "old")]
def errno(call, *args):
    try: return call(*args) or 0
    except OSError as error: return error.errno
os.symlink("x", "old/link"); os.write(files[0], b"x")
time.sleep(2.5)
open(sys.argv[2] + "/ready", "w").close()
made = 0
while not os.path.exists(sys.argv[2] + "/go"):
    made += errno(os.symlink, "x", "changed/%d" % made) == 0
    time.sleep(0.01)
first, again = [[errno(os.fsync, file) for file in files] for _ in range(2)]
assert first[0] == 5 and first[2] == 0 and again == [0, 0, 0], (first, again)
assert first[1] == 5 or len(os.listdir("changed")) >= made, "fsync succeeded for lost names"
"#;
    let lab = Lab::up_with("fsyncdir", &["--size", "512M", "--all-paths"])?;
    let owner = lab.owner("n1")?;
    let others: Vec<&String> = lab.nodes().iter().filter(|node| **node != owner).collect();
    let (dir, argv) = (lab.dir().display().to_string(), ["/usr/bin/python3", "-c", PROGRAM, MOUNT]);
    let mut program = lab.command(&owner).args(argv).arg(&dir).spawn()?;
    wait::until("the changes", DEADLINE, || Ok(lab.dir().join("ready").exists().then_some(())))?;
    lab.lab("partition", &[&owner])?;
    let next = wait::until("another coordinator", DEADLINE, || {
        lab.sh(others[0], &format!("ls {MOUNT}"))?;
        Ok(Some(lab.owner(others[0])?).filter(|next| others.contains(&next)))
    })?;
    // The ownership that the node hears of last has ended cleanly.
    lab.move_volume(others.iter().find(|node| ***node != next).context("there is no third node")?)?;
    lab.lab("heal", &[])?;
    std::fs::write(lab.dir().join("go"), "")?;
    let status = wait::exit_within(&mut program, 2 * DEADLINE)?.context("fsync hangs")?;
    ensure!(status.success(), "the program's checks failed");
    lab.finish()
}

/// Longest that metadata may take while a LUN stands still, on a busy machine.
const BESIDE_MAX: Duration = Duration::from_secs(5);
/// Readers of a file that hangs: more than a small pool has threads.
const HUNG_READERS: u32 = 300;

/// Of the file that hangs so much is read, from its beginning.
const BLOCKS_READ: u64 = 64;

/// Starts programs that each read a block of a file directly, on `node`, and are not waited for. They write to a
/// directory that only this life of the node has.
fn read_hung(lab: &Lab, node: &str, name: &str, count: u32) -> anyhow::Result<()> {
    let script = format!(
        "for i in $(seq {count}); do \
             (out=/run/csv/hung-{name}-$i; \
              dd if={MOUNT}/{name} of=$out bs=4096 count=1 skip=$((i % {BLOCKS_READ})) iflag=direct status=none; \
              echo $? > $out.status) < /dev/null > /dev/null 2>&1 & \
         done"
    );
    lab.sh(node, &script).map(drop)
}

fn none_ended(lab: &Lab, node: &str, name: &str) -> anyhow::Result<()> {
    let ended = lab.sh(node, &format!("ls /run/csv | grep -c 'hung-{name}-.*status' || true"))?;
    ensure!(ended.trim() == "0", "{node}: {} reads of {name} ended that were to hang", ended.trim());
    Ok(())
}

/// What must go on, each within [`BESIDE_MAX`].
fn beside(lab: &Lab, node: &str, tag: &str, steps: &[&str]) -> anyhow::Result<()> {
    let mut slowest = Duration::ZERO;
    for step in steps {
        let begun = Instant::now();
        lab.exec(node, &["sh", "-ec", step], BESIDE_MAX)?.ok(&format!("{tag}: {node}: {step}"))?;
        slowest = slowest.max(begun.elapsed());
    }
    println!("{tag}: {node}: the slowest of {} steps took {} ms", steps.len(), slowest.as_millis());
    Ok(())
}

/// I/O on one file stands still, or on the whole LUN as one node reaches it. Everything that does not need it
/// goes on there, and the I/O ends well when the LUN does.
#[test]
fn io_that_hangs_stops_nothing_else() -> anyhow::Result<()> {
    let lab = Lab::up_with("hung", &["--size", "512M"])?;
    let (file, other) = (format!("{MOUNT}/file"), format!("{MOUNT}/other"));
    for file in [&file, &other] {
        lab.sh(
            "n1",
            &format!("dd if=/dev/urandom of={file} bs=1M count=4 oflag=direct conv=fsync status=none"),
        )?;
    }
    // The first piece of the file is as large as all that is read of it.
    let extent = lab.map("n1", "file")?.into_iter().next().context("no extent")?;
    ensure!(extent.len >= BLOCKS_READ * 4096, "{extent:?}");
    let (at, len) = (extent.lun_offset.to_string(), extent.len.to_string());
    let metadata = [
        format!("stat {file}; ls -l {MOUNT}; stat -f {MOUNT}"),
        format!(
            "mkdir {MOUNT}/d; echo 1 > {MOUNT}/d/new; mv {MOUNT}/d/new {MOUNT}/d/n; cat {MOUNT}/d/n; rm -r {MOUNT}/d"
        ),
    ];
    let io = [
        format!("dd if={other} of=/dev/null bs=4096 count=64 iflag=direct status=none"),
        format!("dd if=/dev/zero of={other} bs=4096 count=64 oflag=direct conv=notrunc,fsync status=none"),
    ];
    let all: Vec<&str> = metadata.iter().chain(&io).map(String::as_str).collect();
    for node in ["n1", "n2"] {
        lab.sh(node, &format!("dd if={file} of=/dev/null bs=4096 count=4 iflag=direct status=none"))?;
        lab.lab("hang-path", &[node, "--at", &at, "--len", &len])?;
        read_hung(&lab, node, "file", 1)?;
        beside(&lab, node, "one I/O of one file", &all)?;
        read_hung(&lab, node, "file", HUNG_READERS)?;
        beside(&lab, node, "many of one file", &all)?;
        none_ended(&lab, node, "file")?;
        if node == "n1" {
            // Of the owner nothing can be asked when its file system stands still.
            lab.lab("hang-path", &[node])?;
            read_hung(&lab, node, "other", 100)?;
            let sync = format!("for i in $(seq 100); do sync {other} < /dev/null > /dev/null 2>&1 & done");
            lab.sh(node, &sync)?;
            beside(&lab, node, "the whole LUN", &metadata.each_ref().map(String::as_str))?;
            none_ended(&lab, node, "other")?;
        }
        lab.lab("heal-path", &[node])?;
        wait::until("the reads to end", DEADLINE, || {
            let ended = lab.sh(node, "cat /run/csv/hung-file-*.status | grep -c ^0 || true")?;
            Ok((ended.trim() == HUNG_READERS.to_string()).then_some(()))
        })?;
        let same = format!(
            "for i in $(seq {HUNG_READERS}); do \
                 dd if={file} bs=4096 count=1 skip=$((i % {BLOCKS_READ})) status=none | cmp - /run/csv/hung-file-$i; \
             done; rm /run/csv/hung-*"
        );
        lab.sh(node, &same)?;
        let row = lab.state(node)?;
        ensure!(row.mode == "direct", "{node} is {} ({})", row.mode, row.reason);
    }
    lab.finish()
}

/// A node is stopped while a write of its own is under way. Only a fence aborts that, so the node must not give its key back.
#[test]
fn a_node_that_stops_with_io_under_way_is_fenced() -> anyhow::Result<()> {
    let lab = Lab::up_with("stuck", &["--size", "512M"])?;
    let (write, written) =
        (Op::Write { slot: 0, offset: 0, len: 4096, seed: 1 }, Reply::Count { count: 4096 });
    // The node that has made the cluster holds the reservation, and is fenced at its first stop for that reason.
    lab.lab("restart", &["n1"])?;
    let count = |event: &str| anyhow::Ok(lab.ctl("n2", &["events"])?.matches(event).count());
    for (hangs, event) in [(false, "n1 has released its access"), (true, "n1 can no longer write to volume")]
    {
        lab.wait_mode("n1", "direct")?;
        let mut program = NodeAgent::start(&lab, "n1", MOUNT)?;
        let how = How { create: true, direct: true, ..How::default() };
        program.expect(&Op::Open { slot: 0, name: "file".into(), how }, &Reply::Done)?;
        program.expect(&write, &written)?;
        if hangs {
            lab.lab("hang-path", &["n1"])?;
            program.send(&write)?;
            let early = program.answer(Duration::from_secs(1))?;
            ensure!(early.is_none(), "the write does not hang: {early:?}");
        }
        let before = count(event)?;
        lab.lab("stop", &["n1"])?;
        wait::until(event, DEADLINE, || Ok((count(event)? > before).then_some(())))?;
        lab.lab("restart", &["n1"])?;
    }
    lab.finish()
}

/// A flush of the LUN fails, and whatever was in its cache is lost. Every program that has written since the
/// last one is told, once, whoever of them asks first, and although the next flush succeeds.
#[test]
fn a_flush_that_failed_is_told_to_everybody() -> anyhow::Result<()> {
    const LEN: u64 = 1 << 20;
    let lab = Lab::up_with("flush", &["--size", "512M"])?;
    lab.sh(
        "n1",
        &format!(
            "for f in a b; do dd if=/dev/zero of={MOUNT}/$f bs=1M count=1 oflag=direct conv=fsync; done"
        ),
    )?;
    let mut programs = Vec::new();
    for (name, writes) in [("a", true), ("a", true), ("a", false), ("b", true), ("b", false)] {
        let mut program = NodeAgent::start(&lab, "n1", MOUNT)?;
        let how = How { direct: true, ..How::default() };
        program.expect(&Op::Open { slot: 0, name: name.into(), how }, &Reply::Done)?;
        if writes {
            program
                .expect(&Op::Write { slot: 0, offset: 0, len: LEN, seed: 1 }, &Reply::Count { count: LEN })?;
        }
        programs.push(program);
    }
    let direct = lab.state("n1")?.io.direct_writes;
    ensure!(direct > 0, "nothing was written to the LUN");
    lab.lab("lose-cache", &["n1"])?;
    for round in ["told", "told once"] {
        for (number, program) in programs.iter_mut().enumerate() {
            // This closes a duplicate of the descriptor and ignores the result, as a child process does.
            program.call(&Op::ReadCells { slot: 0, by: csv_tests::ops::By::Map, at: 0, cells: 1 })?;
            let reply = program.call(&Op::Sync { slot: 0 })?;
            let lost = matches!(reply, Reply::Failed { errno: libc::EIO });
            ensure!(lost == (round == "told"), "program {number}, to be {round}: {}", reply.brief());
        }
    }
    let mut later = NodeAgent::start(&lab, "n1", MOUNT)?;
    later.expect(&Op::Open { slot: 0, name: "a".into(), how: How::default() }, &Reply::Done)?;
    later.expect(&Op::Sync { slot: 0 }, &Reply::Done)?;
    programs.push(later);
    let row = lab.state("n1")?;
    ensure!(row.mode == "direct", "n1 is {} ({})", row.mode, row.reason);
    let events = lab.ctl("n1", &["events", "--local"])?;
    ensure!(events.contains("data-lost"), "no event:\n{events}");
    programs.into_iter().try_for_each(NodeAgent::stop)?;
    lab.finish()
}

/// Opens a file of 1 MiB that is in no node's cache.
fn open_uncached(lab: &Lab, node: &str) -> anyhow::Result<NodeAgent> {
    let create = format!("dd if=/dev/zero of={MOUNT}/file bs=1M count=1 oflag=direct conv=fsync");
    lab.sh(&lab.owner(node)?, &create)?;
    let mut program = NodeAgent::start(lab, node, MOUNT)?;
    let how = How { direct: true, ..How::default() };
    program.expect(&Op::Open { slot: 0, name: "file".into(), how }, &Reply::Done)?;
    Ok(program)
}

/// Starts `op` while the array fails. The array returns before the coordinator gives up its path. Returns whether the call
/// reached the coordinator's file system during the outage.
fn call_in_brief_outage(
    lab: &Lab,
    program: &mut NodeAgent,
    op: &Op,
    expected: &Reply,
) -> anyhow::Result<bool> {
    const OUTAGE: Duration = Duration::from_millis(200);
    let before = volume(lab)?;
    lab.lab("array", &["fail"])?;
    program.send(op)?;
    std::thread::sleep(OUTAGE);
    lab.lab("array", &["heal"])?;
    let reply = program.answer(DEADLINE)?.with_context(|| format!("{op:?} hangs"))?;
    ensure!(reply == *expected, "{op:?}: {}", reply.brief());
    Ok(volume(lab)?.epoch != before.epoch)
}

/// Repeats an attempt that has missed the outage.
fn until_hit(mut attempt: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    const ATTEMPTS_MAX: u32 = 20;
    for _ in 0..ATTEMPTS_MAX {
        if attempt()? {
            return Ok(());
        }
    }
    anyhow::bail!("none of {ATTEMPTS_MAX} calls reached the coordinator's file system during an outage")
}

/// A flush that failed for lack of a path has left the data in the array's cache.
#[test]
fn a_brief_outage_fails_no_flush_on_the_coordinator() -> anyhow::Result<()> {
    const LEN: u64 = 1 << 20;
    let lab = Lab::up_with("brief", &["--size", "512M", "--all-paths", "--array"])?;
    let owner = lab.owner("n1")?;
    until_hit(|| {
        let mut program = open_uncached(&lab, &owner)?;
        program.expect(&Op::Write { slot: 0, offset: 0, len: LEN, seed: 1 }, &Reply::Count { count: LEN })?;
        let sum = || lab.sh(&owner, &format!("dd if={MOUNT}/file bs=1M iflag=direct status=none | b3sum"));
        let written = sum()?;
        let is_hit = call_in_brief_outage(&lab, &mut program, &Op::Sync { slot: 0 }, &Reply::Done)?;
        ensure!(sum()? == written, "the file changed");
        program.stop().map(|()| is_hit)
    })?;
    lab.finish()
}

/// The first small write goes to the coordinator, which must read the rest of the block. Its file system survives that error.
#[test]
fn a_brief_outage_fails_no_call_of_a_data_server() -> anyhow::Result<()> {
    const LEN: u64 = 512;
    let lab = Lab::up_with("brief", &["--size", "512M", "--all-paths", "--array"])?;
    until_hit(|| {
        let mut program = open_uncached(&lab, "n1")?;
        let write = Op::Write { slot: 0, offset: 0, len: LEN, seed: 1 };
        let is_hit = call_in_brief_outage(&lab, &mut program, &write, &Reply::Count { count: LEN })?;
        program.expect(&Op::Sync { slot: 0 }, &Reply::Done)?;
        program.stop()?;
        let written = lab.sh("n3", &format!("head -c {LEN} {MOUNT}/file | tr -d '\\0' | wc -c"))?;
        ensure!(written.trim() != "0", "the write was lost");
        Ok(is_hit)
    })?;
    lab.finish()
}

#[test]
fn a_node_that_the_lun_keeps_rejecting_redirects_its_writes() -> anyhow::Result<()> {
    let lab = Lab::up_with("rejected", &["--size", "512M"])?;
    let coordinator = Reservations::open(&lab.lun_device("n2")?)?;
    let keys = || anyhow::Ok(coordinator.read_keys()?.keys);
    // The lab's nodes have the IDs that their names say.
    let is_of =
        |key: u64, node| csv_cluster::db::parse_key(key).is_some_and(|parts| parts.node == NodeId(node));
    let own = keys()?.into_iter().find(|key| is_of(*key, 2)).context("n2 has no key")?;
    let write =
        format!("dd if=/dev/zero of={MOUNT}/file bs=4k count=1 oflag=direct conv=notrunc status=none");
    lab.sh("n1", &write)?;
    let mut failed_write = None;
    wait::until("n1 stops registering", DEADLINE, || {
        let victims: Vec<u64> = keys()?.into_iter().filter(|key| is_of(*key, 1)).collect();
        coordinator.fence(own, &victims)?;
        failed_write = failed_write.take().or(lab.sh("n1", &write).err());
        Ok(lab.ctl("n1", &["events", "--local"])?.contains("keeps rejecting").then_some(()))
    })?;
    failed_write.map_or(Ok(()), Err)?;
    lab.sh("n1", &write)?;
    let row = lab.state("n1")?;
    ensure!(row.mode.ends_with("redirected"), "n1 is {} ({})", row.mode, row.reason);
    lab.wait_mode("n1", "direct")?;
    let events = lab.ctl("n1", &["events", "--local"])?;
    ensure!(!events.contains("block-redirected to paused"), "the redirected I/O was paused:\n{events}");
    lab.sh("n1", &write)?;
    ensure!(lab.owner("n1")? == "n2", "the coordinator changed");
    lab.finish()
}

/// Only one node's device is too small, so the other nodes still reach all blocks.
#[test]
fn a_device_that_shrinks_counts_as_a_failed_path() -> anyhow::Result<()> {
    let setup = Setup::new("shrunk", &["--size", "512M", "--all-paths"]);
    let lab = Lab::start(setup.fs("xfs", "ext4 loses its cached metadata when a loop device shrinks"))?;
    let file = format!("{MOUNT}/file");
    let write =
        format!("dd if=/dev/urandom of={file} bs=1M count=4 oflag=direct conv=notrunc,fsync status=none");
    let sum = |node| lab.sh(node, &format!("dd if={file} bs=1M iflag=direct status=none | b3sum"));
    ensure!(lab.owner("n1")? == "n2", "n2 is not the coordinator");
    lab.sh("n3", &write)?;
    for node in ["n1", "n2"] {
        let before = sum("n3")?;
        let device = File::open(lab.lun_device(node)?)?;
        limit_loop_device(device.as_fd(), 4096)?;
        ensure!(sum(node)? == before, "the read on {node} failed or returned other data");
        lab.sh(node, &write)?;
        let written = sum("n3")?;
        ensure!(written != before, "the write of {node} was lost");
        if node == "n2" {
            ensure!(lab.owner("n3")? != "n2", "the volume stayed on n2");
        } else {
            let row = lab.wait_mode(node, "block-redirected")?;
            ensure!(row.reason.contains("shrank"), "{node} is redirected for another reason: {}", row.reason);
        }
        limit_loop_device(device.as_fd(), 0)?;
        lab.wait_mode(node, "direct")?;
        ensure!(sum(node)? == written, "{node} read other data after the size was restored");
    }
    lab.finish()
}
