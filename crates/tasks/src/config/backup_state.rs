//! What the cluster records about the backups of each VM, and about their directories.

use crate::{Backend, Result};
use csv_cluster::db::record::{self, Table};
use csv_cluster::db::{ClusterDb, Command};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use uuid::Uuid;

/// By a VM's ID, for each directory.
pub const STATES: Table<BTreeMap<String, BackupState>> = Table::new("vm-backup.");
const DIRECTORIES_PER_VM_MAX: usize = 16;
/// The directories that have had a marker, oldest first.
pub const TARGETS: record::Key<Vec<String>> = record::Key::new("backup-targets");
const TARGETS_MAX: usize = 64;
pub(crate) const TEXT_CHARS_MAX: usize = 500;
/// What the `schedule` of a snapshot begins with if it is the base of the next backup. No schedule has such a name.
pub const SNAPSHOT_MARK: &str = "backup:";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupState {
    /// When the newest intact backup was taken.
    pub last_unix_ms: Option<u64>,
    /// Why the last attempt has failed, and when.
    pub error: Option<String>,
    pub failed_unix_ms: Option<u64>,
    pub verified_unix_ms: Option<u64>,
    pub damage: Option<String>,
    /// The note about the newest backup, if the guest could not be frozen for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfrozen: Option<String>,
}

impl BackupState {
    pub(crate) fn edit(&mut self, change: impl FnOnce(&mut BackupState)) {
        change(self);
        [&mut self.error, &mut self.damage, &mut self.unfrozen]
            .into_iter()
            .flatten()
            .for_each(|text| *text = text.chars().take(TEXT_CHARS_MAX).collect());
    }
}

/// By directory.
#[must_use]
pub fn states(db: &ClusterDb, vm: Uuid) -> BTreeMap<String, BackupState> {
    STATES.key(vm).get(db).unwrap_or_default()
}

/// The command that changes the record of a VM of this cluster.
pub(crate) fn recording(
    node: &dyn Backend,
    vm: Uuid,
    directory: &str,
    change: impl FnOnce(&mut BackupState),
) -> Result<Option<Command>> {
    let db = node.fresh_db()?;
    let mut all = states(&db, vm);
    all.entry(directory.to_owned()).or_default().edit(change);
    let oldest =
        all.iter().filter(|(other, _)| *other != directory).min_by_key(|(_, state)| state.last_unix_ms);
    let dropped = oldest.filter(|_| all.len() > DIRECTORIES_PER_VM_MAX).map(|(other, _)| other.clone());
    all.retain(|other, _| Some(other) != dropped.as_ref());
    Ok(db.vm_by_id(vm).and_then(|_| node.to_store(&STATES.key(vm), &all)))
}

/// The commands that delete the records of removed VMs.
pub(crate) fn forgetting(db: &ClusterDb) -> Vec<Command> {
    let current = std::collections::BTreeSet::from_iter(
        crate::node::names::machines(db).map(|vm| db.vm_id(vm).to_string()),
    );
    STATES.ids(db).filter(|id| !current.contains(*id)).map(|id| STATES.key(id).remove()).collect()
}

#[must_use]
pub fn targets(db: &ClusterDb) -> Vec<String> {
    TARGETS.get(db).unwrap_or_default()
}

pub(crate) fn remember_target(node: &dyn Backend, directory: &str) -> Result<()> {
    let mut all = targets(&*node.fresh_db()?);
    if !all.iter().any(|known| known == directory) {
        all.push(directory.to_owned());
    }
    node.store(&TARGETS, &all.split_off(all.len().saturating_sub(TARGETS_MAX))).map(drop)
}
