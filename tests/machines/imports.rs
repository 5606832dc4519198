//! Images of other hypervisors are imported and boot, and one of the guests keeps running through rolling updates.

use anyhow::{Context as _, ensure};
use csv_api_client::model::{Change, DiskImport, ImageFormat, Node, TaskState};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use serde_json::{Value, json};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
/// A boot sector that counts in memory, and writes the count to byte 4096 of its disk nine times a second.
const COUNTER: &[u8] =
    b"\x31\xc0\x8e\xd8\x8e\xd0\xbc\x00\x70\xfb\x66\xc7\x06\x00\x80\0\0\0\0\x66\xff\x06\x00\x80\
    \xb8\x00\x43\xb2\x80\xbe\x26\x7c\xcd\x13\xf4\xf4\xeb\xed\x10\0\x01\0\0\x80\0\0\x08";

fn ctl(lab: &Lab, line: &str) -> anyhow::Result<String> {
    lab.ctl("n1", &line.split(' ').collect::<Vec<_>>())
}

fn boot_id(lab: &Lab) -> anyhow::Result<String> {
    let shown: Value = serde_json::from_str(&ctl(lab, "--json vm show vmdk")?)?;
    shown["guest"]["hardware"]["boot_id"].as_str().map(str::to_owned).with_context(|| shown.to_string())
}

fn counts(lab: &Lab, vm: &str) -> anyhow::Result<()> {
    let count = || -> anyhow::Result<u32> {
        Ok(lab.sh("n1", &format!("od -An -tu4 -j4096 -N4 {MOUNT}/{vm}.img"))?.trim().parse()?)
    };
    let from = count()?;
    wait::until("the guest to count", DEADLINE, || Ok((count()? > from).then_some(())))
}

fn boots(lab: &Lab, vm: &str) -> anyhow::Result<()> {
    let options = "--memory 32 --node n1 --set accelerator=tcg --start";
    ctl(lab, &format!("vm add {vm} --disk {MOUNT}/{vm}.img {options}"))?;
    counts(lab, vm)
}

