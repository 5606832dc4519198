//! Saves the disks and memory of running hosts and their array, and restores them in another rig.
//!
//! An emulated cluster needs minutes to boot, but only seconds to load. All guests are paused together, so their TCP
//! connections, iSCSI sessions and leases remain valid. Only their wall clocks have to be corrected.

use super::vm::{self, Common, Vm};
use crate::wait;
use anyhow::{Context as _, ensure};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

const LIMIT: Duration = Duration::from_secs(180);
const MOUNT_SHARE: &str = "mount -t 9p -o trans=virtio,version=9p2000.L,cache=none own /csv/own";
/// Where the array keeps its reservations, relative to its share.
const RESERVATIONS: &str = "target";

/// Everything in the rig that must be the same when a state is saved and when it is restored.
///
/// # Errors
/// QEMU or the host image in `image_dir` is missing.
pub fn fingerprint(image_dir: &Path) -> anyhow::Result<String> {
    let qemu = wait::run(Command::new("qemu-system-x86_64").arg("-version"), LIMIT)?.ok("QEMU")?;
    let image = fs::read_to_string(image_dir.join("version")).context("reading the host image's version")?;
    let sources = [
        include_str!("vm.rs"),
        include_str!("storage.rs"),
        include_str!("host-init.sh"),
        include_str!("storage-init.sh"),
    ];
    Ok([qemu, image_dir.display().to_string(), image, vm::host_cpu(), sources.concat()].concat())
}

/// Saves the guests in `dir`. They cannot continue afterwards.
pub(super) fn save(guests: &[&Vm], dir: &Path) -> anyhow::Result<()> {
    // A mounted 9p share blocks migration.
    run_on_all(guests, "sync; umount /csv/own")?;
    guests.iter().try_for_each(|guest| guest.qmp("stop", &json!({})).map(drop))?;
    for guest in guests {
        let dir = dir.join(&guest.name);
        fs::create_dir_all(&dir)?;
        save_memory(guest, &dir.join("memory"))?;
        copy(&guest.disk_dir(), &dir.join("disks"))?;
        if guest.own().join(RESERVATIONS).exists() {
            copy(&guest.own().join(RESERVATIONS), &dir.join(RESERVATIONS))?;
        }
    }
    Ok(())
}

fn save_memory(guest: &Vm, file: &Path) -> anyhow::Result<()> {
    guest.qmp("migrate-set-parameters", &json!({ "max-bandwidth": 1_u64 << 34 }))?;
    let uri = format!("exec:cat >'{0}.part' && mv '{0}.part' '{0}'", file.display());
    guest.qmp("migrate", &json!({ "uri": uri }))?;
    let result = wait::until("the memory is saved", LIMIT, || {
        let state = guest.qmp("query-migrate", &json!({}))?;
        Ok((state["status"] == "failed" || (state["status"] == "completed" && file.exists()))
            .then_some(state))
    })?;
    ensure!(result["status"] == "completed", "cannot save {}: {result}", guest.name);
    Ok(())
}

/// Starts guests that are off from their state in `dir`.
pub(super) fn restore(guests: &[&Vm], common: &Common, dir: &Path) -> anyhow::Result<()> {
    for guest in guests {
        let dir = dir.join(&guest.name);
        copy(&dir.join("disks"), &guest.disk_dir())?;
        if dir.join(RESERVATIONS).exists() {
            copy(&dir.join(RESERVATIONS), &guest.own().join(RESERVATIONS))?;
        }
        let source = format!("exec:cat '{}'", dir.join("memory").display());
        guest.power_on_with(common, &["-S", "-incoming", &source])?;
    }
    for guest in guests {
        // An error means that QEMU has rejected the state and exited, so it ends the wait.
        wait::until("the memory is loaded", LIMIT, || {
            let state = guest.qmp("query-status", &json!({}));
            Ok((!state.as_ref().is_ok_and(|state| state["status"] == "inmigrate")).then_some(state))
        })??;
    }
    guests.iter().try_for_each(|guest| guest.qmp("cont", &json!({})).map(drop))?;
    // The first run of `date` is slow, because QEMU has to translate it.
    run_on_all(guests, &format!("{MOUNT_SHARE}; {}", set_clock()?))?;
    guests.iter().try_for_each(|guest| guest.sh(&set_clock()?).map(drop))
}

fn set_clock() -> anyhow::Result<String> {
    Ok(format!("date -s @{:.3}", UNIX_EPOCH.elapsed()?.as_secs_f64()))
}

fn run_on_all(guests: &[&Vm], script: &str) -> anyhow::Result<()> {
    let running: Vec<_> = guests.iter().map(|guest| guest.start(script, LIMIT)).collect::<Result<_, _>>()?;
    running.into_iter().try_for_each(|script| script.ok().map(drop))
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut copy = Command::new("cp");
    copy.args(["--recursive", "--no-target-directory", "--sparse=always"]).args([from, to]);
    wait::run(&mut copy, LIMIT)?.ok("cp").map(drop)
}
