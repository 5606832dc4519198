//! Whether this node has quorum, and since when. [`super::contact`] says what counts as contact.

use super::boot_ms;
use super::contact::{Confirmed, Slept};
use csv_net::Beat;
use csv_raft::Metrics;
use parking_lot::Mutex;

/// No other lock is taken under this one's, so callers may hold the database's.
#[derive(Debug)]
pub(crate) struct QuorumWatch {
    started_ms: u64,
    state: Mutex<State>,
}

/// Times are those of [`QuorumWatch::now_ms`].
#[derive(Debug, Default)]
struct State {
    cut_off: Option<String>,
    changed_at_ms: u64,
    checked_at_ms: u64,
    has_started: bool,
    contact_ms: Option<u64>,
    confirmed: Confirmed,
    slept: Slept,
}

impl QuorumWatch {
    pub(super) fn new() -> QuorumWatch {
        let state = State { cut_off: Some("this node has just started".into()), ..State::default() };
        QuorumWatch { started_ms: boot_ms(), state: Mutex::new(state) }
    }

    /// Milliseconds since the engine was started, including any suspension of the host.
    pub(crate) fn now_ms(&self) -> u64 {
        boot_ms().saturating_sub(self.started_ms)
    }

    /// Why this node must do no I/O, if so.
    pub(crate) fn cut_off(&self) -> Option<String> {
        self.state.lock().cut_off.clone()
    }

    /// True while the first contact is awaited. Nothing is started or stopped yet.
    pub(crate) fn is_starting(&self) -> bool {
        !self.state.lock().has_started
    }

    pub(crate) fn last_contact(&self) -> Option<u64> {
        self.state.lock().contact_ms
    }

    /// The last contact, in milliseconds since the host has booted.
    pub(super) fn last_contact_since_boot(&self) -> Option<u64> {
        self.last_contact().map(|at_ms| at_ms + self.started_ms)
    }

    pub(super) fn has_contact_within(&self, limit_ms: u64) -> bool {
        self.last_contact().is_some_and(|at_ms| self.now_ms().saturating_sub(at_ms) <= limit_ms)
    }

    /// How long this node has had quorum.
    pub(crate) fn quorum_age_ms(&self) -> u64 {
        let state = self.state.lock();
        if state.cut_off.is_none() { self.now_ms().saturating_sub(state.changed_at_ms) } else { 0 }
    }

    /// How long this node has been obliged to do no I/O.
    pub(super) fn cut_off_for_ms(&self) -> u64 {
        let state = self.state.lock();
        if state.has_started && state.cut_off.is_some() {
            self.now_ms().saturating_sub(state.changed_at_ms)
        } else {
            0
        }
    }

    /// The time since the last [`QuorumWatch::check`].
    pub(super) fn unchecked_for_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.state.lock().checked_at_ms)
    }

    pub(super) fn hear(&self, beat: &Beat) {
        self.state.lock().confirmed.hear(beat);
    }

    /// This node has stalled. No contact counts until `mark` has come back from the cluster.
    pub(super) fn stalled(&self, mark: u64) {
        self.state.lock().slept.begin(mark);
    }

    /// The mark to send, unless it is being sent.
    pub(super) fn next_mark_to_send(&self) -> Option<u64> {
        self.state.lock().slept.next_to_ask()
    }

    pub(super) fn mark_sent(&self, mark: u64, sent_ms: u64, has_come_back: bool) {
        let state = &mut *self.state.lock();
        if state.slept.asked(mark, has_come_back) {
            state.contact_ms = state.contact_ms.max(Some(sent_ms));
        }
    }

    /// Records the latest contact. Returns false if a stall keeps any from counting.
    pub(super) fn check(&self, metrics: &Metrics, incarnation: u64) -> bool {
        let state = &mut *self.state.lock();
        state.checked_at_ms = self.now_ms();
        let is_awake = !state.slept.is_unconfirmed();
        let newest_ms = state.confirmed.contact_ms(metrics, incarnation, boot_ms()).filter(|_| is_awake);
        // Contact from before this csvd started does not count.
        state.contact_ms =
            state.contact_ms.max(newest_ms.and_then(|at_ms| at_ms.checked_sub(self.started_ms)));
        is_awake
    }

    /// Ends the start, records why this node must do no I/O, and returns the previous reason.
    pub(super) fn set_cut_off(&self, why: Option<String>) -> Option<String> {
        let state = &mut *self.state.lock();
        state.has_started = true;
        if state.cut_off != why {
            state.changed_at_ms = self.now_ms();
        }
        std::mem::replace(&mut state.cut_off, why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::contact::tests::metrics;

    #[test]
    fn after_a_stall_only_a_mark_that_comes_back_counts_as_contact() {
        let (watch, leader) =
            (QuorumWatch::new(), Metrics { quorum_age_ms: Some(0), ..metrics(csv_raft::Role::Leader, 1) });
        watch.stalled(5);
        assert!(!watch.check(&leader, 1) && watch.last_contact().is_none());
        watch.mark_sent(watch.next_mark_to_send().unwrap(), 0, true);
        assert!(watch.check(&leader, 1) && watch.has_contact_within(u64::MAX) && watch.is_starting());
        assert!(watch.set_cut_off(None).is_some() && !watch.is_starting() && watch.cut_off().is_none());
    }
}
