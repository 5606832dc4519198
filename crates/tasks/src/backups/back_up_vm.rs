//! Copies a snapshot of a VM to a directory. The snapshot stays until the next backup, which reads only what differs from it.

use super::backup_retention::Pruner;
use super::{at_length, briefly};
use crate::backups;
use crate::config::backup_state;
use crate::config::backup_state::SNAPSHOT_MARK;
use crate::config::edits::named_vm;
use crate::config::schedule::{Backups, IN_USE, Plan, PlanRef};
use crate::node::paths;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots;
use crate::snapshots::retention;
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part, Wanted};
use crate::snapshots::stamp;
use crate::snapshots::store::{Filter, Store};
use crate::vms::vm_snapshots;
use crate::{Backend, Result, Running};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{NewBackup, Problem, VmBackup};
use csv_cluster::db::{Access, Claim, ClusterDb, Command};
use csv_file_helper::backup::{BackupJob, Changes, Listed, Manifest, SavedFile, Shelf};
use csv_types::snapshot::{DIRECTORY, Label, Owner};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const FULL_EVERY: u32 = 30;
/// A restore opens every file of a chain.
const CHAIN_MAX: u32 = 100;
/// A directory that hangs must not hold up a cancellation.
const CLEAN_UP_LIMIT_S: u32 = 5;

#[derive(Debug, Serialize, Deserialize)]
pub struct BackUpVm {
    vm: String,
    id: Uuid,
    order: NewBackup,
    /// The rate at which the new backup and its chain are verified, if they are.
    verify_mibps: Option<u32>,
    place: Option<Place>,
    /// Those that hold the snapshot.
    volumes: Vec<String>,
    /// Absent from a stored record of feature level 10, whose backup then prunes nothing.
    #[serde(default)]
    owner: Option<Owner>,
    #[serde(default)]
    plan: Option<PlanRef>,
    /// See [`backup_state::BackupState::unfrozen`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unfrozen: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Place {
    /// The ID of the directory.
    target: Uuid,
    shelf: Shelf,
    name: String,
    snapshot: String,
}

pub fn check_full_every(count: Option<u32>) -> Result<()> {
    let is_valid = count.is_none_or(|count| (1..=CHAIN_MAX).contains(&count));
    is_valid.then_some(()).ok_or_else(|| Problem::invalid(format!("a chain has 1 to {CHAIN_MAX} backups")))
}

/// Lets one backup of a VM to a directory run at a time.
pub(crate) fn claim(vm: Uuid, directory: &str) -> Claim {
    Claim::activity(&format!("the backup of VM {vm} to {directory}"))
}

impl BackUpVm {
    pub(crate) fn scheduled(db: &ClusterDb, plan: &Plan, now_unix_ms: u64) -> Result<BackUpVm> {
        let (spec, own) = (&plan.definition.spec, plan.backups.clone().unwrap_or_default());
        let order = NewBackup {
            directory: own.directory,
            full_every: spec.full_every,
            retention: Some(spec.backup_retention()),
            ..NewBackup::default()
        };
        let vm = db.vm_by_id(own.vm).ok_or_else(|| Problem::not_found("its VM was removed"))?;
        let verify_mibps = plan.due_verification(own.state.verified_unix_ms, now_unix_ms);
        Ok(BackUpVm {
            verify_mibps,
            plan: Some(plan.reference()),
            ..BackUpVm::new(db, &vm.name, order, plan.owner.clone())?
        })
    }

    pub fn new(db: &ClusterDb, vm: &str, mut order: NewBackup, owner: Owner) -> Result<BackUpVm> {
        let vm = named_vm(db, vm)?;
        order.directory = backups::directory(&order.directory)?;
        check_full_every(order.full_every)?;
        order
            .retention
            .iter()
            .try_for_each(|rules| retention::time_zone(rules.time_zone.as_deref()).map(drop))?;
        Ok(BackUpVm {
            vm: vm.name.clone(),
            id: db.vm_id(vm),
            order,
            verify_mibps: None,
            place: None,
            unfrozen: None,
            volumes: Vec::new(),
            owner: Some(owner),
            plan: None,
        })
    }

