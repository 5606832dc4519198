//! The REST API of a node (docs/api.md, decision 055). It runs in csvd, in threads of its own, and knows the engine as a [`Backend`].
//!
//! ```text
//! csvctl, Cockpit, Ansible ── api.http (root) ───────────┬─ router ── routes ── handlers ─┬─ backend
//! browser ── TLS ── csv-web ── web.http (credentials) ───┘                                ├─ tasks
//!                      └── started by `web` ── notify ── alerts ──────────────────────────┴─ monitor
//! ```
//!
//! It keeps nothing that must outlive it: tasks only watch what the database orders, and the rest is in the database.

mod access;
mod admission;
mod alerts;
pub mod audit;
mod backend;
mod call;
mod certificate;
mod drained;
mod file_helper;
mod formatting;
pub mod guest;
mod guests;
mod handlers;
mod images;
mod metrics;
mod monitor;
pub mod names;
mod new_vm;
mod notify;
mod openapi;
mod ports;
mod programs;
mod pursuit;
mod recipients;
#[cfg(test)]
mod reference;
mod router;
mod routes;
mod server;
#[cfg(feature = "testbed")]
pub mod simulated;
mod snapshots;
mod tasks;
mod views;
mod vm_disks;
mod wait;
mod web;

pub use backend::{Backend, refusal};
pub use file_helper::open_files;
pub use routes::description;
pub use server::{Sockets, start};

/// Every failure is something to tell the asker.
pub type Result<T> = std::result::Result<T, csv_admin::model::Problem>;

/// The time by this node's clock on the wall.
fn unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}
