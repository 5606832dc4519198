//! Allocates the space that a write layout needs: holes inside a file, and space past its end.
//!
//! Other nodes write to the LUN without the file system, so the space is zeroed and its allocation committed before it is
//! granted (safety rule 3).

use super::fill_queue::BATCHED_BYTES_MAX;
use super::{Granter, units};
use crate::backing::MapError;
use crate::state::{Eof, Exclusive};
use csv_layout::{Access, UNIT_BYTES};
use csv_proto::LayoutGet;
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;

/// Space is allocated in chunks between these sizes, depending on the writer's hint.
const CHUNK_BYTES_MIN: u64 = 1 << 20;
const CHUNK_BYTES_MAX: u64 = 64 << 20;
/// In a guest disk, one unit is allocated ahead for this much data directly before a sequential write.
const RUN_PER_UNIT_AHEAD_BYTES: u64 = 8 * UNIT_BYTES;

/// What a layout request reports about the writer's future needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hint {
    /// Set if no write waits for the space. Changes made since the node returned its layout must stay.
    speculation: Option<Speculation>,
    chunk_bytes: u64,
    is_guest_disk: bool,
}

/// Where a sequential writer expects to continue.
#[derive(Debug, Clone, Copy)]
enum Speculation {
    PastEnd,
    InHole { offset: u64 },
}

impl Hint {
    pub(crate) fn of(get: &LayoutGet) -> Hint {
        let chunk_bytes = get.want_ahead_bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX).next_power_of_two();
        let place =
            if get.extend { Speculation::PastEnd } else { Speculation::InHole { offset: get.offset } };
        Hint { speculation: get.ahead.then_some(place), chunk_bytes, is_guest_disk: get.guest_disk }
    }
}

/// Allocation in one file for one layout request.
#[derive(Clone, Copy)]
pub(crate) struct Allocator<'a> {
    granter: &'a Granter,
    file: FileId,
    node: NodeId,
    hint: Hint,
}

