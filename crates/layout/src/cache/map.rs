//! What this node holds of one file: its rights, as a few merged ranges, and a cache of the extents under them.
//!
//! Extents stay valid for as long as some right to their bytes is held, because the coordinator recalls a range before it changes
//! its mapping. The exception is that a file can begin to share blocks that nodes hold only for reading.
//!
//! Rights have no sequence numbers here. A recall therefore also takes newer grants in its range, which is safe like all forgetting.

use super::Segment;
use super::extents::ExtentMap;
use super::range_map::{Entry, RangeMap, Value};
use crate::{Access, Extent};
use csv_types::ByteRange;

impl Value for Access {
    #[inline]
    fn advanced(self, _: u64) -> Access {
        self
    }
}

#[derive(Debug, Default)]
pub(super) struct Map {
    rights: RangeMap<Access>,
    pub(super) extents: ExtentMap,
    /// The newest grant has reported that the file never shared blocks.
    pub(super) is_never_shared: bool,
}

impl Map {
    pub(super) fn rights(&self, range: ByteRange) -> impl Iterator<Item = (ByteRange, Access)> {
        self.rights.within(range).map(|entry| (entry.range, entry.value))
    }

    pub(super) fn range_count(&self) -> usize {
        self.rights.len()
    }

    /// The start of `range`, as far as at least `need` is held without a gap.
    #[inline]
    pub(super) fn allowed(&self, range: ByteRange, need: Access) -> ByteRange {
        let held = self.rights.contiguous(range).take_while(|entry| entry.value >= need);
        ByteRange::new(range.start, held.last().map_or(range.start, |entry| entry.range.end))
    }

    /// Is at least `need` held on all of `range`?
    #[inline]
    pub(super) fn allows(&self, range: ByteRange, need: Access) -> bool {
        self.allowed(range, need).end >= range.end
    }

    /// Appends the segments of `range`. Returns false unless all of it is held with `need`, is cached and, for writing, is private.
    #[inline]
    pub(super) fn segments(&self, range: ByteRange, need: Access, out: &mut Vec<Segment>) -> bool {
        let is_write = need != Access::Read;
        (!is_write || self.allows(range, need)) && self.extents.segments(range, is_write, out)
    }

    /// Takes a grant. Its extents may describe only a part of `range`.
    pub(super) fn add(&mut self, range: ByteRange, access: Access, extents: &[Extent]) {
        let (mut raised, mut at) = (Vec::new(), range.start);
        for held in self.rights.within(range) {
            if held.value > access {
                raised.extend([Entry { range: ByteRange::new(at, held.range.start), value: access }, held]);
                at = held.range.end;
            } else if held.value == Access::Read && access != Access::Read && !self.is_never_shared {
                self.extents.forget(held.range);
            }
        }
        raised.push(Entry { range: ByteRange::new(at, range.end), value: access });
        self.rights.replace(range, raised);
        self.extents.insert(range, extents);
    }

    /// Releases all rights in `range`, or with `keep_read` only those to write.
    pub(super) fn take(&mut self, range: ByteRange, keep_read: bool) {
        let mut kept = Vec::new();
        if keep_read {
            kept.extend(self.rights.within(range).map(|held| Entry { value: Access::Read, ..held }));
        } else {
            self.extents.forget(range);
        }
        self.rights.replace(range, kept);
    }

    /// The shortest span inside `range` that contains `count` separate ranges.
    pub(super) fn densest(&self, range: ByteRange, count: usize) -> Option<ByteRange> {
        let held: Vec<ByteRange> = self.rights(range).map(|(range, _)| range).collect();
        held.windows(count)
            .map(|run| ByteRange::new(run[0].start, run[count - 1].end))
            .min_by_key(ByteRange::len)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Content, Usage};
    use super::*;
    use csv_types::LunOffset;
    use std::sync::Arc;

    fn r(start: u64, end: u64) -> ByteRange {
        ByteRange::new(start, end)
    }

    fn extent(file_offset: u64, len: u64, lun: Option<u64>) -> Extent {
        Extent { file_offset, len, lun_offset: lun.map(LunOffset), is_shared: false, is_reserved: false }
    }

    fn ranges(map: &Map) -> Vec<ByteRange> {
        map.rights(ByteRange::ALL).map(|(range, _)| range).collect()
    }

