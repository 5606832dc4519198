//! The disk with this node's database: its free space, and the report of its failure.

use crate::consensus::Consensus;
use crate::node::{Failed, LocalNode, new_event, unix_ms};
use csv_cluster::db::{Command, EventKind};
use csv_cluster::failover::DiskSpace;
use csv_raft::Stop;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const PROPOSE_LIMIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Enough for the others to elect a leader, if this node was that.
const ATTEMPTS_MAX: u32 = 100;

pub(super) fn space(state_dir: &Path) -> Option<DiskSpace> {
    let fs = rustix::fs::statvfs(state_dir).ok()?;
    let mib = |blocks: u64| blocks.saturating_mul(fs.f_frsize) >> 20;
    Some(DiskSpace { size_mib: mib(fs.f_blocks), free_mib: mib(fs.f_bavail) })
}

/// Waits for the database to fail. The node then sends no more heartbeats, so the others would know only that it is silent.
pub(crate) async fn announce_failure(local: LocalNode, consensus: Arc<Consensus>) {
    let Stop::Fatal(why) = consensus.raft().fatal().await else { return };
    let (node, name) = (local.me(), local.identity.name.clone());
    let reason = format!("its database has stopped: {why}");
    let message = format!(
        "{name} has stopped its I/O because {reason}; free space or repair its system disk, then restart csvd"
    );
    let event = new_event(EventKind::SelfFenced, unix_ms(), Some(node), &name, message);
    // The leader may have declared the node down already, and then keeps its own reason.
    let down = Command::NodeDown { node, incarnation: local.incarnation(), reason, planned: false };
    for command in [down, Command::EventAdd { events: vec![event] }] {
        for _ in 0..ATTEMPTS_MAX {
            match consensus.propose_by_any(command.clone(), PROPOSE_LIMIT).await {
                Err(Failed::NoLeader(_)) if !local.is_stopping() => tokio::time::sleep(RETRY_PAUSE).await,
                Ok(_) | Err(_) => break,
            }
        }
    }
}
