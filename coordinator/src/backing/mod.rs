//! The coordinator's own file system: ext4 or XFS on the LUN, mounted **detached** (the mount is in no namespace
//! and the kernel drops it when the last descriptor on it is closed), every file reached by its [`FileId`].
//!
//! Everything here blocks and is thread-safe. It has root's power over the files: permission checks were made by
//! the kernel in front of the FUSE session. Ownership of what is created is the caller's, atomically, through
//! [`CredScope`].
//!
//! Invariants:
//! * No symbolic link is ever followed, no FIFO or device ever opened except with `O_PATH`.
//! * `/.csvfs` is invisible to the ordinary operations: lookup and removal say ENOENT, creation says EPERM,
//!   readdir skips it. Only the `internal_*` variants see it.
//! * Extended attributes `trusted.csv.*` are ours: hidden, and refused with EPERM.
//! * Whatever changes, grants or syncs a regular file calls `leave_log` first, unless it
//!   is logged itself (`intent_log.rs`).
//! * After the first EIO of a flush every later flush says EIO ([`BackingFs::fsync`]): the kernel reports a lost
//!   page once and then forgets it.
//!
//! Failure: every function returns the errno that the same operation would give locally. A file that is gone gives
//! ESTALE. What must exclude each other (truncate against layouts, two renames of one name) is the caller's
//! business; one call here is as atomic as the system call below it.

mod alive;
mod attr;
mod changes;
mod cred;
mod damage;
mod data;
mod descriptors;
mod dir;
mod fdcache;
mod flush;
mod freeing;
mod granted;
mod intent_log;
mod intents;
mod latch;
mod mount;
mod name_changes;
mod names;
mod new_times;
mod orphans;
mod outcomes;
mod private_blocks;
mod projects;
mod reflink;
mod replay;
mod reserve;
mod shared_commit;
mod size;
mod space;
mod spares;
mod staging;
#[cfg(test)]
mod tests;
mod times;
mod writers;
mod xattr;
mod zeroed;

pub use alive::DiskHeartbeat;
pub(crate) use attr::SET_ID_BITS;
pub(crate) use changes::{Applier, Head, Inheritance, Listing, LogFile, Stock};
pub use cred::{CredScope, prepare_thread};
pub use damage::Damage;
pub use dir::ENTRY_BYTES as DIR_ENTRY_BYTES;
#[cfg(test)]
pub(crate) use intent_log::BURST_MIN;
pub use intent_log::Intents;
pub use mount::{FsKind, MountError};
pub use names::Names;
pub use orphans::OrphanDir;
pub(crate) use outcomes::{Applied, CallKey, Outcome, OutcomeLog, Ownership, Slot, Span, State};
pub(crate) use reflink::{Holder, Piece};
pub(crate) use replay::Replayed;
pub use size::SizeJournal;
pub use space::{MapError, Space};
pub(crate) use spares::Kind;
pub(crate) use staging::Staging;
pub(crate) use writers::WriterRecord;
pub(crate) use xattr::CAPABILITY;
pub use xattr::Xattrs;

use crate::backing::descriptors::Descriptors;
use csv_types::FileId;
use orphans::OrphanSet;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashSet;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Result of every operation on the backing file system.
pub type Result<T> = std::result::Result<T, Errno>;

/// Name of the directory in the root that only csvfs sees.
pub const INTERNAL_NAME: &[u8] = b".csvfs";

/// So many files are known to be in the journal; beyond that all are forgotten, which costs each a flush.
const JOURNALED_MAX: usize = 1 << 16;

/// A mounted file system. Dropping it unmounts once no other thread is inside an operation.
#[derive(Debug)]
pub struct BackingFs {
    kind: FsKind,
    root: FileId,
    csvfs_dir: FileId,
    orphans_dir: FileId,
    alive: Option<alive::Alive>,
    block_bytes: u32,
    fds: Descriptors,
    /// Files whose allocation is in the journal as it is now, see [`BackingFs::make_grantable`].
    journaled: Mutex<HashSet<FileId>>,
    orphans: Mutex<OrphanSet>,
    intents: intent_log::IntentLog,
    name_changes: name_changes::NameChanges,
    allocation_commit: shared_commit::SharedCommit,
    /// FALLOC_FL_WRITE_ZEROES was refused once: this kernel, file system or device cannot.
    no_write_zeroes: AtomicBool,
    zeroed: Mutex<zeroed::Store>,
    reflink: reflink::State,
    reserve: reserve::Reserve,
    projects: projects::State,
    /// Noted sizes removed so far, see `size.rs`.
    settled: AtomicU64,
    change_times: times::ChangeTimes,
    new_times: Mutex<new_times::NewTimes>,
    latch: latch::Latch,
    damage: Arc<Damage>,
}

