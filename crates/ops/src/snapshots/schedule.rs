//! Schedules as the cluster database holds them, and the decisions about them. Nothing here does I/O.

use super::sets::{self, Part};
use crate::backups::{self, BackupState};
use crate::{Backend, Result, names, paths, retention};
use csv_admin::model::{Retention, Schedule, ScheduleSpec};
use csv_cluster::db::{ClusterDb, Resource};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use uuid::Uuid;

/// Exists from the first schedule on. Until then, polling needs no copy of the database.
pub const IN_USE_KEY: &str = "snapshot-schedules";
const DEFINITION_KEY: &str = "snapshot-schedule.";
const PROGRESS_KEY: &str = "snapshot-progress.";
const REPLICA_KEY: &str = "snapshot-replica.";
/// The progress and the replica of one VM in a schedule for several.
const MEMBER_KEYS: [&str; 2] = ["vm-progress.", "vm-replica."];
const VERIFY_MIBPS: u32 = 100;
const BACKUP_RETRY_MS_MAX: u64 = 15 * 60_000;

/// Written only by administrators.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    pub spec: ScheduleSpec,
    /// When the schedule got its targets.
    pub since_unix_ms: u64,
    /// The ID of `spec.vm`. Earlier releases recorded only its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm_id: Option<Uuid>,
    /// The IDs of `spec.vms`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vm_ids: Vec<Uuid>,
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
    /// See [`sets::has_emptied`].
    #[serde(default)]
    pub has_emptied: bool,
    /// When it first ran.
    #[serde(default)]
    pub first_unix_ms: Option<u64>,
    /// What the names of all its snapshots start with.
    #[serde(default)]
    pub prefix: Option<String>,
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
    #[serde(default)]
    pub verified_unix_ms: Option<u64>,
    pub error: Option<String>,
}

/// A schedule, or its part for one of its VMs.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    pub name: String,
    pub definition: Definition,
    pub progress: Progress,
    pub replica: Replica,
    /// The properties that hold `progress` and `replica`.
    pub keys: [String; 2],
}

/// The properties of a schedule: its definition, its progress and its replica.
pub fn keys(name: &str) -> [String; 3] {
    [DEFINITION_KEY, PROGRESS_KEY, REPLICA_KEY].map(|prefix| format!("{prefix}{name}"))
}

pub(crate) fn load<T: serde::de::DeserializeOwned>(db: &ClusterDb, key: &str) -> Option<T> {
    serde_json::from_str(db.properties.get(key)?).ok()
}

/// The properties of VMs that no schedule covers any more.
pub(super) fn stale_keys(db: &ClusterDb, plans: &[Plan]) -> Vec<String> {
    let used = BTreeSet::from_iter(plans.iter().flat_map(|plan| &plan.keys));
    db.properties
        .keys()
        .filter(|key| MEMBER_KEYS.iter().any(|prefix| key.starts_with(prefix)) && !used.contains(key))
        .cloned()
        .collect()
}

/// A note for each schedule that covers a file at `from`, and would not at `to`.
pub fn left_behind(node: &dyn Backend, db: &ClusterDb, from: &Path, to: &Path) -> Vec<String> {
    let place = |path: &str| paths::locate(node, db, path).ok();
    let covers = |plan: &Plan, file: &Path| {
        let mut selected = plan.definition.spec.paths.iter().filter_map(|path| place(path));
        place(&file.to_string_lossy()).is_some_and(|(volume, file)| {
            selected.any(|(own, path)| own == volume && Path::new(&file).starts_with(path))
        })
    };
    let note = |plan: Plan| {
        format!(
            "warning: schedule {} covers {}, but not {}; add that path to it",
            plan.name,
            from.display(),
            to.display()
        )
    };
    Plan::all(db).into_iter().filter(|plan| covers(plan, from) && !covers(plan, to)).map(note).collect()
}

impl Plan {
    fn load(db: &ClusterDb, name: &str, definition: Definition, keys: [String; 2]) -> Plan {
        let target = definition.spec.replicate_to.clone().unwrap_or_default();
        let replica = load::<Replica>(db, &keys[1]).filter(|replica| replica.target == target);
        let (progress, replica) = (
            load(db, &keys[0]).unwrap_or_default(),
            replica.unwrap_or(Replica { target, ..Replica::default() }),
        );
        Plan { name: name.to_owned(), definition, progress, replica, keys }
    }

    pub fn named(db: &ClusterDb, name: &str) -> Option<Plan> {
        let [definition, progress, replica] = keys(name);
        let mut definition: Definition = load(db, &definition)?;
        definition.vm_id = definition.vm_id.or(definition.spec.vm.as_ref().map(|vm| db.adopted_id(vm)));
        if let Some(vm) = definition.vm_id.and_then(|id| db.vm_by_id(id)) {
            definition.spec.vm = Some(vm.name.clone());
        }
        if !definition.vm_ids.is_empty() {
            let mut current = BTreeMap::from_iter(names::machines(db).map(|vm| (db.vm_id(vm), &vm.name)));
            for (name, id) in definition.spec.vms.iter_mut().zip(&definition.vm_ids) {
                current.remove(id).into_iter().for_each(|now| name.clone_from(now));
            }
        }
        Some(Plan::load(db, name, definition, [progress, replica]))
    }

