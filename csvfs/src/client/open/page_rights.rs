//! Keeps writable mappings coherent between nodes, by driving a [`PageRight`] for each such file.
//!
//! The right is an ordinary cluster lock. It is therefore reclaimed, survives a restart of csvfs, and can be lost in a partition
//! as any other, and a slow holder is waited for instead of being fenced.

use super::OpenFiles;
use super::handovers::Handovers;
use super::page_right::{Action, PageRight, Read};
use crate::client::cache::kernel::KernelCache;
use crate::client::channel::{Caller, Channel, check};
use crate::client::inode::{Inode, InodeTable};
use crate::client::state::Base;
use csv_proto::{self as proto, call::Op};
use csv_sys::pool::Pool;
use csv_sys::proc::Process;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// A recalled right stays until no page has been read for this long, so that each handover makes progress.
const HOLD_MIN: Duration = Duration::from_millis(5);
/// It stays for at most this many such intervals.
const HOLD_ROUNDS_MAX: u32 = 16;
/// It also stays while a thread that has used it waits for a later file's right, for at most this long.
const HOLD_FOR_LATER_MAX: Duration = Duration::from_secs(1);
/// So many of a right's latest users are remembered.
const USERS_MAX: usize = 16;
/// Further drains and writebacks wait for a thread. Neither waits for long for another right.
const THREADS_MAX: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Drop it when the page read has been answered.
#[derive(Debug, Default)]
pub(crate) struct Permit(#[expect(dead_code, reason = "a handover waits for its drop")] Option<Sender<()>>);

/// Starts a page read, or fails it. It must not block.
type Start = Box<dyn FnOnce(Result<Permit, Errno>) + Send>;

struct Entry {
    right: PageRight<Start>,
    /// Disconnects when the latest reads have been answered.
    last_reads: Option<Receiver<()>>,
    /// The threads whose reads were served last.
    users: VecDeque<u32>,
}

impl Entry {
    fn new(is_held: bool) -> Entry {
        Entry { right: PageRight::new(is_held), last_reads: None, users: VecDeque::new() }
    }

    fn serve(&mut self, reads: &[Read<Start>]) -> Sender<()> {
        for read in reads {
            self.users.retain(|thread| *thread != read.thread);
            self.users.push_front(read.thread);
            self.users.truncate(USERS_MAX);
        }
        let (permit, last_reads) = channel();
        self.last_reads = Some(last_reads);
        permit
    }
}

pub(crate) struct PageRights {
    entries: Mutex<HashMap<FileId, Entry>>,
    pool: Pool,
    chan: Arc<Channel>,
    inodes: Arc<InodeTable>,
    files: Arc<OpenFiles>,
    kernel: Arc<KernelCache>,
    handovers: Arc<Handovers>,
}

impl std::fmt::Debug for PageRights {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PageRights").finish_non_exhaustive()
    }
}

/// Each file's right has its own lock owner, so that two handovers never look like a deadlock.
pub(crate) fn owner(file: FileId) -> u64 {
    !file.ino
}

