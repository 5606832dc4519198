//! The volume client: what this node knows and holds of a volume, and how its data moves.
//!
//! * [`attrs`], [`meta`]: attributes and names, and what of them may be kept; [`kernel_names`]: names that the kernel keeps.
//! * [`channel`]: calls to the coordinator, across reconnects.
//! * [`claim`]: what keeps other programs of this node off the LUN; [`attached`]: images that are disks of the kernel.
//! * [`reach`]: the device, or the owner's files.
//! * [`session`]: what the coordinator says without being asked (recalls, queries, orders), and reclaim after it
//!   changed.
//! * [`smb_right`]: what keeps a lost write of an SMB worker from coming back.
//! * [`inode`]: the kernel's inodes and what is held of each file's layout; [`yielding`]: how much of it goes back at a recall.
//! * [`layouts`]: the memory budget of those layouts, and what is requested; [`sparse`]: seeks and discards that they decide.
//! * [`data`]: reads and writes that the hot path could not answer at once.
//! * [`modes`]: direct, block-redirected, fs-redirected, paused; why, and since when.
//! * [`held_locks`]: locks taken through this node, so that they can be reclaimed; [`lost_locks`]: those that could not be; [`lock_rows`]: whose
//!   they are.
//! * [`guest_disks`], [`guest_claims`]: the images that guests write, and the rule that each has one writer.
//! * [`mapped`]: what the kernel was shown of files that programs change through a mapping.
//! * [`losses`]: who has to be told that acknowledged data may be lost; [`logged`]: writes in an intent log;
//!   [`flushes`]: those of the LUN; [`returned_sizes`]: sizes that the coordinator has yet to confirm.
//! * [`trim`]: giving free space back to a thin LUN.
//! * [`turns`]: waiting until the kernel's requests are taken.
//! * [`former`], [`unanswered`]: going on after a csvfs that has ended.
//!
//! Safety rules 1 and 6: nothing goes to the LUN unless a layout is held *and* the lease is alive
//! ([`VolumeClient::lease_alive`]); the lease ends before the coordinator may presume this node dead.

pub(crate) mod attached;
pub(crate) mod attrs;
pub(crate) mod channel;
pub(crate) mod claim;
pub(crate) mod data;
mod flushes;
pub(crate) mod former;
pub(crate) mod guest_claims;
pub(crate) mod guest_disks;
pub(crate) mod held_locks;
pub(crate) mod inode;
pub(crate) mod kernel_names;
pub(crate) mod layouts;
mod listings;
mod lock_rows;
mod logged;
pub(crate) mod losses;
pub(crate) mod lost_locks;
pub(crate) mod mapped;
pub(crate) mod meta;
pub(crate) mod meter;
pub(crate) mod modes;
pub(crate) mod preallocation;
pub(crate) mod reach;
mod returned_sizes;
pub(crate) mod session;
pub(crate) mod smb_right;
pub(crate) mod sparse;
mod stall;
mod told;
pub(crate) mod trim;
pub(crate) mod turns;
pub(crate) mod unanswered;
mod yielding;

use crate::book::Book;
use crate::events::Events;
use crate::link::way::Control;
use channel::{Answerer, Caller, Channel};
use csv_lun::BufPool;
use csv_pool::Mailbox;
use csv_proto as proto;
use csv_proto::client_message::Body as Out;
use csv_smb::pool::SmbPool;
use csv_types::admin::IoCounts;
use csv_types::mount_point::MountPoint;
use csv_types::{ByteRange, FileId, NodeId};
use former::Session;
use held_locks::HeldLocks;
use inode::{Inode, InodeTable};
use lost_locks::LostLocks;
use modes::Modes;
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU64, Ordering};
use std::time::Duration;
use unanswered::Unanswered;

/// Limits of the time between two status reports, whatever the lease is.
const REPORT_EVERY_MIN: Duration = Duration::from_secs(1);
const REPORT_EVERY_MAX: Duration = Duration::from_secs(2);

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
    pub(crate) layouts_granted: AtomicU64,
    pub(crate) layouts_recalled: AtomicU64,
}

/// Adds to a counter.
pub(crate) fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

