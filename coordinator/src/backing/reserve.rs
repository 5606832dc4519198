//! Lets a deletion succeed on a full volume.
//!
//! Deleting a snapshot or an open file starts with a rename, which may need a directory block. XFS with parent pointers
//! refuses every rename without free space. Both file systems keep a pool of free blocks for their metadata, and the rename
//! borrows from that. A reserve file could not be created on a volume that is already full.

use super::{BackingFs, FsKind, Result, errno};
use csv_lun::sys::{self, ReservedBlocks};
use csv_types::FileId;
use csv_types::task::MOVE_PREFIX;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Each attempt releases another part of the pool, because a concurrent writer may have taken the last one.
const PARTS: u64 = 8;
/// The file system always keeps this many parts.
const KEPT_PARTS: u64 = 2;

/// The reserve pool of one mount. Its size is not stored, so a crash restores it.
#[derive(Debug)]
pub(super) struct Reserve {
    kind: FsKind,
    /// Locked before the set of orphans, which every lookup needs.
    borrower: Mutex<()>,
}

impl Reserve {
    pub(super) fn new(kind: FsKind) -> Reserve {
        Reserve { kind, borrower: Mutex::default() }
    }

    fn borrow_for<T>(&self, root: &OwnedFd, change: impl Fn() -> Result<T>) -> Result<T> {
        let _turn = self.borrower.lock();
        let warn =
            |error: &Errno| tracing::warn!(%error, "cannot adjust the file system's reserve for a deletion");
        let pool = self.read(root).inspect_err(warn).map_err(|_| Errno::NOSPC)?;
        let part = pool.total / PARTS;
        let outcome = (1..PARTS)
            .map(|released| pool.available.saturating_sub(released * part))
            .take_while(|blocks| *blocks >= KEPT_PARTS * part)
            .map_while(|blocks| self.resize(root, blocks).inspect_err(warn).ok())
            .map(|()| change())
            .find(|outcome| !matches!(outcome, Err(Errno::NOSPC)));
        match self.resize(root, pool.total) {
            // The blocks that the deletion frees refill the pool.
            Ok(()) | Err(Errno::NOSPC) => {}
            Err(error) => warn(&error),
        }
        outcome.unwrap_or(Err(Errno::NOSPC))
    }

    fn read(&self, root: &OwnedFd) -> Result<ReservedBlocks> {
        match self.kind {
            FsKind::Xfs => sys::xfs_reserved_blocks(root),
            FsKind::Ext4 => {
                let text = std::fs::read_to_string(ext4_setting(root)?).map_err(errno)?;
                let total = text.trim().parse().map_err(|_| Errno::INVAL)?;
                Ok(ReservedBlocks { total, available: total })
            }
        }
    }

    fn resize(&self, root: &OwnedFd, blocks: u64) -> Result<()> {
        match self.kind {
            FsKind::Xfs => sys::set_xfs_reserved_blocks(root, blocks),
            FsKind::Ext4 => std::fs::write(ext4_setting(root)?, blocks.to_string()).map_err(errno),
        }
    }
}

/// See Documentation/admin-guide/ext4.rst.
fn ext4_setting(root: &OwnedFd) -> Result<PathBuf> {
    let number = rustix::fs::fstat(root)?.st_dev;
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let device = std::fs::read_link(link).map_err(errno)?;
    Ok(Path::new("/sys/fs/ext4").join(device.file_name().ok_or(Errno::NODEV)?).join("reserved_clusters"))
}

impl BackingFs {
    /// Runs a small, repeatable change that a deletion depends on, with blocks from the reserve if the volume is full.
    pub(crate) fn with_reserve<T>(&self, change: impl Fn() -> Result<T>) -> Result<T> {
        match change() {
            Err(Errno::NOSPC) => self.reserve.borrow_for(&self.fds.root_dir, change),
            other => other,
        }
    }

    /// True for the few entries with which a disk move commits and removes its source, and so frees space.
    pub(crate) fn is_of_disk_move(&self, dir: FileId, name: &[u8]) -> bool {
        let own_name = || {
            std::fs::read_link(super::proc_path(&self.fds.open_path(dir).ok()?))
                .ok()?
                .file_name()
                .map(OsStr::to_owned)
        };
        name.starts_with(MOVE_PREFIX.as_bytes())
            || own_name().is_some_and(|own| own.as_encoded_bytes().starts_with(MOVE_PREFIX.as_bytes()))
    }

    #[cfg(test)]
    pub(crate) fn reserved_blocks(&self) -> u64 {
        self.reserve.read(&self.fds.root_dir).unwrap().total
    }
}
