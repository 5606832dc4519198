//! The names that a volume has in the mount directory (decision 063).

use super::Volume;
use crate::db::ClusterDb;
use csv_types::groups::MACHINE;
use csv_types::input;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Empty for a volume that has only the name in its label.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Directories {
    /// The name after the last rename.
    pub current: Option<String>,
    /// The name of the mount point, which moves only when former paths are dropped.
    pub mount_point: Option<String>,
    /// Each former name, and whether its path still works. Snapshots and schedules refer to them, so they stay reserved.
    pub former: BTreeMap<String, bool>,
    pub subvolumes: BTreeSet<String>,
}

impl Directories {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Directories::default()
    }

    /// The former names whose paths still work.
    pub fn kept(&self) -> impl Iterator<Item = &String> {
        self.former.iter().filter(|(_, works)| **works).map(|(name, _)| name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DirectoryChange {
    /// Also changes the paths below `mount_dir` in the properties of resources.
    Rename {
        from: String,
        to: String,
        mount_dir: String,
    },
    /// Drops the paths of all names but `current`.
    DropFormer {
        current: String,
    },
    AddSubvolume(String),
    RemoveSubvolume(String),
}

impl Volume {
    /// Its current name in the mount directory.
    #[must_use]
    pub fn directory(&self) -> &String {
        self.directories.current.as_ref().unwrap_or(&self.name)
    }

    /// The one of its names that is not a link.
    #[must_use]
    pub fn mount_name(&self) -> &String {
        self.directories.mount_point.as_ref().unwrap_or(&self.name)
    }

    /// Its current and former names.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        [self.directory()].into_iter().chain(self.directories.former.keys())
    }

    fn reserved_names(&self) -> impl Iterator<Item = &String> {
        self.names().chain(&self.directories.subvolumes)
    }
}

impl ClusterDb {
    /// The names of all subvolumes, and the current and former names of all volumes.
    pub fn directory_names(&self) -> impl Iterator<Item = &String> {
        self.volumes.values().flat_map(Volume::reserved_names)
    }

    /// The volume that one of [`ClusterDb::directory_names`] leads to, and the subvolume if it names one.
    #[must_use]
    pub fn find_directory(&self, typed: &str) -> Option<(&Volume, Option<&String>)> {
        let name = input::find(self.directory_names(), typed)?;
        let volume = self.volumes.values().find(|volume| volume.reserved_names().any(|own| own == name))?;
        Some((volume, volume.directories.subvolumes.get(name)))
    }

    /// The volume with this current or former name.
    #[must_use]
    pub fn find_volume(&self, typed: &str) -> Option<&Volume> {
        self.find_directory(typed).filter(|(_, subvolume)| subvolume.is_none()).map(|(volume, _)| volume)
    }

    /// Gives each volume the name `wanted`, in all paths below `mount_dir` that `text` contains.
    #[must_use]
    pub fn respell(&self, mount_dir: &str, text: &str, wanted: fn(&Volume) -> &String) -> String {
        let prefix = format!("{}/", mount_dir.trim_end_matches('/'));
        let separates = |c: char| c.is_whitespace() || "=:,;'\"<>|&()".contains(c);
        let (mut result, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest.split_once(&prefix) {
            result += before;
            let starts_a_path = result.is_empty() || result.ends_with(separates);
            result += &prefix;
            rest = after;
            let ends_a_name = |tail: &str| tail.is_empty() || tail.starts_with(|c| c == '/' || separates(c));
            // A name can contain a separator, so the longest one counts.
            let names = self
                .directory_names()
                .filter(|name| after.strip_prefix(name.as_str()).is_some_and(ends_a_name));
            if let Some(name) = names.max_by_key(|name| name.len()).filter(|_| starts_a_path)
                && let Some(volume) = self.find_volume(name)
            {
                result += wanted(volume);
                rest = &after[name.len()..];
            }
        }
        result + rest
    }

    /// Gives each volume its current name in the properties of a resource.
    pub fn respell_properties(&self, mount_dir: &str, kind: &str, properties: &mut BTreeMap<String, String>) {
        // The command line of a guest's kernel names files of the guest.
        for (_, value) in properties.iter_mut().filter(|(key, _)| kind != MACHINE || *key != "cmdline") {
            *value = self.respell(mount_dir, value, Volume::directory);
        }
    }
}
