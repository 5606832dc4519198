//! Puts writable copies in place: a clone under a new name, or the files of a snapshot over their successors.
//!
//! The copies are complete before the first rename, so each path has either its old or its new contents after a crash.

use super::capture::{Capture, Purpose, check_serving};
use super::tree::{components, resolve};
use super::{Catalog, Result};
use crate::calls::Call;
use crate::coordinator::Coordinator;
use crate::hidden::{Slot, State, id_in};
use crate::lending::block_io::NOBODY;
use crate::lending::metadata_leases::Change;
use crate::operations::once::Once;
use csv_types::snapshot::{Key, Refusal, RefusalKind};
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The close of a process that has just exited may still be on its way.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
const CLOSE_POLL: Duration = Duration::from_millis(20);

pub(super) async fn clone(coordinator: &Coordinator, call: &Call, source: &str, target: &str) -> Result<()> {
    let fs = &coordinator.fs;
    let root = resolve(fs, fs.root(), &components(source)?, source)?;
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
    let purpose = Purpose::Clone(fs.projects().of(dir)?.unwrap_or(0));
    let (mut capture, pause) = Capture::begin(coordinator, purpose, root, &[String::new()]).await?;
    drop(pause);
    let outcome = async {
        // The source may be part of a snapshot whose deletion began before the listing ended.
        if resolve(fs, fs.root(), &components(source)?, source)? != root {
            return Err(RefusalKind::Interrupted
                .because(format!("{source:?} was replaced meanwhile; try again"))
                .into());
        }
        capture.complete().await?;
        let (_names, place) = (coordinator.exclusive(dir).await, &capture.place);
        check_wanted(coordinator, call)?;
        if coordinator.existing(dir, name)?.is_some() {
            return Err(exists().into());
        }
        let once = Once::new(coordinator, call, Some(State::ChangingName(Slot::new(dir, name, 0))));
        once.run_plain(|| fs.rename(place.dir, &place.name, dir, name, libc::RENAME_NOREPLACE))?;
        Ok(fs.commit()?)
    }
    .await;
    capture.discard().await;
    coordinator.changed(NOBODY, &[Change::directory(dir)]).await;
    outcome
}

/// A caller that has timed out must not see the change happen later.
fn check_wanted(coordinator: &Coordinator, call: &Call) -> Result<()> {
    check_serving(coordinator)?;
    if coordinator.core.lock().is_withdrawn(call.at) { Err(Errno::INTR.into()) } else { Ok(()) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Stops before the first change.
    Check,
    Apply,
}

pub(super) async fn restore(
    coordinator: &Coordinator,
    call: &Call,
    key: &Key,
    paths: &[String],
    mode: Mode,
) -> Result<()> {
    let (root, _) = Catalog(coordinator).need(key)?;
    let everything = [String::new()];
    let paths = if paths.is_empty() { &everything } else { paths };
    let (mut capture, pause) = Capture::begin(coordinator, Purpose::Restore, root, paths).await?;
    drop(pause);
    let outcome = async {
        // A deletion withdraws the snapshot before it removes any file, so the listing was complete if it still exists.
        if Catalog(coordinator).need(key)?.0 != root {
            return Err(RefusalKind::Interrupted
                .because("the snapshot was replaced meanwhile; try again")
                .into());
        }
        if mode == Mode::Apply {
            capture.complete().await?;
        }
        Merge { coordinator, call, capture: &capture }.run(mode).await
    }
    .await;
    capture.discard().await;
    outcome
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
    call: &'a Call,
    capture: &'a Capture<'a>,
}

impl Merge<'_> {
    async fn run(&self, mode: Mode) -> Result<()> {
        let deadline = Instant::now() + CLOSE_LIMIT;
        loop {
            let moves = self.plan()?;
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
        let tree = &self.capture.tree;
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

    /// A program that has a replaced file open would go on writing to a file without a name.
    fn first_open(&self, moves: &[Move]) -> Option<Refusal> {
        let core = self.coordinator.core.lock();
        let is_open = |file| core.files.get(&file).is_some_and(|state| state.opens > 0);
        let open = moves.iter().find(|step| step.replaced_file().is_some_and(is_open))?;
        let path = self.capture.tree.path(open.entry);
        Some(
            RefusalKind::Conflict
                .because(format!("{path:?} is open; stop the VM or program that uses it, and try again")),
        )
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
            guards.push(coordinator.guard(*file, ByteRange::ALL, None, false).await?);
        }
        for file in &files {
            locks.push(coordinator.exclusive(*file).await);
        }
        if self.plan()? != moves || self.first_open(moves).is_some() {
            return Ok(false);
        }
        check_wanted(coordinator, self.call)?;
        moves.iter().try_for_each(|step| self.inherit_snapshots(*step))?;
        // A second run could replace data that was written after the first.
        let once = Once::new(coordinator, self.call, Some(State::UNKNOWN));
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
        let (reflinks, copy) = (self.coordinator.fs.reflinks(), self.capture.copies[step.entry].file);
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
        let (fs, entry) = (&self.coordinator.fs, &self.capture.tree.entries[step.entry]);
        let from = self.capture.copies[entry.parent.unwrap_or(0)].file;
        fs.rename(from, &entry.name, step.dir, &entry.name, 0)?;
        let has_no_name = |file: &FileId| !fs.attr(*file).is_ok_and(|attr| attr.nlink > 0);
        step.replaced_file().filter(has_no_name).into_iter().for_each(|file| fs.forget(file));
        Ok(())
    }
}
