//! The cached part of a file's extent map. Any of it may be forgotten at any time, which only causes a miss.

use super::Segment;
use super::range_map::{Entry, RangeMap, Value};
use super::usage::{Charge, Usage};
use crate::Extent;
use csv_types::{ByteRange, LunOffset};
use std::sync::Arc;

/// What is stored in a range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Blocks of this file alone. Only these may be written.
    Private,
    /// Blocks that another file may also map.
    Shared,
    /// Zeros, for which space may be allocated.
    Reserved,
    /// Zeros that take no space.
    Hole,
}

impl Content {
    /// False if it reads as zeros without any I/O.
    #[must_use]
    pub fn is_data(self) -> bool {
        matches!(self, Content::Private | Content::Shared)
    }
}

/// A [`Content`] in the two lowest bits and the LUN offset above them, so that an entry takes 24 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place(u64);

impl Place {
    const RESERVED: Place = Place(Content::Reserved as u64);
    const HOLE: Place = Place(Content::Hole as u64);

    /// `None` for an address past 4 EiB, which no LUN has.
    fn of(extent: &Extent) -> Option<Place> {
        let Some(at) = extent.lun_offset else {
            return Some(if extent.is_reserved { Place::RESERVED } else { Place::HOLE });
        };
        at.0.checked_add(extent.len)?.checked_mul(4)?;
        Some(Place(at.0 << 2 | if extent.is_shared { Content::Shared } else { Content::Private } as u64))
    }

    #[inline]
    fn content(self) -> Content {
        [Content::Private, Content::Shared, Content::Reserved, Content::Hole][(self.0 & 3) as usize]
    }

    #[inline]
    fn lun_offset(self) -> Option<LunOffset> {
        self.content().is_data().then_some(LunOffset(self.0 >> 2))
    }
}

impl Value for Place {
    #[inline]
    fn advanced(self, bytes: u64) -> Place {
        if self.content().is_data() { Place(self.0 + (bytes << 2)) } else { self }
    }
}

/// The extents of one file that this node knows. It holds at least the right to read each of them.
#[derive(Debug, Default)]
pub struct ExtentMap {
    places: RangeMap<Place>,
    charge: Option<Charge>,
}

impl ExtentMap {
    /// Counts this map's memory in `usage` from now on.
    pub fn charge_to(&mut self, usage: &Arc<Usage>) {
        self.charge.get_or_insert_with(|| Charge::new(Arc::clone(usage)));
        self.update_charge();
    }

    /// The number of extents, including holes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.places.len()
    }

    /// The contents of `range` in order, up to the first byte that is not cached.
    pub fn contents(&self, range: ByteRange) -> impl Iterator<Item = (ByteRange, Content)> {
        self.places.contiguous(range).map(|entry| (entry.range, entry.value.content()))
    }

    /// The cached extents from `offset` on, across any gaps.
    pub fn cached_from(&self, offset: u64) -> impl Iterator<Item = (ByteRange, Content)> {
        self.places.within(ByteRange::new(offset, u64::MAX)).map(|entry| (entry.range, entry.value.content()))
    }

    /// The first uncached range that overlaps `range`, in its full length.
    #[must_use]
    pub fn first_gap(&self, range: ByteRange) -> Option<ByteRange> {
        let at = self.contents(range).last().map_or(range.start, |(known, _)| known.end);
        let end = self.cached_from(at).next().map_or(u64::MAX, |(next, _)| next.start);
        (at < range.end).then(|| ByteRange::new(self.places.end_before(at), end))
    }

    /// Notes that the holes in `range` may have space allocated now.
    pub fn mark_reserved(&mut self, range: ByteRange) {
        let holes: Vec<_> = self.places.within(range).filter(|entry| entry.value == Place::HOLE).collect();
        for hole in holes {
            self.places.replace(hole.range, [Entry { value: Place::RESERVED, ..hole }]);
        }
        self.update_charge();
    }

    /// Forgets the extents in `range`.
    pub fn forget(&mut self, range: ByteRange) {
        self.places.replace(range, []);
        self.update_charge();
    }

    /// Evicts the next few extents after the offset `hand`, unless they were used since the last sweep. Returns the next position,
    /// or `None` at the end of the file.
    pub fn sweep(&mut self, hand: u64) -> Option<u64> {
        let next = self.places.sweep(hand);
        self.update_charge();
        next
    }

    /// Takes the part in `range` of a grant's extents, which are in file order.
    pub(super) fn insert(&mut self, range: ByteRange, extents: &[Extent]) {
        let entry = |extent: &Extent| Some(Entry { range: extent.range(), value: Place::of(extent)? });
        self.places.replace(range.intersect(&Extent::hull(extents)), extents.iter().filter_map(entry));
        self.update_charge();
    }

    /// Appends the segments of `range`. Returns false at the first byte that is not cached or, for a write, not private.
    #[inline]
    pub(super) fn segments(&self, range: ByteRange, is_write: bool, out: &mut Vec<Segment>) -> bool {
        for Entry { range: part, value } in self.places.contiguous(range) {
            if is_write && value.content() != Content::Private {
                break;
            }
            let lun_offset = value.lun_offset();
            match out.last_mut() {
                Some(last) if last.lun_offset.map(|at| LunOffset(at.0 + last.len)) == lun_offset => {
                    last.len += part.len()
                }
                Some(_) | None => out.push(Segment { file_offset: part.start, len: part.len(), lun_offset }),
            }
            if part.end == range.end {
                return true;
            }
        }
        range.is_empty()
    }

    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set(self.places.bytes(), self.places.len());
        }
    }
}
