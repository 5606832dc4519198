//! Long administrative operations (decision 072). They run in csvd, in threads of their own, and know the engine as a [`Backend`].
//!
//! ```text
//! API handler ── runner::begin ── record in the database ── runner ── machine (pure) ── a kind's step ── worker
//!                                        └── adoption, when its driver is lost ──┘
//! ```

pub mod addresses;
pub mod adoption;
mod backend;
pub mod backing;
pub mod backup_retention;
pub mod backups;
pub mod deployment;
pub mod drained;
pub mod edits;
pub mod effects;
pub mod guest;
pub mod kinds;
mod ledger;
pub mod machine;
mod migrate;
pub mod names;
mod pace;
pub mod paths;
pub mod placement;
pub mod programs;
pub mod protection;
pub mod proxmox;
pub mod pursuit;
pub mod removed;
pub mod retention;
mod room;
pub mod runner;
mod running;
pub mod running_guests;
mod sharing;
pub mod sites;
pub mod snapshots;
pub mod space;
mod stall;
pub mod tasks;
pub mod templates;
#[cfg(test)]
mod testbed;
pub mod usage;
pub mod vm_disks;
pub mod volume_contents;
pub mod volumes;
pub mod wait;
pub mod watching;
pub mod worker;

pub use backend::{Backend, damage_advice, property_revision, refusal};
pub use ledger::Ledger;
pub use running::Running;

use csv_api_client::model::Problem;
use std::time::Duration;

/// Every failure is something to tell the user.
pub type Result<T> = std::result::Result<T, Problem>;

/// How often a task that waits for the cluster looks at it.
pub const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Reads the reply of another process, such as that of a resource host to a verb.
pub fn decode<T: serde::de::DeserializeOwned>(reply: serde_json::Value) -> Result<T> {
    serde_json::from_value(reply).map_err(Problem::internal)
}
