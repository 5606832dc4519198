//! Reports decisions, with the names that administrators know the nodes by.

use crate::options::{EventSink, Options};
use csv_types::NodeId;
use parking_lot::RwLock;

pub(crate) struct Events {
    volume: String,
    sink: EventSink,
    /// The members of the cluster.
    nodes: RwLock<Vec<(NodeId, String)>>,
}

impl Events {
    pub(crate) fn new(options: &Options) -> Events {
        let (volume, sink) = (options.volume_name.clone(), options.on_event.clone());
        Events { volume, sink, nodes: RwLock::new(options.nodes.clone()) }
    }

    pub(crate) fn report(&self, kind: &str, message: String) {
        tracing::info!(volume = %self.volume, kind, "{message}");
        (self.sink)(kind, message);
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        let nodes = self.nodes.read();
        nodes.iter().find(|(id, _)| *id == node).map_or_else(|| node.to_string(), |(_, name)| name.clone())
    }

    pub(crate) fn set_nodes(&self, nodes: Vec<(NodeId, String)>) {
        *self.nodes.write() = nodes;
    }

    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.nodes.read().iter().any(|(member, _)| *member == node)
    }
}
