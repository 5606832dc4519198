//! The snapshots, replicas and backups of removed VMs. A copy belongs to a VM by its ID, so a name only selects among those
//! that no longer exist.
//!
//! | module | job |
//! | --- | --- |
//! | `copies` | finds them, and deletes some |
//! | `expiry` | deletes those that their schedules no longer keep |
//! | `purge` | deletes all |
//! | `remote` | both ends of the deletion at another site |

mod copies;
pub(crate) mod expiry;
pub mod purge;
pub mod remote;
#[cfg(test)]
mod tests;

pub use copies::{Owners, list};

use crate::backups;
use crate::sites::records::VmRecord;
use crate::snapshots::schedule::IN_USE;
use crate::volume_contents::VM_SNAPSHOTS;
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Command, Resource};
use csv_cluster::groups::site_watch::guards;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Kept from the removal of a VM until it has no copies. The copies of a VM without one do not expire.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Removal {
    /// Its copies may have an earlier one.
    name: String,
    /// The sites that may have replicas.
    hosts: Vec<String>,
    /// Those that may have backups.
    directories: Vec<String>,
    /// For each schedule that has copies. `None` until they have been searched for.
    schedules: Option<BTreeMap<String, expiry::Elapsed>>,
}

impl VmRecord for Removal {
    const TABLE: Table<Self> = Table::new("removed-vm.");
}

/// The commands that accompany the removal of a resource. A full database must not prevent that.
#[must_use]
pub fn recording(db: &ClusterDb, vm: &Resource) -> Vec<Command> {
    let may_have_copies = IN_USE.exists(db) || VM_SNAPSHOTS.exists(db);
    if !vm.is_machine() || !may_have_copies || !db.has_room_for_property() {
        return Vec::new();
    }
    let id = db.vm_id(vm);
    let removal = Removal {
        name: vm.name.clone(),
        hosts: guards(db, id),
        directories: backups::states(db, id).into_keys().collect(),
        schedules: None,
    };
    vec![removal.stored(id), IN_USE.set(&true)]
}
