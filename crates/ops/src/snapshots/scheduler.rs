//! Runs the schedules, on the leader. All progress is in the database, so the next leader continues from there.

use super::relief::make_room;
use super::schedule::{self, Plan, Progress, keys};
use super::sets::{self, Inventory, Part};
use super::{replicas, vm};
use crate::kinds::back_up_vm::BackUpVm;
use crate::paths::by_volume;
use crate::runner::{self, Requester};
use crate::{Backend, Result, programs, proxmox, tasks};
use csv_admin::model::{NewBackup, Problem, Role};
use csv_cluster::db::{ClusterDb, Command};
use csv_types::snapshot::Label;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use uuid::Uuid;

const POLL: Duration = Duration::from_secs(2);
const QUEUE_POLL: Duration = Duration::from_millis(50);
/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(30);
/// Of each kind, so that slow transfers never delay a snapshot.
const JOBS_MAX: usize = 4;
/// A longer transfer is stopped, and resumed from its last checkpoint.
const TRANSFER_LIMIT_S: u32 = 7 * 24 * 3600;
const ERROR_CHARS_MAX: usize = 500;

/// The threads of one kind of work, by schedule.
#[derive(Default)]
struct Jobs {
    running: BTreeMap<String, JoinHandle<bool>>,
    failed_at: BTreeMap<String, Instant>,
    last_started: String,
    /// Some work has found no free thread.
    has_queue: bool,
}

impl Jobs {
    /// The plans, which are ordered by ID, beginning after the one that was started last. No plan can keep another waiting.
    fn in_turn<'a>(&self, plans: &'a [Plan]) -> impl Iterator<Item = &'a Plan> + use<'a> {
        let (served, waiting) =
            plans.split_at(plans.partition_point(|plan| plan.id() <= self.last_started.as_str()));
        waiting.iter().chain(served)
    }

    /// True if a thread has ended and not been replaced.
    fn has_free_thread(&self) -> bool {
        self.running.values().any(JoinHandle::is_finished)
    }

    fn reap(&mut self) {
        for (name, job) in std::mem::take(&mut self.running) {
            if !job.is_finished() {
                self.running.insert(name, job);
            } else if !job.join().unwrap_or(false) {
                self.failed_at.insert(name, Instant::now());
            }
        }
        self.failed_at.retain(|_, at| at.elapsed() < RETRY);
    }

    /// Starts `work`, unless it is running, has just failed, or too much else is running. It returns true on success.
    fn start(&mut self, name: &str, work: impl FnOnce() -> bool + Send + 'static) {
        if self.running.contains_key(name) || self.failed_at.contains_key(name) {
            return;
        }
        self.has_queue |= self.running.len() >= JOBS_MAX;
        if self.running.len() < JOBS_MAX {
            let job = std::thread::Builder::new().name("api-schedule".into()).spawn(work);
            self.running.extend(job.ok().map(|job| (name.to_owned(), job)));
            name.clone_into(&mut self.last_started);
        }
    }
}

/// `full_volumes` returns the names and sizes of the volumes on which no snapshot can be taken.
pub fn run(node: &Arc<dyn Backend>, full_volumes: impl Fn() -> Vec<(String, u64)>) -> ! {
    let [mut snapshots, mut transfers, mut backups, mut reliefs] = std::array::from_fn(|_| Jobs::default());
    loop {
        let is_waiting = [&mut snapshots, &mut transfers, &mut backups]
            .map(|jobs| std::mem::take(&mut jobs.has_queue))
            .contains(&true);
        let began = Instant::now();
        // A queue moves on as soon as a thread is free.
        while began.elapsed() < POLL
            && !(is_waiting && [&snapshots, &transfers, &backups].iter().any(|jobs| jobs.has_free_thread()))
        {
            std::thread::sleep(if is_waiting { QUEUE_POLL } else { POLL });
        }
        let Ok(Some((db, now_unix_ms))) = leading(&**node) else { continue };
        let plans = Plan::all_members(&db);
        [&mut snapshots, &mut transfers, &mut backups, &mut reliefs].into_iter().for_each(Jobs::reap);
        for plan in snapshots.in_turn(&plans).filter(|plan| plan.due_slot(now_unix_ms).is_some()) {
            snapshots.start(plan.id(), job(node, plan, |node, plan| take_and_prune(&**node, plan)));
        }
        for plan in transfers.in_turn(&plans).filter(|plan| plan.needs_replication()) {
            transfers.start(plan.id(), job(node, plan, |node, plan| replicate(&**node, plan)));
        }
        for plan in backups.in_turn(&plans).filter(|plan| plan.needs_backup(&db, now_unix_ms)) {
            backups.start(plan.id(), job(node, plan, back_up));
        }
        for key in schedule::stale_keys(&db, &plans) {
            let _retried = node.order(Command::Property { key, value: None });
        }
        for (volume, bytes) in full_volumes().into_iter().filter(|_| !plans.is_empty()) {
            let (node, name) = (node.clone(), volume.clone());
            // It counts as failed, so that the freed space shows before the next snapshot is deleted.
            reliefs.start(&name, move || {
                let _retried = make_room(&*node, &volume, bytes);
                false
            });
        }
    }
}

