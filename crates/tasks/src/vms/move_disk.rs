//! Moves one file of a VM to another volume or directory (decision 065).
//!
//! The commit point is on the source volume. However the copy ends, `resolve` reads the outcome from there, updates the
//! configuration and removes the other file. Resolving a move that is still running only makes it fail.

use super::usage;
use super::vm_disks::Guest;
use crate::config::edits::is_active;
use crate::config::schedule;
use crate::node::worker::{COPY_LIMIT_S, follow_helper};
use crate::node::{names, paths};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots::store::Store;
use crate::volumes::blocks::Shared;
use crate::volumes::room;
use crate::volumes::room::Need;
use crate::volumes::sharing;
use crate::{Backend, LOOK_EVERY, Result, Running};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{DiskKind, Problem, VmDisk};
use csv_cluster::db::{Access, Claim, ClusterDb, Volume};
use csv_file_helper::files::{DiskStep, Estimate, Intent};
use csv_vm::disk_move::{self, DEFINITION, NVRAM, Outcome, Plan, Progress, reached};
use csv_vm::qemu;
use csv_vm::verb::Verb;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::path::{Path, PathBuf};

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MoveDisk {
    vm: String,
    disk: String,
    /// As the user has typed it.
    to: String,
    target: PathBuf,
    /// 0 is no limit.
    mibps: u64,
    is_live: bool,
    plan: Option<Plan>,
    files: Vec<Claim>,
    /// Always false. Release f544aae6 needs the field to adopt the move.
    #[serde(default)]
    is_announced: bool,
    /// The longer of the guest's two pauses.
    pause_ms: Option<f64>,
    /// See [`room`].
    #[serde(default)]
    needs: Vec<Need>,
    /// The task that this move is a part of. It has recorded the families of its files.
    #[serde(default)]
    evacuation: Option<String>,
    #[serde(default)]
    sharing: Sharing,
}

/// What the file shares blocks with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Sharing {
    /// Also if the target cannot share blocks.
    #[default]
    Nothing,
    Snapshots,
    Family,
    /// Its relatives may have moved before it.
    Formerly,
}

/// Where a file goes for the destination `to`: a volume, a subvolume or a directory.
pub fn target(node: &dyn Backend, db: &ClusterDb, file: &str, to: &str) -> Result<PathBuf> {
    let (mount_dir, file) = (&node.config().mount_dir, Path::new(file));
    let not_shared =
        || Problem::invalid(format!("{} is on no cluster volume; stop the VM and copy it", file.display()));
    let below: PathBuf = file.strip_prefix(mount_dir).map_err(|_| not_shared())?.iter().skip(1).collect();
    let target = if to.starts_with('/') {
        Path::new(to).join(below.file_name().ok_or_else(not_shared)?)
    } else {
        let unknown = || Problem::not_found(format!("there is no volume {to:?}; see `csvctl volume list`"));
        let (volume, subvolume) = db.find_directory(to).ok_or_else(unknown)?;
        mount_dir.join(subvolume.unwrap_or(volume.directory())).join(below)
    };
    paths::locate_new(node, db, &target.to_string_lossy()).map(|_| target)
}

impl MoveDisk {
    /// `None` if the file is there already.
    pub fn new(guest: &Guest<'_>, disk: &str, to: &str, mibps: u64) -> Result<Option<MoveDisk>> {
        let disk = guest.disk(disk)?;
        let path =
            disk.path.ok_or_else(|| Problem::conflict(format!("{} is an empty CD drive", disk.name)))?;
        let (vm, target) = (guest.vm.name.clone(), target(guest.node, &guest.db, &path, to)?);
        Ok((target != Path::new(&path)).then(|| MoveDisk {
            vm,
            disk: disk.name,
            to: to.to_owned(),
            target,
            mibps,
            ..MoveDisk::default()
        }))
    }

    #[must_use]
    pub(crate) fn within(self, evacuation: &Running) -> MoveDisk {
        MoveDisk { evacuation: Some(evacuation.id().to_owned()), ..self }
    }

    pub(crate) fn interrupted(node: &dyn Backend, db: &ClusterDb, vm: String, plan: Plan) -> MoveDisk {
        let (disk, to, target) = (plan.disk.clone(), plan.target.display().to_string(), plan.target.clone());
        let files = claims_of(node, db, &plan);
        MoveDisk { vm, disk, to, target, plan: Some(plan), files, ..MoveDisk::default() }
    }

