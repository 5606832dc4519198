//! Puts writable copies in place: a clone under a new name, or the files of a snapshot over their successors.
//!
//! The copies are complete before the first rename, so each path has either its old or its new contents after a crash.

use super::capture::Purpose;
use super::jobs::{Captured, Copied};
use super::runner::{Caller, Plan};
use super::tree::{Tree, components, resolve};
use super::{Catalog, Result};
use crate::coordinator::Coordinator;
use crate::hidden::{Slot, State, id_in};
use crate::lending::block_io::NOBODY;
use crate::lending::metadata_leases::Change;
use crate::operations::once::Once;
use csv_types::snapshot::{Key, Refusal, RefusalKind, Reply};
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The close of a process that has just exited may still be on its way.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
const CLOSE_POLL: Duration = Duration::from_millis(20);

pub(super) async fn clone(caller: Caller<'_>, source: &str, target: &str) -> Result<Reply> {
    let job = caller.join(async { plan_clone(caller.coordinator, source.to_owned(), target) }).await?;
    caller.poll(&job, |captured| publish_clone(caller, target, captured)).await
}

fn plan_clone(coordinator: &Coordinator, source: String, target: &str) -> Result<Plan> {
    let fs = &coordinator.fs;
    let root = resolve(fs, fs.root(), &components(&source)?, &source)?;
    let purpose = Purpose::Clone(fs.projects().of(free_name(coordinator, target)?.0)?.unwrap_or(0));
    let confirm = Box::new(move |Coordinator { fs, .. }: &Coordinator| {
        check_same(resolve(fs, fs.root(), &components(&source)?, &source)?, root, &source)
    });
    Ok(Plan { purpose, root, paths: vec![String::new()], hold: false, confirm })
}

fn check_same(found: FileId, expected: FileId, name: &str) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(RefusalKind::Interrupted.because(format!("{name:?} was replaced meanwhile; try again")).into())
}

/// The directory and name of a path that can be created.
fn free_name<'a>(coordinator: &Coordinator, target: &'a str) -> Result<(FileId, &'a [u8])> {
    let fs = &coordinator.fs;
    let names = components(target)?;
    let exists = || RefusalKind::Conflict.because(format!("{target:?} already exists; choose another name"));
    let (name, parents) = names.split_last().ok_or_else(exists)?;
    let dir = resolve(
        fs,
        fs.root(),
        parents,
        target.trim_end_matches('/').rsplit_once('/').map_or("", |(dir, _)| dir),
    )?;
    if Catalog(coordinator).contains(dir)?
        || FileType::from_raw_mode(fs.attr(dir)?.mode) != FileType::Directory
    {
        return Err(RefusalKind::Invalid
            .because(format!("{target:?} is not in a writable directory"))
            .into());
    }
    if coordinator.existing(dir, name)?.is_some() {
        return Err(exists().into());
    }
    Ok((dir, name))
}

async fn publish_clone(caller: Caller<'_>, target: &str, captured: Arc<Captured>) -> Result<()> {
    let (coordinator, fs, place) = (caller.coordinator, &caller.coordinator.fs, &captured.place);
    let (dir, name) = free_name(coordinator, target)?;
    let names = coordinator.exclusive(dir).await;
    caller.check_wanted()?;
    check_same(free_name(coordinator, target)?.0, dir, target)?;
    let once = Once::new(coordinator, caller.call, Some(State::ChangingName(Slot::new(dir, name, 0))));
    once.run_plain(|| fs.rename(place.dir, &place.name, dir, name, libc::RENAME_NOREPLACE))?;
    let committed = fs.commit();
    drop(names);
    coordinator.changed(NOBODY, &[Change::directory(dir)]).await;
    Ok(committed?)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Stops before the first change.
    Check,
    Apply,
}

