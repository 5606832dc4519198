//! Detects a path on which I/O neither completes nor fails.

use parking_lot::Mutex;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const STALLED_AFTER: Duration = Duration::from_secs(15);

/// The latest probe, and when it began. At most one is outstanding.
#[derive(Debug, Default)]
pub(crate) struct StallProbe(Mutex<Option<(JoinHandle<()>, Instant)>>);

impl StallProbe {
    pub(crate) fn start_if_due(&self, now: Instant, read: impl FnOnce() + Send + 'static) {
        let mut last = self.0.lock();
        if last.as_ref().is_none_or(|(probe, began)| probe.is_finished() && now >= *began + PROBE_INTERVAL) {
            *last = std::thread::Builder::new()
                .name("stall-probe".into())
                .spawn(read)
                .ok()
                .map(|probe| (probe, now));
        }
    }

    pub(crate) fn is_stalled(&self, now: Instant) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|(probe, began)| !probe.is_finished() && now >= *began + STALLED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_stalled_until_the_first_probe_returns() {
        let (probe, start) = (StallProbe::default(), Instant::now());
        let (path, read) = std::sync::mpsc::channel::<()>();
        probe.start_if_due(start, move || _ = read.recv());
        probe.start_if_due(start + PROBE_INTERVAL, || {});
        assert!(!probe.is_stalled(start + PROBE_INTERVAL));
        assert!(probe.is_stalled(start + STALLED_AFTER));
        drop(path);
        while probe.is_stalled(start + STALLED_AFTER) {
            std::thread::yield_now();
        }
    }
}
