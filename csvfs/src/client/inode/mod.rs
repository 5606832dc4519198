//! The inodes that the kernel knows on this node.
//!
//! The kernel names an inode by a node number; here that is the inode number (1 for the root), because fuser shows
//! it as `st_ino` too, and all nodes have to see the same one. When the file system reuses an inode number, the new
//! file has another generation: the kernel then makes its old inode bad and takes a new one under the same node
//! number, and this table replaces its entry. The count of the kernel's references (`nlookup`) goes on over both;
//! at zero the inode is forgotten and what is held of its layout goes back.

pub(crate) mod early_writebacks;
pub(crate) mod freshness;
pub(crate) mod kernel_size;
pub(crate) mod logged;
pub(crate) mod losses;
pub(crate) mod mapped;
pub(crate) mod page_cache;
pub(crate) mod page_ends;
pub(crate) mod preallocation;
pub(crate) mod requests;
pub(crate) mod sectors;
pub(crate) mod size_lease;
pub(crate) mod told;
pub(crate) mod yielding;

use crate::client::channel::unanswered::SENT_AGAIN;
use crate::client::inode::losses::Losses;
use crate::client::inode::mapped::Mapped;
use crate::client::inode::page_cache::PageCache;
use crate::client::inode::preallocation::Preallocation;
use crate::in_order::InOrder;
use crate::restart_file::{Key, Kind, RestartFile, Value, value};
use csv_layout::cache::{EofRight, LayoutCache};
use csv_proto as proto;
use csv_types::{Epoch, FileId};
use parking_lot::{Condvar, Mutex, RwLock};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// FUSE node number of the volume's root.
pub(crate) const ROOT: u64 = 1;

/// An inode that the kernel references.
#[derive(Debug)]
pub(crate) struct Inode {
    /// The kernel's number.
    pub(crate) nodeid: u64,
    /// The coordinator's name for it.
    pub(crate) file: FileId,
    /// Set-id bits may have to be cleared by a write.
    pub(crate) setid: AtomicBool,
    /// Some lock was taken through this node; closing has to release.
    pub(crate) locked: AtomicBool,
    /// The epoch and number of the last lock handover after which this node has refreshed its pages.
    pub(crate) seen_handover: Mutex<(Epoch, u64)>,
    /// The restart state file says that a crash of the coordinator could lose data written here.
    is_unsynced: AtomicBool,
    /// It says that the LUN's cache may hold data written here.
    is_unflushed: AtomicBool,
    /// Of a directory: the name under which the kernel has it.
    name: Mutex<Option<Name>>,
    /// The inode number of the directory in which it was last looked up.
    pub(crate) found_in: AtomicU64,
    /// Of a directory: what was shown last. One that is removed while somebody has it open keeps that.
    pub(crate) last_shown: Mutex<Option<Box<proto::Attr>>>,
    /// Of a symbolic link, which cannot change while the file exists.
    pub(crate) link_target: OnceLock<Box<[u8]>>,
    /// Layout and what belongs to it.
    pub(crate) io: Mutex<FileIo>,
    /// Signalled when an I/O under a layout ends.
    pub(crate) io_ended: Condvar,
    /// Held by whoever tells the coordinator size and time.
    pub(crate) commits: Mutex<()>,
    /// Appends of this node: the kernel sends a large one in pieces, all at once, and each belongs behind the
    /// one before. And pages of mappings that need a layout first, of which many come at once: side by side
    /// they would take it from each other.
    pub(crate) in_order: InOrder,
    /// This node has a write delegation of it, and has gathered changes under that.
    pub(crate) is_delegated: AtomicBool,
    pub(crate) has_gathered: AtomicBool,
    /// Take no other lock while holding this one.
    pub(crate) pages: Mutex<PageCache>,
    /// What the kernel was shown of it while it could be mapped for writing.
    pub(crate) mapped: Mutex<Mapped>,
}

/// A name in a directory of the kernel.
#[derive(Debug, Clone)]
pub(crate) struct Name {
    /// The directory's node number.
    pub(crate) parent: u64,
    pub(crate) name: bytes::Bytes,
}

