//! Decides when a node requests space ahead of a writer, past the end of a file or in a hole, and how much.

use csv_layout::cache::EofRight;
use csv_types::ByteRange;
use std::ops::Range;

/// Space requested ahead of a sequential writer, at first and at most.
const AHEAD_BYTES_MIN: u64 = 1 << 20;
const AHEAD_BYTES_MAX: u64 = 64 << 20;
/// Compared with zeroing this much, the journal commit costs little.
const AHEAD_BYTES_ENOUGH: u64 = 4 << 20;
/// A write this close to the end of the last one counts as sequential.
const SEQUENTIAL_BYTES: u64 = 16 << 20;

/// A hole is filled ahead by this share of the contiguous writes before it, which bounds the space that a sparse file loses.
const HOLE_AHEAD_DIVISOR: u64 = 8;

/// Space that no write needs yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ahead {
    /// From this offset past the end of the file.
    End(u64),
    /// From the start of this hole.
    Hole(u64),
}

/// The state of one file on this node. At most one request for its end, or ahead of its writer, is outstanding.
#[derive(Debug, Default)]
pub(crate) struct Preallocation {
    ahead_bytes: u64,
    last_write_end: u64,
    /// The latest writes, as far as each has continued the one before.
    run: Range<u64>,
    /// That run has reached a hole. Until then it only overwrites data, which must not allocate anything.
    is_filling: bool,
    is_requested: bool,
    requests_ended: u64,
    /// The last early request got little, so the volume is nearly full. No more are sent until a write needs space.
    is_refused: bool,
}

