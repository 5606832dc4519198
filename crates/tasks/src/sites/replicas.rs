//! Received snapshots: which are admitted and kept, and what a comparison with their sources has found (decision 074).

use crate::config::custody::is_stale;
use crate::node::worker::{COPY_LIMIT_S, in_helper};
use crate::snapshots::replica_set::{ReplicaSet, is_one_of_several, set_of};
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::Filter;
use crate::{Backend, Result, Running};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Retention, Role, SnapshotOrigin};
use csv_cluster::db::record::{Key, Table};
use csv_cluster::db::{ClusterDb, Command};
use csv_file_helper::files::Operation;
use csv_file_helper::replication::{Comparison, Link, LinkJob};
use csv_types::snapshot::{Label, VmLabel, check_name};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The IDs of the replicas that were last restored, oldest first.
pub const RESTORED: Key<Vec<Uuid>> = Key::new("restored-replicas");
const RESTORED_MAX: usize = 1024;
pub const DIFFERENCES: Table<Difference> = Table::new("replica-difference.");

/// The label for a stream. Refuses one from a site that has lost the VM to this cluster.
pub fn admit(db: &ClusterDb, origin: SnapshotOrigin) -> Result<Label> {
    let SnapshotOrigin { id, name, created_unix_ms, paths, schedule, vm, owner, partial } = origin;
    check_name(&name).map_err(Problem::invalid)?;
    let id = crate::node::names::uuid(&id)?;
    let uuid = |text: Option<String>| text?.parse().ok();
    let vm = vm.map(|vm| VmLabel {
        name: vm.name,
        kind: vm.kind,
        properties: vm.properties,
        files: vm.files,
        is_quiesced: vm.quiesced,
        id: uuid(vm.id),
        backing: vm.backing,
        cluster: uuid(vm.cluster),
        site_failovers: vm.site_failovers,
        policies: vm.policies,
        part: vm.part,
        is_trusted: vm.trusted,
    });
    if let Some(vm) = vm.as_ref().filter(|vm| is_stale(db, vm)) {
        let detail = format!(
            "{} has failed over to the cluster {}, so this snapshot of it is stale",
            vm.name, db.name
        );
        return Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Fail it back, or reclaim it at the sending site, and replicate a new snapshot.",
        ));
    }
    Ok(Label {
        id,
        name,
        created_unix_ms,
        paths,
        is_received: true,
        schedule,
        vm,
        owner,
        is_partial: partial,
        ..Label::default()
    })
}

/// The received snapshots of a volume, in the order of their arrival. Those of the VM in `of` that are on other volumes come first,
/// if they may belong to the same sets.
pub fn received(node: &dyn Backend, db: &ClusterDb, volume: &str, of: &Label) -> Result<Vec<Part>> {
    let list = |is_selected: &dyn Fn(&str) -> bool, prefix| {
        let filter = Filter { prefix, with_check: of.schedule.is_some(), ..Filter::default() };
        let mut inventory = Inventory::query(node, db, is_selected, filter, &[volume.to_owned()]);
        inventory.parts.retain(|part| part.label().is_received);
        inventory.check_listed(&[volume.to_owned()]).map(|()| inventory.parts)
    };
    let mut parts = list(&|name| name == volume, "")?;
    let series = parts.iter().map(Part::label).filter(|label| is_same_series(label, of));
    if series.chain([of]).any(is_one_of_several) {
        parts.extend(list(&|name| name != volume, "")?);
    }
    parts.sort_by_key(|part| (part.volume == volume, part.label().arrival));
    Ok(parts)
}

