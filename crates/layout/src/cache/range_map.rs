//! Disjoint byte ranges with a value each, in a tree of small sorted arrays.
//!
//! The arrays keep the memory close to the size of the entries. A change rewrites only the arrays at the two ends of its range,
//! and an array is also the unit of eviction.

use csv_types::ByteRange;
use std::cell::Cell;
use std::collections::BTreeMap;

/// Tests use tiny chunks, so that their few entries cross chunk boundaries.
const CHUNK_ENTRIES_MAX: usize = if cfg!(test) { 4 } else { 128 };
/// A chunk's share of the tree's nodes, and the allocator's header.
const CHUNK_OVERHEAD_BYTES: usize = 96;

/// What a range maps to. The value describes the first byte.
pub(super) trait Value: Copy + Eq {
    /// The value of the byte that is `bytes` further on.
    fn advanced(self, bytes: u64) -> Self;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry<V> {
    pub(super) range: ByteRange,
    pub(super) value: V,
}

impl<V: Value> Entry<V> {
    /// The part inside `range`, if there is one.
    #[inline]
    pub(super) fn within(self, range: ByteRange) -> Option<Entry<V>> {
        let range = self.range.intersect(&range);
        (!range.is_empty())
            .then(|| Entry { range, value: self.value.advanced(range.start - self.range.start) })
    }
}

#[derive(Debug)]
struct Chunk<V> {
    /// Never empty.
    entries: Box<[Entry<V>]>,
    /// Read or written since the last sweep.
    is_used: Cell<bool>,
}

/// Entries that continue each other are always joined.
#[derive(Debug)]
pub(super) struct RangeMap<V> {
    /// By the end of their last entry.
    chunks: BTreeMap<u64, Chunk<V>>,
    len: usize,
}

impl<V> Default for RangeMap<V> {
    fn default() -> RangeMap<V> {
        RangeMap { chunks: BTreeMap::new(), len: 0 }
    }
}

impl<V: Value> RangeMap<V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn bytes(&self) -> usize {
        self.len * size_of::<Entry<V>>() + self.chunks.len() * CHUNK_OVERHEAD_BYTES
    }

    /// The parts of the entries that are inside `range`, in order.
    #[inline]
    pub(super) fn within(&self, range: ByteRange) -> impl Iterator<Item = Entry<V>> {
        let entries = self.chunks.range(range.start.saturating_add(1)..).flat_map(move |(_, chunk)| {
            chunk.is_used.set(true);
            &chunk.entries[chunk.entries.partition_point(|entry| entry.range.end <= range.start)..]
        });
        entries.map_while(move |entry| entry.within(range))
    }

    /// As [`RangeMap::within`], up to the first byte that has no entry.
    #[inline]
    pub(super) fn contiguous(&self, range: ByteRange) -> impl Iterator<Item = Entry<V>> {
        let mut at = range.start;
        self.within(range)
            .take_while(move |entry| std::mem::replace(&mut at, entry.range.end) == entry.range.start)
    }

    /// The end of the last entry that ends at or before `at`, or 0.
    pub(super) fn end_before(&self, at: u64) -> u64 {
        let around = self.chunks.range(at..).next().map_or(&[][..], |(_, chunk)| &chunk.entries);
        let inside = around.iter().map(|entry| entry.range.end).take_while(|end| *end <= at).last();
        inside.or_else(|| self.chunks.range(..at).next_back().map(|(end, _)| *end)).unwrap_or(0)
    }

    /// Replaces the contents of `range`. What is outside it or out of order in `entries` is ignored.
    pub(super) fn replace(&mut self, range: ByteRange, entries: impl IntoIterator<Item = Entry<V>>) {
        if range.is_empty() {
            return;
        }
        // After the last chunk, that chunk grows. Otherwise appending would leave one chunk per entry.
        let from = self.chunks.last_key_value().map_or(0, |(end, _)| range.start.min(*end));
        let (mut fresh, mut last) = (Vec::new(), Box::default());
        while let Some((end, old)) = self.remove_next(from) {
            fresh.extend(old.iter().map_while(|entry| entry.within(ByteRange::new(0, range.start))));
            last = old;
            if end > range.end {
                break;
            }
        }
        entries.into_iter().filter_map(|entry| entry.within(range)).for_each(|entry| join(&mut fresh, entry));
        let after = ByteRange::new(range.end, u64::MAX);
        last.iter().filter_map(|entry| entry.within(after)).for_each(|entry| join(&mut fresh, entry));
        if fresh.len() < CHUNK_ENTRIES_MAX / 2
            && let Some((_, next)) = self.remove_next(from)
        {
            fresh.extend(next);
        }
        self.insert(&fresh);
    }

