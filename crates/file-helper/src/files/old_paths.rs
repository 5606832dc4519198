//! Finds the resources that would break if the old paths of a renamed volume were dropped.

use csv_cluster::db::Resource;
use csv_types::mount_point::ANCHOR_PREFIX;
use csv_vm::files::{Location, Locator};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[derive(Debug, Serialize, Deserialize)]
pub struct OldPaths {
    /// Their names in the mount directory.
    pub names: Vec<String>,
    /// Each with whether it is running.
    pub resources: Vec<(Resource, bool)>,
    /// The paths of users that are not resources, each with the user's title.
    #[serde(default)]
    pub unmanaged: Vec<(String, PathBuf)>,
    /// Every volume, and whether it may be read.
    pub volumes: BTreeMap<String, bool>,
}

impl OldPaths {
    /// A running resource is an obstacle whatever its properties say: it may have started before the rename, and Samba keeps the
    /// real path of a share.
    pub(super) fn obstacles(&self, mount_dir: &Path, volume: &str) -> BTreeSet<String> {
        let obstacle = |name: &str, is_running: bool, find_old: &dyn Fn(&Locator<'_>) -> Option<PathBuf>| {
            let reached = RefCell::new(BTreeSet::new());
            let record = |volume: &str| _ = reached.borrow_mut().insert(volume.to_owned());
            let old = find_old(&Locator::new(mount_dir, &self.volumes, &record));
            let reached = reached.borrow();
            if is_running && reached.contains(volume) {
                Some(format!("{name} is running"))
            } else if let Some(path) = old {
                Some(format!("{name} needs one for {}", path.display()))
            } else {
                let offline = reached.iter().find(|volume| self.volumes.get(*volume) == Some(&false))?;
                Some(format!("{name} cannot be checked while {offline} is offline"))
            }
        };
        let resources = self.resources.iter().filter_map(|(resource, is_running)| {
            let Resource { name, kind, properties, checkpoints, .. } = resource;
            obstacle(name, *is_running, &|locator| {
                let mut paths = locator.used_paths(name, kind, properties, checkpoints).into_iter();
                // At its earlier paths, a VM only looks for files.
                let configured = locator.configured_paths(kind, properties, checkpoints);
                let is_needed = |path: &PathBuf| {
                    configured.contains(path) || !matches!(locator.locate(path), Location::Missing)
                };
                paths.find(|path| {
                    kind != "ClusterSharedVolume" && self.is_passed(locator, path) && is_needed(path)
                })
            })
        });
        let unmanaged = self.unmanaged.iter().filter_map(|(user, path)| {
            obstacle(user, false, &|locator| self.is_passed(locator, path).then(|| path.clone()))
        });
        resources.chain(unmanaged).collect()
    }

    fn is_passed(&self, locator: &Locator<'_>, path: &Path) -> bool {
        let (mut is_passed, mut follows_anchor) = (false, false);
        locator.trace(path, &mut |entry| {
            // The anchor leads to the mount point, wherever that is.
            is_passed |= !follows_anchor && self.names.iter().any(|name| name == entry);
            follows_anchor = entry.starts_with(ANCHOR_PREFIX);
        });
        is_passed
    }
}
