//! Multipath devices that wait for ever.
//!
//! By its defaults, and those for many arrays, multipath queues I/O when all paths are gone (`queue_if_no_path`,
//! multipath.conf(5)): programs hang until one is back. A node of a cluster has another way, through the coordinator, which csvfs takes
//! at the first error. So this has the devices of volumes fail instead. What multipath had queued then ends with an error as well, so
//! that nothing of it lands over what went the other way.
//!
//! multipathd forgets that when it is started anew, and when it loads a device's table anew, which it may do just because paths
//! have failed. So one thread looks at the kernel's tables often, and another one tells multipathd, which may take long.
//! Nothing else of its configuration is touched.
//!
//! A path can write a volume's LUN only when it is registered. The kernel registers those that a device has; for one that comes
//! later multipathd does, before it is used, if it has been told the key, and if that is still on the LUN. It remembers it where its
//! configuration says `reservation_key file`, which the package of csvfs adds.
//! A path that is still unregistered after that is handled by [`paths`].

mod paths;
mod write_cache;

use super::VolumeDevices;
use crate::node::LocalNode;
use csv_lun::reservation::Reservations;
use csv_node_tools::facts::{ISCSI_PROTOCOL, iscsi_recovery_s, try_run};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// For so long programs may wait at a device that has begun to queue again.
const TABLES_EVERY: Duration = Duration::from_millis(500);
/// multipathd answers late while its checkers wait for a dead array.
const ASK_LIMIT: Duration = Duration::from_secs(20);
/// The setting by which multipathd remembers keys, and who adds it (multipath.conf(5)).
const REMEMBERS: &str = "reservation_key file";
const SNIPPET: &str = "/etc/multipath/conf.d/csvfs.conf";

/// Devices that were found queueing, of which multipathd has not been told yet: by name, their volume and what the kernel said to
/// the order to fail.
type Queueing = Mutex<BTreeMap<String, (String, Result<(), String>)>>;

/// Starts the two threads.
pub(crate) fn watch(node: &LocalNode, volumes: Arc<dyn VolumeDevices>) {
    let (mut told, queueing) = (Told::default(), Arc::new(Queueing::default()));
    let (found, same) = (queueing.clone(), volumes.clone());
    node.repeat("multipath-tables", move |_| look_at_tables(&*same, &found));
    node.repeat("multipath", move |node| look(node, &*volumes, &queueing, &mut told));
}

