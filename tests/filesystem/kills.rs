//! Processes are killed at random under the load of n1 (direct) and n3 (block-redirected): the csvfs of the
//! coordinator, and that under the load itself, which csvd starts again, SMB workers, smbd, csvd of any node. Applications wait and go on: no error,
//! no wrong byte, and every call has the one outcome that the model has, though its first try may have been killed
//! between its doing and its answer.

use anyhow::{Context as _, ensure};
use csv_tests::driver::{Driver, Node as _};
use csv_tests::fio::Fio;
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use csv_tests::membership::{kill_csvd, replace_csvfs, start_csvd, wait_state};
use csv_tests::model::Model;
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::rng::{self, Rng};
use csv_tests::wait;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(300);
/// csvd waits longer before each restart, up to 30 s.
const BACK_DEADLINE: Duration = Duration::from_secs(90);

fn kills() -> u32 {
    if csv_tests::full() { 40 } else { 8 }
}

/// The load of n1 is not to lose the csvfs that it stands on, so n2 gets the volume back that it lost: with its csvfs, or with a
/// csvd that was not back in time on a busy machine.
fn own_by_n2(lab: &Lab) -> anyhow::Result<()> {
    let owner = wait::until("the volume to have an owner", BACK_DEADLINE, || {
        Ok(Some(lab.owner("n1")?).filter(|owner| !owner.is_empty()))
    })?;
    if owner == "n2" {
        return Ok(());
    }
    lab.wait_mode("n2", "direct")?;
    lab.move_volume("n2")
}

/// Kills something. Gives what it was.
fn strike(lab: &Lab, rng: &mut Rng) -> anyhow::Result<String> {
    match rng.below(6) {
        0 | 1 => {
            own_by_n2(lab)?;
            let epoch = lab.state("n1")?.epoch;
            lab.sh("n2", &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))?;
            wait::until("a new epoch on n1 and n3", BACK_DEADLINE, || {
                let back = |node: &str| lab.state(node).map(|row| row.epoch > epoch);
                Ok((back("n1")? && back("n3")?).then_some(()))
            })?;
            Ok("csvfs of the coordinator".into())
        }
        2 => {
            lab.use_smb(true)?;
            // They start on demand.
            std::thread::sleep(Duration::from_secs(1));
            let workers = lab.sh("n3", "pgrep -x csv-smbc || true")?;
            let workers: Vec<&str> = workers.split_whitespace().collect();
            let Some(worker) = workers.get(rng.index(workers.len())) else {
                return Ok("no SMB worker, there is none".into());
            };
            lab.sh("n3", &format!("kill -KILL {worker} || true"))?;
            Ok("an SMB worker of n3".into())
        }
        3 => {
            lab.sh("n2", "pkill -KILL -x smbd || true")?;
            lab.use_smb(false)?;
            Ok("smbd".into())
        }
        4 => {
            let node = ["n1", "n3"][rng.index(2)];
            replace_csvfs(lab, node, &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))?;
            Ok(format!("csvfs of {node}, under the load"))
        }
        _ => {
            let node = ["n1", "n2", "n3"][rng.index(3)];
            kill_csvd(lab, node)?;
            start_csvd(lab, node)?;
            wait::until(&format!("csvd of {node}"), BACK_DEADLINE, || lab.state(node).map(Some))?;
            Ok(format!("csvd of {node}"))
        }
    }
}

/// Kills at random times until it is done or the other end of `stop` is gone.
fn killer(lab: &Lab, seed: u64, stop: &Receiver<()>) -> anyhow::Result<u32> {
    let mut rng = Rng::new(seed ^ 0x6b11);
    for done in 0..kills() {
        // The random time between two kills; ends early when the load has failed.
        let pause = Duration::from_millis(100 + rng.below(2500));
        if stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return Ok(done);
        }
        let what = strike(lab, &mut rng).with_context(|| format!("kill {done}"))?;
        println!("killed: {what}");
    }
    Ok(kills())
}

