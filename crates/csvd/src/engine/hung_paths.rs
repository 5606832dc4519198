//! Has this node fenced from a LUN on which only its own I/O hangs; drives [`csv_cluster::hang`].
//!
//! A hanging write cannot be repeated elsewhere, because it might still land. The fence aborts it, and the node then rejoins
//! the volume like any fenced one.

use super::Engine;
use crate::san::others_reach;
use crate::volumes::LocalVolume;
use csv_cluster::db::Command;
use csv_cluster::hang::{ALONE_MS, Hang};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(2);
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);

pub(super) fn watch(engine: &Arc<Engine>) {
    let mut hangs: BTreeMap<String, Hang> = BTreeMap::new();
    engine.repeat("hung-paths", move |engine| {
        let engine = engine.upgrade().filter(|engine| !engine.is_stopping())?;
        let mut stalled = BTreeMap::new();
        for local in engine.volumes.all().iter().filter(|local| local.agent.needs_fence_if_alone()) {
            let name = &local.name;
            let mut hang = hangs.remove(name).unwrap_or_default();
            if hang.observe(engine.quorum.now_ms(), others_reach(&engine, &engine.peers, name)) {
                request_fence(&engine, local);
            }
            stalled.insert(name.clone(), hang);
        }
        hangs = stalled;
        Some(CHECK_EVERY)
    });
}

fn request_fence(engine: &Engine, local: &LocalVolume) {
    let (name, node) = (local.name.clone(), engine.me());
    let reason =
        format!("its I/O to the LUN hangs, while other nodes have reached the LUN for {} s", ALONE_MS / 1000);
    let (epoch, generation, is_owner) = {
        let db = engine.db.read();
        let Some(volume) = db.volumes.get(&name) else { return };
        let Some(member) = volume.admitted(node) else { return };
        (volume.epoch, member.generation, volume.owner == Some(node))
    };
    if is_owner {
        // The manager moves the volume, and the next owner fences this node.
        return local.agent.report_path_failed();
    }
    let fence = Command::VolumeFence { name, epoch, node, generation, reason };
    if let Err(error) = engine.proposer.propose_blocking(fence, PROPOSE_LIMIT) {
        tracing::debug!(%error, "the fence of this node will be requested again");
    }
}
