//! One step in making a file share the blocks of another, where both have the same contents.

use crate::{ByteRange, FS_BLOCK_BYTES};
use serde::{Deserialize, Serialize};

/// The data of one step. I/O to its ranges waits while that is compared.
const BYTES_MAX: u64 = 8 << 20;
/// From the first to the last byte of a step, in each file.
const SPAN_BYTES_MAX: u64 = 64 << 20;
const PAIRS_MAX: usize = 256;

/// A range of each file, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// The offset in the file whose blocks stay.
    pub source: u64,
    /// The offset in the file that gets them.
    pub target: u64,
    /// The length of both.
    pub len: u64,
}

impl Pair {
    /// The part at these distances from its start.
    #[must_use]
    pub fn part(self, within: ByteRange) -> Pair {
        Pair { source: self.source + within.start, target: self.target + within.start, len: within.len() }
    }
}

/// What to compare. A step without pairs only shows whether the volume can do this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The file whose blocks stay, relative to the root of the volume.
    pub source: String,
    /// The file that gets them.
    pub target: String,
    /// In whole blocks.
    pub pairs: Vec<Pair>,
}

impl Step {
    /// The ranges of the source and of the target that contain all pairs.
    #[must_use]
    pub fn hulls(&self) -> Option<(ByteRange, ByteRange)> {
        let hull = |start: fn(&Pair) -> u64| {
            let end = self.pairs.iter().map(|pair| start(pair).saturating_add(pair.len)).max()?;
            Some(ByteRange::new(self.pairs.iter().map(start).min()?, end))
        };
        hull(|pair| pair.source).zip(hull(|pair| pair.target))
    }

    /// True if it is aligned, and within the limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let mut numbers = self.pairs.iter().flat_map(|pair| [pair.source, pair.target, pair.len]);
        numbers.all(|number| number.is_multiple_of(FS_BLOCK_BYTES) && number < 1 << 62)
            && self.pairs.len() <= PAIRS_MAX
            && self.pairs.iter().map(|pair| pair.len).fold(0, u64::saturating_add) <= BYTES_MAX
            && self.hulls().is_none_or(|(from, to)| from.len().max(to.len()) <= SPAN_BYTES_MAX)
    }

    /// Valid steps for the whole blocks of `pairs`.
    pub fn split(source: &str, target: &str, pairs: Vec<Pair>) -> impl Iterator<Item = Step> {
        let pieces = |pair: Pair| {
            let whole = ByteRange::new(0, pair.len - pair.len % FS_BLOCK_BYTES);
            let piece =
                move |number| pair.part(ByteRange::at(number * BYTES_MAX, BYTES_MAX).intersect(&whole));
            (0..whole.len().div_ceil(BYTES_MAX)).map(piece)
        };
        let mut pieces = pairs.into_iter().flat_map(pieces).peekable();
        let steps = std::iter::from_fn(move || {
            let mut step =
                Step { source: source.to_owned(), target: target.to_owned(), pairs: vec![pieces.next()?] };
            while let Some(next) = pieces.peek() {
                step.pairs.push(*next);
                if !step.is_valid() {
                    step.pairs.pop();
                    break;
                }
                pieces.next();
            }
            Some(step)
        });
        steps.filter(Step::is_valid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_bounded_by_their_data_their_span_and_their_pairs() {
        let sizes = |pairs: Vec<Pair>| {
            Vec::from_iter(
                Step::split("a", "b", pairs).map(|step| step.pairs.iter().map(|pair| pair.len).sum::<u64>()),
            )
        };
        let block = |source, target| Pair { source, target, len: 4096 };
        assert_eq!(sizes(vec![Pair { source: 0, target: 4096, len: (9 << 20) + 5 }]), [8 << 20, 1 << 20]);
        assert_eq!(sizes(vec![block(0, 0), block(1 << 30, 4096), block(512, 8192)]), [4096, 4096]);
        assert_eq!(sizes((0..257).map(|at| block(at << 12, at << 12)).collect()), [1 << 20, 4096]);
    }
}
