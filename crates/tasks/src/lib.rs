//! Long administrative operations (decision 072). They run in csvd, in threads of their own, and know it as a [`Backend`].
//!
//! ```text
//! API handler ── runner::begin ── record in the database ── runner ── steps (pure) ── a kind's step ── worker
//!                                        └── adoption, when its driver is lost ──┘
//! ```
//!
//! Each folder imports only those before it: `node`, `runner`, `snapshots`, `config`, `watch`, `volumes`, `vms`, `backups`, `sites`,
//! `removed`, `schedules`. The files beside this one join them.

pub mod adoption;
pub mod backups;
pub mod config;
pub mod kinds;
mod migrate;
pub mod node;
pub mod removed;
pub mod runner;
pub mod schedules;
pub mod sites;
pub mod snapshots;
pub mod space;
pub mod vms;
pub mod volumes;
pub mod watch;

pub use node::backend::{Backend, damage_advice, property_revision, refusal};
pub use node::ledger::Ledger;
pub use node::running::Running;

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
