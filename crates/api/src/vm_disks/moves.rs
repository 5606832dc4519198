//! Drives disk moves, and cleans up after them (decision 065).
//!
//! A move is recorded in the database before any file is created, and runs in a task of the node that got the request. However it
//! ends, [`resolve`] reads its outcome from the volumes, updates the configuration, removes the other file and deletes the record.
//! If the task is lost, that node's next csvd does this, or the leader while the node is down. Resolving a move that is still
//! running only makes it fail.

use super::Guest;
use crate::call::Api;
use crate::handlers::resources::is_active;
use crate::snapshots::{follow_helper, locate};
use crate::tasks::{LOOK_EVERY, Running};
use crate::{Backend, Result, names};
use csv_admin::model::{DiskKind, Problem, VmDisk};
use csv_cluster::db::{ClusterDb, Command, Volume};
use csv_host::files::DiskStep;
use csv_resource::types::disk_move::{DEFINITION, MOVE_DISK, NVRAM, Outcome, Plan, Progress, Step, reached};
use csv_resource::types::vm;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Followed by the ID of a move.
const KEY_PREFIX: &str = "disk-move.";
const COPY_LIMIT_S: u32 = 30 * 24 * 3600;
/// How long a task tries to resolve its move. A failover of the VM or a volume takes less.
const RESOLVE_LIMIT: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_secs(1);
const SWEEP_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) vm: String,
    /// The node whose task drives it.
    node: String,
    pub(crate) plan: Plan,
}

impl Record {
    fn key(&self) -> String {
        format!("{KEY_PREFIX}{}", self.plan.id)
    }
}

pub(crate) fn records(db: &ClusterDb) -> impl Iterator<Item = Record> {
    let stored = db.properties.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
    stored.filter_map(|(_, value)| serde_json::from_str(value).ok())
}

fn busy(record: &Record) -> Problem {
    let detail = format!("{} of {} is being moved by a task on {}", record.plan.disk, record.vm, record.node);
    Problem::new(409, detail, "Wait for the move, or cancel it with `csvctl task cancel` on that node.")
}

/// Fails while a file of the VM is being moved.
pub(crate) fn check_idle(db: &ClusterDb, vm: &str) -> Result<()> {
    records(db).find(|record| record.vm == vm).map_or(Ok(()), |record| Err(busy(&record)))
}

/// What is about to be done with some files and directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A snapshot must hold neither a partial copy, nor a link in the place of a file that it names.
    Snapshot,
    /// Neither file of a move may be replaced, or lose its path.
    Change,
}

/// Fails while a move concerns one of these paths on a volume. An empty path is its root.
pub(crate) fn check_unaffected(
    node: &dyn Backend,
    db: &ClusterDb,
    (volume, paths): (&str, &[String]),
    purpose: Purpose,
) -> Result<()> {
    let covers = |file: &Path, by_directory: bool| {
        locate(node, db, &file.to_string_lossy()).is_ok_and(|(on, file)| {
            let matches = |path: &String| *path == file || by_directory && Path::new(&file).starts_with(path);
            on == volume && paths.iter().any(matches)
        })
    };
    let is_affected = |Record { plan, .. }: &Record| {
        covers(&plan.target, true) || covers(&plan.source, purpose == Purpose::Change)
    };
    records(db).find(is_affected).map_or(Ok(()), |record| Err(busy(&record)))
}

/// Where a file goes for the destination `to`: a volume, a subvolume or a directory.
pub(crate) fn target(node: &dyn Backend, db: &ClusterDb, file: &str, to: &str) -> Result<PathBuf> {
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
    locate(node, db, &target.to_string_lossy()).map(|_| target)
}

/// A file that has been moved.
#[derive(Debug, Serialize)]
pub(crate) struct Moved {
    vm: String,
    disk: String,
    path: PathBuf,
    /// The longer of the guest's two pauses; null if it is stopped.
    pause_ms: Option<f64>,
}

/// The IDs of the moves that tasks of this csvd drive.
#[derive(Debug, Default)]
pub(crate) struct Moves(Mutex<BTreeSet<String>>);

