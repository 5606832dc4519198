//! One fault after the other on a cluster that works, and nobody looks after it: applications, one of them on a disk
//! of its own, and a virtual machine. After each fault every node is in again by itself and everything runs, once.
//!
//! Each application holds a lock on a file of this machine for as long as it runs, so a second one anywhere in the
//! cluster is noticed. What guards the one on the disk is the disk: it may be there for a moment longer on a node
//! that is cut off, and writes nothing. A second QEMU would write into the same console.

use anyhow::{Context as _, ensure};
use csv_cluster::db::{GroupState, NewResource, NodeState};
use csv_tests::groups::{Groups, resource};
use csv_tests::lab::{Lab, VOLUME};
use csv_tests::lab_setup::Setup;
use csv_tests::membership::start_csvd;
use csv_tests::rng::{Rng, seed};
use csv_tests::vmguest::{Guest, Machine};
use csv_tests::{preload, trouble, wait};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// Everything runs again within this time. The longest wait of the cluster is for a node whose end is not known.
const WELL: Duration = Duration::from_secs(90);
const BOOT: Duration = Duration::from_secs(90);
/// What is killed is started again, and a node that fails stays in, however often it happens.
const OFTEN: u32 = 1000;

/// Says when it runs twice, and runs for ever.
const APPLICATION: &str = r#"#!/bin/sh
exec 9>>"$1.lock"
flock -n 9 || echo "$1 runs twice" >>"$1.twice"
exec sleep infinity
"#;

/// Writes on the disk who it is, again and again.
const WRITER: &str = r#"#!/bin/sh
me=$(cat /proc/sys/kernel/random/uuid)
while :; do
    echo $me >>/mnt/writers && sync /mnt/writers
    sleep 0.2
done
"#;
/// Prints those who wrote again after somebody else had.
const WROTE_AGAIN: &str = "grep -axE '[0-9a-f-]{36}' /mnt/writers | uniq | sort | uniq -d";

fn rounds() -> u32 {
    let wanted = std::env::var("CSV_TEST_ROUNDS").ok().and_then(|rounds| rounds.parse().ok());
    wanted.unwrap_or(if csv_tests::full() { 200 } else { 6 })
}

/// Lets something happen to a node, and mends it. Says what it was.
type Fault = fn(&Lab, &str, &mut Rng) -> anyhow::Result<String>;

/// One after the other in the first rounds, then by chance.
const FAULTS: [Fault; 7] = [cut, power, slow_disk, step_clock, kill_csvd, kill_others, stand_still];

fn some(rng: &mut Rng, from: Duration, to: Duration) -> Duration {
    let span = u64::try_from((to - from).as_millis()).unwrap_or(u64::MAX);
    from + Duration::from_millis(rng.below(span))
}

fn cut(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let time = some(rng, Duration::from_secs(1), Duration::from_secs(30));
    lab.lab("partition", &[node])?;
    std::thread::sleep(time);
    lab.lab("heal", &[])?;
    Ok(format!("{node} was cut off for {} ms", time.as_millis()))
}

fn power(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let time = some(rng, Duration::ZERO, Duration::from_secs(10));
    lab.lab("crash", &[node])?;
    std::thread::sleep(time);
    lab.lab("restart", &[node, "--wait-s", "0"])?;
    Ok(format!("{node} had no power for {} ms", time.as_millis()))
}

fn slow_disk(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let time = some(rng, Duration::from_secs(1), Duration::from_secs(20));
    preload::hold_disk(lab, node, true)?;
    std::thread::sleep(time);
    preload::hold_disk(lab, node, false)?;
    Ok(format!("the system disk of {node} wrote nothing for {} ms", time.as_millis()))
}

fn step_clock(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let seconds = i64::try_from(rng.below(7200))? - 3600;
    preload::set_clock(lab, node, seconds)?;
    Ok(format!("the clock of {node} stepped to {seconds} s from the right time"))
}

fn kill_csvd(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let time = some(rng, Duration::ZERO, Duration::from_secs(5));
    csv_tests::membership::kill_csvd(lab, node)?;
    std::thread::sleep(time);
    // As systemd would.
    start_csvd(lab, node)?;
    Ok(format!("csvd of {node} was killed, and away for {} ms", time.as_millis()))
}

fn kill_others(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let what = ["csvfs", "csv-rhs", "sleep"][rng.index(3)];
    lab.sh(node, &format!("pkill -KILL -x {what} || true"))?;
    Ok(format!("every {what} of {node} was killed"))
}

fn stand_still(lab: &Lab, node: &str, rng: &mut Rng) -> anyhow::Result<String> {
    let time = some(rng, Duration::from_secs(1), Duration::from_secs(15));
    lab.sh(node, "pkill -STOP -x csvd")?;
    std::thread::sleep(time);
    lab.sh(node, "pkill -CONT -x csvd")?;
    Ok(format!("csvd of {node} stood still for {} ms", time.as_millis()))
}