fn lock(kind: libc::c_int) -> proto::Lock {
    let (start, end) = (proto::PAGE_RIGHT_BYTE, proto::PAGE_RIGHT_BYTE);
    proto::Lock { start, end, r#type: kind.cast_unsigned(), pid: 0 }
}

impl PageRights {
    pub(crate) fn new(
        base: &Base,
        files: &Arc<OpenFiles>,
        kernel: &Arc<KernelCache>,
        handovers: &Arc<Handovers>,
    ) -> Arc<PageRights> {
        let inherited = files.locks.replay().into_iter().filter(|set| set.lock == Some(lock(libc::F_WRLCK)));
        let held = |file| (file, Entry::new(true));
        Arc::new(PageRights {
            entries: Mutex::new(
                inherited.filter_map(|set| proto::file_id(set.file).ok()).map(held).collect(),
            ),
            pool: Pool::new("page-rights", THREADS_MAX),
            chan: base.chan.clone(),
            inodes: base.inodes.clone(),
            files: files.clone(),
            kernel: kernel.clone(),
            handovers: handovers.clone(),
        })
    }

    /// Runs `read` when the kernel may have pages of the file. All handles share them, so this holds for read-only ones too.
    pub(crate) fn admit(self: &Arc<Self>, inode: &Inode, read: Read<Start>) {
        if !inode.may_be_mapped() {
            return (read.start)(Ok(Permit::default()));
        }
        self.step(inode.file, |right, is_locked| right.read(read, is_locked));
    }

    pub(crate) fn recalled(self: &Arc<Self>, file: FileId) {
        self.step(file, |right, _| right.recalled());
    }

    /// True if the kernel may have pages of the file that programs store into.
    pub(crate) fn has_pages(&self, file: FileId) -> bool {
        self.entries.lock().get(&file).is_some_and(|entry| entry.right.has_pages())
    }

    /// The files for which [`PageRights::has_pages`] holds.
    pub(crate) fn with_pages(&self) -> Vec<FileId> {
        self.entries
            .lock()
            .iter()
            .filter(|(_, entry)| entry.right.has_pages())
            .map(|(file, _)| *file)
            .collect()
    }

    /// The ranges of the reads that wait. Their pages are locked, and hold no data yet.
    pub(crate) fn waiting(&self, file: FileId) -> Vec<ByteRange> {
        let entries = self.entries.lock();
        entries
            .get(&file)
            .map_or_else(Vec::new, |entry| entry.right.waiting().iter().map(|read| read.range).collect())
    }

    /// Runs `done` when all stores that were made on this node before the call are written. It does not block.
    pub(crate) fn after_stores(self: &Arc<Self>, done: impl FnOnce() + Send + 'static) {
        let rights = self.clone();
        self.pool.run(move || {
            for file in rights.with_pages() {
                while rights.mapped(file).is_some_and(|inode| !rights.kernel.write_back(&inode)) {
                    std::thread::sleep(RETRY_PAUSE);
                }
            }
            done();
        });
    }

    /// Releases the rights to files that can no longer be mapped, and repeats recalls, which may have been lost.
    pub(crate) fn check(self: &Arc<Self>) {
        let files =
            Vec::from_iter(self.entries.lock().iter().map(|(file, entry)| (*file, entry.right.is_locking())));
        for (file, is_locking) in files {
            self.step(file, |right, _| right.prune(|thread| !Process(thread).path("").exists()));
            if is_locking {
                let lock = Some(lock(libc::F_WRLCK));
                let get =
                    proto::GetLock { file: Some(file.into()), owner: owner(file), lock, after_stores: false };
                let _next_time = self
                    .chan
                    .is_open()
                    .then(|| self.chan.start(Caller::default(), Op::Getlk(get), Box::new(drop)));
            } else if self.mapped(file).is_none() {
                self.recalled(file);
            }
        }
    }

    /// A mapping keeps its handle open until its pages are written back.
    fn mapped(&self, file: FileId) -> Option<Arc<Inode>> {
        self.inodes.by_file(file).filter(|inode| inode.may_be_mapped())
    }

    fn step(
        self: &Arc<Self>,
        file: FileId,
        event: impl FnOnce(&mut PageRight<Start>, bool) -> Action<Start>,
    ) {
        let mut entries = self.entries.lock();
        let entry = entries.entry(file).or_insert_with(|| Entry::new(false));
        let action = event(&mut entry.right, self.files.locks.holds(file, false, owner(file)));
        let permit = if let Action::Serve(reads) = &action { Some(entry.serve(reads)) } else { None };
        if entry.right.is_free() {
            entries.remove(&file);
        }
        drop(entries);
        self.act(file, action, permit);
    }

    fn act(self: &Arc<Self>, file: FileId, action: Action<Start>, permit: Option<Sender<()>>) {
        match action {
            Action::Nothing => {}
            Action::Serve(reads) => {
                reads.into_iter().for_each(|read| (read.start)(Ok(Permit(permit.clone()))))
            }
            Action::Fail(reads) => reads.into_iter().for_each(|read| (read.start)(Err(Errno::IO))),
            Action::Lock => self.set(file, libc::F_WRLCK, PageRights::locked),
            Action::Drain => {
                let rights = self.clone();
                self.pool.run(move || rights.hand_over(file));
            }
            Action::Unlock => {
                // First, so that it is not reclaimed. If the call fails, the next recall repeats it.
                self.files.locks.granted(file, false, owner(file), lock(libc::F_UNLCK));
                self.set(file, libc::F_UNLCK, |rights, file, _| {
                    rights.step(file, |right, _| right.unlocked())
                });
            }
        }
    }

    fn set(
        self: &Arc<Self>,
        file: FileId,
        kind: libc::c_int,
        then: fn(&Arc<Self>, FileId, Option<proto::Reply>),
    ) {
        let (rights, wait) = (self.clone(), kind != libc::F_UNLCK);
        let set = proto::SetLock {
            file: Some(file.into()),
            owner: owner(file),
            lock: Some(lock(kind)),
            wait,
            ..Default::default()
        };
        let done = move |outcome: Result<proto::Reply, Errno>| {
            let reply = outcome
                .and_then(check)
                .inspect_err(|error| tracing::warn!(%error, %file, "the lock for a mapping failed"));
            then(&rights, file, reply.ok());
        };
        if let Err(later) = self.chan.start(Caller::default(), Op::Setlk(set), Box::new(done)) {
            let chan = self.chan.clone();
            self.pool.run(move || chan.start_waiting(Caller::default(), later.op, later.done));
        }
    }

    fn locked(self: &Arc<Self>, file: FileId, reply: Option<proto::Reply>) {
        let Some(reply) = reply else { return self.answered(file, false) };
        self.files.locks.granted(file, false, owner(file), lock(libc::F_WRLCK));
        self.step(file, |right, _| right.granted());
        let Some(inode) = self.inodes.by_file(file) else { return self.answered(file, true) };
        let rights = self.clone();
        self.handovers.granted(Caller::default(), &inode, &reply, move |outcome| {
            rights.answered(file, outcome.is_ok())
        });
    }

    fn answered(self: &Arc<Self>, file: FileId, may_read: bool) {
        let mut is_recalled = false;
        self.step(file, |right, _| {
            is_recalled = right.is_recalled();
            right.answered(may_read)
        });
        if is_recalled {
            self.recalled(file);
        }
    }

    /// True if one of the file's users waits for a file with a higher number. That order rules out cycles.
    fn is_needed_with_later(&self, file: FileId) -> bool {
        let entries = self.entries.lock();
        let Some(Entry { users, .. }) = entries.get(&file) else { return false };
        let mut waiting = entries
            .iter()
            .filter(|(other, _)| other.ino > file.ino)
            .flat_map(|(_, entry)| entry.right.waiting());
        waiting.any(|read| users.contains(&read.thread))
    }

    fn hand_over(self: &Arc<Self>, file: FileId) {
        let last_reads = || self.entries.lock().get_mut(&file)?.last_reads.take();
        for reads in (0..HOLD_ROUNDS_MAX).map_while(|_| last_reads()) {
            let _answered = reads.recv();
            std::thread::sleep(HOLD_MIN);
        }
        // A copy between two mappings needs both rights at once. If each node gave one up for the other, they would swap them for ever.
        let deadline = Instant::now() + HOLD_FOR_LATER_MAX;
        while self.is_needed_with_later(file) && Instant::now() < deadline {
            while self.is_needed_with_later(file) && Instant::now() < deadline {
                std::thread::sleep(HOLD_MIN);
            }
            std::thread::sleep(HOLD_MIN * 4);
        }
        self.step(file, |right, _| right.drain_begins());
        let is_drained = self.mapped(file).is_none_or(|inode| self.kernel.take_pages(&inode, ByteRange::ALL));
        self.step(
            file,
            |right, is_locked| if is_drained { right.drained() } else { right.drain_failed(is_locked) },
        );
    }
}
