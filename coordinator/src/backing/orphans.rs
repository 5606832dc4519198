//! Files without a name that somebody still has open or that are granted: `/.csvfs/orphans/<ino>.<generation>`.
//!
//! A crash of the coordinator so frees no block under a layout; the next coordinator finds the list and deletes
//! after its grace period what nobody reclaimed. The set in memory mirrors the directory: link counts that are
//! reported leave our own name out.

use super::{BackingFs, Result, component};
use csv_types::FileId;
use rustix::fs::AtFlags;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ffi::CString;

#[derive(Debug, Default)]
pub(super) struct OrphanSet(BTreeSet<FileId>);

/// The directory of orphans.
#[derive(Debug, Clone, Copy)]
pub struct OrphanDir<'a> {
    fs: &'a BackingFs,
}

impl BackingFs {
    /// See [`OrphanDir`].
    #[must_use]
    pub fn orphans(&self) -> OrphanDir<'_> {
        OrphanDir { fs: self }
    }
}

impl OrphanDir<'_> {
    /// Takes away a name and keeps the file as an orphan: in place of `unlink`.
    ///
    /// # Errors
    /// ENOENT when the name stands for another file (by now) or none; else as rename.
    pub fn unlink_into(&self, parent: FileId, name: &[u8], file: FileId) -> Result<()> {
        self.fs.with_reserve(|| self.rename_to_orphan(parent, name, file))
    }

    fn rename_to_orphan(&self, parent: FileId, name: &[u8], file: FileId) -> Result<()> {
        if self.fs.names().lookup(parent, name)?.file != Some(file.into()) {
            return Err(Errno::NOENT);
        }
        let mut orphans = self.fs.orphans.lock();
        let (dir, name) = (self.fs.fds.open_path(parent)?, component(name)?);
        if orphans.0.contains(&file) {
            // A rename onto another name of the same file would do nothing at all.
            return self.fs.name_changes.change(|| rustix::fs::unlinkat(&dir, &name, AtFlags::empty()));
        }
        let (orphans_dir, orphan) = (self.fs.fds.open_path(self.fs.orphans_dir)?, orphan_name(file)?);
        self.fs.name_changes.change(|| rustix::fs::renameat(&dir, &name, &orphans_dir, &orphan))?;
        orphans.0.insert(file);
        Ok(())
    }

    /// Gives a file its orphan name beside those it has: before a rename that replaces its last one, so that the
    /// name never points nowhere. If the rename fails, `delete` undoes this.
    ///
    /// # Errors
    /// As link; nothing when it is an orphan already.
    pub fn link(&self, file: FileId) -> Result<()> {
        self.fs.with_reserve(|| self.link_as_orphan(file))
    }

    fn link_as_orphan(&self, file: FileId) -> Result<()> {
        let mut orphans = self.fs.orphans.lock();
        if orphans.0.contains(&file) {
            return Ok(());
        }
        let orphans_dir = self.fs.fds.open_path(self.fs.orphans_dir)?;
        let fd = self.fs.fds.open_path(file)?;
        rustix::fs::linkat(&fd, c"", &orphans_dir, &orphan_name(file)?, AtFlags::EMPTY_PATH)?;
        orphans.0.insert(file);
        Ok(())
    }

    /// Takes the orphan name away; with the last name the file dies. Its cached descriptors go too.
    ///
    /// # Errors
    /// ENOENT when it is no orphan; else as unlink.
    pub fn delete(&self, file: FileId) -> Result<()> {
        let mut orphans = self.fs.orphans.lock();
        rustix::fs::unlinkat(
            self.fs.fds.open_path(self.fs.orphans_dir)?,
            &orphan_name(file)?,
            AtFlags::empty(),
        )?;
        orphans.0.remove(&file);
        drop(orphans);
        self.fs.forget(file);
        Ok(())
    }

    /// Runs `link` unless the file is an orphan, which it cannot become meanwhile. An orphan may be truncated.
    pub(super) fn unless_orphan(&self, file: FileId, link: impl FnOnce() -> Result<()>) -> Result<()> {
        let orphans = self.fs.orphans.lock();
        if orphans.0.contains(&file) { Err(Errno::NOENT) } else { link() }
    }

    /// All orphans, in order of their ids.
    #[must_use]
    pub fn all(&self) -> Vec<FileId> {
        self.fs.orphans.lock().0.iter().copied().collect()
    }

    /// Is it one?
    #[must_use]
    pub fn contains(&self, file: FileId) -> bool {
        self.fs.orphans.lock().0.contains(&file)
    }

    /// Fills the set from the directory. A name that is none of ours stays where it is, with a warning.
    pub(super) fn load(&self) -> Result<()> {
        let mut cookie = 0;
        loop {
            let page = self.fs.names().internal_readdir(self.fs.orphans_dir, cookie, 64 << 10)?;
            for entry in &page.entries {
                match parse_name(&entry.name) {
                    Some(file) => {
                        self.fs.orphans.lock().0.insert(file);
                    }
                    None if matches!(entry.name.as_ref(), b"." | b"..") => {}
                    None => {
                        tracing::warn!(name = %entry.name.escape_ascii(), "ignoring an unknown name in the orphan directory");
                    }
                }
                cookie = entry.cookie;
            }
            if page.end {
                return Ok(());
            }
        }
    }
}

fn orphan_name(file: FileId) -> Result<CString> {
    CString::new(file.to_string()).map_err(|_| Errno::INVAL)
}

fn parse_name(name: &[u8]) -> Option<FileId> {
    let (ino, generation) = std::str::from_utf8(name).ok()?.split_once('.')?;
    let file = FileId { ino: ino.parse().ok()?, generation: generation.parse().ok()? };
    // Only the one spelling that `orphan_name` gives: "007.1" would never be found again.
    (file.to_string().as_bytes() == name && file.ino != 0).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_spelling_is_an_orphan_name() {
        let file = FileId { ino: 77, generation: 4_000_000_000 };
        assert_eq!(parse_name(orphan_name(file).unwrap().as_bytes()), Some(file));
        for bad in [&b"."[..], b"..", b"077.1", b"77", b"77.x", b"0.1", b"77.1.2", b"\xff.1", b"+7.1"] {
            assert_eq!(parse_name(bad), None, "{}", bad.escape_ascii());
        }
    }
}
