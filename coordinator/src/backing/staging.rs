//! Moves data to new blocks: copies it into an unnamed file, and clones that file's blocks into place.
//!
//! `FALLOC_FL_UNSHARE_RANGE` holds the inode's lock while it reads and writes. This copy needs only a guard on its range, so
//! copies of one file run concurrently. XFS remaps each extent atomically, and old and new blocks are equal. A crash therefore
//! changes no contents, and the next mount frees the unnamed file.

use super::data::{pread_direct, pwrite_full, read_only_fd};
use super::reflink::{Holder, Piece};
use super::{BackingFs, Result};
use csv_lun::{AlignedBuf, sys};
use csv_types::{ByteRange, FileId};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::os::fd::OwnedFd;

const BUFFER_BYTES_MAX: usize = 2 << 20;

/// New blocks for ranges of one file, at the same offsets. The caller guards those ranges for as long as this exists.
pub(crate) struct Staging<'a> {
    fs: &'a BackingFs,
    file: FileId,
    fd: OwnedFd,
    /// The ranges that hold the file's data.
    copied: Vec<ByteRange>,
}

impl<'a> Staging<'a> {
    pub(crate) fn new(fs: &'a BackingFs, file: FileId) -> Result<Staging<'a>> {
        Ok(Staging {
            fs,
            file,
            fd: fs.reflinks().with_room(|| fs.space().nameless_file())?,
            copied: Vec::new(),
        })
    }

    /// Allocates a range as contiguously as the free space allows, and returns its number of extents.
    pub(crate) fn allocate(&self, range: ByteRange) -> Result<u64> {
        let allocate = || rustix::fs::fallocate(&self.fd, FallocateFlags::empty(), range.start, range.len());
        self.fs.reflinks().with_room(allocate)?;
        Ok(sys::fiemap(&self.fd, range.start, range.len(), false).map_err(super::errno)?.len() as u64)
    }

    /// Copies a range of whole blocks that [`Staging::allocate`] has allocated. Ranges are copied in ascending order.
    pub(crate) fn copy(&mut self, range: ByteRange) -> Result<()> {
        let source = self.fs.fds.direct_fd(self.file)?;
        let len_at =
            |at| usize::try_from(range.end - at).map_or(BUFFER_BYTES_MAX, |left| left.min(BUFFER_BYTES_MAX));
        let mut buffer = AlignedBuf::new(len_at(range.start));
        for at in (range.start..range.end).step_by(BUFFER_BYTES_MAX) {
            let part = &mut buffer[..len_at(at)];
            if pread_direct(&source, part, at)? < part.len() {
                return Err(Errno::IO);
            }
            pwrite_full(&self.fd, part, at)?;
        }
        self.copied.push(range);
        Ok(())
    }

    /// Gives the new blocks to the file, which is prepared for sharing and locked. The caller must commit before it
    /// releases the guard, also after an error.
    pub(crate) fn move_file(self) -> Result<()> {
        self.clone_into_file(&self.copied)
    }

    /// Gives the new blocks to `holders` wherever that leaves the file alone on its old blocks, and to the file elsewhere. The
    /// caller guards and locks all of them. It must commit before it releases the guards, also after an error.
    ///
    /// XFS does not report how many files share a block, so only moving the holders shows whether there are others. If so,
    /// the holders move back. No node can have written the old blocks in between, because the file is guarded.
    pub(crate) fn move_holders(self, holders: &[Holder]) -> Result<()> {
        for holder in holders {
            self.clone_into_holder(&self.fd, holder, &self.copied)?;
        }
        let (fd, mut still_shared) = (self.fs.fds.data_fd(self.file)?, Vec::new());
        for range in &self.copied {
            let pieces = self.fs.reflinks().shared(self.file, *range)?;
            still_shared.extend(Piece::runs(&pieces).map(Piece::hull));
        }
        for holder in holders {
            self.clone_into_holder(&fd, holder, &still_shared)?;
        }
        self.clone_into_file(&still_shared)
    }

    fn clone_into_file(&self, ranges: &[ByteRange]) -> Result<()> {
        self.clone_into(&self.fd, (self.file, &*self.fs.fds.data_fd(self.file)?), ranges)
    }

    fn clone_into_holder(&self, from: &OwnedFd, holder: &Holder, ranges: &[ByteRange]) -> Result<()> {
        let common = holder.ranges.iter().flat_map(|own| {
            let near = &ranges[ranges.partition_point(|range| range.end <= own.start)..];
            near.iter().take_while(|range| range.start < own.end).map(|range| range.intersect(own))
        });
        self.clone_into(from, (holder.file, &holder.fd), &common.collect::<Vec<_>>())
    }

    fn clone_into(&self, from: &OwnedFd, (file, to): (FileId, &OwnedFd), ranges: &[ByteRange]) -> Result<()> {
        if ranges.is_empty() {
            return Ok(());
        }
        self.fs.intents().leave_log(file)?;
        let clone = |range: &ByteRange| sys::clone_range((from, range.start), (to, range.start), range.len());
        let change = || ranges.iter().try_for_each(clone).map_err(read_only_fd);
        if file == self.file {
            self.fs.reflinks().keeping_times(file, to, change)
        } else {
            self.fs.reflinks().keeping_snapshot_times(file, to, change)
        }
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        // After a plain close XFS would free the file in the background, and its blocks would be shared until then.
        if let Err(error) = rustix::fs::ftruncate(&self.fd, 0) {
            tracing::debug!(%error, file = %self.file, "cannot release a staging file");
        }
    }
}
