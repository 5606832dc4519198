//! The files of one move. Everything here blocks while a volume does, and may be repeated.
//!
//! ```text
//! source volume   web1.img                    the image; after the commit, a link to the target
//!                 .csv-move-HASH/ID           the ticket: that link, until the commit renames it
//! target volume   web1.img                    the copy
//!                 .csv-move-ID                the anchor: a hard link, which proves that this move created the copy
//! both            .csv-move-ID.trash/         files are deleted through this directory
//! ```
//!
//! A move is revoked by deleting its ticket. The volume executes either that or the rename, so a late commit cannot succeed.

use crate::attributes::{self, Attributes};
use crate::stable;
use csv_resource_api::if_exists;
use csv_types::snapshot::TEMPLATE_ATTRIBUTE;
use csv_types::task::MOVE_PREFIX as PREFIX;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// One attempt to move one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Unique, and usable as a file name.
    pub id: String,
    /// The name of the disk, or [`super::NVRAM`] or [`super::DEFINITION`].
    pub disk: String,
    /// The path in the VM's configuration.
    pub configured: PathBuf,
    /// That path without symbolic links.
    pub source: PathBuf,
    /// The inode number of the source, which is the same on every node.
    pub inode: u64,
    /// The path of the copy.
    pub target: PathBuf,
    /// Otherwise it is copied as a raw file.
    pub is_qcow2: bool,
}

/// Which file holds the data after a move has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The target.
    Committed,
    /// The source.
    Revoked,
    /// The source was deleted or replaced by something else than this move. No image may be deleted.
    Unknown,
}

fn unless_exists(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |dir| if_exists(File::open(dir))?.map_or(Ok(()), |dir| dir.sync_all()))
}

fn remove(path: &Path) -> io::Result<()> {
    if_exists(fs::remove_file(path))?;
    sync_parent(path)
}

/// The directory of the tickets for a file. A start must find it without knowing any move.
fn tickets(source: &Path) -> PathBuf {
    let name = source.file_name().unwrap_or_default().to_string_lossy();
    source.with_file_name(format!("{PREFIX}{:016x}", stable::hash(&[&name])))
}

impl Plan {
    fn ticket(&self) -> PathBuf {
        tickets(&self.source).join(&self.id)
    }

    fn anchor(&self) -> PathBuf {
        self.target.with_file_name(format!("{PREFIX}{}", self.id))
    }

    fn trash(&self, beside: &Path) -> PathBuf {
        beside.with_file_name(format!("{PREFIX}{}.trash", self.id))
    }

    /// Moves a file to the trash, unless another node has finished the clean-up meanwhile. The name may then belong to a later move.
    fn discard(&self, path: &Path) -> io::Result<()> {
        if_exists(fs::rename(path, self.trash(path).join("file")))?;
        sync_parent(path)
    }

    fn is_source(&self, file: &Metadata) -> bool {
        file.is_file() && file.ino() == self.inode
    }

    fn owns_target(&self) -> io::Result<bool> {
        let inode = |path: &Path| Ok::<_, io::Error>(if_exists(path.symlink_metadata())?.map(|of| of.ino()));
        let anchor = inode(&self.anchor())?;
        Ok(anchor.is_some() && anchor == inode(&self.target)?)
    }

    /// Creates the empty target, with the attributes of the source, and the ticket.
    ///
    /// # Errors
    /// `AlreadyExists` if another file has the target's name.
    pub fn prepare(&self) -> io::Result<File> {
        let source = self.source.symlink_metadata()?;
        if !self.is_source(&source) {
            return Err(io::Error::other("the image was replaced"));
        }
        let directories = Attributes::above(&self.source)?;
        attributes::create_above(&self.target, &directories)?;
        for path in [&self.source, &self.target] {
            fs::DirBuilder::new().mode(0o700).create(self.trash(path))?;
            sync_parent(path)?;
        }
        let target =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(self.anchor())?;
        let mut attributes = Attributes::of(&File::open(&self.source)?)?;
        // The mark of a template would prevent the copy, so `commit` sets it.
        attributes.xattrs.remove(TEMPLATE_ATTRIBUTE);
        attributes.for_copy_at(&self.target, &directories)?.apply(&target)?;
        fs::hard_link(self.anchor(), &self.target)?;
        self.target.ancestors().take_while(|path| path.parent().is_some()).try_for_each(sync_parent)?;
        unless_exists(fs::DirBuilder::new().mode(0o700).create(tickets(&self.source)))?;
        std::os::unix::fs::symlink(&self.target, self.ticket())?;
        sync_parent(&self.ticket())?;
        Ok(target)
    }

