//! Compares the selected part of a snapshot with the volume, and finds what a restore must rename and remove.
//!
//! A directory becomes equal to its copy only if the snapshot has all of it. One that merely leads to a selected file keeps its
//! attributes and its other entries.

use super::tree::{Tree, components, names_in, too_many};
use super::{Catalog, Result, Snapshots, Subvolumes};
use crate::backing::id_in;
use csv_types::FileId;
use csv_types::snapshot::{DIRECTORY, ENTRIES_MAX, Label, RefusalKind, Selection};
use rustix::fs::FileType;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// An entry of the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Existing {
    pub(super) dir: FileId,
    pub(super) name: Vec<u8>,
    pub(super) file: FileId,
    pub(super) kind: FileType,
}

/// One rename of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Move {
    /// The index in the snapshot's tree.
    pub(super) entry: usize,
    pub(super) dir: FileId,
    /// Never a directory, which is removed first.
    pub(super) replaced: Option<Existing>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    pub(super) removals: Vec<Existing>,
    pub(super) moves: Vec<Move>,
    /// The existing directories that get the attributes of an entry.
    pub(super) directories: Vec<(usize, FileId)>,
    /// The paths at and below which all that happens.
    pub(super) targets: Vec<Vec<u8>>,
}

impl Changes {
    pub(super) fn displaced(&self) -> impl Iterator<Item = &Existing> {
        self.removals.iter().chain(self.moves.iter().flat_map(|step| &step.replaced))
    }

    /// The directories whose entries or attributes change.
    pub(super) fn changed_directories(&self) -> BTreeSet<FileId> {
        let parents =
            self.removals.iter().map(|entry| entry.dir).chain(self.moves.iter().map(|step| step.dir));
        parents.chain(self.directories.iter().map(|(_, dir)| *dir)).collect()
    }
}

/// A selection, with what the snapshot's label says about it.
#[derive(Debug)]
pub(super) struct Scope {
    /// To be copied from the snapshot.
    pub(super) present: Vec<Vec<u8>>,
    /// To be removed.
    absent: Vec<String>,
    /// The directories of which the snapshot has every entry. Empty for a merge.
    complete: Vec<String>,
    /// The root of another volume's snapshot says nothing about the other entries of this one's.
    spares_root: bool,
}

pub(super) fn is_below(path: &[u8], top: impl AsRef<[u8]>) -> bool {
    let relative = |path: &[u8]| Path::new("/").join(OsStr::from_bytes(path));
    relative(path).starts_with(relative(top.as_ref()))
}

impl Scope {
    pub(super) fn new(selection: &Selection, label: &Label, volume: &str) -> Scope {
        let mut selected = selection.paths.clone();
        selected.extend(selected.is_empty().then(String::new));
        let is_exact = !selection.merges && !label.is_partial;
        let is_selected = |path: &&String| selected.iter().any(|top| is_below(path.as_bytes(), top));
        let absent = label.absent.iter().filter(|_| is_exact).filter(is_selected).cloned().collect();
        Scope {
            present: selected
                .iter()
                .filter(|path| !label.absent.contains(path))
                .map(|path| path.clone().into())
                .collect(),
            absent,
            complete: if is_exact { label.paths.clone() } else { Vec::new() },
            spares_root: label.is_received
                || !label.volumes.iter().any(|name| name == volume) && !label.volumes.is_empty(),
        }
    }

