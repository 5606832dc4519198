//! Names: looking up, creating, linking, renaming, removing.
//!
//! What creates must run inside a [`super::CredScope`], or the file belongs to root. The attributes of a new file
//! are read through its name right afterwards; who lets two threads work on one name at once gets what a local
//! caller would get from stat.

use super::attr::decode_dev;
use super::{BackingFs, Result, component};
use csv_proto::Attr;
use csv_types::FileId;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A name that appears and vanishes under a create more often than this is somebody's attack.
const CREATE_TRIES_MAX: u32 = 16;

/// The names in the directories.
#[derive(Debug, Clone, Copy)]
pub struct Names<'a> {
    pub(super) fs: &'a BackingFs,
}

impl BackingFs {
    /// See [`Names`].
    #[must_use]
    pub fn names(&self) -> Names<'_> {
        Names { fs: self }
    }
}

impl Names<'_> {
    /// What `name` in `parent` is. `.` and `..` will do; the root's `..` is the root.
    ///
    /// # Errors
    /// ENOENT, ENOTDIR, ENAMETOOLONG; ENOENT for the hidden directory.
    pub fn lookup(&self, parent: FileId, name: &[u8]) -> Result<Attr> {
        if self.fs.is_hidden(parent, name) {
            return Err(Errno::NOENT);
        }
        self.internal_lookup(parent, name)
    }

    /// What a name refers to, if it exists.
    pub(crate) fn existing(&self, parent: FileId, name: &[u8]) -> Result<Option<Attr>> {
        match self.lookup(parent, name) {
            Err(Errno::NOENT) => Ok(None),
            other => other.map(Some),
        }
    }

    /// As `lookup`, and sees the hidden directory.
    ///
    /// # Errors
    /// See `lookup`.
    pub fn internal_lookup(&self, parent: FileId, name: &[u8]) -> Result<Attr> {
        let name = match name {
            b"." => c".".to_owned(),
            b".." => c"..".to_owned(),
            name => component(name)?,
        };
        self.lookup_at(&self.fs.fds.open_path(parent)?, &name)
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// EINVAL when it is none.
    pub fn readlink(&self, file: FileId) -> Result<Vec<u8>> {
        let fd = self.fs.fds.open_path(file)?;
        match rustix::fs::readlinkat(&fd, c"", Vec::new()) {
            // What the kernel says of an empty path on something else than a symbolic link.
            Err(Errno::NOENT) => Err(Errno::INVAL),
            other => Ok(other?.into_bytes()),
        }
    }

    /// A node of any type but directory and symbolic link; `rdev` in the kernel's 32-bit form.
    ///
    /// # Errors
    /// As mknod; EPERM for the hidden name.
    pub fn mknod(&self, parent: FileId, name: &[u8], mode: u32, rdev: u32) -> Result<Attr> {
        let (dir, name) = self.place(parent, name)?;
        let kind = FileType::from_raw_mode(mode);
        rustix::fs::mknodat(&dir, &name, kind, Mode::from_raw_mode(mode & 0o7777), decode_dev(rdev))?;
        self.lookup_at(&dir, &name)
    }

    /// A directory.
    ///
    /// # Errors
    /// As mkdir; EPERM for the hidden name.
    pub fn mkdir(&self, parent: FileId, name: &[u8], mode: u32) -> Result<Attr> {
        if self.fs.is_hidden(parent, name) {
            return Err(Errno::PERM);
        }
        self.internal_mkdir(parent, name, mode)
    }

    /// As `mkdir`, and may use the hidden name.
    ///
    /// # Errors
    /// As mkdir.
    pub fn internal_mkdir(&self, parent: FileId, name: &[u8], mode: u32) -> Result<Attr> {
        let (dir, name) = (self.fs.fds.open_path(parent)?, component(name)?);
        self.fs
            .name_changes
            .change(|| rustix::fs::mkdirat(&dir, &name, Mode::from_raw_mode(mode & 0o7777)))?;
        self.lookup_at(&dir, &name)
    }

    /// A symbolic link.
    ///
    /// # Errors
    /// As symlink; EPERM for the hidden name.
    pub fn symlink(&self, parent: FileId, name: &[u8], target: &[u8]) -> Result<Attr> {
        let (dir, name) = self.place(parent, name)?;
        let target = CString::new(target).map_err(|_| Errno::INVAL)?;
        rustix::fs::symlinkat(&target, &dir, &name)?;
        self.lookup_at(&dir, &name)
    }

    /// A further name for a file (for a symbolic link itself, too).
    ///
    /// # Errors
    /// As link; ENOENT for an orphan: it has no name any more and gets none.
    pub fn link(&self, file: FileId, new_parent: FileId, new_name: &[u8]) -> Result<Attr> {
        let (dir, name) = self.place(new_parent, new_name)?;
        let fd = self.fs.fds.open_path(file)?;
        self.fs
            .orphans()
            .unless_orphan(file, || rustix::fs::linkat(&fd, c"", &dir, &name, AtFlags::EMPTY_PATH))?;
        self.fs.attr_of(&fd, file)
    }

    /// Removes a name that is no directory. Of a file that nobody needs any more, `forget` the descriptors.
    ///
    /// # Errors
    /// As unlink; ENOENT for the hidden name.
    pub fn unlink(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.remove(parent, name, AtFlags::empty())
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// As rmdir; ENOENT for the hidden name.
    pub fn rmdir(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.remove(parent, name, AtFlags::REMOVEDIR)
    }

    /// Renames. `flags`: 0, `RENAME_NOREPLACE` or `RENAME_EXCHANGE`.
    ///
    /// # Errors
    /// As renameat2; EINVAL for other flags; ENOENT from, EPERM to the hidden name.
    pub fn rename(
        &self,
        parent: FileId,
        name: &[u8],
        new_parent: FileId,
        new_name: &[u8],
        flags: u32,
    ) -> Result<()> {
        let flags = RenameFlags::from_bits_retain(flags);
        if !(RenameFlags::NOREPLACE | RenameFlags::EXCHANGE).contains(flags) {
            return Err(Errno::INVAL);
        }
        if self.fs.is_hidden(parent, name) {
            return Err(Errno::NOENT);
        }
        let (to, new_name) = self.place(new_parent, new_name)?;
        let (from, name) = (self.fs.fds.open_path(parent)?, component(name)?);
        self.fs.name_changes.change(|| rustix::fs::renameat_with(&from, &name, &to, &new_name, flags))
    }

    /// A regular file; tells whether it was there before. Of `flags` only `O_EXCL` matters: truncation is the
    /// caller's (layouts must be recalled first). What was there may be of any type.
    ///
    /// # Errors
    /// As open with `O_CREAT`; EPERM for the hidden name.
    pub fn create(&self, parent: FileId, name: &[u8], mode: u32, flags: u32) -> Result<(Attr, bool)> {
        let (dir, name) = self.place(parent, name)?;
        let exclusive = flags & OFlags::EXCL.bits() != 0;
        let mode = Mode::from_raw_mode(mode & 0o7777);
        for _ in 0..CREATE_TRIES_MAX {
            match self.create_at(&dir, &name, mode) {
                Ok((file, fd)) => return Ok((self.fs.attr_of(&fd, file)?, false)),
                Err(Errno::EXIST) if !exclusive => match self.lookup_at(&dir, &name) {
                    // Removed in between: create it after all.
                    Err(Errno::NOENT) => {}
                    other => return Ok((other?, true)),
                },
                Err(errno) => return Err(errno),
            }
        }
        Err(Errno::BUSY)
    }

    /// Makes a regular file and keeps it open. That is always exclusive: so it is known whether the file is
    /// new, and nothing existing is ever opened.
    pub(super) fn create_at(&self, dir: &OwnedFd, name: &CStr, mode: Mode) -> Result<(FileId, Arc<OwnedFd>)> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = Arc::new(rustix::fs::openat(dir, name, flags, mode)?);
        let file = self.fs.fds.id_of(&fd)?;
        self.fs.fds.keep(file, false, &fd);
        Ok((file, fd))
    }

    /// Attributes and id of a directory's entry, without following a symbolic link.
    pub(super) fn lookup_at(&self, dir: &OwnedFd, name: &CStr) -> Result<Attr> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(dir, name, flags, Mode::empty())?;
        let file = self.fs.fds.id_of(&fd)?;
        self.fs.attr_of(&fd, file)
    }

    /// Where something new is to be put.
    fn place(&self, parent: FileId, name: &[u8]) -> Result<(OwnedFd, CString)> {
        if self.fs.is_hidden(parent, name) {
            return Err(Errno::PERM);
        }
        Ok((self.fs.fds.open_path(parent)?, component(name)?))
    }

    fn remove(&self, parent: FileId, name: &[u8], flags: AtFlags) -> Result<()> {
        if self.fs.is_hidden(parent, name) {
            return Err(Errno::NOENT);
        }
        let (name, dir) = (component(name)?, self.fs.fds.open_path(parent)?);
        self.fs.name_changes.change(|| rustix::fs::unlinkat(&dir, &name, flags))
    }
}
