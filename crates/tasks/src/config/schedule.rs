//! Schedules as the cluster database holds them, and the decisions about them. Nothing here does I/O.

use super::backup_state;
use super::backup_state::BackupState;
use super::site_records::{TestVm, VmRecord};
use crate::node::{names, paths};
use crate::snapshots::retention;
use crate::snapshots::sets;
use crate::snapshots::sets::Part;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Retention, Schedule, ScheduleSpec};
use csv_cluster::db::record::{Key, Table, removal};
use csv_cluster::db::{Claim, ClusterDb, Command, Resource};
use csv_types::snapshot::{Label, Owner};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use uuid::Uuid;

/// Exists from the first schedule, backup or restore on: from then on, snapshots may have to be pruned.
pub const IN_USE: Key<bool> = Key::new("snapshot-schedules");
/// By the name of a schedule.
pub const DEFINITIONS: Table<Definition> = Table::new("snapshot-schedule.");
/// When a run was last requested. An interval begins then.
pub const RUNS: Table<u64> = Table::new("snapshot-run.");
pub const OF_SCHEDULES: StateTables =
    StateTables::new(["snapshot-progress.", "snapshot-replica.", "snapshot-backups."]);
/// For each VM of a schedule that has several.
pub const OF_MEMBERS: StateTables = StateTables::new(["vm-progress.", "vm-replica.", "vm-backups."]);
const ERROR_CHARS_MAX: usize = 500;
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
    /// Below feature level 11 a schedule gets none, and its ID is derived from its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<Uuid>,
}

/// Written only by the task that takes the snapshots.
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
    /// Its VM has never had its files yet, as while they are being imported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_files: bool,
    /// The note about its newest snapshot, if the guest could not be frozen for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfrozen: Option<String>,
    pub error: Option<String>,
    /// When its task last ran.
    #[serde(default)]
    pub tried_unix_ms: u64,
}

/// Written only by the task that replicates.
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
    /// When its task last ran.
    #[serde(default)]
    pub tried_unix_ms: u64,
    /// When the snapshot was taken that is not sent, because its VM has been at another site since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale_unix_ms: Option<u64>,
}

/// Written only by the task that backs up. Backups of other owners in the directory do not count.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Backups {
    pub directory: String,
    pub vm: Uuid,
    #[serde(flatten)]
    pub state: BackupState,
    /// Since the last success. Each makes another node try.
    pub failures: usize,
}

/// A schedule, or its part for one of its VMs.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    pub name: String,
    pub definition: Definition,
    pub progress: Progress,
    pub replica: Replica,
    /// Absent if it makes none.
    pub backups: Option<Backups>,
    pub owner: Owner,
    pub run_unix_ms: Option<u64>,
    pub keys: StateKeys,
}

/// Where the states of plans are stored.
#[derive(Debug)]
pub struct StateTables {
    pub progress: Table<Progress>,
    pub replica: Table<Replica>,
    pub backups: Table<Backups>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct StateKeys {
    pub progress: Key<Progress>,
    pub replica: Key<Replica>,
    pub backups: Key<Backups>,
}

impl StateTables {
    const fn new([progress, replica, backups]: [&'static str; 3]) -> StateTables {
        StateTables {
            progress: Table::new(progress),
            replica: Table::new(replica),
            backups: Table::new(backups),
        }
    }

    #[must_use]
    pub fn keys(&self, id: &str) -> StateKeys {
        StateKeys {
            progress: self.progress.key(id),
            replica: self.replica.key(id),
            backups: self.backups.key(id),
        }
    }
}

impl StateKeys {
    pub(crate) fn names(&self) -> [&str; 3] {
        [self.progress.name(), self.replica.name(), self.backups.name()]
    }

