//! Lets a bulk copy allocate or discard many ranges of a file on a volume with one journal commit. One by one, each range costs a
//! commit of its own.

use crate::sys::raw;
use csv_types::{ByteRange, FS_BLOCK_BYTES};
use rustix::ioctl::{Opcode, opcode};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

/// The most that one request takes. The size of an ioctl's argument limits the number.
pub const RANGES_MAX: usize = 1022;
/// This bounds the time for which the file is locked.
pub const BYTES_MAX: u64 = 64 << 20;

/// The change and the number of ranges, and then the start and end of each.
pub(crate) type Argument = [[u64; 2]; 1 + RANGES_MAX];

/// The ioctl, for a file that is open for writing.
pub const OPCODE: Opcode = opcode::write::<Argument>(0xc5, 3);

/// What happens to the ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Their holes become written zeros, so that no later write to them waits for a commit.
    Fill,
    /// The caller is about to write them. They are filled where that makes it faster.
    Announce,
    /// They become holes. Only for root.
    Discard,
}

const CHANGES: [Change; 3] = [Change::Fill, Change::Announce, Change::Discard];

/// Changes ascending, disjoint ranges of whole blocks inside a file.
///
/// # Errors
/// ENOTTY if the file is on no volume. Some ranges may have been changed.
pub fn change(file: &File, change: Change, ranges: impl IntoIterator<Item = ByteRange>) -> io::Result<()> {
    let parts = |range: ByteRange| {
        let starts = std::iter::successors(Some(range.start), |start| start.checked_add(BYTES_MAX));
        starts
            .take_while(move |start| *start < range.end)
            .map(move |start| ByteRange::at(start, BYTES_MAX).intersect(&range))
    };
    let mut ranges = ranges.into_iter().flat_map(parts).peekable();
    while ranges.peek().is_some() {
        let (mut argument, mut count, mut bytes): (Argument, _, _) = ([[0; 2]; 1 + RANGES_MAX], 0, 0);
        while let Some(range) = ranges.next_if(|range| count < RANGES_MAX && bytes + range.len() <= BYTES_MAX)
        {
            (count, bytes) = (count + 1, bytes + range.len());
            argument[count] = [range.start, range.end];
        }
        argument[0] = [change as u64, count as u64];
        raw::ranges_request(file.as_fd(), &mut argument)?;
    }
    Ok(())
}

/// Reads the argument of [`OPCODE`]. Returns `None` unless it is [valid](are_valid).
#[must_use]
pub fn parse(argument: &[u8]) -> Option<(Change, Vec<ByteRange>)> {
    let mut words = argument.as_chunks().0.iter().copied().map(u64::from_ne_bytes);
    let change = *CHANGES.get(usize::try_from(words.next()?).ok()?)?;
    let ranges = (0..words.next()?).map(|_| Some(ByteRange { start: words.next()?, end: words.next()? }));
    ranges.collect::<Option<Vec<_>>>().filter(|ranges| are_valid(ranges)).map(|ranges| (change, ranges))
}

/// Whether these are ascending, disjoint ranges of whole blocks, within the limits of one request.
#[must_use]
pub fn are_valid(ranges: &[ByteRange]) -> bool {
    (1..=RANGES_MAX).contains(&ranges.len())
        && ranges.iter().all(|range| range.start < range.end && range.is_aligned(FS_BLOCK_BYTES))
        && ranges.is_sorted_by(|one, next| one.end <= next.start)
        && ranges.iter().map(ByteRange::len).sum::<u64>() <= BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &[u64]) -> Option<(Change, Vec<ByteRange>)> {
        parse(&words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>())
    }

    #[test]
    fn only_ascending_whole_blocks_within_the_limits_are_accepted() {
        let two = vec![ByteRange::new(0, 4096), ByteRange::new(4096, 12_288)];
        assert_eq!(
            parsed(&[Change::Discard as u64, 2, 0, 4096, 4096, 12_288, 7]),
            Some((Change::Discard, two))
        );
        for bad in [
            &[3, 1, 0, 4096][..],
            &[0, 0],
            &[0, u64::MAX, 0, 4096],
            &[0, 1, 0, 4095],
            &[0, 1, 8192, 4096],
            &[0, 2, 4096, 12_288, 8192, 16_384],
            &[0, 1, 0, BYTES_MAX + 4096],
        ] {
            assert_eq!(parsed(bad), None, "{bad:?}");
        }
        let blocks = |count| (0..count as u64).map(|n| ByteRange::at(n * 8192, 4096)).collect::<Vec<_>>();
        assert!(are_valid(&blocks(RANGES_MAX)) && !are_valid(&blocks(RANGES_MAX + 1)));
    }
}
