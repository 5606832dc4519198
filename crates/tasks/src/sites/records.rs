//! What a cluster records about each VM that has moved between sites. These are stored formats of feature level 11.

use crate::snapshots::schedule::load;
use csv_api_client::model::SiteMap;
use csv_cluster::db::{ClusterDb, Command};
use csv_types::snapshot::Key;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use uuid::Uuid;

/// A property whose name ends with the VM's ID.
pub trait VmRecord: Serialize + DeserializeOwned {
    const KEY: &'static str;

    #[must_use]
    fn of(db: &ClusterDb, vm: Uuid) -> Option<Self> {
        load(db, &format!("{}{vm}", Self::KEY))
    }

    fn stored(&self, vm: Uuid) -> Command {
        Command::Property { key: format!("{}{vm}", Self::KEY), value: serde_json::to_string(self).ok() }
    }

    #[must_use]
    fn removed(vm: Uuid) -> Command {
        Command::Property { key: format!("{}{vm}", Self::KEY), value: None }
    }
}

/// Another site has the VM. That ends when this cluster's own count reaches `site_failovers`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Lost {
    pub site: String,
    pub site_failovers: u32,
    /// It was running here when this cluster heard of that, or has run while that site could not be reached.
    #[serde(default)]
    pub has_diverged: bool,
}

impl Lost {
    #[must_use]
    pub fn to(site: &str, site_failovers: u32) -> Lost {
        Lost { site: site.to_owned(), site_failovers, has_diverged: false }
    }
}

/// The VM has failed over to this cluster. The record ends when its first site replicates it here again.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    pub files: Vec<Home>,
    /// Reverses what the failover has mapped.
    pub back: SiteMap,
    /// The replicas that the failover has held, with their volumes.
    pub held: Vec<(String, Key)>,
    /// The copies that the failover has made for it.
    #[serde(default)]
    pub backing_files: Vec<PathBuf>,
    /// A failback has stopped it.
    pub was_online: bool,
    /// The set of snapshots with its last state, once the first site has them.
    pub sent: Option<Uuid>,
}

/// A file here, and its volume at the first site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Home {
    pub volume: String,
    pub path: String,
    pub first_volume: String,
    /// Its path there, if that differs.
    #[serde(default)]
    pub first_path: Option<String>,
}

/// This cluster has taken the VM back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Returned {
    /// The replicas that its disks are from.
    pub set: Uuid,
    /// They are the base of its next replication.
    pub has_replicas: bool,
    /// The undo snapshot that was held, because the VM had diverged.
    #[serde(default)]
    pub held: Option<String>,
}

/// The VM is a copy for a test failover.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TestVm {
    pub backing_files: Vec<PathBuf>,
}

impl VmRecord for Lost {
    const KEY: &'static str = "site-lost.";
}

impl VmRecord for Origin {
    const KEY: &'static str = "site-origin.";
}

impl VmRecord for Returned {
    const KEY: &'static str = "site-return.";
}

impl VmRecord for TestVm {
    const KEY: &'static str = "site-test.";
}

impl Origin {
    /// The volume at the first site for a file here. One that was added or renamed since goes with the first file.
    #[must_use]
    pub fn first_volume(&self, volume: &str, path: &str) -> Option<&String> {
        let name = |path: &str| path.rsplit('/').next().map(str::to_owned);
        let likeness = |home: &&Home| {
            (home.path == path && home.volume == volume, home.path == path, name(&home.path) == name(path))
        };
        Some(&self.files.iter().rev().max_by_key(likeness)?.first_volume)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_node_tools::testbed::Bed;

    #[test]
    fn the_records_of_level_11_are_read() {
        let (mut db, id) = (Bed::nodes(1).db, Uuid::from_u128(1));
        let file = |volume, path, first| {
            format!(r#"{{"volume":"{volume}","path":"{path}","first_volume":"{first}"}}"#)
        };
        let files = [file("R", "a.img", "A"), file("S", "a.img", "B"), file("R", "d/c.img", "C")].join(",");
        for (key, value) in [
            ("site-lost.", r#"{"site":"b","site_failovers":1}"#.to_owned()),
            ("site-return.", format!(r#"{{"set":"{id}","has_replicas":true}}"#)),
            ("site-test.", r#"{"backing_files":["/a"]}"#.to_owned()),
            (
                "site-origin.",
                format!(
                    r#"{{"files":[{files}],"back":{{"bridges":{{}},"paths":{{}}}},"held":[["R",{{"name":"s","id":"{id}"}}]],"was_online":false,"sent":null}}"#
                ),
            ),
        ] {
            db.properties.insert(format!("{key}{id}"), value);
        }
        assert!(
            Lost::of(&db, id).is_some() && Returned::of(&db, id).is_some() && TestVm::of(&db, id).is_some()
        );
        let origin = Origin::of(&db, id).unwrap();
        let found = [("S", "a.img"), ("R", "c.img"), ("R", "new.img")]
            .map(|(volume, path)| origin.first_volume(volume, path).unwrap());
        assert_eq!(found, ["B", "C", "A"]);
    }
}
