//! Frees the blocks of a deleted file in steps.
//!
//! The kernel frees a file in one operation, which takes minutes for millions of extents. An unmount waits for that, and so does
//! the mount after a crash. An orphan that is truncated in steps can be left to the next coordinator at any time.

use super::reflink::read_value;
use super::{BackingFs, Result, errno};
use csv_lun::sys;
use csv_types::{ByteRange, FS_BLOCK_BYTES, FileId};
use rustix::fs::{OFlags, XattrFlags};
use rustix::io::Errno;
use std::os::fd::OwnedFd;

/// Marks an orphan that may have lost data, and must never be opened again.
const MARK_NAME: &str = "trusted.csv.freeing";
/// The mark's value is its format version.
const MARK: [u8; 1] = [1];
/// A file with more windows of extents than this is freed in steps.
const QUICK_WINDOWS_MAX: usize = 16;
/// The least space that such a file takes. Smaller files are deleted without reading their extents.
const SLOW_BYTES_MIN: u64 = QUICK_WINDOWS_MAX as u64 * 256 * FS_BLOCK_BYTES;

#[derive(Clone, Copy)]
pub(crate) struct Freeing<'a>(&'a BackingFs);

impl BackingFs {
    pub(crate) fn freeing(&self) -> Freeing<'_> {
        Freeing(self)
    }
}

impl Freeing<'_> {
    /// True if the file has too many extents to be freed in one operation.
    pub(crate) fn is_slow(self, file: FileId) -> bool {
        let check = || -> Result<bool> {
            let stat = rustix::fs::fstat(self.0.fds.any_fd(file)?)?;
            if stat.st_blocks.cast_unsigned() * 512 < SLOW_BYTES_MIN {
                return Ok(false);
            }
            let size = stat.st_size.cast_unsigned();
            let next =
                |at, _| self.0.reflinks().window(file, ByteRange::new(at, size)).map(|window| window.end);
            Ok((0..QUICK_WINDOWS_MAX).try_fold(0, next)? < size)
        };
        check().unwrap_or(false)
    }

    /// Marks an orphan that is slow to free and has no other name, and returns its size. The caller holds its lock.
    pub(crate) fn begin(self, file: FileId) -> Result<Option<u64>> {
        if !self.0.orphans().contains(file) || !self.is_slow(file) {
            return Ok(None);
        }
        let fd = self.0.changing_fd(file)?;
        let stat = rustix::fs::fstat(&fd)?;
        if stat.st_nlink != 1 {
            return Ok(None);
        }
        // The journal keeps the order of changes, so no truncation becomes durable before this.
        self.0.with_reserve(|| rustix::fs::fsetxattr(&fd, MARK_NAME, &MARK, XattrFlags::empty()))?;
        Ok(Some(stat.st_size.cast_unsigned()))
    }

    /// Frees a marked orphan from `size` on. Unlike punching a hole, this needs no free space.
    pub(crate) fn truncate(self, file: FileId, size: u64) -> Result<()> {
        rustix::fs::ftruncate(self.0.changing_fd(file)?, size)
    }

    /// Fails with ESTALE for a marked orphan, as for a file that no longer exists.
    pub(super) fn check_intact(self, fd: &OwnedFd, file: FileId) -> Result<()> {
        if self.0.orphans().contains(file) && read_value(fd, MARK_NAME)?.is_some() {
            Err(Errno::STALE)
        } else {
            Ok(())
        }
    }

    /// The bytes that deleting the file would free in the window at `offset`, and the window's end. The last ends at `u64::MAX`.
    pub(crate) fn own_bytes(self, file: FileId, offset: u64) -> Result<(u64, u64)> {
        let (extents, end) = self.extents(file, offset)?;
        let own = extents.iter().filter(|extent| extent.flags & sys::EXTENT_SHARED == 0);
        Ok((own.map(|extent| extent.len).sum(), end))
    }

    /// The extents in the window at `offset`, cut to it, and the window's end. None is empty.
    pub(crate) fn extents(self, file: FileId, offset: u64) -> Result<(Vec<sys::RawExtent>, u64)> {
        // Not through the cache of descriptors, which would keep the blocks of a file that is deleted meanwhile.
        let fd = self.0.fds.open_handle(file, OFlags::RDONLY)?;
        let window =
            ByteRange::new(offset, sys::fiemap_batch_end(&fd, offset, u64::MAX - offset).map_err(errno)?);
        let extents = sys::fiemap(&fd, window.start, window.len(), false).map_err(errno)?;
        let cut = |extent: sys::RawExtent| {
            let inside = ByteRange::at(extent.file_offset, extent.len).intersect(&window);
            (!inside.is_empty()).then(|| sys::RawExtent {
                file_offset: inside.start,
                lun_offset: extent.lun_offset + (inside.start - extent.file_offset),
                len: inside.len(),
                ..extent
            })
        };
        Ok((extents.into_iter().filter_map(cut).collect(), window.end))
    }
}
