//! The coordinator as csvfs sees it. It builds the services, passes messages to them, and runs the jobs that the tables ask for.

mod calls;
mod dispatch;
mod handover;
mod jobs;
mod lifecycle;
pub(crate) mod roster;
mod sessions;

pub use handover::HandedOver;
pub use lifecycle::StartError;

use crate::backing::BackingFs;
use crate::coherence::Coherence;
use crate::journal::Durability;
use crate::layout::Granter;
use crate::operations::{Attributes, Delegator, FileData, Locking, Namespace};
use crate::options::{Options, Order};
use crate::request::Uncommitted;
use crate::server::roster::Roster;
use crate::snapshots::Snapshots;
use crate::state::{BlockGuard, RedirectGuard, RedirectRight, State};
use csv_proto::LogPosition;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;

/// The coordinator of a volume.
pub struct Coordinator {
    pub(crate) state: Arc<State>,
    fs: Arc<BackingFs>,
    pub(crate) parts: Coherence,
    pub(crate) durability: Arc<Durability>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) granter: Granter,
    names: Namespace,
    attributes: Attributes,
    data: FileData,
    locking: Locking,
    delegator: Arc<Delegator>,
    pub(crate) uncommitted: Arc<Uncommitted>,
    roster: Mutex<Roster>,
    /// What previous coordinators have logged up to here is in the file system.
    log_kept: Option<LogPosition>,
}

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.state.fmt(f)
    }
}

impl Drop for Coordinator {
    /// Waiting tasks would keep the file system mounted.
    fn drop(&mut self) {
        self.state.pool.stop();
    }
}

impl Coordinator {
    /// The file system. It is unmounted when the last reference to it is dropped.
    #[must_use]
    pub fn fs(&self) -> &Arc<BackingFs> {
        &self.fs
    }

    /// What it was started with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.state.options
    }

    /// True while nodes reclaim their state. Until then, not all of them have learnt what the previous coordinator lost.
    #[must_use]
    pub fn is_in_grace(&self) -> bool {
        self.state.phases.is_in_grace()
    }

    /// The number of snapshots. `None` if the volume does not support them, or cannot be read.
    #[must_use]
    pub fn snapshot_count(&self) -> Option<u64> {
        crate::snapshots::snapshot_count(&self.snapshots)
    }

    /// The state that each node reported last, as JSON.
    #[must_use]
    pub fn states(&self) -> Vec<String> {
        let core = self.state.lock();
        core.sessions.iter().map(|(_, s)| s.state_json.clone()).filter(|state| !state.is_empty()).collect()
    }

    /// Applies an administrator's command. Redirection and maintenance recall every layout.
    pub fn order(&self, order: Order) {
        self.state.lock().order(order);
    }

    /// The cluster's feature level decides which formats may be written.
    pub fn set_feature_level(&self, level: u32) {
        self.delegator.feature_level.store(level, std::sync::atomic::Ordering::Relaxed);
    }

    /// Writes blocks of the change log of the coordinator's own node.
    ///
    /// # Errors
    /// ESTALE if that log is not open; else as pwrite.
    pub fn write_change_log(
        &self,
        id: csv_proto::change_log::LogId,
        offset: u64,
        blocks: &[u8],
    ) -> Result<(), Errno> {
        self.delegator.write(self.state.options.own_node, id, offset, blocks)
    }

    /// True if redirected I/O may use this right.
    #[must_use]
    pub fn is_right_valid(&self, right: &RedirectRight) -> bool {
        RedirectGuard::is_valid(&self.state, right)
    }

    /// Begins an I/O on a file, for the node with this right.
    ///
    /// # Errors
    /// EACCES if the right is not valid.
    pub fn redirect_begin(&self, right: &RedirectRight) -> Result<RedirectGuard, Errno> {
        RedirectGuard::begin(&self.state, right)
    }

    /// Begins an I/O on bytes of the LUN, for the node with this right.
    ///
    /// # Errors
    /// EACCES if the right is not valid, ESTALE if the bytes are not granted to its node, and EAGAIN during a handover.
    pub fn block_begin(
        &self,
        right: &RedirectRight,
        lun_offset: u64,
        len: u64,
        write: bool,
    ) -> Result<BlockGuard, Errno> {
        BlockGuard::begin(&self.state, right, ByteRange::at(lun_offset, len), write)
    }

    /// Writes whole blocks under an exclusive right, of which the last ends behind the file: see
    /// [`crate::backing::BackingFs::write_last_block`].
    ///
    /// # Errors
    /// As there; EAGAIN when somebody else uses a page of the file right now.
    pub fn write_last_block(&self, file: FileId, offset: u64, blocks: &[u8]) -> Result<(), Errno> {
        let written = self.fs.write_last_block(file, offset, blocks);
        written.map_err(|errno| if errno == Errno::BUSY { Errno::AGAIN } else { errno })
    }
}
