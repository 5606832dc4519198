//! What csvfs has the kernel do with its pages and sizes, in the order of waits of docs/internals/kernel-contract.md.
//!
//! The kernel may have to write dirty pages back through this very mount before it drops them. So the request loop and the network
//! threads only queue invalidations. None is ever discarded, and a caller can have its own acknowledged.

use super::page_budget::PageBudget;
use crate::client::inode::{Inode, InodeTable};
use csv_sys::pool::{Mailbox, Service};
use csv_types::ByteRange;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// From this length of the queue on, a file's invalidations are merged. The kernel's inodes bound the rest.
const MERGE_FROM: usize = 1024;
/// One system call can wait for the writeback of at most 2 GiB.
const WRITEBACK_WINDOW_BYTES: u64 = 1 << 30;

/// The kernel's side. Each call may wait for the LUN, but never for a page right. It returns false if it could not be made.
pub(crate) trait KernelPages: Send + Sync {
    /// Returns when the pages that had data at the call are gone.
    fn drop_pages(&self, inode: &Inode, range: ByteRange) -> bool;
    /// Returns when csvfs has written all stores that were made in these ranges before the call.
    fn write_back(&self, inode: &Inode, ranges: Vec<ByteRange>) -> bool;
    /// Gives the kernel at least this size, and leaves its pages alone. This one waits for none of them.
    fn raise_size(&self, inode: &Inode, size: u64) -> bool;
    /// Returns when the kernel has no larger size and no other owner or mode than the file had after the call. With `expected`, it
    /// does nothing if the kernel has no more than that size.
    fn fetch_attr(&self, inode: &Inode, expected: Option<u64>) -> bool;
    /// Makes the kernel request the attributes again. This one never waits.
    fn drop_attr(&self, inode: &Inode);
}

