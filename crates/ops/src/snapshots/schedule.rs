//! Schedules as the cluster database holds them, and the decisions about them. Nothing here does I/O.

use super::sets::Part;
use csv_admin::model::{Alert, AlertKind, Schedule, ScheduleSpec, Severity};
use csv_admin::text::rfc3339;
use csv_cluster::db::ClusterDb;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use uuid::Uuid;

/// Exists from the first schedule on. Until then, polling needs no copy of the database.
pub const IN_USE_KEY: &str = "snapshot-schedules";
const DEFINITION_KEY: &str = "snapshot-schedule.";
const PROGRESS_KEY: &str = "snapshot-progress.";
const REPLICA_KEY: &str = "snapshot-replica.";
/// A replica lags when it is older than two intervals and this.
const LAG_MARGIN_MS: u64 = 5 * 60_000;

/// Written only by administrators.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    pub spec: ScheduleSpec,
    /// When the schedule got its replication target.
    pub since_unix_ms: u64,
    /// The ID of `spec.vm`. Earlier releases recorded only its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm_id: Option<Uuid>,
}

/// Written only by the leader's task that takes the snapshots.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// The start of the last interval that has its snapshot, and when that was taken.
    pub slot_unix_ms: Option<u64>,
    pub taken_unix_ms: Option<u64>,
    /// The volumes that hold that snapshot.
    #[serde(default)]
    pub volumes: Vec<String>,
    pub error: Option<String>,
}

/// Written only by the leader's task that replicates.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    /// Where `base` is.
    pub target: String,
    /// The newest snapshot that has arrived, and when it was taken. The next send needs it.
    pub base: Option<(Uuid, u64)>,
    /// The snapshot whose transfer has begun. It is kept so that the transfer can be resumed.
    pub sending: Option<Uuid>,
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    pub name: String,
    pub definition: Definition,
    pub progress: Progress,
    pub replica: Replica,
}

/// The properties of a schedule: its definition, its progress and its replica.
pub fn keys(name: &str) -> [String; 3] {
    [DEFINITION_KEY, PROGRESS_KEY, REPLICA_KEY].map(|prefix| format!("{prefix}{name}"))
}

fn load<T: serde::de::DeserializeOwned>(db: &ClusterDb, key: &str) -> Option<T> {
    serde_json::from_str(db.properties.get(key)?).ok()
}

impl Plan {
    pub fn named(db: &ClusterDb, name: &str) -> Option<Plan> {
        let [definition, progress, replica] = keys(name);
        let mut definition: Definition = load(db, &definition)?;
        definition.vm_id = definition.vm_id.or(definition.spec.vm.as_ref().map(|vm| db.adopted_id(vm)));
        if let Some(vm) = definition.vm_id.and_then(|id| db.vm_by_id(id)) {
            definition.spec.vm = Some(vm.name.clone());
        }
        let target = definition.spec.replicate_to.clone().unwrap_or_default();
        let replica = load::<Replica>(db, &replica).filter(|replica| replica.target == target);
        let (progress, replica) = (
            load(db, &progress).unwrap_or_default(),
            replica.unwrap_or(Replica { target, ..Replica::default() }),
        );
        Some(Plan { name: name.to_owned(), definition, progress, replica })
    }

    pub fn all(db: &ClusterDb) -> Vec<Plan> {
        db.properties.keys().filter_map(|key| Plan::named(db, key.strip_prefix(DEFINITION_KEY)?)).collect()
    }

    pub fn view(self) -> Schedule {
        Schedule {
            name: self.name,
            spec: self.definition.spec,
            last_unix_ms: self.progress.taken_unix_ms,
            error: self.progress.error,
            replicated_unix_ms: self.replica.base.map(|(_, at)| at),
            replication_error: self.replica.error,
        }
    }

    fn every_ms(&self) -> u64 {
        u64::from(self.definition.spec.every_s.max(1)) * 1000
    }