/// Fails if the restore would be refused now, so that the user does not learn that only after the cloning.
pub(super) async fn plan_restore(caller: Caller<'_>, key: Key, paths: Vec<String>) -> Result<Plan> {
    let coordinator = caller.coordinator;
    let (root, _) = Catalog(coordinator).need(&key)?;
    let paths = if paths.is_empty() { vec![String::new()] } else { paths };
    let tree = Tree::list(&coordinator.fs, root, &paths, None)?;
    Merge { coordinator, caller, tree: &tree, copies: &[] }.run(Mode::Check).await?;
    let confirm = Box::new(move |coordinator: &Coordinator| {
        check_same(Catalog(coordinator).need(&key)?.0, root, &key.name)
    });
    Ok(Plan { purpose: Purpose::Restore, root, paths, hold: false, confirm })
}

pub(super) async fn restore(caller: Caller<'_>, key: Key, paths: Vec<String>) -> Result<Reply> {
    let job = caller.join(plan_restore(caller, key, paths)).await?;
    let publish = |captured: Arc<Captured>| async move {
        let Captured { tree, copies, .. } = &*captured;
        Merge { coordinator: caller.coordinator, caller, tree, copies }.run(Mode::Apply).await
    };
    caller.poll(&job, publish).await
}

/// One rename of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Move {
    /// The index in the captured tree.
    entry: usize,
    dir: FileId,
    replaced: Option<(FileId, FileType)>,
}

impl Move {
    fn replaced_file(self) -> Option<FileId> {
        self.replaced.filter(|(_, kind)| *kind == FileType::RegularFile).map(|(file, _)| file)
    }
}

/// Merges a captured tree into the volume. Existing directories keep their attributes and their other entries.
struct Merge<'a> {
    coordinator: &'a Coordinator,
    caller: Caller<'a>,
    tree: &'a Tree,
    /// Empty in [`Mode::Check`].
    copies: &'a [Copied],
}