    fn removals(&self, db: &ClusterDb) -> Vec<Command> {
        self.names().into_iter().filter(|name| db.properties.contains_key(*name)).map(removal).collect()
    }
}

/// The commands that remove a schedule's own records.
#[must_use]
pub fn removing(db: &ClusterDb, name: &str) -> Vec<Command> {
    let own = [DEFINITIONS.key(name).update(db, None), RUNS.key(name).update(db, None)];
    own.into_iter().flatten().chain(OF_SCHEDULES.keys(name).removals(db)).collect()
}

/// The commands that remove the records of VMs that no schedule covers any more.
pub(crate) fn pruning(db: &ClusterDb, plans: &[Plan]) -> Vec<Command> {
    let (used, StateTables { progress, replica, backups }) =
        (BTreeSet::from_iter(plans.iter().map(Plan::id)), OF_MEMBERS);
    let ids = BTreeSet::from_iter(progress.ids(db).chain(replica.ids(db)).chain(backups.ids(db)));
    let all = ids.into_iter().map(|id| OF_MEMBERS.keys(id));
    all.filter(|keys| !used.contains(keys.progress.name())).flat_map(|keys| keys.removals(db)).collect()
}

/// The commands that make each schedule that covers a file at `from` cover it at `to`, with a note for each. Otherwise its new
/// snapshots would displace those that have the file. Fails if a schedule cannot follow.
pub fn following(
    node: &dyn Backend,
    db: &ClusterDb,
    from: &Path,
    to: &Path,
) -> Result<Vec<(Command, String)>> {
    let place = |path: &str| paths::locate(node, db, path).ok();
    let (old, new) = (from.to_string_lossy(), to.to_string_lossy());
    let covers = |paths: &[String], file: &str| {
        let is_below = |(volume, file): (String, String)| {
            paths
                .iter()
                .filter_map(|path| place(path))
                .any(|(own, path)| own == volume && Path::new(&file).starts_with(path))
        };
        place(file).is_some_and(is_below)
    };
    let mut edits = Vec::new();
    for Plan { name, mut definition, .. } in
        Plan::all(db).into_iter().filter(|plan| covers(&plan.definition.spec.paths, &old))
    {
        let ScheduleSpec { paths, replicate_to, .. } = &mut definition.spec;
        let before = paths.clone();
        paths.retain(|path| place(path) != place(&old));
        paths.extend((!covers(paths, &new)).then(|| new.to_string()));
        if *paths == before {
            continue;
        }
        let volumes = BTreeSet::from_iter(paths.iter().filter_map(|path| Some(place(path)?.0)));
        let why = match replicate_to {
            _ if volumes.iter().any(|volume| db.volumes[volume].fs != "xfs") => {
                "its new volume cannot have snapshots"
            }
            Some(_) if volumes.len() > 1 => "it replicates the paths of only one volume",
            Some(target) if volumes.contains(target) => "it replicates to that volume",
            Some(_) | None => {
                edits.extend(
                    node.to_store(&DEFINITIONS.key(&name), &definition)
                        .map(|edit| (edit, format!("schedule {name} now covers {new}"))),
                );
                continue;
            }
        };
        let detail = format!("schedule {name} covers {old}, and cannot follow it to {new}, because {why}");
        return Err(Problem::refusal(
            ProblemKind::Conflict,
            detail,
            "Remove the schedule, which keeps its snapshots, or give it the VM instead of paths.",
        ));
    }
    Ok(edits)
}

impl Plan {
    fn load(db: &ClusterDb, name: &str, definition: Definition, keys: StateKeys) -> Plan {
        let id = definition.id.unwrap_or_else(|| db.adopted_id(&format!("schedule/{name}")));
        let owner = Owner::Schedule { cluster: db.id, id, name: name.to_owned() };
        let backups = definition.spec.backup_to.clone().zip(definition.vm_id).map(|(directory, vm)| {
            let own = keys.backups.get(db).filter(|own| (&own.directory, own.vm) == (&directory, vm));
            own.unwrap_or(Backups { directory, vm, ..Backups::default() })
        });
        let target = definition.spec.replicate_to.clone().unwrap_or_default();
        let replica = keys.replica.get(db).filter(|replica| replica.target == target);
        let (progress, replica) = (
            keys.progress.get(db).unwrap_or_default(),
            replica.unwrap_or(Replica { target, ..Replica::default() }),
        );
        Plan {
            name: name.to_owned(),
            definition,
            progress,
            replica,
            backups,
            owner,
            run_unix_ms: RUNS.key(name).get(db),
            keys,
        }
    }

    pub fn named(db: &ClusterDb, name: &str) -> Option<Plan> {
        let mut definition = DEFINITIONS.key(name).get(db)?;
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
        Some(Plan::load(db, name, definition, OF_SCHEDULES.keys(name)))
    }

    pub fn all(db: &ClusterDb) -> Vec<Plan> {
        DEFINITIONS.ids(db).filter_map(|name| Plan::named(db, name)).collect()
    }

