//! Whether this node has quorum, and since when. [`super::contact`] says what counts as contact.

use super::Clock;
use super::contact::{Confirmed, Stall};
use csv_net::Beat;
use csv_raft::Metrics;
use parking_lot::Mutex;
use std::sync::Arc;

/// Reads the state. No other lock is taken under its lock, so callers may hold the database's.
#[derive(Debug, Clone)]
pub(crate) struct QuorumWatch {
    clock: Arc<dyn Clock>,
    started_ms: u64,
    state: Arc<Mutex<State>>,
}

/// Changes the state that a [`QuorumWatch`] reads.
#[derive(Debug, Clone)]
pub(crate) struct QuorumWriter(pub(super) QuorumWatch);

/// Times are those of [`QuorumWatch::now_ms`].
#[derive(Debug, Default)]
struct State {
    cut_off: Option<String>,
    changed_at_ms: u64,
    checked_at_ms: u64,
    has_started: bool,
    contact_ms: Option<u64>,
    confirmed: Confirmed,
    stall: Stall,
}

impl QuorumWatch {
    /// Milliseconds since the node was started, including any suspension of the host.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.boot_ms().saturating_sub(self.started_ms)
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
    pub(crate) fn last_contact_since_boot(&self) -> Option<u64> {
        self.last_contact().map(|at_ms| at_ms + self.started_ms)
    }

    pub(crate) fn has_contact_within(&self, limit_ms: u64) -> bool {
        self.last_contact().is_some_and(|at_ms| self.now_ms().saturating_sub(at_ms) <= limit_ms)
    }

    /// How long this node has had quorum.
    pub(crate) fn quorum_age_ms(&self) -> u64 {
        let state = self.state.lock();
        if state.cut_off.is_none() { self.now_ms().saturating_sub(state.changed_at_ms) } else { 0 }
    }

    /// How long this node has been obliged to do no I/O.
    pub(crate) fn cut_off_for_ms(&self) -> u64 {
        let state = self.state.lock();
        if state.has_started && state.cut_off.is_some() {
            self.now_ms().saturating_sub(state.changed_at_ms)
        } else {
            0
        }
    }

    /// The time since the last [`QuorumWriter::check`].
    pub(crate) fn unchecked_for_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.state.lock().checked_at_ms)
    }
}

impl QuorumWriter {
    pub(super) fn new(clock: Arc<dyn Clock>) -> QuorumWriter {
        let state = State { cut_off: Some("this node has just started".into()), ..State::default() };
        QuorumWriter(QuorumWatch { started_ms: clock.boot_ms(), clock, state: Arc::new(Mutex::new(state)) })
    }

    pub(crate) fn receive(&self, beat: &Beat) {
        self.0.state.lock().confirmed.receive(beat);
    }

    /// This node has stalled. No contact counts until `mark` has come back from the cluster.
    pub(crate) fn stalled(&self, mark: u64) {
        self.0.state.lock().stall.begin(mark);
    }

    /// The mark to send, unless it is being sent.
    pub(crate) fn next_mark_to_send(&self) -> Option<u64> {
        self.0.state.lock().stall.next_to_ask()
    }

    pub(crate) fn mark_sent(&self, mark: u64, sent_ms: u64, has_come_back: bool) {
        let state = &mut *self.0.state.lock();
        if state.stall.asked(mark, has_come_back) {
            state.contact_ms = state.contact_ms.max(Some(sent_ms));
        }
    }

    /// Records the latest contact. Returns false if a stall keeps any from counting.
    pub(crate) fn check(&self, metrics: &Metrics, incarnation: u64) -> bool {
        let state = &mut *self.0.state.lock();
        state.checked_at_ms = self.0.now_ms();
        let is_awake = !state.stall.is_unconfirmed();
        let newest_ms =
            state.confirmed.contact_ms(metrics, incarnation, self.0.clock.boot_ms()).filter(|_| is_awake);
        // Contact from before this csvd started does not count.
        state.contact_ms =
            state.contact_ms.max(newest_ms.and_then(|at_ms| at_ms.checked_sub(self.0.started_ms)));
        is_awake
    }

    /// Ends the start, records why this node must do no I/O, and returns the previous reason.
    pub(crate) fn set_cut_off(&self, why: Option<String>) -> Option<String> {
        let state = &mut *self.0.state.lock();
        state.has_started = true;
        if state.cut_off != why {
            state.changed_at_ms = self.0.now_ms();
        }
        std::mem::replace(&mut state.cut_off, why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::contact::tests::metrics;

    #[test]
    fn after_a_stall_only_a_mark_that_comes_back_counts_as_contact() {
        let (writer, leader) = (
            QuorumWriter::new(Arc::new(crate::node::clock::SystemClock)),
            Metrics { quorum_age_ms: Some(0), ..metrics(csv_raft::Role::Leader, 1) },
        );
        let watch = &writer.0;
        writer.stalled(5);
        assert!(!writer.check(&leader, 1) && watch.last_contact().is_none());
        writer.mark_sent(writer.next_mark_to_send().unwrap(), 0, true);
        assert!(writer.check(&leader, 1) && watch.has_contact_within(u64::MAX) && watch.is_starting());
        assert!(writer.set_cut_off(None).is_some() && !watch.is_starting() && watch.cut_off().is_none());
    }
}