/// What the node knows and owes about a file's data.
#[derive(Debug, Default)]
pub(crate) struct FileIo {
    /// Grants held.
    pub(crate) cache: LayoutCache,
    pub(crate) requests: crate::client::inode::requests::FileRequests,
    pub(super) yielding: crate::client::inode::yielding::Yielding,
    /// Size in the newest attributes or grant; a hint unless the end-of-file right is held.
    pub(crate) known_size: u64,
    pub(crate) sectors: crate::client::inode::sectors::WaitingSectors,
    /// When this node last wrote under a grant, if the coordinator was not told yet.
    pub(crate) wrote_at: Option<proto::Time>,
    /// The time that the coordinator is being told.
    pub(crate) telling: Option<proto::Time>,
    pub(crate) told: crate::client::inode::told::Told,
    /// Bytes written by small writes through the coordinator since the last grant.
    pub(crate) small_written: u64,
    /// Reads answered by the coordinator since the last grant.
    pub(crate) small_reads: u32,
    pub(crate) prealloc: Preallocation,
    /// The file cannot be granted; ask again after this.
    pub(crate) redirected_until: Option<Instant>,
    /// What may be dirty at the coordinator only: fsync has to go there.
    pub(crate) at_coordinator: Unsynced,
    /// What may be in a coordinator's intent log only.
    pub(crate) logged: crate::client::inode::logged::Logged,
    /// A size was given back that the coordinator had not been told: it is made durable with the next commits.
    pub(crate) size_left: bool,
    /// Acknowledged data that may be lost.
    pub(crate) losses: Losses,
    /// The uncommitted size of a guest disk whose layout was dropped, until a reclaim restores it.
    pub(crate) stranded_size: Option<u64>,
    /// Device writes that no flush of the LUN has covered.
    pub(crate) on_device: Unsynced,
    /// The first sync after an open always flushes the LUN. A guest that has migrated here may have left writes in its cache.
    pub(crate) unflushed_opens: Unsynced,
    /// Writes under a layout that the coordinator has not committed with their time.
    pub(crate) direct_writes: Unsynced,
    /// The time of the last of them, unless an application has set another since.
    pub(crate) direct_write_time: Option<proto::Time>,
    /// The request of the last append that has moved the end of the file.
    pub(crate) appended: u64,
    /// Its last writer here has closed it, so its layouts go back, and other nodes can have leases.
    pub(crate) is_finished: bool,
    /// What the restart state file says of this.
    noted: Value,
}

/// In a record of [`Kind::End`]: the end-of-file right is held; the file was written, which the coordinator was not told.
const HOLDS_END: u64 = 1;
const WROTE: u64 = 2;
/// The coordinator knows the size, so losing the session loses nothing. Earlier releases never set this flag.
const SIZE_COMMITTED: u64 = 4;

impl FileIo {
    /// The LUN has lost its cache. Returns whether that may have held data of this file. A write in flight counts, because the
    /// device may have completed it already.
    pub(crate) fn lose_device_cache(&mut self) -> bool {
        let lost = self.on_device.any() || self.cache.is_writing();
        self.on_device.forget();
        lost
    }

    /// Notes for the next csvfs what only this node knows of the file, if that has changed. Under the lock under which it did.
    pub(crate) fn note(&mut self, restart_file: &RestartFile, file: FileId) {
        let eof = self.cache.eof_until_returned();
        let held = eof.map_or(0, |(_, eof)| if eof.dirty { HOLDS_END } else { HOLDS_END | SIZE_COMMITTED });
        let flags = held | if self.last_write().is_some() { WROTE } else { 0 };
        let (seq, size, alloc_end) = eof.map_or((0, 0, 0), |(seq, eof)| (seq, eof.size, eof.alloc_end));
        let now = value([flags, seq, size, alloc_end, self.appended]);
        if now == self.noted {
            return;
        }
        self.noted = now;
        let key = Key(Kind::End, [file.ino, file.generation.into(), 0, 0]);
        if now == Value::default() { restart_file.remove(key) } else { restart_file.put(key, now) }
    }

