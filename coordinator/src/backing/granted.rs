//! The owner's own way to blocks that are granted. Other nodes reach them on the device; here the device belongs
//! to the file system (kernels may refuse to write a mounted one), so the same bytes are written and read
//! through their file, with `O_DIRECT`, which leaves the allocation alone: what is granted is allocated and
//! written.

use super::{BackingFs, Result, data};
use csv_types::FileId;
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::sync::Arc;

impl BackingFs {
    /// The file for direct I/O, if it is open already. Never waits for the disk.
    #[must_use]
    pub fn direct_file_if_open(&self, file: FileId) -> Option<Arc<OwnedFd>> {
        self.fds.cached(file, true)
    }

    /// The file for direct I/O.
    ///
    /// # Errors
    /// ESTALE when it is gone; else as open(2).
    pub fn direct_file(&self, file: FileId) -> Result<Arc<OwnedFd>> {
        self.fds.direct_fd(file)
    }

    /// Does the file on the disk end before `end`? A write in whole blocks to the last block would then make
    /// it longer.
    ///
    /// # Errors
    /// ESTALE when it is gone.
    pub fn ends_before(&self, file: FileId, end: u64) -> Result<bool> {
        let size = rustix::fs::fstat(self.fds.direct_fd(file)?)?.st_size;
        Ok(size.cast_unsigned() < end)
    }

    /// Writes whole blocks of which the last one ends behind the file, and leaves the size as it is: what
    /// lies behind the end of the file is not written. No page of the file is left in the cache.
    ///
    /// # Errors
    /// As pwrite and fdatasync.
    pub fn write_last_block(&self, file: FileId, offset: u64, blocks: &[u8]) -> Result<()> {
        let fd = self.fds.data_fd(file)?;
        let size = rustix::fs::fstat(&fd)?.st_size.cast_unsigned();
        let inside = usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX).min(blocks.len());
        data::pwrite_full(&fd, blocks.get(..inside).ok_or(Errno::INVAL)?, offset)?;
        self.drop_cache(file)
    }
}
