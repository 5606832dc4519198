//! Removing and replacing names. A regular file that would die while somebody needs it becomes an orphan instead.

use super::names::Namespace;
use crate::backing::{Slot, State};
use crate::coherence::Excluded;
use crate::journal::Once;
use crate::request::{Call, Done, Fail};
use crate::snapshots::{Catalog, Subvolumes};
use crate::state::{Change, Exclusive};
use csv_proto::{Attr, Rename, RmDir, Unlink, component, file_id};
use csv_types::FileId;
use rustix::io::Errno;

const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;

impl Namespace {
    /// Ends the delegation of what has a name. A holder that hangs must not be waited for with the parent locked.
    async fn recall_named(&self, call: &Call, dir: FileId, name: &[u8]) -> Result<Option<Excluded>, Errno> {
        let has_logs = !self.state.lock().directories.nodes().is_empty();
        match has_logs.then(|| file_id(self.fs.names().lookup(dir, name).ok()?.file).ok()).flatten() {
            Some(file) => self.directories.exclude(file, call.at.node).await.map(Some),
            None => Ok(None),
        }
    }

    pub(crate) async fn unlink(&self, call: &Call, unlink: Unlink) -> Result<Done, Fail> {
        let (parent, name) = (file_id(unlink.parent)?, component(&unlink.name)?);
        if call.applied.is_some() {
            return Ok(Done::nothing());
        }
        let file = {
            let _names = self.state.locks.exclusive(parent).await;
            let attr = self.fs.names().lookup(parent, name)?;
            let file = file_id(attr.file)?;
            // The holder of the directory may still be returning it.
            let _excluded = self.directories.exclude(file, call.at.node).await?;
            let (_lock, last) = self.last_name(file, &attr).await?;
            // Another node may be about to open it.
            if last && self.state.lock().leases.has_other_holder(file, call.at.node) {
                self.orphans.linger(file, &attr);
            }
            let once = self.removing(call, parent, name, file);
            let removal = last.then(|| self.orphans.begin_removal(file, call.at.node));
            if removal.as_ref().is_some_and(|removal| removal.needs_orphan) {
                once.run_plain(|| self.fs.orphans().unlink_into(parent, name, file))?;
                self.orphans.orphaned(file);
            } else {
                once.run_plain(|| self.fs.names().unlink(parent, name))?;
                self.died(file, last);
            }
            file
        };
        self.holders
            .changed(call.at.node, &[Change::directory_told(parent), Change::attr_untold(file)])
            .await;
        Ok(self.removed_answer(call.at.node, parent))
    }

    /// The change after which `name` no longer refers to `file`.
    fn removing<'a>(&'a self, call: &'a Call, parent: FileId, name: &[u8], file: FileId) -> Once<'a> {
        self.durability.once(call, Some(State::ChangingName(Slot::new(parent, name, file.ino))))
    }

    pub(crate) async fn rmdir(&self, call: &Call, rmdir: RmDir) -> Result<Done, Fail> {
        let (parent, name) = (file_id(rmdir.parent)?, component(&rmdir.name)?);
        if call.applied.is_some() {
            return Ok(Done::nothing());
        }
        let _recalled = self.recall_named(call, parent, name).await?;
        let (dir, _excluded) = {
            let _names = self.state.locks.exclusive(parent).await;
            let dir = file_id(self.fs.names().lookup(parent, name)?.file)?;
            Catalog(&self.snapshots).check_movable(dir)?;
            Subvolumes(&self.snapshots).check_movable(parent, name, dir)?;
            let excluded = self.directories.exclude(dir, call.at.node).await?;
            self.removing(call, parent, name, dir).run_plain(|| self.fs.names().rmdir(parent, name))?;
            (dir, excluded)
        };
        self.holders.changed(call.at.node, &[Change::directory_told(parent), Change::directory(dir)]).await;
        Ok(self.removed_answer(call.at.node, parent))
    }