/// A file open on this node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenHandle {
    pub(crate) file: FileId,
    pub(crate) flags: u32,
    /// Thread that opened it.
    pub(crate) pid: u32,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct VolumeClient {
    pub(crate) volume: String,
    pub(crate) mount_point: MountPoint,
    pub(crate) node_name: String,
    pub(crate) node: NodeId,
    pub(crate) chan: Channel,
    pub(crate) control: Control,
    pub(crate) inodes: InodeTable,
    maps: layouts::LayoutMaps,
    pub(crate) modes: Arc<Modes>,
    pub(crate) reach: reach::Reach,
    pub(crate) claim: claim::Claim,
    pub(crate) attached: attached::Attached,
    /// What the last coordinator has promised, see [`VolumeClient::is_fenced_first`].
    fenced_first: AtomicBool,
    pub(crate) counts: Counts,
    pub(crate) meter: meter::Meter,
    pub(crate) bufs: Arc<BufPool>,
    pub(crate) events: Arc<Events>,
    pub(crate) book: Arc<Book>,
    pub(crate) session: Session,
    pub(crate) locks: HeldLocks,
    pub(crate) lost: LostLocks,
    pub(crate) turns: turns::Turns,
    flushes: flushes::Flushes,
    pub(crate) meta: meta::MetaCache,
    pub(crate) handles: Mutex<HashMap<u64, OpenHandle>>,
    pub(crate) smb_right: Arc<smb_right::SmbRight>,
    pub(crate) smb: RwLock<Option<Arc<SmbPool>>>,
    /// This process owns the file system now: no SMB, no wire.
    is_coordinator: AtomicBool,
    /// The cluster engine forbids direct I/O: the node may be presumed dead.
    suspended: AtomicBool,
    /// The LUN has refused this node since the last [`VolumeClient::suspend`].
    refused: AtomicBool,
    pub(crate) op_timeout: Duration,
    /// Files whose pages the kernel should drop (mmap): a recall says that another node is about to change them.
    stale_pages: Mutex<Option<Mailbox<(u64, ByteRange)>>>,
    /// Files of which the kernel should learn the size: another node changes them.
    stale_sizes: Mutex<Option<Mailbox<u64>>>,
    /// Memory for [`mapped::Mapped`] of all files, in pages.
    mapped_pages: AtomicIsize,
    /// A reclaim has begun and is not finished.
    reclaiming: AtomicBool,
    /// How often a coordinator has welcomed this process.
    links: AtomicU64,
    next_handle: AtomicU64,
    returned_sizes: returned_sizes::ReturnedSizes,
    /// Until then redirected I/O does not try SMB, in milliseconds of [`now_ms`].
    smb_hold_until_ms: AtomicU64,
    /// Monotonic milliseconds until which layouts may be used.
    lease_until_ms: AtomicU64,
    lease_ms: AtomicU64,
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
    pub(crate) maps: layouts::LayoutMaps,
    /// What a former csvfs has left, if there is anything.
    pub(crate) book: Arc<Book>,
}

/// Milliseconds of CLOCK_BOOTTIME, which goes on while the machine sleeps: a lease does not outlive a suspend.
pub(crate) fn now_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let millis = u64::try_from(now.tv_nsec).unwrap_or(0) / 1_000_000;
    seconds * 1000 + millis
}

impl VolumeClient {
    pub(crate) fn new(options: ClientOptions) -> VolumeClient {
        let book = options.book;
        let session = Session::begin(&book);
        let lease = former::Lease::of(&book);
        let unanswered = Unanswered::of(book.clone());
        let (handles, closing) = former::open_files(&book);
        let client = VolumeClient {
            volume: options.volume,
            mount_point: options.mount_point,
            node_name: options.node_name,
            node: options.node,
            chan: Channel::after(
                options.op_timeout,
                unanswered,
                guest_disks::GuestDisks::of(book.clone()),
                session.first_number(),
                lease.epoch,
            ),
            control: Control::default(),
            inodes: InodeTable::of(book.clone()),
            maps: options.maps,
            modes: Arc::new(options.modes),
            reach: reach::Reach::default(),
            claim: claim::Claim::default(),
            attached: attached::Attached::default(),
            fenced_first: AtomicBool::new(false),
            counts: Counts::default(),
            meter: meter::Meter::new(),
            bufs: BufPool::new(),
            events: options.events,
            session,
            locks: HeldLocks::of(book.clone()),
            lost: LostLocks::of(book.clone()),
            returned_sizes: returned_sizes::ReturnedSizes::of(book.clone()),
            book,
            turns: turns::Turns::default(),
            flushes: flushes::Flushes::default(),
            meta: meta::MetaCache::default(),
            handles: Mutex::new(handles),
            smb_right: Arc::new(smb_right::SmbRight::after(session.first_number() - 1)),
            smb: RwLock::new(None),
            is_coordinator: AtomicBool::new(false),
            suspended: AtomicBool::new(false),
            refused: AtomicBool::new(false),
            op_timeout: options.op_timeout,
            stale_pages: Mutex::new(None),
            stale_sizes: Mutex::new(None),
            mapped_pages: AtomicIsize::new(0),
            reclaiming: AtomicBool::new(lease.reclaiming),
            links: AtomicU64::new(0),
            next_handle: AtomicU64::new(session.first_number()),
            smb_hold_until_ms: AtomicU64::new(0),
            lease_until_ms: AtomicU64::new(lease.until_ms),
            lease_ms: AtomicU64::new(lease.lease_ms),
        };
        client.go_on(closing);

        client
    }