    fn is_exact(&self, path: &[u8]) -> bool {
        !(path.is_empty() && self.spares_root)
            && self.complete.iter().any(|top| is_below(path, top))
            && self.present.iter().any(|top| is_below(path, top))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Planner<'a> {
    pub(super) service: &'a Snapshots,
    pub(super) scope: &'a Scope,
    pub(super) tree: &'a Tree,
}

impl Planner<'_> {
    pub(super) fn plan(self) -> Result<Changes> {
        let (tree, mut changes) = (self.tree, Changes::default());
        // For each entry, the existing directory that it stands for, and whether that becomes equal to it.
        let mut dirs = vec![None; tree.entries.len()];
        dirs[0] = Some(self.enter(0, self.service.fs.root(), false, &mut changes)?);
        for (at, entry) in tree.entries.iter().enumerate().skip(1) {
            // The entries of a missing directory move with it.
            let Some((dir, is_covered)) = entry.parent.and_then(|parent| dirs[parent]) else { continue };
            let (mut replaced, is_directory) =
                (self.existing(dir, &entry.name)?, entry.kind == FileType::Directory);
            if let Some(old) = replaced.take_if(|old| is_directory || old.kind == FileType::Directory) {
                let is_snapshot = Catalog(self.service).contains(old.file)?;
                if is_directory && old.kind == FileType::Directory && !is_snapshot {
                    dirs[at] = Some(self.enter(at, old.file, is_covered, &mut changes)?);
                    continue;
                }
                if is_snapshot || !self.scope.is_exact(&tree.path_bytes(at)) {
                    let text = format!(
                        "{:?} is now of another type than in the snapshot; rename it first",
                        tree.path(at)
                    );
                    return Err(RefusalKind::Conflict.because(text).into());
                }
                self.remove(old, &mut changes)?;
            }
            changes.targets.extend((!is_covered).then(|| tree.path_bytes(at)));
            changes.moves.push(Move { entry: at, dir, replaced });
        }
        for path in &self.scope.absent {
            self.at(path)?.map_or(Ok(()), |old| self.remove(old, &mut changes))?;
            changes.targets.push(path.clone().into());
        }
        Ok(changes)
    }

    /// Plans what makes `dir` equal to the entry `at`, if it is to be. `is_covered` is true if its parent becomes equal too.
    fn enter(
        self,
        at: usize,
        dir: FileId,
        is_covered: bool,
        changes: &mut Changes,
    ) -> Result<(FileId, bool)> {
        let path = self.tree.path_bytes(at);
        if !is_covered && !self.scope.is_exact(&path) {
            return Ok((dir, false));
        }
        let names = names_in(&self.service.fs, dir, ENTRIES_MAX)?;
        if names.len() > ENTRIES_MAX {
            return Err(too_many().into());
        }
        let is_ours =
            |name: &[u8]| name == DIRECTORY.as_bytes() || name == b"lost+found" || name.starts_with(b".csv-");
        for name in names.iter().filter(|name| !(self.tree.has_entry(at, name) || at == 0 && is_ours(name))) {
            self.existing(dir, name)?.map_or(Ok(()), |old| self.remove(old, changes))?;
        }
        changes.targets.extend((!is_covered).then_some(path));
        changes.directories.push((at, dir));
        Ok((dir, true))
    }

    fn remove(self, old: Existing, changes: &mut Changes) -> Result<()> {
        if Subvolumes(self.service).check_movable(old.dir, &old.name, old.file).is_err() {
            let text = format!(
                "the restore would remove the subvolume {}, which is not in the snapshot; remove that first, or use --merge",
                String::from_utf8_lossy(&old.name)
            );
            return Err(RefusalKind::Conflict.because(text).into());
        }
        changes.removals.push(old);
        Ok(())
    }

    fn existing(self, dir: FileId, name: &[u8]) -> Result<Option<Existing>> {
        let Some(attr) = self.service.fs.names().existing(dir, name)? else { return Ok(None) };
        Ok(Some(Existing {
            dir,
            name: name.to_vec(),
            file: id_in(attr.file)?,
            kind: FileType::from_raw_mode(attr.mode),
        }))
    }

    fn at(self, path: &str) -> Result<Option<Existing>> {
        let (mut dir, mut found) = (Some(self.service.fs.root()), None);
        for name in components(path)? {
            found = dir.map(|dir| self.existing(dir, name)).transpose()?.flatten();
            dir = found.as_ref().filter(|entry| entry.kind == FileType::Directory).map(|entry| entry.file);
        }
        Ok(found)
    }
}
