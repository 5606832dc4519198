//! Moves the files of all VMs off a volume. Each file is a move of its own, so only one VM is reserved at a time. The
//! space of all is checked first.

use super::move_disk;
use super::move_disk::MoveDisk;
use super::usage;
use super::vm_disks::Guest;
use crate::node::{names, paths};
use crate::runner;
use crate::runner::Requester;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::runner::tasks;
use crate::snapshots::store::Store;
use crate::volumes::blocks::Shared;
use crate::volumes::room;
use crate::volumes::room::Total;
use crate::volumes::sharing;
use crate::{Backend, LOOK_EVERY, Result, Running, volumes};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{DiskMove, Problem, Role, Task, TaskState, VmDisk};
use csv_cluster::db::{Claim, ClusterDb, Operation};
use csv_file_helper::files::{Estimate, Intent, Subject, User};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;

/// Entries in each list of the result.
const LISTED_MAX: usize = 500;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Evacuate {
    volume: String,
    /// Its name in the mount directory.
    directory: String,
    to: String,
    mibps: u64,
    /// The VMs are visited in the order of their names.
    vm: String,
    /// The files of that VM that have had their turn.
    visited: Vec<String>,
    /// The file whose turn it is, and the ID of its move.
    current: Option<(String, String)>,
    moved: Vec<serde_json::Value>,
    /// The target volume, and the room that it will have left. See [`room`].
    #[serde(default)]
    leaves: Option<(String, u64)>,
}

fn target_volume(node: &dyn Backend, db: &ClusterDb, directory: &str, to: &str) -> Result<String> {
    let any_file = node.config().mount_dir.join(directory).join("file");
    let target = move_disk::target(node, db, &any_file.to_string_lossy(), to)?;
    Ok(paths::locate(node, db, &target.to_string_lossy())?.0)
}

impl Evacuate {
    pub fn new(
        node: &dyn Backend,
        db: &ClusterDb,
        volume: &str,
        DiskMove { to, mibps }: DiskMove,
    ) -> Result<Evacuate> {
        let volume = volumes::named(db, volume)?;
        if target_volume(node, db, volume.directory(), &to)? == volume.name {
            return Err(Problem::invalid(format!("{to} is on the volume that is to be evacuated")));
        }
        let (volume, directory) = (volume.name.clone(), volume.directory().clone());
        Ok(Evacuate { volume, directory, to, mibps: mibps.unwrap_or(0).into(), ..Evacuate::default() })
    }

    fn is_here(&self, task: &Running, db: &ClusterDb, path: &str) -> bool {
        paths::locate(task, db, path).is_ok_and(|(volume, _)| volume == self.volume)
    }

    /// The list of devices has the UEFI variables and the definition last, as it must: a disk's move can pin their paths.
    fn files_here(&self, task: &Running, guest: &Guest<'_>) -> Vec<VmDisk> {
        let devices = guest
            .devices()
            .inspect_err(|problem| task.note([format!("{}: {}", guest.vm.name, problem.detail)]));
        let mut disks = devices.unwrap_or_default().disks;
        disks.retain(|disk| disk.path.as_ref().is_some_and(|path| self.is_here(task, &guest.db, path)));
        disks
    }

    /// Refuses the evacuation unless the target has room for all files that can be moved.
    fn plan(&mut self, task: &Running) -> Result<()> {
        let db = task.node().fresh_db()?;
        let target = target_volume(task, &db, &self.directory, &self.to)?;
        let (can_share, room_bytes) =
            (sharing::is_possible(task, &target), room::available(task, &target, None, 0)?);
        let (mut total, mut seen, mut free) = (Total::default(), Shared::default(), u64::MAX);
        for vm in names::machines(&db) {
            task.show(format!("measuring {}", vm.name), None);
            let guest = Guest::of(task, db.clone(), &vm.name)?;
            for disk in self.files_here(task, &guest) {
                // The file's own move reports why it cannot be moved.
                let estimate = MoveDisk::new(&guest, &disk.name, &self.to, 0).ok().flatten();
                let estimate = estimate.and_then(|mut kind| kind.estimate(task, &guest, room_bytes).ok()?);
                task.check_wanted()?;
                let Some(Estimate { plan, bytes, stopped_bytes, free_bytes }) = estimate else { continue };
                let (volume, path) = paths::locate(task, &db, &plan.source.to_string_lossy())?;
                let (store, before, mut repeated) = (Store { node: task, volume: &volume }, seen.bytes, 0);
                if can_share && stopped_bytes.is_some() && volume == self.volume {
                    let shared =
                        seen.measure(store, &[path])?.iter().map(|blocks| blocks.shared_bytes).sum::<u64>();
                    repeated = shared.saturating_sub(seen.bytes - before);
                }
                total.add(bytes, repeated);
                free = free.min(free_bytes);
            }
        }
        let (what, bytes) = (format!("the evacuation of {}", self.directory), total.bytes());
        let left = room::check(task, &what, (&target, bytes), None)?;
        if bytes > free {
            let detail = format!(
                "{what} needs up to {} MiB, but {} has {} MiB free",
                bytes >> 20,
                self.to,
                free >> 20
            );
            return Err(Problem::new(
                ProblemKind::Conflict,
                detail,
                "Raise its limit, or choose another target.",
            ));
        }
        self.leaves = Some((target, left));
        if seen.bytes > 0 { sharing::record_families(task, &db, &self.volume) } else { Ok(()) }
    }

