//! What runs on one host and needs its devices, files or processes: facts, validation, setup and repair. It also holds the
//! requests that the host's own csvd answers.

pub mod address;
pub mod check;
pub mod facts;
#[cfg(test)]
mod fake_host;
pub mod fence_test;
pub mod groups;
pub mod history;
pub mod libvirt;
pub mod lun_use;
pub mod node;
pub mod open_files;
pub mod repair;
pub mod request;
pub mod rolling_update;
pub mod services;
pub mod setup;
pub mod terminal;
#[cfg(any(test, feature = "testbed"))]
pub mod testbed;
pub mod validate;
pub mod volume_wait;

pub use csv_cluster::db::is_secret;
pub use csv_cluster::db::redact::NOT_SHOWN;