impl Moves {
    /// Moves one file. `mibps` is 0 for no limit.
    pub(crate) fn run(
        &self,
        guest: &Guest<'_>,
        disk: VmDisk,
        target: PathBuf,
        mibps: u64,
        task: &Running,
    ) -> Result<Moved> {
        let (node, name, is_live) = (guest.node, guest.vm.name.clone(), guest.is_running()?);
        check_movable(guest, &disk, is_live)?;
        let mut moved =
            Moved { vm: name.clone(), disk: disk.name.clone(), path: target.clone(), pause_ms: None };
        let id = uuid::Uuid::new_v4().simple().to_string();
        if is_live {
            // This does nothing, but fails in a resource host of an earlier release, where the move could not be resolved.
            guest.control(MOVE_DISK, Step::Stop { id: Some(id.clone()) })?;
        }
        let Some(plan) = guest.on_volumes(DiskStep::Plan { id: id.clone(), disk, target, is_live })? else {
            let properties =
                vm::moved(&guest.vm.properties, NVRAM, &moved.path).map_err(Problem::conflict)?;
            return guest.store(&properties).map(|_| moved);
        };
        let record = Record { vm: name, node: node.config().node.clone(), plan };
        self.0.lock().insert(id.clone());
        let copied = copy(node, &record, is_live, mibps, task);
        task.show("cleaning up".to_owned(), None);
        let outcome = retry(|| resolve(node, &record));
        self.0.lock().remove(&id);
        let next =
            "The cluster completes or undoes the move when it can; `csvctl vm disks` shows the result."
                .to_owned();
        match (outcome.map_err(|problem| Problem { next, ..problem })?, copied) {
            (Outcome::Committed, copied) => moved.pause_ms = copied.ok().flatten(),
            (Outcome::Revoked, Err(problem)) => {
                let detail = format!("{} of {} was not moved: {}", moved.disk, moved.vm, problem.detail);
                return Err(Problem::new(
                    problem.status,
                    detail,
                    "The VM keeps its file, and the copy was removed.",
                ));
            }
            (Outcome::Revoked | Outcome::Unknown, _) => return Err(Problem::conflict(unknown(&record))),
        }
        Ok(moved)
    }

    /// Resolves the moves that have lost their task.
    pub(crate) fn sweep(api: &Api) -> ! {
        loop {
            std::thread::sleep(SWEEP_EVERY);
            let Ok(db) = api.node.db() else { continue };
            for record in records(&db).filter(|record| api.disk_moves.is_lost(&*api.node, &db, record)) {
                // This node's copy of the database may be behind.
                let is_recorded =
                    api.node.fresh_db().is_ok_and(|db| db.properties.contains_key(&record.key()));
                if is_recorded && let Err(problem) = resolve(&*api.node, &record) {
                    tracing::info!(vm = record.vm, %problem, "an interrupted disk move cannot be resolved yet");
                }
            }
        }
    }

    fn is_lost(&self, node: &dyn Backend, db: &ClusterDb, record: &Record) -> bool {
        if record.node == node.config().node {
            return !self.0.lock().contains(&record.plan.id);
        }
        let is_up = db.nodes.values().any(|driver| driver.name == record.node && driver.is_up());
        !is_up && node.status().is_ok_and(|status| status.leader == Some(status.node))
    }
}

fn check_movable(guest: &Guest<'_>, disk: &VmDisk, is_live: bool) -> Result<()> {
    check_idle(&guest.db, &guest.vm.name)?;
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
    Err(Problem::new(409, format!("cannot move {} of {}: {why}", disk.name, guest.vm.name), next))
}

fn retry<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < RESOLVE_LIMIT => std::thread::sleep(RETRY),
            result => return result,
        }
    }
}

/// Copies the file and commits the move. Returns the pause of a running guest.
fn copy(
    node: &dyn Backend,
    record: &Record,
    is_live: bool,
    mibps: u64,
    task: &Running,
) -> Result<Option<f64>> {
    let (plan, run_dir) = (&record.plan, &node.config().run_dir);
    node.store(&record.key(), record)?;
    reached(run_dir, "recorded");
    // Of two moves that begin at once, at least one sees the other.
    let guest = Guest::fresh(node, &record.vm)?;
    let rival = records(&guest.db).find(|other| other.vm == record.vm && other.plan.id != plan.id);
    rival.map_or(Ok(()), |rival| Err(busy(&rival)))?;
    guest.on_volumes::<()>(DiskStep::Prepare { plan: plan.clone(), is_live })?;
    reached(run_dir, "prepared");
    let show = |percent| {
        task.show(format!("copying {} of {}", plan.disk, record.vm), Some(percent));
        if task.is_cancelled() { Err(Problem::conflict("the task was cancelled")) } else { Ok(()) }
    };
    if is_live {
        return mirror(&guest, plan, mibps, show);
    }
    // Only a start that is ordered from now on is certain to find the ticket.
    if Guest::fresh(node, &record.vm)?.is_running()? {
        return Err(Problem::conflict("the VM was started"));
    }
    let copy = guest.operation(DiskStep::Copy { plan: plan.clone(), mibps });
    follow_helper(node, "", copy, COPY_LIMIT_S, show).map(|()| None)
}

