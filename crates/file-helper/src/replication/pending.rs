//! The frames of one file that a receiver has read and not applied yet.

use crate::bulk::{self, BATCH_BYTES, Batch};
use csv_lun::ranges::{self, Change, RANGES_MAX};
use csv_lun::{BufPool, PooledBuf};
use csv_types::ByteRange;
use rustix::fs::FallocateFlags;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// One call frees at most this much, so that its time does not depend on the size of the file.
const PUNCH_BYTES: u64 = 64 << 20;

/// A stream never has a hole where it has already sent data, so all holes can be punched first.
#[derive(Debug, Default)]
pub(super) struct Pending {
    holes: Vec<ByteRange>,
    batch: Batch,
    data: Vec<PooledBuf>,
    /// A buffer can be many times as large as its data.
    memory_bytes: u64,
    buffers: Arc<BufPool>,
}

impl Pending {
    pub(super) fn add_hole(&mut self, range: ByteRange) {
        self.holes.push(range);
    }

    pub(super) fn add_data(&mut self, offset: u64, data: &[u8]) {
        let mut buffer = self.buffers.get(data.len());
        buffer.copy_from_slice(data);
        self.batch.add(ByteRange::at(offset, data.len() as u64));
        self.memory_bytes += buffer.capacity() as u64;
        self.data.push(buffer);
    }

    pub(super) fn is_full(&self) -> bool {
        self.holes.len() >= RANGES_MAX || self.batch.is_full(BATCH_BYTES) || self.memory_bytes >= BATCH_BYTES
    }

    /// Afterwards nothing is pending, even after an error.
    pub(super) fn apply(&mut self, file: &File) -> io::Result<()> {
        let (holes, batch, data) = (
            std::mem::take(&mut self.holes),
            std::mem::take(&mut self.batch),
            std::mem::take(&mut self.data),
        );
        self.memory_bytes = 0;
        let size = file.metadata()?.len();
        let is_plain = |hole: &&ByteRange| {
            bulk::whole_blocks_in(**hole) == **hole && hole.len() <= PUNCH_BYTES && hole.end <= size
        };
        let are_discarded =
            ranges::change(file, Change::Discard, holes.iter().filter(is_plain).copied()).is_ok();
        holes
            .iter()
            .filter(|hole| !(are_discarded && is_plain(hole)))
            .try_for_each(|hole| punch(file, hole.start, hole.end))?;
        batch.write(file, |index| file.write_all_at(&data[index], batch.pieces()[index].start))
    }
}

fn punch(file: &File, mut at: u64, end: u64) -> io::Result<()> {
    while at < end {
        let len = PUNCH_BYTES.min(end - at);
        rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, len)?;
        at += len;
        if at < end {
            at = crate::files::next_data(file, at)?.unwrap_or(end);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_hole_is_punched_in_steps_and_only_in_its_range() {
        let (file, end) = (tempfile::tempfile().unwrap(), 1000 * PUNCH_BYTES);
        let offsets = [0, 1, PUNCH_BYTES + 1, 7 * PUNCH_BYTES, end - 1, end];
        offsets.iter().for_each(|at| file.write_all_at(&[7], *at).unwrap());
        punch(&file, 1, end).unwrap();
        let read = |at| {
            let mut byte = [9];
            file.read_exact_at(&mut byte, at).unwrap();
            byte[0]
        };
        assert_eq!(offsets.map(read), [7, 0, 0, 0, 0, 7]);
    }
}
