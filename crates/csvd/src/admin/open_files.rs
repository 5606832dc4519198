//! Gathers the open files and the locks of a volume from all nodes.

use super::volume_requests::VolumeRequests;
use crate::node::AskNode;
use csv_cluster::db::NodeState;
use csv_file_helper::files::{NodeOpenFiles, OpenFiles};
use csv_requests::check::{NodeLocks, NodeRequest};
use csv_types::NodeId;
use csv_types::admin::{Answer, LockRow, Request};
use std::sync::Arc;
use std::time::Duration;

const LOCKS_LIMIT: Duration = Duration::from_secs(5);

type Opened = Result<NodeOpenFiles, String>;

impl VolumeRequests {
    /// A node that is down is fenced, and is not queried.
    pub(crate) async fn open_files(self: &Arc<Self>, volume: String, limit: Duration) -> OpenFiles {
        let mut queries = tokio::task::JoinSet::new();
        for node in self.node.db.read().nodes.values() {
            if matches!(node.state, NodeState::Up | NodeState::Isolated) {
                let (this, volume, id, name) = (self.clone(), volume.clone(), node.id, node.name.clone());
                queries.spawn(async move { (name, this.open_on(id, volume, limit).await) });
            }
        }
        let (mut replies, mut open) = (queries.join_all().await, OpenFiles::default());
        replies.sort();
        replies.into_iter().for_each(|(node, reply)| open.add(node, reply));
        open
    }

    pub(crate) async fn open_on(&self, node: NodeId, volume: String, limit: Duration) -> Opened {
        if node != self.node.me() {
            return self.view.peers.ask(node, NodeRequest::OpenFiles { volume, limit }, limit).await?;
        }
        csv_api_server::open_files(&self.node.config, volume, limit).await.map_err(|problem| problem.detail)
    }

    /// The locks that applications on all nodes hold on a volume's files, and the nodes that did not reply.
    pub(crate) async fn locks(&self, volume: &str) -> (Vec<LockRow>, Vec<String>) {
        let mut asked = tokio::task::JoinSet::new();
        for (node, name) in self.node.other_nodes() {
            let (peers, volume) = (self.view.peers.clone(), volume.to_owned());
            asked.spawn(async move {
                let locks = peers.ask::<NodeLocks>(node, NodeRequest::Locks { volume }, LOCKS_LIMIT).await;
                (name, locks.and_then(std::convert::identity))
            });
        }
        let own = (self.node.identity.name.clone(), self.own_locks(volume.to_owned()).await);
        let (mut rows, mut silent) = (Vec::new(), Vec::new());
        for (name, locks) in asked.join_all().await.into_iter().chain([own]) {
            match locks {
                Ok(more) => rows.extend(more),
                Err(why) => silent.push(format!("{name}: {why}")),
            }
        }
        (rows, silent)
    }

    pub(crate) async fn own_locks(&self, volume: String) -> NodeLocks {
        let local = self.volumes.find(&volume).ok_or_else(|| format!("there is no volume \"{volume}\""))?;
        let ask = move || local.csvfs.ask(&Request::Locks { volume }, LOCKS_LIMIT);
        match tokio::task::spawn_blocking(ask).await {
            Ok(Ok(Answer::Locks { rows, .. })) => Ok(rows),
            Ok(Ok(other)) => Err(format!("unexpected reply from csvfs: {other:?}")),
            Ok(Err(error)) => Err(error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}
