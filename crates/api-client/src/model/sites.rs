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
    /// It hands VMs over when the reply requests that. Earlier releases do not.
    #[serde(default)]
    pub takes_requests: bool,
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
    /// When it was stopped, alone or with its cluster. An older replica lacks its last writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_unix_ms: Option<u64>,
    /// That cluster knows of no replicas of it, so it would start it after an outage without asking.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unguarded: bool,
    /// It has a saved state, and so cannot be handed over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_saved: bool,
}

/// The reply to a `SiteRoster`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TakenVms {
    /// For each VM that has failed over to this cluster since, by its ID, how often it had failed over then.
    #[schema(required = true)]
    pub site_failovers: BTreeMap<String, u32>,
    /// The IDs of those that were removed here.
    pub removed: Vec<String>,
    /// The ID of this cluster.
    pub cluster: String,
    pub map: SiteMap,
    pub requests: Vec<SiteRequest>,
    /// A failover is taking VMs over that are not listed yet, so this reply confirms nothing.
    pub is_taking_over: bool,
}

/// A failover that waits for the other site to hand VMs over.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SiteRequest {
    /// The ID of its task.
    pub id: String,
    pub trust: bool,
    /// By their IDs.
    pub vms: BTreeMap<String, RequestedVm>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestedVm {
    /// It is started here even if it is stopped there.
    pub start: bool,
    /// The volumes here for its files, by those there.
    pub volumes: BTreeMap<String, String>,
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
    /// The failover would fail for it.
    Refused,
}

/// One VM in the plan of a site failover. The plan is in start order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FailoverStep {
    pub vm: String,
    pub action: FailoverAction,
    /// Why it would be refused, and what to do.
    #[serde(default)]
    pub refusal: Option<String>,
    /// The remedies that `refusal` mentions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<super::Advice>,
    /// Its site responds, and would send its last writes. Otherwise those since the replica would be lost.
    #[serde(default)]
    pub lossless: bool,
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

/// This site's names for what the VMs of another site refer to. Failovers and restores apply it, and the way back reverses it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteMap {
    /// Bridges, and the networks of libvirt.
    pub bridges: BTreeMap<String, String>,
    /// ISO images and other read-only disks, or their directories.
    pub paths: BTreeMap<String, String>,
    /// VLAN tags.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub vlans: BTreeMap<String, String>,
    /// The subnets of cloud-init addresses, such as `10.0.0.0/24`. Both have the same prefix length.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub subnets: BTreeMap<String, String>,
}

/// Sets entries of the site map. `null` removes one, and the others stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteMapEdit {
    pub bridges: BTreeMap<String, Option<String>>,
    pub paths: BTreeMap<String, Option<String>>,
    pub vlans: BTreeMap<String, Option<String>>,
    pub subnets: BTreeMap<String, Option<String>>,
}

/// Moves VMs to this site: with all their writes if the other site responds, and otherwise from their replicas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteFailover {
    /// Use only the VMs with replicas on this volume. Each VM gets its disks where its replica is.
    #[serde(deserialize_with = "typed::trimmed")]
    pub volume: Option<String>,
    /// These are started whatever their state at the other site. Without any, the failover plan applies.
    pub vms: Vec<String>,
    /// For one VM: the replica to use instead of the newest. If the other site responds, this needs `force`.
    #[serde(deserialize_with = "typed::trimmed")]
    pub snapshot: Option<String>,
    /// Start copies named `VM-test`. The replication continues.
    #[serde(deserialize_with = "typed::switch")]
    pub test: Option<bool>,
    /// For a test: an isolated bridge for all network cards. Without it, the copies have none.
    #[serde(deserialize_with = "typed::trimmed")]
    pub network: Option<String>,
    /// As for the restore of a backup. Only a replica that was received from a file or pipe needs it.
    #[serde(deserialize_with = "typed::switch")]
    pub trust: Option<bool>,
    /// Use a replica although it is older than its VM's stop.
    #[serde(deserialize_with = "typed::switch")]
    pub accept_loss: Option<bool>,
    /// Use the replicas at once, without asking the other site or checking bridges. That site stops the VMs when it learns of this.
    #[serde(deserialize_with = "typed::switch")]
    pub force: Option<bool>,
}

/// Returns VMs to the site that they have failed over from.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteFailback {
    /// `HOST` as SSH takes it. With `HOST:VOLUME`, all files go to that volume instead of their original ones.
    /// Defaults to the host of the last failback.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub to: Option<String>,
    /// Defaults to all that have failed over to this cluster. Those that were created here can be named too.
    #[serde(default)]
    pub vms: Vec<String>,
    /// As for the restore of a backup, at that site.
    #[serde(default, deserialize_with = "typed::switch")]
    pub trust: Option<bool>,
}

/// One step of a failback or a planned failover, as the site that hands the VMs over requests it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteReturn {
    /// The name of that cluster.
    pub from: String,
    /// In start order.
    pub vms: Vec<ReturnedVm>,
    /// Only stop the old copies here, and check that the VMs can be taken over.
    pub check: bool,
    pub trust: bool,
    /// That site keeps its copies, and expects a failback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_failover: bool,
    /// The ID of the `SiteRequest` that this is for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Why VMs of that request stay there, by their IDs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failures: BTreeMap<String, String>,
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
    /// Identifies the snapshots from which that site had got it. What it has written here since those is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_set: Option<String>,
    /// It was renamed there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_renamed: bool,
}

/// Makes VMs that have failed over to another site this cluster's again, without the data that they have written there.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteReclaim {
    pub vms: Vec<String>,
}

/// This cluster's part in site recovery.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Site {
    pub peers: Vec<SitePeer>,
    /// The VMs here that another site has or may get, and the copies of tests. `GET /v1/failover-plan` lists those of other sites.
    pub vms: Vec<SiteVm>,
    /// As in `SiteSettings`.
    pub start_unanswered: bool,
    /// The default for `to` in a `SiteFailback`.
    pub failback_to: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SitePeer {
    /// The host of a destination, or else the name of the cluster.
    pub name: String,
    /// This cluster replicates VMs to it. Otherwise it replicates VMs here.
    pub is_destination: bool,
    /// The last exchange with it has succeeded, and the next is not overdue.
    pub responds: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SiteVm {
    pub vm: String,
    pub place: SitePlace,
    /// The other site, if it is known.
    pub site: Option<String>,
    /// What to do next.
    pub advice: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SitePlace {
    /// It is here, and has replicas at the other site.
    Here,
    /// It is not started after an outage, because the other site has not responded. `POST /v1/site-starts` starts it.
    Waiting,
    /// It has failed over to this cluster, and can fail back.
    Guest,
    /// It is the copy of a test failover.
    Test,
    /// It has failed over to the other site, which can fail it back.
    Away,
    /// A planned failover has sent it, but the other site has not confirmed that it has it. Repeat that failover there.
    Sent,
    /// A failback has sent it, but has not ended. Repeat the failback.
    Returning,
    /// The other site has reclaimed it. Remove the copy here.
    Reclaimed,
    /// The other site has taken it over, and then removed it. Reclaim or remove the copy here.
    Abandoned,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteSettings {
    /// After an outage, start the replicated VMs even if the other site does not respond within a minute. They may then run at both.
    #[serde(deserialize_with = "typed::switch")]
    pub start_unanswered: Option<bool>,
}