impl<'a> Allocator<'a> {
    pub(crate) fn new(granter: &'a Granter, file: FileId, node: NodeId, hint: Hint) -> Allocator<'a> {
        Allocator { granter, file, node, hint }
    }

    /// Fills the holes of a range that is to be granted for writing, and possibly some after it. Returns the range that was
    /// recalled for this, if any.
    pub(crate) async fn fill(self, asked: ByteRange) -> Result<Option<ByteRange>, MapError> {
        if !self.has_holes(asked)? {
            return Ok(None);
        }
        let Allocator { granter: Granter { fs, .. }, file, .. } = self;
        let asked = asked.align_out(fs.align());
        let in_units = self.hint.is_guest_disk && units::has_room(&fs.projects().statfs(file)?);
        let chunk = if in_units { self.units_for(asked)? } else { self.chunk_for(asked)? };
        let chunk = chunk.intersect(&self.grantable(fs.attr(file)?.size));
        self.fill_chunk(chunk, asked, in_units).await?;
        Ok(Some(chunk))
    }

    /// Fills `chunk`, or only its part `asked` if the volume is nearly full.
    async fn fill_chunk(self, chunk: ByteRange, asked: ByteRange, in_units: bool) -> Result<(), MapError> {
        let Allocator { granter, file, .. } = self;
        let guard = granter.guards.guard(file, chunk, None, false).await?;
        self.check_still_writing()?;
        let queued = granter.fill_queue.add(file, chunk, guard);
        let _turn = queued.turn().await;
        if queued.is_filled() {
            return Ok(());
        }
        let lock = granter.state.locks.exclusive(file).await;
        granter.sizes.flush_locked(&lock, file)?;
        granter.fs.make_grantable(file)?;
        let size = granter.fs.attr(file)?.size;
        let reserve = |ranges: &[ByteRange]| {
            if in_units {
                self.reserve_units(ranges, size);
            }
        };
        // If the batch fails, each request tries on its own and gets its own error.
        queued.fill_batch(size, |ranges| {
            reserve(ranges);
            granter.fs.space().make_all_written(file, ranges).is_ok()
        });
        if queued.is_filled() {
            return Ok(());
        }
        let chunk = chunk.intersect(&self.grantable(size));
        reserve(&[chunk]);
        match self.write_holes(&lock, chunk, size) {
            Err(MapError::Errno(Errno::NOSPC | Errno::DQUOT)) => {
                self.write_holes(&lock, asked.intersect(&chunk), size)
            }
            other => other,
        }
    }

    /// Reserves the rest of the units that `ranges` fill in part. If that fails, the writes get only their own blocks.
    fn reserve_units(self, ranges: &[ByteRange], size: u64) {
        let inside = ByteRange::new(0, self.granter.fs.block_floor(size));
        let partial = ranges.iter().filter(|range| !range.is_aligned(UNIT_BYTES));
        let units = partial.map(|range| range.align_out(UNIT_BYTES).intersect(&inside));
        let mut units = units.filter(|unit| !unit.is_empty()).peekable();
        if units.peek().is_some()
            && let Err(errno) = self.granter.fs.space().reserve_ranges(self.file, units)
        {
            tracing::debug!(%errno, file = %self.file, "cannot reserve a whole allocation unit");
        }
    }

    /// What to zero for a write to a guest disk. The written space before it is partly padding, so only a long sequential run
    /// gets more than the write's own units.
    fn units_for(self, asked: ByteRange) -> Result<ByteRange, MapError> {
        if self.hint.speculation.is_some() {
            // Recalling the byte before the hole would cancel the request.
            return Ok(ByteRange::new(asked.start, self.chunk_for(asked)?.align_out(UNIT_BYTES).end));
        }
        let whole = asked.align_out(UNIT_BYTES);
        if self.hint.chunk_bytes >= RUN_PER_UNIT_AHEAD_BYTES {
            let units_ahead = (self.chunk_for(asked)?.end - asked.end) / RUN_PER_UNIT_AHEAD_BYTES;
            if units_ahead > 0 {
                return Ok(ByteRange::new(asked.start, whole.end.saturating_add(units_ahead * UNIT_BYTES)));
            }
        }
        Ok(if units::is_dense(asked, &self.granter.fs.space().map(self.file, whole)?) {
            whole
        } else {
            asked
        })
    }

    /// The blocks that the node can be granted without extending the file.
    fn grantable(self, size: u64) -> ByteRange {
        ByteRange::new(0, self.granter.fs.block_ceil(self.granter.end_for(self.file, self.node, size)))
    }

    /// The blocks of a write, plus as many as are contiguously written before them. A sequential writer therefore doubles its
    /// allocation each time, and a random writer leaves the file sparse.
    fn chunk_for(self, asked: ByteRange) -> Result<ByteRange, MapError> {
        let before = ByteRange::new(asked.start.saturating_sub(self.hint.chunk_bytes), asked.start);
        let extents = self.granter.fs.space().map(self.file, before)?;
        let written = extents.iter().rev().take_while(|extent| extent.lun_offset.is_some());
        let ahead = written.map(|extent| extent.len).sum();
        Ok(ByteRange::new(asked.start, asked.end.saturating_add(ahead)))
    }

    pub(crate) fn has_holes(self, range: ByteRange) -> Result<bool, MapError> {
        Ok(!self.holes(range)?.is_empty())
    }

    /// The parts of a range that are not written, in whole blocks.
    fn holes(self, range: ByteRange) -> Result<Vec<ByteRange>, MapError> {
        let extents = self.granter.fs.space().map(self.file, range.align_out(self.granter.fs.align()))?;
        let holes = extents.iter().filter(|extent| extent.lun_offset.is_none());
        Ok(holes.map(|extent| ByteRange::at(extent.file_offset, extent.len)).collect())
    }

    /// A hole that reaches past the end of the file increases the on-disk size, so the logical size is recorded first.
    fn write_holes(self, lock: &Exclusive, range: ByteRange, size: u64) -> Result<(), MapError> {
        let Allocator { granter, file, .. } = self;
        let (inside, at_end): (Vec<_>, Vec<_>) =
            self.holes(range)?.into_iter().partition(|hole| hole.end <= size);
        if inside.len() > 1 && inside.iter().all(|hole| hole.len() <= BATCHED_BYTES_MAX) {
            granter.fs.space().make_all_written(file, &inside)?;
        } else if let Some((first, last)) = inside.first().zip(inside.last()) {
            granter.fs.space().make_written(file, ByteRange::new(first.start, last.end))?;
        }
        for hole in at_end {
            self.record_size_once(size)?;
            let written = granter.fs.space().make_written(file, hole);
            granter.sizes.settle_locked(lock, file)?;
            granter.fs.make_grantable(file)?;
            written?;
        }
        Ok(())
    }

    /// Prepares for granting the end-of-file right.
    ///
    /// Whatever is stored past the end is discarded, because a node that died may have written there. The on-disk size is also
    /// rounded up to a block. The file system zeroes the rest of that block and writes all of it through the page cache, so no
    /// node may write there meanwhile, not even the requesting one, and no page may stay cached.
    pub(crate) async fn prepare_tail(self) -> Result<(), MapError> {
        let Allocator { granter, file, .. } = self;
        if self.is_tail_prepared()? {
            return Ok(());
        }
        let tail = ByteRange::new(granter.fs.block_floor(granter.fs.attr(file)?.size), u64::MAX);
        let _guard = granter.guards.guard(file, tail, None, false).await?;
        let lock = granter.state.locks.exclusive(file).await;
        granter.sizes.settle_locked(&lock, file)?;
        self.check_still_writing()?;
        let size = granter.fs.attr(file)?.size;
        let last = ByteRange::new(granter.fs.block_floor(size), granter.fs.block_ceil(size));
        // The end has moved outside the guard, or is aligned by now. The request checks again.
        if !tail.contains(&last) || last.is_empty() {
            return Ok(());
        }
        self.record_size(size)?;
        granter.fs.space().make_written(file, last)?;
        Ok(granter.fs.make_grantable(file)?)
    }

    /// True if the on-disk size is aligned, and only zeros and this node's own writes are stored past the logical size.
    pub(crate) fn is_tail_prepared(self) -> Result<bool, Errno> {
        let Allocator { granter, file, .. } = self;
        if !granter.fs.sizes().size_is_whole(file)? {
            return Ok(false);
        }
        let is_zeroed = granter.state.lock().layouts.file(file).is_tail_zeroed;
        Ok(is_zeroed || self.holds_eof() || granter.fs.sizes().logical_size(file)?.is_none())
    }

    /// Allocates `written` and a chunk after it, in a file whose tail is prepared. Returns the end of the allocated space.
    pub(crate) fn extend(self, written: ByteRange, size: u64) -> Result<u64, MapError> {
        let Allocator { granter, file, .. } = self;
        self.record_size_once(size)?;
        let needed = granter.fs.block_ceil(written.end.max(size));
        let granted = self.eof().map_or(0, |eof| eof.alloc_end);
        let end = chunk_end(needed, granter.fs.block_ceil(needed.saturating_add(self.chunk_that_fits())));
        let allocate =
            |end| granter.fs.space().make_written(file, ByteRange::new(written.start, end)).map(|()| end);
        let end = match allocate(end) {
            Err(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) if end > needed => allocate(needed),
            other => other,
        };
        Ok(end?.max(granted))
    }

    /// Less is allocated ahead when the volume or subvolume is nearly full.
    fn chunk_that_fits(self) -> u64 {
        let free = self
            .granter
            .fs
            .projects()
            .statfs(self.file)
            .map_or(0, |stat| stat.bavail.saturating_mul(stat.frsize.into()));
        self.hint.chunk_bytes.min(free / 8)
    }

    /// Refuses a speculative request if the layout that it continues has been recalled.
    pub(crate) fn check_still_writing(self) -> Result<(), Errno> {
        let is_writing = match self.hint.speculation {
            None => true,
            Some(Speculation::PastEnd) => self.holds_eof(),
            Some(Speculation::InHole { offset }) => {
                let before = ByteRange::at(offset.saturating_sub(1), 1);
                self.granter.state.lock().layouts.table.holds(self.node, self.file, before, Access::Write)
            }
        };
        if is_writing { Ok(()) } else { Err(Errno::AGAIN) }
    }

    fn holds_eof(self) -> bool {
        self.eof().is_some_and(|eof| eof.node == self.node)
    }

    fn eof(self) -> Option<Eof> {
        self.granter.sizes.eof(self.file)
    }

    fn record_size_once(self, size: u64) -> Result<(), MapError> {
        if self.granter.fs.sizes().logical_size(self.file)?.is_none() {
            self.record_size(size)
        } else {
            Ok(())
        }
    }

    /// Records the logical size before the on-disk size exceeds it. If there is no room for that attribute, the file grows
    /// through the coordinator instead. On a full volume that write then reports the error.
    fn record_size(self, size: u64) -> Result<(), MapError> {
        match self.granter.fs.sizes().set_logical_size(self.file, size) {
            Err(Errno::NOSPC | Errno::DQUOT) => {
                Err(MapError::NotGrantable("its extended attributes leave no free space"))
            }
            other => {
                self.granter
                    .state
                    .lock()
                    .layouts
                    .update(self.file, |layout| layout.is_tail_zeroed = other.is_ok());
                Ok(other?)
            }
        }
    }
}

/// Rounds `end` down to a whole MiB, so that the next chunk is contiguous on disk, unless that is too little for `needed`.
fn chunk_end(needed: u64, end: u64) -> u64 {
    let whole = end & !(CHUNK_BYTES_MIN - 1);
    if whole > needed { whole } else { end }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_end_on_whole_mib() {
        const MIB: u64 = 1 << 20;
        assert_eq!(chunk_end(4096, MIB + 4096), MIB);
        assert_eq!(chunk_end(8 * MIB + 4096, 72 * MIB + 4096), 72 * MIB);
        assert_eq!(chunk_end(4096, 8192), 8192, "a nearly full volume");
    }
}
