//! Turns a small `FALLOC_FL_ZERO_RANGE` into a write of zeros.
//!
//! QEMU zeroes each new qcow2 cluster this way before it writes into it. At the coordinator that costs a recall and a journal
//! commit, and leaves an unwritten extent, for which the write needs a second commit. The kernel runs these calls one at a time.

use csv_types::{ByteRange, FS_BLOCK_BYTES};

/// Four qcow2 clusters of the default size. Writing more takes longer than the commits.
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];

/// The data to write at `offset` instead of a fallocate(2) call, if that has the same effect and is faster.
pub(super) fn zeros_for(mode: i32, offset: u64, len: u64) -> Option<&'static [u8]> {
    let zeros = ZEROS.get(..usize::try_from(len).ok()?)?;
    let is_aligned = ByteRange::at(offset, len).is_aligned(FS_BLOCK_BYTES);
    (mode == libc::FALLOC_FL_ZERO_RANGE && is_aligned).then_some(zeros)
}

#[cfg(test)]
mod tests {
    use super::*;
    use libc::{FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE};

    #[test]
    fn only_a_small_aligned_zero_range_that_may_extend_the_file_is_a_write() {
        assert_eq!(zeros_for(FALLOC_FL_ZERO_RANGE, 1 << 20, 64 << 10), Some(&[0; 64 << 10][..]));
        for (mode, offset, len) in [
            (FALLOC_FL_ZERO_RANGE, 0, 1 << 20),
            (FALLOC_FL_ZERO_RANGE, 512, 4096),
            (FALLOC_FL_ZERO_RANGE | FALLOC_FL_KEEP_SIZE, 0, 4096),
            (FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, 4096),
            (0, 0, 4096),
        ] {
            assert_eq!(zeros_for(mode, offset, len), None, "{mode} {offset} {len}");
        }
    }
}