    pub fn all(db: &ClusterDb) -> Vec<Plan> {
        db.properties.keys().filter_map(|key| Plan::named(db, key.strip_prefix(DEFINITION_KEY)?)).collect()
    }

    /// What takes snapshots: the schedule itself, or its part for each VM. `only` selects one VM.
    pub fn members(&self, db: &ClusterDb, only: Option<Uuid>) -> Vec<Plan> {
        let Definition { spec, vm_ids, since_unix_ms, .. } = &self.definition;
        if !spec.has_members() {
            return vec![self.clone()];
        }
        let (spec, listed) = (
            ScheduleSpec { vms: Vec::new(), all_vms: Some(true), ..spec.clone() },
            BTreeSet::from_iter(vm_ids),
        );
        let member = |vm: &Resource| {
            let id = Some(db.vm_id(vm)).filter(|id| {
                only.is_none_or(|only| only == *id) && (listed.is_empty() || listed.contains(id))
            })?;
            let spec = ScheduleSpec { vm: Some(vm.name.clone()), ..spec.clone() };
            // The names of properties are too short for a schedule's name and an ID.
            let digest = db.adopted_id(&format!("{}/{id}", self.name));
            let definition =
                Definition { spec, since_unix_ms: *since_unix_ms, vm_id: Some(id), vm_ids: Vec::new() };
            Some(Plan::load(
                db,
                &self.name,
                definition,
                MEMBER_KEYS.map(|prefix| format!("{prefix}{digest}")),
            ))
        };
        names::machines(db).filter_map(member).collect()
    }

    /// The members of all schedules, ordered by [`Plan::id`].
    pub fn all_members(db: &ClusterDb) -> Vec<Plan> {
        let mut all = Vec::from_iter(Plan::all(db).iter().flat_map(|plan| plan.members(db, None)));
        all.sort_by(|a, b| a.id().cmp(b.id()));
        all
    }

    pub fn id(&self) -> &str {
        &self.keys[0]
    }

    /// The same member as `db` has it.
    pub fn again(&self, db: &ClusterDb) -> Option<Plan> {
        Plan::named(db, &self.name)?
            .members(db, self.definition.vm_id)
            .into_iter()
            .find(|plan| plan.keys == self.keys)
    }

    /// Adds the VM to a text about one of several.
    pub fn about(&self, text: &str) -> String {
        let spec = &self.definition.spec;
        spec.vm.as_ref().filter(|_| spec.has_members()).map_or(text.to_owned(), |vm| format!("{vm}: {text}"))
    }

    /// What is known of its backups, if it makes some.
    pub fn backups(&self, db: &ClusterDb) -> Option<BackupState> {
        let (directory, vm) = self.definition.spec.backup_to.as_ref().zip(self.definition.vm_id)?;
        Some(backups::states(db, vm).remove(directory).unwrap_or_default())
    }

    pub fn view(self, db: &ClusterDb) -> Schedule {
        let members = self.members(db, None);
        let oldest = |time: &dyn Fn(&Plan) -> Option<u64>| members.iter().map(time).min().flatten();
        let first = |error: &dyn Fn(&Plan) -> Option<String>| {
            members.iter().find_map(|plan| Some(plan.about(&error(plan)?)))
        };
        Schedule {
            last_unix_ms: oldest(&|plan| plan.progress.taken_unix_ms),
            error: first(&|plan| plan.progress.error.clone()),
            replicated_unix_ms: oldest(&|plan| plan.replica.base.map(|(_, at)| at)),
            replication_error: first(&|plan| plan.replica.error.clone()),
            backed_up_unix_ms: oldest(&|plan| plan.backups(db)?.last_unix_ms),
            backup_error: first(&|plan| plan.backups(db)?.error),
            name: self.name,
            spec: self.definition.spec,
        }
    }

    pub(super) fn every_ms(&self) -> u64 {
        u64::from(self.definition.spec.every_s.max(1)) * 1000
    }

    /// The start of the interval that `unix_ms` is in. On a node that lacks the time zone, the time of day is UTC, and the pruning
    /// reports it.
    pub fn slot(&self, unix_ms: u64) -> u64 {
        let spec = &self.definition.spec;
        let Some(Ok(at)) = spec.at.as_deref().map(retention::time_of_day) else {
            return unix_ms - unix_ms % self.every_ms();
        };
        retention::last_at(
            at,
            &retention::time_zone(spec.time_zone.as_deref()).unwrap_or(jiff::tz::TimeZone::UTC),
            unix_ms,
        )
    }

