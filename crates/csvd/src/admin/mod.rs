//! Serves the requests of administrators, of csvfs and of other nodes that involve more than one part.

mod audit;
pub(crate) mod canonical;
pub(crate) mod commands;
mod open_files;
pub(crate) mod peer_service;
mod renewal;
pub(crate) mod socket;
pub(crate) mod validation;
pub(crate) mod view;
pub(crate) mod volume_requests;

use csv_requests::request::{ClusterReply, ClusterRequest};
use std::sync::Arc;

/// Returns a part of the running node, or the reason why this host is none.
pub(crate) type Current<T> = Arc<dyn Fn() -> anyhow::Result<T> + Send + Sync>;
/// Serves a request about the cluster.
pub(crate) type Dispatch = Arc<dyn Fn(ClusterRequest) -> anyhow::Result<ClusterReply> + Send + Sync>;
