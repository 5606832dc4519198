//! Finds the file bytes at a place on the LUN, among the extents that were granted to one node for block-redirected I/O.

use csv_layout::Extent;
use csv_types::{ByteRange, FileId, LunOffset};
use std::collections::{BTreeMap, HashMap};

/// LUN bytes that are granted to a node, and the file that they belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrantedBytes {
    /// Where they lie on the LUN.
    pub at: LunOffset,
    /// The file that they belong to now.
    pub file: FileId,
    /// Where they stand in the file, in bytes.
    pub range: ByteRange,
}

/// The extents that were granted to one node for use through the block service.
#[derive(Debug, Default)]
pub(crate) struct ExtentIndex {
    private: Pieces,
    /// A shared block belongs to several files, so each file that has one is indexed on its own. No I/O spans two files.
    sharing: HashMap<FileId, Pieces>,
}

impl ExtentIndex {
    pub(crate) fn count(&self) -> usize {
        let all = std::iter::once(&self.private).chain(self.sharing.values());
        all.map(|pieces| pieces.by_lun.len() + pieces.aliases.len()).sum()
    }

    /// Notes a grant's extents in place of what was known of `range`.
    pub(crate) fn granted(&mut self, file: FileId, range: ByteRange, seq: u64, extents: &[Extent]) {
        if extents.iter().any(|extent| extent.is_shared) {
            self.sharing.entry(file).or_insert_with(|| self.private.split_off(file));
        }
        self.sharing.get_mut(&file).unwrap_or(&mut self.private).granted(file, range, seq, extents);
    }

    /// Forgets what was granted up to `up_to_seq` in `range`.
    pub(crate) fn removed(&mut self, file: FileId, range: ByteRange, up_to_seq: u64) {
        let Some(own) = self.sharing.get_mut(&file) else {
            return self.private.removed(file, range, up_to_seq);
        };
        own.removed(file, range, up_to_seq);
        if own.by_lun.is_empty() {
            self.sharing.remove(&file);
        }
    }

    /// The candidates for an I/O; see [`Pieces::find`]. Shared blocks are never found for a write.
    pub(super) fn find(
        &self,
        lun: ByteRange,
        block: u64,
        write: bool,
    ) -> impl Iterator<Item = Vec<GrantedBytes>> {
        let is_private = |pieces: &Pieces, part: &GrantedBytes| {
            pieces.by_lun.range(..=part.at.0).next_back().is_some_and(|(_, piece)| !piece.is_shared)
        };
        std::iter::once(&self.private).chain(self.sharing.values()).filter_map(move |pieces| {
            pieces
                .find(lun, block)
                .filter(|found| !write || found.iter().all(|part| is_private(pieces, part)))
        })
    }
}

/// Which file bytes lie where on the LUN, as far as they were granted to one node. What is noted here is only a
/// hint where to look: whether it is granted is asked of the layout table.
#[derive(Debug, Default)]
struct Pieces {
    by_lun: BTreeMap<u64, Piece>,
    by_file: HashMap<FileId, BTreeMap<u64, u64>>,
    /// A file can map a shared block at several offsets. `by_lun` has one of them, and these are the others, with their addresses.
    aliases: Vec<(u64, Piece)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Piece {
    file: FileId,
    range: ByteRange,
    seq: u64,
    is_shared: bool,
}

impl Pieces {
    fn split_off(&mut self, file: FileId) -> Pieces {
        let mut own = Pieces::default();
        for lun in self.by_file.remove(&file).unwrap_or_default().into_values() {
            self.by_lun.remove(&lun).into_iter().for_each(|piece| own.insert(lun, piece));
        }
        own
    }

    /// Notes a grant's extents in place of what was known of `range`.
    pub(crate) fn granted(&mut self, file: FileId, range: ByteRange, seq: u64, extents: &[Extent]) {
        self.removed(file, range, u64::MAX);
        for extent in extents {
            let Some(place) = extent.lun_offset else { continue };
            let displaced = self.cut_lun(ByteRange::at(place.0, extent.len));
            if extent.is_shared {
                self.aliases.extend(displaced);
            }
            self.insert(
                place.0,
                Piece {
                    file,
                    range: ByteRange::at(extent.file_offset, extent.len),
                    seq,
                    is_shared: extent.is_shared,
                },
            );
        }
    }

