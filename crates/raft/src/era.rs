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

/// Terms in one era. Two elections a second would need 15,000 years to use them up.
const TERMS: u64 = 1_000_000_000_000;

/// The first term of the era after that of `term`.
pub(crate) fn first_term_after(term: u64) -> u64 {
    (term / TERMS + 1).saturating_mul(TERMS)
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