    fn place(&self) -> Result<&Place> {
        self.place.as_ref().ok_or_else(crate::runner::steps::interruption)
    }

    /// The snapshots that were taken for backups of the VM to this directory.
    fn snapshots(&self, task: &Running, prefix: &str) -> Result<Inventory> {
        let filter = Filter { prefix, ..Filter::default() };
        let mut inventory =
            Inventory::query(task, &*task.node().fresh_db()?, |_| true, filter, &self.volumes);
        let mark = format!("{SNAPSHOT_MARK}{}", self.place()?.target);
        inventory.parts.retain(|part| {
            let label = part.label();
            !label.is_received
                && label.schedule.as_ref() == Some(&mark)
                && label.vm.as_ref().is_some_and(|vm| vm.id == Some(self.id))
        });
        Ok(inventory)
    }

    fn listed(&self, task: &Running) -> Result<Vec<Listed>> {
        briefly(task, BackupJob::List { directory: self.order.directory.clone().into(), vm: Some(self.id) })
    }

    fn prune(&self, task: &Running) {
        let Some((rules, owner)) = self.order.retention.clone().zip(self.owner.clone()) else { return };
        let pruned = self
            .listed(task)
            .and_then(|shelf| backups::prune(task, &self.order.directory, shelf, &Pruner { owner, rules }));
        task.note(pruned.err().map(|problem| format!("the backups were not pruned: {}", problem.detail)));
    }

    /// The commands that change the record of the VM's backups in the directory, and that of the schedule.
    fn recording(
        &self,
        task: &Running,
        change: impl Fn(&mut backup_state::BackupState),
    ) -> Result<Vec<Command>> {
        let shared = backup_state::recording(task, self.id, &self.order.directory, &change)?;
        let own = self.plan.as_ref().and_then(|plan| {
            let plan = plan.find(&*task.db().ok()?)?;
            let mut own: Backups =
                plan.backups.clone().filter(|own| own.directory == self.order.directory)?;
            own.state.edit(&change);
            own.failures = if own.state.error.is_some() { own.failures + 1 } else { 0 };
            plan.recording(task, &plan.keys.backups, &own)
        });
        Ok(shared.into_iter().chain(own).collect())
    }

    fn open(&mut self, task: &Running) -> Result<Flow> {
        let (directory, db, now_unix_ms) =
            (&self.order.directory, task.node().fresh_db()?, task.view()?.now_unix_ms);
        // Another node may have been faster.
        if self
            .plan
            .as_ref()
            .is_some_and(|plan| !plan.find(&db).is_some_and(|plan| plan.needs_backup(now_unix_ms)))
        {
            return Ok(Flow::Done);
        }
        db.vm_by_id(self.id)
            .map(|vm| crate::config::custody::check_backup(&db, &task.view()?, vm))
            .transpose()?;
        let own = db
            .vm_by_id(self.id)
            .map(|vm| vm_snapshots::paths(task, &db, vm))
            .transpose()?
            .unwrap_or_default();
        // An undo must find the snapshot even if its step was never recorded.
        self.volumes = paths::by_volume(task, &db, &own)?.into_keys().collect();
        let sources = self.volumes.iter().map(|volume| paths::absolute(task, volume, "")).collect();
        let may_create =
            self.order.initialize == Some(true) || !backup_state::targets(&db).contains(directory);
        let job = BackupJob::Open {
            directory: directory.into(),
            may_create,
            vm: (self.id, self.vm.clone()),
            sources,
        };
        let (target, shelf) = briefly(task, job)?;
        backup_state::remember_target(task, directory)?;
        // The directory may have been emptied or replaced.
        self.order
            .initialize
            .filter(|is_on| *is_on)
            .map(|_| backups::record_missing(task, directory))
            .transpose()?;
        task.node().store(&IN_USE, &true)?;
        // A lower retention must relieve a full directory.
        self.prune(task);
        let name = format!("{}-{}", stamp(task.view()?.now_unix_ms), &task.id()[..4]);
        self.place = Some(Place {
            target,
            shelf,
            snapshot: format!("{}backup-{name}", snapshots::prefix(&self.vm)),
            name,
        });
        Ok(Flow::Next)
    }

