//! The newest good snapshot, replica and backup of each VM.

use crate::config::backup_state;
use crate::config::schedule::Plan;
use crate::node::names;
use crate::snapshots::sets;
use crate::snapshots::sets::Part;
use csv_api_client::model::Protection;
use csv_cluster::db::ClusterDb;
use std::collections::BTreeMap;

/// `parts` are the snapshots of all volumes. Without them, only those of schedules count, and no volume is queried.
#[must_use]
pub fn of_all(db: &ClusterDb, parts: Option<&[Part]>) -> Vec<Protection> {
    let mut all = BTreeMap::new();
    for vm in names::machines(db) {
        let newest = backup_state::states(db, db.vm_id(vm))
            .into_iter()
            .filter_map(|(directory, state)| Some((state.last_unix_ms?, directory)))
            .max();
        let (backup_unix_ms, backup_directory) = newest.unzip();
        all.insert(
            db.vm_id(vm),
            Protection { vm: vm.name.clone(), backup_unix_ms, backup_directory, ..Protection::default() },
        );
    }
    for plan in Plan::all_members(db) {
        let Some(of) = plan.definition.vm_id.and_then(|id| all.get_mut(&id)) else { continue };
        of.snapshot_unix_ms =
            of.snapshot_unix_ms.max(plan.progress.taken_unix_ms.filter(|_| parts.is_none()));
        of.replica_unix_ms = of.replica_unix_ms.max(plan.replica.base.map(|(_, at)| at));
        of.schedules.push(plan.name);
    }
    let own = Vec::from_iter(
        parts
            .into_iter()
            .flatten()
            .filter(|part| !part.label().is_received && !part.label().is_undo())
            .cloned(),
    );
    for set in
        own.chunk_by(|a, b| a.label().id == b.label().id).filter(|set| sets::check_complete(set).is_ok())
    {
        let Some(of) = set[0].label().vm.as_ref().and_then(|vm| all.get_mut(&vm.id?)) else { continue };
        of.snapshot_unix_ms = Some(set[0].label().created_unix_ms);
    }
    let mut all = Vec::from_iter(all.into_values());
    all.sort_by(|a, b| a.vm.cmp(&b.vm));
    all
}
