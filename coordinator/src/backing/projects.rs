//! The XFS projects behind subvolumes (decision 064).
//!
//! The record on `/.csvfs` is the source of truth. A mount without quotas, as by a repair, skips their part of the journal, so the
//! limits are set again at every mount.

use super::reflink::read_value;
use super::{BackingFs, INTERNAL_NAME, Result};
use csv_lun::sys;
use csv_proto::StatFsReply;
use csv_types::FileId;
use csv_types::subvolume::{Listing, Quotas, Space};
use parking_lot::RwLock;
use rustix::fs::{FileType, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The name ends with the version of the format.
const RECORD_NAME: &str = "trusted.csv.subvolumes.1";
/// `sb_qflags` in the superblock, and its `XFS_PQUOTA_ACCT`.
const QUOTA_FLAGS_OFFSET: u64 = 176;
const COUNTS_PROJECTS: u16 = 0x8;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Record {
    /// IDs are not reused, because a deleted file that is still open keeps its project.
    last_id: u32,
    projects: BTreeMap<String, Project>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Project {
    id: u32,
    limit_bytes: u64,
}

#[derive(Debug)]
pub(super) struct State {
    has_quotas: bool,
    record: RwLock<Record>,
}

impl State {
    /// `has_quotas` tells how `root` is mounted.
    pub(super) fn load(root: &OwnedFd, has_quotas: bool) -> Result<State> {
        // XFS mounts without quotas if it cannot count the inodes, as on a full volume.
        let has_quotas = has_quotas && sys::project_bytes(root, 0).is_ok();
        let record = read_record(root)?;
        for project in record.projects.values().filter(|_| has_quotas) {
            // A full volume must still mount.
            if let Err(errno) = sys::set_project_limit(root, project.id, project.limit_bytes) {
                tracing::error!(project.id, %errno, "cannot set the size limit of a subvolume");
            }
        }
        Ok(State { has_quotas, record: RwLock::new(record) })
    }
}

fn read_record(root: &OwnedFd) -> Result<Record> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match rustix::fs::openat(root, INTERNAL_NAME, flags, Mode::empty())
        .and_then(|dir| read_value(&dir, RECORD_NAME))
    {
        Ok(Some(value)) => serde_json::from_slice(&value).map_err(|_| Errno::UCLEAN),
        Ok(None) | Err(Errno::NOENT | Errno::NOTDIR | Errno::OPNOTSUPP) => Ok(Record::default()),
        Err(errno) => Err(errno),
    }
}

/// Mounts an XFS, with quotas if it has subvolumes, and tells which it did.
///
/// After a mount without quotas, XFS must count all inodes again. The superblock's flag avoids that mount, and is only a hint.
pub(super) fn mount_xfs<E>(
    device: &Path,
    mount: impl Fn(bool) -> std::result::Result<OwnedFd, E>,
) -> std::result::Result<(OwnedFd, bool), E> {
    let (is_supported, mut flags) = (sys::xfs_has_quotas(), [0; 2]);
    let had_quotas = is_supported
        && std::fs::File::open(device)
            .and_then(|file| file.read_exact_at(&mut flags, QUOTA_FLAGS_OFFSET))
            .is_ok()
        && u16::from_be_bytes(flags) & COUNTS_PROJECTS != 0;
    if !had_quotas {
        let plain = mount(false)?;
        if !(is_supported && read_record(&plain).is_ok_and(|record| !record.projects.is_empty())) {
            return Ok((plain, false));
        }
    }
    Ok((mount(true)?, true))
}

/// The project calls of a [`BackingFs`].
#[derive(Clone, Copy)]
pub(crate) struct Projects<'a>(&'a BackingFs);

impl BackingFs {
    pub(crate) fn projects(&self) -> Projects<'_> {
        Projects(self)
    }
}

