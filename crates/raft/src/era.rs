//! Keeps voters of the time before a forced start from disturbing the forced cluster.
//!
//! Such a voter may still be a majority of its own membership, so Raft alone would let it depose the forced leader, whose log it
//! then contradicts. A forced start therefore begins an **era**, a range of terms that elections never reach, and two rules hold:
//! * A voter refuses every call from an earlier era, without revealing its own term.
//! * A voter that has been called from a later era does not stand for election until its log has reached that era. Otherwise it
//!   could lead in the new era with the old log.
//!
//! Both follow from the stored vote and log, so they survive a restart.

use crate::image::Image;
use parking_lot::Mutex;

/// Terms in one era: three years of one election a second.
const TERMS: u64 = 100_000_000;
/// The clock counts eras from 2025-01-01, one every [`CLOCK_STEP_MS`].
const CLOCK_START_UNIX_MS: u64 = 1_735_689_600_000;
const CLOCK_STEP_MS: u64 = 10_000;
/// Keeps terms below 2^53, which JSON readers represent exactly. A correct clock reaches it in 2053.
const CLOCK_ERA_MAX: u64 = 90_000_000;

/// The first term of an era after that of `term`. This voter may have missed a forced start of another one, so only the
/// clock can put the new era after that one's too.
pub(crate) fn first_term_after(term: u64, now_unix_ms: u64) -> u64 {
    let by_clock = (now_unix_ms.saturating_sub(CLOCK_START_UNIX_MS) / CLOCK_STEP_MS).min(CLOCK_ERA_MAX);
    (term / TERMS + 1).max(by_clock).saturating_mul(TERMS)
}

/// The latest era that this voter knows of.
#[derive(Debug)]
pub(crate) struct Era(Mutex<u64>);

impl Era {
    pub(crate) fn of(image: &Image) -> Era {
        Era(Mutex::new(image.vote.map_or(0, |vote| vote.leader_id.term) / TERMS))
    }

    /// Notes a call in that term. False if it is from an earlier era and must be refused.
    pub(crate) fn admit(&self, term: u64) -> bool {
        let mut era = self.0.lock();
        *era = (*era).max(term / TERMS);
        *era == term / TERMS
    }

    /// Passes on whether the log has reached the latest era. No later era is admitted until `apply` returns.
    pub(crate) fn with_reached<R>(&self, image: &Image, apply: impl FnOnce(bool) -> R) -> R {
        let snapshot = image.snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        let term = image.last_log_id().max(snapshot).map_or(0, |id| id.leader_id.term);
        let era = self.0.lock();
        apply(term / TERMS >= *era)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_forced_start_gets_a_later_era_without_knowing_of_the_earlier() {
        let now_ms = 1_800_000_000_000;
        let first = first_term_after(7, now_ms);
        assert_eq!(first_term_after(5, now_ms + CLOCK_STEP_MS), first + TERMS);
        assert_eq!(first_term_after(first + 3, 0), first + TERMS, "a clock that is behind does no harm");
        assert!(first_term_after(7, u64::MAX) + 1000 * TERMS < 1 << 53);
    }
}
