//! The disk heartbeat of the node that has the file system mounted: the file `/.csvfs/alive`, one block that
//! the owner writes again and again. The LUN's label says where it lies, so a node that wonders whether
//! somebody has the file system mounted watches that block and need not mount anything.
//!
//! The owner learns by it, too, that its file system still takes writes: one that has shut down or became
//! read-only, and one that lost data at a flush, says so.

use super::{BackingFs, Result, id_in};
use csv_lun::AlignedBuf;
use csv_lun::label::{ALIVE_BYTES, parse_sign};
use csv_types::{ByteRange, FileId, LifeSign, LunOffset};
use rustix::fs::{Timespec, Timestamps, UTIME_NOW};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::sync::Arc;

const NAME: &[u8] = b"alive";

/// The file, and where its block lies.
#[derive(Debug)]
pub(super) struct Alive {
    pub(super) file: FileId,
    at: LunOffset,
    /// Kept open: a process that has no descriptor left must not take its file system for broken.
    fd: Arc<OwnedFd>,
}

/// The disk heartbeat in `/.csvfs/alive`.
#[derive(Debug, Clone, Copy)]
pub struct DiskHeartbeat<'a> {
    fs: &'a BackingFs,
}

impl BackingFs {
    /// See [`DiskHeartbeat`].
    #[must_use]
    pub fn heartbeat(&self) -> DiskHeartbeat<'_> {
        DiskHeartbeat { fs: self }
    }

    /// Writes the journal with everything that has been changed so far.
    ///
    /// # Errors
    /// As `beat`.
    pub fn commit(&self) -> Result<()> {
        let Some(alive) = &self.alive else { return self.latch.pass(rustix::fs::syncfs(&self.fds.root_dir)) };
        self.name_changes.commit(|| {
            touch(alive)?;
            self.latch.pass(rustix::fs::fsync(&alive.fd))
        })
    }

    /// Has a flush failed? Then data that was written here may be lost, whatever a later flush says.
    #[must_use]
    pub fn has_lost_data(&self) -> bool {
        self.latch.has_failed()
    }
}

impl DiskHeartbeat<'_> {
    /// Finds the file, or makes it.
    ///
    /// # Errors
    /// ENOSPC on a full volume that never had one; EIO.
    pub(super) fn prepare_alive(&self) -> Result<Alive> {
        let (attr, _) = self.fs.names().create(self.fs.csvfs_dir, NAME, 0o600, 0)?;
        let file = id_in(attr.file)?;
        let block = ByteRange::new(0, ALIVE_BYTES as u64);
        let at = match self.place_of(file, block) {
            Some(at) => at,
            None => {
                self.fs.space().make_written(file, block)?;
                self.place_of(file, block).ok_or(Errno::IO)?
            }
        };
        Ok(Alive { file, at, fd: self.fs.fds.direct_fd(file)? })
    }

    fn place_of(&self, file: FileId, block: ByteRange) -> Option<LunOffset> {
        match self.fs.space().map(file, block).as_deref() {
            Ok([extent]) if extent.file_offset == 0 && extent.len >= block.len() => extent.lun_offset,
            Ok(_) | Err(_) => None,
        }
    }

    /// Where the disk heartbeat lies on the LUN; `None` when there was no room for it.
    #[must_use]
    pub fn alive_at(&self) -> Option<LunOffset> {
        self.fs.alive.as_ref().map(|alive| alive.at)
    }

    /// Gives the disk heartbeat; false when its block could not be written. `text` must differ from the last one;
    /// people read it on a file system that they have mounted without csvfs. The time of the file is changed too,
    /// since a write to its block alone passes where the journal has failed; and where only that block is damaged
    /// the file system goes on without a sign.
    ///
    /// # Errors
    /// Those of the file system: EROFS, EIO after a shutdown, EBADE when the LUN refuses this node; EIO for
    /// ever after a flush that failed.
    pub fn beat(&self, text: &str) -> Result<bool> {
        if self.fs.has_lost_data() {
            return Err(Errno::IO);
        }
        let Some(alive) = &self.fs.alive else { return Ok(false) };
        let block = AlignedBuf::copy_padded(text.as_bytes(), ALIVE_BYTES);
        let written = rustix::io::retry_on_intr(|| rustix::io::pwrite(&alive.fd, &block[..ALIVE_BYTES], 0));
        if written == Err(Errno::BADE) {
            return Err(Errno::BADE);
        }
        touch(alive)?;
        if written != Ok(ALIVE_BYTES) {
            self.fs.latch.pass(rustix::fs::fsync(&alive.fd))?;
            tracing::warn!(
                ?written,
                "cannot write the block of /.csvfs/alive; other nodes cannot see this node's disk heartbeat"
            );
        }
        Ok(written == Ok(ALIVE_BYTES))
    }

    /// As `beat`, and proves that the journal can be written: what failed a moment ago may only show there.
    ///
    /// # Errors
    /// As `beat`.
    pub fn prove(&self, text: &str) -> Result<bool> {
        let written = self.beat(text)?;
        self.fs.alive.as_ref().map_or(Ok(()), |alive| self.fs.latch.pass(rustix::fs::fsync(&alive.fd)))?;
        Ok(written)
    }

    /// The last disk heartbeat that any owner has given, if it can be read.
    pub(super) fn last_sign(&self) -> Option<LifeSign> {
        let len = u32::try_from(ALIVE_BYTES).ok()?;
        parse_sign(&self.fs.read_direct(self.fs.alive.as_ref()?.file, 0, len).ok()?)
    }
}

/// Changes the file's time, which takes the journal.
fn touch(alive: &Alive) -> Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    rustix::fs::futimens(&alive.fd, &Timestamps { last_access: now, last_modification: now })
}
