//! Groups, their policies and their moves.

use super::policy::{self, AntiAffinity, Failback, OrDefault};
use super::typed::{self, Quantity};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Group {
    pub name: String,
    /// offline, pending, online, partially online, failed or moving.
    pub state: String,
    pub reason: String,
    pub node: Option<String>,
    /// Its requested state is online.
    pub online: bool,
    pub preferred: Vec<String>,
    pub priority: u32,
    pub moving: Option<Movement>,
    pub since_unix_ms: u64,
    /// The group is not monitored, restarted or failed over.
    pub maintenance: bool,
    /// What its start is waiting for.
    pub waits_for: Option<String>,
    pub policy: GroupPolicy,
    /// Increases with each new owner.
    pub generation: u64,
    pub last_node: Option<String>,
    pub placed_unix_ms: u64,
    /// The cluster chose its node, not an administrator, so the failback policy applies.
    pub displaced: bool,
    /// Failures since it was last online.
    pub failures: Vec<GroupFailure>,
    pub failovers_unix_ms: Vec<u64>,
    /// The failover threshold in effect.
    pub failovers_allowed: u32,
    /// Why the cluster has stopped failing it over.
    pub given_up: Option<String>,
    /// The VMs among its resources.
    #[serde(default)]
    pub vms: Vec<String>,
    /// One of them is a template, so the group cannot start.
    #[serde(default)]
    pub has_template: bool,
    /// The site that has one of them, so the group cannot start here.
    #[serde(default)]
    pub away_at: Option<String>,
}

/// A move in progress. Lists report only its target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Movement {
    pub to: String,
    pub progress: String,
    /// Percentage of the guest's memory transferred, 0 to 100.
    pub percent: Option<u8>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupFailure {
    pub node: String,
    pub at_unix_ms: u64,
    pub why: String,
}

/// `GroupSpec` describes the fields.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupPolicy {
    pub preferred: Vec<String>,
    pub persistent: bool,
    pub priority: u32,
    pub start_after: Vec<String>,
    #[serde(default)]
    pub start_after_delay_ms: u64,
    #[serde(default)]
    pub start_after_agent_ms: u64,
    /// Null stands for the default.
    pub failover_threshold: Option<u32>,
    pub failover_period_ms: u64,
    /// Null stands for the cluster's setting.
    pub vm_restart_delay_ms: Option<u64>,
    #[schema(value_type = String)]
    pub failback: Failback,
    pub anti_affinity: Vec<AntiAffinity>,
    pub move_kind: MoveHow,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupSpec {
    /// Preferred owner nodes, in order of preference.
    pub preferred: Option<Vec<String>>,
    /// Groups with a higher priority start first: 0 to 10000, or high (3000), medium (2000), low (1000), no-auto-start (0).
    #[serde(default, deserialize_with = "policy::priority_field")]
    #[schema(value_type = Option<Quantity>)]
    pub priority: Option<u32>,
    #[serde(default, deserialize_with = "typed::switch")]
    pub online: Option<bool>,
    #[serde(default, deserialize_with = "typed::switch")]
    pub maintenance: Option<bool>,
    /// After a restart of the whole cluster, start on the last owner.
    #[serde(default, deserialize_with = "typed::switch")]
    pub persistent: Option<bool>,
    /// Groups that must be online first.
    pub start_after: Option<Vec<String>>,
    /// How long to wait after those groups have come online.
    #[serde(default, deserialize_with = "typed::milliseconds", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Quantity>)]
    pub start_after_delay_ms: Option<u64>,
    /// For how long, at most, to wait for the guest agents of their VMs.
    #[serde(default, deserialize_with = "typed::milliseconds", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Quantity>)]
    pub start_after_agent_ms: Option<u64>,
    /// Failovers allowed within the period, or `default` for the number of nodes minus one.
    #[serde(default, deserialize_with = "policy::count_field")]
    #[schema(value_type = Option<Quantity>)]
    pub failover_threshold: Option<OrDefault<u32>>,
    #[serde(default, deserialize_with = "typed::milliseconds")]
    #[schema(value_type = Option<Quantity>)]
    pub failover_period_ms: Option<u64>,
    /// How long its VMs wait for a lost node to return, or `default` for the cluster's setting.
    #[serde(default, deserialize_with = "policy::interval_field", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Quantity>)]
    pub vm_restart_delay_ms: Option<OrDefault<u64>>,
    /// `never`, `at-once`, or a daily window such as `22:00-04:00`.
    #[schema(value_type = Option<String>)]
    pub failback: Option<Failback>,
    pub anti_affinity: Option<Vec<AntiAffinity>>,
    /// How its VMs move during a drain or failback.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub move_kind: Option<MoveHow>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// Defaults to the most suitable other node.
    pub to: Option<String>,
    /// Defaults to live.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub how: Option<MoveHow>,
}

/// Whether virtual machines keep running, are saved and resumed, or are shut down and restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MoveHow {
    Live,
    Quick,
    Shutdown,
}

/// Whether a node can own a group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Candidate {
    pub node: String,
    pub fit: bool,
    /// The reason for its rank, or the rule that excludes it.
    pub why: String,
}

/// The live migrations that relieve overloaded nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Balance {
    pub moves: Vec<BalanceMove>,
    pub kept: Vec<NotMoved>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BalanceMove {
    pub group: String,
    pub from: String,
    pub to: String,
    pub why: String,
    /// Why the move failed.
    pub failed: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NotMoved {
    pub what: String,
    pub why: String,
}
