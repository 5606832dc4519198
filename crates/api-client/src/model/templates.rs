//! Templates, and the VMs that are made from them.

use super::typed;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TemplateSpec {
    /// With false, a template becomes a VM again.
    #[serde(deserialize_with = "typed::switch")]
    pub template: bool,
}

/// Creates VMs from a template. The cloud-init settings that are left out are the template's, except its host name and addresses.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Deployment {
    /// The names of the new VMs, which are also their host names.
    pub vms: Vec<String>,
    /// Create this many for each name, numbered from 1.
    pub count: Option<u32>,
    /// The volume or subvolume on which each gets a directory. Defaults to the template's volume.
    #[serde(deserialize_with = "typed::trimmed")]
    pub volume: Option<String>,
    /// The address of the first VM with its prefix, such as `10.0.0.11/24`. The others get the following ones. Defaults to DHCP.
    #[serde(deserialize_with = "typed::trimmed")]
    pub address: Option<String>,
    #[serde(deserialize_with = "typed::trimmed")]
    pub gateway: Option<String>,
    /// Name servers and search domains, separated by commas.
    #[serde(deserialize_with = "typed::trimmed")]
    pub dns: Option<String>,
    /// A complete network configuration for cloud-init, instead of `address`, `gateway` and `dns`.
    pub network_config: Option<String>,
    /// The name of the guest's default user.
    #[serde(deserialize_with = "typed::trimmed")]
    pub user: Option<String>,
    /// Public keys, one per line.
    pub ssh_keys: Option<String>,
    pub user_data: Option<String>,
    /// Start them when all have been created.
    #[serde(deserialize_with = "typed::switch")]
    pub start: Option<bool>,
}
