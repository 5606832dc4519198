//! Chooses the extents that a grant describes. The work for one grant is bounded by their number, whatever the size of the file.

use crate::backing::MapError;
use csv_layout::Extent;
use csv_proto::LayoutGet;
use csv_types::ByteRange;

/// Extents and holes in each direction from the request.
const EXTENTS_MAX: usize = 1024;
/// The farthest that a map reaches in each direction.
const REACH_BYTES_MAX: u64 = 16 << 30;
/// FIEMAP runs only forwards, so the part before a request is mapped in steps that grow from this size.
const BACK_STEP_BYTES: u64 = 1 << 20;

/// The part of a file's map that a node wants.
#[derive(Debug, Clone, Copy)]
pub(super) struct MapWindow {
    pub(super) range: ByteRange,
    extents_max: usize,
}

impl MapWindow {
    pub(super) fn of(get: &LayoutGet) -> MapWindow {
        let wanted = get.window.unwrap_or_default();
        // The requested bytes must fit even if each block is an extent.
        let blocks = usize::try_from(get.len / csv_types::FS_BLOCK_BYTES + 2).unwrap_or(usize::MAX);
        MapWindow {
            range: ByteRange::new(wanted.start, wanted.end).align_out(csv_types::FS_BLOCK_BYTES),
            extents_max: (wanted.extents_max as usize).max(blocks).min(EXTENTS_MAX),
        }
    }

    pub(super) fn including(self, range: ByteRange) -> MapWindow {
        MapWindow { range: hull(self.range, range), ..self }
    }

    /// Maps outwards from the start of `asked`, within `limit`. `map` returns up to the given number of extents from the start of a
    /// range, without gaps.
    pub(super) fn map(
        self,
        asked: ByteRange,
        limit: ByteRange,
        map: impl Fn(ByteRange, usize) -> Result<Vec<Extent>, MapError>,
    ) -> Result<Vec<Extent>, MapError> {
        let reach = ByteRange::new(
            asked.start.saturating_sub(REACH_BYTES_MAX),
            asked.start.saturating_add(REACH_BYTES_MAX),
        );
        let bounds = hull(asked, hull(self.range, asked).intersect(&limit).intersect(&reach));
        let mut parts = vec![map(ByteRange::new(asked.start, bounds.end), self.extents_max)?];
        let (mut end, mut step, mut left) = (asked.start, BACK_STEP_BYTES, self.extents_max);
        while end > bounds.start && left > self.extents_max / 2 {
            let range = ByteRange::new(end.saturating_sub(step).max(bounds.start), end);
            let extents = map(range, left)?;
            if Extent::hull(&extents) != range {
                break;
            }
            left = left.saturating_sub(extents.len());
            // At the same density, the next step takes at most three quarters of what is left.
            step *= (left * 3 / 4 / extents.len()).clamp(1, 32) as u64;
            end = range.start;
            parts.push(extents);
        }
        let mut extents = Vec::with_capacity(parts.iter().map(Vec::len).sum());
        parts.into_iter().rev().flatten().for_each(|extent| extent.append_to(&mut extents));
        Ok(extents)
    }
}

/// The smallest range that contains both.
pub(super) fn hull(a: ByteRange, b: ByteRange) -> ByteRange {
    ByteRange::new(a.start.min(b.start), a.end.max(b.end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::LunOffset;
    use std::cell::Cell;

    /// Maps around `asked` in a file of 2 TiB whose extents all have `len` bytes. Also returns how many extents were read.
    fn map(window: ByteRange, asked: ByteRange, len: u64) -> (Vec<Extent>, usize) {
        let work = Cell::new(0);
        let file = |range: ByteRange, max| {
            let parts = (range.start / len..range.end.div_ceil(len))
                .map(|n| ByteRange::at(n * len, len).intersect(&range));
            let extents = parts.take(max).inspect(|_| work.set(work.get() + 1)).map(|part| Extent {
                file_offset: part.start,
                len: part.len(),
                lun_offset: Some(LunOffset(part.start + part.start / len * len)),
                is_shared: false,
                is_reserved: false,
            });
            Ok(extents.collect())
        };
        let window = MapWindow { range: window, extents_max: EXTENTS_MAX };
        (window.map(asked, ByteRange::new(0, 2 << 40), file).unwrap(), work.get())
    }

    #[test]
    fn the_work_for_a_grant_is_bounded_at_any_fragmentation() {
        let asked = ByteRange::at((1 << 40) + 8192, 1 << 20);
        for len in [4096, 400 << 10, 64 << 20, 2 << 40] {
            let (extents, work) = map(ByteRange::ALL, asked, len);
            let range = Extent::hull(&extents);
            assert!(work <= 2 * EXTENTS_MAX && range.len() <= 2 * REACH_BYTES_MAX, "{work} for {range}");
            assert!(range.start < asked.start && range.end > asked.end);
            assert!(extents.windows(2).all(|pair| pair[0].end() == pair[1].file_offset));
        }
    }

    #[test]
    fn only_what_the_node_lacks_is_mapped() {
        let window = ByteRange::new(10 << 20, 30 << 20);
        assert_eq!(Extent::hull(&map(window, ByteRange::at(20 << 20, 4096), 1 << 20).0), window);
    }
}