/// The database and the cluster's time, if there may be schedules and this node leads.
fn leading(node: &dyn Backend) -> Result<Option<(Arc<ClusterDb>, u64)>> {
    if node.property(schedule::IN_USE_KEY).is_none() {
        return Ok(None);
    }
    let status = node.status()?;
    if status.cut_off.is_some() || status.leader.as_ref() != Some(&status.node) {
        return Ok(None);
    }
    Ok(Some((node.db()?, node.view()?.now_unix_ms)))
}

/// The plan is read again in the thread, because the previous job may have ended meanwhile.
fn job(
    node: &Arc<dyn Backend>,
    plan: &Plan,
    work: fn(&Arc<dyn Backend>, Plan) -> Result<()>,
) -> impl FnOnce() -> bool + use<> {
    let (node, plan) = (node.clone(), plan.clone());
    move || node.fresh_db().and_then(|db| plan.again(&db).map_or(Ok(()), |plan| work(&node, plan))).is_ok()
}

/// Stores a part of a plan's state, unless the schedule has been removed.
fn record(node: &dyn Backend, plan: &Plan, key: &str, value: &impl serde::Serialize) -> Result<()> {
    if node.property(&keys(&plan.name)[0]).is_some() { node.store(key, value).map(drop) } else { Ok(()) }
}

/// Logs a failure when it begins, and returns the text to record.
fn report(node: &dyn Backend, plan: &Plan, before: Option<&String>, outcome: &Result<()>) -> Option<String> {
    let why: String = outcome.as_ref().err()?.detail.chars().take(ERROR_CHARS_MAX).collect();
    if before.is_none() {
        node.event(
            "snapshot-failed",
            format!("schedule {} has failed and will retry: {}", plan.name, plan.about(&why)),
        );
    }
    Some(why)
}

/// The plan's snapshots, and perhaps others. All are listed once after a rename of its VM, and until those of the old name are gone.
fn inventory(node: &dyn Backend, db: &ClusterDb, plan: &Plan) -> Inventory {
    let prefix = Some(plan.prefix()).filter(|prefix| {
        !plan.definition.spec.has_members() || plan.progress.prefix.as_ref() == Some(prefix)
    });
    Inventory::read(node, db, None, &prefix.unwrap_or_default(), false)
}

fn take_and_prune(node: &dyn Backend, plan: Plan) -> Result<()> {
    let now_unix_ms = node.view()?.now_unix_ms;
    let Some(slot) = plan.due_slot(now_unix_ms) else { return Ok(()) };
    let mut progress = Progress {
        first_unix_ms: plan.progress.first_unix_ms.or(Some(now_unix_ms)),
        ..plan.progress.clone()
    };
    let outcome = take(node, &plan, slot).and_then(|taken| {
        (progress.slot_unix_ms, progress.taken_unix_ms) =
            (Some(slot), Some(taken[0].label().created_unix_ms));
        progress.volumes = taken.iter().map(|part| part.volume.clone()).collect();
        let db = node.fresh_db()?;
        // A transfer may have begun meanwhile.
        let Some(plan) = plan.again(&db).map(|plan| Plan { progress: progress.clone(), ..plan }) else {
            return Ok(());
        };
        let inventory = inventory(node, &db, &plan);
        inventory.check_listed(&progress.volumes)?;
        let (parts, prefix) = (inventory.parts, plan.prefix());
        let own = || parts.iter().filter(|part| plan.owns(part));
        progress.has_emptied =
            own().any(|part| !part.snapshot.is_held && sets::has_emptied(&taken, part.snapshot.bytes));
        progress.prefix = own().all(|part| part.label().name.starts_with(&prefix)).then_some(prefix);
        plan.expired(&parts, &plan.definition.spec.retention())?
            .into_iter()
            .try_for_each(|id| delete(node, &parts, id))
    });
    progress.error = report(node, &plan, plan.progress.error.as_ref(), &outcome);
    record(node, &plan, &plan.keys[0], &progress).and(outcome)
}