    fn take_snapshot(&mut self, task: &Running) -> Result<Flow> {
        let (place, db) = (self.place()?, task.node().fresh_db()?);
        let vm = db.vm_by_id(self.id).ok_or_else(|| Problem::conflict(format!("{} was removed", self.vm)))?;
        let label = Label {
            name: place.snapshot.clone(),
            schedule: Some(format!("{SNAPSHOT_MARK}{}", place.target)),
            owner: self.owner.clone(),
            ..Label::default()
        };
        // The backup frees the previous base, and a full volume can give up the new one.
        let (parts, note) = vm_snapshots::take(
            task,
            &vm.name,
            Wanted { label, is_successor: true },
            self.order.freeze != Some(false),
            &task.report(),
        )?;
        self.unfrozen.clone_from(&note);
        task.note(note);
        self.volumes = parts.into_iter().map(|part| part.volume).collect();
        Ok(Flow::Next)
    }

    /// The newest backup and the parts of its snapshot, if this one can build on them.
    fn base<'a>(&self, task: &Running, shelf: &'a [Listed]) -> Result<Option<(&'a Manifest, Vec<Part>)>> {
        let order = &self.order;
        let Some((last, manifest)) = shelf.last().and_then(|last| Some((last, last.manifest.as_ref()?)))
        else {
            return Ok(None);
        };
        if [order.full, order.standalone].contains(&Some(true))
            || backups::chain(shelf, &last.name).len() >= order.full_every.unwrap_or(FULL_EVERY) as usize
        {
            return Ok(None);
        }
        let mut parts = self.snapshots(task, &manifest.snapshot.name)?.parts;
        let read = parts.iter().map(|part| sets::reading(&part.volume, &part.label().name));
        let is_claimed = task
            .claim(read.chain(backups::claims(&last.shelf, &backups::chain(shelf, &last.name), Access::Read)))
            .is_ok();
        parts.retain(|part| is_claimed && part.key() == manifest.snapshot && part.check_whole(task).is_ok());
        let obstacle = last
            .damage
            .as_ref()
            .map(|_| "is damaged")
            .or(parts.is_empty().then_some("has no snapshot in this cluster"));
        task.note(obstacle.map(|why| format!("this is a full backup, because the previous one {why}")));
        Ok(obstacle.is_none().then_some((manifest, parts)))
    }

    fn copy(&mut self, task: &Running) -> Result<Flow> {
        let (Place { shelf, name, snapshot, .. }, db) = (self.place()?, task.node().fresh_db()?);
        let volumes = self.volumes.iter().filter_map(|volume| Some(db.volumes.get(volume)?.id.0));
        volumes.chain([self.id]).for_each(|id| task.node().mark(id, csv_api_client::model::MarkKind::Backup));
        let inventory = self.snapshots(task, snapshot)?;
        let parts = inventory.check_listed(&self.volumes).and_then(|()| inventory.find(snapshot))?;
        let (label, listed) = (parts[0].label(), self.listed(task)?);
        let (described, base) = (label.vm.clone().unwrap_or_default(), self.base(task, &listed)?);
        let earlier = || listed.iter().filter_map(|listed| listed.manifest.as_ref());
        if earlier().any(|other| other.vm.site_failovers > described.site_failovers) {
            let detail = format!(
                "{} has failed over to another site, which has backed it up there; its disks here are stale",
                self.vm
            );
            return Err(Problem::new(
                ProblemKind::Conflict,
                detail,
                "Fail back first, or use another directory.",
            ));
        }
        at_length::<()>(task, "cleaning up", BackupJob::Begin { shelf: shelf.clone(), name: name.clone() })?;
        let (mut files, mut is_incremental) = (Vec::new(), false);
        for original in described.captured() {
            let (volume, path) = paths::locate(task, &db, original)?;
            let file = SavedFile {
                original: original.clone(),
                volume,
                path,
                file: format!("{name}.{}", files.len()),
                ..SavedFile::default()
            };
            let source =
                paths::absolute(task, &file.volume, &format!("{DIRECTORY}/{snapshot}/{}", file.path));
            let parent = base
                .as_ref()
                .map(|(manifest, old)| changes(task, &file, label, (manifest, old)))
                .transpose()?
                .flatten();
            is_incremental |= parent.is_some();
            files.push(at_length(
                task,
                &format!("copying {original}"),
                BackupJob::Save { shelf: shelf.clone(), source, file, parent },
            )?);
        }
        // The files were addressed by name, so the snapshots must still be the same ones.
        for part in parts.iter().chain(base.iter().flat_map(|(_, old)| old)) {
            Store { node: task, volume: &part.volume }.files(&part.key())?;
        }
        let sequence = earlier().map(|other| other.sequence).max().unwrap_or(0).saturating_add(1);
        let (base, created_unix_ms) = (
            base.filter(|_| is_incremental).map(|(manifest, _)| manifest.name.clone()),
            label.created_unix_ms,
        );
        let manifest = Manifest {
            name: name.clone(),
            sequence,
            created_unix_ms,
            base,
            snapshot: label.key(),
            vm: described,
            files,
            owner: self.owner.clone(),
        };
        self.commit(task, manifest)
    }

    fn commit(&self, task: &Running, manifest: Manifest) -> Result<Flow> {
        let (Place { shelf, name, .. }, created_unix_ms) = (self.place()?, manifest.created_unix_ms);
        task.confirm_driver()?;
        at_length::<()>(
            task,
            "committing",
            BackupJob::Commit { shelf: shelf.clone(), manifest: manifest.clone() },
        )?;
        task.set_result(backups::view(&Listed {
            shelf: shelf.clone(),
            name: name.clone(),
            manifest: Some(manifest),
            damage: None,
            is_held: false,
        }));
        self.record_success(task, created_unix_ms).map(|()| Flow::Next)
    }

    fn record_success(&self, task: &Running, created_unix_ms: u64) -> Result<()> {
        let succeed = |state: &mut backup_state::BackupState| {
            (state.last_unix_ms, state.error, state.failed_unix_ms) = (Some(created_unix_ms), None, None);
            state.unfrozen.clone_from(&self.unfrozen);
            state.damage.take_if(|damage| damage == super::DISAPPEARED);
        };
        self.recording(task, succeed).map(|commands| task.commit_with(commands))
    }

    /// The backup is complete, so a failure here is only noted. The next backup repeats this work.
    fn release(&mut self, task: &Running) -> Result<Flow> {
        let own = self.place()?.snapshot.clone();
        let mut earlier = self.snapshots(task, "")?.parts;
        earlier.retain(|part| {
            !part.snapshot.is_held && (part.label().name != own || self.order.standalone == Some(true))
        });
        task.note(
            sets::delete(task, &earlier)
                .err()
                .map(|problem| format!("the snapshot of an earlier backup remains: {}", problem.detail)),
        );
        self.prune(task);
        task.commit_with(backup_state::forgetting(&*task.node().fresh_db()?));
        Ok(if self.verify_mibps.is_some() { Flow::Next } else { Flow::Done })
    }

    fn verify(&mut self, task: &Running) -> Result<Flow> {
        let name = &self.place()?.name;
        let verified = self.listed(task).and_then(|shelf| {
            let own = shelf
                .iter()
                .find(|listed| listed.name == *name)
                .ok_or_else(|| Problem::conflict("it is not in the directory of this node"))?;
            backups::verify(task, &self.order.directory, own, backups::chain(&shelf, name), self.verify_mibps)
        });
        task.note(
            verified.as_ref().err().map(|problem| format!("the backup was not verified: {}", problem.detail)),
        );
        if let (Ok(_), now_unix_ms) = (&verified, task.view()?.now_unix_ms) {
            task.commit_with(self.recording(task, |state| state.verified_unix_ms = Some(now_unix_ms))?);
        }
        let damage = verified
            .into_iter()
            .flatten()
            .find_map(|listed| Some(format!("backup {} is damaged: {}", listed.name, listed.damage?)));
        Ok(damage.map_or(Flow::Done, |why| {
            Flow::Fail(Problem::new(
                ProblemKind::Conflict,
                why,
                "Check that storage. The next backup is a full one.",
            ))
        }))
    }
}

