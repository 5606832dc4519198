//! Load balancers and their back ends.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A resource of the type `LoadBalancer`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Balancer {
    pub name: String,
    pub backends: Vec<BalancerBackend>,
    /// Why its back ends are unknown, such as that it is offline.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BalancerBackend {
    /// With its port.
    pub address: String,
    /// Absent for a server outside the cluster.
    pub node: Option<String>,
    pub state: BackendState,
    /// The result of the last health check.
    pub check: String,
    /// Connections or calls in progress.
    pub connections: u64,
    /// Connections or calls since the balancer started on its node.
    pub total: u64,
}

/// Only a back end that is `up` gets new connections. It is `draining` while its node is paused or drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BackendState {
    Up,
    Down,
    Draining,
    NodeDown,
}
