//! Puts the files of a snapshot in the place of their successors. [`super::restore_plan`] finds what changes.
//!
//! The copies are complete before the first rename. After a crash the task repeats the restore, and its reservation has kept everyone
//! else from the files meanwhile.

use super::capture::Purpose;
use super::clone::check_same;
use super::jobs::{Captured, Copied};
use super::reservations::{CLOSE_LIMIT, POLL};
use super::reserved::Reserved;
use super::restore_plan::{Changes, Existing, Move, Planner, Scope};
use super::runner::{Caller, Plan};
use super::tree::Tree;
use super::workspace::{Place, Workspace};
use super::{Catalog, Reservations, Result, Snapshots};
use crate::backing::{State, id_in};
use crate::state::{Change, NOBODY};
use csv_proto::SetAttr;
use csv_types::snapshot::{Refusal, RefusalKind, Reply, Selection};
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

fn scope_of(service: &Snapshots, selection: &Selection) -> Result<(FileId, Scope)> {
    let (root, snapshot) = Catalog(service).need(&selection.key)?;
    Ok((root, Scope::new(selection, &snapshot.label, &service.state.options.volume_name)))
}

fn targets_of(service: &Snapshots, selection: &Selection) -> Result<Vec<Vec<u8>>> {
    let (root, scope) = scope_of(service, selection)?;
    let tree = Tree::list(&service.fs, root, &scope.present, None)?;
    let (changes, catalog) = (Planner { service, scope: &scope, tree: &tree }.plan()?, Catalog(service));
    // A file that the snapshot has lost would look like one that was created since.
    if !changes.directories.is_empty() && !catalog.is_whole(root, &catalog.need(&selection.key)?.1)? {
        let text = format!(
            "snapshot {} has lost files; restore single files, or a directory by its path with --merge",
            selection.key.name
        );
        return Err(RefusalKind::Invalid.because(text).into());
    }
    Ok(changes.targets)
}

pub(super) async fn reserve(
    caller: Caller<'_>,
    selection: Option<&Selection>,
    files: Vec<String>,
) -> Result<()> {
    let task = caller.task.ok_or_else(|| RefusalKind::Invalid.because("only a task can reserve files"))?;
    let mut targets =
        selection.map(|selection| targets_of(caller.service, selection)).transpose()?.unwrap_or_default();
    targets.extend(files.into_iter().map(String::into_bytes));
    Reservations(caller.service).reserve(task.id, &targets).await
}

/// Fails if the restore would be refused now, so that the user does not learn that only after the cloning.
async fn check(caller: Caller<'_>, selection: &Selection) -> Result<()> {
    let reservations = Reservations(caller.service);
    let targets = targets_of(caller.service, selection)?;
    match caller.task {
        Some(task) if reservations.has(task.id) => Ok(()),
        Some(_) => {
            Err(RefusalKind::Conflict.because("the files are no longer reserved; repeat the restore").into())
        }
        None => reservations.await_closes(&reservations.list(&targets)?).await,
    }
}

async fn plan_copies(caller: Caller<'_>, selection: Selection) -> Result<Plan> {
    check(caller, &selection).await?;
    let (root, scope) = scope_of(caller.service, &selection)?;
    let key = selection.key;
    let confirm =
        Box::new(move |service: &Snapshots| check_same(Catalog(service).need(&key)?.0, root, &key.name));
    Ok(Plan { purpose: Purpose::Restore, root, paths: scope.present, hold: false, confirm })
}

pub(super) async fn restore(caller: Caller<'_>, selection: Selection) -> Result<Reply> {
    let job = caller.join(plan_copies(caller, selection.clone())).await?;
    let publish = |captured: Arc<Captured>| async move {
        let (service, Captured { tree, copies, .. }) = (caller.service, &*captured);
        let (scope, trash) = (scope_of(service, &selection)?.1, Workspace(service).new_place()?);
        let planner = Planner { service, scope: &scope, tree };
        let outcome = Replacement { service, caller, planner, copies, trash: &trash }.run().await;
        service.spawn(|service| async move { Workspace(&service).discard(&trash).await });
        outcome
    };
    caller.poll(&job, publish).await
}

struct Replacement<'a> {
    service: &'a Snapshots,
    caller: Caller<'a>,
    planner: Planner<'a>,
    copies: &'a [Copied],
    /// Receives the removed entries.
    trash: &'a Place,
}