/// Schedules of different clusters may have one name. A replica from an earlier release has no owner, and only a VM's shows its cluster.
fn is_same_series(a: &Label, b: &Label) -> bool {
    let is_same_source = match (&a.vm, &b.vm) {
        (Some(a), Some(b)) => a.id.zip(b.id).map_or(a.name == b.name, |(a, b)| a == b),
        (None, None) => a.owner.is_some() || a.paths.iter().any(|path| b.paths.contains(path)),
        (Some(_), None) | (None, Some(_)) => false,
    };
    let cluster = |of: &Label| of.vm.as_ref().and_then(|vm| vm.cluster);
    let is_same_owner = match (&a.owner, &b.owner) {
        (Some(a), Some(b)) => a.is(b),
        (None, Some(_)) => cluster(a).is_some() && cluster(a) == cluster(b),
        (None, None) => cluster(a) == cluster(b),
        (Some(_), None) => false,
    };
    a.schedule.is_some() && a.schedule == b.schedule && is_same_source && is_same_owner
}

/// The one with the latest date that is not in the future.
pub fn latest_by_date(sets: &[ReplicaSet], now_unix_ms: u64) -> Option<&ReplicaSet> {
    sets.iter()
        .filter(|set| set.label().created_unix_ms <= now_unix_ms)
        .max_by_key(|set| set.label().created_unix_ms)
}

/// Those of [`received`] in the series of `label` that `rules` do not keep. The latest by date stays as well, in case an older one
/// was sent after it. An incomplete set counts for nothing, and stays until a later one is complete.
pub fn expired(
    db: &ClusterDb,
    mut parts: Vec<Part>,
    label: &Label,
    rules: &Retention,
    now_unix_ms: u64,
) -> Result<Vec<Part>> {
    let restored = RESTORED.get(db).unwrap_or_default();
    parts.retain(|part| is_same_series(part.label(), label) && !restored.contains(&part.label().id));
    let mut all = ReplicaSet::all(parts);
    all.truncate(all.iter().rposition(ReplicaSet::is_complete).map_or(0, |last| last + 1));
    let complete = Vec::from_iter(all.iter().filter(|set| set.is_complete()).cloned());
    let expired = sets::expired(&Vec::from_iter(complete.iter().map(ReplicaSet::summary)), rules)?;
    let needed = [Some(set_of(label)), latest_by_date(&complete, now_unix_ms).map(|set| set_of(set.label()))];
    let is_expired = |set: &ReplicaSet| {
        if set.is_complete() { expired.contains(&set.label().id) } else { !set.summary().snapshot.is_held }
    };
    all.retain(|set| is_expired(set) && !needed.contains(&Some(set_of(set.label()))));
    Ok(all.into_iter().flat_map(|set| set.parts).collect())
}

/// Exempts a replica from retention, because the way back to its source begins with it.
pub fn keep_restored(node: &dyn Backend, id: Uuid) -> Result<()> {
    let mut restored = node.load(&RESTORED).unwrap_or_default();
    restored.retain(|other| *other != id);
    restored.push(id);
    node.store(&RESTORED, &restored.split_off(restored.len().saturating_sub(RESTORED_MAX))).map(drop)
}

/// What the last comparison of a series with its replica has found.
#[derive(Debug, Serialize, Deserialize)]
pub struct Difference {
    /// The schedule, or the snapshot if it has none.
    pub(crate) subject: String,
    pub(crate) text: String,
    /// Of the snapshot. An older one proves nothing about it.
    created_unix_ms: u64,
}

/// The commands that forget the differences of a schedule or snapshot that is removed.
pub fn forget_differences(db: &ClusterDb, subject: &str) -> Vec<Command> {
    DIFFERENCES
        .all(db)
        .into_iter()
        .filter(|(_, of)| of.subject == subject)
        .map(|(id, _)| DIFFERENCES.key(id).remove())
        .collect()
}

pub(crate) fn link(node: &dyn Backend, to: &str) -> Result<Link> {
    Ok(Link { to: to.parse().map_err(Problem::invalid)?, config: node.config_path().to_owned() })
}

