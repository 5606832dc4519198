//! Lets concurrent first writes to a sparse file share one journal commit.
//!
//! A request guards its hole, adds it to the queue and waits for its turn. The request whose turn it is fills the small holes
//! of all queued requests, which then find their work done. The number of calls per session bounds the queue.
//!
//! Only that one request waits for the file's lock. If all did, each grant would queue behind the commit of the next batch.

use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Zeroing a larger range takes longer than its own commit.
pub(super) const BATCHED_BYTES_MAX: u64 = 128 << 10;

/// The guarded ranges whose requests wait for their turn. `G` is the guard.
pub(crate) struct FillQueue<G> {
    by_file: Mutex<HashMap<FileId, Vec<Arc<Entry<G>>>>>,
}

struct Entry<G> {
    range: ByteRange,
    is_filled: AtomicBool,
    /// Shared by all entries of the file.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// A batch shares the entry, so the range stays guarded even if its request is dropped meanwhile.
    _guard: G,
}

/// A request's place in the queue.
pub(crate) struct Queued<'a, G> {
    queue: &'a FillQueue<G>,
    file: FileId,
    entry: Arc<Entry<G>>,
}

impl<G> Default for FillQueue<G> {
    fn default() -> FillQueue<G> {
        FillQueue { by_file: Mutex::default() }
    }
}

impl<G> FillQueue<G> {
    /// Queues a range until the result is dropped.
    pub(crate) fn add(&self, file: FileId, range: ByteRange, guard: G) -> Queued<'_, G> {
        let mut by_file = self.by_file.lock();
        let entries = by_file.entry(file).or_default();
        let turn = entries.first().map(|first| Arc::clone(&first.turn)).unwrap_or_default();
        let entry = Arc::new(Entry { range, is_filled: AtomicBool::new(false), turn, _guard: guard });
        entries.push(Arc::clone(&entry));
        Queued { queue: self, file, entry }
    }

    #[cfg(test)]
    pub(crate) fn waiting(&self, file: FileId) -> usize {
        self.by_file.lock().get(&file).map_or(0, Vec::len)
    }
}

impl<G> Entry<G> {
    fn is_filled(&self) -> bool {
        self.is_filled.load(Ordering::Acquire)
    }
}

impl<G> Queued<'_, G> {
    /// Requests get their turns in the order of their calls.
    pub(crate) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.entry.turn.lock().await
    }

    /// True if a batch has filled the range and committed that.
    pub(crate) fn is_filled(&self) -> bool {
        self.entry.is_filled()
    }

    /// Calls `fill` with the file's small queued ranges below `size`, if there are several. `fill` returns true on success. The
    /// caller holds the file's lock.
    pub(crate) fn fill_batch(&self, size: u64, fill: impl FnOnce(&[ByteRange]) -> bool) {
        let mut batch = self.queue.by_file.lock().get(&self.file).cloned().unwrap_or_default();
        batch.retain(|entry| {
            !entry.is_filled() && entry.range.end <= size && entry.range.len() <= BATCHED_BYTES_MAX
        });
        let ranges: Vec<ByteRange> = batch.iter().map(|entry| entry.range).collect();
        if ranges.len() > 1 && fill(&ranges) {
            batch.iter().for_each(|entry| entry.is_filled.store(true, Ordering::Release));
        }
    }
}

impl<G> Drop for Queued<'_, G> {
    fn drop(&mut self) {
        let mut by_file = self.queue.by_file.lock();
        let Some(entries) = by_file.get_mut(&self.file) else { return };
        entries.retain(|entry| !Arc::ptr_eq(entry, &self.entry));
        if entries.is_empty() {
            by_file.remove(&self.file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 30;

    fn file(ino: u64) -> FileId {
        FileId { ino, generation: 1 }
    }

    fn block(number: u64) -> ByteRange {
        ByteRange::at(number * 4096, 4096)
    }

    #[test]
    fn a_batch_has_the_small_ranges_inside_one_file() {
        let queue = FillQueue::default();
        let batched = [queue.add(file(1), block(1), ()), queue.add(file(1), block(7), ())];
        let others = [
            queue.add(file(2), block(3), ()),
            queue.add(file(1), ByteRange::at(1 << 20, BATCHED_BYTES_MAX + 4096), ()),
            queue.add(file(1), ByteRange::at(SIZE - 4096, 8192), ()),
        ];
        batched[0].fill_batch(SIZE, |ranges| ranges == [block(1), block(7)]);
        assert!(batched.iter().all(Queued::is_filled));
        assert!(!others.iter().any(Queued::is_filled));
        others[1].fill_batch(SIZE, |ranges| panic!("{ranges:?} are filled again"));
        drop((batched, others));
        assert!(queue.by_file.lock().is_empty());
    }

    #[test]
    fn a_failed_batch_fills_nothing() {
        let queue = FillQueue::default();
        let queued = [queue.add(file(1), block(1), ()), queue.add(file(1), block(7), ())];
        queued[0].fill_batch(SIZE, |_| false);
        assert!(!queued.iter().any(Queued::is_filled));
    }

    #[test]
    fn a_range_stays_guarded_until_its_batch_ends() {
        let (queue, guard) = (FillQueue::default(), Arc::new(()));
        let leader = queue.add(file(1), block(1), Arc::new(()));
        let dropped = queue.add(file(1), block(7), Arc::clone(&guard));
        leader.fill_batch(SIZE, |_| {
            drop(dropped);
            Arc::strong_count(&guard) == 2
        });
        assert!(leader.is_filled());
        assert_eq!(Arc::strong_count(&guard), 1);
    }
}