    fn choose(&mut self, task: &Running) -> Result<Flow> {
        if self.leaves.is_none() {
            self.plan(task)?;
        }
        let (db, first) = (task.node().fresh_db()?, self.vm.clone());
        for vm in names::machines(&db).filter(|vm| vm.name >= first) {
            if vm.name != self.vm {
                (self.vm, self.visited) = (vm.name.clone(), Vec::new());
            }
            let here = self.files_here(task, &Guest::of(task, db.clone(), &vm.name)?);
            if let Some(disk) = here.into_iter().find(|disk| !self.visited.contains(&disk.name)) {
                self.current = Some((disk.name, uuid::Uuid::new_v4().to_string()));
                return Ok(Flow::Next);
            }
        }
        Ok(Flow::Goto("report"))
    }

    /// A file that cannot be moved does not hold up the others.
    fn move_file(&mut self, task: &Running) -> Result<Flow> {
        let Some((disk, id)) = self.current.clone() else { return Ok(Flow::Goto("choose")) };
        let was_begun = tasks::find(task, &*task.node().fresh_db()?, &id).is_ok();
        let begun = if was_begun { Ok(()) } else { self.begin(task, &disk, &id) };
        match begun.and_then(|()| self.follow(task, &id)) {
            Ok(()) => {}
            Err(problem)
                if task.check_wanted().is_err()
                    || problem.kind.is_outage() && task.node().fresh_db().is_err() =>
            {
                return Err(problem);
            }
            // The move was undone when its driver was lost.
            Err(_) if was_begun => return Ok(Flow::Goto("choose")),
            Err(problem) => {
                task.note([format!("{}, {disk}: {}. {}", self.vm, problem.detail, problem.next)]);
                task.offer(&problem.remedies);
            }
        }
        self.visited.push(disk);
        Ok(Flow::Goto("choose"))
    }

    fn begin(&self, task: &Running, disk: &str, id: &str) -> Result<()> {
        let guest = Guest::fresh(task, &self.vm)?;
        let kind = MoveDisk::new(&guest, disk, &self.to, self.mibps)?
            .ok_or_else(|| Problem::conflict("it is there already"))?
            .within(task);
        let by = Requester {
            has_effects: true,
            user: tasks::get(task, task.id())?.user,
            needs: Role::Administer,
            expect: Default::default(),
        };
        let record = Operation { id: id.to_owned(), ..runner::new_record(task, &by, &kind)? };
        runner::begin_record::<MoveDisk>(task.plain(), &by, &record).map(drop)
    }

    fn follow(&mut self, task: &Running, id: &str) -> Result<()> {
        loop {
            let Task { state, progress, percent, problem, result, .. } = tasks::get(task, id)?;
            if state != TaskState::Running {
                self.moved.extend(result.filter(|_| self.moved.len() < LISTED_MAX));
                return problem.map_or(Ok(()), Err);
            }
            task.show(progress, percent);
            task.check_wanted()?;
            std::thread::sleep(LOOK_EVERY / 4);
        }
    }

    /// What is configured to use the volume, and what a guest with pending changes has open there.
    fn remaining(&self, task: &Running) -> Result<Vec<String>> {
        let usage = usage::users_of(
            task,
            Subject::Paths(vec![paths::absolute(task, &self.volume, "")]),
            Intent::Move,
            &[],
        )?;
        let mut remaining = BTreeSet::from_iter(usage.unknown);
        for (file, user) in
            usage.users.iter().flat_map(|(file, users)| users.iter().map(move |user| (file, user)))
        {
            let (User::Vm(name) | User::Resource(name) | User::Proxmox(name) | User::Backing(name)) = user
            else {
                task.note([format!("{} is still used by {user}", file.display())]);
                continue;
            };
            remaining.insert(format!("{} ({name})", file.display()));
        }
        let db = task.node().fresh_db()?;
        for vm in names::machines(&db) {
            let open = Guest::of(task, db.clone(), &vm.name)?
                .running_disks()
                .unwrap_or_default()
                .into_iter()
                .filter_map(|disk| disk.path);
            remaining.extend(
                open.filter(|path| self.is_here(task, &db, path)).map(|path| format!("{path} ({})", vm.name)),
            );
        }
        Ok(remaining.into_iter().take(LISTED_MAX).collect())
    }

    fn report(&mut self, task: &Running) -> Result<Flow> {
        let remaining = self.remaining(task)?;
        let stays = crate::volumes::volume_contents::Contents::read(task, &*task.db()?, &self.volume)
            .map_or_else(|problem| vec![problem.detail], |found| found.summary);
        task.note(stays.iter().map(|what| format!("{} still has {what}", self.directory)));
        task.set_result(json!({ "moved": self.moved, "remaining": remaining, "left_behind": stays }));
        if remaining.is_empty() {
            return Ok(Flow::Done);
        }
        let detail = format!(
            "these files on the volume are still in use: {}",
            names::told(remaining.iter().map(String::as_str))
        );
        let next =
            "Resolve the reasons above, or give those VMs and resources other files, and repeat the command.";
        Ok(Flow::Fail(Problem::new(ProblemKind::Conflict, detail, next)))
    }
}

impl Kind for Evacuate {
    const NAME: &'static str = "evacuate";
    const STEPS: &'static [Step<Self>] = &[
        Step::repeatable("choose", Self::choose).cancellable(),
        Step::repeatable("move", Self::move_file).cancellable(),
        Step::repeatable("report", Self::report),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Evacuate {} to {}", self.directory, self.to)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::on_volume("evacuation", &self.volume)]
    }

    /// Cancels the current move. The files that were moved stay where they are.
    fn undo(&mut self, task: &Running) -> Result<Flow> {
        if let Some((_, id)) = self.current.clone().filter(|(disk, _)| !self.visited.contains(disk)) {
            let _too_late = tasks::cancel(&**task.plain(), &id, Role::Administer);
            let _cancelled = self.follow(task, &id);
        }
        task.set_result(
            json!({ "moved": self.moved, "remaining": self.remaining(task).unwrap_or_default() }),
        );
        Ok(Flow::Next)
    }
}
