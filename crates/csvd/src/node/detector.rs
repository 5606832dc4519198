//! Tracks whose heartbeats arrive; drives [`csv_cluster::membership`].

use csv_cluster::db::{ClusterDb, Settings};
use csv_cluster::membership::{Heartbeats, Input, Output};
use csv_net::Beat;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeSet;

#[derive(Debug)]
pub(crate) struct FailureDetector {
    me: NodeId,
    /// Locked after the database.
    heartbeats: Mutex<Heartbeats>,
}

impl FailureDetector {
    pub(crate) fn new(me: NodeId) -> FailureDetector {
        FailureDetector { me, heartbeats: Mutex::new(Heartbeats::new(&Settings::default(), 0)) }
    }

    pub(crate) fn step(&self, input: &Input) -> Vec<Output> {
        let mut news = Vec::new();
        self.heartbeats.lock().step(input, &mut news);
        news
    }

    pub(crate) fn hears(&self, node: NodeId) -> bool {
        node == self.me || self.heartbeats.lock().peer(node).is_some_and(|peer| peer.heard)
    }

    /// Takes the nodes to watch, and the timers.
    pub(crate) fn configure(&self, others: &BTreeSet<NodeId>, db: &ClusterDb) {
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.set_peers(others);
        heartbeats.follow(db);
    }

    /// Records a heartbeat, and also returns whether it is late.
    pub(crate) fn receive(&self, from: NodeId, beat: &Beat, at_ms: u64) -> (Vec<Output>, bool) {
        let (incarnation, sent_ms) = (beat.incarnation, beat.sent_boot_ms);
        let (mut heartbeats, mut outputs) = (self.heartbeats.lock(), Vec::new());
        let is_late = heartbeats.is_late(from, incarnation, sent_ms);
        heartbeats.step(&Input::Beat { from, incarnation, sent_ms, at_ms }, &mut outputs);
        (outputs, is_late)
    }

    /// Runs a query of `csv-cluster` on the state. It must not lock the database.
    pub(crate) fn query<T>(&self, query: impl FnOnce(&Heartbeats) -> T) -> T {
        query(&self.heartbeats.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_heard_from_its_first_heartbeat() {
        let (detector, from) = (FailureDetector::new(NodeId(1)), NodeId(2));
        detector.heartbeats.lock().set_peers(&[from].into());
        assert!(detector.hears(NodeId(1)) && !detector.hears(from));
        detector.step(&Input::Beat { from, incarnation: 1, sent_ms: 1, at_ms: 1 });
        assert!(detector.hears(from));
    }
}
