//! `/.csvfs/changes`: each node's change log, and the spare files of its directory delegations (decision 099).

mod apply;
mod listing;
mod stock;

pub(crate) use apply::Applier;
pub(crate) use listing::Listing;
pub(crate) use stock::{Inheritance, Stock};

use super::data::{DIRECT_ALIGN, pwrite_full};
use super::reflink::read_value;
use super::{BackingFs, Result, id_in};
use csv_layout::Extent;
use csv_lun::{AlignedBuf, sys};
use csv_proto::change_log::{self, LOG_BYTES, LogId};
use csv_proto::{Change, DirEntry};
use csv_types::{ByteRange, FileId, NodeId};
use prost::Message;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::sync::Arc;

const DIR_NAME: &[u8] = b"changes";
/// The name ends with the version of the format.
const HEAD_NAME: &str = "trusted.csv.changes.1";

/// What the journal knows of a log. It is an attribute of the log's file, and so is committed in order with the changes. Its length
/// is constant, so that no update needs space.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Head {
    #[prost(bytes = "vec", required, tag = "1")]
    pub(crate) id: Vec<u8>,
    /// The names and attributes of these changes are in the journal. Of the later ones, at most one change of names is.
    #[prost(fixed64, required, tag = "2")]
    pub(crate) applied: u64,
    /// So is the data of these.
    #[prost(fixed64, required, tag = "3")]
    pub(crate) durable: u64,
    #[prost(bool, required, tag = "4")]
    pub(crate) is_open: bool,
    /// The log holds only zeros.
    #[prost(bool, required, tag = "5")]
    pub(crate) is_wiped: bool,
}

impl Head {
    pub(crate) fn log_id(&self) -> LogId {
        self.id.as_slice().try_into().unwrap_or_default()
    }
}

/// A node's log. Its blocks never move, so the node can write them without a layout.
#[derive(Debug, Clone)]
pub(crate) struct LogFile {
    file: FileId,
    fd: Arc<OwnedFd>,
}

impl LogFile {
    pub(crate) fn head(&self) -> Result<Option<Head>> {
        read_value(&self.fd, HEAD_NAME)?
            .map(|value| Head::decode(&value[..]).map_err(|_| Errno::UCLEAN))
            .transpose()
    }

    pub(crate) fn set_head(&self, head: &Head) -> Result<()> {
        rustix::fs::fsetxattr(&self.fd, HEAD_NAME, &head.encode_to_vec(), XattrFlags::empty())
    }

    pub(crate) fn write(&self, offset: u64, blocks: &[u8]) -> Result<()> {
        if offset.saturating_add(blocks.len() as u64) > LOG_BYTES {
            return Err(Errno::INVAL);
        }
        pwrite_full(&self.fd, &AlignedBuf::copy_padded(blocks, DIRECT_ALIGN), offset)
    }

    /// Batches hold the contents of files, which must not outlive those.
    pub(crate) fn wipe(&self, len: u64) -> Result<()> {
        let len = usize::try_from(len.min(LOG_BYTES)).map_err(|_| Errno::INVAL)?;
        pwrite_full(&self.fd, &AlignedBuf::new(len.next_multiple_of(DIRECT_ALIGN)), 0)
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ChangeLogs<'a> {
    fs: &'a BackingFs,
}

impl BackingFs {
    pub(crate) fn change_logs(&self) -> ChangeLogs<'_> {
        ChangeLogs { fs: self }
    }
}

impl ChangeLogs<'_> {
    fn directory(self) -> Result<Option<FileId>> {
        self.fs.names().existing(self.fs.csvfs_dir, DIR_NAME)?.map(|attr| id_in(attr.file)).transpose()
    }

    fn entries(self, dir: FileId) -> Result<Vec<DirEntry>> {
        let (mut all, mut cookie) = (Vec::new(), 0);
        loop {
            let page = self.fs.names().readdir(dir, cookie, u32::MAX)?;
            cookie = page.entries.last().map_or(cookie, |entry| entry.cookie);
            all.extend(page.entries.into_iter().filter(|entry| !matches!(&entry.name[..], b"." | b"..")));
            if page.end {
                return Ok(all);
            }
        }
    }

    pub(crate) fn all(self) -> Result<Vec<(NodeId, LogFile)>> {
        let Some(dir) = self.directory()? else { return Ok(Vec::new()) };
        let open = |entry: DirEntry| {
            let node = NodeId(std::str::from_utf8(&entry.name).ok()?.parse().ok()?);
            let file = self.fs.names().lookup(dir, &entry.name).and_then(|attr| id_in(attr.file));
            Some(file.and_then(|file| Ok((node, LogFile { file, fd: self.fs.fds.direct_fd(file)? }))))
        };
        self.entries(dir)?.into_iter().filter_map(open).collect()
    }

    /// Creates the log unless it exists, and returns where it is on the LUN.
    pub(crate) fn prepare(self, node: NodeId) -> Result<(LogFile, Vec<Extent>)> {
        // Without that file, each commit would write everybody's data.
        self.fs.alive.as_ref().ok_or(Errno::NOSPC)?;
        let dir = self.fs.internal_subdir(self.fs.csvfs_dir, DIR_NAME)?;
        let file = id_in(self.fs.names().create(dir, node.0.to_string().as_bytes(), 0o600, 0)?.0.file)?;
        let whole = ByteRange::new(0, LOG_BYTES);
        self.fs.space().make_written(file, whole)?;
        let extents = self.fs.space().map(file, whole).map_err(|_| Errno::IO)?;
        Ok((LogFile { file, fd: self.fs.fds.direct_fd(file)? }, extents))
    }

    /// The changes in the log that follow number `after`.
    pub(crate) fn read(self, log: &LogFile, id: LogId, after: u64) -> Result<Vec<Change>> {
        let bytes = self.fs.read_direct(log.file, 0, u32::try_from(LOG_BYTES).unwrap_or(u32::MAX))?;
        Ok(change_log::decode(id, &bytes, after))
    }

    /// Writes the data of these files to the LUN. The next commit makes it durable.
    pub(crate) fn write_back(self, files: impl Iterator<Item = FileId> + Clone) -> Result<()> {
        // All writes are begun before the first is waited for.
        for step in [sys::WriteBack::Begin, sys::WriteBack::Finish] {
            files.clone().try_for_each(|file| self.fs.intents().write_young(file, step))?;
        }
        Ok(())
    }

    /// Commits all that a node's changes may rest on, so that a replay finds it.
    pub(crate) fn commit_premises(self) -> Result<()> {
        self.fs.intents().checkpoint()?;
        if self.fs.name_changes.are_committed() { Ok(()) } else { self.fs.commit() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_of_feature_level_12_is_read_and_has_a_constant_length() {
        let stored =
            [&[10, 16][..], &[7; 16], &[17], &9_u64.to_le_bytes(), &[25], &[0; 8], &[32, 1, 40, 0]].concat();
        let head = Head { id: vec![7; 16], applied: 9, durable: 0, is_open: true, is_wiped: false };
        assert_eq!((Head::decode(&stored[..]), head.encode_to_vec()), (Ok(head), stored));
    }
}