    /// What takes snapshots: the schedule itself, or its part for each VM. `only` selects one VM.
    pub fn members(&self, db: &ClusterDb, only: Option<Uuid>) -> Vec<Plan> {
        let Definition { spec, vm_ids, since_unix_ms, id: own_id, .. } = &self.definition;
        if !spec.has_members() {
            return vec![self.clone()];
        }
        let (spec, listed) = (
            ScheduleSpec { vms: Vec::new(), all_vms: Some(true), ..spec.clone() },
            BTreeSet::from_iter(vm_ids),
        );
        let member = |vm: &Resource| {
            let id = Some(db.vm_id(vm)).filter(|id| {
                only.is_none_or(|only| only == *id)
                    && if listed.is_empty() { TestVm::of(db, *id).is_none() } else { listed.contains(id) }
            })?;
            let spec = ScheduleSpec { vm: Some(vm.name.clone()), ..spec.clone() };
            // The names of properties are too short for a schedule's name and an ID.
            let digest =
                db.adopted_id(&format!("{}/{id}", own_id.map_or(self.name.clone(), |own| own.to_string())));
            let definition = Definition {
                spec,
                since_unix_ms: *since_unix_ms,
                vm_id: Some(id),
                vm_ids: Vec::new(),
                id: *own_id,
            };
            Some(Plan::load(db, &self.name, definition, OF_MEMBERS.keys(&digest.to_string())))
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
        self.keys.progress.name()
    }

    /// What identifies it in the record of a task.
    pub fn reference(&self) -> PlanRef {
        PlanRef {
            schedule: self.name.clone(),
            vm: self.definition.vm_id,
            key: self.id().to_owned(),
            title: self.title(),
        }
    }

    fn title(&self) -> String {
        let of = self.definition.spec.vm.as_ref().map(|vm| format!("{vm} for ")).unwrap_or_default();
        format!("{of}schedule {}", self.name)
    }

    /// Logs a failure when it begins, and returns the text to record.
    pub(crate) fn report(
        &self,
        node: &dyn Backend,
        before: Option<&String>,
        outcome: &Result<()>,
    ) -> Option<String> {
        let why: String = outcome.as_ref().err()?.detail.chars().take(ERROR_CHARS_MAX).collect();
        if before.is_none() {
            node.event(
                "snapshot-failed",
                format!("schedule {} has failed and will retry: {}", self.name, self.about(&why)),
            );
        }
        Some(why)
    }

    /// The command that stores a part of its state, unless the schedule has been removed.
    pub(crate) fn recording<T: Serialize + serde::de::DeserializeOwned>(
        &self,
        node: &dyn Backend,
        key: &Key<T>,
        value: &T,
    ) -> Option<Command> {
        let definition = node.load(&DEFINITIONS.key(&self.name))?;
        node.to_store(key, value).filter(|_| definition.id == self.definition.id)
    }

    /// Adds the VM to a text about one of several.
    pub fn about(&self, text: &str) -> String {
        let spec = &self.definition.spec;
        spec.vm.as_ref().filter(|_| spec.has_members()).map_or(text.to_owned(), |vm| format!("{vm}: {text}"))
    }

    /// What is known of its backups, if it makes some. An earlier release has recorded only those of all owners together.
    pub fn backup_state(&self, db: &ClusterDb) -> Option<BackupState> {
        let Backups { directory, vm, state, .. } = self.backups.clone()?;
        let is_earlier = self.definition.id.is_none() && state == BackupState::default();
        Some(if is_earlier {
            backup_state::states(db, vm).remove(&directory).unwrap_or_default()
        } else {
            state
        })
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
            backed_up_unix_ms: oldest(&|plan| plan.backup_state(db)?.last_unix_ms),
            backup_error: first(&|plan| plan.backup_state(db)?.error),
            revision: crate::property_revision(db, DEFINITIONS.key(&self.name).name()),
            name: self.name,
            spec: self.definition.spec,
        }
    }

    pub(crate) fn every_ms(&self) -> u64 {
        u64::from(self.definition.spec.every_s.max(1)) * 1000
    }

    /// The start of the interval that `unix_ms` is in.
    pub fn slot(&self, unix_ms: u64) -> u64 {
        self.regular_slot(unix_ms).max(self.run_unix_ms.filter(|run| *run <= unix_ms).unwrap_or(0))
    }

    /// The outcome of a run that was requested for `run_unix_ms`, once its snapshot, replica and backup exist or one has failed.
    pub fn outcome_of_run(&self, run_unix_ms: u64) -> Option<std::result::Result<(), String>> {
        let (Progress { slot_unix_ms, error, tried_unix_ms, .. }, since) =
            (&self.progress, Some(run_unix_ms));
        let mut steps = vec![(*slot_unix_ms >= since && error.is_none(), error, Some(*tried_unix_ms))];
        let Replica { base, error, tried_unix_ms, .. } = &self.replica;
        let replica = (base.map(|(_, at)| at) >= since, error, Some(*tried_unix_ms));
        steps.extend(self.definition.spec.replicate_to.as_ref().map(|_| replica));
        let backups = self.backups.iter().map(|own| &own.state);
        steps.extend(backups.map(|state| (state.last_unix_ms >= since, &state.error, state.failed_unix_ms)));
        let Some((_, error, tried)) = steps.into_iter().find(|(is_done, ..)| !is_done) else {
            return Some(Ok(()));
        };
        error.clone().filter(|_| tried >= since).map(Err)
    }

    /// On a node that lacks the time zone, the time of day is UTC, and the pruning
    /// reports it.
    fn regular_slot(&self, unix_ms: u64) -> u64 {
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
        spec.vm.as_deref().filter(|_| spec.has_members()).map(crate::snapshots::prefix).unwrap_or_default()
            + &self.name
    }

