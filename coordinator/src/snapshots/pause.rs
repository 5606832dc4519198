//! Fixes the instant of a capture, at which all its directories and files are locked and no node has a layout of them.
//!
//! A waiting write is not acknowledged, so the files are consistent with each other as after a power cut. That remains true in
//! whichever order they are released afterwards, provided that each stays locked until its own copy exists.

use super::tree::Tree;
use super::{Catalog, Result, Snapshots};
use crate::coherence::{Excluded, Guard, Undelegated};
use crate::state::{Exclusive, NOBODY, Shared};
use csv_types::snapshot::RefusalKind;
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Instant;

/// How often the tree is listed again because a directory was added before it could be locked.
const TRIES_MAX: usize = 16;
/// A file of this size may be a disk image, even if it is not open at the moment.
const LARGE_BYTES: u64 = 1 << 20;

pub(super) struct Pause {
    /// The lock also keeps the file's attributes from changing.
    pub(super) files: HashMap<FileId, (Exclusive, Guard)>,
    pub(super) directories: Vec<Shared>,
    /// The entries of the open or large files, in the order in which to release them.
    pub(super) urgent: Vec<usize>,
    pub(super) began: Instant,
    _undelegated: Undelegated,
    _excluded: Excluded,
}

impl Pause {
    pub(super) async fn begin(service: &Snapshots, root: FileId, paths: &[Vec<u8>]) -> Result<(Tree, Pause)> {
        let _excluded = service.directories.block(None);
        let (tree, directories) = list_locked(service, root, paths).await?;
        let urgent = urgent(service, &tree);
        let regular = tree.all(FileType::RegularFile);
        let _undelegated = service.delegations.exclude_all(|file| regular.contains(&file)).await?;
        // A recall takes a round trip. Idle layouts of small files are recalled before any image waits for that.
        for entry in tree.entries.iter().filter(|entry| entry.size < LARGE_BYTES) {
            if service.state.lock().layouts.table.is_busy(entry.file) {
                drop(service.guards.recall(entry.file, ByteRange::ALL, None, false).await?);
            }
        }
        let (began, mut guards, mut files) = (Instant::now(), Vec::new(), HashMap::new());
        for file in regular {
            guards.push((file, service.guards.recall(file, ByteRange::ALL, None, false).await?));
        }
        for (file, guard) in guards {
            files.insert(file, (service.state.locks.exclusive(file).await, guard));
        }
        Ok((tree, Pause { files, directories, urgent, began, _undelegated, _excluded }))
    }
}

fn urgent(service: &Snapshots, tree: &Tree) -> Vec<usize> {
    let is_open = |file| service.state.lock().opens.file(file).count > 0;
    let files = tree.entries.iter().enumerate().filter(|(_, entry)| entry.kind == FileType::RegularFile);
    let mut ranked: Vec<_> = files.map(|(at, entry)| (is_open(entry.file), entry.size, at)).collect();
    ranked.retain(|(is_open, size, _)| *is_open || *size >= LARGE_BYTES);
    ranked.sort_by_key(|rank| Reverse(*rank));
    ranked.into_iter().map(|(.., at)| at).collect()
}

/// Returns true if a part of the tree was delegated, so that its listing is out of date. No new delegation is granted meanwhile.
async fn recall_directories(service: &Snapshots, tree: &Tree) -> Result<bool> {
    service.directories.await_inherited().await?;
    let held = {
        let table = &service.state.lock().directories;
        Vec::from_iter(
            tree.entries.iter().map(|entry| entry.file).filter(|file| table.holder(*file).is_some()),
        )
    };
    for file in &held {
        service.directories.exclude(*file, NOBODY).await?;
    }
    Ok(!held.is_empty())
}

/// Lists the tree with all its directories locked, so that no name in it changes.
async fn list_locked(service: &Snapshots, root: FileId, paths: &[Vec<u8>]) -> Result<(Tree, Vec<Shared>)> {
    let list = || Tree::list(&service.fs, root, paths, Catalog(service).directory());
    let first = loop {
        let tree = list()?;
        if !recall_directories(service, &tree).await? {
            break tree;
        }
    };
    let (mut dirs, files) = (first.all(FileType::Directory), first.all(FileType::RegularFile));
    // A slow holder of a delegation must not be waited for with the directories locked.
    let _undelegated = service.delegations.exclude_all(|file| files.contains(&file)).await?;
    for _ in 0..TRIES_MAX {
        let mut locks = Vec::new();
        for dir in &dirs {
            locks.push(service.state.locks.shared(*dir).await);
        }
        let tree = list()?;
        let found = tree.all(FileType::Directory);
        // A rename may have brought a delegated directory into the tree.
        if !recall_directories(service, &tree).await? && found.is_subset(&dirs) {
            return Ok((tree, locks));
        }
        dirs = found;
    }
    Err(RefusalKind::Interrupted.because("directories kept being created below the paths; try again").into())
}