    /// The start of the current interval, if it has no snapshot yet or pruning has failed. Missed intervals are skipped.
    pub fn due_slot(&self, now_unix_ms: u64) -> Option<u64> {
        let slot = now_unix_ms - now_unix_ms % self.every_ms();
        // Not `<`: a clock that was once far ahead must not stop the schedule.
        (self.progress.slot_unix_ms != Some(slot) || self.progress.error.is_some()).then_some(slot)
    }

    /// The name comes from the interval, so a second leader cannot take a second snapshot.
    pub fn snapshot_name(&self, slot_unix_ms: u64) -> String {
        format!("{}-{}", self.name, super::stamp(slot_unix_ms))
    }

    pub fn needs_replication(&self) -> bool {
        let arrived = self.replica.base.map(|(_, at)| at);
        self.definition.spec.replicate_to.is_some()
            && self.progress.taken_unix_ms.is_some_and(|at| Some(at) != arrived)
    }

    pub fn owns(&self, part: &Part) -> bool {
        let is_of_vm = self
            .definition
            .vm_id
            .is_none_or(|id| part.label().vm.as_ref().is_some_and(|vm| vm.id == Some(id)));
        !part.label().is_received && part.label().schedule.as_ref() == Some(&self.name) && is_of_vm
    }

    /// The snapshot that was taken last, whatever the clock has done since.
    pub fn latest<'a>(&self, parts: &'a [Part]) -> Option<&'a Part> {
        parts
            .iter()
            .find(|part| self.owns(part) && Some(part.label().created_unix_ms) == self.progress.taken_unix_ms)
    }

    /// How many of the newest snapshots to keep. One that a crash has left without some of its parts is kept in addition.
    pub fn keep_among(&self, parts: &[Part]) -> u32 {
        let own: Vec<Part> = parts.iter().filter(|part| self.owns(part)).cloned().collect();
        let sets = own.chunk_by(|a, b| a.label().id == b.label().id);
        let mut keep = self.definition.spec.keep;
        for (age, set) in (0..).zip(sets.rev().filter(|set| !set.iter().any(|part| part.snapshot.is_held))) {
            keep = keep.saturating_add((age < keep && super::sets::check_complete(set).is_err()).into());
        }
        keep
    }

    /// The snapshots beyond the newest `keep`, oldest first. `parts` is ordered by age.
    pub fn expired(&self, parts: &[Part], keep: u32) -> Vec<Uuid> {
        let needed = [
            self.replica.base.map(|(id, _)| id),
            self.replica.sending,
            self.latest(parts).map(|part| part.label().id),
        ];
        let mut expired = beyond(parts.iter().filter(|part| self.owns(part)), keep);
        expired.retain(|id| !needed.contains(&Some(*id)));
        expired
    }

    fn alerts(&self, now_unix_ms: u64) -> Vec<Alert> {
        let (name, mut alerts) = (&self.name, Vec::new());
        let mut raise = |kind, text, next: &str| {
            let (subject, next) = (name.clone(), next.to_owned());
            alerts.push(Alert { kind, subject, severity: Severity::Warning, text, next, pending: false });
        };
        if let Some(why) = &self.progress.error {
            let text = format!("Schedule {name} cannot take or prune its snapshots: {why}");
            raise(AlertKind::SnapshotFailed, text, "Fix the cause; the schedule retries automatically.");
        } else if let Some(why) = &self.replica.error {
            let text = format!("Schedule {name} cannot replicate to {}: {why}", self.replica.target);
            raise(AlertKind::SnapshotFailed, text, "Fix the cause; the schedule retries automatically.");
        }
        let arrived = self.replica.base.map(|(_, at)| at);
        let age_ms = now_unix_ms.saturating_sub(arrived.unwrap_or(self.definition.since_unix_ms));
        if let Some(target) = self
            .definition
            .spec
            .replicate_to
            .as_ref()
            .filter(|_| age_ms > 2 * self.every_ms() + LAG_MARGIN_MS)
        {
            let state = arrived.map_or("has no snapshot yet".to_owned(), |at| {
                format!("is from {}", rfc3339(at / 1000 * 1000))
            });
            let why = self.replica.error.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            let text = format!("The replica of schedule {name} on {target} {state}{why}");
            raise(
                AlertKind::ReplicationLagging,
                text,
                "Check the target and the link to it, or lengthen the interval.",
            );
        }
        alerts
    }
}

