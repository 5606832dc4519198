//! The snapshots in which restores keep what they replace. The database has the time at which each expires, so that no volume must be
//! searched for them.

use crate::config::schedule::IN_USE;
use crate::snapshots::sets;
use crate::snapshots::sets::Inventory;
use crate::snapshots::store::{Filter, Store};
use crate::{Backend, Result, Running};
use csv_cluster::db::record::{Key, Table};
use csv_cluster::db::{Claim, ClusterDb};
use csv_types::snapshot::Request;
use serde::{Deserialize, Serialize};

pub(crate) const KEPT_DAYS: u64 = 7;
const DAY_MS: u64 = 86_400_000;
/// By the ID of the restore.
pub const UNDO_SNAPSHOTS: Table<UndoSnapshot> = Table::new("undo-snapshot.");

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct UndoSnapshot {
    key: Key<UndoSnapshot>,
    pub(crate) name: String,
    pub(crate) volumes: Vec<String>,
    pub(crate) expires_unix_ms: u64,
    /// The replaced files that the VM had no longer used, and that its own restore therefore leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) detached: Vec<String>,
    #[serde(skip)]
    pub(crate) is_held: bool,
}

pub(crate) fn expired(db: &ClusterDb, now_unix_ms: u64) -> Vec<UndoSnapshot> {
    UNDO_SNAPSHOTS
        .all(db)
        .into_iter()
        .map(|(_, undo)| undo)
        .filter(|undo| undo.expires_unix_ms <= now_unix_ms)
        .collect()
}

impl UndoSnapshot {
    /// The one that this task is going to take.
    pub(crate) fn new(task: &Running, vm: Option<&str>, volumes: Vec<String>) -> Result<UndoSnapshot> {
        let (now_unix_ms, prefix) =
            (task.view()?.now_unix_ms, vm.map(crate::snapshots::prefix).unwrap_or_default());
        let name = format!("{prefix}undo-{}-{}", crate::snapshots::stamp(now_unix_ms), &task.id()[..4]);
        Ok(UndoSnapshot {
            key: UNDO_SNAPSHOTS.key(task.id()),
            name,
            volumes,
            expires_unix_ms: now_unix_ms + KEPT_DAYS * DAY_MS,
            detached: Vec::new(),
            is_held: false,
        })
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = Claim> {
        self.volumes.iter().map(|volume| sets::reading(volume, &self.name))
    }

    /// Precedes the snapshot, so that it expires whatever happens to its task.
    pub(crate) fn record(&self, node: &dyn Backend) -> Result<()> {
        node.store(&IN_USE, &true).and_then(|_| node.store(&self.key, self)).map(drop)
    }

    fn inventory(&self, task: &Running, db: &ClusterDb) -> Inventory {
        let filter = Filter { prefix: &self.name, ..Filter::default() };
        let mut inventory =
            Inventory::query(task, db, |name| self.volumes.iter().any(|own| own == name), filter, &[]);
        inventory.parts.retain(|part| part.label().is_undo() && part.label().name == self.name);
        inventory
    }

    /// Keeps it from expiring.
    pub(crate) fn hold(&mut self, task: &Running, db: &ClusterDb) -> Result<()> {
        let inventory = self.inventory(task, db);
        inventory.check_listed(&self.volumes)?;
        for part in &inventory.parts {
            Store { node: task, volume: &part.volume }
                .ask(Request::Hold { key: part.key(), is_held: true })?;
        }
        self.is_held = true;
        Ok(())
    }

    /// Deletes it. If it is held, being read or unavailable, that is tried again in a day.
    pub(crate) fn delete(&self, task: &Running) -> Result<()> {
        let db = task.node().fresh_db()?;
        if !self.key.exists(&db) {
            return Ok(());
        }
        let inventory = self.inventory(task, &db);
        // The undo of a restore is repeated, so it leaves nothing behind because of a failover.
        inventory.check_online_listed(&db, |_| task.cause().is_some())?;
        let Inventory { parts, unavailable, .. } = inventory;
        let mut ids = Vec::from_iter(parts.iter().map(|part| part.label().id));
        ids.dedup();
        let is_held = parts.iter().any(|part| part.snapshot.is_held);
        let is_gone = !is_held && sets::prune(task, &parts, &ids)? == ids.len() && unavailable.is_empty();
        let later = UndoSnapshot { expires_unix_ms: task.view()?.now_unix_ms + DAY_MS, ..self.clone() };
        task.commit_with(match is_gone {
            true => Some(self.key.remove()),
            false => task.node().to_store(&self.key, &later),
        });
        Ok(())
    }
}