fn run(fs: &str) -> anyhow::Result<()> {
    let seed = rng::seed(&format!("kills on {fs}"));
    let lab = Lab::start(Setup::new("kills", &["--size", "4G"]).fs(fs, BOTH_FILE_SYSTEMS))?;
    lab.wait_mode("n1", "direct")?;
    lab.sh("n1", &format!("mkdir {MOUNT}/kills"))?;
    let dir = format!("{MOUNT}/kills");
    let fios = [Fio::start(&lab, "n1", "kills")?, Fio::start(&lab, "n3", "kills")?];
    let agents = vec![NodeAgent::start(&lab, "n1", &dir)?, NodeAgent::start(&lab, "n3", &dir)?];
    let mut driver = Driver::new(agents, Model::new(None), seed);
    let over = AtomicBool::new(false);
    let (stop, stopped) = channel();
    let mut steps = 0u64;
    let result = std::thread::scope(|scope| {
        let (lab, over) = (&lab, &over);
        let killing = scope.spawn(move || {
            let killed = killer(lab, seed, &stopped);
            over.store(true, Ordering::Relaxed);
            killed
        });
        let mut worked = Ok(());
        while worked.is_ok() && !over.load(Ordering::Relaxed) {
            worked = driver.run(20, |_| Ok(()));
            steps += 20;
        }
        drop(stop);
        let killed = killing.join().map_err(|_| anyhow::anyhow!("the killer panicked"))?;
        worked.and(killed)
    });
    for fio in fios {
        let ended = fio.stop(DEADLINE);
        if result.is_ok() {
            ended?;
        }
    }
    let killed = result?;
    driver.run(200, |_| Ok(()))?;
    for agent in driver.into_nodes() {
        agent.stop()?;
    }
    println!("kills on {fs}: {killed} kills, {} operations, seed {seed}", steps + 200);
    lab.finish()
}

/// Writes into a file of its own without fsync, through the coordinator.
fn write_unsynced(agent: &mut NodeAgent, name: &str) -> anyhow::Result<()> {
    let how = How { create: true, ..How::default() };
    for op in
        [Op::Open { slot: 1, name: name.into(), how }, Op::Write { slot: 1, offset: 0, len: 100, seed: 7 }]
    {
        let reply = agent.call(&op)?;
        ensure!(!matches!(reply, Reply::Failed { .. }), "{op:?}: {reply:?}");
    }
    Ok(())
}

/// An update of the software, or a crash, ends csvd alone. Its node is not given up for that: nothing moves, and nothing is lost that
/// went through its memory. When its csvfs has ended too, another node takes the volume without waiting for csvd.
#[test]
fn a_coordinator_without_csvd_goes_on() -> anyhow::Result<()> {
    let lab = Lab::up("alone")?;
    own_by_n2(&lab)?;
    let mut agent = NodeAgent::start(&lab, "n3", MOUNT)?;
    write_unsynced(&mut agent, "unsynced")?;
    let epoch = lab.state("n1")?.epoch;
    kill_csvd(&lab, "n2")?;
    wait_state(&lab, "n1", "n2", "Isolated")?;
    start_csvd(&lab, "n2")?;
    wait_state(&lab, "n1", "n2", "Up")?;
    ensure!(lab.state("n1")?.epoch == epoch, "the volume went to another node, or began anew");
    let synced = agent.call(&Op::Sync { slot: 1 })?;
    ensure!(synced == Reply::Done, "what was written is lost: {synced:?}");
    agent.stop()?;

    kill_csvd(&lab, "n2")?;
    lab.sh("n2", &format!("kill -KILL $(cat /run/csv/{VOLUME}.pid)"))?;
    wait::until("another owner", BACK_DEADLINE, || {
        Ok(Some(lab.owner("n1")?).filter(|owner| !owner.is_empty() && owner != "n2"))
    })?;
    start_csvd(&lab, "n2")?;
    wait_state(&lab, "n1", "n2", "Up")?;
    lab.wait_mode("n2", "direct")?;
    lab.finish()
}

#[test]
fn ext4() -> anyhow::Result<()> {
    run("ext4")
}

#[test]
fn xfs() -> anyhow::Result<()> {
    run("xfs")
}

/// A node that was cut off comes back only when its virtual machines have ended, and their I/O waits until it is back.
#[test]
fn a_killed_program_ends_while_its_asynchronous_io_is_paused() -> anyhow::Result<()> {
    let lab = Lab::up("aio")?;
    lab.sh("n1", &format!("dd if=/dev/zero of={MOUNT}/image bs=1M count=16"))?;
    let job = format!(
        "fio --name=guest --filename={MOUNT}/image --thread --ioengine=libaio --direct=1 --iodepth=16 --rw=randrw \
         --time_based --runtime=600 --output=/dev/null"
    );
    let mut killed = lab.command("n1").args(job.split_whitespace()).spawn()?;
    wait::until("fio to read", DEADLINE, || Ok((lab.state("n1")?.io.direct_reads > 0).then_some(())))?;
    lab.ctl("n1", &["volume", "maintenance", "on"])?;
    lab.wait_mode("n1", "paused")?;
    lab.sh("n1", "pkill -KILL -x fio")?;
    let ended = wait::exit_within(&mut killed, BACK_DEADLINE);
    lab.ctl("n1", &["volume", "maintenance", "off"])?;
    ensure!(ended?.is_some(), "fio was killed, and waits for its I/O");
    lab.finish()
}
