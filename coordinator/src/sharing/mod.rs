//! Snapshots and clones: files that share blocks and are still read and written directly (decision 060).
//!
//! A layout marks shared extents, and a node asks before it writes one. Four rules keep that safe:
//!
//! 1. Only the file whose mapping changes is guarded. Sharing begins after the source's write layouts are back, and a deleted
//!    snapshot file that a node still uses becomes an orphan.
//! 2. A file has a copy-on-write extent size of one block before it shares anything, and no reservation of a failed copy when it
//!    is granted for writing.
//! 3. The journal is committed between mapping and granting. FIEMAP reports a block as private before that is
//!    durable, and after a crash the write would have changed the other file.
//! 4. Only FIEMAP decides what is private, never the success of a copy.
//!
//! Locks are taken in this order, and within each kind by ascending ID: directory locks, guards, file locks.

mod capture;
mod catalog;
mod clone;
mod compaction;
mod compare;
mod drivers;
mod jobs;
mod pause;
mod pending;
mod range_clone;
mod requests;
mod reservations;
mod reserved;
mod restore;
mod restore_plan;
mod runner;
mod subvolumes;
mod taking;
mod tree;
mod unshare;
mod usage;
mod workspace;

pub(crate) use catalog::Catalog;
pub use catalog::snapshot_count;
pub(crate) use range_clone::RangeClone;
pub(crate) use requests::serve;
pub(crate) use reservations::Reservations;
pub(crate) use subvolumes::Subvolumes;
pub(crate) use unshare::Unsharer;
pub(crate) use workspace::Workspace;

use crate::calls::Fail;
use crate::hidden::{HiddenFs, MapError};
use csv_types::snapshot::Refusal;
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;

/// Concurrent steps of background work. More would take the threads and the journal from calls.
const STEPS_MAX: usize = 4;

/// The coordinator's state for snapshots and clones.
pub(crate) struct Sharing {
    pending: pending::PendingCopies,
    jobs: jobs::Jobs,
    turns: std::sync::Arc<tokio::sync::Semaphore>,
    stuck_readers: unshare::StuckReaders,
    directory: catalog::Directory,
    reservations: reservations::State,
    /// The roots of the snapshots that were found to have all their files. Only a repair, which needs a new coordinator, changes that.
    whole: parking_lot::Mutex<std::collections::HashSet<FileId>>,
}

impl Sharing {
    pub(crate) fn load(fs: &HiddenFs) -> Result<Sharing, Errno> {
        let directory = catalog::Directory::load(fs)?;
        Ok(Sharing {
            pending: pending::PendingCopies::default(),
            jobs: jobs::Jobs::default(),
            turns: tokio::sync::Semaphore::new(STEPS_MAX).into(),
            stuck_readers: unshare::StuckReaders::default(),
            reservations: reservations::State::load(fs, directory.get())?,
            whole: parking_lot::Mutex::default(),
            directory,
        })
    }

    /// Runs one step of cloning or freeing a file. Steps start in the order of their arrival.
    pub(crate) async fn in_turn<T>(&self, step: impl FnOnce() -> T) -> T {
        let _turn = self.turns.acquire().await;
        step()
    }

    /// Keeps all steps waiting, as a file of any size would.
    #[cfg(test)]
    pub(crate) fn suspend(&self) -> tokio::sync::OwnedSemaphorePermit {
        self.turns.clone().try_acquire_many_owned(STEPS_MAX.try_into().unwrap()).unwrap()
    }

    /// Called for every guard: completes the unfinished copies of a range before it changes.
    pub(crate) fn before_change(&self, fs: &HiddenFs, file: FileId, range: ByteRange) {
        self.pending.complete(fs, file, range);
    }
}

/// Why a request did not succeed.
#[derive(Debug)]
enum Error {
    Refused(Refusal),
    Failed(Fail),
}

type Result<T, E = Error> = std::result::Result<T, E>;

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        Error::Refused(refusal)
    }
}

impl From<Fail> for Error {
    fn from(fail: Fail) -> Error {
        Error::Failed(fail)
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Error {
        Error::Failed(errno.into())
    }
}

impl From<MapError> for Error {
    fn from(error: MapError) -> Error {
        Error::Failed(error.into())
    }
}
