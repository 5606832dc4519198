//! A request loop that hangs is reported and replaced under open files. One that waits for the storage is left alone.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::wait;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const ALERT_LIMIT: Duration = Duration::from_secs(15);
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// Twice as long as a hang takes to be reported.
const STALL: Duration = Duration::from_secs(20);
const DEADLINE: Duration = Duration::from_secs(120);
const BLOCK: u64 = 4096;

/// Stops only the threads of the request loop, and reaps them when csvfs is killed.
const STOP_LOOP: &str = "
import ctypes, os, pathlib, sys
PTRACE_SEIZE, PTRACE_INTERRUPT, WALL = 0x4206, 0x4207, 0x40000000
pid = int(open(sys.argv[1]).read())
tasks = pathlib.Path(f'/proc/{pid}/task')
def is_loop(task):
    try: return (task / 'comm').read_text().startswith('fuse-pump')
    except OSError: return False
ptrace = ctypes.CDLL(None).ptrace
for thread in [int(task.name) for task in tasks.iterdir() if is_loop(task)]:
    if ptrace(PTRACE_SEIZE, thread, None, None) == 0:
        ptrace(PTRACE_INTERRUPT, thread, None, None)
        os.waitpid(thread, WALL)
        print('stopped', flush=True)
try:
    while True: os.waitpid(-1, WALL)
except ChildProcessError: pass
";

fn csvfs_pid(lab: &Lab, node: &str) -> Result<String> {
    lab.sh(node, &format!("cat /run/csv/{VOLUME}.pid"))
}

fn stop_loop(lab: &Lab, node: &str) -> Result<Child> {
    let mut command = lab.command(node);
    command.args(["python3", "-c", STOP_LOOP, &format!("/run/csv/{VOLUME}.pid")]);
    let mut tracer = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(tracer.stdout.as_mut().expect("piped")).read_line(&mut line)?;
    ensure!(line == "stopped\n", "the request loop of {node} could not be stopped");
    Ok(tracer)
}

/// n2 is the coordinator.
fn check_recovery(node: &str) -> Result<()> {
    let lab = Lab::up_with("hung-loop", &["--size", "512M", "--all-paths"])?;
    lab.move_volume("n2")?;
    lab.wait_mode(node, "direct")?;
    let mut agent = NodeAgent::start(&lab, node, MOUNT)?;
    let how = How { create: true, direct: true, ..How::default() };
    let write = |block: u64| Op::Write { slot: 0, offset: block * BLOCK, len: BLOCK, seed: 1 };
    let written = Reply::Count { count: BLOCK };
    agent.expect(&Op::Open { slot: 0, name: "file".into(), how }, &Reply::Done)?;
    agent.expect(&write(0), &written)?;
    let before = csvfs_pid(&lab, node)?;

    let mut tracer = stop_loop(&lab, node)?;
    let began = Instant::now();
    agent.send(&write(1))?;
    wait::until("the alert", ALERT_LIMIT, || {
        let alerts = lab.ctl("n3", &["alert", "list"])?;
        Ok(alerts.contains(&format!("{node} (its csvfs is hung")).then_some(()))
    })?;
    let alerted = began.elapsed();
    let row = lab.state(node)?;
    ensure!(row.mode == "paused" && row.reason.contains("request loop"), "{row:?}");
    let reply = agent.answer(RECOVERY_LIMIT.saturating_sub(began.elapsed()))?;
    ensure!(reply.as_ref() == Some(&written), "the write that waited: {reply:?}");
    println!("{node}: alert after {alerted:.1?}, recovered after {:.1?}", began.elapsed());

    agent.expect(&write(2), &written)?;
    agent.stop()?;
    ensure!(wait::exit_within(&mut tracer, DEADLINE)?.is_some(), "the hung thread still exists");
    ensure!(csvfs_pid(&lab, node)? != before, "csvfs was not restarted");
    lab.wait_mode(node, "direct")?;
    lab.sh("n3", &format!("test $(wc -c <{MOUNT}/file) = {}", 3 * BLOCK))?;
    let events = lab.ctl(node, &["events", "--local"])?;
    ensure!(events.contains("requests-hung") && events.contains("csvfs-stuck"), "{events}");
    ensure!(!events.contains("files-lost") && !events.contains("data-lost"), "{events}");
    lab.finish()
}