    /// Is there something that the coordinator was not told?
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.last_write().is_some() || self.has_new_size()
    }

    /// Whether a power cut could lose data that was written here, or its time.
    pub(crate) fn is_volatile(&self) -> bool {
        self.direct_writes.any() || self.at_coordinator.any()
    }

    /// Is there anything for the next commits?
    fn owes_commit(&self) -> bool {
        self.size_left || self.has_uncommitted()
    }

    /// When this node last wrote under a grant, if the coordinator may not know it yet.
    pub(crate) fn last_write(&self) -> Option<proto::Time> {
        self.wrote_at.or(self.telling)
    }

    /// Is there a size that the coordinator was not told?
    pub(crate) fn has_new_size(&self) -> bool {
        self.cache.uncommitted_size().is_some()
    }

    /// Was this append done before csvfs could answer it?
    pub(crate) fn has_appended(&self, request: u64) -> bool {
        self.appended == request & !SENT_AGAIN
    }

    /// Goes on with what a previous csvfs has noted.
    pub(crate) fn go_on(&mut self, noted: Value) {
        let [flags, seq, size, alloc_end, appended, ..] = noted;
        if flags & HOLDS_END != 0 {
            self.cache.go_on(seq, EofRight { size, alloc_end, dirty: flags & SIZE_COMMITTED == 0 });
            self.known_size = size;
        }
        if flags & WROTE != 0 {
            self.wrote_at = Some(crate::clock::proto_now());
        }
        (self.appended, self.noted) = (appended, noted);
    }
}

/// Changes that are not durable yet. Counted, because a sync covers only what was there when it began, and a second
/// one that begins meanwhile must not believe that the first is over.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Unsynced {
    made: u64,
    synced: u64,
    since: Epoch,
}

impl Unsynced {
    /// One more change, made under this ownership.
    pub(crate) fn made(&mut self, epoch: Epoch) {
        if !self.any() {
            self.since = epoch;
        }
        self.made += 1;
    }

    /// Is anything not durable?
    pub(crate) fn any(&self) -> bool {
        self.made > self.synced
    }

    /// To be noted when a sync begins.
    pub(crate) fn begin(&self) -> u64 {
        self.made
    }

    /// The sync that noted this is over.
    pub(crate) fn done(&mut self, begun: u64) {
        self.synced = self.synced.max(begun);
    }

    /// Nothing is left to sync: it is all lost, or was written back by others.
    pub(crate) fn forget(&mut self) {
        self.synced = self.made;
    }

    /// Is something not durable that was made before this ownership?
    pub(crate) fn older_than(&self, epoch: Epoch) -> bool {
        self.any() && self.since < epoch
    }
}

#[derive(Debug, Default)]
struct Nodes {
    root: FileId,
    by_node: HashMap<u64, (Arc<Inode>, u64)>,
}

