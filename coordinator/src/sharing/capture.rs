//! Copies a tree of files as it is at one instant, into the workspace. Snapshots, clones and restores all begin with this.
//!
//! The instant is when the layouts of all files are back. A waiting write is not acknowledged, so the copies are consistent with
//! each other as after a power cut. Only empty files are created while writers wait; see [`super::pending`] for the rest.

use super::pending::PendingCopy;
use super::tree::{Entry, Tree};
use super::workspace::{Place, Workspace};
use super::{Catalog, Result};
use crate::coordinator::Coordinator;
use crate::hidden::{CAPABILITY, id_in};
use crate::lending::layouts::{Guard, Shared};
use csv_proto::{Attr, SetAttr};
use csv_types::snapshot::{Refusal, RefusalKind};
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the tree is listed again because a directory was added before it could be locked.
const TRIES_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The copies are immutable, and move when their source is written.
    Snapshot,
    /// For a directory of this project.
    Clone(u32),
    /// The sources are files of a snapshot.
    Restore,
}

/// While this exists, the sources cannot change.
pub(super) struct Pause {
    _guards: Vec<Guard>,
    _names: Vec<Shared>,
    began: Instant,
}

impl Pause {
    /// Lets writers continue, and returns how long they had to wait.
    pub(super) fn end(self) -> Duration {
        self.began.elapsed()
    }
}

/// The copy of one entry of the tree.
pub(super) struct Copied {
    pub(super) file: FileId,
    /// The source's attributes at the instant.
    pub(super) attr: Attr,
}

pub(super) struct Capture<'a> {
    coordinator: &'a Coordinator,
    purpose: Purpose,
    pub(super) place: Place,
    pub(super) tree: Tree,
    /// In the order of the tree's entries.
    pub(super) copies: Vec<Copied>,
    /// Each source counts as open, so that it outlives its name.
    pending: Vec<(FileId, Arc<PendingCopy>)>,
}

impl Drop for Capture<'_> {
    fn drop(&mut self) {
        self.release_sources();
    }
}

impl<'a> Capture<'a> {
    /// Fixes the instant. The caller must end with [`Capture::discard`], also after it has published the copy.
    pub(super) async fn begin(
        coordinator: &'a Coordinator,
        purpose: Purpose,
        root: FileId,
        paths: &[String],
    ) -> Result<(Capture<'a>, Pause)> {
        let place = Workspace(coordinator).new_place()?;
        let (tree, names) = list_locked(coordinator, root, paths).await?;
        let mut capture =
            Capture { coordinator, purpose, place, tree, copies: Vec::new(), pending: Vec::new() };
        let began = Instant::now();
        match capture.create_all().await {
            Ok(guards) => Ok((capture, Pause { _guards: guards, _names: names, began })),
            Err(error) => {
                drop(names);
                capture.discard().await;
                Err(error)
            }
        }
    }

    async fn create_all(&mut self) -> Result<Vec<Guard>> {
        let coordinator = self.coordinator;
        let mut guards = Vec::new();
        for file in self.tree.all(FileType::RegularFile) {
            guards.push(coordinator.guard(file, ByteRange::ALL, None, false).await?);
        }
        let mut linked: HashMap<FileId, FileId> = HashMap::new();
        for entry in self.tree.entries.clone() {
            let (dir, name) = match entry.parent {
                Some(at) => (self.copies[at].file, entry.name.clone()),
                None => (self.place.dir, self.place.name.clone()),
            };
            let copied = if let Some(&file) = linked.get(&entry.file) {
                coordinator.fs.link(file, dir, &name)?;
                Copied { file, attr: coordinator.fs.attr(entry.file)? }
            } else {
                self.create(&entry, dir, &name).await?
            };
            linked.insert(entry.file, copied.file);
            self.copies.push(copied);
        }
        // Last, so that no copy inherits the default ACL of its directory.
        linked.into_iter().try_for_each(|(source, copy)| self.copy_xattrs(source, copy))?;
        Ok(guards)
    }

    async fn create(&mut self, entry: &Entry, dir: FileId, name: &[u8]) -> Result<Copied, Errno> {
        let (coordinator, fs) = (self.coordinator, &self.coordinator.fs);
        let is_regular = entry.kind == FileType::RegularFile;
        let lock = if is_regular { Some(coordinator.exclusive(entry.file).await) } else { None };
        lock.as_ref().map_or(Ok(()), |lock| coordinator.settle_locked(lock, entry.file))?;
        let attr = fs.attr(entry.file)?;
        // A special file can get a project only from its directory.
        let inherited =
            self.restored_project(entry).filter(|_| !is_regular && entry.kind != FileType::Directory);
        inherited.map_or(Ok(()), |project| fs.projects().assign(dir, project))?;
        let made = match entry.kind {
            FileType::RegularFile => fs.create(dir, name, 0, libc::O_EXCL.cast_unsigned())?.0,
            FileType::Directory => fs.mkdir(dir, name, 0)?,
            FileType::Symlink => fs.symlink(dir, name, &fs.readlink(entry.file)?)?,
            FileType::Fifo
            | FileType::Socket
            | FileType::CharacterDevice
            | FileType::BlockDevice
            | FileType::Unknown => fs.mknod(dir, name, attr.mode & libc::S_IFMT, attr.rdev)?,
        };
        inherited.map_or(Ok(()), |_| fs.projects().assign(dir, 0))?;
        let file = id_in(made.file)?;
        if let (Purpose::Clone(project @ 1..), None) = (self.purpose, entry.parent) {
            fs.projects().assign(file, project)?;
        }
        if self.purpose == Purpose::Snapshot {
            fs.reflinks().set_snapshot_record(file, &[])?;
        }
        if is_regular && attr.size > 0 {
            self.share(entry.file, file, attr.size)?;
        }
        Ok(Copied { file, attr })
    }