    /// The destination of each disk of the VM that is being moved.
    pub fn targets(node: &dyn Backend, db: &ClusterDb, vm: &str) -> Vec<(String, PathBuf)> {
        let running = node.operations(db).running.into_values();
        let states = running.filter(|of| of.kind == Self::NAME).map(|of| of.stage.state);
        let moves = states.filter_map(|state| serde_json::from_str::<MoveDisk>(&state).ok());
        moves.filter(|found| found.vm == vm).map(|found| (found.disk, found.target)).collect()
    }

    /// Checks what the VM and its file allow. `None` for UEFI variables that do not exist yet.
    pub(crate) fn estimate(
        &mut self,
        task: &Running,
        guest: &Guest<'_>,
        room_bytes: u64,
    ) -> Result<Option<Estimate>> {
        let (disk, id) = (guest.disk(&self.disk)?, task.id().replace('-', ""));
        self.is_live = guest.is_running()?;
        check_movable(guest, &disk, self.is_live)?;
        guest.on_volumes(DiskStep::Plan {
            id,
            disk,
            target: self.target.clone(),
            is_live: self.is_live,
            room_bytes,
        })
    }

    fn check_room(&self, task: &Running, estimate: &Estimate, volume: &str) -> Result<()> {
        let Estimate { bytes, stopped_bytes, free_bytes, .. } = *estimate;
        let room = room::available(task, volume, self.evacuation.as_deref(), bytes)?.min(free_bytes);
        if bytes <= room {
            return Ok(());
        }
        let fits_if_stopped = stopped_bytes.is_some_and(|bytes| bytes <= room);
        Err(Problem::conflict(format!(
            "its copy takes up to {} MiB, but {} has {} MiB free for it{}",
            bytes >> 20,
            self.to,
            room >> 20,
            if fits_if_stopped { "; it fits if you stop the VM first" } else { "" }
        )))
    }

    fn find_sharing(&self, task: &Running, db: &ClusterDb, source: &Path) -> Result<Sharing> {
        let (volume, path) = paths::locate(task, db, &source.to_string_lossy())?;
        let blocks = Shared::default().measure(Store { node: task, volume: &volume }, &[path])?;
        let is_shared = blocks.iter().any(|blocks| blocks.shared_bytes > 0);
        if is_shared && self.evacuation.is_none() && !sharing::has_family(task, source)? {
            sharing::record_families(task, db, &volume)?;
        }
        Ok(match (sharing::has_family(task, source)?, is_shared) {
            (true, true) => Sharing::Family,
            (true, false) => Sharing::Formerly,
            (false, true) => Sharing::Snapshots,
            (false, false) => Sharing::Nothing,
        })
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let guest = Guest::fresh(task, &self.vm)?;
        let (volume, path) = paths::locate(task, &guest.db, &self.target.to_string_lossy())?;
        let room_bytes = room::available(task, &volume, self.evacuation.as_deref(), 0)?;
        let Some(estimate) = self.estimate(task, &guest, room_bytes)? else {
            guest
                .store(&qemu::moved(&guest.vm.properties, NVRAM, &self.target).map_err(Problem::conflict)?)?;
            return Ok(self.succeed(task));
        };
        self.check_room(task, &estimate, &volume)?;
        let Estimate { plan, bytes, .. } = estimate;
        usage::others_of(task, &self.vm, vec![plan.source.clone(), plan.target.clone()], Intent::Move, &[])?
            .without(|user| matches!(user, csv_file_helper::files::User::Schedule(_)))
            .check()?;
        schedule::following(task, &guest.db, &plan.source, &plan.target)?;
        if sharing::is_possible(task, &volume) {
            self.sharing = self.find_sharing(task, &guest.db, &plan.source)?;
        }
        self.needs = vec![Need { volume, path, bytes }];
        (self.files, self.plan) = (claims_of(task, &guest.db, &plan), Some(plan));
        Ok(Flow::Next)
    }