impl Replacement<'_> {
    async fn run(&self) -> Result<()> {
        let deadline = Instant::now() + CLOSE_LIMIT;
        while let Some(obstacle) = self.apply(&self.planner.plan()?).await? {
            if Instant::now() >= deadline {
                return Err(obstacle.into());
            }
            self.service.state.pool.sleep_until(Instant::now() + POLL).await;
        }
        Ok(())
    }

    /// Without a reservation, the files may be in use. With one, only readers can have opened them.
    fn obstacle(&self, changes: &Changes) -> Result<Option<Refusal>> {
        if self.planner.plan()? != *changes {
            return Ok(Some(
                RefusalKind::Interrupted.because("the files kept changing; stop the programs that use them"),
            ));
        }
        let reservations = Reservations(self.service);
        let unreserved: Option<Reserved> =
            self.caller.task.is_none().then(|| reservations.list(&changes.targets)).transpose()?;
        Ok(unreserved.and_then(|files| reservations.first_open(&files)))
    }

    /// Changes nothing if it returns an obstacle.
    async fn apply(&self, changes: &Changes) -> Result<Option<Refusal>> {
        let (service, dirs) = (self.service, changes.changed_directories());
        let files: BTreeSet<FileId> = changes.displaced().filter_map(regular).collect();
        let (mut locks, mut guards) = (Vec::new(), Vec::new());
        for dir in &dirs {
            locks.push(service.state.locks.exclusive(*dir).await);
        }
        for file in &files {
            guards.push(service.guards.recall(*file, ByteRange::ALL, None, false).await?);
        }
        for file in &files {
            locks.push(service.state.locks.exclusive(*file).await);
        }
        if let Some(obstacle) = self.obstacle(changes)? {
            return Ok(Some(obstacle));
        }
        self.caller.check_wanted()?;
        if let Some(task) = self.caller.task {
            Reservations(service).begin_replacing(task.id, self.copies.iter().map(|copy| copy.file))?;
        }
        files.iter().try_for_each(|file| service.fs.intents().leave_log(*file))?;
        changes.moves.iter().try_for_each(|step| self.inherit_snapshots(step))?;
        // A second run could replace data that was written after the first.
        let (once, mut done) = (service.durability.once(self.caller.call, Some(State::UNKNOWN)), 0);
        let changed = once.run_plain(|| self.change(changes, &mut done));
        let committed = service.fs.commit();
        drop((locks, guards));
        let displaced = changes.displaced().map(|old| match old.kind == FileType::Directory {
            true => Change::directory(old.file),
            false => Change::attr_untold(old.file),
        });
        service
            .holders
            .changed(NOBODY, &Vec::from_iter(dirs.into_iter().map(Change::directory).chain(displaced)))
            .await;
        if let (Err(error), 1..) = (&changed, done) {
            let all = changes.removals.len() + changes.moves.len() + changes.directories.len();
            return Err(RefusalKind::Incomplete
                .because(format!("only {done} of {all} paths were restored: {}", error.errno))
                .into());
        }
        changed?;
        Ok(committed.map(|()| None)?)
    }

    fn change(&self, changes: &Changes, done: &mut usize) -> Result<(), Errno> {
        let fs = &self.service.fs;
        let trash = id_in(fs.names().mkdir(self.trash.dir, &self.trash.name, 0o700)?.file)?;
        for old in &changes.removals {
            fs.names().rename(old.dir, &old.name, trash, done.to_string().as_bytes(), 0)?;
            *done += 1;
        }
        changes.moves.iter().try_for_each(|step| self.rename(step).map(|()| *done += 1))?;
        changes
            .directories
            .iter()
            .try_for_each(|(at, dir)| self.set_attributes(*dir, self.copies[*at]).map(|()| *done += 1))
    }

    /// The restored file may share blocks with any snapshot of the file that it replaces.
    fn inherit_snapshots(&self, step: &Move) -> Result<(), Errno> {
        let (reflinks, copy) = (self.service.fs.reflinks(), self.copies[step.entry].file);
        let Some(replaced) = step.replaced.as_ref().and_then(regular) else { return Ok(()) };
        match (reflinks.history(replaced)?, reflinks.history(copy)?) {
            (Some(old), Some(_)) => {
                reflinks.prepare(copy, |new| old.snapshots().for_each(|file| new.add_snapshot(file)))
            }
            _ => Ok(()),
        }
    }

    fn rename(&self, step: &Move) -> Result<(), Errno> {
        let (fs, entry) = (&self.service.fs, &self.planner.tree.entries[step.entry]);
        let (from, replaced) =
            (self.copies[entry.parent.unwrap_or(0)].file, step.replaced.as_ref().and_then(regular));
        let removal = replaced.map(|file| self.service.orphans.begin_removal(file, NOBODY));
        let is_needed = |file: &FileId| {
            fs.attr(*file).is_ok_and(|attr| attr.nlink == 1)
                && removal.as_ref().is_some_and(|removal| removal.needs_orphan)
        };
        // If the rename fails, only the orphan name is removed later.
        let orphan = replaced.filter(is_needed);
        orphan.map_or(Ok(()), |file| fs.orphans().link(file))?;
        let renamed = fs.names().rename(from, &entry.name, step.dir, &entry.name, 0);
        orphan.into_iter().for_each(|file| self.service.orphans.orphaned(file));
        renamed?;
        let has_no_name = |file: &FileId| !fs.attr(*file).is_ok_and(|attr| attr.nlink > 0);
        replaced.filter(has_no_name).into_iter().for_each(|file| fs.forget(file));
        Ok(())
    }

    /// A directory keeps its inode, so that shares and working directories stay valid.
    fn set_attributes(&self, dir: FileId, Copied { file: copy, attr }: Copied) -> Result<(), Errno> {
        let fs = &self.service.fs;
        let wanted = super::capture::copied_xattrs(fs, copy)?;
        for name in super::capture::copied_xattrs(fs, dir)?.iter().filter(|name| !wanted.contains(name)) {
            fs.xattrs().removexattr(dir, name)?;
        }
        wanted.iter().try_for_each(|name| {
            fs.xattrs().setxattr(dir, name, &fs.xattrs().getxattr(copy, name)?, 0, false)
        })?;
        let (mode, uid, gid) = (Some(attr.mode), Some(attr.uid), Some(attr.gid));
        fs.setattr(
            dir,
            &SetAttr { mode, uid, gid, atime: attr.atime, mtime: attr.mtime, ..SetAttr::default() },
        )
        .map(drop)
    }
}

fn regular(entry: &Existing) -> Option<FileId> {
    (entry.kind == FileType::RegularFile).then_some(entry.file)
}