/// The IDs of the snapshots that are not held and not among the newest `keep`. `parts` is ordered by age.
pub fn beyond<'a>(parts: impl Iterator<Item = &'a Part> + Clone, keep: u32) -> Vec<Uuid> {
    let held: BTreeSet<Uuid> =
        parts.clone().filter(|part| part.snapshot.is_held).map(|part| part.label().id).collect();
    let mut ids: Vec<Uuid> = parts.map(|part| part.label().id).collect();
    ids.dedup();
    ids.retain(|id| !held.contains(id));
    ids.truncate(ids.len().saturating_sub(usize::try_from(keep.max(1)).unwrap_or(usize::MAX)));
    ids
}

pub fn alerts(db: &ClusterDb, now_unix_ms: u64) -> Vec<Alert> {
    Plan::all(db).iter().flat_map(|plan| plan.alerts(now_unix_ms)).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::sets::tests::part;
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    pub(crate) fn hourly() -> Plan {
        let spec = ScheduleSpec {
            every_s: 3600,
            keep: 2,
            replicate_to: Some("B".into()),
            ..ScheduleSpec::default()
        };
        let definition = Definition { spec, since_unix_ms: 0, vm_id: None };
        Plan { name: "h".into(), definition, progress: Progress::default(), replica: Replica::default() }
    }

    #[test]
    fn each_interval_is_due_once_under_one_name() {
        let mut plan = hourly();
        assert_eq!(plan.due_slot(5 * HOUR_MS + 7), Some(5 * HOUR_MS));
        assert_eq!(plan.snapshot_name(5 * HOUR_MS), "h-19700101T050000Z");
        plan.progress.slot_unix_ms = Some(5 * HOUR_MS);
        assert_eq!(plan.due_slot(6 * HOUR_MS - 1), None);
        assert_eq!(plan.due_slot(9 * HOUR_MS), Some(9 * HOUR_MS));
        assert_eq!(plan.due_slot(HOUR_MS), Some(HOUR_MS), "the clock was corrected");
        plan.progress.error = Some("cannot prune".into());
        assert_eq!(plan.due_slot(6 * HOUR_MS - 1), Some(5 * HOUR_MS));
    }

    #[test]
    fn pruning_spares_held_foreign_and_needed_snapshots() {
        let mut parts: Vec<Part> = [1, 2, 2, 3, 4, 5, 6, 7, 8].map(|id| part("A", "s", id)).into();
        parts.iter_mut().for_each(|part| part.snapshot.label.schedule = Some("h".into()));
        parts[2].snapshot.is_held = true;
        parts[3].snapshot.label.schedule = None;
        parts[8].snapshot.label.is_received = true;
        let mut plan = hourly();
        assert_eq!(plan.expired(&parts, 2), [1, 4, 5].map(Uuid::from_u128));
        (plan.replica.base, plan.replica.sending) = (Some((Uuid::from_u128(1), 0)), Some(Uuid::from_u128(5)));
        assert_eq!(plan.expired(&parts, 2), [Uuid::from_u128(4)]);
        (parts[4].snapshot.label.created_unix_ms, plan.progress.taken_unix_ms) = (9, Some(9));
        assert!(plan.expired(&parts, 2).is_empty());
    }

    #[test]
    fn a_failure_and_an_old_replica_raise_alerts() {
        let mut plan = hourly();
        let kinds = |plan: &Plan, now| plan.alerts(now).iter().map(|alert| alert.kind).collect::<Vec<_>>();
        assert_eq!(kinds(&plan, 2 * HOUR_MS), []);
        assert_eq!(kinds(&plan, 3 * HOUR_MS), [AlertKind::ReplicationLagging]);
        (plan.replica.base, plan.progress.error) = (Some((Uuid::nil(), 2 * HOUR_MS)), Some("full".into()));
        assert_eq!(kinds(&plan, 3 * HOUR_MS), [AlertKind::SnapshotFailed]);
    }
}