impl Preallocation {
    /// The hint for the next layout request.
    pub(crate) fn ahead_bytes(&self) -> u64 {
        self.ahead_bytes
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub(crate) fn requests_ended(&self) -> u64 {
        self.requests_ended
    }

    pub(crate) fn last_write_end(&self) -> u64 {
        self.last_write_end
    }

    pub(crate) fn wrote(&mut self, end: u64) {
        self.last_write_end = end;
    }

    /// A write has no layout. A writer that continues where it stopped gets more space each time.
    pub(crate) fn missed(&mut self, range: ByteRange) {
        // Several writes of one sequential writer are in flight, and arrive here in any order.
        let is_sequential = self.last_write_end.abs_diff(range.start) <= SEQUENTIAL_BYTES;
        self.ahead_bytes =
            if is_sequential { next_ahead(self.ahead_bytes, range.end) } else { AHEAD_BYTES_MIN };
        self.last_write_end = range.end;
    }

    /// A write needs space now. Returns `None` if the caller must request it. Otherwise the caller waits until
    /// [`Preallocation::requests_ended`] differs from the returned value.
    pub(crate) fn begin_request(&mut self) -> Option<u64> {
        self.is_refused = false;
        std::mem::replace(&mut self.is_requested, true).then_some(self.requests_ended)
    }

    /// Records a write up to `end`. Returns the offset from which the caller must request space now, so that the writer does not
    /// have to wait for it later.
    pub(crate) fn begin_early_request(&mut self, eof: Option<EofRight>, end: u64) -> Option<u64> {
        self.last_write_end = end;
        let eof = eof?;
        let has_enough = eof.alloc_end.saturating_sub(end) >= self.ahead_bytes.min(end);
        if self.is_requested || self.is_refused || end <= eof.size || has_enough {
            return None;
        }
        self.is_requested = true;
        self.ahead_bytes = next_ahead(self.ahead_bytes, end);
        Some(eof.alloc_end)
    }

    /// Records a write. Returns the hole that the caller must request now, because a sequential writer will soon reach it.
    pub(crate) fn begin_early_fill(
        &mut self,
        write: ByteRange,
        first_hole: impl FnOnce(ByteRange) -> Option<u64>,
    ) -> Option<u64> {
        if write.start != self.run.end {
            (self.run.start, self.is_filling) = (write.start, false);
        }
        self.run.end = write.end;
        let share = ((self.run.end - self.run.start) / HOLE_AHEAD_DIVISOR).min(AHEAD_BYTES_MAX / 4);
        if self.is_requested || self.is_refused || share < AHEAD_BYTES_MIN {
            return None;
        }
        let ahead_bytes = 1 << share.ilog2();
        let hole = first_hole(ByteRange::at(
            write.start,
            write.len() + if self.is_filling { ahead_bytes } else { 0 },
        ))?;
        (self.is_filling, self.is_requested, self.ahead_bytes) = (true, true, ahead_bytes);
        Some(hole)
    }

    /// True if a write belongs to a long sequential run. Such writes share one request.
    pub(crate) fn is_in_run(&self, write: ByteRange) -> bool {
        self.run.end - self.run.start > AHEAD_BYTES_MIN && self.run.contains(&write.start)
    }

    pub(crate) fn set_refused(&mut self, is_refused: bool) {
        self.is_refused = is_refused;
    }

    pub(crate) fn end_request(&mut self) {
        self.is_requested = false;
        self.requests_ended += 1;
    }

    /// The file was closed, and its unused space returned.
    pub(crate) fn reset(&mut self) {
        self.ahead_bytes = 0;
    }
}

/// The next amount for a sequential writer at `end`.
///
/// Up to twice as much is zeroed needlessly past the writer's last byte, while its close waits. So it is a small share of the
/// file, and a power of two, to which the coordinator would round it up.
fn next_ahead(ahead: u64, end: u64) -> u64 {
    let share = (end / 4).min(AHEAD_BYTES_ENOUGH).max(end / 32);
    1 << (ahead * 2).min(share).clamp(AHEAD_BYTES_MIN, AHEAD_BYTES_MAX).ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn little_is_zeroed_needlessly_past_a_large_file() {
        let mut ahead = 0;
        for mib in 1..=4096 {
            ahead = next_ahead(ahead, mib << 20);
            assert!(mib < 128 || 2 * ahead.next_power_of_two() <= (mib << 20) / 16, "{ahead} at {mib} MiB");
        }
        assert_eq!(ahead, AHEAD_BYTES_MAX);
    }

    #[test]
    fn a_small_file_gets_the_least_space_and_gets_it_once() {
        let mut prealloc = Preallocation::default();
        (0..64).for_each(|block| prealloc.missed(ByteRange::at(block * 4096, 4096)));
        assert_eq!(prealloc.ahead_bytes(), AHEAD_BYTES_MIN);
        let eof = Some(EofRight { size: 0, alloc_end: AHEAD_BYTES_MIN, dirty: false });
        assert_eq!(prealloc.begin_early_request(eof, 300 << 10), None);
        assert_eq!(prealloc.begin_early_request(eof, 600 << 10), Some(AHEAD_BYTES_MIN));
    }

    #[test]
    fn a_hole_is_filled_ahead_only_after_a_long_run() {
        let mut prealloc = Preallocation::default();
        let mut write = |mib: u64, hole: u64| {
            prealloc.end_request();
            prealloc.begin_early_fill(ByteRange::at(mib * MIB, MIB), |near| {
                (hole * MIB < near.end).then_some(hole * MIB)
            })
        };
        assert!((50..100).all(|mib| write(2 * mib, 2 * mib + 1).is_none()), "scattered");
        assert!((0..32).all(|mib| write(mib, 32).is_none()), "an overwrite");
        assert_eq!(write(32, 32), Some(32 * MIB));
        assert!((33..36).all(|mib| write(mib, 40).is_none()), "the hole is far");
        assert_eq!(write(36, 40), Some(40 * MIB));
        assert_eq!(prealloc.ahead_bytes(), 4 * MIB);
    }

    #[test]
    fn space_is_requested_once_ahead_of_a_sequential_writer() {
        let mut prealloc = Preallocation { ahead_bytes: 4 * MIB, ..Preallocation::default() };
        assert_eq!(prealloc.begin_early_request(None, 4096), None, "it lacks the end-of-file right");
        let eof = Some(EofRight { size: MIB, alloc_end: 8 * MIB, dirty: false });
        assert_eq!(prealloc.begin_early_request(eof, MIB), None, "an overwrite needs no space");
        assert_eq!(prealloc.begin_early_request(eof, 4 * MIB), None, "there is enough");
        assert_eq!(prealloc.begin_early_request(eof, 5 * MIB), Some(8 * MIB));
        assert_eq!((prealloc.ahead_bytes(), prealloc.is_requested()), (MIB, true));
        assert_eq!(prealloc.begin_early_request(eof, 15 * MIB / 2), None, "it is requested already");
        prealloc.end_request();
        prealloc.set_refused(true);
        assert_eq!(prealloc.begin_early_request(eof, 15 * MIB / 2), None, "the volume is nearly full");
    }
}
