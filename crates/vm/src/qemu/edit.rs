//! Properties that the cluster adds to an edit of a VM, so that the edit changes nothing but what it names.
//!
//! Device addresses depend on the other devices, and the paths of the UEFI variables and the saved state depend on the first disk.
//! The old values are known only at the time of the edit, so they are recorded in the same database command.

use super::addresses::{ADDRESSES, Addresses};
use super::config::{Config, Firmware};
use csv_resource_api::settings::{Properties, text};
use std::path::PathBuf;

/// Earlier paths of the UEFI variables, newest first.
pub(crate) const PREVIOUS_NVRAM: &str = "previous_nvram";
/// Paths that the saved state had at an edit of its path or of any disk's path, newest first.
pub(crate) const PREVIOUS_SAVED_STATE: &str = "previous_saved_state";
/// Both of them.
pub(crate) const EARLIER_PATHS: [&str; 2] = [PREVIOUS_NVRAM, PREVIOUS_SAVED_STATE];
/// Paths in each of these lists.
const PATHS_MAX: usize = 16;

/// Parses such a list.
pub(crate) fn paths(properties: &Properties, name: &str) -> Result<Vec<PathBuf>, String> {
    let Some(list) = text(properties, name) else { return Ok(Vec::new()) };
    let paths = serde_json::from_str::<Vec<PathBuf>>(list).ok();
    paths.filter(|paths| paths.len() <= PATHS_MAX && paths.iter().all(|path| path.is_absolute())).ok_or_else(
        || format!("{name} takes a JSON list of up to {PATHS_MAX} absolute paths, not \"{list}\""),
    )
}

/// The earlier paths of the UEFI variables of the VM `name`, and the paths at which a start looks for its saved state, in order.
pub(crate) fn kept_files(name: &str, properties: &Properties) -> Option<(Vec<PathBuf>, Vec<PathBuf>)> {
    let config = Config::read(properties).ok()?;
    let states = config.state_path(name).into_iter().chain(config.previous_states).collect();
    Some((config.previous_nvram, states))
}

/// The current path of a VM's UEFI variables, which is next to its first disk by default.
pub(crate) fn nvram_path(properties: &Properties) -> Option<PathBuf> {
    Config::read(properties).ok().filter(|config| config.firmware != Firmware::Bios)?.nvram_path()
}

/// Has an edit that may have changed the disks been recorded? Edits below feature level 5 are not.
#[must_use]
pub fn may_have_edited_disks(properties: &Properties) -> bool {
    properties.contains_key(PREVIOUS_SAVED_STATE)
}

/// The properties to set together with an edit of the VM `name` from `before` to `after`. Values that the edit sets itself win.
#[must_use]
pub fn preserved_by_edit(name: &str, before: &Properties, after: &Properties) -> Properties {
    let (Ok(old), Ok(new)) = (Config::read(before), Config::read(after)) else { return Properties::new() };
    let mut added = Properties::new();
    let addresses = Addresses::assign(&old, &old.addresses).edited(&new);
    if !new.addresses.is_empty() || addresses != Addresses::assign(&new, &new.addresses) {
        added.insert(ADDRESSES.to_owned(), addresses.to_string());
    }
    let nvram = old.nvram_path().filter(|_| old.firmware != Firmware::Bios);
    // A state of an earlier release does not name its disks, so this record is all that keeps it from resuming on others.
    let same_disks = old.disks.iter().map(|disk| &disk.path).eq(new.disks.iter().map(|disk| &disk.path));
    let state = new.state_path(name).filter(|_| same_disks);
    for (key, from, to, earlier) in [
        (PREVIOUS_NVRAM, nvram, new.nvram_path(), &old.previous_nvram),
        (PREVIOUS_SAVED_STATE, old.state_path(name), state, &old.previous_states),
    ] {
        let Some(from) = from.filter(|from| Some(from) != to.as_ref()) else { continue };
        let older = earlier.iter().filter(|path| **path != from);
        let list: Vec<_> = [&from].into_iter().chain(older).take(PATHS_MAX).collect();
        added.extend(serde_json::to_string(&list).ok().map(|list| (key.to_owned(), list)));
    }
    added.retain(|key, value| before.get(key) == after.get(key) && after.get(key) != Some(value));
    added
}

#[cfg(test)]
mod tests {
    use super::super::addresses::Kind;
    use super::*;
    use csv_resource_api::testbed::properties;

