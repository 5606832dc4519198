//! The ranges that an incremental backup copies, in bounded memory.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// That of the qcow2 files.
const CLUSTER_BYTES: u64 = 64 << 10;
/// Beyond this number, neighbouring ranges are joined, and some unchanged data is copied.
const RANGES_MAX: usize = if cfg!(test) { 64 } else { 1 << 18 };

/// All ranges are whole clusters, in ascending order. Every changed byte is in one of them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Changes {
    pub(super) reads: Vec<Range<u64>>,
    /// These have become holes.
    pub(super) zeros: Vec<Range<u64>>,
    /// Reads with no more than this between them are joined, and holes up to this length are read.
    gap: u64,
}

impl Changes {
    /// Ranges come in ascending order.
    pub fn add(&mut self, range: Range<u64>, is_hole: bool) {
        let inner = range.start.next_multiple_of(CLUSTER_BYTES)..range.end / CLUSTER_BYTES * CLUSTER_BYTES;
        if is_hole && inner.end > inner.start + self.gap {
            self.read(range.start..inner.start);
            self.read(inner.end..range.end);
            self.zeros.push(inner);
        } else {
            self.read(range);
        }
        while self.reads.len() + self.zeros.len() > RANGES_MAX {
            self.gap = CLUSTER_BYTES.max(2 * self.gap);
            let (gap, mut all) = (self.gap, std::mem::take(&mut self.reads));
            all.extend(self.zeros.extract_if(.., |hole| hole.end - hole.start <= gap));
            all.sort_by_key(|range| range.start);
            all.into_iter().for_each(|range| self.read(range));
        }
    }

    fn read(&mut self, range: Range<u64>) {
        let whole = range.start / CLUSTER_BYTES * CLUSTER_BYTES..range.end.next_multiple_of(CLUSTER_BYTES);
        match self.reads.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if whole.start <= last.end + self.gap => last.end = last.end.max(whole.end),
            Some(_) | None => self.reads.push(whole),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng};

    #[test]
    fn every_change_is_covered_and_only_holes_are_zeroed() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for count in [10, 1000] {
            let (mut changes, mut all, mut at) = (Changes::default(), Vec::new(), 0);
            for _ in 0..count {
                let start = at + random.random_range(0..100) * 4096;
                at = start + random.random_range(1..100) * 4096;
                let is_hole = random.random();
                changes.add(start..at, is_hole);
                all.push((start..at, is_hole));
            }
            assert!(changes.reads.len() + changes.zeros.len() <= RANGES_MAX);
            let mut blocks = all.iter().flat_map(|(range, _)| range.clone().step_by(4096));
            assert!(
                blocks.all(|block| changes
                    .reads
                    .iter()
                    .chain(&changes.zeros)
                    .any(|range| range.contains(&block)))
            );
            let is_hole = |zero: &Range<u64>| {
                all.iter()
                    .any(|(range, is_hole)| *is_hole && range.start <= zero.start && zero.end <= range.end)
            };
            assert!(changes.zeros.iter().all(is_hole));
        }
    }
}
