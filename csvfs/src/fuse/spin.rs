//! Whether the request loop goes on looking for work or sleeps.
//!
//! Waking a sleeping processor costs about as much as [`SPIN`] in a virtual machine, so a spin pays when the
//! program runs on another processor (decision 004). When the scheduler has put both on one, the spin keeps
//! the program from making the very request that it waits for. Every spin is in vain then, which is how the
//! request loop finds that out.

use std::time::{Duration, Instant};

/// The request loop looks for the next request for so long. A longer time is not paid back.
const SPIN: Duration = Duration::from_micros(20);
/// After so many spins in a row that have found nothing, the request loop sleeps at once.
const IN_VAIN_MAX: u32 = 6;
/// It then spins before one in so many sleeps, since the scheduler may have moved the program. The number
/// is odd because an I/O may have two sleeps, and a spin for the LUN says nothing.
const PROBE_EVERY: u32 = 31;

#[derive(Debug, Default)]
pub(super) struct Spin {
    /// When the spin that is under way has begun.
    since: Option<Instant>,
    /// The request loop has slept so often since a spin has last found something.
    in_vain: u32,
}

impl Spin {
    /// The request loop has found work.
    pub(super) fn found(&mut self) {
        if self.since.take().is_some() {
            self.in_vain = 0;
        }
    }

    /// The request loop has found nothing, though a request is likely to be near. With false it is to sleep.
    pub(super) fn goes_on(&mut self, now: Instant) -> bool {
        let is_worth_it = self.in_vain < IN_VAIN_MAX || self.in_vain.is_multiple_of(PROBE_EVERY);
        if is_worth_it && now < *self.since.get_or_insert(now) + SPIN {
            return true;
        }
        (self.since, self.in_vain) = (None, self.in_vain.wrapping_add(1));
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits for a request that comes only while the request loop sleeps. True when the request loop has spun for it.
    fn waits_in_vain(spin: &mut Spin) -> bool {
        let now = Instant::now();
        let has_spun = spin.goes_on(now);
        assert!(!has_spun || !spin.goes_on(now + SPIN));
        spin.found();
        has_spun
    }

    #[test]
    fn a_program_on_the_same_processor_is_seldom_held_up() {
        let mut spin = Spin::default();
        assert!((0..IN_VAIN_MAX).all(|_| waits_in_vain(&mut spin)));
        assert_eq!((0..10 * PROBE_EVERY).filter(|_| waits_in_vain(&mut spin)).count(), 10);
    }

    #[test]
    fn one_spin_that_finds_a_request_brings_spinning_back() {
        let mut spin = Spin::default();
        for _ in 0..PROBE_EVERY {
            waits_in_vain(&mut spin);
        }
        assert!(spin.goes_on(Instant::now()));
        spin.found();
        assert!((0..IN_VAIN_MAX).all(|_| waits_in_vain(&mut spin)));
    }
}
