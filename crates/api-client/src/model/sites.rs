//! The failover between two sites, and what each knows about the other's VMs.

use super::typed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

/// All VMs of a cluster that replicates here. Its leader sends this after each change, and every 15 seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SiteRoster {
    /// The ID of that cluster.
    pub cluster: String,
    /// Its name.
    pub name: String,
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
    /// How often it had failed over when that cluster last got it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_failovers: Option<u32>,
}

/// The reply to a `SiteRoster`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TakenVms {
    /// For each VM that has failed over to this cluster since, by its ID, how often it had failed over then.
    pub site_failovers: BTreeMap<String, u32>,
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
    /// It is skipped, because it belongs to this cluster, as after a failover.
    Present,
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
    /// The volumes that get its disks.
    pub volumes: Vec<String>,
    /// The bridges that a built-in VM needs here.
    pub bridges: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct PlanFilter {
    /// Omit the VMs whose replicas are all on other volumes.
    pub volume: Option<String>,
}

/// This site's names for what the VMs of another site refer to. A failover applies it, and a failback reverses that.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteMap {
    /// Bridges, and the networks of libvirt.
    pub bridges: BTreeMap<String, String>,
    /// ISO images and other read-only disks, or their directories.
    pub paths: BTreeMap<String, String>,
}

/// Sets entries of the site map. `null` removes one, and the others stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteMapEdit {
    pub bridges: BTreeMap<String, Option<String>>,
    pub paths: BTreeMap<String, Option<String>>,
}

/// Starts VMs from their replicas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteFailover {
    /// Use only the VMs with replicas on this volume. Each VM gets its disks where its replica is.
    #[serde(deserialize_with = "typed::trimmed")]
    pub volume: Option<String>,
    /// These are started whatever their state at the other site. Without any, the failover plan applies.
    pub vms: Vec<String>,
    /// For one VM: the replica to use. Defaults to the newest.
    #[serde(deserialize_with = "typed::trimmed")]
    pub snapshot: Option<String>,
    /// Start copies named `VM-test`. The replication continues.
    #[serde(deserialize_with = "typed::switch")]
    pub test: Option<bool>,
    /// For a test: an isolated bridge for all network cards. Without it, the copies have none.
    #[serde(deserialize_with = "typed::trimmed")]
    pub network: Option<String>,
    /// As for the restore of a backup.
    #[serde(deserialize_with = "typed::switch")]
    pub trust: Option<bool>,
    /// Fail over although the other site still reports that the VMs run. It stops them when it learns of that.
    #[serde(deserialize_with = "typed::switch")]
    pub force: Option<bool>,
}

/// Returns VMs to the site that they have failed over from.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteFailback {
    /// `HOST` as SSH takes it. With `HOST:VOLUME`, all files go to that volume instead of their original ones.
    #[serde(deserialize_with = "typed::trimmed")]
    pub to: String,
    /// Defaults to all that have failed over to this cluster.
    #[serde(default)]
    pub vms: Vec<String>,
    /// As for the restore of a backup, at that site.
    #[serde(default, deserialize_with = "typed::switch")]
    pub trust: Option<bool>,
}

/// One step of a failback, as the site that gives the VMs back requests it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteReturn {
    /// The name of that cluster.
    pub from: String,
    /// In start order.
    pub vms: Vec<ReturnedVm>,
    /// Only stop the VMs here, and check that they can be taken back.
    pub check: bool,
    pub trust: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReturnedVm {
    pub vm: RosterVm,
    /// Identifies the replicas that were sent for it.
    pub set: String,
    pub map: SiteMap,
    /// The original paths within their volumes of the files that the failover has renamed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub first_paths: BTreeMap<String, String>,
}

/// Makes VMs that have failed over to another site this cluster's again, without the data that they have written there.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteReclaim {
    pub vms: Vec<String>,
}
