//! The host's paths to its LUNs: iSCSI sessions and multipath devices.

pub(crate) mod fencing;
pub(crate) mod iscsi;
pub(crate) mod multipath;
pub(crate) mod scanner;
pub(crate) mod sock_diag;

use crate::node::{AskNode, LocalNode};
use csv_net::Peers;
use csv_requests::check::NodeRequest;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The volumes on this node, as the watchers need them.
pub(crate) trait VolumeDevices: Send + Sync {
    fn devices(&self) -> BTreeMap<String, PathBuf>;
}

/// For another node to read the LUN.
const REPLY_LIMIT: Duration = Duration::from_secs(1);

/// Whether any other node can read the volume's LUN now. Blocks.
pub(crate) fn others_reach(local: &LocalNode, peers: &Peers, volume: &str) -> bool {
    let mut replies = tokio::task::JoinSet::new();
    for node in local.db.read().nodes.values().filter(|node| node.id != local.me() && node.is_up()) {
        let (peers, node, request) =
            (peers.clone(), node.id, NodeRequest::ReadsLun { volume: volume.to_owned() });
        let ask = async move { peers.ask::<bool>(node, request, REPLY_LIMIT).await == Ok(true) };
        replies.spawn_on(ask, &local.runtime);
    }
    local.runtime.block_on(async {
        while let Some(reply) = replies.join_next().await {
            if matches!(reply, Ok(true)) {
                return true;
            }
        }
        false
    })
}
