//! This node's view of itself: does it hear the majority, is it still the one that the cluster takes for up, what does it
//! report. When it is cut off it stops its own I/O (agents do that), in bounded time: nobody waits for it longer than
//! [`crate::node::LocalNode::contact_limit`].

use super::Engine;
use crate::node::rpc::AskNode;
use csv_cluster::quorum::VoterId;
use csv_node_tools::check::NodeRequest;
use csv_types::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// A read goes on with this node's database after so long.
const READ_MAX: Duration = Duration::from_millis(1500);

impl Engine {
    /// As [`super::consensus::Consensus::see_all`], for a read, which must not wait for an election.
    pub(crate) async fn see_all_briefly(&self) -> Result<(), String> {
        let metrics = self.consensus.raft().metrics();
        let is_heard = metrics
            .leader
            .and_then(|leader| VoterId(leader).node())
            .is_some_and(|leader| self.detector.hears(leader));
        if !is_heard || !metrics.has_quorum() {
            return Err("the leader is not heard".to_owned());
        }
        tokio::time::timeout(READ_MAX, self.consensus.see_all(READ_MAX))
            .await
            .map_err(|_| "the leader did not reply in time")?
    }

    /// The progress of the tasks that another node drives.
    pub(crate) async fn task_progress(
        &self,
        node: NodeId,
    ) -> Result<BTreeMap<String, (String, Option<u8>)>, String> {
        if self.detector.hears(node) {
            self.peers.ask(node, NodeRequest::Progress, READ_MAX).await
        } else {
            Ok(BTreeMap::new())
        }
    }
}
