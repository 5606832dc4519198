//! Copies a tree of files as it is at one instant, into the workspace. Snapshots, clones and restores all begin with this.
//!
//! Only an empty file is created while a file's writers wait ([`super::pause`]); see [`crate::coherence::PendingCopies`] for the rest.

use super::jobs::{Copied, Job};
use super::pause::Pause;
use super::tree::{Entry, Tree};
use super::workspace::Place;
use super::{Result, Snapshots};
use crate::backing::{BackingFs, CAPABILITY, id_in};
use crate::coherence::PendingCopy;
use csv_proto::SetAttr;
use csv_types::snapshot::{Refusal, RefusalKind};
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// A snapshot has a file's capabilities under this name, because XFS removes the real attribute whenever the file's blocks move.
const KEPT_CAPABILITY: &[u8] = b"trusted.file_capability";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The copies are immutable, and move when their source is written.
    Snapshot,
    /// For a directory of this project.
    Clone(u32),
    /// The sources are files of a snapshot.
    Restore,
}

pub(super) struct Capture<'a> {
    service: &'a Snapshots,
    job: &'a Job,
    purpose: Purpose,
    place: &'a Place,
    tree: &'a Tree,
    /// In the order of the tree's entries.
    copies: Vec<Option<Copied>>,
    /// For hard links.
    by_source: HashMap<FileId, Copied>,
    /// They are set last, so that no copy inherits one from its directory.
    default_acls: Vec<(FileId, Vec<u8>)>,
    /// They are set after the blocks and the owner, each of which would remove them.
    capabilities: Vec<(FileId, Vec<u8>)>,
    /// Each source counts as open, so that it outlives its name.
    pending: Vec<(FileId, Arc<PendingCopy>)>,
}

impl Drop for Capture<'_> {
    fn drop(&mut self) {
        self.release_sources();
    }
}

