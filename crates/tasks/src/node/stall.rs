//! Notices that a transfer has stopped advancing. A percentage cannot show that, because one percent of a large image takes minutes.

use csv_sys::proc::Process;
use rustix::process::Pid;
use std::time::{Duration, Instant};

const STALLED_AFTER: Duration = Duration::from_secs(60);
const SAMPLE_EVERY: Duration = Duration::from_secs(5);
/// Less than this may be only the keep-alive messages of SSH.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug)]
pub(crate) struct StallWatch {
    bytes: u64,
    advanced_at: Instant,
    sampled_at: Instant,
    sampled_bytes: u64,
    pub(crate) is_stalled: bool,
    /// Reads and writes together, between the last two samples.
    pub(crate) bytes_per_s: Option<u64>,
}

impl StallWatch {
    pub(crate) fn new(now: Instant) -> StallWatch {
        StallWatch {
            bytes: 0,
            advanced_at: now,
            sampled_at: now,
            sampled_bytes: 0,
            is_stalled: false,
            bytes_per_s: None,
        }
    }

    /// Returns the new state if it has changed. `transferred` is a counter of bytes, which is read only every few seconds.
    pub(crate) fn observe(&mut self, now: Instant, transferred: impl FnOnce() -> u64) -> Option<bool> {
        if now.duration_since(self.sampled_at) < SAMPLE_EVERY {
            return None;
        }
        let bytes = transferred();
        // The counter falls when a process of the group exits.
        let growth = bytes.checked_sub(std::mem::replace(&mut self.sampled_bytes, bytes));
        self.bytes_per_s = growth.map(|bytes| bytes / now.duration_since(self.sampled_at).as_secs());
        self.sampled_at = now;
        if bytes.abs_diff(self.bytes) >= PROGRESS_BYTES_MIN {
            (self.bytes, self.advanced_at) = (bytes, now);
        }
        let is_stalled = now.duration_since(self.advanced_at) >= STALLED_AFTER;
        (std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled).then_some(is_stalled)
    }
}

/// What the processes of a group have read and written.
pub(crate) fn transferred_by(group: Pid) -> u64 {
    let is_member =
        |process: &Process| process.stat().is_some_and(|stat| stat.pgrp == group.as_raw_nonzero().get());
    Process::all().filter(is_member).map(Process::transferred).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_minute_without_data_is_a_stall() {
        let start = Instant::now();
        let mut watch = StallWatch::new(start);
        let mut at = |second: u64, bytes: u64| watch.observe(start + Duration::from_secs(second), || bytes);
        assert!((1..100).all(|step| at(step * 10, step << 20).is_none()));
        let (last, keep_alive) = (99 << 20, 100);
        assert_eq!(
            [at(1040, last + keep_alive), at(1050, last + 2 * keep_alive), at(1060, last)],
            [None, Some(true), None]
        );
        assert_eq!(at(1070, 2 * last), Some(false));
    }
}
