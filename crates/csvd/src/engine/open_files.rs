//! Gathers the open files of a volume from all nodes.

use super::Engine;
use crate::node::rpc::AskNode;
use csv_cluster::db::NodeState;
use csv_file_helper::files::{NodeOpenFiles, OpenFiles};
use csv_node_tools::check::NodeRequest;
use csv_types::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// A node that is down is fenced, and is not queried.
pub(crate) async fn gather(engine: Arc<Engine>, volume: String, limit: Duration) -> OpenFiles {
    let mut queries = tokio::task::JoinSet::new();
    for node in engine.db.read().nodes.values() {
        if matches!(node.state, NodeState::Up | NodeState::Isolated) {
            let (engine, volume, id, name) = (engine.clone(), volume.clone(), node.id, node.name.clone());
            queries.spawn(async move { (name, of_node(&engine, id, volume, limit).await) });
        }
    }
    let (mut replies, mut open) = (queries.join_all().await, OpenFiles::default());
    replies.sort();
    replies.into_iter().for_each(|(node, reply)| open.add(node, reply));
    open
}

pub(super) async fn local(engine: &Engine, volume: String, limit: Duration) -> Result<NodeOpenFiles, String> {
    csv_api_server::open_files(&engine.config, volume, limit).await.map_err(|problem| problem.detail)
}

async fn of_node(
    engine: &Engine,
    node: NodeId,
    volume: String,
    limit: Duration,
) -> Result<NodeOpenFiles, String> {
    if node == engine.me() {
        return local(engine, volume, limit).await;
    }
    engine.peers.ask(node, NodeRequest::OpenFiles { volume, limit }, limit).await?
}