    /// An empty value removes the property.
    fn edit(before: &Properties, changes: &[(&str, &str)]) -> Properties {
        let mut after = before.clone();
        after.extend(properties(changes));
        after.retain(|_, value| !value.is_empty());
        after.extend(preserved_by_edit("vm", before, &after));
        after
    }

    fn address(properties: &Properties, kind: Kind, device: &str) -> usize {
        let config = Config::read(properties).unwrap();
        Addresses::assign(&config, &config.addresses).get(kind, device).unwrap()
    }

    #[test]
    fn devices_stay_when_others_are_added_or_removed() {
        let first = properties(&[("disk", "/a"), ("nic", "user"), ("nic1", "user")]);
        assert_eq!(edit(&first, &[("cpus", "2"), ("nic2", "user")]).len(), 5, "nothing needs a record");
        let second = edit(&first, &[("disk1", "/b")]);
        let slots = ["disk", "nic", "nic1", "disk1"].map(|device| address(&second, Kind::Pci, device));
        assert_eq!(slots, [2, 3, 4, 5]);
        let third = edit(&second, &[("nic", "")]);
        assert_eq!((address(&third, Kind::Pci, "nic1"), address(&third, Kind::Mac, "nic1")), (4, 1));
        assert!(!edit(&third, &[(ADDRESSES, "")]).contains_key(ADDRESSES), "an administrator may reset them");
    }

    #[test]
    fn new_virtio_disks_come_before_the_disk_for_cloud_init() {
        let slots =
            |of: &Properties, devices: [&str; 4]| devices.map(|device| address(of, Kind::Pci, device));
        let first = properties(&[("disk", "/a"), ("nic", "user"), ("cloud_init", "true")]);
        let second = edit(&first, &[("disk1", "/b"), ("disk2", "/c")]);
        assert_eq!(slots(&second, ["nic", "disk1", "disk2", "seed"]), [3, 4, 5, 6]);
        let third = edit(&edit(&second, &[("nic1", "user")]), &[("disk3", "/d")]);
        assert_eq!(slots(&third, ["disk2", "disk3", "nic1", "seed"]), [5, 6, 7, 8]);
        let deployed = super::super::with_data_disk(&second, "/d".into()).unwrap();
        assert_eq!(slots(&deployed, ["nic", "disk2", "disk3", "seed"]), [3, 5, 6, 7]);
        // Only this kind of disk can be added to a running guest.
        let plugged = edit(&first, &[("disk1", "/b,bus=scsi")]);
        assert_eq!(slots(&plugged, ["disk", "nic", "seed", "scsi"]), [2, 3, 4, 5]);
        let recorded = "pci.rng=1,pci.disk=2,pci.nic=3,pci.seed=4,pci.disk1=5";
        let in_use = edit(&edit(&first, &[("disk1", "/b"), (ADDRESSES, recorded)]), &[("disk2", "/c")]);
        assert_eq!(slots(&in_use, ["disk", "seed", "disk1", "disk2"]), [2, 4, 5, 6]);
    }

    #[test]
    fn earlier_places_of_variables_and_saved_state_are_recorded() {
        let first = properties(&[("disk", "/a"), ("firmware", "uefi")]);
        let third = Config::read(&edit(&edit(&first, &[("disk", "/b")]), &[("disk", "/c")])).unwrap();
        assert_eq!(third.previous_nvram, ["/b.nvram", "/a.nvram"].map(PathBuf::from));
        assert_eq!(third.previous_states, ["/b.vmstate", "/a.vmstate"].map(PathBuf::from));
        let bios = edit(&properties(&[("disk", "/a")]), &[("save_dir", "/s")]);
        assert!(bios.contains_key(PREVIOUS_SAVED_STATE) && !bios.contains_key(PREVIOUS_NVRAM));
    }

    #[test]
    fn an_edit_of_any_disk_is_recorded_although_the_state_keeps_its_path() {
        let first = properties(&[("disk", "/a"), ("disk1", "/b")]);
        assert!(!may_have_edited_disks(&edit(&first, &[("disk1", "/b,attach=off")])));
        let swapped = edit(&first, &[("disk1", "/c")]);
        assert_eq!(Config::read(&swapped).unwrap().previous_states, [PathBuf::from("/a.vmstate")]);
    }
}
