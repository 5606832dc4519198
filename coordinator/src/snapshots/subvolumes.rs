//! Subvolumes: directories in the volume's root, each with an XFS project. The record is written before the directory appears and
//! removed after it has gone, so a request that a crash has interrupted can be repeated.

use super::{Result, Snapshots, Workspace};
use crate::backing::id_in;
use crate::state::{Change, NOBODY};
use csv_types::FileId;
use csv_types::snapshot::{RefusalKind, Reply};
use csv_types::subvolume::{Quotas, Request, SUBVOLUMES_MAX};
use rustix::io::Errno;

#[derive(Clone, Copy)]
pub(crate) struct Subvolumes<'a>(pub(crate) &'a Snapshots);

impl Subvolumes<'_> {
    pub(super) async fn serve(self, request: Request) -> Result<Reply> {
        let (Subvolumes(service), fs) = (self, &self.0.fs);
        if let Request::Put { name, .. } | Request::Remove(name) = &request {
            let names = service.state.locks.exclusive(fs.root()).await;
            let existing = service
                .fs
                .names()
                .existing(fs.root(), name.as_bytes())?
                .map(|attr| id_in(attr.file))
                .transpose()?;
            if let Request::Put { limit_bytes, .. } = request {
                self.put(name, existing, limit_bytes)?;
            } else {
                self.remove(name, existing)?;
            }
            drop(names);
            let changes: Vec<Change> =
                existing.into_iter().chain([fs.root()]).map(Change::directory).collect();
            service.holders.changed(NOBODY, &changes).await;
            fs.commit()?;
        }
        Ok(Reply::Subvolumes(fs.projects().list()?))
    }

    /// True if `file`, which has this name in the root, is a subvolume.
    fn is_top(self, name: &[u8], file: FileId) -> Result<bool, Errno> {
        let projects = self.0.fs.projects();
        projects.named(name).map_or(Ok(false), |id| Ok(projects.of(file)? == Some(id)))
    }

    fn put(self, name: &str, existing: Option<FileId>, limit_bytes: Option<u64>) -> Result<()> {
        let (fs, projects) = (&self.0.fs, self.0.fs.projects());
        if existing.map(|file| self.is_top(name.as_bytes(), file)).transpose()? == Some(false) {
            let text = format!(
                "the volume already has a file or directory {name:?}; rename it, or choose another name"
            );
            return Err(RefusalKind::Conflict.because(text).into());
        }
        if limit_bytes.unwrap_or(0) > 0 && projects.quotas() == Quotas::Unsupported {
            let text = "the coordinator's kernel has no XFS quotas (CONFIG_XFS_QUOTA); install one that has, or set no size";
            return Err(RefusalKind::Unsupported.because(text).into());
        }
        if projects.named(name.as_bytes()).is_none() && projects.count() >= SUBVOLUMES_MAX {
            return Err(RefusalKind::Full
                .because(format!("the volume already has {SUBVOLUMES_MAX} subvolumes"))
                .into());
        }
        let project = projects.put(name, limit_bytes)?;
        if existing.is_none() {
            let place = Workspace(self.0).new_place()?;
            let dir = id_in(fs.names().mkdir(place.dir, &place.name, 0)?.file)?;
            fs.setattr(dir, &csv_proto::SetAttr { mode: Some(0o755), ..Default::default() })?;
            projects.assign(dir, project)?;
            fs.names().rename(place.dir, &place.name, fs.root(), name.as_bytes(), libc::RENAME_NOREPLACE)?;
        }
        Ok(())
    }

    fn remove(self, name: &str, existing: Option<FileId>) -> Result<()> {
        let fs = &self.0.fs;
        if existing.map(|file| self.is_top(name.as_bytes(), file)).transpose()? == Some(true) {
            match fs.names().rmdir(fs.root(), name.as_bytes()) {
                Err(Errno::NOTEMPTY) => {
                    let text = format!("subvolume {name} is not empty; move or delete its files first");
                    return Err(RefusalKind::Conflict.because(text).into());
                }
                other => other?,
            }
        }
        Ok(fs.projects().remove(name)?)
    }

    /// Refuses to remove, rename or replace a subvolume, as if it were a mount point. The caller holds the lock of `parent`.
    pub(crate) fn check_movable(self, parent: FileId, name: &[u8], file: FileId) -> Result<(), Errno> {
        if parent == self.0.fs.root() && self.is_top(name, file)? { Err(Errno::BUSY) } else { Ok(()) }
    }

    /// XFS refuses a rename or link into another project. It allows one out of a project, and the file would still count there.
    pub(crate) fn check_same(self, from: FileId, to: FileId) -> Result<(), Errno> {
        let projects = self.0.fs.projects();
        match (projects.of(from)?, projects.of(to)?) {
            (Some(from), Some(to)) if from != to => Err(Errno::XDEV),
            _ => Ok(()),
        }
    }
}