/// The file of the base that `file` can build on, and what has changed since. A file that has moved or shrunk has none.
fn changes(
    task: &Running,
    file: &SavedFile,
    new: &Label,
    (base, old): (&Manifest, &[Part]),
) -> Result<Option<(String, Changes)>> {
    let (store, mut changes) = (Store { node: task, volume: &file.volume }, Changes::default());
    let size = store.files(&new.key())?.remove(&file.path);
    let fits = |saved: &&SavedFile| {
        (&saved.volume, &saved.path) == (&file.volume, &file.path)
            && saved.file.ends_with(".qcow2")
            && Some(saved.size_bytes) <= size
    };
    let Some(parent) =
        base.files.iter().find(fits).filter(|_| old.iter().any(|part| part.volume == file.volume))
    else {
        return Ok(None);
    };
    let [old, new] = [&base.snapshot.name, &new.name].map(|name| format!("{DIRECTORY}/{name}/{}", file.path));
    store.compare(Some(&old), &new, |change| {
        changes.add(change.offset..change.offset + change.len, change.is_hole);
        true
    })?;
    Ok(Some((parent.file.clone(), changes)))
}

impl Kind for BackUpVm {
    const NAME: &'static str = "back-up-vm";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("open", Self::open),
        Step::undoable("snapshot", Self::take_snapshot),
        Step::undoable("copy", Self::copy),
        // These can be cancelled, since the directory may hang. The backup stays then.
        Step::repeatable("release", Self::release).cancellable(),
        Step::repeatable("verify", Self::verify).cancellable(),
    ];

    fn is_routine(&self) -> bool {
        self.plan.is_some()
    }

    fn title(&self) -> String {
        format!("Back up {} to {}", self.vm, self.order.directory)
    }

    fn claims(&self) -> Vec<Claim> {
        let read = self
            .place
            .iter()
            .flat_map(|place| self.volumes.iter().map(|volume| sets::reading(volume, &place.snapshot)));
        read.chain([claim(self.id, &self.order.directory)]).collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        if let Some(VmBackup { created_unix_ms, .. }) = task.result() {
            task.note(
                ["the backup is complete, but its pruning or verification was not finished".to_owned()],
            );
            return self.record_success(task, created_unix_ms).map(|()| Flow::Done);
        }
        if let Some(Place { shelf, name, snapshot, .. }) = &self.place {
            let inventory = self.snapshots(task, snapshot)?;
            inventory
                .check_online_listed(&*task.node().fresh_db()?, |volume| self.volumes.contains(volume))?;
            if !inventory.parts.iter().any(|part| part.snapshot.is_held) {
                sets::delete(task, &inventory.parts)?;
            }
            let deleted = backups::within::<()>(
                task,
                BackupJob::Delete { shelf: shelf.clone(), names: vec![name.clone()] },
                CLEAN_UP_LIMIT_S,
            );
            task.note(deleted.err().map(|problem| {
                format!("the next backup removes what this one has left: {}", problem.detail)
            }));
        }
        let (error, now_unix_ms) = (task.cause().map(|cause| cause.detail), task.view()?.now_unix_ms);
        task.commit_with(self.recording(task, |state| {
            (state.error, state.failed_unix_ms) = (error.clone(), Some(now_unix_ms))
        })?);
        Ok(Flow::Next)
    }
}
