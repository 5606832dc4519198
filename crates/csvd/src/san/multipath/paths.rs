//! Keeps I/O off the paths of a multipath device that are not registered.
//!
//! A storage may refuse one path's registration: it has no room for another key, or a controller is failing over. multipath
//! still uses that path, and the first write on it is refused as if the node were fenced. So such a path is *held*: failed
//! with `multipathd fail path`, which also stops its checker, until a retry has registered it.
//!
//! * A path is registered here only between two proofs that another path has the key. Otherwise a fenced node would
//!   bring its key back.
//! * A path is held only while another one is registered. If none is, the node has to register again anyway, and needs
//!   every path for that.
//! * Each hold is a file in the run directory, so that the next csvd releases it, and no path that an administrator failed.

use super::{ask, map_of};
use crate::node::LocalNode;
use crate::san::VolumeDevices;
use crate::san::scanner::disks_below;
use csv_lun::reservation::{ReservationError, Reservations};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const HELD_DIR: &str = "held-paths";

/// The paths of one multipath device, by their disk names.
pub(super) trait Paths {
    /// Those that carry I/O.
    fn active(&self) -> Vec<String>;
    /// Those that csvd has failed.
    fn held(&self) -> Vec<String>;
    fn hold(&self, disk: &str) -> Result<(), String>;
    fn release(&self, disk: &str);
    /// Did the storage confirm the key on this path?
    fn has_key(&self, disk: &str, key: u64) -> bool;
    fn register(&self, disk: &str, key: u64) -> Result<(), String>;
    fn unregister(&self, disk: &str, key: u64);
}

/// Registers `key` on the active and held paths that lack it, and holds those that refuse. Returns an event text for each of these.
pub(super) fn register_all(paths: &impl Paths, key: u64) -> Vec<String> {
    let held = paths.held();
    let active = paths.active();
    let all = active.iter().chain(held.iter().filter(|disk| !active.contains(disk)));
    let (registered, missing): (Vec<&String>, Vec<&String>) = all.partition(|disk| paths.has_key(disk, key));
    for disk in held.iter().filter(|disk| registered.is_empty() || registered.contains(disk)) {
        paths.release(disk);
    }
    let Some(witness) = registered.first() else { return Vec::new() };
    // All are held first, since a registration may take long. A reload of the map may have activated a held path.
    let holds: Vec<_> = missing.iter().map(|disk| paths.hold(disk)).collect();
    let mut problems = Vec::new();
    for (disk, hold) in missing.into_iter().zip(holds) {
        match (add(paths, disk, witness, key), hold) {
            (Ok(()), _) => paths.release(disk),
            (Err(why), Ok(())) => problems.push(format!(
                "path {disk} is not registered and will not be used until it is: {why}. csvd keeps trying; check the \
                 storage's controllers and its limit on registrations"
            )),
            (Err(why), Err(error)) => problems.push(format!(
                "path {disk} is not registered ({why}) and cannot be disabled ({error}): a write on it would \
                 look like fencing. Run `multipathd fail path {disk}`"
            )),
        }
    }
    problems
}

fn add(paths: &impl Paths, disk: &str, witness: &str, key: u64) -> Result<(), String> {
    let unconfirmed = || format!("the node's key can no longer be confirmed on {witness}");
    if !paths.has_key(witness, key) {
        return Err(unconfirmed());
    }
    // A registration that timed out may have been executed too.
    let registered = paths.register(disk, key);
    if !paths.has_key(witness, key) {
        paths.unregister(disk, key);
        return Err(unconfirmed());
    }
    registered
}

/// What can be read about the paths without sending a REGISTER to each. They need no new check while it stays the same.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Census {
    key: u64,
    active: Vec<String>,
    /// How often the LUN lists the key; normally once per path.
    pub(super) registrations: usize,
}

/// A multipath device with SCSI paths.
#[derive(Debug)]
pub(super) struct Map {
    device: PathBuf,
    disks: Vec<String>,
    held_dir: PathBuf,
}

impl Map {
    /// `None` for any other device. NVMe registers a host, not a path.
    pub(super) fn of(node: &LocalNode, device: &Path) -> Option<Map> {
        map_of(device)?;
        let mut disks = disks_below(device.canonicalize().ok()?.file_name()?);
        disks.sort();
        let is_scsi = disks.iter().all(|disk| disk.starts_with("sd"));
        is_scsi.then(|| Map { device: device.to_owned(), disks, held_dir: held_dir(node) })
    }

    pub(super) fn census(&self, key: u64) -> Census {
        let keys = Reservations::open(&self.device).and_then(|lun| lun.read_keys());
        let registrations = keys.map_or(0, |keys| keys.keys.iter().filter(|one| **one == key).count());
        Census { key, active: self.active(), registrations }
    }
}

impl Paths for Map {
    fn active(&self) -> Vec<String> {
        without_failed(&self.device, self.disks.clone())
    }

    fn held(&self) -> Vec<String> {
        self.disks.iter().filter(|disk| self.held_dir.join(disk).exists()).cloned().collect()
    }

    fn hold(&self, disk: &str) -> Result<(), String> {
        let file = self.held_dir.join(disk);
        fs::create_dir_all(&self.held_dir)
            .and_then(|()| fs::write(&file, ""))
            .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
        ask(&["fail", "path", disk])
    }

    fn release(&self, disk: &str) {
        release(&self.held_dir, disk);
    }

    fn has_key(&self, disk: &str, key: u64) -> bool {
        open(disk).and_then(|path| path.renew(key)).is_ok()
    }

