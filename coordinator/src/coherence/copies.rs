//! Copies whose instant is fixed, but whose blocks are not all cloned yet.
//!
//! Cloning takes time for each extent, so writers continue meanwhile. Layouts mark what is not yet cloned as shared, and every
//! guard clones its range first. Nothing can therefore change before it has been cloned.

use crate::backing::BackingFs;
use csv_types::{ByteRange, FS_BLOCK_BYTES, FileId};
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// A writer's range is rounded out to this, so that the remainder does not splinter.
const UNIT_BYTES: u64 = 1 << 20;

/// Disjoint ranges: the end of each, by its start.
#[derive(Debug, Default)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    fn within(&self, range: ByteRange) -> impl Iterator<Item = ByteRange> {
        let from = self.0.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        let near = self.0.range(from..range.end.max(from));
        near.map(move |(start, end)| ByteRange::new(*start, *end).intersect(&range))
            .filter(|part| !part.is_empty())
    }

    /// Removes a part of one of the ranges.
    fn remove(&mut self, part: ByteRange) {
        let Some((&start, &end)) = self.0.range(..=part.start).next_back() else { return };
        self.0.remove(&start);
        self.0.extend(ByteRange::new(start, end).subtract(&part).map(|rest| (rest.start, rest.end)));
    }
}

/// The copy of one file.
#[derive(Debug)]
pub(crate) struct PendingCopy {
    source: FileId,
    target: FileId,
    pub(crate) size: u64,
    /// What is still to be cloned, or the error that has ended the copy.
    left: Mutex<Result<Ranges, Errno>>,
}

impl PendingCopy {
    /// Clones one window of what is left in `range`. Returns its end, or `None` if nothing was left there.
    pub(crate) fn advance(&self, fs: &BackingFs, range: ByteRange) -> Result<Option<u64>, Errno> {
        let mut left = self.left.lock();
        let ranges = left.as_mut().map_err(|errno| *errno)?;
        let Some(part) = ranges.within(range).next() else { return Ok(None) };
        let cloned = fs.reflinks().window(self.source, part).and_then(|window| {
            let inside = window.intersect(&ByteRange::new(0, self.size));
            fs.reflinks().clone_range(self.source, inside, self.target, inside.start)?;
            ranges.remove(window);
            Ok(Some(inside.end))
        });
        if let Err(errno) = cloned {
            *left = Err(errno);
        }
        // A writer that waits for the lock gets it before the next window.
        parking_lot::MutexGuard::unlock_fair(left);
        cloned
    }
}

/// All unfinished copies, by their source.
#[derive(Debug, Default)]
pub(crate) struct PendingCopies(RwLock<HashMap<FileId, Vec<Arc<PendingCopy>>>>);

impl PendingCopies {
    /// Begins a copy into an empty file of the same size. The caller guards the whole source.
    pub(crate) fn add(&self, source: FileId, target: FileId, size: u64) -> Arc<PendingCopy> {
        let blocks = ByteRange::new(0, size).align_out(FS_BLOCK_BYTES);
        let left = Mutex::new(Ok(Ranges(BTreeMap::from([(blocks.start, blocks.end)]))));
        let copy = Arc::new(PendingCopy { source, target, size, left });
        self.0.write().entry(source).or_default().push(Arc::clone(&copy));
        copy
    }

    /// Ends a copy, finished or not. No clone into its target runs afterwards.
    pub(crate) fn remove(&self, copy: &Arc<PendingCopy>) {
        *copy.left.lock() = Err(Errno::CANCELED);
        let by_source = &mut *self.0.write();
        let Some(copies) = by_source.get_mut(&copy.source) else { return };
        copies.retain(|other| !Arc::ptr_eq(other, copy));
        if copies.is_empty() {
            by_source.remove(&copy.source);
        }
    }

    pub(crate) fn of(&self, source: FileId) -> Vec<Arc<PendingCopy>> {
        self.0.read().get(&source).cloned().unwrap_or_default()
    }

    /// The parts of `range` that some copy still needs. Call this before FIEMAP: whatever is cloned in between is then marked twice,
    /// and not missed by both.
    pub(crate) fn needed(&self, source: FileId, range: ByteRange) -> Vec<ByteRange> {
        let mut needed = Vec::new();
        for copy in self.of(source) {
            needed.extend(copy.left.lock().iter().flat_map(|left| left.within(range)));
        }
        needed
    }

    /// Clones `range` for every copy that needs it. An error fails that copy and not the writer.
    pub(crate) fn complete(&self, fs: &BackingFs, source: FileId, range: ByteRange) {
        for copy in self.of(source) {
            while let Ok(Some(_)) = copy.advance(fs, range.align_out(UNIT_BYTES)) {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_parts_leaves_the_rest() {
        let r = ByteRange::new;
        let mut left = Ranges(BTreeMap::from([(0, 100)]));
        left.remove(r(40, 50));
        left.remove(r(0, 10));
        assert_eq!(left.within(ByteRange::ALL).collect::<Vec<_>>(), [r(10, 40), r(50, 100)]);
        assert_eq!(left.within(r(30, 60)).collect::<Vec<_>>(), [r(30, 40), r(50, 60)]);
        assert_eq!(left.within(r(40, 50)).count(), 0);
    }
}
