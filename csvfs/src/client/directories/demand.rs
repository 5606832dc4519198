//! When a delegation is worth requesting. Opening a log costs several commits, and a grant reads its whole directory.

use csv_types::FileId;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// A log is opened after this many changes within [`BURST_TIME`].
const BURST_CHANGES: usize = 8;
const BURST_TIME: Duration = Duration::from_secs(1);
/// Granting this much of a directory costs about as much as one synchronous change.
const BYTES_PER_CHANGE: u64 = 4096;
/// The pause after a refusal doubles between these.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(10);
const DIRECTORIES_MAX: usize = 4096;

#[derive(Debug, Default)]
struct Wanted {
    changes: u64,
    pause: Duration,
    not_before: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Demand {
    recent: VecDeque<Instant>,
    directories: HashMap<FileId, Wanted>,
    not_before: Option<Instant>,
}

impl Demand {
    fn of(&mut self, dir: FileId) -> &mut Wanted {
        if self.directories.len() >= DIRECTORIES_MAX {
            self.directories.clear();
        }
        self.directories.entry(dir).or_default()
    }

    /// Counts a change in a directory of this size that is not delegated. Returns true if that should be requested now.
    pub(super) fn count(&mut self, dir: FileId, bytes: u64, has_log: bool, now: Instant) -> bool {
        self.recent.push_back(now);
        let oldest = (self.recent.len() >= BURST_CHANGES).then(|| self.recent.pop_front()).flatten();
        let is_wanted = (has_log || oldest.is_some_and(|oldest| now < oldest + BURST_TIME))
            && self.not_before <= Some(now);
        let wanted = self.of(dir);
        wanted.changes += 1;
        is_wanted && wanted.changes * BYTES_PER_CHANGE >= bytes && wanted.not_before <= Some(now)
    }

    /// The directory was refused, or could not be kept.
    pub(super) fn refused(&mut self, dir: FileId, now: Instant) {
        let wanted = self.of(dir);
        wanted.pause = (2 * wanted.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        (wanted.changes, wanted.not_before) = (0, Some(now + wanted.pause));
    }

    /// No directory can be delegated at present.
    pub(super) fn pause(&mut self, now: Instant) {
        self.not_before = Some(now + PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: FileId = FileId { ino: 12, generation: 1 };

    #[test]
    fn a_request_needs_a_burst_that_pays_for_the_listing() {
        let start = Instant::now();
        let first = |bytes, has_log, step: Duration| {
            let mut demand = Demand::default();
            (1..100).find(|count| demand.count(DIR, bytes, has_log, start + step * *count))
        };
        assert_eq!(first(100, false, Duration::ZERO), Some(8));
        assert_eq!(first(100, false, Duration::from_millis(200)), None);
        assert_eq!(first(100, true, Duration::from_millis(200)), Some(1));
        assert_eq!(first(50 * BYTES_PER_CHANGE, true, Duration::ZERO), Some(50));
    }

    #[test]
    fn a_refused_directory_is_requested_less_and_less_often() {
        let (start, mut demand, mut requests) = (Instant::now(), Demand::default(), 0);
        for now in (0..60_000).map(|ms| start + Duration::from_millis(ms)) {
            if demand.count(DIR, 0, true, now) {
                demand.refused(DIR, now);
                requests += 1;
            }
        }
        assert_eq!(requests, 14);
        (0..10_000).for_each(|ino| _ = demand.count(FileId { ino, ..DIR }, 0, true, start));
        assert!(demand.directories.len() <= DIRECTORIES_MAX);
    }
}