impl Nodes {
    fn number(&self, file: FileId) -> u64 {
        if file == self.root { ROOT } else { file.ino }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct InodeTable {
    nodes: RwLock<Nodes>,
    replaced: AtomicU64,
    /// The files of [`InodeTable::written`], and some that are done with. The kernel may know millions of others.
    written: Mutex<HashSet<FileId>>,
    /// Is the root known?
    has_root: (Mutex<bool>, Condvar),
    restart_file: Arc<RestartFile>,
}

impl InodeTable {
    #[cfg(test)]
    pub(crate) fn new() -> InodeTable {
        InodeTable::default()
    }

    /// With the inodes that a previous csvfs has noted, if there are any.
    pub(crate) fn of(restart_file: Arc<RestartFile>) -> InodeTable {
        let noted = restart_file.all(Kind::Inode);
        // The writes of an attached disk are not recorded while its table is loaded.
        let is_writable = |flags: u64| flags & u64::from(libc::O_ACCMODE.cast_unsigned()) != 0;
        let open = restart_file.all(Kind::Open).into_iter();
        let writable: HashSet<u64> =
            open.filter_map(|(_, [ino, _, flags, ..])| is_writable(flags).then_some(ino)).collect();
        let table = InodeTable { restart_file, ..InodeTable::default() };
        for ([nodeid, ..], [ino, generation, count, is_synced, is_flushed, ..]) in noted {
            let file = FileId { ino, generation: u32::try_from(generation).unwrap_or_default() };
            if nodeid == ROOT {
                table.set_root(file);
                continue;
            }
            let inode = Inode::new(nodeid, file);
            // As it may have been: who asks in vain loses a moment.
            inode.setid.store(true, Ordering::Relaxed);
            inode.locked.store(true, Ordering::Relaxed);
            inode.pages.lock().inherit();
            // Earlier releases leave these words 0.
            inode.is_unsynced.store(is_synced == 0, Ordering::Relaxed);
            if is_flushed == 0 || writable.contains(&ino) {
                inode.is_unflushed.store(true, Ordering::Relaxed);
                inode.io.lock().on_device.made(Epoch::default());
                table.note(&inode, count);
            }
            table.nodes.write().by_node.insert(nodeid, (Arc::new(inode), count));
        }
        table
    }

    fn note(&self, inode: &Inode, count: u64) {
        let FileId { ino, generation } = inode.file;
        let is_flushed = !inode.is_unflushed.load(Ordering::Relaxed);
        let words = [ino, generation.into(), count, (!inode.is_unsynced()).into(), is_flushed.into()];
        self.restart_file.put(Key(Kind::Inode, [inode.nodeid, 0, 0, 0]), value(words));
    }

    /// Records for the next csvfs whether a crash of the coordinator or a failed flush could lose data of this file. Call it
    /// under the lock under which that has changed, before the write is acknowledged.
    pub(crate) fn note_unsynced(&self, file: FileId, io: &FileIo) {
        let is_unsynced =
            io.at_coordinator.any() || io.logged != crate::client::inode::logged::Logged::default();
        let nodes = self.nodes.read();
        let known = nodes.by_node.get(&nodes.number(file)).filter(|(inode, _)| inode.file == file);
        let Some((inode, count)) = known else { return };
        let changed = [(&inode.is_unsynced, is_unsynced), (&inode.is_unflushed, io.on_device.any())]
            .map(|(flag, value)| flag.swap(value, Ordering::Relaxed) != value);
        if changed.contains(&true) {
            self.note(inode, *count);
        }
    }

    /// The inode behind a number of the kernel.
    pub(crate) fn get(&self, nodeid: u64) -> Option<Arc<Inode>> {
        self.nodes.read().by_node.get(&nodeid).map(|(inode, _)| inode.clone())
    }

    /// Changes when a number may stand for another inode than before; for those who remember an inode.
    pub(crate) fn replaced(&self) -> u64 {
        self.replaced.load(Ordering::Acquire)
    }

    /// The inode of a file, if the kernel references it.
    pub(crate) fn by_file(&self, file: FileId) -> Option<Arc<Inode>> {
        let nodes = self.nodes.read();
        let (inode, _) = nodes.by_node.get(&nodes.number(file))?;
        (inode.file == file).then(|| inode.clone())
    }

    /// The root; known since the first Welcome.
    pub(crate) fn set_root(&self, file: FileId) {
        let mut nodes = self.nodes.write();
        nodes.root = file;
        let root = nodes.by_node.entry(ROOT);
        let (root, count) = root.or_insert_with(|| (Arc::new(Inode::new(ROOT, file)), u64::MAX / 2));
        self.note(root, *count);
        drop(nodes);
        *self.has_root.0.lock() = true;
        self.has_root.1.notify_all();
    }

    pub(crate) fn has_root(&self) -> bool {
        *self.has_root.0.lock()
    }

    /// Waits until the root is known: the volume is mounted before its coordinator is found.
    ///
    /// # Errors
    /// EIO when that takes longer than `limit`; ENOMEDIUM when `is_offline` says so, which is asked again after
    /// [`InodeTable::wake`].
    pub(crate) fn await_root(&self, limit: Duration, is_offline: impl Fn() -> bool) -> Result<(), Errno> {
        let mut has_root = self.has_root.0.lock();
        let waits = |has_root: &mut bool| !*has_root && !is_offline();
        let waited = self.has_root.1.wait_while_for(&mut has_root, waits, limit);
        match (*has_root, waited.timed_out()) {
            (true, _) => Ok(()),
            (false, true) => Err(Errno::IO),
            (false, false) => Err(Errno::NOMEDIUM),
        }
    }

    /// Whoever waits for the root may do so in vain.
    pub(crate) fn wake(&self) {
        // Under the lock, so that nobody is between asking and waiting.
        let _has_root = self.has_root.0.lock();
        self.has_root.1.notify_all();
    }

    /// One more kernel reference to a file.
    pub(crate) fn reference(&self, file: FileId) -> Arc<Inode> {
        let mut nodes = self.nodes.write();
        let nodeid = nodes.number(file);
        let (inode, count) =
            nodes.by_node.entry(nodeid).or_insert_with(|| (Arc::new(Inode::new(nodeid, file)), 0));
        if inode.file != file {
            *inode = Arc::new(Inode::new(nodeid, file));
            self.replaced.fetch_add(1, Ordering::Release);
        }
        *count += 1;
        self.note(inode, *count);
        inode.clone()
    }

    /// As `reference`, but a number that stands for another file stays with that.
    pub(crate) fn reference_unless_other(&self, file: FileId) -> Option<Arc<Inode>> {
        let mut nodes = self.nodes.write();
        let nodeid = nodes.number(file);
        let (inode, count) =
            nodes.by_node.entry(nodeid).or_insert_with(|| (Arc::new(Inode::new(nodeid, file)), 0));
        if inode.file != file {
            return None;
        }
        *count += 1;
        self.note(inode, *count);
        Some(inode.clone())
    }

    /// The kernel drops references; the inode when none is left.
    pub(crate) fn forget(&self, nodeid: u64, count: u64) -> Option<Arc<Inode>> {
        if nodeid == ROOT {
            return None;
        }
        let mut nodes = self.nodes.write();
        let (inode, references) = nodes.by_node.get_mut(&nodeid)?;
        *references = references.saturating_sub(count);
        if *references > 0 {
            self.note(inode, *references);
            return None;
        }
        self.restart_file.remove(Key(Kind::Inode, [nodeid, 0, 0, 0]));
        self.replaced.fetch_add(1, Ordering::Release);
        nodes.by_node.remove(&nodeid).map(|(inode, _)| inode)
    }

    /// Notes a write under a grant, before the file's [`Inode::io`] is unlocked.
    pub(crate) fn note_written(&self, file: FileId) {
        self.written.lock().insert(file);
    }

    /// The files whose size or time the coordinator may not have, or not durably.
    pub(crate) fn written(&self) -> Vec<Arc<Inode>> {
        // A writer takes these locks in the other order, so a file that is locked just stays on the list.
        let owes = |inode: &Arc<Inode>| inode.io.try_lock().is_none_or(|io| io.owes_commit());
        let mut files = self.written.lock();
        let inodes: Vec<_> = files.iter().filter_map(|file| self.by_file(*file)).filter(owes).collect();
        *files = inodes.iter().map(|inode| inode.file).collect();
        inodes
    }

    /// All of them.
    pub(crate) fn all(&self) -> Vec<Arc<Inode>> {
        self.nodes.read().by_node.values().map(|(inode, _)| inode.clone()).collect()
    }
}

impl Inode {
    /// True if a program on this node may change the file through a mapping.
    pub(crate) fn may_be_mapped(&self) -> bool {
        self.pages.lock().handles().mappers > 0
    }

    /// See [`InodeTable::note_unsynced`].
    pub(crate) fn is_unsynced(&self) -> bool {
        self.is_unsynced.load(Ordering::Relaxed)
    }

    /// The kernel is about to learn this name of a directory. Returns the previous one, if it had another parent.
    pub(crate) fn set_name(&self, parent: u64, name: &[u8]) -> Option<Name> {
        let known = &mut *self.name.lock();
        if known.as_ref().is_some_and(|known| known.parent == parent && known.name == name) {
            return None;
        }
        known
            .replace(Name { parent, name: bytes::Bytes::copy_from_slice(name) })
            .filter(|old| old.parent != parent)
    }

    fn new(nodeid: u64, file: FileId) -> Inode {
        Inode {
            nodeid,
            file,
            is_unsynced: AtomicBool::new(false),
            is_unflushed: AtomicBool::new(false),
            name: Mutex::default(),
            last_shown: Mutex::default(),
            link_target: OnceLock::new(),
            setid: AtomicBool::new(false),
            locked: AtomicBool::new(false),
            seen_handover: Mutex::default(),
            io: Mutex::new(FileIo::default()),
            io_ended: Condvar::new(),
            commits: Mutex::default(),
            in_order: InOrder::default(),
            found_in: AtomicU64::new(0),
            is_delegated: AtomicBool::new(false),
            has_gathered: AtomicBool::new(false),
            pages: Mutex::default(),
            mapped: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_layout::cache::Outcome;
    use csv_types::ByteRange;

    #[test]
    fn a_failed_flush_loses_writes_in_flight_but_not_reads() {
        let (mut io, range) = (FileIo::default(), ByteRange::new(0, 4096));
        let extent = csv_layout::Extent {
            file_offset: 0,
            len: 4096,
            lun_offset: Some(csv_types::LunOffset(1 << 20)),
            is_shared: false,
            is_reserved: false,
        };
        io.cache.granted(1, range, csv_layout::Access::Write, &[extent], None);
        assert!(matches!(io.cache.begin_read(range, &mut Vec::new()), Outcome::Hit(_)));
        assert!(!io.lose_device_cache());
        assert!(matches!(io.cache.begin_write(range, 512, &mut Vec::new()), Outcome::Hit(_)));
        assert!(io.lose_device_cache());
    }

    #[test]
    fn after_a_restart_a_failed_flush_loses_only_files_that_may_be_unflushed() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "v");
        let restart_file = Arc::new(RestartFile::begin(&path).unwrap());
        let table = InodeTable::of(restart_file.clone());
        let files = [11, 12, 13, 14, 15].map(|ino| FileId { ino, generation: 1 });
        let [read, written, flushed, open, _of_earlier_release] = files.map(|file| table.reference(file));
        for inode in [&written, &flushed] {
            let mut io = inode.io.lock();
            io.on_device.made(Epoch::default());
            table.note_unsynced(inode.file, &io);
        }
        let mut io = flushed.io.lock();
        io.on_device.done(1);
        table.note_unsynced(flushed.file, &io);
        for (inode, flags) in [(&read, 0), (&open, 2)] {
            restart_file.put(Key(Kind::Open, [inode.file.ino, 0, 0, 0]), value([inode.file.ino, 1, flags]));
        }
        restart_file.put(Key(Kind::Inode, [15, 0, 0, 0]), value([15, 1, 1, 1]));
        for _restart in 0..2 {
            let next = InodeTable::of(Arc::new(RestartFile::go_on(&path).unwrap()));
            let lost = files.map(|file| next.by_file(file).unwrap().io.lock().lose_device_cache());
            assert_eq!(lost, [false, true, false, true, true]);
            next.restart_file.remove(Key(Kind::Open, [14, 0, 0, 0]));
        }
    }

    #[test]
    fn after_a_restart_only_an_uncommitted_or_unknown_size_is_new() {
        let dir = tempfile::tempdir().unwrap();
        let restart_file = RestartFile::begin(&RestartFile::path(dir.path(), "v")).unwrap();
        let file = FileId { ino: 11, generation: 1 };
        let restarted = |noted| {
            let mut io = FileIo::default();
            io.go_on(noted);
            io
        };
        let recorded = |io: &mut FileIo| {
            io.note(&restart_file, file);
            restart_file.get(Key(Kind::End, [11, 1, 0, 0])).unwrap()
        };
        let mut io = FileIo::default();
        io.cache.go_on(1, EofRight { size: 4096, alloc_end: 1 << 20, dirty: true });
        assert!(restarted(recorded(&mut io)).has_new_size());
        io.cache.size_committed(4096);
        let next = restarted(recorded(&mut io));
        assert_eq!(next.cache.eof(), Some(EofRight { size: 4096, alloc_end: 1 << 20, dirty: false }));
        let of_earlier_release = value([HOLDS_END, 1, 4096, 1 << 20]);
        assert!(restarted(of_earlier_release).has_new_size());
    }

    #[test]
    fn counts_decide_and_a_reused_number_is_another_file() {
        let table = InodeTable::new();
        let file = FileId { ino: 12, generation: 3 };
        let first = table.reference(file);
        assert_eq!(table.reference(file).nodeid, first.nodeid);
        assert!(table.forget(first.nodeid, 1).is_none());
        assert_eq!(table.forget(first.nodeid, 1).unwrap().file, file);
        assert!(table.get(first.nodeid).is_none());
        assert_ne!(table.replaced(), 0, "whoever remembers it has to look again");
        assert!(table.by_file(file).is_none());
        let old = table.reference(file);
        let reused = FileId { ino: 12, generation: 4 };
        assert_eq!(table.reference(reused).file, reused);
        assert!(table.by_file(file).is_none());
        assert!(table.forget(old.nodeid, 1).is_none());
        assert_eq!(table.forget(old.nodeid, 1).unwrap().file, reused);
    }

    #[test]
    fn a_written_file_is_listed_until_its_size_is_durable() {
        let table = InodeTable::new();
        let [written, _other] = [12, 13].map(|ino| table.reference(FileId { ino, generation: 1 }));
        let listed = || table.written().iter().map(|inode| inode.nodeid).collect::<Vec<_>>();
        let mut io = written.io.lock();
        table.note_written(written.file);
        assert_eq!(listed(), [12], "it is being written");
        io.wrote_at = Some(proto::Time::default());
        drop(io);
        assert_eq!(listed(), [12]);
        let mut io = written.io.lock();
        let extents = [proto::LayoutExtent {
            file_offset: 0,
            len: 4096,
            zeros: false,
            lun_offset: 0,
            shared: false,
            hole: false,
        }]
        .into();
        let (access, end) = (proto::Access::Exclusive.into(), u64::MAX);
        io.take_grant(&proto::LayoutGrant {
            seq: 1,
            end,
            access,
            eof: true,
            alloc_end: 4096,
            extents,
            ..Default::default()
        });
        let mut write = || io.cache.begin_write(ByteRange::new(0, 4096), 4096, &mut Vec::new());
        let (Outcome::Hit(first), Outcome::Hit(_under_way)) = (write(), write()) else {
            panic!("not granted")
        };
        io.cache.end(first, true, &mut Vec::new());
        io.cache.invalidate_all(&mut Vec::new());
        io.wrote_at = None;
        assert!(io.has_new_size(), "fsync must commit it while the return waits for the other write");
        drop(io);
        assert_eq!(listed(), [12]);
        *written.io.lock() = FileIo { size_left: true, ..FileIo::default() };
        assert_eq!(listed(), [12]);
        written.io.lock().size_left = false;
        assert!(listed().is_empty() && table.written.lock().is_empty());
    }

    #[test]
    fn the_last_block_is_no_right_to_move_the_end() {
        let mut io = FileIo::default();
        let extent = proto::LayoutExtent {
            file_offset: 0,
            len: 4096,
            zeros: false,
            lun_offset: 1 << 20,
            shared: false,
            hole: false,
        };
        let exclusive = proto::Access::Exclusive.into();
        let grant = proto::LayoutGrant {
            seq: 1,
            end: 4096,
            access: exclusive,
            size: 1000,
            extents: vec![extent],
            ..proto::LayoutGrant::default()
        };
        io.take_grant(&grant);
        let mut segments = Vec::new();
        let inside = io.cache.begin_write(ByteRange::new(500, 1000), 512, &mut segments);
        assert!(matches!(inside, Outcome::HitRmw(_)), "{inside:?}");
        for (start, end) in [(900, 1001), (512, 1024), (4000, 4096)] {
            assert_eq!(io.cache.begin_write(ByteRange::new(start, end), 512, &mut segments), Outcome::Miss);
            assert_eq!(io.cache.begin_read(ByteRange::new(start, end), &mut segments), Outcome::Miss);
        }
        let eof = proto::LayoutGrant { seq: 2, end: u64::MAX, eof: true, alloc_end: 4096, ..grant };
        io.take_grant(&eof);
        let outcome = io.cache.begin_write(ByteRange::new(1024, 1536), 512, &mut segments);
        assert!(matches!(outcome, Outcome::Hit(_)), "{outcome:?}");
    }

    #[test]
    fn an_overwrite_is_whole_blocks_inside_the_file() {
        const MIB: u64 = 1 << 20;
        let mut io = FileIo::default();
        let extent = proto::LayoutExtent {
            file_offset: 0,
            len: 8 * MIB,
            zeros: false,
            lun_offset: 1 << 30,
            shared: false,
            hole: false,
        };
        let grant = proto::LayoutGrant {
            seq: 1,
            end: u64::MAX,
            access: proto::Access::Exclusive.into(),
            eof: true,
            size: MIB,
            alloc_end: 8 * MIB,
            extents: vec![extent],
            ..proto::LayoutGrant::default()
        };
        io.take_grant(&grant);
        assert!(io.overwrites(ByteRange::new(0, MIB), 4096));
        assert!(!io.overwrites(ByteRange::new(0, MIB + 4096), 4096), "it moves the end");
        assert!(!io.overwrites(ByteRange::new(0, 512), 4096), "no whole block");
    }

    #[test]
    fn whoever_comes_before_the_root_is_known_waits_for_it() {
        let table = InodeTable::new();
        assert_eq!(table.await_root(Duration::from_millis(1), || false), Err(Errno::IO));
        assert_eq!(table.await_root(Duration::from_secs(60), || true), Err(Errno::NOMEDIUM));
        std::thread::scope(|threads| {
            let waits = threads.spawn(|| table.await_root(Duration::from_secs(60), || false));
            table.set_root(FileId { ino: 2, generation: 0 });
            assert_eq!(waits.join().unwrap(), Ok(()));
        });
        assert!(table.has_root());
    }

    #[test]
    fn a_sync_covers_only_what_was_there_when_it_began() {
        let mut dirty = Unsynced::default();
        dirty.made(Epoch(1));
        let begun = dirty.begin();
        assert!(dirty.any(), "a second sync has to wait for its own");
        dirty.made(Epoch(2));
        dirty.done(begun);
        assert!(dirty.any());
        assert!(dirty.older_than(Epoch(2)) && !dirty.older_than(Epoch(1)));
        dirty.done(dirty.begin());
        assert!(!dirty.any());
    }

    #[test]
    fn a_dead_file_takes_no_number_away() {
        let table = InodeTable::new();
        table.set_root(FileId { ino: 2, generation: 0 });
        let live = table.reference(FileId { ino: 12, generation: 4 });
        assert!(table.reference_unless_other(FileId { ino: 12, generation: 3 }).is_none());
        assert!(table.reference_unless_other(FileId { ino: ROOT, generation: 0 }).is_none());
        assert!(Arc::ptr_eq(&table.reference_unless_other(live.file).unwrap(), &live));
        assert!(table.forget(live.nodeid, 1).is_none());
        assert!(table.forget(live.nodeid, 1).is_some());
    }

    #[test]
    fn the_root_stays() {
        let table = InodeTable::new();
        table.set_root(FileId { ino: 2, generation: 0 });
        assert!(table.forget(ROOT, 1_000_000).is_none());
        assert!(table.get(ROOT).is_some());
    }
}