fn up() -> anyhow::Result<Lab> {
    let library = preload::library()?.display().to_string();
    let args = ["--size", "512M", "--all-paths", "--disk", "64M:data"];
    Lab::start(
        Setup::new("endurance", &args)
            .with_early_failover()
            .without_quarantine("random faults hit a node more than twice")
            .env("LD_PRELOAD", &library, "faults step clocks and stall system disks"),
    )
}

fn add(groups: Groups<'_>, name: &str, resources: Vec<NewResource>) -> anyhow::Result<()> {
    groups.add(name, &["--failover-threshold", &OFTEN.to_string()])?;
    for mut resource in resources {
        resource.policy.restart_threshold = OFTEN;
        groups.add_resource(&resource)?;
    }
    groups.online(name)
}

fn applications(groups: Groups<'_>, dir: &Path) -> anyhow::Result<()> {
    for (name, text) in [("application", APPLICATION), ("writer", WRITER)] {
        std::fs::write(dir.join(name), text)?;
        std::fs::set_permissions(dir.join(name), std::fs::Permissions::from_mode(0o755))?;
    }
    for name in ["one", "two"] {
        let command = format!("{} {}", dir.join("application").display(), dir.join(name).display());
        add(groups, name, vec![resource(name, name, "GenericApplication", &[("command", &command)])])?;
    }
    let properties = [("device", "data"), ("fs", "ext4"), ("mount", "/mnt")];
    let disk = resource("three", "disk", "PhysicalDisk", &properties);
    let writer = dir.join("writer").display().to_string();
    let writer = NewResource {
        depends: "[disk]".into(),
        ..resource("three", "writer", "GenericApplication", &[("command", &writer)])
    };
    add(groups, "three", vec![disk, writer])
}

/// Every node is in and serves the volume, every group is online.
fn all_is_well(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.nodes() {
        let db = Groups::of(lab, node).db()?;
        for (id, known) in &db.nodes {
            ensure!(known.state == NodeState::Up, "{node} has {id} {:?}: {}", known.state, known.down_reason);
        }
        for group in db.groups.values() {
            ensure!(group.state == GroupState::Online, "{node} has {} {:?}", group.name, group.state);
        }
    }
    trouble::healthy(lab)
}

fn once(lab: &Lab, dir: &Path, machine: &Machine) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        ensure!(path.extension().is_none_or(|name| name != "twice"), "{}", std::fs::read_to_string(path)?);
    }
    let again = lab.sh(&Groups::of(lab, "n1").owner("three")?, WROTE_AGAIN)?;
    ensure!(again.is_empty(), "on the disk wrote in turns with others: {again}");
    machine.console.check(machine.console.last().context("the guest says nothing")?.line.boot)
}

#[test]
fn every_node_comes_back_and_nothing_runs_twice() -> anyhow::Result<()> {
    let guest = Guest::make()?;
    let dir = tempfile::tempdir_in("/var/tmp")?;
    let lab = up()?;
    let image = lab.dir().join("disk-data.img");
    wait::run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image), WELL)?.ok("mkfs.ext4")?;
    std::fs::File::open(&image)?.sync_all()?;
    let groups = Groups::of(&lab, "n1");
    applications(groups, dir.path())?;
    let machine = Machine::make(&lab, &guest, "n1", "vm")?;
    add(groups, "vm", vec![machine.resource()])?;
    machine.console.wait_boot(1, BOOT)?;

    let mut rng = Rng::new(seed("endurance"));
    let mut longest = Duration::ZERO;
    for round in 0..rounds() {
        let nodes = lab.nodes();
        let node = &nodes[rng.index(nodes.len())];
        let fault = FAULTS.get(round as usize).copied().unwrap_or(FAULTS[rng.index(FAULTS.len())]);
        let what = fault(&lab, node, &mut rng)?;
        let since = Instant::now();
        wait::until(&format!("all to be well after {what}"), WELL, || all_is_well(&lab).map(Some))
            .with_context(|| format!("round {round}"))?;
        longest = longest.max(since.elapsed());
        println!("round {round}: {what}; all was well {} ms later", since.elapsed().as_millis());
        once(&lab, dir.path(), &machine).with_context(|| format!("round {round}: {what}"))?;
        // The guest is up, or on its way.
        machine.console.wait_more(2, BOOT).with_context(|| format!("round {round}: {what}"))?;
    }
    println!(
        "{} faults; the longest until all was well: {} ms ({VOLUME} too)",
        rounds(),
        longest.as_millis()
    );
    groups.offline("vm")?;
    let journal = machine.journal(&lab, "n1")?;
    println!("{} lines that the guest had synced are in its journal", machine.check_durable(&journal)?);
    lab.finish()
}
