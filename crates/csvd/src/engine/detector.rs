//! Which nodes this one hears, and what each has reported about itself.

use bytes::Bytes;
use csv_cluster::db::Settings;
use csv_cluster::failover::NodeReport;
use csv_cluster::membership::{Heartbeats, Input, Output};
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// What this node tells of itself.
#[derive(Debug, Default)]
pub(super) struct OwnReport {
    pub(super) report: NodeReport,
    /// The same as JSON, made once for all beats.
    pub(super) json: Bytes,
    /// Grows with each change that the others have to know at once.
    pub(super) number: u64,
}

#[derive(Debug)]
pub(crate) struct FailureDetector {
    me: NodeId,
    /// Locked after the database.
    pub(super) heartbeats: Mutex<Heartbeats>,
    /// The last report of each other node that is heard.
    pub(super) reports: Mutex<BTreeMap<NodeId, NodeReport>>,
    /// The nodes that lack this node's report.
    pub(super) reports_wanted: Mutex<BTreeSet<NodeId>>,
    pub(super) own_report: Mutex<OwnReport>,
}

impl FailureDetector {
    pub(super) fn new(me: NodeId) -> FailureDetector {
        let heartbeats = Mutex::new(Heartbeats::new(&Settings::default(), 0));
        FailureDetector {
            me,
            heartbeats,
            reports: Mutex::default(),
            reports_wanted: Mutex::default(),
            own_report: Mutex::default(),
        }
    }

    pub(super) fn step(&self, input: &Input) -> Vec<Output> {
        let mut news = Vec::new();
        self.heartbeats.lock().step(input, &mut news);
        news
    }

    pub(crate) fn hears(&self, node: NodeId) -> bool {
        node == self.me || self.heartbeats.lock().peer(node).is_some_and(|peer| peer.heard)
    }

    /// Sets the report for the next heartbeats.
    pub(super) fn set_own_report(&self, report: NodeReport) {
        let mut own = self.own_report.lock();
        let is_news = own.number == 0 || !own.report.differs_in_details_only(&report);
        if own.report != report || is_news {
            own.json = serde_json::to_vec(&report).map(Bytes::from).unwrap_or_default();
            own.report = report;
            own.number += u64::from(is_news);
        }
    }

    /// Includes this node's report, with its present incarnation.
    pub(crate) fn all_reports(&self, incarnation: u64) -> BTreeMap<NodeId, NodeReport> {
        let mut reports = self.reports.lock().clone();
        reports.insert(self.me, NodeReport { incarnation, ..self.own_report.lock().report.clone() });
        reports
    }

    /// The other nodes that report that their csvfs of the volume does not respond.
    pub(super) fn hung_nodes(&self, volume: &str) -> Vec<NodeId> {
        let hangs = |report: &NodeReport| report.volumes.get(volume).is_some_and(|report| report.hangs);
        self.reports.lock().iter().filter(|(_, report)| hangs(report)).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_heard_from_its_first_heartbeat_and_a_repeated_report_is_no_news() {
        let (detector, from) = (FailureDetector::new(NodeId(1)), NodeId(2));
        detector.heartbeats.lock().set_peers(&[from].into());
        assert!(detector.hears(NodeId(1)) && !detector.hears(from));
        detector.step(&Input::Beat { from, incarnation: 1, sent_ms: 1, at_ms: 1 });
        assert!(detector.hears(from));
        (0..2).for_each(|_| detector.set_own_report(NodeReport::default()));
        assert_eq!(detector.own_report.lock().number, 1);
        assert_eq!(detector.all_reports(7)[&NodeId(1)].incarnation, 7);
    }
}
