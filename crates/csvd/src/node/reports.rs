//! What each node reports about itself in its heartbeats.

use bytes::Bytes;
use csv_cluster::failover::{NodeReport, VolumeReport};
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
struct OwnReport {
    report: NodeReport,
    /// Encoded once for all heartbeats.
    json: Bytes,
    /// Grows with each change that the other nodes need immediately. 0: there is no report yet.
    number: u64,
}

#[derive(Debug)]
pub(crate) struct Reports {
    me: NodeId,
    own: Mutex<OwnReport>,
    /// The last report of each other node whose heartbeats arrive.
    others: Mutex<BTreeMap<NodeId, NodeReport>>,
    /// The nodes that lack this node's report.
    wanted: Mutex<BTreeSet<NodeId>>,
}

impl Reports {
    pub(crate) fn new(me: NodeId) -> Reports {
        Reports { me, own: Mutex::default(), others: Mutex::default(), wanted: Mutex::default() }
    }

    /// The number and JSON of this node's report, and whether it owns a volume.
    pub(crate) fn own(&self) -> Option<(u64, Bytes, bool)> {
        let own = self.own.lock();
        (own.number > 0).then(|| (own.number, own.json.clone(), own.report.owns_any()))
    }

    /// Stores another node's report. Returns whether more than details have changed.
    pub(crate) fn store(&self, node: NodeId, report: &NodeReport) -> bool {
        let before = self.others.lock().insert(node, report.clone());
        !before.is_some_and(|before| before.differs_in_details_only(report))
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.others.lock().remove(&node);
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.others.lock().contains_key(&node)
    }

    /// What another node reports about a volume.
    pub(crate) fn volume(&self, node: NodeId, volume: &str) -> Option<VolumeReport> {
        self.others.lock().get(&node)?.volumes.get(volume).cloned()
    }

    pub(crate) fn note_wanted(&self, by: NodeId) {
        self.wanted.lock().insert(by);
    }

    pub(crate) fn take_wanted(&self, by: NodeId) -> bool {
        self.wanted.lock().remove(&by)
    }

    pub(crate) fn set_own(&self, report: NodeReport) {
        let mut own = self.own.lock();
        let is_news = own.number == 0 || !own.report.differs_in_details_only(&report);
        if own.report != report || is_news {
            own.json = serde_json::to_vec(&report).map(Bytes::from).unwrap_or_default();
            own.report = report;
            own.number += u64::from(is_news);
        }
    }

    /// Includes this node's report, with its present incarnation.
    pub(crate) fn all(&self, incarnation: u64) -> BTreeMap<NodeId, NodeReport> {
        let mut reports = self.others.lock().clone();
        reports.insert(self.me, NodeReport { incarnation, ..self.own.lock().report.clone() });
        reports
    }

    /// The other nodes that report that their csvfs of the volume does not respond.
    pub(crate) fn hung_nodes(&self, volume: &str) -> Vec<NodeId> {
        let hangs = |report: &NodeReport| report.volumes.get(volume).is_some_and(|report| report.hangs);
        self.others.lock().iter().filter(|(_, report)| hangs(report)).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_report_keeps_its_number() {
        let reports = Reports::new(NodeId(1));
        assert_eq!(reports.own(), None);
        (0..2).for_each(|_| reports.set_own(NodeReport::default()));
        assert_eq!(reports.own().unwrap().0, 1);
        assert_eq!(reports.all(7)[&NodeId(1)].incarnation, 7);
    }
}
