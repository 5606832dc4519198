//! Templates, and the VMs that are made from them.

use super::typed::{self, Quantity};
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
/// A VM that an earlier deployment of the template has created is left as it is, so a request can be repeated, also with a higher count.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Deployment {
    /// The names of the new VMs, which are also their host names.
    pub vms: Vec<String>,
    /// Create this many for each name, with a number after it.
    pub count: Option<u32>,
    /// The first number. Defaults to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first: Option<u32>,
    /// Defaults to the template's.
    #[serde(deserialize_with = "typed::mib", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Quantity>)]
    pub memory_mib: Option<u32>,
    /// Defaults to the template's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// The size to which the first disk grows.
    #[serde(deserialize_with = "typed::mib", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Quantity>)]
    pub disk_size_mib: Option<u32>,
    /// The sizes of further disks, which are empty and thin.
    #[serde(deserialize_with = "sizes", skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<Quantity>)]
    pub disks_mib: Vec<u32>,
    /// The VLAN of the first network card, or 0 for none. Defaults to the template's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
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
    /// Start those that have never run, when all have been created.
    #[serde(deserialize_with = "typed::switch")]
    pub start: Option<bool>,
}

fn sizes<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<u32>, D::Error> {
    let all = Vec::<serde_json::Value>::deserialize(from)?;
    all.into_iter().map(|size| typed::mib(size).map_err(serde::de::Error::custom)).collect()
}
