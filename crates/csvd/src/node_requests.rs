//! Dispatches the requests of other nodes' csvd to the parts.

use crate::admin::open_files;
use crate::network::trust;
use crate::node::unix_ms;
use crate::parts::{LEDGER, Parts};
use crate::witness::setup;
use bytes::Bytes;
use csv_net::{Refusal, RefusalKind};
use csv_node_tools::check::{NodeRequest, Pong};
use std::sync::Arc;

const UNKNOWN_REQUEST: &str = "this csvd does not know the request";

pub(crate) async fn answer_node(parts: Arc<Parts>, request_json: Bytes) -> Result<Bytes, Refusal> {
    let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
    let request: NodeRequest = serde_json::from_slice(&request_json)
        .map_err(|error| failed(format!("{UNKNOWN_REQUEST}: {error}")))?;
    let json = |answer: Result<Vec<u8>, serde_json::Error>| {
        answer.map(Bytes::from).map_err(|error| failed(error.to_string()))
    };
    match request {
        NodeRequest::Members => {
            let nodes = &parts.node.db.read().nodes;
            let keys: trust::Keys = nodes.iter().map(|(id, node)| (*id, node.cert_sha256.clone())).collect();
            json(serde_json::to_vec(&keys))
        }
        NodeRequest::Applied => {
            json(serde_json::to_vec(&parts.liveness.consensus.acknowledged().await.map_err(failed)?))
        }
        NodeRequest::Progress => json(serde_json::to_vec(&LEDGER.progress())),
        NodeRequest::History { query } => {
            let read = tokio::task::spawn_blocking(move || {
                LEDGER.history.answer(&query).map_err(|error| error.to_string())
            });
            json(serde_json::to_vec(&read.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::HistoryCopy { request } => {
            let kept = tokio::task::spawn_blocking(move || {
                LEDGER.history.keep(&request).map_err(|error| error.to_string())
            });
            json(serde_json::to_vec(&kept.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::Ping => json(serde_json::to_vec(&Pong { unix_ms: unix_ms() })),
        NodeRequest::Group { request } => {
            let request = serde_json::from_value(request)
                .map_err(|error| failed(format!("{UNKNOWN_REQUEST}: {error}")))?;
            json(serde_json::to_vec(&parts.group_service.answer(request).await))
        }
        NodeRequest::Check => json(serde_json::to_vec(&parts.validator.facts().await)),
        NodeRequest::Locks { volume } => {
            json(serde_json::to_vec(&open_files::own_locks(&parts.volumes, volume).await))
        }
        NodeRequest::OpenFiles { volume, limit } => {
            json(serde_json::to_vec(&open_files::local(&parts.node.config, volume, limit).await))
        }
        NodeRequest::ReadsLun { volume } => json(serde_json::to_vec(&parts.volumes.reads_lun(&volume).await)),
        NodeRequest::HasReleased { volume } => json(serde_json::to_vec(&!parts.volumes.uses(&volume))),
        NodeRequest::Addresses => json(serde_json::to_vec(&parts.book.with_hints())),
        NodeRequest::Clients { resource, connections } => {
            parts.clients.remember(resource, connections);
            json(serde_json::to_vec(&()))
        }
        NodeRequest::FenceTest { step } => {
            let config = parts.node.config.clone();
            let done = tokio::task::spawn_blocking(move || {
                step.perform(&config).map_err(|error| format!("{error:#}"))
            });
            json(serde_json::to_vec(&done.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::SeesWitness { name, id, device } => {
            let parts = parts.clone();
            let seen = tokio::task::spawn_blocking(move || {
                setup::sees_witness(&parts.node.config, &name, id, &device)
            });
            json(serde_json::to_vec(&seen.await.map_err(|error| failed(error.to_string()))?))
        }
    }
}
