//! Applies the changes of a node's log to the file system.
//!
//! The node holds all that they touch, so no lock is needed and none can be refused. Each can be repeated until the next change of
//! names has been applied. They do not count in [`super::super::name_changes`], since the intent log never names a delegated directory.

use super::super::attr::set_attr_of;
use super::super::data::pwrite_full;
use super::super::{BackingFs, Result, component, id_in};
use csv_proto::change::Kind;
use csv_proto::{Change, Created, Linked, Modified, Moved, Removed, SetAttr, Time};
use csv_types::{FileId, NodeId};
use rustix::fs::{AtFlags, RenameFlags};
use rustix::io::Errno;
use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Keeps the last directory and class open, since the next change probably has the same.
#[derive(Debug)]
pub(crate) struct Applier<'a> {
    fs: &'a BackingFs,
    node: NodeId,
    dir: Option<(FileId, Arc<OwnedFd>)>,
    stock: Option<(u32, Arc<OwnedFd>)>,
    /// The volume or a subvolume was full.
    pub(crate) has_used_credit: bool,
}

fn cached<K: PartialEq>(
    last: &mut Option<(K, Arc<OwnedFd>)>,
    key: K,
    open: impl FnOnce() -> Result<OwnedFd>,
) -> Result<Arc<OwnedFd>> {
    match last {
        Some((known, fd)) if *known == key => Ok(fd.clone()),
        Some(_) | None => Ok(last.insert((key, Arc::new(open()?))).1.clone()),
    }
}

