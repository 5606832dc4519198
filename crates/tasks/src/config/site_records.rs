//! What a cluster records about each VM that has moved between sites. These are stored formats.

use csv_api_client::model::SiteMap;
use csv_cluster::db::record::{self, Table};
use csv_cluster::db::{ClusterDb, Command};
use csv_file_helper::files::OwnFile;
use csv_types::snapshot::Key;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use uuid::Uuid;

/// A record whose ID is that of a VM.
pub trait VmRecord: Serialize + DeserializeOwned {
    const TABLE: Table<Self>;

    #[must_use]
    fn key(vm: Uuid) -> record::Key<Self> {
        Self::TABLE.key(vm)
    }

    #[must_use]
    fn of(db: &ClusterDb, vm: Uuid) -> Option<Self> {
        Self::key(vm).get(db)
    }

    #[must_use]
    fn all(db: &ClusterDb) -> Vec<(Uuid, Self)> {
        Self::TABLE.all(db).into_iter().filter_map(|(id, record)| Some((id.parse().ok()?, record))).collect()
    }

    fn stored(&self, vm: Uuid) -> Command {
        Self::key(vm).set(self)
    }

    #[must_use]
    fn removed(vm: Uuid) -> Command {
        Self::key(vm).remove()
    }
}

/// Another site has the VM. That ends when this cluster's own count reaches `site_failovers`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Lost {
    pub site: String,
    pub site_failovers: u32,
    /// That site has said so itself.
    #[serde(default)]
    pub is_confirmed: bool,
    /// It has removed the VM since.
    #[serde(default)]
    pub is_removed: bool,
}

impl Lost {
    /// As that site has reported it.
    #[must_use]
    pub fn to(site: &str, site_failovers: u32) -> Lost {
        Lost { site: site.to_owned(), site_failovers, is_confirmed: true, is_removed: false }
    }
}

/// How far this cluster has come with handing the VM over. A takeover here resets it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Handover {
    /// It was running, and was stopped for this.
    pub was_online: bool,
    /// The set of snapshots with its last state, once the other site has them.
    pub sent: Option<Uuid>,
    /// The copy here stays.
    #[serde(default)]
    pub is_failover: bool,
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

/// The last time that this cluster has taken the VM over.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Arrival {
    /// The replicas that its disks are from.
    pub set: Uuid,
    /// Its name then.
    #[serde(default)]
    pub name: Option<String>,
    /// The undo snapshot that was held, because it has writes that were never replicated.
    #[serde(default)]
    pub held: Option<String>,
}

/// The VM is a copy for a test failover.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TestVm {
    pub backing_files: Vec<PathBuf>,
    /// The disks that the test has created. Level 11 recorded none.
    #[serde(default)]
    pub files: Vec<OwnFile>,
}

const ORIGINS: &str = "site-origin.";

impl VmRecord for Handover {
    const TABLE: Table<Self> = Table::new("site-handover.");

    /// Level 11 kept the same fields in the [`Origin`].
    fn of(db: &ClusterDb, vm: Uuid) -> Option<Handover> {
        Handover::key(vm).get(db).or_else(|| Table::new(ORIGINS).key(vm).get(db))
    }
}

impl VmRecord for Lost {
    const TABLE: Table<Self> = Table::new("site-lost.");
}

impl VmRecord for Origin {
    const TABLE: Table<Self> = Table::new(ORIGINS);
}

impl VmRecord for Arrival {
    const TABLE: Table<Self> = Table::new("site-return.");
}

impl VmRecord for TestVm {
    const TABLE: Table<Self> = Table::new("site-test.");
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
    use csv_requests::testbed::Bed;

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
                    r#"{{"files":[{files}],"back":{{"bridges":{{}},"paths":{{}}}},"held":[["R",{{"name":"s","id":"{id}"}}]],"was_online":true,"sent":"{id}"}}"#
                ),
            ),
        ] {
            db.properties.insert(format!("{key}{id}"), value);
        }
        assert!(
            Lost::of(&db, id).is_some() && Arrival::of(&db, id).is_some() && TestVm::of(&db, id).is_some()
        );
        assert_eq!(
            Handover::of(&db, id),
            Some(Handover { was_online: true, sent: Some(id), is_failover: false })
        );
        let origin = Origin::of(&db, id).unwrap();
        let found = [("S", "a.img"), ("R", "c.img"), ("R", "new.img")]
            .map(|(volume, path)| origin.first_volume(volume, path).unwrap());
        assert_eq!(found, ["B", "C", "A"]);
    }
}
