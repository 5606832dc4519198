//! Has this node fenced from a LUN on which only its own I/O hangs; drives [`csv_cluster::hang`].
//!
//! A hanging write cannot be repeated elsewhere, because it might still land. The fence aborts it, and the node then rejoins
//! the volume like any fenced one.

use super::{LocalVolume, Volumes};
use crate::node::{LocalNode, Proposer};
use crate::san::others_reach;
use csv_cluster::db::Command;
use csv_cluster::hang::{ALONE_MS, Hang};
use csv_net::Peers;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(2);
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);

pub(crate) fn watch(node: &LocalNode, proposer: Proposer, peers: Peers, volumes: Arc<Volumes>) {
    let mut hangs: BTreeMap<String, Hang> = BTreeMap::new();
    node.repeat("hung-paths", move |node| {
        let mut stalled = BTreeMap::new();
        for local in volumes.all().iter().filter(|local| local.agent.needs_fence_if_alone()) {
            let name = &local.name;
            let mut hang = hangs.remove(name).unwrap_or_default();
            if hang.observe(node.quorum.now_ms(), others_reach(node, &peers, name)) {
                request_fence(node, &proposer, local);
            }
            stalled.insert(name.clone(), hang);
        }
        hangs = stalled;
        CHECK_EVERY
    });
}

fn request_fence(this: &LocalNode, proposer: &Proposer, local: &LocalVolume) {
    let (name, node) = (local.name.clone(), this.me());
    let reason =
        format!("its I/O to the LUN hangs, while other nodes have reached the LUN for {} s", ALONE_MS / 1000);
    let (epoch, generation, is_owner) = {
        let db = this.db.read();
        let Some(volume) = db.volumes.get(&name) else { return };
        let Some(member) = volume.admitted(node) else { return };
        (volume.epoch, member.generation, volume.owner == Some(node))
    };
    if is_owner {
        // The manager moves the volume, and the next owner fences this node.
        return local.agent.report_path_failed();
    }
    let fence = Command::VolumeFence { name, epoch, node, generation, reason };
    if let Err(error) = proposer.propose_blocking(fence, PROPOSE_LIMIT) {
        tracing::debug!(%error, "the fence of this node will be requested again");
    }
}