    /// May layouts be used now?
    pub(crate) fn lease_alive(&self) -> bool {
        self.lease_lasts() && !self.chan.is_offline()
    }

    /// Is what was lent to this node still its own, also while the administrator has the volume offline?
    pub(crate) fn lease_lasts(&self) -> bool {
        now_ms() < self.lease_until_ms.load(Ordering::Acquire)
    }

    /// The administrator has the volume offline, or not any more: programs are told at once instead of waiting for a coordinator.
    pub(crate) fn set_offline(&self, on: bool) {
        if self.chan.set_offline(on) {
            self.claim.give_up();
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

    /// May cached metadata be used now?
    pub(crate) fn session_live(&self) -> bool {
        self.chan.is_open() && self.lease_alive()
    }

    /// The coordinator answered a message that was sent at `sent_ms`.
    pub(crate) fn renew_lease(&self, sent_ms: u64) {
        if self.suspended.load(Ordering::Acquire) {
            return;
        }
        let until = sent_ms + self.lease_ms.load(Ordering::Acquire);
        self.lease_until_ms.fetch_max(until, Ordering::AcqRel);
        self.note_lease();
    }

    /// Everything is revoked, or the lease is known to be over.
    pub(crate) fn end_lease(&self) {
        self.lease_until_ms.store(0, Ordering::Release);
        self.note_lease();
        self.attached.ring(None);
    }

    /// Is this node fenced before blocks that it holds for writing are freed, however long it is silent?
    pub(crate) fn is_fenced_first(&self) -> bool {
        self.fenced_first.load(Ordering::Acquire)
    }

    /// Gives the claim on the LUN up, and waits for the disks of this node to do so, but no longer than `limit`.
    pub(crate) fn bar_lun(&self, limit: Duration) {
        self.claim.bar();
        self.attached.ring(None);
        self.claim.wait_returned(limit);
    }

    /// Has a new session begun in which the coordinator does not know everything that is held here?
    pub(crate) fn is_reclaiming(&self) -> bool {
        self.reclaiming.load(Ordering::Acquire)
    }

    /// Does this node coordinate the volume?
    pub(crate) fn is_coordinator(&self) -> bool {
        self.is_coordinator.load(Ordering::Acquire)
    }

    /// This node begins or ends to coordinate the volume.
    pub(crate) fn set_coordinator(&self, on: bool) {
        self.is_coordinator.store(on, Ordering::Release);
        self.modes.set_coordinator(on);
    }

    /// This node's data waits from now on: its file system is being mounted or unmounted here.
    pub(crate) fn close_way(&self) {
        self.reach.close();
        self.modes.wake();
    }

    /// This node's data goes through the file system that is mounted here.
    pub(crate) fn way_by_files(&self, coordinator: &Arc<csv_coordinator::Coordinator>) {
        self.reach.files(coordinator);
        self.modes.wake();
    }

    /// The file system is not mounted here: this node's data goes to the device.
    pub(crate) fn way_by_device(&self) {
        if let Some(lun) = self.modes.lun() {
            lun.allow_writes();
        }
        self.reach.device();
        self.modes.wake();
        self.claim.free();
        self.claim_lun();
    }

    /// Keeps other programs of this node off the LUN, while its file system is not mounted here.
    pub(crate) fn claim_lun(&self) {
        // The administrator may want to check the file system of a volume that he has taken offline.
        // And to make a volume of its own of a copy.
        let is_left_alone = self.chan.is_offline() || self.modes.has_wrong_disk();
        let Some(lun) = self.modes.lun().filter(|_| !is_left_alone) else { return };
        if let Err(error) = self.claim.make(&lun) {
            let text = format!(
                "cannot get exclusive access to {} for this volume ({error}): something else on this node uses \
                 it, and would damage the volume by writing to it. Find it with `lsblk`, `fuser -v` and \
                 `dmsetup ls --tree`, and stop it",
                lun.path().display()
            );
            self.events.report("lun-used", text);
        }
    }

    /// What csvd says of the disk that this node has for the LUN.
    pub(crate) fn set_disk(&self, unregistered: bool, wrong_disk: Option<String>) {
        self.modes.unregistered(unregistered, wrong_disk);
        if self.modes.has_wrong_disk() {
            self.claim.give_up();
        }
    }

    /// No direct I/O is begun from now on, whatever a coordinator says, until [`VolumeClient::resume`].
    pub(crate) fn suspend(&self, why: String) {
        self.refused.store(false, Ordering::Release);
        self.stop_using_layouts();
        self.modes.stopped(Some(why));
    }

    /// As [`VolumeClient::suspend`], without a change of the mode, whose event would speak of a fence.
    pub(crate) fn stop_using_layouts(&self) {
        self.suspended.store(true, Ordering::Release);
        self.end_lease();
    }

    /// Is nothing under way that [`VolumeClient::suspend`] came too late for?
    pub(crate) fn is_quiet(&self) -> bool {
        self.inodes.all().iter().all(|inode| inode.io.lock().cache.in_flight() == 0)
    }

    /// May this node do no direct I/O, by order?
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.load(Ordering::Acquire)
    }

    /// The LUN refuses this node: it is fenced.
    pub(crate) fn refused_by_lun(&self, why: String) {
        self.refused.store(true, Ordering::Release);
        self.end_lease();
        self.modes.stopped(Some(why));
    }

    /// See [`VolumeClient::refused_by_lun`].
    pub(crate) fn is_refused_by_lun(&self) -> bool {
        self.refused.load(Ordering::Acquire)
    }

    /// Leases count again. What was held before is not used any more: the lease was over.
    pub(crate) fn resume(&self) {
        if self.suspended.swap(false, Ordering::AcqRel) {
            self.end_lease();
            self.drop_layouts();
            self.modes.stopped(None);
        }
    }

    /// Status reports renew the lease: often enough that some may be lost.
    pub(crate) fn report_every(&self) -> Duration {
        let lease = Duration::from_millis(self.lease_ms.load(Ordering::Acquire));
        (lease / 10).clamp(REPORT_EVERY_MIN, REPORT_EVERY_MAX)
    }

    pub(crate) fn set_lease_ms(&self, lease_ms: u64) {
        self.lease_ms.store(lease_ms, Ordering::Release);
    }

    /// Where files with stale pages are reported from now on.
    pub(crate) fn report_stale_pages(&self, to: Mailbox<(u64, ByteRange)>) {
        *self.stale_pages.lock() = Some(to);
    }

    /// Another node changes this part of a file. Best effort: mapped pages are no part of the coherence
    /// promise.
    pub(crate) fn pages_stale(&self, inode: &inode::Inode, range: ByteRange) {
        if let Some(to) = &*self.stale_pages.lock() {
            let _ = to.try_send((inode.nodeid, range));
        }
    }

    /// Where files are reported of whose size the kernel may know too little.
    pub(crate) fn report_stale_sizes(&self, to: Mailbox<u64>) {
        *self.stale_sizes.lock() = Some(to);
    }

    /// Another node may make this file longer.
    pub(crate) fn size_stale(&self, inode: &inode::Inode) {
        if let Some(to) = &*self.stale_sizes.lock() {
            let _ = to.try_send(inode.nodeid);
        }
    }

    /// A number for a new open file: that which the request had, if a former csvfs has begun to carry it out.
    pub(crate) fn new_handle(&self, request: u64) -> u64 {
        let had = self.chan.unanswered.handle(request);
        had.unwrap_or_else(|| self.next_handle.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends what a layout cache gives back; the caller holds the inode's lock, so that nothing overtakes it. A size
    /// that goes back with it is known to the coordinator, but not durable there.
    pub(crate) fn send_returns(
        &self,
        file: FileId,
        io: &mut inode::FileIo,
        returns: &[csv_layout::cache::Return],
    ) {
        for back in returns {
            if back.size_dirty {
                self.dirty_at_coordinator(file, io);
                io.size_left = true;
            }
            let mtime = io.wrote_at.take();
            self.returned_sizes.record(file, back, now_ms());
            io.note(&self.book, file);
            self.send_return(file, back, mtime);
            io.told.note(self.meta.ask(), back.size, mtime);
        }
    }

    /// fsync of the file has to go to the coordinator from now on.
    pub(crate) fn dirty_at_coordinator(&self, file: FileId, io: &mut inode::FileIo) {
        io.at_coordinator.made(self.chan.epoch());
        self.inodes.note_unsynced(file, io);
    }

    /// Makes a call that changes a file's data. Nothing of it can be lost before it is answered, since the
    /// next coordinator is asked again; and another node's coordinator has the whole file on the LUN before
    /// it answers (`durable.rs` there).
    ///
    /// # Errors
    /// As [`Channel::call`].
    pub(crate) fn change_data(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        op: proto::call::Op,
    ) -> Result<proto::Reply, Errno> {
        let (begun, file) = (inode.io.lock().at_coordinator.begin(), inode.clone());
        // This runs before the next Welcome can say that unsynced data was lost.
        let note = Box::new(move |reply: &proto::Reply, by: Answerer| {
            let io = &mut *file.io.lock();
            io.logged.note(reply.logged);
            let unsynced = &mut io.at_coordinator;
            if (by.is_remote || reply.is_durable) && reply.errno == 0 {
                unsynced.done(begun)
            } else {
                unsynced.made(by.epoch)
            }
        });
        let reply = self.chan.call_with(caller, op, Some(note), self.chan.timeout(caller));
        self.inodes.note_unsynced(inode.file, &inode.io.lock());
        reply
    }

    fn send_return(&self, file: FileId, back: &csv_layout::cache::Return, mtime: Option<proto::Time>) {
        count(&self.counts.layouts_recalled, 1);
        self.tell_change(
            file,
            Out::LayoutReturn(proto::LayoutReturn {
                file: Some(file.into()),
                offset: back.range.start,
                end: back.range.end,
                up_to_seq: back.up_to_seq,
                recall_id: back.recall_id,
                size: back.size,
                confirm_size: back.size_dirty,
                mtime,
            }),
        );
    }

    /// Tells a file's size or time without a call, under the inode's lock. What is cached goes afterwards: a question for
    /// attributes that is asked in between would overtake the message, and its answer be kept.
    fn tell_change(&self, file: FileId, message: Out) {
        self.chan.post(message);
        self.meta.changed(file);
    }

    /// As [`Channel::interrupt`].
    pub(crate) fn interrupt(&self, request: u64, signal: channel::Signal) -> bool {
        let is_seen_to = self.chan.interrupt(request, signal);
        self.modes.wake();
        is_seen_to
    }

    /// The SMB pool.
    pub(crate) fn smb_pool(&self) -> Result<Arc<SmbPool>, Errno> {
        self.smb.read().clone().ok_or(Errno::IO)
    }

    /// May a write or a call of this node still land whose outcome nobody knows (decisions 024 and 040)? Then
    /// nothing is written without waiting for that.
    pub(crate) fn has_doubts(&self) -> bool {
        self.smb_right.is_in_doubt() || self.chan.has_doubts()
    }

    /// Has some program of this node the file open, or mapped?
    pub(crate) fn is_open_here(&self, inode: &inode::Inode) -> bool {
        self.handles.lock().values().any(|open| open.file == inode.file)
    }

    /// Has some program of this node the file open for appending?
    pub(crate) fn is_appended_here(&self, inode: &inode::Inode) -> bool {
        const O_APPEND: u32 = rustix::fs::OFlags::APPEND.bits();
        self.handles.lock().values().any(|open| open.file == inode.file && open.flags & O_APPEND != 0)
    }

    /// The kernel forgot an inode: what is held of its layout goes back.
    pub(crate) fn forgotten(&self, inode: &inode::Inode) {
        self.forget_pages(inode, u64::MAX);
        self.maps.remove(inode);
        let mut returns = Vec::new();
        let mut io = inode.io.lock();
        io.cache.invalidate_all(&mut returns);
        self.send_returns(inode.file, &mut io, &returns);
        io.appended = 0;
        io.note(&self.book, inode.file);
    }

    /// I/O counts for `csvctl volume state`.
    pub(crate) fn io_counts(&self) -> IoCounts {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let c = &self.counts;
        let smb_bytes = self.smb.read().as_ref().map_or(0, |pool| pool.bytes_moved());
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
            control_calls: get(&self.chan.calls),
            layouts_granted: get(&c.layouts_granted),
            layouts_recalled: get(&c.layouts_recalled),
            layout_cache_bytes: self.maps.usage().bytes() as u64,
            layout_extents: self.maps.usage().extents() as u64,
            layout_evictions: self.maps.evictions(),
            open_files: self.handles.lock().len() as u64,
        }
    }
}

/// The time now as the protocol writes it.
pub(crate) fn proto_now() -> proto::Time {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    proto::Time { s: now.tv_sec, ns: u32::try_from(now.tv_nsec).unwrap_or(0) }
}
