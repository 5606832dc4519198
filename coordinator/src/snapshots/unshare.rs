//! Makes shared blocks private before a node may write them.
//!
//! The data is copied once. If only a few snapshots share it, they get the copy and the file stays in place, so they do not
//! fragment it. Otherwise the file gets the copy.

use super::Snapshots;
use crate::backing::{Holder, MapError, Piece, Staging};
use crate::coherence::Guard;
use csv_layout::table::LayoutTable;
use csv_layout::{COPY_UNIT_BYTES, Extent};
use csv_types::{ByteRange, FileId, LunOffset, NodeId};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The most that is copied ahead of a sequential writer.
const AHEAD_BYTES_MAX: u64 = 8 << 20;
/// A stuck reader of a snapshot must not stop a guest. After this time the file moves instead.
const READERS_LIMIT: Duration = Duration::from_millis(100);
/// A recall is not resent after its guard has timed out, so a stuck reader gets another one after this time.
const STUCK_RETRY: Duration = Duration::from_secs(30);

/// Sharing as a layout request for one file sees it.
#[derive(Clone, Copy)]
pub(crate) struct Unsharer<'a> {
    service: &'a Snapshots,
    file: FileId,
}

impl<'a> Unsharer<'a> {
    pub(crate) fn new(service: &'a Snapshots, file: FileId) -> Unsharer<'a> {
        Unsharer { service, file }
    }

    /// The extents of `range`. What an unfinished copy still needs counts as shared, and so does a file that may have
    /// reservations (rule 2).
    pub(crate) fn map(self, range: ByteRange) -> Result<Vec<Extent>, MapError> {
        self.extents(range, usize::MAX)
    }

    /// As [`Unsharer::map`], but only the first `count` extents and holes. Every map for a grant comes from here (rule 3).
    pub(crate) fn map_first(self, range: ByteRange, count: usize) -> Result<Vec<Extent>, MapError> {
        self.extents(range, count).inspect(|extents| self.service.fs.reflinks().note_map(self.file, extents))
    }

    fn extents(self, range: ByteRange, count: usize) -> Result<Vec<Extent>, MapError> {
        let mut needed = self.service.copies.needed(self.file, range);
        needed.extend(self.service.fs.reflinks().is_unclean(self.file).then_some(ByteRange::ALL));
        let mut extents = mark_shared(self.service.fs.space().map_first(self.file, range, count)?, needed);
        extents.truncate(count);
        Ok(extents)
    }

    fn first_shared(self, range: ByteRange) -> Result<Option<u64>, MapError> {
        Ok(self.map(range)?.iter().find(|extent| extent.is_shared).map(|extent| extent.file_offset))
    }

    /// Returns true if `range` can be granted for writing without another call of [`Unsharer::unshare`]. The caller holds the
    /// file's lock.
    pub(crate) fn is_private(self, range: ByteRange) -> Result<bool, MapError> {
        let reflinks = self.service.fs.reflinks();
        Ok(reflinks.history(self.file)?.is_none()
            || !reflinks.is_unclean(self.file) && self.first_shared(range)?.is_none())
    }

    /// Makes `asked` private, and some blocks around it. Returns the range that it worked on, if any.
    pub(crate) async fn unshare(self, asked: ByteRange) -> Result<Option<ByteRange>, MapError> {
        let Unsharer { service, file } = self;
        if service.fs.reflinks().history(file)?.is_none() {
            return Ok(None);
        }
        if service.fs.reflinks().is_unclean(file) {
            let _guard = service.guards.recall(file, ByteRange::ALL, None, false).await?;
            let _lock = service.state.locks.exclusive(file).await;
            service.fs.reflinks().clean(file)?;
        }
        let asked = asked.align_out(service.fs.align());
        let Some(first) = self.first_shared(asked)? else { return Ok(None) };
        let chunk = self.chunk(asked, first)?;
        let _guard = service.guards.guard(file, chunk, None, false).await?;
        // Another request for the same unit may have had the guard first.
        if self.first_shared(asked)?.is_some() {
            match self.copy(chunk).await {
                // The few blocks of the write itself may still fit.
                Ok(()) | Err(Errno::NOSPC) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        // XFS copies those, and a partial last block, which cannot be cloned.
        if self.first_shared(asked)?.is_some() {
            let lock = service.state.locks.exclusive(file).await;
            service.sizes.flush_locked(&lock, file)?;
            service.fs.reflinks().unshare(file, asked)?;
        }
        Ok(Some(chunk))
    }

    /// The units that `asked` touches. A writer that has run out of private blocks at the start of a unit is probably
    /// sequential, and gets as much again as it has behind it.
    fn chunk(self, asked: ByteRange, first_shared: u64) -> Result<ByteRange, MapError> {
        let mut ahead = 0;
        if first_shared.is_multiple_of(COPY_UNIT_BYTES) {
            let before =
                self.map(ByteRange::new(first_shared.saturating_sub(AHEAD_BYTES_MAX), first_shared))?;
            let private =
                before.iter().rev().take_while(|extent| extent.lun_offset.is_some() && !extent.is_shared);
            ahead = private.map(|extent| extent.len).sum();
        }
        Ok(ByteRange::new(asked.start, asked.end.saturating_add(ahead)).align_out(COPY_UNIT_BYTES))
    }

    /// Copies the shared whole blocks of `chunk`, which the caller guards. No lock is held while the data is read and written.
    async fn copy(self, chunk: ByteRange) -> Result<(), Errno> {
        let (Unsharer { service, file }, fs) = (self, &self.service.fs);
        let whole_blocks = ByteRange::new(0, service.fs.block_floor(fs.attr(file)?.size));
        let pieces = fs.reflinks().shared(file, chunk.intersect(&whole_blocks))?;
        if pieces.is_empty() {
            return Ok(());
        }
        let mut staging = Staging::new(fs, file)?;
        for run in Piece::runs(&pieces).map(Piece::hull) {
            staging.allocate(run)?;
            staging.copy(run)?;
        }
        let mut holders = fs.reflinks().holders(file, &pieces)?;
        // These guards may be out of order with the file's. Their time limit prevents a deadlock.
        let guards = self.guard_copies(&holders, chunk).await?;
        if guards.is_none() {
            holders.clear();
        }
        let files: BTreeSet<FileId> = holders.iter().map(|holder| holder.file).chain([file]).collect();
        let mut locks = Vec::new();
        for file in files {
            locks.push(service.state.locks.exclusive(file).await);
        }
        let moved = staging.move_holders(&holders);
        drop(locks);
        fs.reflinks().commit_private(file, chunk).and(moved)
    }

    /// Returns `None` if a reader does not return its layout in time, or has not yet answered an earlier recall.
    async fn guard_copies(self, copies: &[Holder], chunk: ByteRange) -> Result<Option<Vec<Guard>>, Errno> {
        let (service, stuck) = (self.service, &self.service.stuck_readers);
        if stuck.hold_any(&service.state.lock().layouts.table, copies, chunk) {
            return Ok(None);
        }
        let (began, mut guards) = (Instant::now(), Vec::new());
        for copy in copies {
            // The guard stays queued until the readers are noted, so that no new reader is among them.
            let mut pending = std::pin::pin!(service.guards.guard(copy.file, chunk, None, false));
            let limit = READERS_LIMIT.saturating_sub(began.elapsed());
            let Some(guard) = service.state.pool.timeout(limit, pending.as_mut()).await else {
                stuck.note(&service.state.lock().layouts.table, copy.file, chunk);
                return Ok(None);
            };
            guards.push(guard?);
        }
        Ok(Some(guards))
    }
}

/// The layouts of snapshot files that were not returned within [`READERS_LIMIT`]. Until such a layout is returned, no writer
/// waits for its node.
#[derive(Default)]
pub(super) struct StuckReaders(Mutex<Vec<OverdueLayout>>);

struct OverdueLayout {
    node: NodeId,
    file: FileId,
    range: ByteRange,
    seq: u64,
    since: Instant,
}

impl OverdueLayout {
    fn is_outstanding(&self, table: &LayoutTable) -> bool {
        table
            .grants(self.file)
            .any(|(node, range, _, seq)| node == self.node && seq <= self.seq && range.overlaps(&self.range))
    }
}

impl StuckReaders {
    fn note(&self, table: &LayoutTable, file: FileId, range: ByteRange) {
        let since = Instant::now();
        let overdue = table.grants(file).filter(|(_, held, ..)| held.overlaps(&range));
        self.0.lock().extend(overdue.map(|(node, _, _, seq)| OverdueLayout {
            node,
            file,
            range,
            seq,
            since,
        }));
    }

    /// Returns true if a stuck reader holds a layout in `range` of one of `copies`.
    fn hold_any(&self, table: &LayoutTable, copies: &[Holder], range: ByteRange) -> bool {
        let mut overdue = self.0.lock();
        overdue.retain(|layout| layout.since.elapsed() < STUCK_RETRY && layout.is_outstanding(table));
        let is_stuck = |node| overdue.iter().any(|layout| layout.node == node);
        !overdue.is_empty()
            && copies
                .iter()
                .flat_map(|copy| table.grants(copy.file))
                .any(|(node, held, ..)| held.overlaps(&range) && is_stuck(node))
    }
}

/// Splits `extents` where necessary, and marks the blocks inside `ranges` as shared.
fn mark_shared(extents: Vec<Extent>, mut ranges: Vec<ByteRange>) -> Vec<Extent> {
    if ranges.is_empty() {
        return extents;
    }
    ranges.sort_by_key(|range| range.start);
    let mut ranges = ranges.into_iter().peekable();
    let mut marked = Vec::new();
    for extent in extents {
        let Some(place) = extent.lun_offset else {
            marked.push(extent);
            continue;
        };
        let mut at = extent.file_offset;
        while at < extent.end() {
            while ranges.next_if(|range| range.end <= at).is_some() {}
            let (end, is_needed) = match ranges.peek() {
                Some(range) if range.start <= at => (range.end, true),
                Some(range) => (range.start, false),
                None => (u64::MAX, false),
            };
            let (len, lun_offset) =
                (end.min(extent.end()) - at, Some(LunOffset(place.0 + (at - extent.file_offset))));
            marked.push(Extent {
                file_offset: at,
                len,
                lun_offset,
                is_shared: extent.is_shared || is_needed,
                ..extent
            });
            at += len;
        }
    }
    marked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_copy_still_needs_is_marked_shared() {
        let extent = |file_offset, len, lun: Option<u64>, is_shared| Extent {
            file_offset,
            len,
            lun_offset: lun.map(LunOffset),
            is_shared,
            is_reserved: false,
        };
        let map = vec![
            extent(0, 50, Some(1000), false),
            extent(50, 10, None, false),
            extent(60, 40, Some(7000), false),
        ];
        let needed = [(30, 70), (10, 20), (35, 40)].map(|(start, end)| ByteRange::new(start, end));
        let expected = [
            extent(0, 10, Some(1000), false),
            extent(10, 10, Some(1010), true),
            extent(20, 10, Some(1020), false),
            extent(30, 20, Some(1030), true),
            extent(50, 10, None, false),
            extent(60, 10, Some(7000), true),
            extent(70, 30, Some(7010), false),
        ];
        assert_eq!(mark_shared(map, needed.to_vec()), expected);
    }
}
