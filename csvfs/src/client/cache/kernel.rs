//! Invalidates the pages and sizes that the kernel caches.
//!
//! The kernel may have to write dirty pages back through this very mount before it drops them, so invalidations are queued and run
//! in a thread of their own. None is ever discarded, and a caller can have its own acknowledged.

use crate::client::inode::{Inode, InodeTable};
use csv_sys::pool::{Mailbox, Service};
use csv_types::ByteRange;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicIsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Memory for pages that the kernel was shown, of all files, in pages; beyond it the kernel is asked to drop
/// a file's pages.
const MAPPED_PAGES_MAX: isize = (512 << 20) / 4096;
/// From this length of the queue on, a file's invalidations are merged. The kernel's inodes bound the rest.
const MERGE_FROM: usize = 1024;

type Acknowledge = Box<dyn FnOnce(&KernelCache) + Send>;

struct Invalidation {
    nodeid: u64,
    range: ByteRange,
    waiters: Vec<Acknowledge>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Invalidation>,
    /// How many have left the queue.
    taken: usize,
    /// The number of each file's last invalidation, counted from the first that was ever queued.
    last: HashMap<u64, usize>,
}

impl Queue {
    fn push(&mut self, new: Invalidation) {
        match self.last.get(&new.nodeid).filter(|_| self.waiting.len() >= MERGE_FROM) {
            Some(number) => {
                let old = &mut self.waiting[number - self.taken];
                old.range =
                    ByteRange::new(old.range.start.min(new.range.start), old.range.end.max(new.range.end));
                old.waiters.extend(new.waiters);
            }
            None => {
                self.last.insert(new.nodeid, self.taken + self.waiting.len());
                self.waiting.push_back(new);
            }
        }
    }

    fn pop(&mut self) -> Option<Invalidation> {
        let first = self.waiting.pop_front()?;
        if self.last.get(&first.nodeid) == Some(&self.taken) {
            self.last.remove(&first.nodeid);
        }
        self.taken += 1;
        Some(first)
    }
}

pub(crate) struct KernelCache {
    inodes: Arc<InodeTable>,
    queue: Mutex<Queue>,
    worker: OnceLock<Service>,
    stale_sizes: OnceLock<Mailbox<u64>>,
    /// The memory for the copies of all files' mapped pages, in pages.
    mapped_pages: AtomicIsize,
}

impl std::fmt::Debug for KernelCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KernelCache").finish_non_exhaustive()
    }
}

impl KernelCache {
    pub(crate) fn new(inodes: Arc<InodeTable>) -> Arc<KernelCache> {
        Arc::new(KernelCache {
            inodes,
            queue: Mutex::default(),
            worker: OnceLock::new(),
            stale_sizes: OnceLock::new(),
            mapped_pages: 0.into(),
        })
    }

    /// Starts the invalidations. `drop_pages` returns when the kernel has dropped a range of an inode.
    pub(crate) fn connect(self: &Arc<Self>, drop_pages: impl Fn(u64, ByteRange) + Send + Sync + 'static) {
        let me = Arc::downgrade(self);
        let work = move || me.upgrade().into_iter().for_each(|cache| cache.run(&drop_pages));
        self.worker.get_or_init(|| Service::new("stale-pages", work)).wake();
    }

    pub(crate) fn report_stale_sizes(&self, to: Mailbox<u64>) {
        self.stale_sizes.get_or_init(|| to);
    }

    /// Has the kernel drop a part of a file. Does not wait.
    pub(crate) fn invalidate(&self, inode: &Inode, range: ByteRange) {
        self.enqueue(Invalidation { nodeid: inode.nodeid, range, waiters: Vec::new() });
    }

    /// As [`KernelCache::invalidate`], and runs `done` when the kernel has dropped the pages.
    pub(crate) fn invalidate_then(
        &self,
        inode: &Inode,
        range: ByteRange,
        done: impl FnOnce(&KernelCache) + Send + 'static,
    ) {
        self.enqueue(Invalidation { nodeid: inode.nodeid, range, waiters: vec![Box::new(done)] });
    }

    fn enqueue(&self, new: Invalidation) {
        self.queue.lock().push(new);
        self.worker.get().inspect(|worker| worker.wake());
    }

    fn run(&self, drop_pages: &impl Fn(u64, ByteRange)) {
        for Invalidation { nodeid, range, waiters } in std::iter::from_fn(|| self.queue.lock().pop()) {
            if let Some(inode) = self.inodes.get(nodeid) {
                let moment = inode.mapped.lock().now();
                drop_pages(nodeid, range);
                // The kernel keeps a page that an application changes just then, so the copies stay unless memory is short.
                if range == ByteRange::ALL && self.mapped_pages.load(Ordering::Relaxed) > MAPPED_PAGES_MAX {
                    self.forget_pages(&inode, moment);
                }
            }
            waiters.into_iter().for_each(|done| done(self));
        }
    }

    /// Another node may make this file longer.
    pub(crate) fn size_stale(&self, inode: &Inode) {
        let _until_the_next_change = self.stale_sizes.get().map(|to| to.try_send(inode.nodeid));
    }

    /// Notes what the kernel is shown of a file that programs may change through a mapping. Before it is
    /// shown: the page may come back at once.
    pub(crate) fn show_pages(&self, inode: &Inode, offset: u64, len: usize, data: &[u8]) {
        let taken = inode.mapped.lock().show(offset, len, data);
        if self.mapped_pages.fetch_add(taken, Ordering::Relaxed) + taken > MAPPED_PAGES_MAX {
            self.invalidate(inode, ByteRange::ALL);
        }
    }

    /// Forgets what the kernel was shown of a file before a moment.
    pub(crate) fn forget_pages(&self, inode: &Inode, before: u64) {
        let taken = inode.mapped.lock().forget(before);
        self.mapped_pages.fetch_add(taken, Ordering::Relaxed);
    }
}
