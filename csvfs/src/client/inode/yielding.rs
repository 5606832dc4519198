//! How much a node gives back of a file when a part of it is recalled.
//!
//! A recall names the bytes that another node needs now. When a guest has moved, its new node needs all of the image, 4 KiB after 4 KiB.
//! So a node that does not miss what it gave back gives ever more. Two nodes that both work in a file keep to what is asked.

use csv_types::{ByteRange, FS_BLOCK_BYTES};

/// So many recalls in a row are taken literally: a grant that has just come has to last until its I/O begins.
const EXACT_RECALLS: u32 = 4;
/// What is given back grows by this factor with each further recall.
const GROWTH: u64 = 4;
/// No file is longer than this.
const ALL_BYTES: u64 = 1 << 62;

/// What has happened to one file lately.
#[derive(Debug, Default)]
pub(crate) struct Yielding {
    /// Requests for layouts that are under way.
    asking: u32,
    recalls_since_asked: u32,
}

impl Yielding {
    pub(crate) fn asks(&mut self) {
        self.asking += 1;
        self.recalls_since_asked = 0;
    }

    pub(crate) fn answered(&mut self) {
        self.asking -= 1;
    }

    /// Counts a recall, and says what goes back for it.
    pub(crate) fn recalled(&mut self, range: ByteRange) -> ByteRange {
        if self.asking == 0 {
            self.recalls_since_asked = self.recalls_since_asked.saturating_add(1);
        }
        let steps = self.recalls_since_asked.saturating_sub(EXACT_RECALLS);
        // Who wants the end of the file says nothing about the rest.
        if steps == 0 || range.end > ALL_BYTES {
            return range;
        }
        range.align_out(FS_BLOCK_BYTES.saturating_mul(GROWTH.saturating_pow(steps)).min(ALL_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gives_ever_more_until_it_misses_something() {
        let (mut yielding, block) = (Yielding::default(), ByteRange::at(5 << 30, 4096));
        let given: Vec<ByteRange> = (0..100).map(|_| yielding.recalled(block)).collect();
        assert_eq!(given[..4], [block; 4]);
        assert!(given.iter().all(|range| range.contains(&block)));
        assert!(given[19].contains(&ByteRange::new(0, 16 << 40)));
        yielding.asks();
        assert!((0..100).all(|_| yielding.recalled(block) == block));
        yielding.answered();
        assert_eq!(yielding.recalled(block), block);
    }
}
