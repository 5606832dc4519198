//! Decides when a node stops trying to register on a LUN for a while. csvfs then redirects its I/O.

use std::time::{Duration, Instant};

/// Consecutive failed or rejected registrations after which the node pauses.
const TRIES: u32 = 5;
/// The length of a pause. A registration that works for this long also ends a series of rejections.
const PAUSE: Duration = Duration::from_secs(10);

/// The recent registrations of this node on one LUN.
#[derive(Debug, Default)]
pub(super) struct Registrations {
    /// Consecutive attempts that failed.
    failures: u32,
    /// Consecutive registrations that the LUN accepted, only to reject the node soon afterwards.
    rejections: u32,
    /// When the current registration succeeded.
    succeeded_at: Option<Instant>,
    /// A pause takes the place of the next attempt.
    is_pause_due: bool,
    paused_at: Option<Instant>,
}

impl Registrations {
    pub(super) fn is_paused(&self) -> bool {
        self.paused_at.is_some()
    }

    /// Ends a pause whose time is up.
    pub(super) fn tick(&mut self, now: Instant) {
        self.paused_at.take_if(|since| now.duration_since(*since) > PAUSE);
    }

    pub(super) fn succeeded(&mut self, now: Instant) {
        (self.failures, self.succeeded_at) = (0, Some(now));
    }

    /// Returns whether this failure starts the first pause of a series, which should be reported.
    pub(super) fn failed(&mut self, now: Instant) -> bool {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= TRIES {
            self.paused_at = Some(now);
        }
        self.failures == TRIES
    }

    /// The LUN has rejected this node. Returns whether that leads to the first pause of a series, which should be reported.
    pub(super) fn rejected(&mut self, now: Instant) -> bool {
        let Some(since) = self.succeeded_at.take() else { return false };
        let is_early = now.duration_since(since) < PAUSE;
        self.rejections = if is_early { self.rejections.saturating_add(1) } else { 0 };
        self.is_pause_due = self.rejections >= TRIES;
        self.rejections == TRIES
    }

    /// Whether to register now. If not, a pause has begun. It begins here and not at the rejection, because only the new
    /// admission in between shows that no earlier I/O is in flight.
    pub(super) fn may_try(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.is_pause_due) {
            self.paused_at = Some(now);
        }
        !self.is_paused()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_series_of_failures_pauses_and_is_reported_once() {
        let (mut registrations, now) = (Registrations::default(), Instant::now());
        for attempt in 1..=TRIES {
            assert!(registrations.may_try(now));
            assert_eq!(registrations.failed(now), attempt == TRIES);
        }
        registrations.tick(now + PAUSE);
        assert!(registrations.is_paused());
        let now = now + PAUSE + SECOND;
        registrations.tick(now);
        assert!(registrations.may_try(now));
        assert!(!registrations.failed(now));
        assert!(registrations.is_paused());
    }

    #[test]
    fn a_lun_that_rejects_every_registration_gets_one_attempt_per_pause() {
        let (mut registrations, start) = (Registrations::default(), Instant::now());
        let (mut attempts, mut reports) = (Vec::new(), 0);
        for second in 0..30 {
            let now = start + second * SECOND;
            registrations.tick(now);
            if !registrations.is_paused() && registrations.may_try(now) {
                attempts.push(second);
                registrations.succeeded(now);
                // An order to suspend can be repeated.
                reports += (0..2).filter(|_| registrations.rejected(now)).count();
            }
        }
        assert_eq!((attempts, reports), (vec![0, 1, 2, 3, 4, 16, 28], 1));
    }

    #[test]
    fn a_registration_that_lasts_ends_the_series() {
        let (mut registrations, mut now) = (Registrations::default(), Instant::now());
        for round in 1..=3 * TRIES {
            assert!(registrations.may_try(now));
            registrations.succeeded(now);
            now += if round % TRIES == 0 { PAUSE } else { SECOND };
            assert!(!registrations.rejected(now));
        }
    }
}