impl BackingFs {
    /// Id of the root directory.
    #[must_use]
    pub fn root(&self) -> FileId {
        self.root
    }

    /// Corruption that the kernel has reported for this mount.
    #[must_use]
    pub fn damage(&self) -> &Arc<Damage> {
        &self.damage
    }

    /// Block size of the file system, in bytes.
    #[must_use]
    pub fn block_bytes(&self) -> u32 {
        self.block_bytes
    }

    /// Which file system it is.
    #[must_use]
    pub fn kind(&self) -> FsKind {
        self.kind
    }

    /// `/.csvfs`. On a read-only mount that lacks it: an id that is always stale.
    #[must_use]
    pub fn csvfs_dir(&self) -> FileId {
        self.csvfs_dir
    }

    /// `/.csvfs/orphans`; see [`BackingFs::csvfs_dir`].
    #[must_use]
    pub fn orphans_dir(&self) -> FileId {
        self.orphans_dir
    }

    /// Drops the cached descriptors of a file. To be called when its last name is gone and nobody has it open:
    /// until then the kernel keeps the blocks.
    pub fn forget(&self, file: FileId) {
        self.reflink.forget(file);
        self.journaled.lock().remove(&file);
        self.fds.close(file);
    }

    /// The path of an entry of `/.csvfs`, for this process.
    pub(crate) fn internal_path(&self, name: &str) -> std::path::PathBuf {
        [&proc_path(&self.fds.root_dir), ".csvfs", name].iter().collect()
    }

    /// Path of the mount's root for a program that acts on the whole file system.
    #[cfg(test)]
    pub(crate) fn root_path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&self.fds.root_dir))
    }

    /// As `data_fd`, for what may change where the file's bytes lie.
    fn changing_fd(&self, file: FileId) -> Result<Arc<OwnedFd>> {
        self.intents().leave_log(file)?;
        self.journaled.lock().remove(&file);
        self.fds.data_fd(file)
    }

    fn is_hidden(&self, parent: FileId, name: &[u8]) -> bool {
        parent == self.root && name == INTERNAL_NAME
    }
}

/// The path through which calls that take no `O_PATH` descriptor reach its file, symbolic links included: the jump
/// of a magic link ends there and follows nothing further.
fn proc_path(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

/// Takes the outcome of a call on a descriptor, or goes by [`proc_path`] if that was an `O_PATH` one: the walk costs more than most calls.
fn or_by_path<T>(outcome: Result<T>, fd: &OwnedFd, by_path: impl FnOnce(String) -> Result<T>) -> Result<T> {
    match outcome {
        Err(Errno::BADF) => by_path(proc_path(fd)),
        other => other,
    }
}

/// The id in attributes or records of our own, which always have one.
pub(crate) fn id_in(file: Option<csv_proto::FileId>) -> Result<FileId> {
    csv_proto::file_id(file).map_err(|_| Errno::IO)
}

/// A single path component for a system call.
fn component(name: &[u8]) -> Result<CString> {
    match csv_proto::component(name) {
        Ok(name) => CString::new(name).map_err(|_| Errno::INVAL),
        Err(_) => Err(Errno::INVAL),
    }
}

// By value so that it fits `map_err`.
#[expect(clippy::needless_pass_by_value, reason = "used as map_err(errno)")]
fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

/// Does this say that the LUN failed, or refused this node (EBADE, a reservation conflict)? Most of it reaches callers as EIO; a
/// flush passes on what the device said.
pub(crate) fn is_device_error(errno: Errno) -> bool {
    matches!(errno, Errno::IO | Errno::BADE | Errno::NOLINK | Errno::REMOTEIO | Errno::TIMEDOUT)
}