    /// The names for an interval's snapshot, so that a second attempt finds it. The second is for when an earlier VM or schedule with
    /// the same name has taken the first.
    pub fn snapshot_names(&self, slot_unix_ms: u64) -> [String; 2] {
        let name = format!("{}-{}", self.prefix(), crate::snapshots::stamp(slot_unix_ms));
        let own = [self.definition.id, self.definition.vm_id].map(|id| id.unwrap_or_default().as_u128());
        [name.clone(), format!("{name}-{:04x}", (own[0] ^ own[1]) & 0xffff)]
    }

    pub fn needs_replication(&self) -> bool {
        let arrived = self.replica.base.map(|(_, at)| at);
        self.definition.spec.replicate_to.is_some()
            && self
                .progress
                .taken_unix_ms
                .is_some_and(|at| ![arrived, self.replica.stale_unix_ms].contains(&Some(at)))
    }

    pub fn needs_backup(&self, now_unix_ms: u64) -> bool {
        let Some(Backups { state, .. }) = &self.backups else { return false };
        // Each attempt takes a snapshot and enters the history of tasks, so a failure is retried after a part of the interval.
        let has_just_failed = state
            .failed_unix_ms
            .filter(|at| self.slot(*at) == self.slot(now_unix_ms))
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

    /// True for its snapshots of any VM, and for their replicas.
    pub(crate) fn has_made(&self, label: &Label) -> bool {
        label.schedule.as_ref() == Some(&self.name)
            && label.owner.as_ref().map_or(self.definition.id.is_none(), |owner| owner.is(&self.owner))
    }

    pub fn owns(&self, part: &Part) -> bool {
        let label = part.label();
        let is_of_source = label.vm.as_ref().map(|vm| vm.id) == self.definition.vm_id.map(Some);
        !label.is_received && self.has_made(label) && is_of_source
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

/// A plan, as the record of a task names it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlanRef {
    schedule: String,
    vm: Option<Uuid>,
    key: String,
    pub(crate) title: String,
}

impl PlanRef {
    /// `None` if the schedule was removed, or no longer covers the VM.
    pub fn find(&self, db: &ClusterDb) -> Option<Plan> {
        Plan::named(db, &self.schedule)?.members(db, self.vm).into_iter().find(|plan| plan.id() == self.key)
    }

    /// Lets one task at a time do this work for the plan.
    pub(crate) fn claim(&self, work: &str) -> Claim {
        Claim::activity(&format!("the {work} of {}", self.key))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::snapshots::sets::tests::part;

    const HOUR_MS: u64 = 3_600_000;

    pub(crate) fn hourly() -> Plan {
        let spec = ScheduleSpec {
            every_s: 3600,
            keep: 2,
            replicate_to: Some("B".into()),
            ..ScheduleSpec::default()
        };
        let definition = Definition { spec, ..Definition::default() };
        let keys = OF_SCHEDULES.keys("h");
        Plan {
            run_unix_ms: None,
            name: "h".into(),
            definition,
            progress: Progress::default(),
            replica: Replica::default(),
            backups: None,
            owner: Owner::Schedule { cluster: Uuid::nil(), id: Uuid::nil(), name: "h".into() },
            keys,
        }
    }

    #[test]
    fn each_interval_is_due_once_under_one_name() {
        let mut plan = hourly();
        assert_eq!(plan.due_slot(5 * HOUR_MS + 7), Some(5 * HOUR_MS));
        assert_eq!(plan.snapshot_names(5 * HOUR_MS)[0], "h-19700101T050000Z");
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
        let (mut bed, mut definition) = (csv_requests::testbed::Bed::nodes(1), hourly().definition);
        definition.spec.all_vms = Some(true);
        bed.db
            .properties
            .insert(DEFINITIONS.key("h").name().to_owned(), serde_json::json!(definition).to_string());
        ["a", "b"].into_iter().for_each(|name| bed.machine(name, 1));
        let mut members = Plan::all_members(&bed.db);
        members.sort_by_key(Plan::prefix);
        assert_eq!(
            Vec::from_iter(members.iter().map(|plan| plan.snapshot_names(0)[0].clone())),
            ["a@h-19700101T000000Z", "b@h-19700101T000000Z"]
        );
        bed.db.properties.extend(members.iter().map(|plan| (plan.id().to_owned(), "{}".to_owned())));
        bed.db.resources.remove("a");
        assert_eq!(pruning(&bed.db, &Plan::all_members(&bed.db)), [removal(members[0].id())]);
        assert_eq!([0, 1].map(|at| members[at].reference().find(&bed.db)), [None, Some(members[1].clone())]);
    }
}