/// For waits that usually take microseconds, and whose end nothing signals.
pub(crate) fn poll_while(mut is_waiting: impl FnMut() -> bool) {
    let began = Instant::now();
    while is_waiting() {
        std::thread::sleep((began.elapsed() / 4).clamp(Duration::from_micros(50), Duration::from_millis(50)));
    }
}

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
    pages: OnceLock<Box<dyn KernelPages>>,
    budget: PageBudget,
    evictor: OnceLock<Service>,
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
            pages: OnceLock::new(),
            budget: PageBudget::default(),
            evictor: OnceLock::new(),
        })
    }

    /// Starts the invalidations.
    pub(crate) fn connect(self: &Arc<Self>, pages: impl KernelPages + 'static) {
        self.pages.get_or_init(|| Box::new(pages));
        let service = |name: &str, work: fn(&KernelCache)| {
            let me = Arc::downgrade(self);
            Service::new(name, move || me.upgrade().into_iter().for_each(|cache| work(&cache)))
        };
        self.evictor.get_or_init(|| service("evict-pages", KernelCache::evict));
        self.worker.get_or_init(|| service("stale-pages", KernelCache::run)).wake();
    }

    /// See [`KernelPages::drop_pages`].
    pub(crate) fn drop_pages(&self, inode: &Inode, range: ByteRange) -> bool {
        self.pages.get().is_some_and(|pages| pages.drop_pages(inode, range))
    }

    /// Returns when the kernel has the size that was requested at `asked`, or a newer one.
    pub(crate) fn show_size(&self, inode: &Inode, size: u64, asked: Instant) -> bool {
        self.await_setattr(inode);
        self.raise_to_shown(inode, size, asked) && self.fetch_attr(inode, Some(size))
    }

    /// Returns when the kernel has applied the SETATTR that is in progress now.
    pub(crate) fn await_setattr(&self, inode: &Inode) {
        let pending = || inode.pages.lock().size.setattr();
        let Some(request) = pending() else { return };
        poll_while(|| pending() == Some(request));
    }

    /// Returns when no raise is in progress.
    pub(crate) fn await_raises(&self, inode: &Inode) {
        poll_while(|| inode.pages.lock().size.is_rising());
    }

    /// See [`KernelPages::raise_size`]. Call this after [`KernelCache::await_setattr`].
    pub(crate) fn raise_size(&self, inode: &Inode, size: u64, asked: Instant) -> bool {
        self.try_raise(inode, size, asked, false) == Some(true)
    }

    /// As [`KernelCache::raise_size`], for a size that the coordinator has reported. If a smaller one was shown since, a fetch decides
    /// between them, and makes the kernel discard the replies to earlier requests.
    pub(crate) fn raise_to_shown(&self, inode: &Inode, mut size: u64, asked: Instant) -> bool {
        loop {
            match self.try_raise(inode, size, asked, true) {
                Some(has_succeeded) => return has_succeeded,
                None if self.fetch_attr(inode, None) => {
                    size = inode.pages.lock().size.doubts(size).unwrap_or(size)
                }
                None => return false,
            }
        }
    }

    /// `None` if the size is in doubt.
    fn try_raise(&self, inode: &Inode, size: u64, asked: Instant, may_be_outdated: bool) -> Option<bool> {
        if inode.pages.lock().size.has_at_least(size) {
            return Some(true);
        }
        if !self.drop_zeros_before(inode, size) {
            return Some(false);
        }
        let mut pages = inode.pages.lock();
        if may_be_outdated && pages.size.doubts(size).is_some() {
            return None;
        }
        let Some(raise) = pages.size.begin_raise(size, asked) else { return Some(true) };
        drop(pages);
        let is_raised = self.pages.get().is_some_and(|pages| pages.raise_size(inode, size));
        inode.pages.lock().end_raise(raise, is_raised);
        Some(is_raised)
    }

    /// See [`KernelPages::fetch_attr`].
    pub(crate) fn fetch_attr(&self, inode: &Inode, expected: Option<u64>) -> bool {
        self.pages.get().is_some_and(|pages| pages.fetch_attr(inode, expected))
    }

    /// See [`KernelPages::drop_attr`].
    pub(crate) fn drop_attr(&self, inode: &Inode) {
        self.pages.get().inspect(|pages| pages.drop_attr(inode));
    }

    /// Waits until csvfs has written the stores into the file's mappings. The kernel keeps the pages.
    pub(crate) fn write_back(&self, inode: &Inode) -> bool {
        let windows = inode.mapped.lock().windows(WRITEBACK_WINDOW_BYTES);
        // Only a previous csvfs can have given the kernel pages that are unknown here.
        if windows.is_empty() {
            return self.drop_pages(inode, ByteRange::ALL);
        }
        self.pages.get().is_some_and(|pages| pages.write_back(inode, windows))
    }

    /// Drops a range, and forgets its copies when no writeback needs them any more.
    pub(crate) fn take_pages(&self, inode: &Inode, range: ByteRange) -> bool {
        let write_back = || {
            let windows = inode.mapped.lock().windows(WRITEBACK_WINDOW_BYTES);
            let parts = windows.iter().map(|window| window.intersect(&range)).filter(|part| !part.is_empty());
            let parts = Vec::from_iter(parts);
            parts.is_empty()
                || !inode.may_be_mapped()
                || self.pages.get().is_some_and(|pages| pages.write_back(inode, parts))
        };
        // A drop alone would write one page at a time. Before Linux 6.16, it does not wait for writeback that others have started.
        let moment = write_back().then(|| self.budget.now());
        let is_taken = moment.filter(|_| self.drop_pages(inode, range) && write_back());
        is_taken.inspect(|moment| self.budget.forget(inode, range, *moment)).is_some()
    }

    /// Drops the pages whose zeros past the end of the file would become data with `size`.
    pub(crate) fn drop_zeros_before(&self, inode: &Inode, size: u64) -> bool {
        let Some(offset) = inode.pages.lock().ends.begin_drop(size) else { return true };
        let is_dropped = self.drop_pages(inode, ByteRange::new(offset, u64::MAX));
        inode.pages.lock().ends.end_drop(offset, is_dropped);
        is_dropped
    }

    /// As [`KernelCache::drop_zeros_before`], without waiting.
    pub(crate) fn drop_zeros_soon(&self, inode: &Arc<Inode>, size: u64) {
        let (Some(offset), file) = (inode.pages.lock().ends.begin_new_drop(size), inode.clone()) else {
            return;
        };
        let done = move |_: &KernelCache| file.pages.lock().ends.end_drop(offset, true);
        self.invalidate_then(inode, ByteRange::new(offset, u64::MAX), done);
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

    fn run(&self) {
        for Invalidation { nodeid, range, waiters } in std::iter::from_fn(|| self.queue.lock().pop()) {
            self.inodes.get(nodeid).inspect(|inode| _ = self.drop_pages(inode, range));
            waiters.into_iter().for_each(|done| done(self));
        }
    }

    fn evict(&self) {
        for (inode, range) in self.budget.victims(&self.inodes) {
            self.take_pages(&inode, range);
        }
    }

    /// Another node may make this file longer.
    pub(crate) fn size_stale(&self, inode: &Inode) {
        let _until_the_next_change = self.stale_sizes.get().map(|to| to.try_send(inode.nodeid));
    }

    /// Notes what the kernel is shown of a file that programs may change through a mapping. Before it is
    /// shown: the page may come back at once.
    pub(crate) fn show_pages(&self, inode: &Inode, offset: u64, len: usize, data: &[u8]) {
        if self.budget.show(inode, offset, len, data) {
            self.evictor.get().inspect(|evictor| evictor.wake());
        }
    }

    /// A moment for [`KernelCache::forget_pages`].
    pub(crate) fn now(&self) -> u64 {
        self.budget.now()
    }

    /// Forgets what the kernel was shown of a file before a moment.
    pub(crate) fn forget_pages(&self, inode: &Inode, before: u64) {
        self.budget.forget(inode, ByteRange::ALL, before);
    }
}
