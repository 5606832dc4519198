//! What a second site knows about the VMs of the first.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// All VMs of a cluster that replicates here. Its leader sends this after each change, and every minute.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SiteRoster {
    /// The ID of that cluster.
    pub cluster: String,
    pub vms: Vec<RosterVm>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RosterVm {
    pub id: String,
    pub name: String,
    /// Its requested state is running.
    pub online: bool,
    pub priority: u32,
    /// The VMs that it starts after.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_after: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_after_delay_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_after_agent_ms: Option<u64>,
}

/// What a site failover that names no VMs does with one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailoverAction {
    Start,
    /// It is created and stays stopped, because it is stopped at its site or has the priority `no-auto-start`.
    Create,
    /// It is skipped, because it was removed at its site.
    Removed,
    /// It is skipped, because it has no replica.
    NoReplica,
}

/// One VM in the plan of a site failover. The plan is in start order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FailoverStep {
    pub vm: String,
    pub action: FailoverAction,
    /// Its newest replica.
    pub replica: Option<String>,
    /// When that was taken.
    pub replica_unix_ms: Option<u64>,
    /// Null if its site has not reported it, as for a replica that was sent by hand.
    pub priority: Option<u32>,
    pub start_after: Vec<String>,
    /// When its site last reported its VMs.
    pub reported_unix_ms: Option<u64>,
}