    fn hits(map: &Map, range: ByteRange, need: Access) -> bool {
        map.segments(range, need, &mut Vec::new())
    }

    #[test]
    fn grants_are_cut_and_joined() {
        let mut map = Map::default();
        map.add(r(100, 200), Access::Write, &[extent(0, 1000, Some(5000))]);
        assert_eq!(ranges(&map), [r(100, 200)]);
        map.take(r(140, 160), false);
        assert_eq!(ranges(&map), [r(100, 140), r(160, 200)]);
        assert_eq!(map.extents.first_gap(r(130, 150)), Some(r(140, 160)));
        map.add(r(140, 160), Access::Write, &[extent(140, 20, Some(5140))]);
        assert_eq!((ranges(&map), map.extents.count()), (vec![r(100, 200)], 1));
        let mut out = Vec::new();
        assert!(map.segments(r(150, 200), Access::Write, &mut out));
        assert_eq!(out, [Segment { file_offset: 150, len: 50, lun_offset: Some(LunOffset(5150)) }]);
        assert!(!hits(&map, r(150, 201), Access::Read));
        assert!(!hits(&map, r(150, 160), Access::Exclusive));
    }

    #[test]
    fn shared_blocks_are_read_and_not_written_until_a_newer_grant_makes_them_private() {
        let mut map = Map::default();
        let private = extent(0, 100, Some(700));
        map.add(r(0, 100), Access::Read, &[private]);
        map.add(r(0, 100), Access::Write, &[Extent { is_shared: true, ..private }]);
        map.add(r(40, 60), Access::Write, &[private]);
        let mut out = Vec::new();
        assert!(map.segments(r(10, 90), Access::Read, &mut out));
        assert_eq!(out, [Segment { file_offset: 10, len: 80, lun_offset: Some(LunOffset(710)) }]);
        let is_writable = |range| hits(&map, range, Access::Write);
        assert_eq!([r(39, 60), r(40, 60), r(40, 61)].map(is_writable), [false, true, false]);
    }

    #[test]
    fn extents_that_were_held_for_reading_become_writable_only_in_a_file_that_never_shared() {
        for is_never_shared in [false, true] {
            let mut map = Map { is_never_shared, ..Map::default() };
            map.add(r(0, 100), Access::Write, &[extent(0, 100, Some(700))]);
            map.take(r(50, 100), true);
            map.add(r(0, 200), Access::Write, &[extent(100, 100, Some(900))]);
            assert!(hits(&map, r(0, 50), Access::Write));
            assert_eq!(hits(&map, r(50, 60), Access::Write), is_never_shared);
        }
    }

    #[test]
    fn unknown_places_are_no_hit_and_zeros_only_for_reads() {
        let mut map = Map::default();
        map.add(r(0, 300), Access::Exclusive, &[extent(0, 100, Some(0)), extent(100, 100, None)]);
        let mut out = Vec::new();
        assert!(map.segments(r(50, 200), Access::Read, &mut out));
        assert_eq!(out.len(), 2);
        assert!(!hits(&map, r(50, 200), Access::Write));
        assert!(!hits(&map, r(199, 201), Access::Read));
        map.add(r(200, 300), Access::Read, &[extent(200, 100, Some(900))]);
        assert!(hits(&map, r(0, 100), Access::Exclusive) && hits(&map, r(200, 300), Access::Exclusive));
        map.extents.mark_reserved(r(50, 150));
        let contents: Vec<_> = map.extents.contents(r(0, 200)).map(|(_, content)| content).collect();
        assert_eq!(contents, [Content::Private, Content::Reserved, Content::Hole]);
    }

    #[test]
    fn eviction_frees_memory_and_keeps_the_rights() {
        let (usage, mut map) = (Arc::new(Usage::default()), Map::default());
        map.extents.charge_to(&usage);
        let extents: Vec<_> = (0..100).map(|n| extent(n * 10, 10, Some(n * 20))).collect();
        map.add(r(0, 1000), Access::Write, &extents);
        assert_eq!(usage.extents(), 100);
        map.extents.sweep(0);
        map.extents.sweep(0);
        assert_eq!(usage.extents(), 96);
        assert!(!hits(&map, r(0, 1), Access::Read) && map.allows(r(0, 1000), Access::Write));
        drop(map);
        assert_eq!((usage.bytes(), usage.extents()), (0, 0));
    }
}