    /// The project that XFS requires of a file that is restored into a subvolume. It is assigned last, which exempts the restore from
    /// the limit: the files that it replaces still count.
    fn restored_project(&self, entry: &Entry) -> Option<u32> {
        let mut upwards = std::iter::successors(Some(entry), |entry| self.tree.entries.get(entry.parent?));
        let top =
            (self.purpose == Purpose::Restore).then(|| upwards.find(|entry| entry.parent == Some(0)))??;
        self.coordinator.fs.projects().named(&top.name)
    }

    /// The caller holds the source's lock.
    fn share(&mut self, source: FileId, copy: FileId, size: u64) -> Result<(), Errno> {
        let (coordinator, purpose) = (self.coordinator, self.purpose);
        let reflinks = coordinator.fs.reflinks();
        reflinks.prepare(source, |history| match purpose {
            Purpose::Snapshot => history.add_snapshot(copy),
            Purpose::Clone(_) | Purpose::Restore => {}
        })?;
        reflinks.prepare(copy, |history| match purpose {
            Purpose::Snapshot | Purpose::Clone(_) => {}
            Purpose::Restore => history.add_snapshot(source),
        })?;
        coordinator.fs.truncate(copy, size)?;
        coordinator.core.lock().file(source).opens += 1;
        self.pending.push((source, coordinator.sharing.pending.add(source, copy, size)));
        Ok(())
    }

    /// File capabilities are left out: XFS removes them whenever the copy's blocks move.
    fn copy_xattrs(&self, source: FileId, copy: FileId) -> Result<(), Errno> {
        let fs = &self.coordinator.fs;
        for name in fs.listxattr(source, true)? {
            // XFS lists ACLs a second time under these names.
            if name == CAPABILITY.as_bytes() || name.starts_with(b"trusted.SGI_ACL_") {
                continue;
            }
            match fs.getxattr(source, &name) {
                Err(Errno::NODATA) => {}
                value => fs.setxattr(copy, &name, &value?, 0, false)?,
            }
        }
        Ok(())
    }

    /// Clones the blocks, and gives the copies the owners, modes and times of their sources. The pause must have ended.
    pub(super) async fn complete(&mut self) -> Result<()> {
        let coordinator = self.coordinator;
        for (_, copy) in &self.pending {
            while copy.advance(&coordinator.fs, ByteRange::ALL)? {
                check_serving(coordinator)?;
            }
        }
        self.release_sources();
        for (entry, Copied { file, attr }) in self.tree.entries.iter().zip(&self.copies) {
            // A writer that moves the copy puts its modification time back afterwards.
            let _lock = coordinator.exclusive(*file).await;
            self.restored_project(entry)
                .map_or(Ok(()), |project| coordinator.fs.projects().assign(*file, project))?;
            let mode = (entry.kind != FileType::Symlink).then_some(attr.mode);
            let (uid, gid, atime, mtime) = (Some(attr.uid), Some(attr.gid), attr.atime, attr.mtime);
            coordinator.fs.setattr(*file, &SetAttr { mode, uid, gid, atime, mtime, ..SetAttr::default() })?;
        }
        Ok(check_serving(coordinator)?)
    }

    fn release_sources(&mut self) {
        for (source, copy) in self.pending.drain(..) {
            self.coordinator.sharing.pending.remove(&copy);
            let core = &mut *self.coordinator.core.lock();
            core.file(source).opens -= 1;
            self.coordinator.look_after(core, source);
        }
    }

    /// Removes whatever of the copy is still in the workspace.
    pub(super) async fn discard(mut self) {
        self.release_sources();
        Workspace(self.coordinator).discard(&self.place).await;
    }
}

/// Lists the tree with all its directories locked, so that no name in it changes.
async fn list_locked(
    coordinator: &Coordinator,
    root: FileId,
    paths: &[String],
) -> Result<(Tree, Vec<Shared>)> {
    let list = || Tree::list(&coordinator.fs, root, paths, Catalog(coordinator).directory());
    let mut dirs = list()?.all(FileType::Directory);
    for _ in 0..TRIES_MAX {
        let mut locks = Vec::new();
        for dir in &dirs {
            locks.push(coordinator.shared(*dir).await);
        }
        let tree = list()?;
        let found = tree.all(FileType::Directory);
        if found.is_subset(&dirs) {
            return Ok((tree, locks));
        }
        dirs = found;
    }
    Err(RefusalKind::Interrupted.because("directories kept being created below the paths; try again").into())
}

pub(super) fn check_serving(coordinator: &Coordinator) -> Result<(), Refusal> {
    if *coordinator.moved.borrow() || coordinator.core.lock().stopped {
        Err(coordinator_changed())
    } else {
        Ok(())
    }
}

pub(super) fn coordinator_changed() -> Refusal {
    RefusalKind::Interrupted.because("the volume's coordinator changed meanwhile; try again")
}
