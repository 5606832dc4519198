//! What runs on one host and needs its devices, files or processes: facts, validation, setup and repair.

pub mod address;
pub mod facts;
#[cfg(test)]
mod fake_host;
pub mod fence_test;
pub mod node;
pub mod open_files;
pub mod repair;
pub mod rolling_update;
pub mod setup;
pub mod terminal;
pub mod validate;
pub mod volume_wait;

pub use csv_cluster::db::is_secret;
pub use csv_cluster::db::redact::NOT_SHOWN;
