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

mod capture;
mod catalog;
mod clone;
mod compaction;
mod compare;
mod deduplication;
mod drivers;
mod jobs;
mod paging;
mod pause;
mod range_clone;
mod requests;
mod reservations;
mod reserved;
mod restore;
mod restore_plan;
mod runner;
mod space;
mod subvolumes;
mod taking;
pub(crate) mod templates;
mod tree;
mod unshare;
mod usage;
mod workspace;

pub(crate) use catalog::Catalog;
pub(crate) use catalog::snapshot_count;
pub(crate) use range_clone::RangeClone;
pub(crate) use requests::serve;
pub(crate) use reservations::Reservations;
pub(crate) use subvolumes::Subvolumes;
pub(crate) use unshare::Unsharer;
pub(crate) use workspace::Workspace;

use crate::backing::{BackingFs, MapError, id_in};
use crate::coherence::{
    Coherence, Delegations, Directories, Excluded, Guards, Holders, Orphans, PendingCopies, Sizes, Turns,
};
use crate::journal::Durability;
use crate::request::Fail;
use crate::state::{NOBODY, State};
use csv_types::FileId;
use csv_types::snapshot::Refusal;
use rustix::io::Errno;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

/// Takes, lists, restores and deletes snapshots and clones.
pub(crate) struct Snapshots {
    state: Arc<State>,
    fs: Arc<BackingFs>,
    copies: Arc<PendingCopies>,
    turns: Turns,
    delegations: Delegations,
    directories: Directories,
    guards: Guards,
    holders: Holders,
    sizes: Sizes,
    orphans: Orphans,
    durability: Arc<Durability>,
    me: Weak<Snapshots>,
    last_place: AtomicU64,
    jobs: jobs::Jobs,
    stuck_readers: unshare::StuckReaders,
    directory: catalog::Directory,
    reservations: reservations::State,
    /// The roots of the snapshots that were found to have all their files. Only a repair, which needs a new coordinator, changes that.
    whole: parking_lot::Mutex<std::collections::HashSet<FileId>>,
}

impl Snapshots {
    pub(crate) fn load(parts: &Coherence, durability: &Arc<Durability>) -> Result<Arc<Snapshots>, Errno> {
        let directory = catalog::Directory::load(&parts.fs)?;
        let reservations = reservations::State::load(&parts.fs, directory.get())?;
        Ok(Arc::new_cyclic(|me| Snapshots {
            state: parts.state.clone(),
            fs: parts.fs.clone(),
            copies: parts.copies.clone(),
            turns: parts.turns.clone(),
            delegations: parts.delegations.clone(),
            directories: parts.directories.clone(),
            guards: parts.guards.clone(),
            holders: parts.holders.clone(),
            sizes: parts.sizes.clone(),
            orphans: parts.orphans.clone(),
            durability: durability.clone(),
            me: me.clone(),
            last_place: AtomicU64::new(0),
            jobs: jobs::Jobs::default(),
            stuck_readers: unshare::StuckReaders::default(),
            directory,
            reservations,
            whole: parking_lot::Mutex::default(),
        }))
    }

    /// Ends the directory delegations along a path, as far as it exists, and prevents new ones.
    pub(crate) async fn exclude_path(&self, path: &[u8]) -> Result<Vec<Excluded>, Errno> {
        let mut file = self.fs.root();
        let mut excluded = vec![self.directories.exclude(file, NOBODY).await?];
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let Ok(found) = self.fs.names().lookup(file, name).and_then(|attr| id_in(attr.file)) else {
                break;
            };
            file = found;
            excluded.push(self.directories.exclude(file, NOBODY).await?);
        }
        Ok(excluded)
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, work: impl FnOnce(Arc<Snapshots>) -> F) {
        if let Some(me) = self.me.upgrade() {
            self.state.pool.spawn(work(me));
        }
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