#[test]
fn a_hung_loop_of_a_data_server_is_replaced() -> Result<()> {
    check_recovery("n1")
}

#[test]
fn a_hung_loop_of_the_coordinator_is_replaced() -> Result<()> {
    check_recovery("n2")
}

/// Each node has more asynchronous reads than the kernel has slots.
#[test]
fn a_stalled_lun_is_no_hang() -> Result<()> {
    let lab = Lab::up_with("stalled-lun", &["--size", "512M", "--all-paths", "--array"])?;
    lab.move_volume("n2")?;
    lab.wait_mode("n1", "direct")?;
    lab.sh("n2", &format!("dd if=/dev/urandom of={MOUNT}/image bs=1M count=16 conv=fsync"))?;
    let nodes = ["n1", "n2"];
    let read = format!(
        "fio --name=deep --filename={MOUNT}/image --readonly --ioengine=libaio --direct=1 --rw=randread --bs=4k \
         --iodepth=1200 --time_based --runtime=15"
    );
    let mut readers = Vec::new();
    for node in nodes {
        let (pid, reads) = (csvfs_pid(&lab, node)?, lab.state(node)?.io.direct_reads);
        readers.push((node, pid, lab.command(node).args(["sh", "-c", &read]).stdout(Stdio::null()).spawn()?));
        wait::until("reads", DEADLINE, || Ok((lab.state(node)?.io.direct_reads > reads).then_some(())))?;
    }
    lab.lab("array", &["stall"])?;
    std::thread::sleep(STALL);
    lab.lab("array", &["heal"])?;
    for (node, pid, mut reader) in readers {
        let status = wait::exit_within(&mut reader, DEADLINE)?;
        ensure!(status.is_some_and(|status| status.success()), "fio on {node}: {status:?}");
        let events = lab.ctl(node, &["events", "--local"])?;
        ensure!(!events.contains("requests-hung") && csvfs_pid(&lab, node)? == pid, "{events}");
    }
    lab.finish()
}

/// Dirties every other page, and writes them back when its input ends.
const SCATTER: &str = "
import mmap, os, sys
mapping = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
mapping[::8192] = b'x' * (len(mapping) // 8192)
print('dirty', flush=True)
sys.stdin.read()
mapping.flush()
";

#[test]
fn writeback_leaves_slots_for_other_io() -> Result<()> {
    let lab = Lab::up_with("slots", &["--size", "512M", "--all-paths", "--array"])?;
    lab.wait_mode("n1", "direct")?;
    lab.sh("n1", &format!("dd if=/dev/zero of={MOUNT}/file bs=1M count=10 conv=fsync"))?;
    let limit = format!(
        "unshare -m sh -c 'mount -t fusectl none /mnt && cat /mnt/$(($(stat --cached=always -c \"%Hd << 20 | %Ld\" {MOUNT}/)))/max_background'"
    );
    let slots = || anyhow::Ok(lab.sh("n1", &limit)?.trim().parse::<u32>()?);
    let mut command = lab.command("n1");
    command.args(["python3", "-c", SCATTER, &format!("{MOUNT}/file")]);
    let mut writer = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    BufReader::new(writer.stdout.as_mut().expect("piped")).read_line(&mut String::new())?;
    let usual = slots()?;
    lab.lab("array", &["stall"])?;
    drop(writer.stdin.take());
    let raised = wait::until("more slots", DEADLINE, || Ok((slots()? > usual).then_some(())));
    lab.lab("array", &["heal"])?;
    raised?;
    ensure!(wait::exit_within(&mut writer, DEADLINE)?.is_some_and(|status| status.success()), "msync failed");
    lab.finish()
}
