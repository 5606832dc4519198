//! Serves `copy_file_range` by sharing blocks, where the range allows it.

use super::Snapshots;
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;

/// A smaller range is copied: that is as quick, and later writes to both files stay cheap.
const BYTES_MIN: u64 = 64 << 10;
/// One call clones this many windows at most, so that it holds its guards only briefly.
const WINDOWS_MAX: usize = 8;

/// A range of whole blocks that one call clones. The caller of `copy_file_range` repeats the call for the rest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RangeClone {
    source: FileId,
    from: ByteRange,
    target: FileId,
    at: u64,
}

impl RangeClone {
    /// Prepares both files for sharing. `None` if the range must be copied. `from` is inside the source.
    pub(crate) async fn prepare(
        service: &Snapshots,
        (source, from): (FileId, ByteRange),
        (target, at): (FileId, u64),
    ) -> Result<Option<RangeClone>, Errno> {
        let reflinks = service.fs.reflinks();
        let blocks = ByteRange::new(from.start, service.fs.block_floor(from.end).max(from.start));
        let is_aligned = [from.start, at].iter().all(|offset| offset.is_multiple_of(service.fs.align()));
        if !reflinks.is_enabled() || source == target || !is_aligned || blocks.len() < BYTES_MIN {
            return Ok(None);
        }
        for file in [source, target] {
            let _lock = service.state.locks.exclusive(file).await;
            reflinks.prepare(file, |_| ())?;
        }
        let mut end = blocks.start;
        for _ in 0..WINDOWS_MAX {
            end = reflinks.window(source, ByteRange::new(end, blocks.end))?.end;
        }
        Ok(Some(RangeClone { source, from: ByteRange::new(blocks.start, end), target, at }))
    }

    pub(crate) fn len(self) -> u64 {
        self.from.len()
    }

    /// Clones the range, or returns `None` if the source has been truncated to less. The caller guards and locks both files.
    pub(crate) fn run(self, service: &Snapshots) -> Result<Option<u64>, Errno> {
        if service.fs.attr(self.source)?.size < self.from.end {
            return Ok(None);
        }
        service.fs.reflinks().clone_range(self.source, self.from, self.target, self.at)?;
        Ok(Some(self.len()))
    }
}