    /// The start of the current interval, if it has no snapshot yet or pruning has failed. Missed intervals are skipped.
    pub fn due_slot(&self, now_unix_ms: u64) -> Option<u64> {
        let slot = self.slot(now_unix_ms);
        // Not `<`: a clock that was once far ahead must not stop the schedule.
        (self.progress.slot_unix_ms != Some(slot) || self.progress.error.is_some()).then_some(slot)
    }

    /// What the names of its snapshots start with, unless its VM was renamed since.
    pub fn prefix(&self) -> String {
        let spec = &self.definition.spec;
        spec.vm.as_deref().filter(|_| spec.has_members()).map(super::vm::prefix).unwrap_or_default()
            + &self.name
    }

    /// The name comes from the interval, so a second leader cannot take a second snapshot.
    pub fn snapshot_name(&self, slot_unix_ms: u64) -> String {
        format!("{}-{}", self.prefix(), super::stamp(slot_unix_ms))
    }

    pub fn needs_replication(&self) -> bool {
        let arrived = self.replica.base.map(|(_, at)| at);
        self.definition.spec.replicate_to.is_some()
            && self.progress.taken_unix_ms.is_some_and(|at| Some(at) != arrived)
    }

    pub fn needs_backup(&self, db: &ClusterDb, now_unix_ms: u64) -> bool {
        let Some(state) = self.backups(db) else { return false };
        // Each attempt takes a snapshot and enters the history of tasks, so a failure is retried after a part of the interval.
        let has_just_failed = state
            .failed_unix_ms
            .is_some_and(|at| at.abs_diff(now_unix_ms) < (self.every_ms() / 20).min(BACKUP_RETRY_MS_MAX));
        !has_just_failed && state.last_unix_ms.is_none_or(|last| self.slot(last) != self.slot(now_unix_ms))
    }

    /// The rate for a verification, if one is due.
    pub fn due_verification(&self, last_unix_ms: Option<u64>, now_unix_ms: u64) -> Option<u32> {
        let spec = &self.definition.spec;
        let every_ms = u64::from(spec.verify_every_s?) * 1000;
        last_unix_ms
            .is_none_or(|last| last.abs_diff(now_unix_ms) >= every_ms)
            .then(|| spec.verify_mibps.unwrap_or(VERIFY_MIBPS))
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

    /// The snapshots that neither `rules` nor the replication keep, oldest first. `parts` is ordered by age.
    pub fn expired(&self, parts: &[Part], rules: &Retention) -> Result<Vec<Uuid>> {
        let needed = [
            self.replica.base.map(|(id, _)| id),
            self.replica.sending,
            self.latest(parts).map(|part| part.label().id),
        ];
        let mut expired =
            sets::expired(&Vec::from_iter(parts.iter().filter(|part| self.owns(part)).cloned()), rules)?;
        expired.retain(|id| !needed.contains(&Some(*id)));
        Ok(expired)
    }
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
        let definition = Definition { spec, ..Definition::default() };
        let [_, keys @ ..] = keys("h");
        Plan {
            name: "h".into(),
            definition,
            progress: Progress::default(),
            replica: Replica::default(),
            keys,
        }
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
        assert_eq!(plan.expired(&parts, &Retention::newest(2)).unwrap(), [1, 4, 5].map(Uuid::from_u128));
        (plan.replica.base, plan.replica.sending) = (Some((Uuid::from_u128(1), 0)), Some(Uuid::from_u128(5)));
        assert_eq!(plan.expired(&parts, &Retention::newest(2)).unwrap(), [Uuid::from_u128(4)]);
        (parts[4].snapshot.label.created_unix_ms, plan.progress.taken_unix_ms) = (9, Some(9));
        assert!(plan.expired(&parts, &Retention::newest(2)).unwrap().is_empty());
    }

    #[test]
    fn a_schedule_for_all_vms_follows_new_and_removed_ones() {
        let (mut bed, mut definition) = (csv_host::testbed::Bed::nodes(1), hourly().definition);
        definition.spec.all_vms = Some(true);
        bed.db.properties.insert(keys("h")[0].clone(), serde_json::json!(definition).to_string());
        ["a", "b"].into_iter().for_each(|name| bed.machine(name, 1));
        let mut members = Plan::all_members(&bed.db);
        members.sort_by_key(Plan::prefix);
        assert_eq!(
            Vec::from_iter(members.iter().map(|plan| plan.snapshot_name(0))),
            ["a@h-19700101T000000Z", "b@h-19700101T000000Z"]
        );
        bed.db.properties.extend(members.iter().map(|plan| (plan.id().to_owned(), "{}".to_owned())));
        bed.db.resources.remove("a");
        assert_eq!(stale_keys(&bed.db, &Plan::all_members(&bed.db)), [members[0].id()]);
        assert_eq!([members[0].again(&bed.db), members[1].again(&bed.db)], [None, Some(members[1].clone())]);
    }
}
