//! Resources and their policies.

use super::policy::{self, OrDefault};
use super::typed::{self, PropertyValue, Quantity};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Resource {
    pub name: String,
    /// Changes with each edit; see `Vm`.
    #[serde(default)]
    pub revision: u64,
    pub kind: String,
    pub group: String,
    /// offline, online pending, online, offline pending, failed or unknown.
    pub state: String,
    pub reason: String,
    pub depends: String,
    /// Returned only to administrators, and without secrets.
    pub properties: BTreeMap<String, String>,
    /// The secret properties that are set, each with a placeholder. Returned only to administrators.
    pub secrets: BTreeMap<String, String>,
    pub node: Option<String>,
    pub since_unix_ms: u64,
    /// It is set to be online with its group.
    pub online: bool,
    /// `depends` as a tree. All entries must be met.
    pub needs: Vec<Dependency>,
    /// Possible owners; empty for all nodes.
    pub possible: Vec<String>,
    pub policy: ResourcePolicy,
    pub checkpoints: Vec<Checkpoint>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[schema(no_recursion)]
pub enum Dependency {
    Resource(String),
    All(Vec<Dependency>),
    Any(Vec<Dependency>),
}

impl Dependency {
    pub fn names(&self, resource: &str) -> bool {
        match self {
            Dependency::Resource(name) => name == resource,
            Dependency::All(parts) | Dependency::Any(parts) => parts.iter().any(|part| part.names(resource)),
        }
    }
}

/// A file or kernel setting that follows its resource to the next node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    pub path: String,
    pub saved_by: Option<String>,
    /// The saved copy: `path`, `node`, `mode`, `uid`, `gid`, `bytes` and `modified_unix_ns`. Null if there is none yet.
    pub saved: Value,
}

/// `ResourcePolicySpec` describes the fields.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ResourcePolicy {
    pub restart_threshold: u32,
    pub restart_period_ms: u64,
    pub restart_delay_ms: u64,
    pub retry_after_ms: u64,
    pub affects_group: bool,
    pub looks_alive_ms: Option<u64>,
    pub is_alive_ms: Option<u64>,
    pub pending_timeout_ms: u64,
    pub deadlock_timeout_ms: u64,
    pub separate_monitor: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ResourcePolicySpec {
    /// Restarts on one node within the restart period before the resource counts as failed there.
    pub restart_threshold: Option<u32>,
    /// The period of the restart threshold.
    #[serde(deserialize_with = "typed::milliseconds")]
    #[schema(value_type = Option<Quantity>)]
    pub restart_period_ms: Option<u64>,
    /// The delay before a restart.
    #[serde(deserialize_with = "typed::milliseconds")]
    #[schema(value_type = Option<Quantity>)]
    pub restart_delay_ms: Option<u64>,
    /// The delay before a retry after its group has failed; 0 or `never` for no retry.
    #[serde(deserialize_with = "policy::retry_field")]
    #[schema(value_type = Option<Quantity>)]
    pub retry_after_ms: Option<u64>,
    /// Its failure fails the group over.
    #[serde(deserialize_with = "typed::switch")]
    pub affects_group: Option<bool>,
    /// The interval of basic health checks, or `default`.
    #[serde(deserialize_with = "policy::interval_field")]
    #[schema(value_type = Option<Quantity>)]
    pub looks_alive_ms: Option<OrDefault<u64>>,
    /// The interval of thorough health checks, or `default`.
    #[serde(deserialize_with = "policy::interval_field")]
    #[schema(value_type = Option<Quantity>)]
    pub is_alive_ms: Option<OrDefault<u64>>,
    /// The timeout for going online or offline, from the last progress.
    #[serde(deserialize_with = "typed::milliseconds")]
    #[schema(value_type = Option<Quantity>)]
    pub pending_timeout_ms: Option<u64>,
    /// The time after which a call counts as hung.
    #[serde(deserialize_with = "typed::milliseconds")]
    #[schema(value_type = Option<Quantity>)]
    pub deadlock_timeout_ms: Option<u64>,
    /// Run it in a resource host of its own.
    #[serde(deserialize_with = "typed::switch")]
    pub separate_monitor: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResourceSpec {
    /// Its type, from `GET /v1/types`. Required for a new resource.
    pub kind: Option<String>,
    /// Required for a new resource.
    pub group: Option<String>,
    /// Null removes a property.
    #[serde(default, deserialize_with = "typed::scalar")]
    #[schema(value_type = BTreeMap<String, PropertyValue>)]
    pub properties: BTreeMap<String, Option<String>>,
    /// Resources that must be online first, such as `[address] and [disk]`.
    pub depends: Option<String>,
    /// Possible owners; empty for all nodes.
    pub possible: Option<Vec<String>>,
    /// Files (absolute paths) and kernel settings (`sysctl:NAME`) that follow the resource.
    pub checkpoints: Option<Vec<String>>,
    #[serde(default)]
    pub policy: ResourcePolicySpec,
    /// Whether it is online when its group is. Defaults to true for a new resource.
    #[serde(default, deserialize_with = "typed::switch")]
    pub online: Option<bool>,
}

/// A verb of the resource's type. Operators can pause, resume, reset and power down VMs, and run the manifest actions of
/// their role. Everything else needs an administrator.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Control {
    pub verb: String,
    #[serde(default)]
    pub arguments: BTreeMap<String, Value>,
}

/// A value whose form is not defined by the API.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Output {
    pub output: Value,
}

#[derive(Debug, Clone, Deserialize, utoipa::IntoParams)]
pub struct ResourceFilter {
    /// Only the resources of this group.
    pub group: Option<String>,
}