impl<'a> Capture<'a> {
    pub(super) fn new(
        service: &'a Snapshots,
        job: &'a Job,
        purpose: Purpose,
        place: &'a Place,
        tree: &'a Tree,
    ) -> Capture<'a> {
        let (copies, by_source) = (vec![None; tree.entries.len()], HashMap::new());
        Capture {
            service,
            job,
            purpose,
            place,
            tree,
            copies,
            by_source,
            default_acls: Vec::new(),
            capabilities: Vec::new(),
            pending: Vec::new(),
        }
    }

    /// Returns the complete copy of each entry, and how long the urgent files were paused.
    pub(super) async fn run(mut self, mut pause: Pause) -> Result<(Vec<Copied>, Duration)> {
        let entries = &self.tree.entries;
        for at in std::mem::take(&mut pause.urgent) {
            self.create_with_parents(at, &mut pause)?;
        }
        let paused = pause.began.elapsed();
        for at in (0..entries.len()).filter(|at| entries[*at].kind != FileType::RegularFile) {
            self.create_with_parents(at, &mut pause)?;
        }
        pause.directories.clear();
        (0..entries.len()).try_for_each(|at| self.create_with_parents(at, &mut pause))?;
        drop(pause);
        self.clone_blocks().await?;
        self.set_attributes().await?;
        Ok((self.copies.iter().flatten().copied().collect(), paused))
    }

    fn step(&self, percent: u8) -> Result<()> {
        check_serving(self.service)?;
        self.job.note_progress(Instant::now(), percent)
    }

    /// Creates the copies of an entry and its directories, unless they exist, and ends the entry's pause.
    fn create_with_parents(&mut self, at: usize, pause: &mut Pause) -> Result<()> {
        let (service, entries, place) = (self.service, &self.tree.entries, self.place);
        let upwards = std::iter::successors(Some(at), |at| entries[*at].parent);
        let missing: Vec<usize> = upwards.take_while(|at| self.copies[*at].is_none()).collect();
        for at in missing.into_iter().rev() {
            self.step(0)?;
            let entry = &entries[at];
            let parent = entry.parent.and_then(|parent| self.copies[parent]);
            let (dir, name) = parent.map_or((place.dir, &place.name), |parent| (parent.file, &entry.name));
            if let Some(copied) = self.by_source.get(&entry.file) {
                service.fs.names().link(copied.file, dir, name)?;
            } else {
                let held = pause.files.remove(&entry.file);
                held.as_ref().map_or(Ok(()), |(lock, _)| service.sizes.settle_locked(lock, entry.file))?;
                let copied = self.create(entry, dir, name)?;
                self.copy_xattrs(entry.file, copied.file)?;
                self.by_source.insert(entry.file, copied);
            }
            self.copies[at] = self.by_source.get(&entry.file).copied();
        }
        Ok(())
    }

    fn create(&mut self, entry: &Entry, dir: FileId, name: &[u8]) -> Result<Copied, Errno> {
        let fs = &self.service.fs;
        let is_regular = entry.kind == FileType::RegularFile;
        let attr = fs.attr(entry.file)?;
        // A special file can get a project only from its directory.
        let inherited =
            self.restored_project(entry).filter(|_| !is_regular && entry.kind != FileType::Directory);
        inherited.map_or(Ok(()), |project| fs.projects().assign(dir, project))?;
        let made = match entry.kind {
            FileType::RegularFile => fs.names().create(dir, name, 0, libc::O_EXCL.cast_unsigned())?.0,
            FileType::Directory => fs.names().mkdir(dir, name, 0)?,
            FileType::Symlink => fs.names().symlink(dir, name, &fs.names().readlink(entry.file)?)?,
            FileType::Fifo
            | FileType::Socket
            | FileType::CharacterDevice
            | FileType::BlockDevice
            | FileType::Unknown => fs.names().mknod(dir, name, attr.mode & libc::S_IFMT, attr.rdev)?,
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
        self.service.fs.projects().named(&top.name)
    }

    /// The caller holds the source's lock.
    fn share(&mut self, source: FileId, copy: FileId, size: u64) -> Result<(), Errno> {
        let (service, purpose) = (self.service, self.purpose);
        let reflinks = service.fs.reflinks();
        reflinks.prepare(source, |history| match purpose {
            Purpose::Snapshot => history.add_snapshot(copy),
            Purpose::Clone(_) | Purpose::Restore => {}
        })?;
        reflinks.prepare(copy, |history| match purpose {
            Purpose::Snapshot | Purpose::Clone(_) => {}
            Purpose::Restore => history.add_snapshot(source),
        })?;
        service.fs.sizes().truncate(copy, size)?;
        service.state.lock().opens.hold(source);
        self.pending.push((source, service.copies.add(source, copy, size)));
        Ok(())
    }

    fn copy_xattrs(&mut self, source: FileId, copy: FileId) -> Result<(), Errno> {
        let fs = &self.service.fs;
        for name in copied_xattrs(fs, source)? {
            match fs.xattrs().getxattr(source, &name) {
                Err(Errno::NODATA) => {}
                value if name == DEFAULT_ACL => self.default_acls.push((copy, value?)),
                value if name == CAPABILITY.as_bytes() || name == KEPT_CAPABILITY => {
                    self.capabilities.push((copy, value?))
                }
                value => fs.xattrs().setxattr(copy, &name, &value?, 0, false)?,
            }
        }
        Ok(())
    }

    async fn clone_blocks(&mut self) -> Result<()> {
        let service = self.service;
        let total: u128 = self.pending.iter().map(|(_, copy)| u128::from(copy.size)).sum();
        let mut done = 0;
        for (_, copy) in &self.pending {
            while let Some(end) = service.turns.in_turn(|| copy.advance(&service.fs, ByteRange::ALL)).await? {
                self.step(u8::try_from((done + u128::from(end)) * 100 / total).unwrap_or(100))?;
            }
            done += u128::from(copy.size);
        }
        self.release_sources();
        Ok(())
    }

    /// Gives the copies the default ACLs, owners, modes, times and capabilities of their sources.
    async fn set_attributes(&self) -> Result<()> {
        let service = self.service;
        for (dir, acl) in &self.default_acls {
            service.fs.xattrs().setxattr(*dir, DEFAULT_ACL, acl, 0, false)?;
        }
        for (at, entry) in self.tree.entries.iter().enumerate() {
            let Some(Copied { file, attr }) = &self.copies[at] else { continue };
            self.step(100)?;
            // A writer that moves the copy puts its modification time back afterwards.
            let _lock = service.state.locks.exclusive(*file).await;
            self.restored_project(entry)
                .map_or(Ok(()), |project| service.fs.projects().assign(*file, project))?;
            let mode = (entry.kind != FileType::Symlink).then_some(attr.mode);
            let (uid, gid, atime, mtime) = (Some(attr.uid), Some(attr.gid), attr.atime, attr.mtime);
            service.fs.setattr(*file, &SetAttr { mode, uid, gid, atime, mtime, ..SetAttr::default() })?;
        }
        let name = match self.purpose {
            Purpose::Snapshot => KEPT_CAPABILITY,
            Purpose::Clone(_) | Purpose::Restore => CAPABILITY.as_bytes(),
        };
        Ok(self
            .capabilities
            .iter()
            .try_for_each(|(file, value)| service.fs.xattrs().setxattr(*file, name, value, 0, false))?)
    }

    fn release_sources(&mut self) {
        for (source, copy) in self.pending.drain(..) {
            self.service.copies.remove(&copy);
            let core = &mut *self.service.state.lock();
            core.opens.release(source);
            core.review(source);
        }
    }
}

/// The names of a file's extended attributes.
pub(super) fn copied_xattrs(fs: &BackingFs, file: FileId) -> Result<Vec<Vec<u8>>, Errno> {
    let mut names = fs.xattrs().listxattr(file, true)?;
    // XFS lists ACLs a second time under these names.
    names.retain(|name| !name.starts_with(b"trusted.SGI_ACL_"));
    Ok(names)
}

pub(super) fn check_serving(service: &Snapshots) -> Result<(), Refusal> {
    if service.state.is_ending() { Err(coordinator_changed()) } else { Ok(()) }
}

pub(super) fn coordinator_changed() -> Refusal {
    RefusalKind::Interrupted.because("the volume's coordinator changed meanwhile; try again")
}