    /// Forgets what was granted up to `up_to_seq` in `range`.
    pub(crate) fn removed(&mut self, file: FileId, range: ByteRange, up_to_seq: u64) {
        let Some(places) = self.by_file.get(&file) else { return };
        // Pieces of one file do not overlap: the first that can matter is the last that starts before the range.
        let from = places.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        let luns: Vec<u64> = places.range(from..range.end.max(from)).map(|(_, lun)| *lun).collect();
        for lun in luns {
            let Some(piece) = self.by_lun.get(&lun).copied() else { continue };
            if piece.seq > up_to_seq || !piece.range.overlaps(&range) {
                continue;
            }
            self.take(lun);
            for rest in piece.range.subtract(&range) {
                self.insert(lun + (rest.start - piece.range.start), Piece { range: rest, ..piece });
            }
        }
        for (lun, alias) in std::mem::take(&mut self.aliases) {
            let is_affected = alias.file == file && alias.seq <= up_to_seq;
            let cut = if is_affected { range } else { ByteRange::new(0, 0) };
            for rest in alias.range.subtract(&cut) {
                self.fill_gaps(lun + (rest.start - alias.range.start), Piece { range: rest, ..alias });
            }
        }
    }

    /// Indexes an alias where no other piece has its blocks. The rest of it remains an alias.
    fn fill_gaps(&mut self, lun: u64, alias: Piece) {
        let present = self.cut_lun(ByteRange::at(lun, alias.range.len()));
        self.insert(lun, alias);
        for (start, piece) in present {
            let covered = self.cut_lun(ByteRange::at(start, piece.range.len()));
            self.aliases.extend(covered);
            self.insert(start, piece);
        }
    }

    /// The file bytes behind LUN bytes, or `None` when some of them are not known to be granted. What is granted of a block
    /// counts for all of it; with 1 as block size every byte has to be granted.
    pub(crate) fn find(&self, lun: ByteRange, block: u64) -> Option<Vec<GrantedBytes>> {
        let wide = lun.align_out(block);
        let before = self.by_lun.range(..=wide.start).next_back();
        let behind = self.by_lun.range(wide.start.saturating_add(1)..wide.end.max(wide.start + 1));
        let mut found = Vec::new();
        let mut at = lun.start;
        for (start, piece) in before.into_iter().chain(behind) {
            let here = ByteRange::at(*start, piece.range.len()).intersect(&wide);
            if here.is_empty() {
                continue;
            }
            let blocks = here.align_out(block);
            if blocks.start > at {
                return None;
            }
            let range = ByteRange::at(piece.range.start + (here.start - start), here.len());
            found.push(GrantedBytes { at: LunOffset(here.start), file: piece.file, range });
            at = at.max(blocks.end);
        }
        (at >= lun.end).then_some(found)
    }

    /// Removes the parts of pieces that are in `lun`, and returns them with their addresses.
    fn cut_lun(&mut self, lun: ByteRange) -> Vec<(u64, Piece)> {
        let mut removed = Vec::new();
        let from = self.by_lun.range(..=lun.start).next_back().map_or(lun.start, |(start, _)| *start);
        let old: Vec<u64> = self.by_lun.range(from..lun.end.max(from)).map(|(start, _)| *start).collect();
        for start in old {
            let Some(piece) = self.by_lun.get(&start).copied() else { continue };
            let here = ByteRange::at(start, piece.range.len());
            if !here.overlaps(&lun) {
                continue;
            }
            self.take(start);
            let part = |of: ByteRange| Piece {
                range: ByteRange::at(piece.range.start + (of.start - start), of.len()),
                ..piece
            };
            for rest in here.subtract(&lun) {
                self.insert(rest.start, part(rest));
            }
            let common = here.intersect(&lun);
            removed.push((common.start, part(common)));
        }
        removed
    }

    fn insert(&mut self, lun: u64, piece: Piece) {
        self.by_lun.insert(lun, piece);
        self.by_file.entry(piece.file).or_default().insert(piece.range.start, lun);
    }