impl Merge<'_> {
    async fn run(&self, mode: Mode) -> Result<()> {
        let deadline = Instant::now() + CLOSE_LIMIT;
        loop {
            let moves = self.plan()?;
            if mode == Mode::Check {
                self.wait_for_pauses(&moves).await;
            }
            let obstacle = match self.first_open(&moves) {
                Some(open) => open,
                None if mode == Mode::Check || self.apply(&moves).await? => return Ok(()),
                None => RefusalKind::Interrupted
                    .because("the files kept changing; stop the programs that use them"),
            };
            if Instant::now() >= deadline {
                return Err(obstacle.into());
            }
            self.coordinator.pool.sleep_until(Instant::now() + CLOSE_POLL).await;
        }
    }

    fn plan(&self) -> Result<Vec<Move>> {
        let tree = self.tree;
        // For each entry, the existing directory that it stands for.
        let mut dirs = vec![Some(self.coordinator.fs.root())];
        let mut moves = Vec::new();
        for (at, entry) in tree.entries.iter().enumerate().skip(1) {
            dirs.push(None);
            // The entries of a missing directory move with it.
            let Some(dir) = entry.parent.and_then(|parent| dirs[parent]) else { continue };
            let existing = self.coordinator.existing(dir, &entry.name)?;
            let replaced =
                existing.map(|attr| id_in(attr.file).map(|file| (file, FileType::from_raw_mode(attr.mode))));
            match (replaced.transpose()?, entry.kind) {
                (Some((file, FileType::Directory)), FileType::Directory)
                    if !Catalog(self.coordinator).contains(file)? =>
                {
                    dirs[at] = Some(file);
                }
                (Some((_, FileType::Directory)), _) | (Some(_), FileType::Directory) => {
                    let text = format!(
                        "{:?} is now of another type than in the snapshot; rename it first",
                        tree.path(at)
                    );
                    return Err(RefusalKind::Conflict.because(text).into());
                }
                (replaced, _) => moves.push(Move { entry: at, dir, replaced }),
            }
        }
        Ok(moves)
    }

    /// A snapshot or clone holds its source open only from the end of its pause, during which it has the file's lock.
    async fn wait_for_pauses(&self, moves: &[Move]) {
        for file in moves.iter().filter_map(|step| step.replaced_file()) {
            drop(self.coordinator.shared(file).await);
        }
    }

    /// A program that has a replaced file open would go on writing to a file without a name.
    fn first_open(&self, moves: &[Move]) -> Option<Refusal> {
        let core = self.coordinator.core.lock();
        let (step, file, opens) = moves.iter().find_map(|step| {
            let file = step.replaced_file()?;
            Some((step, file, core.files.get(&file).map(|state| state.opens).filter(|opens| *opens > 0)?))
        })?;
        let path = self.tree.path(step.entry);
        // Each unfinished copy holds its source open.
        let text = if opens > self.coordinator.sharing.pending.of(file).len() {
            format!("{path:?} is open; stop the VM or program that uses it, and try again")
        } else {
            format!("a snapshot or clone of {path:?} is in progress; try again when it has finished")
        };
        Some(RefusalKind::Conflict.because(text))
    }

    /// Returns false, and changes nothing, if the plan is out of date.
    async fn apply(&self, moves: &[Move]) -> Result<bool> {
        let coordinator = self.coordinator;
        let dirs: BTreeSet<FileId> = moves.iter().map(|step| step.dir).collect();
        let files: BTreeSet<FileId> = moves.iter().filter_map(|step| step.replaced_file()).collect();
        let (mut locks, mut guards) = (Vec::new(), Vec::new());
        for dir in &dirs {
            locks.push(coordinator.exclusive(*dir).await);
        }
        for file in &files {
            guards.push(coordinator.recall(*file, ByteRange::ALL, None, false).await?);
        }
        for file in &files {
            locks.push(coordinator.exclusive(*file).await);
        }
        if self.plan()? != moves || self.first_open(moves).is_some() {
            return Ok(false);
        }
        self.caller.check_wanted()?;
        moves.iter().try_for_each(|step| self.inherit_snapshots(*step))?;
        // A second run could replace data that was written after the first.
        let once = Once::new(coordinator, self.caller.call, Some(State::UNKNOWN));
        let mut done = 0;
        let renamed =
            once.run_plain(|| moves.iter().try_for_each(|step| self.rename(*step).map(|()| done += 1)));
        let committed = coordinator.fs.commit();
        drop((locks, guards));
        let replaced =
            moves.iter().filter_map(|step| step.replaced).map(|(file, _)| Change::attr_untold(file));
        let changes: Vec<Change> = dirs.into_iter().map(Change::directory).chain(replaced).collect();
        coordinator.changed(NOBODY, &changes).await;
        if let (Err(error), 1..) = (&renamed, done) {
            let text = format!("only {done} of {} paths were restored: {}", moves.len(), error.errno);
            return Err(RefusalKind::Incomplete.because(text).into());
        }
        renamed?;
        Ok(committed.map(|()| true)?)
    }

    /// The restored file may share blocks with any snapshot of the file that it replaces.
    fn inherit_snapshots(&self, step: Move) -> Result<(), Errno> {
        let (reflinks, copy) = (self.coordinator.fs.reflinks(), self.copies[step.entry].file);
        let Some(replaced) = step.replaced_file() else { return Ok(()) };
        self.coordinator.fs.leave_log(replaced)?;
        match (reflinks.history(replaced)?, reflinks.history(copy)?) {
            (Some(old), Some(_)) => {
                reflinks.prepare(copy, |new| old.snapshots().for_each(|file| new.add_snapshot(file)))
            }
            _ => Ok(()),
        }
    }

    fn rename(&self, step: Move) -> Result<(), Errno> {
        let (fs, entry) = (&self.coordinator.fs, &self.tree.entries[step.entry]);
        let from = self.copies[entry.parent.unwrap_or(0)].file;
        let is_slow_to_free =
            |file| fs.attr(file).is_ok_and(|attr| attr.nlink == 1) && fs.freeing().is_slow(file);
        // If the rename fails, only the orphan name is removed later.
        let orphan =
            step.replaced_file().filter(|file| is_slow_to_free(*file) && fs.orphan_keep(*file).is_ok());
        let renamed = fs.rename(from, &entry.name, step.dir, &entry.name, 0);
        orphan.into_iter().for_each(|file| self.coordinator.orphaned(file));
        renamed?;
        let has_no_name = |file: &FileId| !fs.attr(*file).is_ok_and(|attr| attr.nlink > 0);
        step.replaced_file().filter(has_no_name).into_iter().for_each(|file| fs.forget(file));
        Ok(())
    }
}