pub(super) fn delete(node: &dyn Backend, parts: &[Part], id: Uuid) -> Result<()> {
    let own = parts.iter().filter(|part| part.label().id == id && !part.label().is_received);
    let own: Vec<Part> = own.cloned().collect();
    // One that a restore or a clone is reading is deleted the next time.
    if sets::check_unread(node, &own).is_ok() { sets::delete(node, &own) } else { Ok(()) }
}

/// Returns the parts of this interval's snapshot.
fn take(node: &dyn Backend, plan: &Plan, slot: u64) -> Result<Vec<Part>> {
    let (db, name, spec) = (node.fresh_db()?, plan.snapshot_name(slot), &plan.definition.spec);
    let inventory = Inventory::read(node, &db, None, &name, false);
    if plan.progress.slot_unix_ms == Some(slot) {
        // Only the pruning is being retried. An unlisted snapshot must not be taken again.
        inventory.check_listed(&plan.progress.volumes)?;
    }
    // A previous leader may have taken it, or some of its parts.
    let mut parts: Vec<Part> =
        inventory.parts.iter().filter(|part| plan.owns(part) && part.label().name == name).cloned().collect();
    if let Err(problem) = sets::check_complete(&parts) {
        if !inventory.unavailable.is_empty() || !inventory.damaged_on(&name).is_empty() {
            return Err(problem);
        }
        sets::delete(node, &std::mem::take(&mut parts))?;
    }
    if parts.is_empty() {
        let label = Label { name, schedule: Some(plan.name.clone()), ..Label::default() };
        parts = match &spec.vm {
            Some(name) if plan.definition.vm_id.and_then(|id| db.vm_by_id(id)).is_none() => {
                return Err(Problem::conflict(format!(
                    "its virtual machine {name} was removed; remove the schedule, or set it again"
                )));
            }
            Some(name) => vm::take(node, name, label, true, &drop)?.0,
            None if !spec.proxmox_guests.is_empty() => {
                take_proxmox_guests(node, &db, &label, &spec.proxmox_guests)?
            }
            None => sets::take(node, &label, &by_volume(node, &db, &spec.paths)?, &mut (), &drop)?,
        };
    }
    Ok(parts)
}

/// Proxmox VE cannot be kept from moving a disk meanwhile, so the snapshot counts only if the guests still have the same files.
fn take_proxmox_guests(
    node: &dyn Backend,
    db: &ClusterDb,
    label: &Label,
    guests: &[u32],
) -> Result<Vec<Part>> {
    let paths = proxmox::replica_paths(node, guests, true)?;
    let parts = sets::take(node, label, &by_volume(node, db, &paths)?, &mut (), &drop)?;
    match proxmox::replica_paths(node, guests, false) {
        Ok(after) if after == paths => Ok(parts),
        after => {
            sets::delete(node, &parts)?;
            after.and(Err(Problem::conflict("the disks of a guest changed during the snapshot")))
        }
    }
}

fn replicate(node: &dyn Backend, plan: Plan) -> Result<()> {
    if !plan.needs_replication() {
        return Ok(());
    }
    let (key, mut replica) = (&plan.keys[1], plan.replica.clone());
    let outcome = node.fresh_db().and_then(|db| {
        let parts = inventory(node, &db, &plan).parts;
        let part = match parts.iter().find(|part| plan.owns(part) && Some(part.label().id) == replica.sending)
        {
            Some(interrupted) if transfer(node, &plan, interrupted, &["--resume-only"])? => interrupted,
            _ => {
                let newest = newest_to_send(&plan, &parts)?;
                replica.sending = Some(newest.label().id);
                record(node, &plan, key, &replica)?;
                transfer(node, &plan, newest, &[])?;
                newest
            }
        };
        (replica.base, replica.sending, replica.error) =
            (Some((part.label().id, part.label().created_unix_ms)), None, None);
        let now_unix_ms = node.view()?.now_unix_ms;
        // No other transfer of the plan runs meanwhile, so neither side prunes the snapshot.
        if let Some(mibps) = plan.due_verification(replica.verified_unix_ms, now_unix_ms) {
            record(node, &plan, key, &replica)?;
            let _alerted = replicas::verify(node, part, &replica.target, Some(mibps))?;
            replica.verified_unix_ms = Some(now_unix_ms);
        }
        Ok(())
    });
    replica.error = report(node, &plan, plan.replica.error.as_ref(), &outcome);
    record(node, &plan, key, &replica).and(outcome)
}

