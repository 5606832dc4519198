//! The volume client: what this node knows and holds of a volume, and how its data moves. Each folder uses only those above it.
//!
//! | Folder | Job |
//! |---|---|
//! | [`channel`] | Calls to the coordinator, across reconnects and restarts |
//! | [`inode`] | The kernel's inodes, and the state of each file |
//! | [`state`] | The session's lease, the I/O mode, and counters |
//! | [`cache`] | Cached attributes, names and pages, and gathered appends |
//! | [`open`] | Open files, their locks, and guest disks |
//! | [`io`] | Blocks, direct or redirected |
//! | [`layouts`] | Requesting, using and returning layouts |
//! | [`data`] | Reads, writes and syncs that may block |
//! | [`directories`] | Changes that this node makes locally in delegated directories |
//!
//! [`VolumeClient`] builds these parts, and passes the coordinator's messages to them.

pub(crate) mod cache;
pub(crate) mod channel;
pub(crate) mod data;
pub(crate) mod directories;
pub(crate) mod inode;
pub(crate) mod io;
pub(crate) mod layouts;
pub(crate) mod open;
pub(crate) mod prepared;
mod reclaim;
mod restart;
pub(crate) mod session;
pub(crate) mod state;
pub(crate) mod turns;

use crate::client::cache::attrs::Attributes;
use crate::client::cache::delegations::Delegations;
use crate::client::cache::kernel::KernelCache;
use crate::client::cache::meta::MetaCache;
use crate::client::cache::pages::CachedPages;
use crate::client::cache::read_ahead::ReadAhead;
use crate::client::channel::{Channel, Signal};
use crate::client::data::{Gatherer, PageWriter, Reader, Services, Syncer, Writer};
use crate::client::directories::Directories;
use crate::client::inode::InodeTable;
use crate::client::io::blocks::BlockIo;
use crate::client::io::path::LunPath;
use crate::client::io::redirector::Redirector;
use crate::client::layouts::LayoutClient;
use crate::client::layouts::maps::LayoutMaps;
use crate::client::open::OpenFiles;
use crate::client::open::guest_claims::GuestClaims;
use crate::client::open::handovers::Handovers;
use crate::client::open::page_rights::PageRights;
use crate::client::restart::Session;
use crate::client::state::attached::Attached;
use crate::client::state::control::Control;
use crate::client::state::lease::SessionLease;
use crate::client::state::meter::Meter;
use crate::client::state::modes::Modes;
use crate::client::state::{Base, Counts};
use crate::events::Events;
use crate::restart_file::RestartFile;
use csv_types::NodeId;
use csv_types::admin::{IoCounts, Space};
use csv_types::mount_point::MountPoint;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct VolumeClient {
    pub(crate) volume: String,
    pub(crate) mount_point: MountPoint,
    pub(crate) node_name: String,
    pub(crate) node: NodeId,
    pub(crate) session: Session,
    pub(crate) op_timeout: Duration,
    pub(crate) control: Control,
    pub(crate) meter: Meter,
    pub(crate) turns: turns::Turns,
    /// How often a coordinator has welcomed this process.
    links: AtomicU64,
    pub(crate) chan: Arc<Channel>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) modes: Arc<Modes>,
    pub(crate) attached: Arc<Attached>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) events: Arc<Events>,
    pub(crate) restart_file: Arc<RestartFile>,
    pub(crate) lease: Arc<SessionLease>,
    pub(crate) meta: Arc<MetaCache>,
    pub(crate) kernel: Arc<KernelCache>,
    pub(crate) attrs: Arc<Attributes>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) guests: Arc<GuestClaims>,
    pub(crate) path: Arc<LunPath>,
    pub(crate) redirector: Arc<Redirector>,
    pub(crate) blocks: Arc<BlockIo>,
    pub(crate) layouts: Arc<LayoutClient>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) writer: Arc<Writer>,
    pub(crate) pages: Arc<PageWriter>,
    pub(crate) page_rights: Arc<PageRights>,
    pub(crate) cached_pages: Arc<CachedPages>,
    pub(crate) handovers: Arc<Handovers>,
    pub(crate) read_ahead: ReadAhead,
    pub(crate) syncer: Arc<Syncer>,
    pub(crate) delegations: Arc<Delegations>,
    pub(crate) gatherer: Arc<Gatherer>,
    pub(crate) directories: Arc<Directories>,
}

/// What a [`VolumeClient`] is made of.
#[derive(Debug)]
pub(crate) struct ClientOptions {
    pub(crate) volume: String,
    pub(crate) mount_point: MountPoint,
    pub(crate) node_name: String,
    pub(crate) node: NodeId,
    pub(crate) op_timeout: Duration,
    pub(crate) events: Arc<Events>,
    pub(crate) modes: Modes,
    pub(crate) maps: LayoutMaps,
    /// What a previous csvfs has left, if there is anything.
    pub(crate) restart_file: Arc<RestartFile>,
}

