//! Remembers blocks that are durably private, so that granting them needs no further commit (sharing rule 3).
//!
//! A grant commits under the file's lock, so grants cannot share a commit. First writes commit concurrently before that, and
//! record their blocks here. A private block becomes shared only through a clone from or into its own file, which erases that
//! file's records. Forgetting is always safe, and costs a commit.

use csv_types::{ByteRange, FileId};
use std::collections::{BTreeMap, HashSet};

/// Each collection is emptied when it has this many entries.
const ENTRIES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct PrivateBlocks {
    /// Ranges of the LUN: the end of each, by its file and start.
    ranges: BTreeMap<(FileId, u64), u64>,
    /// The files whose maps have shown no other private block since their last commit.
    committed: HashSet<FileId>,
}

impl PrivateBlocks {
    /// The blocks were private before a commit began, and have been guarded since.
    pub(super) fn record(&mut self, file: FileId, blocks: ByteRange) {
        if self.ranges.len() >= ENTRIES_MAX {
            self.ranges.clear();
        }
        self.ranges.insert((file, blocks.start), blocks.end);
    }

    pub(super) fn forget(&mut self, file: FileId) {
        self.committed.remove(&file);
        while let Some((&key, _)) = self.ranges.range((file, 0)..=(file, u64::MAX)).next() {
            self.ranges.remove(&key);
        }
    }

    /// A map for a grant shows these blocks as private.
    pub(super) fn mapped(&mut self, file: FileId, mut private: impl Iterator<Item = ByteRange>) {
        if self.is_committed(file) && !private.all(|blocks| self.contains(file, blocks)) {
            self.committed.remove(&file);
        }
    }

    pub(super) fn is_committed(&self, file: FileId) -> bool {
        self.committed.contains(&file)
    }

    /// The caller has held the file's lock since before the commit.
    pub(super) fn set_committed(&mut self, file: FileId) {
        if self.committed.len() >= ENTRIES_MAX {
            self.committed.clear();
        }
        self.committed.insert(file);
    }

    fn contains(&self, file: FileId, mut blocks: ByteRange) -> bool {
        while blocks.start < blocks.end {
            match self.ranges.range((file, 0)..=(file, blocks.start)).next_back() {
                Some((_, &end)) if end > blocks.start => blocks.start = end,
                Some(_) | None => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recorded_blocks_save_a_commit_and_an_overflow_forgets_them() {
        let (mut known, file) = (PrivateBlocks::default(), |ino| FileId { ino, generation: 1 });
        let is_saved = |known: &mut PrivateBlocks, ino, start, end| {
            known.set_committed(file(ino));
            known.mapped(file(ino), [ByteRange::new(start, end)].into_iter());
            known.is_committed(file(ino))
        };
        [10, 20, 40].into_iter().for_each(|start| known.record(file(1), ByteRange::at(start, 10)));
        assert!(!is_saved(&mut known, 1, 15, 45) && !is_saved(&mut known, 2, 15, 30));
        assert!(is_saved(&mut known, 1, 15, 30));
        for ino in (2..).take(ENTRIES_MAX) {
            known.record(file(ino), ByteRange::new(0, 10));
            known.set_committed(file(ino));
        }
        assert!(!known.is_committed(file(1)) && !is_saved(&mut known, 1, 15, 30));
    }
}
