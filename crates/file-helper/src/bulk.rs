//! Writes many pieces of a new file quickly. On a volume, the first write to each extent would wait for a journal commit, and each
//! small write for the LUN. So a batch is allocated with one request, and then written concurrently.

use csv_lun::ranges::{self, Change, RANGES_MAX};
use csv_types::{ByteRange, FS_BLOCK_BYTES};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The largest piece: one request of the kernel.
pub(crate) const PIECE_BYTES: u64 = 1 << 20;
pub(crate) const BATCH_BYTES: u64 = 32 * PIECE_BYTES;
const THREADS_MAX: usize = 8;

/// Ascending, disjoint pieces of one file.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pieces: Vec<ByteRange>,
    bytes: u64,
}

impl Batch {
    pub(crate) fn add(&mut self, piece: ByteRange) {
        self.pieces.push(piece);
        self.bytes += piece.len();
    }

    pub(crate) fn pieces(&self) -> &[ByteRange] {
        &self.pieces
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_full(&self, bytes_max: u64) -> bool {
        self.pieces.len() >= RANGES_MAX || self.bytes >= bytes_max
    }

    /// Calls `write` with the index of each piece, and stops after an error. `target` already has its final size.
    pub(crate) fn write(
        &self,
        target: &File,
        write: impl Fn(usize) -> io::Result<()> + Sync,
    ) -> io::Result<()> {
        announce(target, self.pieces.iter().copied());
        let (next, count) = (AtomicUsize::new(0), self.pieces.len());
        let work = || {
            let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            indices
                .take_while(|index| *index < count)
                .try_for_each(&write)
                .inspect_err(|_| next.store(count, Ordering::Relaxed))
        };
        std::thread::scope(|scope| {
            let others: Vec<_> = (1..THREADS_MAX.min(count)).map(|_| scope.spawn(work)).collect();
            let join = |other: std::thread::ScopedJoinHandle<'_, _>| {
                other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            let own = work();
            others.into_iter().map(join).fold(own, Result::and)
        })
    }
}

/// Only a hint: if it fails, the writes allocate their own space, and report their own errors.
pub(crate) fn announce(target: &File, pieces: impl Iterator<Item = ByteRange>) {
    let _only_slower = ranges::change(target, Change::Announce, pieces.map(whole_blocks_in));
}

pub(crate) fn whole_blocks_in(range: ByteRange) -> ByteRange {
    ByteRange::new(range.start.next_multiple_of(FS_BLOCK_BYTES), range.end - range.end % FS_BLOCK_BYTES)
}

/// Allocates an empty file in few extents, and makes all of it written zeros. `show` gets the progress in percent.
pub(crate) fn allocate(file: &File, bytes: u64, show: impl Fn(u8) -> io::Result<()>) -> io::Result<()> {
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    for start in (0..bytes.div_ceil(ranges::BYTES_MAX)).map(|step| step * ranges::BYTES_MAX) {
        show(u8::try_from(u128::from(start) * 100 / u128::from(bytes)).unwrap_or(100))?;
        let range = ByteRange::new(start, bytes.min(start + ranges::BYTES_MAX));
        match ranges::change(file, Change::Fill, [range]) {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOTTY | Errno::OPNOTSUPP)) => {
                write_zeros(file, range)?;
            }
            other => other?,
        }
    }
    Ok(())
}

fn write_zeros(file: &File, range: ByteRange) -> io::Result<()> {
    let zeros = csv_lun::AlignedBuf::new(length(ByteRange::at(0, PIECE_BYTES)));
    pieces(range).try_for_each(|piece| file.write_all_at(&zeros[..length(piece)], piece.start))
}

pub(crate) fn pieces(range: ByteRange) -> impl Iterator<Item = ByteRange> {
    (0..range.len().div_ceil(PIECE_BYTES))
        .map(move |number| ByteRange::at(range.start + number * PIECE_BYTES, PIECE_BYTES).intersect(&range))
}

/// The length of a piece.
pub(crate) fn length(piece: ByteRange) -> usize {
    usize::try_from(piece.len()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn each_piece_is_written_once_and_an_error_is_returned() {
        let (file, mut batch, written) =
            (tempfile::tempfile().unwrap(), Batch::default(), Mutex::new(Vec::new()));
        pieces(ByteRange::new(5, 100 * PIECE_BYTES)).for_each(|piece| batch.add(piece));
        assert_eq!((batch.bytes(), batch.pieces()[99].end), (100 * PIECE_BYTES - 5, 100 * PIECE_BYTES));
        batch
            .write(&file, |index| written.lock().map(|mut all| all.push(index)).map_err(|_| Errno::IO.into()))
            .unwrap();
        let mut written = written.into_inner().unwrap();
        written.sort_unstable();
        assert!(written.into_iter().eq(0..100));
        let error = batch.write(&file, |index| if index == 57 { Err(Errno::NOSPC.into()) } else { Ok(()) });
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
