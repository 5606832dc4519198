//! Commands of a graceful stop; see [`crate::stop`].

use super::super::command::Answer;
use super::super::events::EventKind;
use super::super::{ClusterDb, Node, ResourceState, StopStage};
use super::{At, done, unchanged};
use csv_types::NodeId;

impl ClusterDb {
    pub(super) fn node_leave(&mut self, at: At, id: NodeId, incarnation: u64) -> Answer {
        let node = self.need_incarnation(id, incarnation)?;
        if !node.is_up() {
            return Err(Self::node_state(node, at, "only a node that is up can leave gracefully"));
        }
        if node.leaving {
            return unchanged();
        }
        let Some(node) = self.nodes.get_mut(&id) else { return unchanged() };
        node.leaving = true;
        let name = node.name.clone();
        let message = format!("{name} is about to stop; its volumes and its vote are moved first");
        self.emit(at, EventKind::NodeLeaving, Some(id), &name, message);
        done()
    }

    pub(super) fn node_idle(&mut self, at: At, id: NodeId, incarnation: u64) -> Answer {
        let node = self.need_incarnation(id, incarnation)?;
        if !node.leaving {
            return Err(Self::node_state(node, at, "it has not announced a stop"));
        }
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_working()) else { return unchanged() };
        node.stop_stage = StopStage::Idle;
        done()
    }

    /// The dismissal of the last nodes counts as a shutdown, so that a node that boots meanwhile starts no guest.
    pub(super) fn nodes_dismiss(&mut self, at: At, nodes: &[(NodeId, u64)]) -> Answer {
        for (id, incarnation) in nodes {
            let node = self.need_incarnation(*id, *incarnation)?;
            if node.stop_stage != StopStage::Idle {
                return Err(Self::node_state(node, at, "it is not waiting to stop"));
            }
        }
        let are_last = !self.nodes.values().any(Node::is_working);
        for node in self.nodes.values_mut().filter(|node| nodes.contains(&(node.id, node.incarnation))) {
            node.stop_stage = StopStage::Dismissed;
            node.stops_with_all |= are_last;
        }
        done()
    }

    pub(super) fn cluster_shutdown(&mut self, at: At, reason: &str) -> Answer {
        let mut names = Vec::new();
        for node in self.nodes.values_mut().filter(|node| node.is_up() && !node.stops_with_all) {
            (node.leaving, node.stops_with_all) = (true, true);
            names.push(node.name.clone());
        }
        if names.is_empty() {
            return unchanged();
        }
        let (cluster, names) = (self.name.clone(), names.join(", "));
        let message = format!("cluster {cluster} is shutting down on {names}: {reason}");
        self.emit(at, EventKind::ClusterShuttingDown, None, &cluster, message);
        done()
    }

    /// Whether `node` may own a volume that no active node can take. Guests need their volumes more than a node needs to be left alone.
    #[must_use]
    pub fn may_stand_in(&self, node: &Node) -> bool {
        self.rules().has_stops
            && node.is_up()
            && node.stop_stage != StopStage::Dismissed
            && (self.is_any_node_leaving()
                || self
                    .resources
                    .values()
                    .any(|of| of.is_machine() && of.status.state == ResourceState::Online))
            && self.nodes.values().any(Node::is_working)
    }

    pub(super) fn is_any_node_leaving(&self) -> bool {
        self.nodes.values().any(|node| node.leaving)
    }
}
