//! The snapshots that moves between sites leave at both. The last set stays as the base of the next transfer, and as the second
//! site's replica, until the VM has been replicated again.

use crate::config::site_records::{Arrival, Handover, Origin, VmRecord};
use crate::config::{custody, guards};
use crate::snapshots::prefix;
use crate::snapshots::replica_set::{place_of, set_of};
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::{Filter, Store};
use crate::{Backend, Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::ClusterDb;
use csv_types::snapshot::{Label, Owner, RefusalKind, Request};
use uuid::Uuid;

/// A pass is given up once a replica is this much newer. Its move has failed, or would fail safely without it.
const ABANDONED_MS: u64 = 24 * 3_600_000;

fn is_pass(label: &Label) -> bool {
    place_of(label).is_some_and(|place| place.is_failback)
}

fn count(label: &Label) -> Option<u32> {
    label.vm.as_ref()?.site_failovers
}

/// The VM's snapshots and replicas whose names start with `prefix`, except those that are too old to record its ID.
pub fn snapshots_of(node: &dyn Backend, db: &ClusterDb, vm: Uuid, prefix: &str) -> Result<Vec<Part>> {
    matching(node, db, vm, Filter { prefix, vm: Some(vm), ..Filter::default() })
}

fn matching(node: &dyn Backend, db: &ClusterDb, vm: Uuid, filter: Filter<'_>) -> Result<Vec<Part>> {
    let mut inventory = Inventory::query(node, db, |_| true, filter, &[]);
    inventory.check_online_listed(db, |_| true)?;
    inventory.parts.retain(|part| part.label().vm.as_ref().is_some_and(|own| own.id == Some(vm)));
    Ok(inventory.parts)
}

/// The names of the VM's passes, if it has moved.
pub(crate) fn names(task: &Running, db: &ClusterDb, vm: Uuid) -> Result<Vec<String>> {
    let parts = Handover::of(db, vm).map(|_| snapshots_of(task, db, vm, "")).transpose()?;
    Ok(parts
        .iter()
        .flatten()
        .map(Part::label)
        .filter(|label| is_pass(label))
        .map(|label| label.name.clone())
        .collect())
}

fn delete(task: &Running, mut parts: Vec<Part>, is_over: impl Fn(&Label) -> bool) -> Result<()> {
    parts.retain(|part| is_over(part.label()) && !part.snapshot.is_held);
    let mut ids = Vec::from_iter(parts.iter().map(|part| part.label().id));
    ids.dedup();
    if sets::prune(task, &parts, &ids)? < ids.len() {
        return Err(Problem::conflict("another task is reading one of them"));
    }
    Ok(())
}

/// Deletes the earlier passes and attempts of the move that has sent `set`. `parts` has the VM's snapshots.
pub fn delete_attempts(task: &Running, parts: Vec<Part>, set: Uuid) -> Result<()> {
    let Some(last) = parts.iter().map(Part::label).find(|label| set_of(label) == set).cloned() else {
        return Ok(());
    };
    delete(task, parts, |label| {
        is_pass(label)
            && count(label) == count(&last)
            && set_of(label) != set
            && label.created_unix_ms <= last.created_unix_ms
    })
}

/// Deletes the passes before `set`, which has moved the VM. That is deleted too at a first site that will not replicate the VM.
/// Those of a later move have a higher count.
pub fn delete_earlier(task: &Running, vm: Uuid, set: Uuid) -> Result<()> {
    let db = task.node().fresh_db()?;
    let parts = snapshots_of(task, &db, vm, "")?;
    let Some(last) = parts.iter().map(Part::label).find(|label| set_of(label) == set).cloned() else {
        return Ok(());
    };
    let is_base =
        !last.is_received || Origin::of(&db, vm).is_some() || guards::schedules(&db, vm).next().is_some();
    delete(task, parts, |label| {
        is_pass(label) && count(label) <= count(&last) && !(is_base && set_of(label) == set)
    })
}

/// Deletes the passes that a complete replica has made useless.
pub(crate) fn delete_superseded(task: &Running, replica: &Label) -> Result<()> {
    let Some((vm, id)) = replica.vm.as_ref().and_then(|vm| Some((vm, vm.id?))) else { return Ok(()) };
    let db = task.node().db()?;
    // It shows what a VM that is away, or a guest here, was like when it moved.
    let arrived = Arrival::of(&db, id).filter(|_| Origin::of(&db, id).is_some() && db.vm_by_id(id).is_some());
    let needed = [
        arrived.map(|arrival| arrival.set),
        custody::released(&db, id).filter(|_| db.vm_by_id(id).is_some()),
    ];
    delete(task, snapshots_of(task, &db, id, &format!("{}fail", prefix(&vm.name)))?, |label| {
        let is_older =
            (count(label), label.created_unix_ms + ABANDONED_MS) < (count(replica), replica.created_unix_ms);
        is_pass(label) && is_older && !needed.contains(&Some(set_of(label)))
    })
}

/// Releases the replicas from which the VM has failed over.
pub fn release_replicas(node: &dyn Backend, db: &ClusterDb, vm: Uuid) -> Result<()> {
    let held = Origin::of(db, vm).unwrap_or_default().held;
    for (volume, key) in held.into_iter().filter(|(volume, _)| db.volumes.contains_key(volume)) {
        match (Store { node, volume: &volume }).ask(Request::Hold { key, is_held: false }) {
            Err(failure) if failure.is(RefusalKind::NotFound) => {}
            other => drop(other?),
        }
    }
    Ok(())
}

/// Follows the arrival of a complete replica. If its VM has left this cluster, nothing that is left of it here is needed any more.
pub fn settle(task: &Running, replica: &Label) -> Result<()> {
    delete_superseded(task, replica)?;
    let db = task.node().fresh_db()?;
    let has_left = |id: &Uuid| {
        Handover::of(&db, *id).is_some()
            && db.vm_by_id(*id).is_none()
            && count(replica) > custody::site_failovers(&db, *id)
    };
    let Some(id) = replica.vm.as_ref().and_then(|vm| vm.id).filter(has_left) else { return Ok(()) };
    release_replicas(task, &db, id)?;
    delete(task, matching(task, &db, id, Filter::default())?, |label| {
        let is_scheduled = !label.is_received && matches!(label.owner, Some(Owner::Schedule { .. }));
        is_scheduled || is_pass(label) && count(label) < count(replica)
    })?;
    task.node()
        .order_all(&db, vec![Origin::removed(id), Handover::removed(id), Arrival::removed(id)])
        .map(drop)
}
