//! The REST API of a node (docs/api.md, decision 055). It runs in csvd, in threads of its own, and knows the engine as a [`Backend`].
//!
//! ```text
//! csvctl, Cockpit, Ansible ── api.http (root) ───────────┬─ router ── routes ── handlers ─┬─ backend
//! browser ── TLS ── csv-web ── web.http (credentials) ───┘                                ├─ tasks
//!                      └── started by `web` ── notify ── alerts ──────────────────────────┴─ monitor
//! ```
//!
//! Handlers validate and present. Tasks belong to `csv-tasks`, and all that must outlive csvd is in the database.

mod access;
mod admission;
mod alerts;
pub mod audit;
mod body;
mod call;
mod certificate;
mod file_helper;
mod guests;
mod handlers;
mod images;
mod metrics;
mod monitor;
mod new_vm;
mod notify;
mod openapi;
mod ports;
mod provider_sessions;
mod recipients;
mod recorder;
pub mod records;
#[cfg(test)]
mod reference;
mod restarts;
mod revision;
mod route;
mod router;
mod routes;
mod saved;
mod server;
#[cfg(feature = "testbed")]
pub mod simulated;
mod views;
mod watched;
mod web;

use csv_tasks::node::programs;
pub use csv_tasks::node::{guest, names};
pub use csv_tasks::{Backend, Result, refusal};
pub use file_helper::open_files;
pub use routes::description;
pub use server::{Sockets, start};

/// The time by this node's clock on the wall.
fn unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}
