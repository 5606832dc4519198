//! Gathers the open files and the locks of a volume from all nodes.

use crate::node::{AskNode, LocalNode};
use crate::volumes::Volumes;
use csv_cluster::db::NodeState;
use csv_file_helper::files::{NodeOpenFiles, OpenFiles};
use csv_net::Peers;
use csv_node_tools::check::{NodeLocks, NodeRequest};
use csv_types::admin::{Answer, LockRow, Request};
use csv_types::config::LocalConfig;
use std::time::Duration;

const LOCKS_LIMIT: Duration = Duration::from_secs(5);

/// A node that is down is fenced, and is not queried.
pub(crate) async fn gather(this: &LocalNode, peers: &Peers, volume: String, limit: Duration) -> OpenFiles {
    let mut queries = tokio::task::JoinSet::new();
    for node in this.db.read().nodes.values() {
        if matches!(node.state, NodeState::Up | NodeState::Isolated) {
            let (config, peers, is_me) = (this.config.clone(), peers.clone(), node.id == this.me());
            let (volume, id, name) = (volume.clone(), node.id, node.name.clone());
            let query = async move {
                if is_me {
                    return local(&config, volume, limit).await;
                }
                peers.ask(id, NodeRequest::OpenFiles { volume, limit }, limit).await?
            };
            queries.spawn(async move { (name, query.await) });
        }
    }
    let (mut replies, mut open) = (queries.join_all().await, OpenFiles::default());
    replies.sort();
    replies.into_iter().for_each(|(node, reply)| open.add(node, reply));
    open
}

pub(crate) async fn local(
    config: &LocalConfig,
    volume: String,
    limit: Duration,
) -> Result<NodeOpenFiles, String> {
    csv_api_server::open_files(config, volume, limit).await.map_err(|problem| problem.detail)
}

/// The locks that applications on all nodes hold on a volume's files, and the nodes that did not reply.
pub(crate) async fn locks(
    this: &LocalNode,
    peers: &Peers,
    volumes: &Volumes,
    volume: &str,
) -> (Vec<LockRow>, Vec<String>) {
    let mut asked = tokio::task::JoinSet::new();
    for (node, name) in this.other_nodes() {
        let (peers, volume) = (peers.clone(), volume.to_owned());
        asked.spawn(async move {
            let locks = peers.ask::<NodeLocks>(node, NodeRequest::Locks { volume }, LOCKS_LIMIT).await;
            (name, locks.and_then(std::convert::identity))
        });
    }
    let own = (this.identity.name.clone(), own_locks(volumes, volume.to_owned()).await);
    let (mut rows, mut silent) = (Vec::new(), Vec::new());
    for (name, locks) in asked.join_all().await.into_iter().chain([own]) {
        match locks {
            Ok(more) => rows.extend(more),
            Err(why) => silent.push(format!("{name}: {why}")),
        }
    }
    (rows, silent)
}

pub(crate) async fn own_locks(volumes: &Volumes, volume: String) -> NodeLocks {
    let local = volumes.find(&volume).ok_or_else(|| format!("there is no volume \"{volume}\""))?;
    let ask = move || local.csvfs.ask(&Request::Locks { volume }, LOCKS_LIMIT);
    match tokio::task::spawn_blocking(ask).await {
        Ok(Ok(Answer::Locks { rows, .. })) => Ok(rows),
        Ok(Ok(other)) => Err(format!("unexpected reply from csvfs: {other:?}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}
