//! The state of this node on the volume that every part of the client consults.

pub(crate) mod attached;
pub(crate) mod control;
pub(crate) mod lease;
pub(crate) mod meter;
pub(crate) mod modes;
mod stall;

use crate::client::channel::Channel;
use crate::client::channel::guest_disks::GuestDisks;
use crate::client::channel::unanswered::Unanswered;
use crate::client::inode::InodeTable;
use crate::client::state::attached::Attached;
use crate::client::state::lease::SessionLease;
use crate::client::state::modes::Modes;
use crate::events::Events;
use crate::restart_file::RestartFile;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// What the client reports about itself besides its mode.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) direct_reads: AtomicU64,
    pub(crate) direct_writes: AtomicU64,
    pub(crate) direct_read_bytes: AtomicU64,
    pub(crate) direct_write_bytes: AtomicU64,
    pub(crate) block_reads: AtomicU64,
    pub(crate) block_writes: AtomicU64,
    pub(crate) fs_reads: AtomicU64,
    pub(crate) fs_writes: AtomicU64,
    pub(crate) control_reads: AtomicU64,
    pub(crate) control_writes: AtomicU64,
    pub(crate) control_bytes: AtomicU64,
    pub(crate) port_bytes: AtomicU64,
    pub(crate) layouts_granted: AtomicU64,
    pub(crate) layouts_recalled: AtomicU64,
}

/// Adds to a counter.
pub(crate) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

/// Each part of the client clones the handles that it uses.
#[derive(Debug)]
pub(crate) struct Base {
    pub(crate) chan: Arc<Channel>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) modes: Arc<Modes>,
    pub(crate) attached: Arc<Attached>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) events: Arc<Events>,
    pub(crate) restart_file: Arc<RestartFile>,
    pub(crate) lease: Arc<SessionLease>,
}

impl Base {
    /// `restart_file` has what a previous csvfs has left. Calls are numbered from `first_number`.
    pub(crate) fn new(
        modes: Modes,
        events: Arc<Events>,
        restart_file: Arc<RestartFile>,
        op_timeout: Duration,
        first_number: u64,
    ) -> Base {
        let (unanswered, guests) =
            (Unanswered::of(restart_file.clone()), GuestDisks::of(restart_file.clone()));
        let chan = Arc::new(Channel::after(
            op_timeout,
            unanswered,
            guests,
            first_number,
            SessionLease::recorded_epoch(&restart_file),
        ));
        let attached = Arc::<Attached>::default();
        let lease = Arc::new(SessionLease::new(chan.clone(), attached.clone(), restart_file.clone()));
        let inodes = Arc::new(InodeTable::of(restart_file.clone()));
        Base {
            chan,
            inodes,
            modes: Arc::new(modes),
            attached,
            counts: Arc::default(),
            events,
            restart_file,
            lease,
        }
    }
}