    /// Whether the move can still be committed.
    ///
    /// # Errors
    /// The source volume cannot be read.
    pub fn is_open(&self) -> io::Result<bool> {
        let is_source = if_exists(self.source.symlink_metadata())?.is_some_and(|file| self.is_source(&file));
        Ok(is_source && self.owns_target()? && if_exists(self.ticket().symlink_metadata())?.is_some())
    }

    /// Durably makes the target the image. The caller has made both equal, and keeps all writers off. False if it was revoked.
    ///
    /// # Errors
    /// The outcome is unknown.
    pub fn commit(&self) -> io::Result<bool> {
        if self.is_open()? {
            let target = File::open(&self.target)?;
            if Attributes::of(&File::open(&self.source)?)?.xattrs.contains_key(TEMPLATE_ATTRIBUTE) {
                rustix::fs::fsetxattr(&target, TEMPLATE_ATTRIBUTE, b"1", rustix::fs::XattrFlags::empty())?;
            }
            target.sync_all()?;
            if_exists(fs::rename(self.ticket(), &self.source))?;
        }
        Ok(self.outcome()? == Outcome::Committed)
    }

    /// Revokes the move unless it is committed.
    ///
    /// # Errors
    /// The outcome is unknown.
    pub fn decide(&self) -> io::Result<Outcome> {
        remove(&self.ticket())?;
        self.outcome()
    }

    fn outcome(&self) -> io::Result<Outcome> {
        sync_parent(&self.source)?;
        Ok(match if_exists(self.source.symlink_metadata())? {
            Some(file) if self.is_source(&file) => Outcome::Revoked,
            Some(file) if file.is_symlink() && self.source.read_link()? == self.target => Outcome::Committed,
            Some(_) | None => Outcome::Unknown,
        })
    }

    /// Removes what the move has left. After a commit, the configuration must name the target already.
    ///
    /// # Errors
    /// Something may be left.
    pub fn clean_up(&self, outcome: Outcome) -> io::Result<()> {
        if outcome == Outcome::Revoked && self.owns_target()? {
            self.discard(&self.target)?;
        }
        if_exists(fs::remove_dir_all(self.trash(&self.target)))?;
        remove(&self.anchor())?;
        if outcome == Outcome::Committed && self.outcome()? == Outcome::Committed {
            self.discard(&self.source)?;
        }
        if_exists(fs::remove_dir_all(self.trash(&self.source)))?;
        match if_exists(fs::remove_dir(tickets(&self.source))) {
            // Another move of this file has begun.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => sync_parent(&self.source),
            removed => removed.and_then(|_| sync_parent(&self.source)),
        }
    }
}

/// The target of a move of the file at `path` that is committed but not cleaned up.
pub(crate) fn moved_to(path: &Path) -> Option<PathBuf> {
    path.read_link().ok().filter(|_| tickets(path).exists())
}

