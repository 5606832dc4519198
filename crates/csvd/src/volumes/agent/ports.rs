//! What the agent drives. [`crate::volumes::adapters`] has the real implementations.

use crate::san::fencing::Fencing;
use crate::volumes::copies::WrongDisk;
use anyhow::Result;
use csv_cluster::db::Volume;
use csv_types::admin::{RoleOrder, RoleStatus};
use csv_types::{Epoch, LifeSign, VolumeId};
use std::path::Path;
use std::time::Duration;

/// The volume's csvfs on this node.
pub(crate) trait Csvfs: Send + Sync {
    /// `None` if it does not respond.
    fn status(&self) -> Option<RoleStatus>;
    /// A refusal is a `ClientError::Refused`. After any other error the outcome is unknown.
    fn command(&self, order: RoleOrder) -> Result<()>;
    fn pid(&self) -> Option<i32>;
    /// Whether it is certain that no process runs.
    fn is_absent(&self) -> bool;
    fn has_successor(&self) -> bool;
    /// Allows one start.
    fn permit_start(&self);
}

/// This node's device for the volume's LUN. Each call may block.
pub(crate) trait Lun: Send + Sync {
    fn path(&self) -> &Path;
    /// What has the device mounted or claimed on this node.
    fn user(&self) -> std::io::Result<Option<String>>;
    /// Opens the reservations on the paths that exist now.
    fn fencing(&self) -> Result<Box<dyn Fencing>>;
    /// Completes a registration on all paths.
    fn registered(&self, volume: &str, key: u64);
    /// Keeps a path that returns from registering the key again.
    fn forget_key(&self);
    fn disk_heartbeat(&self) -> Option<LifeSign>;
    /// See [`crate::volumes::copies::wrong_disk`].
    fn wrong_disk(&self, volume: &Volume, known: Option<LifeSign>) -> Option<WrongDisk>;
    /// Whether the volume's label can be read within the limit.
    fn is_readable(&self, id: VolumeId, limit: Duration) -> bool;
    fn mark_unused(&self, epoch: Epoch) -> Result<()>;
}