    /// Copies the file and commits the move.
    fn copy(&mut self, task: &Running) -> Result<Flow> {
        let (Some(plan), config) = (&self.plan, task.config()) else { return Ok(Flow::Goto("plan")) };
        reached(&config.run_dir, "recorded");
        let guest = Guest::fresh(task, &self.vm)?;
        room::check_all(task, "its copy", &self.needs, self.evacuation.as_deref())?;
        let is_clone = self.sharing == Sharing::Family;
        guest.on_volumes::<()>(DiskStep::Prepare { plan: plan.clone(), is_live: self.is_live, is_clone })?;
        reached(&config.run_dir, "prepared");
        let show = |_: &str, percent| task.show(format!("copying {} of {}", self.disk, self.vm), percent);
        if self.is_live {
            self.pause_ms = mirror(&guest, plan, self.mibps, |percent| {
                show("", Some(percent));
                task.check_wanted()
            })?;
            return self.share(task, &guest);
        }
        // Only a start that is ordered from now on is certain to find the ticket.
        if guest.again()?.is_running()? {
            return Err(Problem::conflict("the VM was started"));
        }
        let copy = guest.operation(DiskStep::Copy { plan: plan.clone(), mibps: self.mibps });
        follow_helper(task, "", copy, COPY_LIMIT_S, &show).and_then(|()| self.share(task, &guest))
    }

    /// The move is committed, so it succeeds even if this is cancelled or interrupted.
    fn share(&self, task: &Running, guest: &Guest<'_>) -> Result<Flow> {
        let earlier = Some(guest.db.vm_id(&guest.vm)).filter(|_| self.sharing != Sharing::Formerly);
        for Need { volume, path, .. } in self.needs.iter().filter(|_| self.sharing != Sharing::Nothing) {
            sharing::Copy { volume, path, earlier, is_restored: false }
                .share(task, &format!("{} of {}", self.disk, self.vm))?;
        }
        Ok(Flow::Next)
    }

    fn succeed(&self, task: &Running) -> Flow {
        task.set_result(
            json!({ "vm": self.vm, "disk": self.disk, "path": self.target, "pause_ms": self.pause_ms }),
        );
        Flow::Done
    }

    /// Ends the move, whatever state it is in.
    fn resolve(&mut self, task: &Running) -> Result<Flow> {
        let (Some(plan), vm, disk) = (&self.plan, &self.vm, &self.disk) else { return Ok(Flow::Next) };
        task.show("cleaning up".to_owned(), None);
        let outcome = self.settle(task, plan)?;
        if outcome == Outcome::Committed {
            // A schedule may have been edited since the plan.
            match schedule::following(task, &*task.node().fresh_db()?, &plan.source, &plan.target) {
                Ok(edits) => {
                    let (commands, notes): (Vec<_>, Vec<_>) = edits.into_iter().unzip();
                    task.commit_with(commands);
                    task.note(notes);
                }
                Err(problem) => task.note([format!("warning: {}", problem.detail)]),
            }
            task.event("resource-note", format!("{disk} of {vm} was moved to {}", plan.target.display()));
            return Ok(self.succeed(task));
        }
        if outcome == Outcome::Revoked {
            task.event("resource-note", format!("the move of {disk} of {vm} was undone"));
            let cause = task.cause().unwrap_or_else(crate::runner::steps::interruption);
            let detail = format!("{disk} of {vm} was not moved: {}", cause.detail);
            return Ok(Flow::Fail(Problem::new(
                cause.kind,
                detail,
                "The VM keeps its file, and the copy was removed.",
            )));
        }
        let detail = format!(
            "the move of {disk} of {vm} was disturbed from outside, so no image was deleted; check whether the VM uses {} or {}, and \
             delete the other",
            plan.configured.display(),
            plan.target.display()
        );
        task.event("resource-warning", detail.clone());
        Ok(Flow::Fail(Problem::conflict(detail)))
    }

    fn settle(&self, task: &Running, plan: &Plan) -> Result<Outcome> {
        let (db, run_dir) = (task.node().fresh_db()?, &task.config().run_dir);
        let has_volumes = [&plan.source, &plan.target]
            .iter()
            .all(|path| paths::locate(task, &db, &path.to_string_lossy()).is_ok());
        if !has_volumes || names::machine(&db, &self.vm).is_err() {
            return Ok(Outcome::Unknown);
        }
        let guest = Guest::of(task, db, &self.vm)?;
        if is_active(&guest.db, &guest.vm) {
            guest.control(Verb::MoveDisk, disk_move::Step::Stop { id: Some(plan.id.clone()) })?;
        }
        let outcome = guest.on_volumes(DiskStep::Decide(plan.clone()))?;
        if outcome == Outcome::Committed {
            configure(&guest.again()?, plan)?;
            reached(run_dir, "configured");
        }
        guest.again()?.on_volumes::<()>(DiskStep::Finish(plan.clone(), outcome))?;
        reached(run_dir, "cleaned");
        Ok(outcome)
    }
}

