//! Renames of volumes, and subvolumes.

use super::typed::{self, Quantity};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeRename {
    /// The new name of its directory.
    #[serde(deserialize_with = "typed::trimmed")]
    pub to: String,
}

/// A directory of a volume with its own path and size limit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Subvolume {
    pub name: String,
    /// The `name` of its volume.
    pub volume: String,
    /// Its directory on every node.
    pub path: String,
    /// Absent if it has no limit, or the volume is unavailable.
    pub size_bytes: Option<u64>,
    /// Absent if there is a warning.
    pub used_bytes: Option<u64>,
    /// Why its space is unknown, or not limited.
    pub warning: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SubvolumeSpec {
    /// Required for a new subvolume. It cannot be changed.
    pub volume: Option<String>,
    /// Its limit. 0 removes it.
    #[serde(default, deserialize_with = "typed::mib")]
    #[schema(value_type = Option<Quantity>)]
    pub size_mib: Option<u32>,
}
