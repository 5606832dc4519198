//! Keeps a copy of this node's load history on the next node that takes it.

use super::Engine;
use crate::api::LEDGER;
use crate::node::rpc::AskNode;
use csv_node_tools::check::NodeRequest;
use csv_node_tools::history::{CopyReply, Extent};
use csv_types::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// As often as samples are taken, since the last ones before a crash are the most wanted.
const COPY_EVERY: Duration = Duration::from_secs(10);
/// The days that no longer change are compared once in so many rounds.
const WHOLE_EVERY: u32 = 360;
const ASK_LIMIT: Duration = Duration::from_secs(10);

pub(super) fn watch(engine: &Arc<Engine>) {
    let (mut keeper, mut round) = (None, 0);
    engine.repeat("history", move |engine| {
        let engine = engine.upgrade().filter(|engine| !engine.is_stopping())?;
        round = (round + 1) % WHOLE_EVERY;
        if round == 0 {
            keeper = None;
            if let Err(error) = LEDGER.history.prune_copies(engine.proposer.cluster_ms()) {
                tracing::warn!(%error, "cannot delete old days of other nodes' load history");
            }
        }
        keeper = copy(&engine, |node| if keeper == Some(node) { Extent::Recent } else { Extent::Whole }).ok();
        Some(COPY_EVERY)
    });
}

/// For a node that is about to leave. Blocks.
pub(super) fn hand_over(engine: &Engine) {
    if let Err(why) = copy(engine, |_| Extent::WithCopies) {
        tracing::warn!(
            why,
            "no other node has taken this node's load history, so the cluster's may be incomplete"
        );
    }
}

/// Returns the node that has the copy now.
fn copy(engine: &Engine, extent: impl Fn(NodeId) -> Extent) -> Result<NodeId, String> {
    let me = engine.me();
    let mut others =
        Vec::from_iter(engine.db.read().nodes.values().filter(|node| node.is_up()).map(|node| node.id));
    others.retain(|node| *node != me && engine.detector.hears(*node));
    others.sort_by_key(|node| (*node < me, *node));
    let mut why = "no other node is up".to_owned();
    for node in others {
        let ask = |request| {
            let asked = engine.peers.ask(node, NodeRequest::HistoryCopy { request }, ASK_LIMIT);
            let reply: Result<Result<CopyReply, String>, String> = engine.runtime.block_on(asked);
            reply.and_then(|reply| reply).map_err(std::io::Error::other)
        };
        match LEDGER.history.copy(extent(node), engine.proposer.cluster_ms(), ask) {
            Ok(()) => return Ok(node),
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}
