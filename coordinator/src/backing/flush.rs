//! Making things durable, and proving that the page cache holds nothing of a file.

use super::{BackingFs, JOURNALED_MAX, Result, errno};
use csv_lun::sys;
use csv_types::FileId;
use rustix::fs::Advice;
use rustix::io::Errno;
use std::time::Duration;

/// Readahead of a read that has just ended may hold a page for as long as the disk takes; this often it is tried to be
/// rid of it, with pauses that double from 1 ms, about a second in all.
const DROP_TRIES_MAX: u32 = 10;

impl BackingFs {
    /// Makes a regular file durable; with `datasync` only what is needed to read it back.
    ///
    /// # Errors
    /// As fsync; EIO for ever after the first.
    pub fn fsync(&self, file: FileId, datasync: bool) -> Result<()> {
        self.intents().leave_log(file)?;
        let fd = self.fds.data_fd(file)?;
        self.latch.pass(if datasync { rustix::fs::fdatasync(&fd) } else { rustix::fs::fsync(&fd) })
    }

    /// Writes a regular file's dirty pages to the LUN. The next commit of the journal makes them durable.
    pub(crate) fn write_back(&self, file: FileId) -> Result<()> {
        self.latch
            .pass(sys::write_back(self.fds.data_fd(file)?, sys::WriteBack::Finish).map_err(|_| Errno::IO))
    }

    /// Makes a directory's names durable.
    ///
    /// # Errors
    /// See `fsync`; ENOTDIR.
    pub fn fsync_dir(&self, dir: FileId) -> Result<()> {
        self.latch.pass(rustix::fs::fsync(self.fds.open_dir(dir)?))
    }

    /// Makes durable what was written around the page cache: flushes the cache of the LUN.
    ///
    /// # Errors
    /// See `fsync`.
    pub fn flush_device(&self) -> Result<()> {
        match &self.alive {
            // Any file will do: a sync that finds nothing to write still flushes the device.
            Some(alive) => self.fsync(alive.file, true),
            None => self.syncfs(),
        }
    }

    /// Makes everything durable.
    ///
    /// # Errors
    /// See `fsync`.
    pub fn syncfs(&self) -> Result<()> {
        self.intents().checkpoint_and_wipe()?;
        self.latch.pass(rustix::fs::syncfs(&self.fds.root_dir))
    }

    /// Writes a file's pages back and drops them, with the kernel's word that none is left: from then on what
    /// others write to its blocks cannot be hidden by an old page.
    ///
    /// # Errors
    /// EBUSY when pages stay (somebody reads or maps the file here); else as fsync.
    pub fn drop_cache(&self, file: FileId) -> Result<()> {
        let fd = self.fds.data_fd(file)?;
        for attempt in 0..DROP_TRIES_MAX {
            self.latch.pass(rustix::fs::fdatasync(&fd))?;
            rustix::fs::fadvise(&fd, 0, None, Advice::DontNeed)?;
            let left = sys::cachestat(&fd, 0, 0).map_err(errno)?;
            if left.cached_pages == 0 {
                return Ok(());
            }
            tracing::debug!(%file, attempt, ?left, "pages stay in the cache");
            // Nothing tells when a page is unlocked.
            std::thread::sleep(Duration::from_millis(1 << attempt));
        }
        Err(Errno::BUSY)
    }

    /// Before anything of a file is granted, with its lock held: what is allocated is in the journal, and no page is in
    /// the cache, whoever may have left one. Pages are always asked for anew; only the journal is remembered.
    ///
    /// # Errors
    /// As `drop_cache`.
    pub fn make_grantable(&self, file: FileId) -> Result<()> {
        self.intents().leave_log(file)?;
        let journaled = self.journaled.lock().contains(&file);
        if journaled && sys::cachestat(self.fds.data_fd(file)?, 0, 0).map_err(errno)?.cached_pages == 0 {
            return Ok(());
        }
        self.drop_cache(file)?;
        self.is_journaled(file);
        Ok(())
    }

    /// Notes that a sync of the file has returned. Only with the file's lock held: somebody else could have allocated
    /// more meanwhile.
    pub(super) fn is_journaled(&self, file: FileId) {
        let mut journaled = self.journaled.lock();
        if journaled.len() >= JOURNALED_MAX {
            journaled.clear();
        }
        journaled.insert(file);
    }

    /// As after a flush that failed.
    #[cfg(test)]
    pub(crate) fn fail_flushes(&self) {
        self.latch.pass(Err(Errno::IO)).unwrap_err();
    }
}
