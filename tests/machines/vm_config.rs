//! Edits of a VM that runs or is saved: the guest keeps its configuration until its next cold start, and its devices their addresses.

use anyhow::{Context as _, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::wait;
use serde_json::{Value, json};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);
/// A boot sector that counts in memory, and writes the count to byte 4096 of its disk nine times a second.
const COUNTER: &[u8] =
    b"\x31\xc0\x8e\xd8\x8e\xd0\xbc\x00\x70\xfb\x66\xc7\x06\x00\x80\0\0\0\0\x66\xff\x06\x00\x80\
    \xb8\x00\x43\xb2\x80\xbe\x26\x7c\xcd\x13\xf4\xf4\xeb\xed\x10\0\x01\0\0\x80\0\0\x08";

fn ctl(lab: &Lab, line: &str) -> anyhow::Result<String> {
    lab.ctl("n1", &line.split(' ').collect::<Vec<_>>())
}

fn show(lab: &Lab) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&ctl(lab, "--json vm show a")?)?)
}

fn boot_id(lab: &Lab) -> anyhow::Result<String> {
    let shown = show(lab)?;
    shown["guest"]["hardware"]["boot_id"].as_str().map(str::to_owned).with_context(|| shown.to_string())
}

fn count(lab: &Lab, image: &str) -> anyhow::Result<u32> {
    Ok(lab.sh("n1", &format!("od -An -tu4 -j4096 -N4 {MOUNT}/{image}"))?.trim().parse()?)
}

fn counts_on(lab: &Lab, image: &str) -> anyhow::Result<()> {
    let from = count(lab, image)?;
    wait::until("the guest to count", DEADLINE, || Ok((count(lab, image)? > from).then_some(())))
}

fn card_slot(lab: &Lab) -> anyhow::Result<Value> {
    let query = json!({ "execute": "qom-get", "arguments": { "path": "nic0-device", "property": "addr" } });
    Groups::of(lab, "n1").control("a", "qmp", &query)
}

fn up() -> anyhow::Result<Lab> {
    let lab = Lab::up_with("vmconfig", &["--size", "512M", "--all-paths"])?;
    let (mut sector, guest) = (COUNTER.to_vec(), lab.dir().join("guest"));
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    std::fs::write(&guest, sector)?;
    let images = format!(
        "set -e; cd {MOUNT}; for image in old new second; do cp {} $image; truncate -s 16M $image; sync $image; done",
        guest.display()
    );
    lab.sh("n1", &images)?;
    let options = "--memory 32 --node n1 --set accelerator=tcg --set nic=user --start";
    ctl(&lab, &format!("vm add a --disk {MOUNT}/old {options}"))?;
    Ok(lab)
}

#[test]
fn edits_wait_for_a_cold_start() -> anyhow::Result<()> {
    let lab = up()?;
    counts_on(&lab, "old")?;
    let (boot, slot) = (boot_id(&lab)?, card_slot(&lab)?);
    ctl(
        &lab,
        &format!("resource set a --set disk={MOUNT}/new --set disk1={MOUNT}/second --set memory_mib=64"),
    )?;
    for step in ["vm move a --to n2 --live", "vm move a --to n3 --quick", "vm stop a --save", "vm start a"] {
        ctl(&lab, step)?;
        if !step.contains("stop") {
            counts_on(&lab, "old")?;
            ensure!(boot_id(&lab)? == boot, "`{step}` restarted the guest");
        }
    }
    ensure!(count(&lab, "new")? == 0, "the running guest wrote to the disk of its next start");
    let pending = show(&lab)?["pending_changes"].clone();
    let memory = json!({ "property": "memory_mib", "running": "32", "configured": "64" });
    ensure!(pending.as_array().is_some_and(|all| all.len() == 3 && all[2] == memory), "{pending}");

    ctl(&lab, "vm stop a --save")?;
    lab.sh("n2", &format!("printf x | dd of={MOUNT}/old bs=1 seek=8M conv=notrunc,fsync status=none"))?;
    wait::until("the VM to show that it cannot resume", DEADLINE, || {
        Ok(show(&lab)?["doing"].to_string().contains("boots it").then_some(()))
    })?;
    ctl(&lab, "vm start a")?;
    ensure!(boot_id(&lab)? != boot, "the saved memory was resumed on a modified image");
    ensure!(!lab.sh("n1", &format!("ls {MOUNT}"))?.contains("vmstate"), "the unusable state was kept");
    counts_on(&lab, "new")?;
    ensure!(show(&lab)?["pending_changes"] == json!([]), "a cold start applies all changes");
    ensure!(card_slot(&lab)? == slot, "the second disk has moved the network card");

    let (boot, shown) = (boot_id(&lab)?, show(&lab)?);
    lab.sh(shown["node"].as_str().unwrap_or_default(), &format!("kill -STOP {}", shown["guest"]["pid"]))?;
    wait::until("the VM to show as hung", DEADLINE, || Ok((show(&lab)?["state"] == "hung").then_some(())))?;
    ctl(&lab, "vm control a resume")?;
    let refuses = |command: &str, why: &str| {
        let said = lab.sh("n1", &format!("! csvctl {command} 2>&1"))?;
        ensure!(said.contains(why), "{command}: {said}");
        Ok(())
    };
    refuses("vm set a --memory 4000G", "no node has enough memory")?;
    ctl(&lab, &format!("vm set a --set disk1={MOUNT}/absent"))?;
    refuses("vm reboot a", "does not exist")?;
    refuses("vm move a --shutdown", "does not exist")?;
    ctl(&lab, &format!("vm set a --set disk1={MOUNT}/second"))?;
    ensure!(boot_id(&lab)? == boot, "a refused command has restarted the guest");

    // A directory in its place keeps the state from being written.
    lab.sh("n1", &format!("mkdir {MOUNT}/new.vmstate.part"))?;
    let to = if Groups::of(&lab, "n1").owner("a")? == "n1" { "n2" } else { "n1" };
    let moved = ctl(&lab, &format!("vm move a --to {to} --quick"));
    ensure!(moved.is_err(), "a quick move that lost the guest's memory succeeded");
    Groups::of(&lab, "n1").wait_online("a", DEADLINE)?;
    ctl(&lab, "group set a --move-kind quick")?;
    let said = lab.sh("n1", &format!("! csvctl node drain {to} 2>&1"))?;
    ensure!(said.contains("restarted from their disks"), "the drain did not report the restart: {said}");
    ctl(&lab, &format!("node resume {to}"))?;
    lab.sh("n1", &format!("rmdir {MOUNT}/new.vmstate.part"))?;
    for step in ["vm snapshot a first", "vm stop a --save", "vm restore a first"] {
        ctl(&lab, step)?;
    }
    ensure!(!lab.sh("n1", &format!("ls {MOUNT}"))?.contains("vmstate"), "a restore has kept the saved state");

    ctl(&lab, "group add app")?;
    ctl(&lab, &format!("resource add app --group app --type ClusterSharedVolume --set volume={VOLUME}"))?;
    ctl(&lab, "group online app")?;
    refuses(&format!("volume offline {VOLUME}"), "services would lose their storage: app on")?;
    lab.finish()
}
