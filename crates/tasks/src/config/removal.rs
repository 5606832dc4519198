//! The record of a removed VM, by which its copies expire.

use super::backup_state;
use super::schedule::IN_USE;
use super::site_records::VmRecord;
use crate::snapshots::VM_SNAPSHOTS;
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
    pub(crate) name: String,
    /// The sites that may have replicas.
    pub(crate) hosts: Vec<String>,
    /// Those that may have backups.
    pub(crate) directories: Vec<String>,
    /// For each schedule that has copies. `None` until they have been searched for.
    pub(crate) schedules: Option<BTreeMap<String, Elapsed>>,
}

/// What has begun of a schedule's calendar since the removal.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Elapsed {
    /// The start of the last interval that was seen.
    pub(crate) slot_unix_ms: u64,
    pub(crate) intervals: u32,
    /// As in `Retention::periods`.
    pub(crate) periods: [u32; 5],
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
        directories: backup_state::states(db, id).into_keys().collect(),
        schedules: None,
    };
    vec![removal.stored(id), IN_USE.set(&true)]
}