impl Projects<'_> {
    pub(crate) fn count(self) -> usize {
        self.0.projects.record.read().projects.len()
    }

    pub(crate) fn quotas(self) -> Quotas {
        match self.0.projects.has_quotas {
            true => Quotas::On,
            false if sys::xfs_has_quotas() => Quotas::NeedRemount,
            false => Quotas::Unsupported,
        }
    }

    /// The project of the subvolume with this name.
    pub(crate) fn named(self, name: &[u8]) -> Option<u32> {
        Some(self.0.projects.record.read().projects.get(std::str::from_utf8(name).ok()?)?.id)
    }

    /// The project of a file, or 0. `None` for a special file, whose project cannot be read.
    pub(crate) fn of(self, file: FileId) -> Result<Option<u32>> {
        if self.count() == 0 { Ok(Some(0)) } else { self.open(file)?.map(sys::project_of).transpose() }
    }

    /// Moves a regular file or a directory, but not its entries, to a project, even beyond its limit.
    pub(crate) fn assign(self, file: FileId, project: u32) -> Result<()> {
        self.open(file)?.map_or(Ok(()), |fd| sys::set_project(fd, project))
    }

    fn open(self, file: FileId) -> Result<Option<OwnedFd>> {
        let kind = FileType::from_raw_mode(rustix::fs::fstat(self.0.fds.any_fd(file)?)?.st_mode);
        [FileType::RegularFile, FileType::Directory]
            .contains(&kind)
            .then(|| self.0.fds.open_handle(file, OFlags::RDONLY))
            .transpose()
    }

    /// Adds a project or changes its limit, and returns its ID. The caller holds the root's lock, and commits.
    pub(crate) fn put(self, name: &str, limit_bytes: Option<u64>) -> Result<u32> {
        let mut record = self.0.projects.record.read().clone();
        let new = Project { id: record.last_id.checked_add(1).ok_or(Errno::OVERFLOW)?, limit_bytes: 0 };
        let project = record.projects.entry(name.to_owned()).or_insert(new);
        project.limit_bytes = limit_bytes.unwrap_or(project.limit_bytes);
        let Project { id, limit_bytes } = *project;
        record.last_id = record.last_id.max(id);
        self.store(record)?;
        if self.0.projects.has_quotas {
            sys::set_project_limit(&self.0.fds.root_dir, id, limit_bytes)?;
        }
        Ok(id)
    }

    /// The caller holds the root's lock, and commits.
    pub(crate) fn remove(self, name: &str) -> Result<()> {
        let mut record = self.0.projects.record.read().clone();
        record.projects.remove(name);
        self.store(record)
    }

    fn store(self, record: Record) -> Result<()> {
        let value = serde_json::to_vec(&record).map_err(|_| Errno::INVAL)?;
        rustix::fs::fsetxattr(
            self.0.fds.open_dir(self.0.csvfs_dir)?,
            RECORD_NAME,
            &value,
            XattrFlags::empty(),
        )?;
        *self.0.projects.record.write() = record;
        Ok(())
    }

    fn space(self, project: Project) -> Result<Space> {
        let used_bytes = self
            .0
            .projects
            .has_quotas
            .then(|| sys::project_bytes(&self.0.fds.root_dir, project.id))
            .transpose()?;
        Ok(Space { limit_bytes: project.limit_bytes, used_bytes })
    }

    pub(crate) fn list(self) -> Result<Listing> {
        let projects = self.0.projects.record.read().projects.clone();
        let subvolumes = projects
            .into_iter()
            .map(|(name, project)| Ok((name, self.space(project)?)))
            .collect::<Result<_>>()?;
        Ok(Listing { quotas: self.quotas(), subvolumes })
    }

    /// The space of the subvolume that `file` is in, or else of the volume.
    pub(crate) fn statfs(self, file: FileId) -> Result<StatFsReply> {
        let (volume, id) = (self.0.statfs()?, self.of(file).unwrap_or(None));
        let project =
            self.0.projects.record.read().projects.values().copied().find(|project| Some(project.id) == id);
        let Some(Space { limit_bytes, used_bytes: Some(used_bytes) }) =
            project.map(|it| self.space(it)).transpose()?
        else {
            return Ok(volume);
        };
        let [limit, used] = [limit_bytes, used_bytes].map(|bytes| bytes / self.0.align());
        let blocks = if limit == 0 { volume.blocks } else { limit };
        let bfree = blocks.saturating_sub(used);
        Ok(StatFsReply { blocks, bfree, bavail: bfree.min(volume.bavail), ..volume })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn version_1_of_the_record_opens() {
        let record: super::Record =
            serde_json::from_str(r#"{"last_id":3,"projects":{"A":{"id":2,"limit_bytes":4096}}}"#).unwrap();
        assert_eq!((record.last_id, record.projects["A"].id, record.projects["A"].limit_bytes), (3, 2, 4096));
    }
}