impl Kind for MoveDisk {
    const NAME: &'static str = "move-disk";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("plan", Self::plan),
        Step::undoable("copy", Self::copy),
        Step::required("resolve", Self::resolve),
    ];

    fn title(&self) -> String {
        format!("Move {} of {} to {}", self.disk, self.vm, self.to)
    }

    fn claims(&self) -> Vec<Claim> {
        [Claim::Vm(self.vm.clone())].into_iter().chain(self.files.clone()).collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        self.resolve(task)
    }
}

fn claims_of(node: &dyn Backend, db: &ClusterDb, plan: &Plan) -> Vec<Claim> {
    let claim = |(file, access): (&PathBuf, Access)| {
        paths::locate(node, db, &file.to_string_lossy())
            .ok()
            .map(|(volume, path)| Claim::path(&volume, &path, access))
    };
    [(&plan.source, Access::Remove), (&plan.target, Access::Replace)].into_iter().filter_map(claim).collect()
}

fn check_movable(guest: &Guest<'_>, disk: &VmDisk, is_live: bool) -> Result<()> {
    let (why, next) = match disk.kind {
        _ if disk.readonly => {
            ("it is read-only, so other VMs may share it", "Copy the image, and give the VM the copy.")
        }
        DiskKind::Nvram if is_live && !guest.is_built_in() => (
            "libvirt cannot move the UEFI variables of a running guest",
            "Stop the VM, and repeat the command.",
        ),
        DiskKind::Tpm if is_live => {
            ("the TPM state of a running guest is in use", "Stop the VM, and repeat the command.")
        }
        DiskKind::Disk | DiskKind::Cdrom | DiskKind::Nvram | DiskKind::Definition | DiskKind::Tpm => {
            return Ok(());
        }
    };
    Err(Problem::new(
        ProblemKind::Conflict,
        format!("cannot move {} of {}: {why}", disk.name, guest.vm.name),
        next,
    ))
}

fn mirror(
    guest: &Guest<'_>,
    plan: &Plan,
    mibps: u64,
    show: impl Fn(u8) -> Result<()>,
) -> Result<Option<f64>> {
    let run_dir = &guest.node.config().run_dir;
    let started = guest.control(Verb::MoveDisk, disk_move::Step::Start { plan: plan.clone(), mibps })?;
    reached(run_dir, "copying");
    loop {
        let reply = guest.control(Verb::MoveDisk, disk_move::Step::Poll { id: plan.id.clone() })?;
        let Progress { done_bytes, total_bytes, is_ready } = crate::decode(reply)?;
        let percent = (u128::from(done_bytes) * 100).checked_div(total_bytes.into()).unwrap_or(0);
        show(u8::try_from(percent).unwrap_or(100))?;
        if is_ready {
            break;
        }
        std::thread::sleep(LOOK_EVERY);
    }
    reached(run_dir, "ready");
    let reply = guest.control(Verb::MoveDisk, disk_move::Step::Switch { id: plan.id.clone() })?;
    reached(run_dir, "switched");
    Ok([started, reply].iter().filter_map(|step| step["pause_ms"].as_f64()).reduce(f64::max))
}

/// Makes the VM's properties name the target, unless an administrator has given it another file meanwhile.
fn configure(guest: &Guest<'_>, plan: &Plan) -> Result<()> {
    let mount_dir = guest.node.config().mount_dir.to_string_lossy();
    let current = |path: &Path| guest.db.respell(&mount_dir, &path.to_string_lossy(), Volume::directory);
    let mut properties = guest.vm.properties.clone();
    if guest.is_built_in() {
        // The file may have become another disk of the VM.
        let disks = guest.devices()?.disks.into_iter();
        for disk in disks.filter(|disk| {
            disk.path.as_deref().is_some_and(|path| current(path.as_ref()) == current(&plan.configured))
        }) {
            properties = qemu::moved(&properties, &disk.name, current(&plan.target).as_ref())
                .map_err(Problem::conflict)?;
        }
    } else if let Some(path) =
        properties.get_mut(DEFINITION).filter(|path| current(path.as_ref()) == current(&plan.configured))
    {
        *path = current(&plan.target);
    }
    guest.store(&properties).map(drop)
}
