//! Guests through shutdowns of the cluster, interrupted migrations and stalls, and on nodes that differ.

use anyhow::{Context as _, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::{slow_guest, wait};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn lab(name: &str) -> anyhow::Result<Lab> {
    Lab::up_with(name, &["--size", "512M", "--all-paths"])
}

fn add_vm(lab: &Lab, name: &str, options: &str) -> anyhow::Result<()> {
    let boot = lab.dir().join("boot");
    std::fs::write(&boot, slow_guest::image(lab.dir(), 4)?)?;
    let disk = format!("{MOUNT}/{name}.img");
    let script = format!(
        "set -e; cp {} {disk}; truncate -s 16M {disk}; sync {disk}; csvctl vm add {name} --set accelerator=tcg --disk {disk}{options}",
        boot.display()
    );
    lab.sh("n1", &script).map(drop)
}

/// The guest's boots and clean shutdowns, once it writes.
fn lives(lab: &Lab, name: &str) -> anyhow::Result<(u32, u32)> {
    slow_guest::await_write(&format!("{MOUNT}/{name}.img"), DEADLINE, |script| lab.sh("n1", script))
}

fn refusal(lab: &Lab, command: &str) -> anyhow::Result<String> {
    lab.sh("n1", &format!("! csvctl {command} 2>&1"))
}

fn await_output(lab: &Lab, script: &str, words: &str) -> anyhow::Result<()> {
    wait::until(&format!("\"{words}\" from `{script}`"), DEADLINE, || {
        let output = lab.sh("n1", script)?;
        ensure!(output.contains(words), "{output}");
        Ok(Some(()))
    })
}

fn power_up(lab: &Lab) -> anyhow::Result<()> {
    for node in NODES {
        wait::until(&format!("the processes of {node} to end"), DEADLINE, || {
            let left = lab.sh(
                node,
                "ps -eo stat=,comm= | grep -E '^[^Z]+ +(csvd|csvfs|csv-rhs|exe|smbd|vm-.*)$' || true",
            )?;
            ensure!(left.trim().is_empty(), "{left}");
            Ok(Some(()))
        })?;
    }
    NODES.iter().try_for_each(|node| lab.lab("crash", &[node]).map(drop))?;
    NODES.iter().try_for_each(|node| lab.lab("restart", &[node, "--wait-s", "0"]).map(drop))
}

#[test]
fn guests_shut_down_cleanly_and_run_again_however_the_cluster_stops() -> anyhow::Result<()> {
    let lab = lab("shutdown")?;
    add_vm(&lab, "db", " --memory 32 --node n2 --start")?;
    add_vm(&lab, "web", " --memory 32 --node n3 --start")?;
    add_vm(&lab, "idle", " --memory 32")?;
    lab.ctl("n1", &["group", "set", "web", "--start-after", "db"])?;
    ensure!([lives(&lab, "db")?, lives(&lab, "web")?] == [(1, 0); 2]);
    let why = refusal(&lab, &format!("volume offline {VOLUME}"))?;
    ensure!(why.contains("db on n2") && why.contains("web on n3"), "{why}");
    let image = format!("{MOUNT}/stray.qcow2");
    let stray = format!(
        "qemu-system-x86_64 -name stray -S -m 16 -display none -daemonize -pidfile /run/stray -drive file={image},file.locking=off"
    );
    lab.sh("n2", &format!("qemu-img create -q -f qcow2 {image} 4M && {stray}"))?;
    let why = refusal(&lab, &format!("disk grow {image} 8M"))?;
    ensure!(why.contains("in use by") && why.contains("on n2"), "{why}");
    let why = refusal(&lab, "cluster shutdown")?;
    ensure!(why.contains("stray on n2") && !why.contains("db on"), "{why}");
    lab.sh("n2", "pid=$(cat /run/stray); kill $pid; while [ -e /proc/$pid/fd/0 ]; do sleep 0.1; done")?;

    let progress = lab.sh("n1", "csvctl cluster shutdown 2>&1")?;
    let at = |name: &str| progress.find(&format!("stopping {name}")).with_context(|| progress.clone());
    ensure!(at("web")? < at("db")? && progress.contains("has shut down"), "{progress}");
    power_up(&lab)?;
    ensure!([lives(&lab, "db")?, lives(&lab, "web")?] == [(2, 1); 2]);

    std::thread::scope(|scope| {
        let stops = NODES
            .map(|node| (&lab, node))
            .map(|(lab, node)| scope.spawn(move || lab.ctl(node, &["node", "stop", "--force"])));
        stops.into_iter().try_for_each(|stop| stop.join().ok().context("the thread panicked")?.map(drop))
    })?;
    power_up(&lab)?;
    ensure!([lives(&lab, "db")?, lives(&lab, "web")?] == [(3, 2); 2]);
    ensure!(slow_guest::counts(&format!("{MOUNT}/idle.img"), |script| lab.sh("n1", script))?.boots == 0);
    lab.sh("n1", "csvctl vm stop db --kill && csvctl vm stop web --kill")?;
    lab.finish()
}

#[test]
fn a_guest_survives_an_outage_of_either_end_of_its_migration() -> anyhow::Result<()> {
    let lab = lab("migration-outage")?;
    add_vm(&lab, "vm", " --memory 2048 --set migration_bandwidth_mib=1 --node n2 --start")?;
    for end in ["n3", "n2"] {
        ensure!(lives(&lab, "vm")? == (1, 0));
        lab.sh("n1", "csvctl vm list | grep -q ' n2 ' || csvctl vm move vm --to n2; csvctl vm move vm --to n3 --no-wait; sleep 1")?;
        lab.lab("partition", &[end])?;
        std::thread::sleep(Duration::from_secs(6));
        lab.lab("heal", &[])?;
        await_output(&lab, "csvctl node list | grep -cw Up", "3")?;
        await_output(&lab, "csvctl vm list", "running")?;
    }
    ensure!(lives(&lab, "vm")? == (1, 0));
    lab.ctl("n1", &["vm", "stop", "vm", "--kill"])?;
    lab.finish()
}

#[test]
fn a_migration_that_is_cancelled_while_its_target_prepares_leaves_no_qemu_there() -> anyhow::Result<()> {
    let lab = lab("cancelled-move")?;
    add_vm(&lab, "vm", " --memory 32 --node n3 --start")?;
    lab.ctl("n1", &["vm", "move", "vm", "--to", "n2"])?;
    for _ in 0..3 {
        // The resource host gets the order to open the VM and the order to clean it up at once.
        let host = lab.sh("n3", "pgrep -x csv-rhs")?;
        lab.sh("n3", &format!("kill -STOP {host}"))?;
        let cancelled = lab.sh(
            "n1",
            "timeout 2 csvctl vm move vm --to n3 || csvctl task cancel $(csvctl task list | awk '/running/ { print $1 }')",
        );
        lab.sh("n3", &format!("kill -CONT {host}")).and(cancelled)?;
        std::thread::sleep(Duration::from_secs(2));
        wait::until("the QEMU on n3 to end", Duration::from_secs(20), || {
            lab.sh("n3", "! pgrep -lx vm-vm").map(|_| Some(()))
        })?;
    }
    lab.ctl("n1", &["vm", "move", "vm", "--to", "n3"])?;
    ensure!(lives(&lab, "vm")? == (1, 0));
    lab.ctl("n1", &["vm", "stop", "vm", "--kill"])?;
    lab.finish()
}

#[test]
fn a_vm_goes_only_to_nodes_that_have_its_bridge() -> anyhow::Result<()> {
    let lab = lab("fit")?;
    let bridge = "ip link add vmbr mtu 9000 type bridge && ip link set vmbr up";
    let state = "cat /sys/class/net/vmbr/mtu /sys/class/net/vmbr/address";
    let before = lab.sh("n3", &format!("{bridge} && {state}"))?;
    add_vm(&lab, "vm", " --memory 32 --set nic=tap,bridge=vmbr --set vnc=socket --start")?;
    ensure!(
        lab.sh("n3", state)? == before
            && lab.sh("n3", "cat /sys/class/net/vmbr/brif/*/../mtu")?.trim() == "9000"
    );
    let devices = lab.sh("n1", r#"csvctl vm control vm qmp '{"execute": "query-mice"}'; csvctl events"#)?;
    ensure!(devices.contains("Tablet") && !devices.contains("failed"), "{devices}");
    await_output(&lab, "csvctl alert list || true", "no other node can run vm: n1 has no bridge vmbr")?;
    for command in ["vm move vm --to n2", "cluster validate"] {
        let why = refusal(&lab, command)?;
        ensure!(why.contains("n2 has no bridge vmbr"), "{why}");
    }
    lab.sh("n2", bridge)?;
    await_output(&lab, "csvctl node drain n3 --dry-run | grep -w vm", " n2")?;
    lab.ctl("n1", &["node", "drain", "n3"])?;
    ensure!(lives(&lab, "vm")? == (1, 0) && lab.sh("n3", state)? == before);
    lab.ctl("n1", &["vm", "stop", "vm", "--kill"])?;
    lab.finish()
}

#[test]
fn a_guest_with_disk_timers_is_paused_while_the_array_stalls() -> anyhow::Result<()> {
    let lab = Lab::up_with("stall-pause", &["--size", "512M", "--all-paths", "--array"])?;
    add_vm(&lab, "vm", ",bus=sata --memory 32 --node n2 --start")?;
    ensure!(lives(&lab, "vm")? == (1, 0));
    lab.lab("array", &["stall"])?;
    let paused = await_output(&lab, "csvctl vm list", "its storage does not respond");
    lab.lab("array", &["heal"]).and(paused)?;
    ensure!(lives(&lab, "vm")? == (1, 0));
    lab.ctl("n1", &["vm", "stop", "vm", "--kill"])?;
    lab.finish()
}