fn look_at_tables(volumes: &dyn VolumeDevices, queueing: &Queueing) -> Duration {
    let mut next = CHECK_EVERY;
    for (volume, device) in volumes.devices() {
        let Some((name, uuid)) = map_of(&device) else { continue };
        next = TABLES_EVERY;
        let told = match csv_lun::multipath::fail_if_no_path(&uuid) {
            Ok(false) => continue,
            Ok(true) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        queueing.lock().insert(name, (volume, told));
    }
    next
}

/// Completes a registration on a volume's device, before the first write: multipathd gets the key, no unregistered path
/// stays in use, and the kernel knows about the write cache. What fails is repeated by the next periodic check.
pub(crate) fn registered(node: &LocalNode, volume: &str, device: &Path, key: u64) {
    if let Some(name) = map_name(device)
        && let Err(error) = set_key(&name, device, key)
    {
        tracing::debug!(name, error, "multipathd is told the key again");
    }
    // After the key is set: multipathd registers the paths that come back from now on, and this sees all others.
    let unregistered = paths::Map::of(node, device).map(|map| paths::register_all(&map, key));
    for text in unregistered.into_iter().flatten().chain(write_cache::refresh(device).err()) {
        node.event(volume, "multipath", text);
    }
}

/// Without `:aptpl` multipathd would turn persistence off for the whole LUN whenever it registers a path. With it, it could
/// not register any on a storage that refuses APTPL.
fn set_key(name: &str, device: &Path, key: u64) -> Result<(), String> {
    let flag = if accepts_aptpl(device, key)? { ":aptpl" } else { "" };
    ask(&["setprkey", "map", name, "key", &format!("{key:#x}{flag}")])?;
    ask(&["setprstatus", "map", name])
}

fn accepts_aptpl(device: &Path, key: u64) -> Result<bool, String> {
    let lun = Reservations::open(device).map_err(|error| error.to_string())?;
    match lun.renew(key) {
        Ok(outcome) => Ok(outcome.is_some_and(|outcome| outcome.aptpl)),
        Err(error) if error.is_unsupported() => Ok(false),
        // The key is not registered yet, or the storage does not answer.
        Err(_) => lun.capabilities().map(|can| can.aptpl != Some(false)).map_err(|error| error.to_string()),
    }
}

/// The key is to be taken off the LUN: multipathd must not bring it back.
pub(crate) fn forget_key(device: &Path) {
    let Some(name) = map_name(device) else { return };
    for order in ["unsetprstatus", "unsetprkey"] {
        if let Err(error) = ask(&[order, "map", &name]) {
            tracing::debug!(
                name,
                error,
                order,
                "multipathd keeps a key, which it uses only while that is on the LUN"
            );
        }
    }
}

/// A device takes the size that its paths have by now; nothing for one that is not multipath's.
pub(crate) fn resize(device: &Path) -> anyhow::Result<()> {
    let Some(name) = map_name(device) else { return Ok(()) };
    ask(&["resize", "map", &name]).map_err(anyhow::Error::msg)
}

/// The device by which a LUN is to be used that was found on this disk. Of a LUN that it does not know, multipath waits for a second
/// path, and could never take the first one once csvfs has it. So it is told to make its device now, as `find_multipaths` of
/// multipath.conf(5) describes. A disk stays alone where multipathd does not run, or refuses it.
pub(crate) fn combined(disk: PathBuf) -> PathBuf {
    let Some(name) = disk.file_name().filter(|name| name.as_encoded_bytes().starts_with(b"sd")) else {
        return disk;
    };
    let dir = Path::new("/sys/class/block").join(name).join("holders");
    let holders = || {
        let entries = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        entries.map(|holder| Path::new("/dev").join(holder.file_name()))
    };
    // The kernel refuses a disk that a running csvfs has claimed, but not one that it has lent to attached disks.
    if holders().next().is_none()
        && let Err(error) =
            run("multipathd", &["show", "daemon"]).and_then(|_| run("multipath", &[&disk.to_string_lossy()]))
    {
        tracing::debug!(disk = %disk.display(), error, "multipath makes no device of it");
    }
    holders().find(|device| map_name(device).is_some()).unwrap_or(disk)
}

/// Has multipathd read the package's snippet since an upgrade added the iSCSI section to it? If not, it does now.
fn load_iscsi_section(told: &mut Told) {
    if told.has_iscsi_section || iscsi_recovery_s().is_none() {
        return;
    }
    let Ok(config) = run("multipathd", &["show", "config"]) else { return };
    told.has_iscsi_section = config.contains(ISCSI_PROTOCOL) || ask(&["reconfigure"]).is_ok();
}

fn remembers_keys() -> Result<bool, String> {
    let config = run("multipathd", &["show", "config"])?;
    Ok(config.lines().any(|line| line.split_whitespace().eq(["reservation_key", "\"file\""])))
}

/// Gives multipathd an order.
fn ask(order: &[&str]) -> Result<(), String> {
    let said = run("multipathd", order)?;
    if said.trim() == "ok" { Ok(()) } else { Err(format!("multipathd {}: {said}", order.join(" "))) }
}

/// Sees to it that multipathd knows the keys of this node, also when csvd or the package's configuration came while it ran.
fn tell_keys(node: &LocalNode, volumes: &dyn VolumeDevices, told: &mut Told) {
    for (volume, _generation, key) in node.memberships() {
        let Some(device) = volumes.devices().remove(&volume) else { continue };
        let Some(name) = map_name(&device) else { continue };
        load_iscsi_section(told);
        if told.keys.get(&name) == Some(&key) {
            continue;
        }
        let done = match remembers_keys() {
            Ok(true) => set_key(&name, &device, key),
            // It answers before it has done it. The next look finds out.
            Ok(false) if !std::mem::replace(&mut told.reconfigured, true) => match ask(&["reconfigure"]) {
                Ok(()) => continue,
                failed => failed,
            },
            Ok(false) => Err(format!(
                "the multipath configuration does not contain `{REMEMBERS}`, as set in {SNIPPET}"
            )),
            Err(error) => Err(error),
        };
        let Err(why) = done else {
            told.keys.insert(name, key);
            continue;
        };
        let text = format!(
            "a path of {name} that is added later is not registered, and its first use would look like fencing: {why}"
        );
        if told.texts.insert(text.clone()) {
            node.event(&volume, "multipath", text);
        }
    }
}

/// Checks the paths of every volume whose key, paths or number of registrations have changed, or that has a path held back.
fn check_paths(node: &LocalNode, volumes: &dyn VolumeDevices, told: &mut Told) {
    let mut seen = BTreeMap::new();
    for (volume, _generation, key) in node.memberships() {
        let Some(device) = volumes.devices().remove(&volume) else { continue };
        let Some(map) = paths::Map::of(node, &device) else { continue };
        let now = map.census(key);
        let has_changed = told.paths.get(&volume) != Some(&now);
        let mut problems = Vec::new();
        if has_changed || !paths::Paths::held(&map).is_empty() {
            problems = paths::register_all(&map, key);
        }
        if has_changed && now.registrations > 0 {
            problems.extend(write_cache::refresh(&device).err());
        }
        for text in problems.into_iter().filter(|text| told.texts.insert(text.clone())) {
            node.event(&volume, "multipath", text);
        }
        seen.insert(volume, now);
    }
    told.paths = seen;
}

/// What has been said already.
#[derive(Debug, Default)]
struct Told {
    /// Texts of events, which people need to read only once.
    texts: BTreeSet<String>,
    /// To multipathd: the key of each device.
    keys: BTreeMap<String, u64>,
    /// To multipathd: that it is to read its configuration.
    reconfigured: bool,
    /// multipathd has read the snippet's iSCSI section, or has been told to.
    has_iscsi_section: bool,
    /// By volume, the state in which its paths were last checked.
    paths: BTreeMap<String, paths::Census>,
}

fn look(node: &LocalNode, volumes: &dyn VolumeDevices, queueing: &Queueing, told: &mut Told) -> Duration {
    tell_keys(node, volumes, told);
    let found = std::mem::take(&mut *queueing.lock());
    for (name, (volume, by_kernel)) in found {
        // Else multipathd has the device queue again whenever a path comes back. It may not run.
        let done = ask(&["disablequeueing", "map", &name]).or(by_kernel);
        let (kind, text) = match done {
            Ok(()) => (
                "multipath-set",
                format!(
                    "{name} now fails I/O when all its paths are down, so that I/O can be redirected; \
                     multipath would have queued it"
                ),
            ),
            Err(error) => (
                "multipath",
                format!(
                    "{name} queues I/O when all its paths are down and cannot be set to fail ({error}): set \
                     no_path_retry to fail in multipath.conf, or I/O will hang until a path is restored"
                ),
            ),
        };
        if told.texts.insert(text.clone()) {
            node.event(&volume, kind, text);
        }
    }
    check_paths(node, volumes, told);
    paths::release_unused(node, volumes);
    CHECK_EVERY
}

/// Name of a device as device-mapper has it, if it is a multipath one.
fn map_name(device: &Path) -> Option<String> {
    map_of(device).map(|(name, _)| name)
}

/// As [`map_name`], and its UUID.
fn map_of(device: &Path) -> Option<(String, String)> {
    let device = device.canonicalize().ok()?;
    let dir = Path::new("/sys/class/block").join(device.file_name()?).join("dm");
    let read = |file: &str| Some(std::fs::read_to_string(dir.join(file)).ok()?.trim().to_owned());
    let uuid = read("uuid").filter(|uuid| uuid.starts_with("mpath-"))?;
    Some((read("name")?, uuid))
}

fn run(program: &str, args: &[&str]) -> Result<String, String> {
    Ok(try_run(program, args, ASK_LIMIT).map_err(|error| error.to_string())?.ok()?.trim().to_owned())
}
