//! Pings the guest agents that other groups wait for ([`csv_cluster::groups::start_order`]), and reports those that respond.

use crate::engine::Engine;
use csv_cluster::groups::start_order::awaited_agents;
use csv_vm::PING_AGENT;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(1);
const PING_LIMIT: Duration = Duration::from_secs(10);

pub(super) async fn watch(engine: Arc<Engine>) {
    while !engine.is_stopping() {
        let awaited = {
            let db = engine.db.read();
            awaited_agents(&db, engine.me(), engine.proposer.cluster_ms())
        };
        let mut pings = tokio::task::JoinSet::new();
        for (group, (generation, vms)) in awaited {
            let engine = engine.clone();
            pings.spawn(async move {
                for vm in vms {
                    engine
                        .groups
                        .control(&vm, PING_AGENT.0, serde_json::Value::Null, PING_LIMIT)
                        .await
                        .ok()?;
                }
                Some((group, generation))
            });
        }
        let ready: BTreeMap<String, u64> = pings.join_all().await.into_iter().flatten().collect();
        let has_changed = std::mem::replace(&mut *engine.groups.ready.lock(), ready.clone()) != ready;
        if has_changed {
            engine.report_changed();
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