    /// One step of the CLOCK algorithm: evicts the first chunk after `hand`, unless it was used since the last sweep. Returns the next
    /// position, or `None` at the end.
    pub(super) fn sweep(&mut self, hand: u64) -> Option<u64> {
        let (&end, chunk) = self.chunks.range(hand.checked_add(1)?..).next()?;
        if !chunk.is_used.replace(false) {
            self.remove_next(end);
        }
        Some(end)
    }

    fn remove_next(&mut self, from: u64) -> Option<(u64, Box<[Entry<V>]>)> {
        let end = *self.chunks.range(from..).next()?.0;
        let entries = self.chunks.remove(&end)?.entries;
        self.len -= entries.len();
        Some((end, entries))
    }

    fn insert(&mut self, entries: &[Entry<V>]) {
        let count = entries.len().div_ceil(CHUNK_ENTRIES_MAX).max(1);
        for part in entries.chunks(entries.len().div_ceil(count).max(1)) {
            let chunk = Chunk { entries: part.into(), is_used: Cell::new(true) };
            self.chunks.insert(part[part.len() - 1].range.end, chunk);
        }
        self.len += entries.len();
    }
}

fn join<V: Value>(entries: &mut Vec<Entry<V>>, next: Entry<V>) {
    match entries.last_mut() {
        Some(last) if last.range.end > next.range.start => {}
        Some(last)
            if last.range.end == next.range.start && last.value.advanced(last.range.len()) == next.value =>
        {
            last.range.end = next.range.end;
        }
        Some(_) | None => entries.push(next),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::TestRunner;

    impl Value for u64 {
        fn advanced(self, bytes: u64) -> u64 {
            self + bytes
        }
    }

    #[test]
    fn it_agrees_with_a_map_of_single_bytes() {
        let piece = (1..4u64, proptest::option::of(0..3u64));
        let change = (0..100u64, proptest::collection::vec(piece, 1..12));
        let check = |changes: Vec<(u64, Vec<(u64, _)>)>| {
            let (mut map, mut bytes) = (RangeMap::default(), BTreeMap::new());
            for (start, pieces) in changes {
                let (mut at, mut entries) = (start, Vec::new());
                for (len, shift) in pieces {
                    bytes.retain(|byte, _| !(at..at + len).contains(byte));
                    if let Some(shift) = shift {
                        entries.push(Entry { range: ByteRange::at(at, len), value: at + shift });
                        bytes.extend((at..at + len).map(|byte| (byte, byte + shift)));
                    }
                    at += len;
                }
                map.replace(ByteRange::new(start, at), entries);
                for byte in 0..140 {
                    let found = map.within(ByteRange::at(byte, 1)).next().map(|entry| entry.value);
                    prop_assert_eq!(found, bytes.get(&byte).copied());
                    let before = bytes.range(..byte).next_back().map_or(0, |(last, _)| last + 1);
                    prop_assert!(found.is_some() || map.end_before(byte) == before);
                }
                let runs =
                    bytes.iter().filter(|(byte, value)| bytes.get(&(*byte + 1)) != Some(&(*value + 1)));
                prop_assert_eq!(map.len(), runs.count());
            }
            Ok(())
        };
        TestRunner::deterministic().run(&proptest::collection::vec(change, 1..40), check).unwrap();
    }

    #[test]
    fn a_sweep_spares_what_was_used_since_the_last_one() {
        let mut map = RangeMap::default();
        map.replace(ByteRange::ALL, (0..40).map(|n| Entry { range: ByteRange::at(n * 10, 5), value: 0 }));
        let sweep = |map: &mut RangeMap<u64>| std::iter::successors(Some(0), |hand| map.sweep(*hand)).count();
        sweep(&mut map);
        assert_eq!(map.len(), 40);
        map.within(ByteRange::at(200, 1)).next().unwrap();
        sweep(&mut map);
        assert_eq!(
            map.within(ByteRange::ALL).map(|entry| entry.range.start).collect::<Vec<_>>(),
            [200, 210, 220, 230]
        );
    }
}