/// Reads a snapshot, which the task has claimed, and its replica at `to`. The inner error is what was found; a difference also raises
/// an alert.
pub fn verify(task: &Running, part: &Part, to: &str, mibps: Option<u32>) -> Result<Result<()>> {
    let (node, &Label { ref name, created_unix_ms, ref schedule, ref vm, .. }) = (task.node(), part.label());
    let job =
        LinkJob::Compare { link: link(node, to)?, snapshot: Box::new(part.view(node, Role::Read)), mibps };
    let Comparison { is_present: present, differing } =
        in_helper(node, "", Operation::Replication(Box::new(job)), COPY_LIMIT_S)?;
    let subject = schedule.as_ref().unwrap_or(name).clone();
    let of_volume = if part.label().volumes.len() > 1 { format!("/{}", part.volume) } else { String::new() };
    let key = DIFFERENCES.key(
        node.db()?.adopted_id(&format!("{subject}/{:?}/{to}{of_volume}", vm.as_ref().and_then(|vm| vm.id))),
    );
    if differing.is_empty() {
        let is_settled = |known: &Difference| {
            known.created_unix_ms == created_unix_ms || present && known.created_unix_ms < created_unix_ms
        };
        node.load(&key).filter(is_settled).map(|_| node.order(key.remove())).transpose()?;
        return Ok(present
            .then_some(())
            .ok_or_else(|| Problem::not_found(format!("{to} has no replica of snapshot {name}"))));
    }
    let files = crate::node::names::told(differing.iter().map(String::as_str));
    let text = format!("The replica of snapshot {name} on {to} differs from its source in {files}");
    node.store(&key, &Difference { subject, text: text.clone(), created_unix_ms })?;
    Ok(Err(Problem::new(
        ProblemKind::Conflict,
        text,
        "Check both volumes. Then delete the replicas of that series, so that the next transfer is a full one.",
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::sets::tests::part;
    use csv_api_client::model::SnapshotVm;
    use csv_requests::testbed::Bed;

    #[test]
    fn a_wrong_date_displaces_no_replica() {
        let expired = |dates: &[u64]| {
            let parts = Vec::from_iter((1..).zip(dates).map(|(id, date)| {
                let mut part = part("B", "s", id);
                let label = &mut part.snapshot.label;
                (label.created_unix_ms, label.schedule, label.paths) =
                    (*date, Some("h".into()), vec!["d".into()]);
                label.arrival = id.try_into().ok();
                part
            }));
            let last = parts.last().unwrap().label().clone();
            let found = super::expired(&Bed::nodes(1).db, parts, &last, &Retention::newest(2), 100).unwrap();
            Vec::from_iter(found.iter().map(|part| part.label().created_unix_ms))
        };
        assert_eq!(expired(&[9000, 9001, 50, 60]), [9000, 9001]);
        assert_eq!(expired(&[50, 60, 1, 2, 3]), [50, 1]);
    }

    #[test]
    fn the_last_complete_set_stays_until_the_next_is_complete() {
        let expired = |halves: &[(u128, &str)]| {
            let parts = Vec::from_iter(
                halves.iter().map(|(set, from)| crate::snapshots::replica_set::tests::half(*set, from, "R")),
            );
            let last = parts.last().unwrap().label().clone();
            let found = super::expired(&Bed::nodes(1).db, parts, &last, &Retention::newest(1), 100).unwrap();
            Vec::from_iter(found.iter().map(|part| part.label().id.as_u128()))
        };
        assert!(expired(&[(1, "A"), (1, "B"), (2, "A"), (3, "A")]).is_empty());
        assert_eq!(expired(&[(1, "A"), (1, "B"), (2, "A"), (3, "A"), (3, "B")]), [2, 3, 4]);
    }

    #[test]
    fn a_site_that_has_lost_a_vm_is_refused_until_it_has_it_back() {
        let (mut bed, id) = (Bed::nodes(1), Uuid::from_u128(1));
        let origin = |site_failovers| {
            let vm = Some(SnapshotVm { id: Some(id.to_string()), site_failovers, ..SnapshotVm::default() });
            SnapshotOrigin { id: id.to_string(), name: "s".into(), vm, ..SnapshotOrigin::default() }
        };
        assert!(admit(&bed.db, origin(None)).is_ok());
        bed.ok(crate::config::custody::set_site_failovers(id, 2));
        assert_eq!(
            [None, Some(1), Some(2), Some(3)].map(|count| admit(&bed.db, origin(count)).is_ok()),
            [false, false, true, true]
        );
    }
}
