//! The clocks of this host. Parts that decide by time read them through [`Clock`], which tests replace.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub(crate) fn unix_ms() -> u64 {
    let age = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_millis());
    u64::try_from(age).unwrap_or(u64::MAX)
}

/// Milliseconds since the boot, including suspension (`CLOCK_BOOTTIME`), because the other nodes do not wait for a suspended one.
pub(crate) fn boot_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let (secs, nanos) = (u64::try_from(now.tv_sec).unwrap_or(0), u64::try_from(now.tv_nsec).unwrap_or(0));
    secs * 1000 + nanos / 1_000_000
}

pub(crate) trait Clock: std::fmt::Debug + Send + Sync {
    fn now(&self) -> Instant;
    fn boot_ms(&self) -> u64;
    fn unix_ms(&self) -> u64;
    fn sleep(&self, time: Duration);

    fn since(&self, earlier: Instant) -> Duration {
        self.now().saturating_duration_since(earlier)
    }
}

#[derive(Debug)]
pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn boot_ms(&self) -> u64 {
        boot_ms()
    }

    fn unix_ms(&self) -> u64 {
        unix_ms()
    }

    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boot_clock_advances() {
        let before = boot_ms();
        assert!(before > 0 && boot_ms() >= before);
    }
}
