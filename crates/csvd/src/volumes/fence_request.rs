//! Fences a node at the request of this node's coordinator.

use crate::node::{LocalNode, Proposer};
use anyhow::{Context, Result, bail};
use csv_cluster::db::{ClusterDb, Command, MemberState};
use csv_types::NodeId;
use std::time::{Duration, Instant};

const PROPOSE_LIMIT: Duration = Duration::from_secs(3);

pub(crate) async fn fence_node(
    local: &LocalNode,
    proposer: &Proposer,
    name: &str,
    node: NodeId,
    reason: &str,
    limit: Duration,
) -> Result<()> {
    let deadline = Instant::now() + limit;
    // This node's log may lag, and not show the node's present key.
    if !proposer.comes_back(proposer.next_mark()).await {
        bail!(
            "cannot determine the key of node {node}: a quorum is not responding, or the local log lags behind"
        );
    }
    let (epoch, generation) = {
        let db = local.db.read();
        let volume = db.volumes.get(name).with_context(|| format!("there is no volume {name}"))?;
        if volume.owner != Some(local.me()) {
            bail!("this node no longer coordinates {name}");
        }
        // Without a key it cannot write the LUN.
        let Some(member) = volume.members.get(&node) else { return Ok(()) };
        (volume.epoch, member.generation)
    };
    let command =
        Command::VolumeFence { name: name.to_owned(), epoch, node, generation, reason: reason.to_owned() };
    proposer.propose(command, PROPOSE_LIMIT).await?;
    let is_fenced = |db: &ClusterDb| {
        let member = db.volumes.get(name).and_then(|volume| volume.members.get(&node));
        member.is_none_or(|m| m.generation != generation || m.state == MemberState::Fenced)
    };
    if !local.db.wait_until(deadline.saturating_duration_since(Instant::now()), is_fenced).await {
        bail!("fencing of node {node} was ordered but did not complete within {} s", limit.as_secs());
    }
    Ok(())
}
