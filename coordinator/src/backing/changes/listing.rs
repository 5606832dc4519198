//! Reads a directory for its delegation.

use super::super::xattr::{OWN_PREFIX, all_names_of};
use super::super::{CAPABILITY, Result, SET_ID_BITS, component};
use super::{ChangeLogs, Inheritance};
use csv_proto::change_log::FILE_BYTES_MAX;
use csv_proto::{Attr, GrantedEntry};
use csv_types::FileId;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use std::os::fd::OwnedFd;

/// A larger directory is not delegated. Its grant must fit into a message.
const PAGE_BYTES: u32 = 200 << 10;

#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) attr: Attr,
    pub(crate) inheritance: Inheritance,
    /// Those with attributes could be delegated.
    pub(crate) entries: Vec<GrantedEntry>,
}

impl ChangeLogs<'_> {
    /// `None` if the directory cannot be delegated.
    pub(crate) fn list(self, dir: FileId) -> Result<Option<Listing>> {
        let (fd, page) = (self.fs.fds.open_dir(dir)?, self.fs.names().readdir(dir, 0, PAGE_BYTES)?);
        let Some(inheritance) = Inheritance::of(&fd)?.filter(|_| page.end) else { return Ok(None) };
        let attr = self.fs.xattrs().dir_attr(dir)?;
        let names = page.entries.into_iter().map(|entry| entry.name);
        let entry = |name: bytes::Bytes| {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let child = rustix::fs::openat(&fd, &component(&name)?, flags, Mode::empty())?;
            let file = self.fs.fds.id_of(&child)?;
            Ok::<_, Errno>(GrantedEntry {
                name,
                file: Some(file.into()),
                attr: self.plain_attr(&child, file)?,
            })
        };
        let entries =
            names.filter(|name| !matches!(&name[..], b"." | b"..")).map(entry).collect::<Result<_>>()?;
        Ok((attr.nlink > 0).then_some(Listing { attr, inheritance, entries }))
    }

    /// The attributes of a file whose removal, renaming and changes of attributes cannot fail and have no side effects.
    fn plain_attr(self, fd: &OwnedFd, file: FileId) -> Result<Option<Attr>> {
        let stat = rustix::fs::statx(fd, c"", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
        let mode = u32::from(stat.stx_mode);
        let is_plain = matches!(FileType::from_raw_mode(mode), FileType::RegularFile | FileType::Symlink)
            && stat.stx_nlink == 1
            && mode & SET_ID_BITS == 0
            && stat.stx_size.max(stat.stx_blocks * 512) <= FILE_BYTES_MAX
            && !stat.stx_attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND);
        if !is_plain {
            return Ok(None);
        }
        let (own, names): (Vec<_>, Vec<_>) =
            all_names_of(fd)?.into_iter().partition(|name| name.starts_with(OWN_PREFIX));
        let is_special = own.iter().any(|name| name != super::super::reflink::HISTORY_NAME.as_bytes())
            || names.iter().any(|name| name == CAPABILITY.as_bytes());
        (!is_special).then(|| Ok(self.fs.attr_of(fd, file)?.with_xattrs(&names))).transpose()
    }
}
