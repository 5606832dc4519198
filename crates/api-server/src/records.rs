//! The list of the records in the cluster database, and what happens while one is damaged: it raises an alert, and requests, tasks and
//! schedules refuse to change anything. Properties of free text are not listed, since any text is valid.

use crate::alerts::alert;
use crate::call::Call;
use crate::{Backend, Result};
use csv_api_client::model::{Alert, AlertKind, Change, Problem};
use csv_cluster::db::record::{Kind, removal};
use csv_cluster::db::{ClusterDb, volume};
use csv_cluster::groups::{balance, fit, site_watch};
use csv_tasks::config::addresses;
use csv_tasks::config::deployment;
use csv_tasks::config::schedule;
use csv_tasks::config::site_records::{Arrival, Handover, Lost, Origin, TestVm, VmRecord as _};
use csv_tasks::config::{backup_state, removal};
use csv_tasks::config::{custody, order};
use csv_tasks::sites::replicas;
use csv_tasks::sites::{map, requests, roster, state};
use csv_tasks::snapshots;
use csv_tasks::vms::undo_snapshot;
use csv_tasks::vms::{backing, proxmox};
use csv_tasks::volumes::volume_contents;

/// The changes that read no record. They stay possible, so that an administrator can stop or move things, and repair the damage.
const INDEPENDENT_ROUTES: [&str; 21] = [
    "DELETE /v1/database/{name}",
    "POST /v1/session",
    "DELETE /v1/session",
    "DELETE /v1/tokens/{name}",
    "POST /v1/backup",
    "POST /v1/validation",
    "POST /v1/shutdown",
    "PUT /v1/nodes/{name}",
    "DELETE /v1/nodes/{name}/quarantine",
    "POST /v1/volumes/{name}/move",
    "POST /v1/groups/{name}/stop",
    "POST /v1/resources/{name}/stop",
    "POST /v1/vms/{name}/stop",
    "POST /v1/vms/{name}/move",
    "POST /v1/vms/{name}/lines",
    "POST /v1/lines/{id}/read",
    "POST /v1/lines/{id}/write",
    "DELETE /v1/lines/{id}",
    "POST /v1/tasks",
    "POST /v1/tasks/{id}/cancel",
    "POST /v1/tasks/{id}/abandon",
];

#[must_use]
pub fn kinds() -> Vec<Kind> {
    let mut all = vec![
        Kind::parsed::<u64>(balance::LAST),
        fit::CPU_MODELS.kind(),
        fit::MACHINE_TYPES.kind(),
        proxmox::HOSTS.kind(),
        addresses::FORMER.kind(),
        addresses::CHOICES.kind(),
        deployment::Lineage::TABLE.kind(),
        removal::Removal::TABLE.kind(),
        backing::FILE_USES.kind(),
        backing::SEARCHED.kind(),
        volume_contents::CONTENTS.kind(),
        snapshots::VM_SNAPSHOTS.kind(),
        schedule::IN_USE.kind(),
        schedule::DEFINITIONS.kind(),
        schedule::RUNS.kind(),
        replicas::RESTORED.kind(),
        replicas::DIFFERENCES.kind(),
        undo_snapshot::UNDO_SNAPSHOTS.kind(),
        backup_state::STATES.kind(),
        backup_state::TARGETS.kind(),
        site_watch::GUARDS.kind(),
        site_watch::WATCHES.kind(),
        site_watch::START_UNANSWERED.kind(),
        custody::FAILOVER_COUNTS.kind(),
        map::OWN.kind(),
        map::OF_PEERS.kind(),
        roster::VMS.kind(),
        roster::REPORTS.kind(),
        roster::PEERS.kind(),
        state::FAILBACK_TO.kind(),
        Lost::TABLE.kind(),
        Handover::TABLE.kind(),
        Origin::TABLE.kind(),
        Arrival::TABLE.kind(),
        TestVm::TABLE.kind(),
        order::Unmet::TABLE.kind(),
        requests::Request::TABLE.kind(),
        crate::access::TOKENS.kind(),
        crate::access::ENDED.kind(),
        crate::web::SETTINGS.kind(),
        crate::call::NOTIFICATIONS.kind(),
        crate::notify::TOLD.kind(),
        crate::handlers::types::MANIFESTS.kind(),
    ];
    for of in [schedule::OF_SCHEDULES, schedule::OF_MEMBERS] {
        all.extend([of.progress.kind(), of.replica.kind(), of.backups.kind()]);
    }
    all.extend(volume::keys::kinds());
    all.extend(csv_cluster::networks::kinds());
    all
}

/// A node that is in no cluster has no records.
pub(crate) fn check(node: &dyn Backend, route: &str) -> Result<()> {
    if route.starts_with("GET ") || INDEPENDENT_ROUTES.contains(&route) {
        return Ok(());
    }
    node.db().map_or(Ok(()), |db| node.check_records(&db))
}

pub(crate) fn alerts(node: &dyn Backend, db: &ClusterDb) -> Vec<Alert> {
    let damaged = node.damaged_records(db).into_iter();
    damaged
        .map(|damaged| {
            let text = format!("Most changes, tasks and schedules are suspended, because {damaged}");
            alert(AlertKind::RecordDamaged, &damaged.key, text, &csv_tasks::damage_advice(&damaged))
        })
        .collect()
}

pub(crate) fn discard(call: &Call) -> Result<Change> {
    let (node, db, key) = (call.node(), call.node().fresh_db()?, call.name());
    if node.damaged_records(&db).iter().all(|damaged| damaged.key != key) {
        return Err(Problem::not_found(format!("there is no damaged record {key:?}")));
    }
    Ok(node.order_unless_changed(&db, &[key], vec![removal(key)])?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_independent_routes_exist() {
        let description = crate::description();
        for route in INDEPENDENT_ROUTES {
            let (method, path) = route.split_once(' ').unwrap();
            assert!(description["paths"][path][method.to_lowercase()].is_object(), "{route}");
        }
    }
}