    pub(crate) async fn rename(&self, call: &Call, rename: Rename) -> Result<Done, Fail> {
        let (parent, name) = (file_id(rename.parent)?, component(&rename.name)?);
        let (new_parent, new_name) = (file_id(rename.new_parent)?, component(&rename.new_name)?);
        if call.applied.is_some() {
            return Ok(Done::nothing());
        }
        let mut changes = vec![Change::directory_told(parent), Change::directory_told(new_parent)];
        let _recalled = (
            self.recall_named(call, parent, name).await?,
            self.recall_named(call, new_parent, new_name).await?,
        );
        let mut excluded = Vec::new();
        {
            // In order of their ids, so that two renames cannot wait for each other.
            let (first, second) = (parent.min(new_parent), parent.max(new_parent));
            let _first = self.state.locks.exclusive(first).await;
            let _second = if first == second { None } else { Some(self.state.locks.exclusive(second).await) };
            let target = self.fs.names().existing(new_parent, new_name)?;
            let source = self.fs.names().lookup(parent, name)?;
            for (dir, name, attr) in
                target.iter().map(|attr| (new_parent, new_name, attr)).chain([(parent, name, &source)])
            {
                Catalog(&self.snapshots).check_movable(file_id(attr.file)?)?;
                Subvolumes(&self.snapshots).check_movable(dir, name, file_id(attr.file)?)?;
                excluded.push(self.directories.exclude(file_id(attr.file)?, call.at.node).await?);
            }
            Subvolumes(&self.snapshots).check_same(parent, new_parent)?;
            let once = self.removing(call, parent, name, file_id(source.file)?);
            changes.push(moved(&source)?);
            match target {
                Some(target) if rename.flags == 0 && target.file != source.file => {
                    changes.push(moved(&target)?);
                    self.rename_over(call, once, &target, (parent, name), (new_parent, new_name)).await?;
                }
                other => {
                    if let Some(target) = other {
                        changes.push(moved(&target)?);
                    }
                    let change = || self.fs.names().rename(parent, name, new_parent, new_name, rename.flags);
                    once.run_plain(|| match change() {
                        Err(Errno::NOSPC)
                            if call.cred.uid == 0 && self.fs.is_of_disk_move(new_parent, new_name) =>
                        {
                            self.fs.with_reserve(change)
                        }
                        changed => changed,
                    })?;
                }
            }
        }
        self.holders.changed(call.at.node, &changes).await;
        Ok(self.renamed_answer(call.at.node, parent, new_parent))
    }

    /// Replaces `target`. If it is needed it first gets its orphan name, so that it has a name at every moment and
    /// the replaced name never points nowhere.
    async fn rename_over(
        &self,
        call: &Call,
        once: Once<'_>,
        target: &Attr,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
    ) -> Result<(), Fail> {
        let file = file_id(target.file)?;
        let (_lock, last) = self.last_name(file, target).await?;
        if last {
            self.orphans.linger(file, target);
        }
        let rename = || {
            once.run_plain(|| self.fs.with_reserve(|| self.fs.names().rename(from.0, from.1, to.0, to.1, 0)))
        };
        let removal = last.then(|| self.orphans.begin_removal(file, call.at.node));
        if !removal.as_ref().is_some_and(|removal| removal.needs_orphan) {
            rename()?;
            self.died(file, last);
            return Ok(());
        }
        let kept_before = self.fs.orphans().contains(file);
        self.fs.orphans().link(file)?;
        if let Err(fail) = rename() {
            if !kept_before && let Err(undo) = self.fs.orphans().delete(file) {
                self.state.events.report(
                    "orphan",
                    format!("file {file} still has an orphan link in addition to its own name: {undo}"),
                );
            }
            return Err(fail);
        }
        self.orphans.orphaned(file);
        Ok(())
    }

    /// Is the name by which `file` was found its last one? True of regular files only. The link count is read again
    /// under the file's lock, which is handed over: two names in two directories can be on their way out at once, and
    /// one of them is the last.
    async fn last_name(&self, file: FileId, found: &Attr) -> Result<(Option<Exclusive>, bool), Fail> {
        // Never a directory's lock: those are taken in the order of their ids.
        if !is_regular(found) {
            return Ok((None, false));
        }
        let lock = self.state.locks.exclusive(file).await;
        let last = self.fs.attr(file)?.nlink <= 1;
        Ok((Some(lock), last))
    }

    /// A name of a file that nobody needed is gone; with the last one its descriptors here must go too.
    fn died(&self, file: FileId, last: bool) {
        if last {
            self.fs.forget(file);
        }
    }
}

fn is_regular(attr: &Attr) -> bool {
    attr.mode & S_IFMT == S_IFREG
}

/// What a rename does to the file that it moves or replaces. A directory's `..` is a name in it.
fn moved(attr: &Attr) -> Result<Change, Fail> {
    let file = file_id(attr.file)?;
    Ok(if is_regular(attr) { Change::attr_untold(file) } else { Change::directory(file) })
}