    fn take(&mut self, lun: u64) {
        let Some(piece) = self.by_lun.remove(&lun) else { return };
        if let Some(places) = self.by_file.get_mut(&piece.file) {
            places.remove(&piece.range.start);
            if places.is_empty() {
                self.by_file.remove(&piece.file);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: FileId = FileId { ino: 12, generation: 1 };
    const G: FileId = FileId { ino: 13, generation: 1 };

    fn extent(file_offset: u64, len: u64, lun: u64) -> Extent {
        Extent { file_offset, len, lun_offset: Some(LunOffset(lun)), is_shared: false, is_reserved: false }
    }

    /// What is granted at these LUN bytes: file and range.
    fn find(pieces: &Pieces, lun: ByteRange, block: u64) -> Option<Vec<(FileId, ByteRange)>> {
        let found = pieces.find(lun, block)?;
        Some(found.into_iter().map(|granted| (granted.file, granted.range)).collect())
    }

    #[test]
    fn pieces_follow_grants_and_returns() {
        let mut pieces = Pieces::default();
        pieces.granted(F, ByteRange::new(0, 300), 1, &[extent(0, 100, 5000), extent(100, 200, 9000)]);
        assert_eq!(find(&pieces, ByteRange::new(9050, 9100), 1), Some(vec![(F, ByteRange::new(150, 200))]));
        assert_eq!(find(&pieces, ByteRange::new(5090, 5110), 1), None, "behind the piece");
        pieces.removed(F, ByteRange::new(150, 200), 1);
        assert_eq!(find(&pieces, ByteRange::new(9040, 9060), 1), None);
        assert!(find(&pieces, ByteRange::new(9100, 9200), 1).is_some());
        pieces.removed(F, ByteRange::new(0, 300), 0);
        assert!(find(&pieces, ByteRange::new(9100, 9200), 1).is_some(), "granted after the recall");
    }

    #[test]
    fn a_read_may_take_the_rest_of_the_last_block() {
        let mut pieces = Pieces::default();
        pieces.granted(F, ByteRange::new(0, 5000), 1, &[extent(0, 5000, 8192)]);
        let last = ByteRange::new(12_288, 16_384);
        assert_eq!(find(&pieces, last, 4096), Some(vec![(F, ByteRange::new(4096, 5000))]));
        assert_eq!(
            find(&pieces, ByteRange::new(14_336, 16_384), 4096),
            Some(vec![(F, ByteRange::new(4096, 5000))])
        );
        assert_eq!(find(&pieces, last, 1), None, "a write may not");
        assert_eq!(find(&pieces, ByteRange::new(12_288, 20_480), 4096), None, "the next block is nobody's");
        assert_eq!(find(&pieces, ByteRange::new(4096, 12_288), 4096), None, "the block before is nobody's");
    }

    #[test]
    fn a_shared_block_is_read_through_either_file_and_written_through_none() {
        let mut granted = ExtentIndex::default();
        let shared = Extent { is_shared: true, ..extent(100, 100, 5100) };
        granted.granted(F, ByteRange::new(0, 100), 1, &[extent(0, 100, 5000)]);
        granted.granted(F, ByteRange::new(100, 200), 2, &[shared]);
        granted.granted(G, ByteRange::new(100, 200), 3, &[shared]);
        let found = |granted: &ExtentIndex, start, end, write| {
            granted.find(ByteRange::new(start, end), 1, write).count()
        };
        assert_eq!(found(&granted, 5100, 5200, false), 2);
        granted.removed(G, ByteRange::ALL, 9);
        assert_eq!(found(&granted, 5050, 5150, false), 1, "across a private and a shared extent");
        assert_eq!([found(&granted, 5050, 5100, true), found(&granted, 5050, 5150, true)], [1, 0]);
    }

    #[test]
    fn a_block_that_one_file_maps_repeatedly_is_found_until_its_last_range_is_returned() {
        let starts = [0, 1000, 2000];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut granted = ExtentIndex::default();
            // Each mapping begins 10 bytes later on the LUN than the previous one.
            let lun_of = |start: u64| ByteRange::at(5000 + start / 100, 100);
            for start in starts {
                let shared = Extent { is_shared: true, ..extent(start, 100, lun_of(start).start) };
                granted.granted(F, ByteRange::at(start, 100), 1, &[shared]);
            }
            let mut held = starts.to_vec();
            for returned in order.map(|index| starts[index]) {
                for lun in held.iter().copied().map(lun_of) {
                    assert_eq!(granted.find(lun, 1, true).count(), 0);
                    for GrantedBytes { at, range, .. } in granted.find(lun, 1, false).next().unwrap() {
                        let start = range.start / 1000 * 1000;
                        assert!(held.contains(&start), "{range} was returned");
                        assert_eq!(at.0, lun_of(start).start + (range.start - start));
                    }
                }
                granted.removed(F, ByteRange::at(returned, 100), 1);
                held.retain(|start| *start != returned);
            }
            assert!(granted.sharing.is_empty());
        }
    }

    #[test]
    fn a_block_that_moved_to_another_file_is_found_there_only() {
        let mut pieces = Pieces::default();
        pieces.granted(F, ByteRange::new(0, 100), 1, &[extent(0, 100, 5000)]);
        pieces.granted(G, ByteRange::new(0, 50), 2, &[extent(0, 50, 5025)]);
        let whole = find(&pieces, ByteRange::new(5000, 5100), 1).unwrap();
        assert_eq!(
            whole,
            [(F, ByteRange::new(0, 25)), (G, ByteRange::new(0, 50)), (F, ByteRange::new(75, 100))]
        );
        let places = pieces.find(ByteRange::new(5000, 5100), 1).unwrap();
        assert_eq!(places.iter().map(|granted| granted.at.0).collect::<Vec<_>>(), [5000, 5025, 5075]);
        pieces.removed(F, ByteRange::ALL, 9);
        assert_eq!(find(&pieces, ByteRange::new(5025, 5075), 1), Some(vec![(G, ByteRange::new(0, 50))]));
        assert_eq!(find(&pieces, ByteRange::new(5000, 5001), 1), None);
    }
}