/// Creates `guest.vmdk` outside the volume, and `in/guest.vhdx` and `in/large.vmdk` on it.
fn create_sources(lab: &Lab) -> anyhow::Result<()> {
    let mut sector = COUNTER.to_vec();
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    std::fs::write(lab.dir().join("guest"), sector)?;
    let script = format!(
        "cd {}; truncate -s 16M guest; mkdir {MOUNT}/in
        qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse guest guest.vmdk
        qemu-img convert -f raw -O vhdx -o block_size=1M guest guest.vhdx
        qemu-img create -q -f vmdk large.vmdk 1G
        cp guest.vhdx large.vmdk {MOUNT}/in; sync {MOUNT}/in/*; ln -s \"$PWD\" {MOUNT}/out",
        lab.dir().display()
    );
    lab.sh("n1", &script).map(drop)
}

fn imports_through_the_api(lab: &Lab) -> anyhow::Result<()> {
    let api = Groups::of(lab, "n1").api()?;
    let body = |source: &str, target: &str| json!({ "source": format!("{MOUNT}/{source}"), "target": format!("{MOUNT}/{target}") });
    let import = |source, target| api.apply("POST", "/v1/disk-imports", &body(source, target));
    let imported: DiskImport = serde_json::from_value(import("in/guest.vhdx", "vhdx.img")?.result())?;
    ensure!((imported.source_format, imported.size_bytes) == (ImageFormat::Vhdx, 16 << 20), "{imported:?}");
    for (source, target, why) in [
        ("in/guest.vhdx", "vhdx.img", "already exists"),
        ("out/guest.vhdx", "other.img", "symbolic links are not followed"),
        ("in/guest.vhdx", "out/other.img", "is not followed"),
    ] {
        let error =
            import(source, target).err().with_context(|| format!("{source} was imported to {target}"))?;
        ensure!(error.to_string().contains(why), "{error}");
    }

    // In maintenance all writes wait, so the import cannot finish before it is cancelled.
    ctl(lab, "volume maintenance on")?;
    let started: Change = api.call("POST", "/v1/disk-imports", &body("in/large.vmdk", "cancelled.img"))?;
    let id = started.task.context("the import has no task")?.id;
    let cancelled = api.call("POST", &format!("/v1/tasks/{id}/cancel"), &())?;
    ctl(lab, "volume maintenance off")?;
    let task = api.follow(cancelled, |_| ())?;
    ensure!(task.state == TaskState::Cancelled, "{task:?}");
    Ok(())
}

fn states(lab: &Lab) -> anyhow::Result<Vec<String>> {
    let nodes: Vec<Node> = Groups::of(lab, "n1").api()?.get("/v1/nodes")?;
    Ok(nodes.into_iter().map(|node| node.state).collect())
}

/// Each command logs its node's row of `node list`.
fn updates_all_nodes(lab: &Lab) -> anyhow::Result<()> {
    let log = lab.dir().join("updated");
    let script = format!("csvctl node list | grep '^{{node}} ' >> {}", log.display());
    lab.ctl("n1", &["cluster", "rolling-update", "--timeout", "60s", "--", "sh", "-c", &script])?;
    let log = std::fs::read_to_string(log)?;
    let order = Vec::from_iter(log.lines().filter_map(|row| row.split(' ').next()));
    ensure!(order == ["n2", "n3", "n1"], "{log}");
    let is_drained =
        |row: &str| (row.contains("Paused") || row.contains("Draining")) && !row.contains("Volume1");
    ensure!(log.lines().all(is_drained), "{log}");
    ensure!(states(lab)? == ["up"; 3], "not all nodes were resumed");
    Ok(())
}

/// The command for n2 returns before n2 restarts, as `systemctl reboot` does. That for n3 fails.
fn stops_at_a_failing_command(lab: &Lab) -> anyhow::Result<()> {
    let request = lab.dir().join("restart");
    let script = format!("test $CSV_NODE = n2 && touch {}", request.display());
    let line = "csvctl --json cluster rolling-update --wait-for-restart --timeout 60s -- sh -c";
    let argv = Vec::from_iter(line.split(' ').chain([script.as_str()]));
    let ended = std::thread::scope(|scope| {
        let restart = scope.spawn(|| {
            wait::until("the command for n2", DEADLINE, || Ok(request.exists().then_some(())))?;
            lab.lab("restart", &["n2"])
        });
        let ended = lab.exec("n1", &argv, DEADLINE)?;
        restart.join().ok().context("the restart panicked")?.with_context(|| ended.stderr.clone())?;
        anyhow::Ok(ended)
    })?;
    let report: Value = serde_json::from_str(&ended.stdout).with_context(|| ended.stderr.clone())?;
    let printed = ended.failed("the update with a failing command")?;
    ensure!(report["failure"]["node"] == "n3" && report["failure"]["step"] == "run", "{printed}");
    ensure!(printed.contains("csvctl node resume n3") && printed.contains("--nodes n3,n1"), "{printed}");
    ensure!(states(lab)? == ["up", "up", "paused"], "only n3 should be left paused");
    ctl(lab, "node resume n3").map(drop)
}

#[test]
fn imported_guests_boot_and_survive_rolling_updates() -> anyhow::Result<()> {
    let lab = Lab::up_with("imports", &["--size", "2G", "--all-paths"])?;
    create_sources(&lab)?;
    ctl(&lab, &format!("disk import {}/guest.vmdk {MOUNT}/vmdk.img", lab.dir().display()))?;
    imports_through_the_api(&lab)?;
    let files = lab.sh("n3", &format!("ls -A {MOUNT}"))?;
    ensure!(
        !files.contains("partial") && !files.contains("cancelled") && !files.contains("other"),
        "{files}"
    );
    for image in ["vmdk.img", "vhdx.img"] {
        let allocated = format!("test $(stat -c %b {image}) -ge 32768");
        lab.sh("n3", &format!("cd {MOUNT}; cmp {image} {}/guest; {allocated}", lab.dir().display()))?;
    }
    boots(&lab, "vhdx")?;
    ctl(&lab, "vm stop vhdx --kill")?;
    boots(&lab, "vmdk")?;

    let boot = boot_id(&lab)?;
    updates_all_nodes(&lab)?;
    stops_at_a_failing_command(&lab)?;
    counts(&lab, "vmdk")?;
    ensure!(boot_id(&lab)? == boot, "a rolling update restarted the guest");
    ctl(&lab, "vm stop vmdk --kill")?;
    lab.finish()
}