impl VolumeClient {
    pub(crate) fn new(options: ClientOptions) -> VolumeClient {
        let ClientOptions {
            volume,
            mount_point,
            node_name,
            node,
            op_timeout,
            events,
            modes,
            maps,
            restart_file,
        } = options;
        let session = Session::begin(&restart_file);
        let base = Base::new(modes, events, restart_file, op_timeout, session.first_number());
        let lower = Services::new(&base, mount_point.clone(), maps, session.first_number());
        let reader = Reader::new(&base, &lower);
        let writer = Writer::new(&base, &lower);
        let pages = PageWriter::new(&base, &lower, &reader, &writer);
        let syncer = Syncer::new(&base, &lower);
        let gatherer = Gatherer::new(&base, &lower, &writer, &syncer);
        let directories = Directories::new(&base, &lower, &gatherer, session.first_number());
        let cached_pages = CachedPages::new(&base, &lower.meta, &lower.attrs, &lower.kernel, &lower.files);
        let handovers = Handovers::new(&base.chan, &cached_pages);
        let page_rights = PageRights::new(&base, &lower.files, &lower.kernel, &handovers);
        let Base { chan, inodes, modes, attached, counts, events, restart_file, lease } = base;
        let Services { meta, kernel, attrs, delegations, files, guests, path, redirector, blocks, layouts } =
            lower;
        let client = VolumeClient {
            volume,
            mount_point,
            node_name,
            node,
            session,
            op_timeout,
            control: Control::default(),
            meter: Meter::new(),
            turns: turns::Turns::default(),
            links: 0.into(),
            chan,
            inodes,
            modes,
            attached,
            counts,
            events,
            restart_file,
            lease,
            meta,
            kernel,
            attrs,
            files,
            guests,
            path,
            redirector,
            blocks,
            layouts,
            reader,
            writer,
            pages,
            page_rights,
            cached_pages,
            handovers,
            read_ahead: ReadAhead::default(),
            syncer,
            delegations,
            gatherer,
            directories,
        };
        client.go_on(open::open_files(&client.restart_file).1);
        client
    }

    /// The administrator has the volume offline, or not any more: programs are told at once instead of waiting for a coordinator.
    pub(crate) fn set_offline(&self, on: bool) {
        if on {
            self.gatherer.stop()
        } else {
            self.delegations.set_stopped(false)
        }
        self.directories.set_stopped(on);
        if self.chan.set_offline(on) {
            self.path.claim.give_up();
            self.modes.wake();
            self.inodes.wake();
            self.attached.ring(None);
        }
        // A repair mounts the file system to replay its log.
        if on && let Some(lun) = self.modes.lun() {
            lun.close_idle_writer();
        }
    }

    /// Waits until the volume's root is known.
    ///
    /// # Errors
    /// EIO after the time-out; ENOMEDIUM while the volume is offline by order.
    pub(crate) fn await_root(&self) -> Result<(), Errno> {
        self.inodes.await_root(self.op_timeout, || self.chan.is_offline())
    }

    /// No direct I/O is begun from now on, whatever a coordinator says, until [`VolumeClient::resume`].
    pub(crate) fn suspend(&self, why: String) {
        self.lease.set_refused(false);
        self.lease.stop_using_layouts();
        self.modes.stopped(Some(why));
    }

    /// Is nothing under way that [`VolumeClient::suspend`] came too late for?
    pub(crate) fn is_quiet(&self) -> bool {
        self.inodes.all().iter().all(|inode| inode.io.lock().cache.in_flight() == 0)
            && self.directories.is_quiet()
    }

    /// Leases count again. What was held before is not used any more: the lease was over.
    pub(crate) fn resume(&self) {
        if self.lease.resume() {
            self.lease.end();
            self.drop_layouts();
            self.modes.stopped(None);
        }
    }

    /// As [`Channel::interrupt`].
    pub(crate) fn interrupt(&self, request: u64, signal: Signal) -> bool {
        let is_seen_to = self.chan.interrupt(request, signal);
        self.modes.wake();
        is_seen_to
    }

    /// I/O counts for `csvctl volume state`.
    pub(crate) fn io_counts(&self) -> IoCounts {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let c = &self.counts;
        let smb_bytes = self.redirector.workers.read().as_ref().map_or(0, |pool| pool.bytes_moved());
        IoCounts {
            direct_reads: get(&c.direct_reads),
            direct_writes: get(&c.direct_writes),
            direct_read_bytes: get(&c.direct_read_bytes),
            direct_write_bytes: get(&c.direct_write_bytes),
            block_reads: get(&c.block_reads),
            block_writes: get(&c.block_writes),
            fs_reads: get(&c.fs_reads),
            fs_writes: get(&c.fs_writes),
            control_reads: get(&c.control_reads),
            control_writes: get(&c.control_writes),
            control_bytes: get(&c.control_bytes),
            smb_bytes,
            port_bytes: get(&c.port_bytes),
            control_calls: get(&self.chan.calls),
            layouts_granted: get(&c.layouts_granted),
            layouts_recalled: get(&c.layouts_recalled),
            layout_cache_bytes: self.layouts.maps.usage().bytes() as u64,
            layout_extents: self.layouts.maps.usage().extents() as u64,
            layout_evictions: self.layouts.maps.evictions(),
            open_files: self.files.handles.lock().len() as u64,
        }
    }

    /// Notes the volume's space if it is mounted here. That may wait for the LUN, which a report must not.
    pub(crate) fn look_at_space(&self) {
        let stat = self
            .path
            .reach
            .owner()
            .and_then(|owner| Some((owner.fs().statfs().ok()?, owner.snapshot_count())));
        self.meter.set_space(stat.map(|(stat, snapshots)| {
            let block_bytes = u64::from(stat.frsize);
            Space { size_bytes: stat.blocks * block_bytes, free_bytes: stat.bavail * block_bytes, snapshots }
        }));
    }
}