fn mirror(
    guest: &Guest<'_>,
    plan: &Plan,
    mibps: u64,
    show: impl Fn(u8) -> Result<()>,
) -> Result<Option<f64>> {
    let run_dir = &guest.node.config().run_dir;
    let started = guest.control(MOVE_DISK, Step::Start { plan: plan.clone(), mibps })?;
    reached(run_dir, "copying");
    loop {
        let reply = guest.control(MOVE_DISK, Step::Poll { id: plan.id.clone() })?;
        let Progress { done_bytes, total_bytes, is_ready } = crate::views::convert(&reply)?;
        let percent = (u128::from(done_bytes) * 100).checked_div(total_bytes.into()).unwrap_or(0);
        show(u8::try_from(percent).unwrap_or(100))?;
        if is_ready {
            break;
        }
        std::thread::sleep(LOOK_EVERY);
    }
    reached(run_dir, "ready");
    let reply = guest.control(MOVE_DISK, Step::Switch { id: plan.id.clone() })?;
    reached(run_dir, "switched");
    Ok([started, reply].iter().filter_map(|step| step["pause_ms"].as_f64()).reduce(f64::max))
}

fn unknown(Record { vm, plan, .. }: &Record) -> String {
    format!(
        "the move of {} of {vm} was disturbed from outside, so no image was deleted; check whether the VM uses {} or {}, and delete \
         the other",
        plan.disk,
        plan.configured.display(),
        plan.target.display()
    )
}

/// Ends a move, whatever state it is in. It may be repeated, also by several nodes at once.
fn resolve(node: &dyn Backend, record: &Record) -> Result<Outcome> {
    let (db, plan) = (node.fresh_db()?, &record.plan);
    let has_volumes =
        [&plan.source, &plan.target].iter().all(|path| locate(node, &db, &path.to_string_lossy()).is_ok());
    let mut outcome = Outcome::Unknown;
    if has_volumes && names::machine(&db, &record.vm).is_ok() {
        let guest = Guest::of(node, db, &record.vm)?;
        if is_active(&guest.db, &guest.vm) {
            guest.control(MOVE_DISK, Step::Stop { id: Some(plan.id.clone()) })?;
        }
        outcome = guest.on_volumes(DiskStep::Decide(plan.clone()))?;
        // Once another node has resolved the move, the VM's files may have been changed again.
        let unresolved = || {
            Guest::fresh(node, &record.vm)
                .map(|guest| guest.db.properties.contains_key(&record.key()).then_some(guest))
        };
        if outcome == Outcome::Committed {
            unresolved()?.map_or(Ok(()), |guest| configure(&guest, plan))?;
            reached(&node.config().run_dir, "configured");
        }
        unresolved()?.map_or(Ok(()), |guest| guest.on_volumes(DiskStep::Finish(plan.clone(), outcome)))?;
        reached(&node.config().run_dir, "cleaned");
    }
    if node.order(Command::Property { key: record.key(), value: None })? {
        let (disk, vm) = (&plan.disk, &record.vm);
        match outcome {
            Outcome::Committed => {
                node.event("resource-note", format!("{disk} of {vm} was moved to {}", plan.target.display()))
            }
            Outcome::Revoked => node.event("resource-note", format!("the move of {disk} of {vm} was undone")),
            Outcome::Unknown => node.event("resource-warning", unknown(record)),
        }
    }
    Ok(outcome)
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
            properties = vm::moved(&properties, &disk.name, current(&plan.target).as_ref())
                .map_err(Problem::conflict)?;
        }
    } else if let Some(path) =
        properties.get_mut(DEFINITION).filter(|path| current(path.as_ref()) == current(&plan.configured))
    {
        *path = current(&plan.target);
    }
    guest.store(&properties).map(drop)
}