/// Returns true if the destination has the snapshot afterwards.
fn transfer(node: &dyn Backend, plan: &Plan, part: &Part, options: &[&str]) -> Result<bool> {
    let mut command = programs::csvctl(node, TRANSFER_LIMIT_S);
    command
        .args(["snapshot", "replicate", &part.label().name])
        .args(options)
        .args(plan.definition.spec.retention().options());
    command.args([
        format!("--id={}", part.label().id),
        format!("--volume={}", part.volume),
        format!("--to={}", plan.replica.target),
    ]);
    let reply: serde_json::Value =
        serde_json::from_slice(&programs::run(&mut command, &())?).map_err(Problem::internal)?;
    Ok(reply["present"] == true)
}

/// The operation records its own outcome.
fn back_up(node: &Arc<dyn Backend>, plan: Plan) -> Result<()> {
    let (db, spec, now_unix_ms) = (node.db()?, &plan.definition.spec, node.view()?.now_unix_ms);
    let (Some(vm), Some(directory)) = (plan.definition.vm_id.and_then(|id| db.vm_by_id(id)), &spec.backup_to)
    else {
        return Ok(());
    };
    if !plan.needs_backup(&db, now_unix_ms) {
        return Ok(());
    }
    let order = NewBackup {
        directory: directory.clone(),
        full_every: spec.full_every,
        retention: Some(spec.retention()),
        ..NewBackup::default()
    };
    let mibps =
        plan.due_verification(plan.backups(&db).and_then(|state| state.verified_unix_ms), now_unix_ms);
    let by = Requester {
        user: format!("schedule {}", plan.name),
        needs: Role::Administer,
        expect: BTreeMap::new(),
    };
    tasks::outcome(&**node, runner::begin(node, &by, &BackUpVm::new(&db, &vm.name, order, mibps)?)?)
}

