//! A csvfs that does not respond cannot be told to stop its I/O. It is killed after a while, and sooner if this node must do none.

use std::time::{Duration, Instant};

pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(1);
/// While I/O must stop. The other nodes wait longer before they take over from a node that cannot be fenced.
pub(crate) const SILENT_LIMIT: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });

/// At any other time. Applications stall for that long.
pub(crate) const HUNG_LIMIT: Duration = Duration::from_secs(30);

/// Why this node must do no I/O on a volume, if so.
pub(crate) type MustStop = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Since when one process does not respond although its I/O must stop.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    since: Option<Instant>,
    over: bool,
}

impl Silence {
    /// True once, when it was silent for longer than `limit`. `answers` is asked only where it matters.
    pub(crate) fn check(
        &mut self,
        now: Instant,
        limit: Duration,
        must_stop: bool,
        answers: impl FnOnce() -> bool,
    ) -> bool {
        if !must_stop || answers() {
            self.since = None;
            return false;
        }
        let since = *self.since.get_or_insert(now);
        now.duration_since(since) >= limit && !std::mem::replace(&mut self.over, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[test]
    fn only_silence_without_a_break_while_it_must_stop_counts() {
        let (start, mut silence) = (Instant::now(), Silence::default());
        let at = |s: u64| start + Duration::from_secs(s);
        assert!(!silence.check(at(0), LIMIT, true, || false));
        assert!(!silence.check(at(9), LIMIT, true, || true), "it answers");
        assert!(!silence.check(at(11), LIMIT, true, || false));
        assert!(!silence.check(at(20), LIMIT, false, || panic!("nobody need be asked")));
        assert!(!silence.check(at(22), LIMIT, true, || false));
        assert!(!silence.check(at(31), LIMIT, true, || false));
        assert!(silence.check(at(32), LIMIT, true, || false));
        assert!(!silence.check(at(50), LIMIT, true, || false), "it is killed once");
    }
}
