//! Readahead for small sequential reads that bypass the page cache, such as those of a read-write handle (decision 082).
//!
//! A window is valid while the attribute lease under which it was read lasts.

use bytes::Bytes;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Larger reads gain little.
pub(crate) const READ_BYTES_MAX: u32 = 32 << 10;
const WINDOW_BYTES_MAX: u64 = 256 << 10;
/// The file that was read longest ago makes room.
const STREAMS_MAX: usize = 16;
/// So many consecutive reads start a readahead.
const RUN_MIN: u64 = 3;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    Hit(Bytes),
    /// Read `len` bytes instead, and give them to [`ReadAhead::fetched`].
    Fetch {
        lease: u64,
        len: usize,
    },
    Pass,
}

#[derive(Debug)]
pub(crate) struct Window {
    pub(crate) lease: u64,
    pub(crate) offset: u64,
    pub(crate) data: Bytes,
}

impl Window {
    fn get(&self, range: ByteRange) -> Option<Bytes> {
        let start = usize::try_from(range.start.checked_sub(self.offset)?).ok()?;
        let end = usize::try_from(range.end - self.offset).ok()?;
        (end <= self.data.len()).then(|| self.data.slice(start..end))
    }
}

#[derive(Debug)]
struct Stream {
    file: FileId,
    next: u64,
    run: u64,
    window: Option<Window>,
}

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    streams: Mutex<VecDeque<Stream>>,
}

impl ReadAhead {
    /// `lease` names the lease under which the file is unchanged now, if there is one.
    pub(crate) fn plan(&self, file: FileId, range: ByteRange, lease: impl FnOnce() -> Option<u64>) -> Plan {
        let mut streams = self.streams.lock();
        let known = streams.iter().position(|stream| stream.file == file).and_then(|at| streams.remove(at));
        let mut stream = known.unwrap_or(Stream { file, next: 0, run: 0, window: None });
        let hit = stream.window.as_ref().and_then(|window| Some((window.lease, window.get(range)?)));
        stream.run = if hit.is_some() || range.start == stream.next { stream.run + 1 } else { 1 };
        stream.next = range.end;
        let run = stream.run;
        streams.truncate(STREAMS_MAX - 1);
        streams.push_front(stream);
        drop(streams);
        let Some(lease) = (hit.is_some() || run >= RUN_MIN).then(lease).flatten() else { return Plan::Pass };
        match hit {
            Some((read_under, data)) if read_under == lease => Plan::Hit(data),
            _ => {
                let len = range.len().saturating_mul(run * 4).min(WINDOW_BYTES_MAX).max(range.len());
                usize::try_from(len).map_or(Plan::Pass, |len| Plan::Fetch { lease, len })
            }
        }
    }

    /// `None` after a failed read, which ends the run.
    pub(crate) fn fetched(&self, file: FileId, window: Option<Window>) {
        if let Some(stream) = self.streams.lock().iter_mut().find(|stream| stream.file == file) {
            stream.run *= u64::from(window.is_some());
            stream.window = window;
        }
    }

    pub(crate) fn release_memory(&self) {
        self.streams.lock().iter_mut().for_each(|stream| stream.window = None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId { ino: 7, generation: 1 };

    #[test]
    fn a_window_serves_only_its_own_range_and_lease() {
        let ahead = ReadAhead::default();
        let plan = |offset, lease| ahead.plan(FILE, ByteRange::at(offset, 2), || lease);
        assert_eq!([plan(10, Some(1)), plan(12, Some(1))], [Plan::Pass, Plan::Pass]);
        assert_eq!(plan(14, Some(1)), Plan::Fetch { lease: 1, len: 24 });
        ahead.fetched(FILE, Some(Window { lease: 1, offset: 14, data: "abcde".into() }));
        assert_eq!([plan(16, Some(1)), plan(14, None)], [Plan::Hit("cd".into()), Plan::Pass]);
        assert!(matches!(plan(16, Some(2)), Plan::Fetch { lease: 2, .. }));
        assert!(matches!(plan(18, Some(1)), Plan::Fetch { .. }), "the file may have ended in the window");
        assert_eq!(plan(13, Some(1)), Plan::Pass);
    }

    #[test]
    fn streams_and_windows_are_bounded() {
        let ahead = ReadAhead::default();
        let last = (0..100).map(|page| ahead.plan(FILE, ByteRange::at(page << 12, 4096), || Some(1)));
        assert_eq!(Vec::from_iter(last).pop(), Some(Plan::Fetch { lease: 1, len: 256 << 10 }));
        (0..100)
            .for_each(|ino| drop(ahead.plan(FileId { ino, generation: 2 }, ByteRange::at(0, 1), || None)));
        assert_eq!(ahead.streams.lock().len(), STREAMS_MAX);
    }
}
