//! Keeps a copy of this node's load history on the next node that takes it.

use super::heartbeats::Liveness;
use crate::node::{AskNode, FailureDetector, LocalNode, Proposer};
use csv_history::{CopyReply, Extent};
use csv_net::Peers;
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// As often as samples are taken, since the last ones before a crash are the most wanted.
const COPY_EVERY: Duration = Duration::from_secs(10);
/// The days that no longer change are compared once in so many rounds.
const WHOLE_EVERY: u32 = 360;
const ASK_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct HistoryCopier {
    node: LocalNode,
    proposer: Proposer,
    peers: Peers,
    detector: Arc<FailureDetector>,
    ledger: &'static csv_tasks::Ledger,
}

impl HistoryCopier {
    pub(crate) fn new(from: &Liveness, ledger: &'static csv_tasks::Ledger) -> HistoryCopier {
        let Liveness { node, proposer, peers, detector, .. } = from.clone();
        HistoryCopier { node, proposer, peers, detector, ledger }
    }

    pub(crate) fn watch(self) {
        let (mut keeper, mut round) = (None, 0);
        self.node.clone().repeat("history", move |_| {
            round = (round + 1) % WHOLE_EVERY;
            if round == 0 {
                keeper = None;
                if let Err(error) = self.ledger.history.prune_copies(self.proposer.cluster_ms()) {
                    tracing::warn!(%error, "cannot delete old days of other nodes' load history");
                }
            }
            keeper = self.copy(|node| if keeper == Some(node) { Extent::Recent } else { Extent::Whole }).ok();
            COPY_EVERY
        });
    }

    /// For a node that is about to leave. Blocks.
    pub(crate) fn hand_over(&self) {
        if let Err(why) = self.copy(|_| Extent::WithCopies) {
            tracing::warn!(
                why,
                "no other node has taken this node's load history, so the cluster's may be incomplete"
            );
        }
    }

    /// Returns the node that has the copy now.
    fn copy(&self, extent: impl Fn(NodeId) -> Extent) -> Result<NodeId, String> {
        let me = self.node.me();
        let mut others = Vec::from_iter(
            self.node.db.read().nodes.values().filter(|node| node.is_up()).map(|node| node.id),
        );
        others.retain(|node| *node != me && self.detector.hears(*node));
        others.sort_by_key(|node| (*node < me, *node));
        let mut why = "no other node is up".to_owned();
        for node in others {
            let ask = |request| {
                let asked = self.peers.ask(node, NodeRequest::HistoryCopy { request }, ASK_LIMIT);
                let reply: Result<Result<CopyReply, String>, String> = self.node.runtime.block_on(asked);
                reply.and_then(|reply| reply).map_err(std::io::Error::other)
            };
            match self.ledger.history.copy(extent(node), self.proposer.cluster_ms(), ask) {
                Ok(()) => return Ok(node),
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }
}
