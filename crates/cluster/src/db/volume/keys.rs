//! The names of all properties that belong to a volume. They are part of the database format.

use crate::db::Growth;
use crate::db::record::Kind;
use csv_types::{LifeSign, NodeId};

macro_rules! keys {
    ($($(#[$doc:meta])* $visibility:vis $function:ident = $suffix:literal;)*) => {$(
        $(#[$doc])*
        #[must_use]
        $visibility fn $function(volume: &str) -> String {
            format!("volume.{volume}.{}", $suffix)
        }
    )*};
}

keys! {
    pub(super) redirect_key = "redirect";
    pub(super) redirect_nodes_key = "redirect-nodes";
    pub(super) maintenance_key = "maintenance";
    pub(super) control_key = "control";
    pub(super) repair_prefix = "repair-";
    /// Exists from a failure of the file system until it has been checked.
    pub check_key = "check";
    /// Why the volume stays with an owner that has a fault.
    pub stays_key = "stays";
    /// Since when (Unix ms) that owner has had no fault.
    pub(crate) well_key = "well-since";
    /// How often the volume has become `Failed` since it was last online or taken offline.
    pub(crate) times_failed_key = "times-failed";
    /// Describes damage to the file system or label.
    pub damage_key = "damage";
    /// A disk heartbeat that the LUN is known to have reached. A disk with an older one is a copy.
    pub sign_key = "sign";
    /// When the volume was last trimmed, by the cluster's clock.
    pub trimmed_key = "trimmed";
    /// Holds a [`crate::db::Growth`].
    pub grow_key = "grow";
    /// Requests that all nodes read the size of the LUN. It stays, with a new value for each request, so that nodes that return
    /// read it too.
    pub rescan_key = "rescan";
}

/// Those that hold more than free text.
#[must_use]
pub fn kinds() -> [Kind; 6] {
    [
        Kind::list::<u32>(redirect_nodes_key("*")),
        Kind::parsed::<u64>(well_key("*")),
        Kind::parsed::<u64>(times_failed_key("*")),
        Kind::parsed::<u64>(trimmed_key("*")),
        Kind::parsed::<LifeSign>(sign_key("*")),
        Kind::parsed::<Growth>(grow_key("*")),
    ]
}

/// A node's reply to [`rescan_key`]: the request's value, then the size of the LUN there (0 without a path) and by how much the
/// volume could grow, in bytes; or `-` and why it must not grow.
#[must_use]
pub fn seen_key(volume: &str, node: NodeId) -> String {
    format!("volume.{volume}.seen.{}", node.0)
}

/// Exists while this node repairs the volume.
#[must_use]
pub fn repair_key(volume: &str, node: NodeId) -> String {
    format!("{}{}", repair_prefix(volume), node.0)
}
