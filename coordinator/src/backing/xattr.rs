//! Extended attributes, of symbolic links themselves too. `trusted.csv.*` is ours: nobody reads, lists or
//! changes it through these functions. POSIX ACLs are the attributes `system.posix_acl_*`.

use super::{BackingFs, Result, or_by_path, proc_path};
use csv_proto::Attr;
use csv_types::FileId;
use rustix::fs::{AtFlags, FileType, Mode, XattrFlags};
use rustix::io::Errno;
use std::ffi::CString;
use std::os::fd::OwnedFd;

/// Prefix of the attributes that are ours.
pub(super) const OWN_PREFIX: &[u8] = b"trusted.csv.";
/// A program's capabilities (setcap(8)).
pub(crate) const CAPABILITY: &str = "security.capability";
const TRUSTED_PREFIX: &[u8] = b"trusted.";
/// XATTR_NAME_MAX.
const NAME_BYTES_MAX: usize = 255;
/// XATTR_SIZE_MAX and XATTR_LIST_MAX.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// An attribute that grows between asking for its size and reading it is read again this often.
const TRIES_MAX: u32 = 8;

/// The extended attributes of files.
#[derive(Debug, Clone, Copy)]
pub struct Xattrs<'a> {
    fs: &'a BackingFs,
}

impl BackingFs {
    /// See [`Xattrs`].
    #[must_use]
    pub fn xattrs(&self) -> Xattrs<'_> {
        Xattrs { fs: self }
    }
}

impl Xattrs<'_> {
    /// Sets an attribute; `flags` as in setxattr(2). `acl_kill_sgid` clears the set-group-id bit, for an access
    /// ACL set by somebody outside the file's group.
    ///
    /// # Errors
    /// As setxattr; EPERM for our own names.
    pub fn setxattr(
        &self,
        file: FileId,
        name: &[u8],
        value: &[u8],
        flags: u32,
        acl_kill_sgid: bool,
    ) -> Result<()> {
        refuse_own(name)?;
        let name = attribute_name(name)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(Errno::TOOBIG);
        }
        let known = XattrFlags::CREATE | XattrFlags::REPLACE;
        let flags = XattrFlags::from_bits_retain(flags);
        if !known.contains(flags) {
            return Err(Errno::INVAL);
        }
        let fd = self.fs.fds.open_path(file)?;
        let path = proc_path(&fd);
        self.fs.change_attr(file, &fd, || rustix::fs::setxattr(&path, &name, value, flags))?;
        if acl_kill_sgid {
            let mode = rustix::fs::fstat(&fd)?.st_mode;
            if FileType::from_raw_mode(mode) != FileType::Symlink && mode & 0o2000 != 0 {
                let mode = Mode::from_raw_mode(mode & 0o5777);
                rustix::fs::chmodat(rustix::fs::CWD, &path, mode, AtFlags::empty())?;
            }
        }
        Ok(())
    }

    /// Takes a program's capabilities away, as the kernel does before a write by whomever. Durable when it returns: the
    /// writes that follow are made durable without this file system.
    ///
    /// # Errors
    /// As removexattr and fsync.
    pub fn drop_capability(&self, file: FileId) -> Result<()> {
        let fd = self.fs.fds.data_fd(file)?;
        match rustix::fs::fgetxattr(&fd, CAPABILITY, &mut [0_u8; 0][..]) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => return Ok(()),
            other => other?,
        };
        match rustix::fs::fremovexattr(&fd, CAPABILITY) {
            Err(Errno::NODATA) => Ok(()),
            other => other,
        }?;
        self.fs.fsync(file, false)
    }

    /// An attribute's value.
    ///
    /// # Errors
    /// As getxattr; ENODATA for our own names.
    pub fn getxattr(&self, file: FileId, name: &[u8]) -> Result<Vec<u8>> {
        if name.starts_with(OWN_PREFIX) {
            return Err(Errno::NODATA);
        }
        let name = attribute_name(name)?;
        let fd = self.fs.fds.open_path(file)?;
        let path = proc_path(&fd);
        read_growing(|buf| rustix::fs::getxattr(&path, &name, buf))
    }

    /// Names of the attributes, without ours; `trusted.*` only when asked for (the kernel shows it to
    /// administrators only).
    ///
    /// # Errors
    /// As listxattr.
    pub fn listxattr(&self, file: FileId, trusted: bool) -> Result<Vec<Vec<u8>>> {
        names_of(&*self.fs.fds.any_fd(file)?, trusted)
    }

    /// Attributes of a directory, with which extended attributes it has. Each change of a name asks for them,
    /// so it is opened once.
    ///
    /// # Errors
    /// ESTALE when it is gone; ENOTDIR.
    pub fn dir_attr(&self, dir: FileId) -> Result<Attr> {
        let fd = self.fs.fds.open_dir(dir)?;
        let attr = self.fs.attr_of(&fd, dir)?;
        Ok(names_of(&fd, true).map_or(attr, |names| attr.with_xattrs(&names)))
    }

    /// Removes an attribute.
    ///
    /// # Errors
    /// As removexattr; EPERM for our own names.
    pub fn removexattr(&self, file: FileId, name: &[u8]) -> Result<()> {
        refuse_own(name)?;
        let name = attribute_name(name)?;
        let fd = self.fs.fds.open_path(file)?;
        self.fs.change_attr(file, &fd, || rustix::fs::removexattr(proc_path(&fd), &name))
    }
}

/// As [`BackingFs::listxattr`], through a descriptor (`O_PATH` too).
pub(super) fn names_of(fd: &OwnedFd, trusted: bool) -> Result<Vec<Vec<u8>>> {
    let mut names = all_names_of(fd)?;
    names.retain(|name| !name.starts_with(OWN_PREFIX) && (trusted || !name.starts_with(TRUSTED_PREFIX)));
    Ok(names)
}

/// The same, with csvfs's own.
pub(super) fn all_names_of(fd: &OwnedFd) -> Result<Vec<Vec<u8>>> {
    let list = read_growing(|buf| {
        or_by_path(rustix::fs::flistxattr(fd, &mut *buf), fd, |path| rustix::fs::listxattr(path, buf))
    })?;
    Ok(list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}

fn refuse_own(name: &[u8]) -> Result<()> {
    if name.starts_with(OWN_PREFIX) { Err(Errno::PERM) } else { Ok(()) }
}

fn attribute_name(name: &[u8]) -> Result<CString> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(Errno::RANGE);
    }
    CString::new(name).map_err(|_| Errno::INVAL)
}

/// Most values are small; the largest that Linux takes fits the second try.
pub(super) fn read_growing(read: impl Fn(&mut [u8]) -> Result<usize>) -> Result<Vec<u8>> {
    let mut buf = vec![0_u8; 256];
    for _ in 0..TRIES_MAX {
        match read(&mut buf) {
            Ok(len) => {
                buf.truncate(len);
                return Ok(buf);
            }
            Err(Errno::RANGE) => buf.resize(VALUE_BYTES_MAX, 0),
            Err(errno) => return Err(errno),
        }
    }
    Err(Errno::RANGE)
}
