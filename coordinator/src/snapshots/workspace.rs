//! `/.csvfs/copies`: trees that are being built or deleted. A rename publishes or withdraws a whole tree, so a crash leaves
//! nothing half done where users can see it. Names start with the epoch, and a coordinator removes those of its predecessors.

use super::tree::{Tree, names_in};
use super::{Error, Result, Snapshots};
use crate::backing::id_in;
use crate::state::{Change, NOBODY};
use csv_types::FileId;
use rustix::fs::FileType;
use rustix::io::Errno;
use std::sync::atomic::Ordering;

const NAME: &[u8] = b"copies";

/// An unused name in the workspace.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) dir: FileId,
    pub(super) name: Vec<u8>,
}

#[derive(Clone, Copy)]
pub(crate) struct Workspace<'a>(pub(crate) &'a Snapshots);

impl Workspace<'_> {
    fn prefix(self) -> String {
        format!("{}-", self.0.state.options.epoch.0)
    }

    pub(super) fn new_place(self) -> Result<Place, Errno> {
        let fs = &self.0.fs;
        let dir = match fs.names().internal_lookup(fs.csvfs_dir(), NAME) {
            Err(Errno::NOENT) => fs.internal_subdir(fs.csvfs_dir(), NAME)?,
            other => id_in(other?.file)?,
        };
        let number = self.0.last_place.fetch_add(1, Ordering::Relaxed);
        Ok(Place { dir, name: format!("{}{number}", self.prefix()).into() })
    }

    /// Removes what earlier coordinators have left, once the nodes have reclaimed their open files and layouts.
    pub(crate) async fn clear_leftovers(self) {
        self.0.state.phases.grace_over().await;
        let fs = &self.0.fs;
        let Ok(dir) = fs.names().internal_lookup(fs.csvfs_dir(), NAME).and_then(|attr| id_in(attr.file))
        else {
            return;
        };
        for name in names_in(fs, dir, usize::MAX).unwrap_or_default() {
            if !name.starts_with(self.prefix().as_bytes()) {
                self.discard(&Place { dir, name }).await;
            }
        }
    }

    /// Removes the tree at `place`, if there is one. After an error the next coordinator tries again.
    pub(super) async fn discard(self, place: &Place) {
        match self.remove(place).await {
            Err(Error::Failed(fail)) if fail.errno == Errno::SHUTDOWN => {}
            Err(error) => {
                let why = match error {
                    Error::Refused(refusal) => refusal.message,
                    Error::Failed(fail) => fail.errno.to_string(),
                };
                let text = format!(
                    "cannot free the space of a deleted snapshot: {why}; moving the volume retries it"
                );
                self.0.state.events.report("snapshot-cleanup", text);
            }
            Ok(()) => {}
        }
    }

    async fn remove(self, place: &Place) -> Result<()> {
        let Workspace(service) = self;
        let Some(root) = service.fs.names().existing(place.dir, &place.name)? else { return Ok(()) };
        let tree = Tree::whole(&service.fs, id_in(root.file)?)?;
        let mut changes = Vec::new();
        for entry in tree.entries.iter().rev() {
            // During a handover the grace period may have ended early, and open files are not known.
            if service.state.phases.is_moving() || service.state.lock().is_stopped {
                return Err(Errno::SHUTDOWN.into());
            }
            let (dir, name) =
                entry.parent.map_or((place.dir, &place.name), |at| (tree.entries[at].file, &entry.name));
            let _names = service.state.locks.exclusive(dir).await;
            match entry.kind {
                FileType::Directory => service.fs.names().rmdir(dir, name)?,
                FileType::RegularFile => self.remove_file(dir, name, entry.file).await?,
                FileType::Symlink
                | FileType::Fifo
                | FileType::Socket
                | FileType::CharacterDevice
                | FileType::BlockDevice
                | FileType::Unknown => service.fs.names().unlink(dir, name)?,
            }
            changes.push(Change::directory(entry.file));
        }
        service.holders.changed(NOBODY, &changes).await;
        Ok(())
    }

    /// A file that a node has open, or holds a layout of, keeps its blocks as an orphan (rule 1).
    async fn remove_file(self, dir: FileId, name: &[u8], file: FileId) -> Result<(), Errno> {
        let Workspace(service) = self;
        let _lock = service.state.locks.exclusive(file).await;
        let removal = service.orphans.begin_removal(file, NOBODY);
        if service.fs.attr(file)?.nlink <= 1 && removal.needs_orphan {
            service.fs.orphans().unlink_into(dir, name, file)?;
            service.orphans.orphaned(file);
        } else {
            service.fs.names().unlink(dir, name)?;
            service.fs.forget(file);
        }
        Ok(())
    }
}
