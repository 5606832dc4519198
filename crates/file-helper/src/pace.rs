//! Limits the rate of a long read.

use std::time::{Duration, Instant};

/// After a stall, at most this much time is made up for.
const CREDIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Pace {
    mibps: Option<u32>,
    /// When the bytes so far are paid for.
    due: Instant,
}

impl Pace {
    /// Without a rate, or with 0, it never waits.
    #[must_use]
    pub fn new(mibps: Option<u32>) -> Pace {
        Pace { mibps: mibps.filter(|mibps| *mibps > 0), due: Instant::now() }
    }

    /// Waits until `bytes` more are within the rate.
    pub fn spend(&mut self, bytes: u64) {
        std::thread::sleep(self.delay(bytes, Instant::now()));
    }

    fn delay(&mut self, bytes: u64, now: Instant) -> Duration {
        let Some(mibps) = self.mibps else { return Duration::ZERO };
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / (u64::from(mibps) << 20));
        self.due = self.due.max(now.checked_sub(CREDIT_MAX).unwrap_or(now)) + cost;
        self.due.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_does_not_lift_the_limit() {
        let mut pace = Pace::new(Some(2));
        let start = pace.due;
        assert_eq!(pace.delay(4 << 20, start), Duration::from_secs(2));
        assert_eq!(pace.delay(8 << 20, start + Duration::from_secs(100)), Duration::from_secs(3));
        assert_eq!(Pace::new(Some(0)).delay(u64::MAX, start), Duration::ZERO);
    }
}