impl<'a> Applier<'a> {
    pub(crate) fn new(fs: &'a BackingFs, node: NodeId) -> Applier<'a> {
        Applier { fs, node, dir: None, stock: None, has_used_credit: false }
    }

    /// With `keeps_victim`, a file that loses its name becomes an orphan.
    pub(crate) fn apply(&mut self, change: &Change, keeps_victim: bool) -> Result<()> {
        loop {
            match self.attempt(change, keeps_victim) {
                Err(Errno::NOSPC | Errno::DQUOT) if self.fs.change_logs().release_credit(self.node)? => {
                    self.has_used_credit = true;
                }
                outcome => return outcome,
            }
        }
    }

    fn attempt(&mut self, change: &Change, keeps_victim: bool) -> Result<()> {
        let (file, at) = (id_in(change.file)?, change.at);
        match change.kind.as_ref().ok_or(Errno::NOSYS)? {
            Kind::Created(created) => self.create(file, at, created),
            Kind::Linked(linked) => self.link(file, at, linked),
            Kind::Removed(removed) => self.remove(file, at, removed, keeps_victim),
            Kind::Moved(moved) => self.rename(file, at, moved, keeps_victim),
            Kind::Modified(modified) => match self.modify(file, at, modified) {
                // A later change has deleted it.
                Err(Errno::STALE) => Ok(()),
                outcome => outcome,
            },
        }
    }

    fn open_dir(&mut self, dir: FileId) -> Result<Arc<OwnedFd>> {
        cached(&mut self.dir, dir, || self.fs.fds.open_dir(dir))
    }

    fn named(&self, dir: &OwnedFd, name: &CStr) -> Result<Option<FileId>> {
        match self.fs.fds.id_at(dir, name) {
            Err(Errno::NOENT) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Changes the names of a directory, and gives it the times that the node has shown.
    fn in_dir(
        &self,
        (dir, fd): (FileId, &OwnedFd),
        at: Option<Time>,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.fs.change_times.backdated(dir, fd, at, || {
            change()?;
            set_attr_of(fd, &SetAttr { mtime: at, ..SetAttr::default() })
        })
    }

    fn create(&mut self, file: FileId, at: Option<Time>, created: &Created) -> Result<()> {
        let (dir, name, logs) = (id_in(created.dir)?, component(&created.name)?, self.fs.change_logs());
        let (to, fd) = (self.open_dir(dir)?, self.fs.fds.any_fd(file)?);
        let stock = cached(&mut self.stock, created.class, || logs.open_stock(self.node, created.class))?;
        let give_name = || {
            // No crash may leave it under its name with root as the owner.
            set_attr_of(&fd, &created.attr.unwrap_or_default())?;
            match rustix::fs::renameat_with(
                &stock,
                created.spare.to_string(),
                &to,
                &name,
                RenameFlags::NOREPLACE,
            ) {
                Err(Errno::NOENT) if self.named(&to, &name)? == Some(file) => Ok(()),
                outcome => outcome,
            }
        };
        self.in_dir((dir, &to), at, || self.fs.change_times.backdated(file, &fd, at, give_name))
    }

    fn link(&mut self, file: FileId, at: Option<Time>, linked: &Linked) -> Result<()> {
        let (dir, name) = (id_in(linked.dir)?, component(&linked.name)?);
        let (to, fd) = (self.open_dir(dir)?, self.fs.fds.any_fd(file)?);
        let link = || match rustix::fs::linkat(&fd, c"", &to, &name, AtFlags::EMPTY_PATH) {
            Err(Errno::EXIST) if self.named(&to, &name)? == Some(file) => Ok(()),
            outcome => outcome,
        };
        self.in_dir((dir, &to), at, || self.fs.change_times.backdated(file, &fd, at, link))
    }

    fn remove(&mut self, file: FileId, at: Option<Time>, removed: &Removed, is_kept: bool) -> Result<()> {
        let (dir, name) = (id_in(removed.dir)?, component(&removed.name)?);
        let (fd, flags) =
            (self.open_dir(dir)?, if removed.is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() });
        self.in_dir((dir, &fd), at, || match self.named(&fd, &name)? {
            None => Ok(()),
            Some(found) if found != file => Err(Errno::STALE),
            Some(_) if removed.has_other_name => {
                let unlink = || rustix::fs::unlinkat(&fd, &name, flags);
                self.fs.change_times.backdated(file, &*self.fs.fds.any_fd(file)?, at, unlink)
            }
            Some(_) if is_kept => self.fs.orphans().unlink_into(dir, &removed.name, file),
            Some(_) => rustix::fs::unlinkat(&fd, &name, flags).map(|()| self.fs.forget(file)),
        })
    }

    fn rename(&mut self, file: FileId, at: Option<Time>, moved: &Moved, keeps_victim: bool) -> Result<()> {
        let (dir, new_dir, victim) = (id_in(moved.dir)?, id_in(moved.new_dir)?, id_in(moved.replaced).ok());
        let (name, new_name) = (component(&moved.name)?, component(&moved.new_name)?);
        let (from, to, fd) = (self.open_dir(dir)?, self.open_dir(new_dir)?, self.fs.fds.any_fd(file)?);
        let change = || {
            let found = (self.named(&from, &name)?, self.named(&to, &new_name)?);
            if found != (Some(file), victim) {
                return if found == (None, Some(file)) { Ok(()) } else { Err(Errno::STALE) };
            }
            victim.filter(|_| keeps_victim).map_or(Ok(()), |victim| self.fs.orphans().link(victim))?;
            self.fs.with_reserve(|| rustix::fs::renameat(&from, &name, &to, &new_name))?;
            victim.into_iter().filter(|_| !keeps_victim).for_each(|victim| self.fs.forget(victim));
            Ok(())
        };
        let change = || self.fs.change_times.backdated(file, &fd, at, change);
        self.in_dir((dir, &from), at, || {
            if dir == new_dir { change() } else { self.in_dir((new_dir, &to), at, change) }
        })
    }

    fn modify(&self, file: FileId, at: Option<Time>, modified: &Modified) -> Result<()> {
        let fd =
            if modified.data.is_empty() { self.fs.fds.any_fd(file)? } else { self.fs.changing_fd(file)? };
        self.fs.change_times.backdated(file, &fd, at, || {
            pwrite_full(&fd, &modified.data, modified.offset)?;
            if modified.removes_acl {
                let name = c"system.posix_acl_access";
                let by_path = |path| rustix::fs::removexattr(path, name);
                match super::super::or_by_path(rustix::fs::fremovexattr(&fd, name), &fd, by_path) {
                    Ok(()) | Err(Errno::NODATA) => {}
                    Err(errno) => return Err(errno),
                }
            }
            set_attr_of(&fd, &modified.attr.unwrap_or_default())
        })
    }
}
