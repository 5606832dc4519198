//! What an administrator does with volumes while not everything is as it should be: taking one offline that programs use, removing
//! one whose LUN is dead or has keys of a dead node, and reading tables on a node that is cut off.

use anyhow::{Context as _, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{volume_row, wait_state, wait_volume};
use csv_tests::wait::{self, Ended};
use serde_json::Value;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(90);
/// What is said at once. A program that waits for a coordinator does so for a minute.
const AT_ONCE: Duration = Duration::from_secs(10);

fn csvctl(lab: &Lab, node: &str, args: &[&str]) -> anyhow::Result<Ended> {
    let argv: Vec<&str> = std::iter::once("csvctl").chain(args.iter().copied()).collect();
    let ended = lab.exec(node, &argv, DEADLINE)?;
    ensure!(ended.status.success(), "{node}: csvctl {}: {}", args.join(" "), ended.stderr);
    Ok(ended)
}

/// Nobody waits for a coordinator, since there will be none.
fn is_told_at_once(lab: &Lab, node: &str) -> anyhow::Result<()> {
    wait::until(&format!("{node} to know that {VOLUME} is offline"), AT_ONCE, || {
        let begun = Instant::now();
        let said = lab.exec(node, &["ls", &format!("{MOUNT}/")], DEADLINE)?.failed("ls")?;
        ensure!(said.contains("No medium found"), "{node}: {said}");
        ensure!(begun.elapsed() < AT_ONCE, "{node} was told after {} ms", begun.elapsed().as_millis());
        Ok(Some(()))
    })
}

/// The file of the beginning is there as soon as the volume is served on that node.
fn is_kept(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let text = wait::until(&format!("the file on {node}"), DEADLINE, || {
        lab.sh(node, &format!("cat {MOUNT}/file")).map(Some)
    })?;
    ensure!(text == "kept\n", "{node} reads {text:?}");
    Ok(())
}

#[test]
fn offline_and_removed() -> anyhow::Result<()> {
    let lab = Lab::up_with("volumes", &["--size", "512M"])?;
    lab.sh("n3", &format!("echo kept > {MOUNT}/file && sync {MOUNT}/file"))?;
    a_lun_looks_taken_on_every_node(&lab)?;
    offline_is_offline_for_everybody(&lab)?;
    an_idle_node_notices_that_its_path_is_gone(&lab)?;
    a_node_that_is_cut_off_says_so(&lab)?;
    a_removed_volume_leaves_its_lun_free(&lab)?;
    lab.finish()
}

#[test]
fn a_removal_waits_until_every_node_has_released_the_lun() -> anyhow::Result<()> {
    let lab = Lab::up_with("released", &["--size", "512M", "--all-paths", "--coordinator", "n2"])?;
    let device = lab.lun_device("n1")?;
    let open = "python3 -c 'import os, sys; os.open(sys.argv[1], os.O_RDONLY | os.O_EXCL)'";
    let open_exclusively = || lab.sh("n1", &format!("{open} {}", device.display()));
    // The other nodes clear the keys while the csvfs of n1 is stopped. Returns the command that resumes it.
    let stop_n1 = || {
        // `volume offline` would wait for a stopped coordinator.
        lab.move_volume("n2")?;
        lab.wait_mode("n1", "direct")?;
        wait::until("n1 to claim the LUN", DEADLINE, || Ok(open_exclusively().err()))?;
        let pid = lab.sh("n1", &format!("pid=$(cat /run/csv/{VOLUME}.pid); kill -STOP $pid; echo $pid"))?;
        lab.ctl("n2", &["volume", "offline", VOLUME])?;
        anyhow::Ok(format!("kill -CONT {}", pid.trim()))
    };
    let remove = |through| csvctl(&lab, through, &["volume", "remove", VOLUME]).map(|ended| ended.stderr);
    for through in ["n3", "n1"] {
        let resume = stop_n1()?;
        lab.sh("n1", &format!("(sleep 4; {resume}) >/dev/null 2>&1 &"))?;
        let warnings = remove(through)?;
        open_exclusively()?;
        ensure!(warnings.is_empty(), "the removal through {through} warns: {warnings}");
        lab.ctl("n2", &["volume", "add", VOLUME])?;
        wait_volume(&lab, "Online")?;
    }
    let resume = stop_n1()?;
    let warnings = remove("n3")?;
    ensure!(warnings.contains("n1 has not confirmed"), "at the limit it says {warnings:?}");
    ensure!(!warnings.contains("n2") && !warnings.contains("n3"), "it blames another node: {warnings}");
    lab.sh("n1", &resume)?;
    wait_removed(&lab)?;
    lab.finish()
}

/// No program of the machine takes a disk that is mounted on another node only, and the volume moves all the same.
fn a_lun_looks_taken_on_every_node(lab: &Lab) -> anyhow::Result<()> {
    for owner in ["n1", "n2"] {
        lab.move_volume(owner)?;
        for node in ["n1", "n2"] {
            let device = lab.lun_device(node)?;
            let device = device.to_str().context("a device without a name")?;
            wait::until(&format!("{node} to keep mkfs off"), DEADLINE, || {
                // Without an exclusive open it would only ask whether to go on.
                let said = lab.exec(node, &["mkfs.ext4", "-n", "-F", device], DEADLINE)?.failed("mkfs")?;
                ensure!(said.contains("in use by the system"), "{node}: {said}");
                Ok(Some(()))
            })?;
            // Where the file system is mounted already, the kernel lets root mount it once more.
            if node != owner {
                let said = lab.exec(node, &["mount", device, "/mnt"], DEADLINE)?.failed("mount")?;
                // Since util-linux 2.39, mount(8) prints the kernel's message instead of EBUSY.
                ensure!(said.contains("busy") || said.contains("Can't open blockdev"), "{node}: {said}");
            }
        }
    }
    is_kept(lab, "n3")
}

fn offline_is_offline_for_everybody(lab: &Lab) -> anyhow::Result<()> {
    let offline = lab.sh("n1", &format!("csvctl volume offline {VOLUME}; csvctl volume list"))?;
    ensure!(offline.contains("Offline"), "{offline}");
    for node in ["n1", "n2", "n3"] {
        is_told_at_once(lab, node)?;
        let rows = lab.state_from(node)?;
        ensure!(rows.iter().all(|row| row.role != "coordinator"), "{node} shows a coordinator: {rows:?}");
    }
    let online =
        lab.sh("n1", &format!("csvctl volume online {VOLUME}; csvctl volume wait; csvctl volume list"))?;
    ensure!(online.contains("Online"), "{online}");
    ["n1", "n2", "n3"].iter().try_for_each(|node| is_kept(lab, node))
}

fn an_idle_node_notices_that_its_path_is_gone(lab: &Lab) -> anyhow::Result<()> {
    lab.wait_mode("n1", "direct")?;
    lab.lab("fail-path", &["n1"])?;
    let row = lab.wait_mode("n1", "block-redirected")?;
    ensure!(row.reason.contains("PathFailed"), "the reason is {:?}", row.reason);
    lab.lab("heal-path", &["n1"])?;
    lab.wait_mode("n1", "direct").map(drop)
}

fn a_node_that_is_cut_off_says_so(lab: &Lab) -> anyhow::Result<()> {
    let fresh = csvctl(lab, "n3", &["volume", "list"])?;
    ensure!(fresh.stderr.is_empty(), "n3 is in contact and says {}", fresh.stderr);
    lab.lab("partition", &["n3"])?;
    wait::until("n3 to say that its tables are old", DEADLINE, || {
        let old = csvctl(lab, "n3", &["volume", "list"])?;
        ensure!(old.stderr.contains("as it was at 20"), "it says {:?}", old.stderr);
        ensure!(old.stdout.contains(VOLUME), "no table: {}", old.stdout);
        Ok(Some(()))
    })?;
    let status: Value = serde_json::from_str(&lab.ctl("n3", &["cluster", "status", "--json"])?)?;
    ensure!(status["stale_since_unix_ms"].is_u64(), "{status}");
    lab.lab("heal", &[])?;
    wait_state(lab, "n1", "n3", "Up")?;
    lab.wait_mode("n3", "block-redirected").map(drop)
}

/// n1 may apply a removal after the node that has reported it.
fn wait_removed(lab: &Lab) -> anyhow::Result<()> {
    wait::until("n1 to list no volume", DEADLINE, || Ok(volume_row(lab)?.is_none().then_some(())))
}

/// Also the key of a node that has lost power while it had the volume.
fn a_removed_volume_leaves_its_lun_free(lab: &Lab) -> anyhow::Result<()> {
    lab.move_volume("n2")?;
    ensure!(lab.registrations()?.len() == 3, "two keys and the reservation: {:?}", lab.registrations()?);
    lab.ctl("n1", &["volume", "offline", VOLUME, "--no-wait"])?;
    wait_volume(lab, "Offline")?;
    lab.lab("crash", &["n2"])?;
    wait_state(lab, "n1", "n2", "Down")?;
    // n3 has no path itself.
    let removed = csvctl(lab, "n3", &["volume", "remove", VOLUME])?;
    let listed = "csvctl: its LUN still has files and directories (1): file";
    ensure!(removed.stderr.trim() == listed, "something else is left: {}", removed.stderr);
    ensure!(lab.registrations()?.is_empty(), "the LUN is not free: {:?}", lab.registrations()?);
    wait_removed(lab)?;
    lab.lab("restart", &["n2", "--wait-s", "0"])?;
    wait_state(lab, "n1", "n2", "Up")?;
    lab.ctl("n1", &["volume", "add", &VOLUME.to_lowercase()])?;
    wait_volume(lab, "Online")?;
    for node in ["n1", "n2"] {
        lab.wait_mode(node, "direct")?;
    }
    is_kept(lab, "n2")
}

/// The owner notices first, so the volume is given to a node that cannot take it. Its mode does not tell, since it is redirected on request.
#[test]
fn a_volume_on_a_dead_lun_can_be_removed() -> anyhow::Result<()> {
    remove_from_dead_lun(|lab| {
        lab.redirect("n2", true)?;
        lab.lab("fail-path", &["n2"])?;
        wait::until("the owner to lose the volume", DEADLINE, || {
            let state = volume_row(lab)?.context("no volume")?["state"].clone();
            Ok((state != "Online").then_some(()))
        })?;
        ["n1", "n3"].iter().try_for_each(|node| lab.lab("fail-path", &[node]).map(drop))
    })
}

/// The owner notices last, so it keeps the volume: no other node would do better.
#[test]
fn a_volume_on_a_dead_lun_can_be_removed_from_its_owner() -> anyhow::Result<()> {
    remove_from_dead_lun(|lab| {
        for node in ["n1", "n3"] {
            lab.lab("fail-path", &[node])?;
            lab.wait_mode(node, "block-redirected")?;
        }
        lab.lab("fail-path", &["n2"])?;
        wait::until("all nodes to have lost the LUN", DEADLINE, || {
            Ok(lab.ctl("n1", &["alert", "list"])?.contains("No node reaches the LUN").then_some(()))
        })
    })
}

/// After `fail_paths` no node reaches the LUN any more, nor the keys on it.
fn remove_from_dead_lun(fail_paths: impl FnOnce(&Lab) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let setup = Setup::new("dead", &["--size", "512M", "--all-paths"])
        .set("release_timeout_ms=10000", "the test would wait two minutes for the owner to close the volume");
    let lab = Lab::start(setup)?;
    lab.sh("n3", &format!("echo kept > {MOUNT}/file && sync {MOUNT}/file"))?;
    let registry = lab.lun_image().with_extension("img.pr");
    let aside = registry.with_extension("aside");
    std::fs::rename(&registry, &aside)?;
    std::fs::create_dir(&registry)?;
    fail_paths(&lab)?;
    lab.ctl("n1", &["volume", "offline", VOLUME])?;
    wait_volume(&lab, "Offline")?;
    is_told_at_once(&lab, "n3")?;
    let snapshot = format!("snapshot create refused {MOUNT}/file");
    csv_tests::vm_disks::refused(&lab, "n3", &snapshot, &format!("Run `csvctl volume online {VOLUME}`"))?;
    let events = lab.ctl("n1", &["events"])?;
    ensure!(events.contains("stay on its LUN until a node can reach it"), "{events}");
    let removed = csvctl(&lab, "n2", &["volume", "remove", VOLUME])?;
    ensure!(removed.stderr.contains("the volume is removed, but"), "it says {:?}", removed.stderr);
    wait_removed(&lab)?;
    let events = lab.ctl("n2", &["events"])?;
    ensure!(events.contains("cannot free the LUN"), "{events}");
    println!("dead: {}", removed.stderr.trim());

    // The storage is back after all.
    std::fs::remove_dir(&registry)?;
    std::fs::rename(&aside, &registry)?;
    lab.ctl("n1", &["volume", "add", VOLUME])?;
    wait_volume(&lab, "Online")?;
    for node in ["n1", "n2", "n3"] {
        lab.wait_mode(node, "direct")?;
    }
    is_kept(&lab, "n3")?;
    lab.finish()
}

/// A reservation ends with its holder's key, and without one the LUN takes the writes of nodes that were fenced.
#[test]
fn the_lun_stays_reserved_whichever_node_stops() -> anyhow::Result<()> {
    let lab = Lab::up_with("reserved", &["--size", "512M", "--all-paths"])?;
    let lun = csv_lun::reservation::Reservations::open(&lab.lun_image())?;
    for node in ["n2", "n1", "n3"] {
        lab.lab("stop", &[node])?;
        ensure!(lun.read_reservation()?.is_some(), "nothing keeps fenced nodes out after the stop of {node}");
        wait::until("its key to be gone", DEADLINE, || Ok((lun.read_keys()?.keys.len() == 2).then_some(())))?;
        lab.lab("restart", &[node])?;
        lab.wait_mode(node, "direct")?;
    }
    lab.finish()
}

/// A site shuts down: no node waits until one that stops too has taken its volume.
#[test]
fn all_nodes_stop_at_the_same_time() -> anyhow::Result<()> {
    let lab = Lab::up_with("site", &["--size", "512M"])?;
    // n3 has no path, so the volume waits on n2 until n3 stops too.
    lab.lab("stop", &["n1"])?;
    std::thread::scope(|scope| {
        let owner = scope.spawn(|| lab.exec("n2", &["csvctl", "node", "stop"], DEADLINE));
        wait::until("n2 to begin its stop", DEADLINE, || {
            Ok(lab.ctl("n3", &["events"])?.contains("n2 is about to stop").then_some(()))
        })?;
        lab.exec("n3", &["csvctl", "node", "stop"], DEADLINE)?.ok("the stop of n3")?;
        owner.join().ok().context("a panic")??.ok("the stop of n2")
    })?;
    for node in ["n2", "n3"] {
        lab.lab("crash", &[node])?;
    }
    lab.finish()
}

#[test]
fn a_name_that_is_not_ascii_has_an_smb_export() -> anyhow::Result<()> {
    let args =
        ["--size", "512M", "--nodes", "2", "--all-paths", "--coordinator", "n2", "--volume", "Daten_ä"];
    let lab = Lab::up_with("umlaut", &args)?;
    lab.lab("block-control", &["n2"])?;
    lab.sh("n1", "mkdir /ClusterStorage/Daten_ä/new")?;
    lab.sh("n2", "test -d /ClusterStorage/Daten_ä/new").map(drop)
}