    fn register(&self, disk: &str, key: u64) -> Result<(), String> {
        // Not "ignore existing key": the path may have been given a newer key meanwhile.
        open(disk).and_then(|path| path.register(None, key)).map(drop).map_err(|error| error.to_string())
    }

    fn unregister(&self, disk: &str, key: u64) {
        if let Err(error) = open(disk).and_then(|path| path.unregister(key)) {
            tracing::warn!(disk, %error, "a key may remain on this path until the volume's owner removes it");
        }
    }
}

/// Leaves out the disks that the multipath device `device` has failed.
pub(super) fn without_failed(device: &Path, mut disks: Vec<String>) -> Vec<String> {
    let failed = map_of(device).and_then(|(_, uuid)| csv_lun::multipath::failed_paths(&uuid).ok());
    let failed = failed.unwrap_or_default();
    disks.retain(|disk| {
        let number = fs::read_to_string(Path::new("/sys/class/block").join(disk).join("dev"));
        number.is_ok_and(|number| !failed.contains(number.trim()))
    });
    disks
}

/// Releases the held paths of LUNs on which this node is no longer to have a key.
pub(super) fn release_unused(node: &LocalNode, volumes: &dyn VolumeDevices) {
    let dir = held_dir(node);
    let files = fs::read_dir(&dir).into_iter().flatten().flatten();
    let mut unused: BTreeSet<String> = files.filter_map(|file| file.file_name().into_string().ok()).collect();
    for (volume, _generation, _key) in node.memberships() {
        // A csvd that has just started has not found the device yet, while csvfs still writes to it.
        let Some(device) = volumes.devices().remove(&volume) else { return };
        if let Some(map) = Map::of(node, &device) {
            unused.retain(|disk| !map.disks.contains(disk));
        }
    }
    unused.iter().for_each(|disk| release(&dir, disk));
}

/// The file stays while multipathd refuses, so that the next check tries again.
fn release(held_dir: &Path, disk: &str) {
    let is_in_a_map = || {
        let holders = fs::read_dir(Path::new("/sys/class/block").join(disk).join("holders"));
        holders.is_ok_and(|mut holders| holders.next().is_some())
    };
    let done = if is_in_a_map() { ask(&["reinstate", "path", disk]) } else { Ok(()) };
    let done = done.and_then(|()| fs::remove_file(held_dir.join(disk)).map_err(|error| error.to_string()));
    if let Err(error) = done {
        tracing::debug!(disk, error, "cannot release a held path");
    }
}

fn held_dir(node: &LocalNode) -> PathBuf {
    node.config.run_dir.join(HELD_DIR)
}

fn open(disk: &str) -> Result<Reservations, ReservationError> {
    Reservations::open(&Path::new("/dev").join(disk))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    const KEY: u64 = 7;

    /// Paths `sda` and `sdb` to a storage with room for `slots` keys.
    #[derive(Default)]
    struct Fake {
        keys: RefCell<BTreeSet<String>>,
        held: RefCell<BTreeSet<String>>,
        slots: Cell<usize>,
        /// The node is fenced just before the next registration arrives.
        is_fenced_next: Cell<bool>,
    }

    impl Paths for Fake {
        fn active(&self) -> Vec<String> {
            ["sda", "sdb"].map(String::from).into_iter().filter(|disk| !self.held().contains(disk)).collect()
        }

        fn held(&self) -> Vec<String> {
            self.held.borrow().iter().cloned().collect()
        }

        fn hold(&self, disk: &str) -> Result<(), String> {
            self.held.borrow_mut().insert(disk.into());
            Ok(())
        }

        fn release(&self, disk: &str) {
            self.held.borrow_mut().remove(disk);
        }

        fn has_key(&self, disk: &str, _: u64) -> bool {
            self.keys.borrow().contains(disk)
        }

        fn register(&self, disk: &str, _: u64) -> Result<(), String> {
            assert!(self.held.borrow().contains(disk), "{disk} could carry a write of a fenced node");
            let mut keys = self.keys.borrow_mut();
            if self.is_fenced_next.take() {
                keys.clear();
            }
            if keys.len() >= self.slots.get() {
                return Err("no room".into());
            }
            keys.insert(disk.into());
            Ok(())
        }

        fn unregister(&self, disk: &str, _: u64) {
            self.keys.borrow_mut().remove(disk);
        }
    }

    fn with_key_on_sda(slots: usize) -> Fake {
        Fake { keys: RefCell::new(["sda".into()].into()), slots: Cell::new(slots), ..Fake::default() }
    }

    #[test]
    fn a_path_that_refuses_is_held_until_it_is_registered() {
        let paths = with_key_on_sda(1);
        for _ in 0..2 {
            let problems = register_all(&paths, KEY);
            assert!(problems.len() == 1 && problems[0].contains("sdb") && problems[0].contains("no room"));
            assert_eq!(paths.active(), ["sda"]);
        }
        paths.slots.set(2);
        assert!(register_all(&paths, KEY).is_empty());
        assert!(paths.has_key("sdb", KEY) && paths.held().is_empty());
    }

    #[test]
    fn a_fenced_node_does_not_bring_its_key_back() {
        let paths = with_key_on_sda(2);
        paths.is_fenced_next.set(true);
        register_all(&paths, KEY);
        assert!(paths.keys.borrow().is_empty());
        assert_eq!(paths.held(), ["sdb"]);
        assert!(register_all(&paths, KEY).is_empty());
        assert!(paths.keys.borrow().is_empty());
        assert!(paths.held().is_empty(), "the next registration needs every path");
    }
}
