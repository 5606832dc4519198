//! Requests to the csvd of another node.

use csv_net::Peers;
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use serde::de::DeserializeOwned;
use std::time::Duration;

pub(crate) trait AskNode {
    async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: NodeRequest,
        limit: Duration,
    ) -> Result<T, String>;
}

impl AskNode for Peers {
    async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: NodeRequest,
        limit: Duration,
    ) -> Result<T, String> {
        let json = serde_json::to_vec(&request).map_err(|error| error.to_string())?.into();
        let answer = self.admin(node, json, limit).await.map_err(|error| error.to_string())?;
        serde_json::from_slice(&answer).map_err(|error| format!("cannot parse its reply: {error}"))
    }
}
