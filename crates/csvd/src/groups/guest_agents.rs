//! Pings the guest agents that other groups wait for ([`csv_cluster::groups::start_order`]), and reports those that respond.

use super::Groups;
use crate::node::{Callback, LocalNode, Proposer};
use csv_cluster::groups::start_order::awaited_agents;
use csv_vm::verb::Verb;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(1);
const PING_LIMIT: Duration = Duration::from_secs(10);

pub(super) async fn watch(
    node: LocalNode,
    proposer: Proposer,
    groups: Arc<Groups>,
    report_changed: Callback,
) {
    while !node.is_stopping() {
        let awaited = awaited_agents(&node.db.read(), node.me(), proposer.cluster_ms());
        let mut pings = tokio::task::JoinSet::new();
        for (group, (generation, vms)) in awaited {
            let groups = groups.clone();
            pings.spawn(async move {
                for vm in vms {
                    groups
                        .control(&vm, Verb::PingAgent.name(), serde_json::Value::Null, PING_LIMIT)
                        .await
                        .ok()?;
                }
                Some((group, generation))
            });
        }
        let ready: BTreeMap<String, u64> = pings.join_all().await.into_iter().flatten().collect();
        let has_changed = std::mem::replace(&mut *groups.ready.lock(), ready.clone()) != ready;
        if has_changed {
            report_changed();
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
