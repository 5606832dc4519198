//! Dispatches the requests of other nodes' csvd to the parts.

use crate::admin::open_files;
use crate::engine::Engine;
use crate::network::trust;
use crate::node::clock::unix_ms;
use crate::witness::setup;
use bytes::Bytes;
use csv_net::{Refusal, RefusalKind};
use csv_node_tools::check::{NodeRequest, Pong};
use std::sync::Arc;

const UNKNOWN_REQUEST: &str = "this csvd does not know the request";

/// Answers another node.
pub(crate) async fn answer_node(engine: &Arc<Engine>, request_json: &[u8]) -> Result<Bytes, Refusal> {
    let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
    let request: NodeRequest = serde_json::from_slice(request_json)
        .map_err(|error| failed(format!("{UNKNOWN_REQUEST}: {error}")))?;
    let json = |answer: Result<Vec<u8>, serde_json::Error>| {
        answer.map(Bytes::from).map_err(|error| failed(error.to_string()))
    };
    match request {
        NodeRequest::Members => {
            let nodes = &engine.db.read().nodes;
            let keys: trust::Keys = nodes.iter().map(|(id, node)| (*id, node.cert_sha256.clone())).collect();
            json(serde_json::to_vec(&keys))
        }
        NodeRequest::Applied => {
            json(serde_json::to_vec(&engine.consensus.acknowledged().await.map_err(failed)?))
        }
        NodeRequest::Progress => json(serde_json::to_vec(&crate::api::LEDGER.progress())),
        NodeRequest::History { query } => {
            let read = tokio::task::spawn_blocking(move || {
                crate::api::LEDGER.history.answer(&query).map_err(|error| error.to_string())
            });
            json(serde_json::to_vec(&read.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::HistoryCopy { request } => {
            let kept = tokio::task::spawn_blocking(move || {
                crate::api::LEDGER.history.keep(&request).map_err(|error| error.to_string())
            });
            json(serde_json::to_vec(&kept.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::Ping => json(serde_json::to_vec(&Pong { unix_ms: unix_ms() })),
        NodeRequest::Group { request } => {
            let request = serde_json::from_value(request)
                .map_err(|error| failed(format!("{UNKNOWN_REQUEST}: {error}")))?;
            json(serde_json::to_vec(&engine.group_service.answer(request).await))
        }
        NodeRequest::Check => json(serde_json::to_vec(&engine.validator.facts().await)),
        NodeRequest::Locks { volume } => {
            json(serde_json::to_vec(&open_files::own_locks(&engine.volumes, volume).await))
        }
        NodeRequest::OpenFiles { volume, limit } => {
            json(serde_json::to_vec(&open_files::local(&engine.config, volume, limit).await))
        }
        NodeRequest::ReadsLun { volume } => {
            json(serde_json::to_vec(&engine.volumes.reads_lun(&volume).await))
        }
        NodeRequest::HasReleased { volume } => json(serde_json::to_vec(&!engine.volumes.uses(&volume))),
        NodeRequest::Addresses => json(serde_json::to_vec(&engine.book.with_hints())),
        NodeRequest::Clients { resource, connections } => {
            engine.clients.remember(resource, connections);
            json(serde_json::to_vec(&()))
        }
        NodeRequest::FenceTest { step } => {
            let config = engine.config.clone();
            let done = tokio::task::spawn_blocking(move || {
                step.perform(&config).map_err(|error| format!("{error:#}"))
            });
            json(serde_json::to_vec(&done.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::SeesWitness { name, id, device } => {
            let engine = engine.clone();
            let seen =
                tokio::task::spawn_blocking(move || setup::sees_witness(&engine.config, &name, id, &device));
            json(serde_json::to_vec(&seen.await.map_err(|error| failed(error.to_string()))?))
        }
    }
}