/// Revokes every move of the file at `path`, before a guest opens it. Returns the target of a move that is committed but not
/// cleaned up; the guest must use that path, because the link will be removed.
pub(crate) fn settle_before_start(path: &Path) -> io::Result<Option<PathBuf>> {
    /// As many symbolic links as the kernel follows.
    const LINKS_MAX: usize = 40;
    let (mut at, mut moved) = (path.to_owned(), None);
    for _ in 0..LINKS_MAX {
        let entries = match fs::read_dir(tickets(&at)) {
            // The start reports what is wrong with such a path.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
            entries => Some(entries?),
        };
        let is_moving = entries.is_some();
        entries.into_iter().flatten().try_for_each(|ticket| remove(&ticket?.path()))?;
        if is_moving {
            sync_parent(&at)?;
        }
        match at.read_link() {
            Ok(link) => at = at.with_file_name("").join(link),
            Err(error) if is_moving && error.kind() != ErrorKind::InvalidInput => return Err(error),
            Err(_) => break,
        }
        moved = is_moving.then(|| at.clone()).or(moved);
    }
    Ok(moved)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::io::Write;

    /// A plan for the file `source`, whose target is in the directory `to`.
    pub(crate) fn plan(disk: &str, source: &Path, to: &Path) -> Plan {
        Plan {
            id: uuid::Uuid::new_v4().to_string(),
            disk: disk.to_owned(),
            configured: source.to_owned(),
            source: source.to_owned(),
            inode: source.metadata().unwrap().ino(),
            target: to.join(source.file_name().unwrap()),
            is_qcow2: false,
        }
    }

    fn prepared() -> (tempfile::TempDir, Plan) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        fs::write(dir.path().join("a/disk"), "old").unwrap();
        let plan = plan("disk", &dir.path().join("a/disk"), &dir.path().join("b"));
        plan.prepare().unwrap().write_all(b"new").unwrap();
        (dir, plan)
    }

    fn files(dir: &tempfile::TempDir) -> Vec<String> {
        let names = |side| dir.path().join(side).read_dir().unwrap().map(|entry| entry.unwrap().path());
        let paths = names("a").chain(names("b"));
        paths.map(|path| path.strip_prefix(dir.path()).unwrap().display().to_string()).collect()
    }

    #[test]
    fn after_a_commit_both_paths_lead_to_the_copy_until_the_clean_up() {
        let (dir, plan) = prepared();
        assert!(plan.commit().unwrap() && plan.commit().unwrap());
        assert_eq!(fs::read_to_string(&plan.source).unwrap(), "new");
        assert_eq!(settle_before_start(&plan.source).unwrap(), Some(plan.target.clone()));
        assert_eq!(plan.decide().unwrap(), Outcome::Committed);
        plan.clean_up(Outcome::Committed).unwrap();
        // Repeated by a node that did not see the end.
        plan.clean_up(plan.decide().unwrap()).unwrap();
        assert_eq!(files(&dir), ["b/disk"]);
    }

    #[test]
    fn a_start_revokes_the_move_also_through_a_link() {
        let (dir, plan) = prepared();
        std::os::unix::fs::symlink("a/disk", dir.path().join("link")).unwrap();
        assert_eq!(settle_before_start(&dir.path().join("link")).unwrap(), None);
        assert!(!plan.commit().unwrap());
        plan.clean_up(plan.decide().unwrap()).unwrap();
        assert_eq!(fs::read_to_string(&plan.source).unwrap(), "old");
        assert_eq!(files(&dir), ["a/disk"]);
    }

    #[test]
    fn a_late_commit_cannot_use_the_ticket_of_the_next_move() {
        let (_dir, first) = prepared();
        first.clean_up(first.decide().unwrap()).unwrap();
        let second = Plan { id: "second".into(), ..first.clone() };
        second.prepare().unwrap();
        assert!(!first.commit().unwrap());
        first.clean_up(first.decide().unwrap()).unwrap();
        assert!(second.is_open().unwrap());
    }

    #[test]
    fn a_late_clean_up_cannot_delete_the_image_of_the_next_move() {
        let (dir, first) = prepared();
        first.clean_up(first.decide().unwrap()).unwrap();
        first.discard(&first.source).unwrap();
        let second = Plan { id: "second".into(), ..first.clone() };
        second.prepare().unwrap();
        assert!(second.commit().unwrap());
        second.clean_up(Outcome::Committed).unwrap();
        first.discard(&first.target).unwrap();
        assert_eq!(files(&dir), ["b/disk"]);
    }

    #[test]
    fn no_file_of_a_user_is_deleted() {
        let (dir, plan) = prepared();
        let taken = Plan { id: "second".into(), ..plan.clone() };
        assert_eq!(taken.prepare().unwrap_err().kind(), ErrorKind::AlreadyExists);
        taken.clean_up(taken.decide().unwrap()).unwrap();
        assert!(plan.commit().unwrap());
        fs::remove_file(&plan.source).unwrap();
        assert_eq!(plan.decide().unwrap(), Outcome::Unknown);
        plan.clean_up(Outcome::Unknown).unwrap();
        assert_eq!(files(&dir), ["b/disk"]);
    }
}
