//! Whether the resources of a node can use a volume, according to the database and the reports of the nodes.

use crate::db::{ClusterDb, Volume, VolumeState};
use crate::failover::{NodeReport, PathState, VolumeReport};
use csv_types::NodeId;
use std::collections::BTreeMap;

/// Why a volume cannot be used. The text completes the sentence "the volume ...".
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outage {
    /// On no node, as far as is known: moving a group would not help.
    Everywhere(String),
    /// Not on this node, while another one reports that it serves the volume.
    Here(String),
}

/// The volume as seen from one node.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    /// The database.
    pub db: &'a ClusterDb,
    /// The volume.
    pub volume: &'a Volume,
    /// This node.
    pub me: NodeId,
    /// The newest report of each node that is heard, including this one.
    pub reports: &'a BTreeMap<NodeId, NodeReport>,
}

impl Seen<'_> {
    /// What is known to be wrong. Without an outage the volume may still be unmounted; only an access shows that.
    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        if let Some(why) = self.in_cluster() {
            return Some(Outage::Everywhere(why.into()));
        }
        fault(self.report(self.me)).map(|why| self.on_this_node(why.into()))
    }

    /// The outage for a fault that this node has with a volume that is online.
    #[must_use]
    pub fn on_this_node(&self, why: String) -> Outage {
        let mut others = self.db.nodes.values().filter(|node| node.id != self.me && node.is_up());
        let is_served = others.any(|node| fault(self.report(node.id)).is_none());
        if is_served { Outage::Here(why) } else { Outage::Everywhere(why) }
    }

    fn report(&self, node: NodeId) -> Option<&VolumeReport> {
        self.reports.get(&node)?.volumes.get(&self.volume.name)
    }

    fn in_cluster(&self) -> Option<&'static str> {
        let volume = self.volume;
        let has_path = |node: NodeId, path| self.report(node).is_some_and(|report| report.path == path);
        let is_unreached = volume.owner.is_some_and(|owner| has_path(owner, PathState::Failed))
            && !self.reports.keys().any(|node| has_path(*node, PathState::Good));
        match volume.state {
            _ if !volume.want_online => Some("was taken offline; `csvctl volume online` starts it"),
            VolumeState::Offline { .. } => Some("is offline; see `csvctl volume list`"),
            VolumeState::Failed { .. } => Some("has failed; see `csvctl volume list`"),
            VolumeState::Starting { .. } => Some("is starting"),
            VolumeState::Releasing { .. } => Some("is moving to another node"),
            VolumeState::Online if !self.db.owner_stands(volume) => Some("has lost its coordinator"),
            VolumeState::Online => is_unreached.then_some("has lost all paths to its LUN"),
        }
    }
}

fn fault(report: Option<&VolumeReport>) -> Option<&'static str> {
    match report {
        Some(report) if report.hangs => Some("does not respond on this node"),
        Some(report) if report.lost_coordinator => Some("has no connection to its coordinator on this node"),
        Some(report) if report.csvfs => None,
        Some(_) | None => Some("is not mounted on this node"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::{Bed, n};

    /// Volume A online on n2, and what n1 concludes from these reports of n1 and n2.
    fn outage(change: impl FnOnce(&mut Bed), reports: [VolumeReport; 2]) -> Option<Outage> {
        let mut bed = Bed::nodes(2);
        bed.volume("A", 2);
        change(&mut bed);
        let report = |of| NodeReport { volumes: [("A".to_owned(), of)].into(), ..NodeReport::default() };
        let reports = [n(1), n(2)].into_iter().zip(reports.map(report)).collect();
        Seen { db: &bed.db, volume: &bed.db.volumes["A"], me: n(1), reports: &reports }.outage()
    }

    fn serves() -> VolumeReport {
        VolumeReport { csvfs: true, path: PathState::Good, ..VolumeReport::default() }
    }

    #[test]
    fn a_volume_that_is_online_and_served_has_no_outage_even_without_a_path_here() {
        assert_eq!(outage(|_| {}, [serves(), serves()]), None);
        assert_eq!(outage(|_| {}, [VolumeReport { path: PathState::Failed, ..serves() }, serves()]), None);
    }

    #[test]
    fn an_outage_is_local_only_while_another_node_serves_the_volume() {
        let (absent, why) = (VolumeReport::default, "is not mounted on this node");
        assert_eq!(outage(|_| {}, [absent(), serves()]), Some(Outage::Here(why.into())));
        assert_eq!(outage(|_| {}, [absent(), absent()]), Some(Outage::Everywhere(why.into())));
        let down = outage(|bed| bed.down(2), [absent(), serves()]);
        assert_eq!(down, Some(Outage::Everywhere("has lost its coordinator".into())));
    }

    #[test]
    fn a_lun_that_no_node_reaches_is_an_outage_although_the_volume_counts_as_online() {
        let failed = || VolumeReport { path: PathState::Failed, ..serves() };
        let expected = Outage::Everywhere("has lost all paths to its LUN".into());
        assert_eq!(outage(|_| {}, [failed(), failed()]), Some(expected));
    }
}