fn newest_to_send<'a>(plan: &Plan, parts: &'a [Part]) -> Result<&'a Part> {
    let part = plan.latest(parts).or_else(|| parts.iter().rfind(|part| plan.owns(part)));
    let part = part.filter(|part| plan.replica.base.is_none_or(|(id, _)| id != part.label().id));
    match part.ok_or_else(|| Problem::conflict("its newest snapshot is deleted or unavailable"))? {
        part if part.label().volumes.len() > 1 => {
            Err(Problem::conflict("a snapshot of several volumes cannot be replicated"))
        }
        part => Ok(part),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::schedule::tests::hourly;
    use super::super::sets::tests::part;
    use super::*;
    use csv_admin::model::ClusterStatus;
    use csv_cluster::groups::manager::GroupView;
    use csv_host::request::ClusterRequest;
    use csv_host::testbed::Bed;
    use csv_types::admin::{self, Answer};
    use csv_types::config::{LocalConfig, NodeFile};
    use csv_types::snapshot::{Reply, Request, Snapshot};
    use parking_lot::Mutex;
    use serde_json::{Value, json};

    type Script = dyn Fn(&str, &Request) -> Reply + Send + Sync;

    /// A leader with the schedule `h` on volume A, and with an empty volume B.
    pub(crate) struct Leader {
        /// Replaces the volumes' replies.
        script: Option<Box<Script>>,
        config: LocalConfig,
        bed: Mutex<Bed>,
        /// Those of A.
        snapshots: Mutex<Vec<Snapshot>>,
        /// The volume whose list fails.
        unlisted: Mutex<&'static str>,
        events: Mutex<Vec<String>>,
        ledger: crate::Ledger,
    }

    impl Leader {
        /// The schedule has taken the snapshots `s1` to `s4`, and keeps two.
        fn new() -> Leader {
            let (mut bed, mut definition) = (Bed::nodes(1), hourly().definition);
            ["A", "B"].into_iter().for_each(|name| bed.volume(name, 1));
            bed.db.volumes.values_mut().for_each(|volume| volume.fs = "xfs".into());
            let config = NodeFile::parse("[local]\nnode = 'n1'").unwrap().local;
            definition.spec.paths = vec![config.mount_dir.join("A/d").display().to_string()];
            bed.db.properties.insert(keys("h")[0].clone(), json!(definition).to_string());
            let snapshots = (1..=4u64).map(|number| {
                let mut snapshot = part("A", &format!("s{number}"), number.into()).snapshot;
                (snapshot.label.schedule, snapshot.label.created_unix_ms) = (Some("h".into()), number);
                snapshot.label.paths = vec!["d".into()];
                snapshot
            });
            let (snapshots, unlisted) = (Mutex::new(snapshots.collect()), Mutex::new(""));
            Leader {
                script: None,
                config,
                bed: Mutex::new(bed),
                snapshots,
                unlisted,
                events: Mutex::default(),
                ledger: crate::Ledger::default(),
            }
        }

        pub(crate) fn scripted(script: impl Fn(&str, &Request) -> Reply + Send + Sync + 'static) -> Leader {
            Leader { script: Some(Box::new(script)), ..Leader::new() }
        }

        fn plan(&self) -> Plan {
            Plan::named(&self.bed.lock().db, "h").unwrap()
        }

        fn names(&self) -> Vec<String> {
            self.snapshots.lock().iter().map(|snapshot| snapshot.label.name.clone()).collect()
        }
    }

    impl Backend for Leader {
        fn config(&self) -> &LocalConfig {
            &self.config
        }

        fn config_path(&self) -> &std::path::Path {
            std::path::Path::new("csv.toml")
        }

        fn db(&self) -> Result<Arc<ClusterDb>> {
            Ok(Arc::new(self.bed.lock().db.clone()))
        }

        fn property(&self, key: &str) -> Option<String> {
            self.bed.lock().db.properties.get(key).cloned()
        }

        fn status(&self) -> Result<ClusterStatus> {
            Ok(self.bed.lock().status())
        }

        fn stale_since_unix_ms(&self) -> Option<u64> {
            None
        }

        fn view(&self) -> Result<GroupView> {
            Ok(self.bed.lock().view())
        }

        fn cluster(&self, request: ClusterRequest) -> Result<Value> {
            let ClusterRequest::Command(ask) = request else { return Ok(Value::Null) };
            Ok(json!(self.bed.lock().ok(*ask.command)))
        }

        #[expect(clippy::wildcard_enum_match_arm, reason = "a schedule sends no other requests")]
        fn volume(&self, request: &admin::Request) -> Result<Answer> {
            let admin::Request::Snapshot { volume, what, .. } = request else { panic!("{request:?}") };
            if let Some(script) = &self.script {
                return Ok(Answer::Snapshot { reply: script(volume, what) });
            }
            let mut all = self.snapshots.lock();
            let reply = match what {
                Request::List { .. } if volume == *self.unlisted.lock() => {
                    return Err(Problem::conflict("no reply"));
                }
                Request::List { .. } => Reply::Page {
                    is_supported: true,
                    snapshots: if volume == "A" { all.clone() } else { Vec::new() },
                    damaged: vec!["damaged".into()],
                    has_more: false,
                    is_freeing: false,
                },
                Request::Begin { label, .. } => {
                    all.push(Snapshot { label: (**label).clone(), bytes: 1, ..Snapshot::default() });
                    Reply::Done
                }
                Request::Finish(_) => Reply::Taken(Box::new(all.last().unwrap().clone())),
                Request::Delete(key) => {
                    all.retain(|snapshot| snapshot.label.key() != *key);
                    Reply::Done
                }
                Request::Files { .. } => Reply::Files { files: vec![("d".into(), 1)], next: None },
                Request::Compare { .. } => Reply::Changes {
                    changes: vec![csv_types::snapshot::Change { offset: 0, len: 4096, is_hole: false }],
                    next: None,
                },
                other => panic!("{other:?}"),
            };
            Ok(Answer::Snapshot { reply })
        }

        fn ledger(&self) -> &crate::Ledger {
            &self.ledger
        }

        fn event(&self, kind: &str, text: String) {
            self.events.lock().push(format!("{kind}: {text}"));
        }
    }

    #[test]
    fn a_schedule_records_an_error_until_its_own_volume_can_be_listed() {
        let leader = Leader::new();
        *leader.unlisted.lock() = "A";
        for _ in 0..2 {
            take_and_prune(&leader, leader.plan()).unwrap_err();
            assert_eq!(leader.plan().progress.error.unwrap(), "cannot list the snapshots of A: no reply");
            assert_eq!((leader.names().len(), leader.events.lock().len()), (5, 1));
        }
        *leader.unlisted.lock() = "B";
        take_and_prune(&leader, leader.plan()).unwrap();
        let Progress { slot_unix_ms, error, .. } = leader.plan().progress;
        assert_eq!(error, None);
        assert_eq!(leader.names(), ["s4".to_owned(), leader.plan().snapshot_name(slot_unix_ms.unwrap())]);
    }

    #[test]
    fn a_schedule_prunes_among_the_maximum_of_snapshots() {
        let leader = Leader::new();
        let model = leader.snapshots.lock()[0].clone();
        leader.snapshots.lock().extend((5..csv_types::snapshot::SNAPSHOTS_MAX as u64).map(|number| {
            let (id, name) = (Uuid::from_u128(number.into()), format!("s{number}"));
            Snapshot {
                label: Label { id, name, created_unix_ms: number, ..model.label.clone() },
                ..model.clone()
            }
        }));
        make_room(&leader, "A", 1000).unwrap();
        assert_eq!((leader.names().len(), leader.names()[0].as_str()), (16_382, "s2"));
    }

    #[test]
    fn nothing_is_pruned_early_while_space_is_being_freed() {
        let mut leader = Leader::new();
        let snapshots = leader.snapshots.lock().clone();
        leader.script = Some(Box::new(move |_, request| {
            assert!(matches!(request, Request::List { .. }), "{request:?}");
            let (snapshots, damaged) = (snapshots.clone(), Vec::new());
            Reply::Page { is_supported: true, snapshots, damaged, has_more: false, is_freeing: true }
        }));
        make_room(&leader, "A", 1000).unwrap();
        assert!(leader.events.lock().is_empty());
    }

    #[test]
    fn a_snapshot_that_holds_little_is_not_deleted_early() {
        let leader = Leader::new();
        make_room(&leader, "A", 1 << 30).unwrap();
        assert_eq!(leader.names().len(), 4);
    }

    #[test]
    fn an_incomplete_snapshot_displaces_no_complete_one() {
        let leader = Leader::new();
        leader.snapshots.lock()[3].label.volumes = vec!["A".into(), "B".into()];
        take_and_prune(&leader, leader.plan()).unwrap();
        assert_eq!(leader.names()[..2], ["s3", "s4"]);
    }

    #[test]
    fn one_schedule_too_many_waits_for_a_thread() {
        let (mut jobs, gate) = (Jobs::default(), Arc::new(Mutex::new(true)));
        let _closed = gate.lock();
        for number in 0..=JOBS_MAX {
            let gate = gate.clone();
            jobs.start(&number.to_string(), move || *gate.lock());
        }
        assert_eq!((jobs.running.len(), jobs.failed_at.len()), (JOBS_MAX, 0));
    }

    #[test]
    fn a_long_error_is_truncated() {
        let failure = Err(Problem::conflict("ä".repeat(2 * ERROR_CHARS_MAX)));
        assert_eq!(report(&Leader::new(), &hourly(), None, &failure), Some("ä".repeat(ERROR_CHARS_MAX)));
    }

    #[test]
    fn schedules_take_turns() {
        let (plans, mut jobs) = (
            ["a", "b", "c"].map(|name| Plan {
                name: name.into(),
                keys: [name; 2].map(String::from),
                ..hourly()
            }),
            Jobs::default(),
        );
        jobs.start("b", || true);
        assert_eq!(jobs.in_turn(&plans).map(|plan| &plan.name).collect::<Vec<_>>(), ["c", "a", "b"]);
    }

    #[test]
    fn a_full_volume_loses_its_oldest_spare_snapshot_each_time() {
        let leader = Leader::new();
        let mut received = leader.snapshots.lock()[0].clone();
        (received.label.name, received.label.id) = ("received".into(), Uuid::from_u128(8));
        received.label.is_received = true;
        leader.snapshots.lock()[0].is_held = true;
        leader.snapshots.lock().extend([received, part("A", "manual", 9).snapshot]);
        make_room(&leader, "B", 1000).unwrap();
        assert_eq!(leader.names().len(), 6, "another volume was full");
        make_room(&leader, "A", 1000).unwrap();
        assert_eq!(leader.names(), ["s1", "s3", "s4", "received", "manual"]);
        for _ in 0..2 {
            make_room(&leader, "A", 1000).unwrap();
            assert_eq!(leader.names(), ["s1", "s4", "received", "manual"]);
        }
        let event =
            |name| format!("snapshot-pruned: snapshot {name} was deleted early, because A is 95 % full");
        assert_eq!(*leader.events.lock(), ["s2", "s3"].map(event));
    }
}
