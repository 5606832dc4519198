//! Dispatches the requests of other nodes' csvd to the parts.

use crate::network::trust;
use crate::node::unix_ms;
use crate::parts::{LEDGER, Parts};
use crate::witness::setup;
use bytes::Bytes;
use csv_net::{Refusal, RefusalKind};
use csv_requests::check::{NodeRequest, Pong};
use serde::Serialize;
use std::sync::Arc;

pub(crate) async fn answer_node(parts: Arc<Parts>, request_json: Bytes) -> Result<Bytes, Refusal> {
    let unknown = |error| failed(format!("this csvd does not know the request: {error}"));
    let (node, volumes, config) = (&parts.node, &parts.volume_requests, parts.node.config.clone());
    match serde_json::from_slice(&request_json).map_err(unknown)? {
        NodeRequest::Members => {
            let nodes = &node.db.read().nodes;
            json(trust::Keys::from_iter(nodes.iter().map(|(id, node)| (*id, node.cert_sha256.clone()))))
        }
        NodeRequest::Applied => json(parts.liveness.consensus.acknowledged().await.map_err(failed)?),
        NodeRequest::Progress => json(LEDGER.progress()),
        NodeRequest::History { query } => {
            blocking(move || LEDGER.history.answer(&query).map_err(|error| error.to_string())).await
        }
        NodeRequest::HistoryCopy { request } => {
            blocking(move || LEDGER.history.keep(&request).map_err(|error| error.to_string())).await
        }
        NodeRequest::Ping => json(Pong { unix_ms: unix_ms() }),
        NodeRequest::Group { request } => {
            json(parts.group_service.answer(serde_json::from_value(request).map_err(unknown)?).await)
        }
        NodeRequest::Check => json(parts.validator.facts().await),
        NodeRequest::Locks { volume } => json(volumes.own_locks(volume).await),
        NodeRequest::OpenFiles { volume, limit } => json(volumes.open_on(node.me(), volume, limit).await),
        NodeRequest::ReadsLun { volume } => json(parts.volumes.reads_lun(&volume).await),
        NodeRequest::HasReleased { volume } => json(!parts.volumes.uses(&volume)),
        NodeRequest::Addresses => json(parts.book.with_hints()),
        NodeRequest::Clients { resource, connections } => {
            parts.clients.remember(resource, connections);
            json(())
        }
        NodeRequest::FenceTest { step } => {
            blocking(move || {
                csv_node_tools::fence_test::perform(&step, &config).map_err(|error| format!("{error:#}"))
            })
            .await
        }
        NodeRequest::SeesWitness { name, id, device } => {
            blocking(move || setup::sees_witness(&config, &name, id, &device)).await
        }
    }
}

fn failed(why: String) -> Refusal {
    Refusal::new(RefusalKind::Failed, why)
}

fn json(reply: impl Serialize) -> Result<Bytes, Refusal> {
    serde_json::to_vec(&reply).map(Bytes::from).map_err(|error| failed(error.to_string()))
}

async fn blocking<T: Serialize>(work: impl FnOnce() -> T + Send + 'static) -> Result<Bytes, Refusal> {
    tokio::task::spawn_blocking(move || json(work())).await.map_err(|error| failed(error.to_string()))?
}
