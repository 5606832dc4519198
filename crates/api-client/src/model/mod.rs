//! The bodies of the REST API (docs/api.md). Its OpenAPI description, and the console's types, are made of them.
//!
//! What ends in `Spec` is the body of a PUT. A field that is left out there stays as it is.

mod access;
mod backups;
mod balancers;
mod cluster;
mod directories;
mod files;
mod groups;
mod history;
mod outcome;
mod patch;
pub mod policy;
mod problem_kind;
mod remedy;
mod resources;
mod sites;
mod snapshots;
mod status;
mod templates;
mod typed;
mod types;
mod vm_devices;
mod vm_stats;
mod vms;
mod volumes;

pub use access::*;
pub use backups::*;
pub use balancers::*;
pub use cluster::*;
pub use directories::*;
pub use files::*;
pub use groups::*;
pub use history::*;
pub use outcome::*;
pub use patch::Patch;
pub use problem_kind::ProblemKind;
pub use remedy::*;
pub use resources::*;
pub use sites::*;
pub use snapshots::*;
pub use status::*;
pub use templates::*;
pub use typed::{PropertyValue, Quantity, Scalar};
pub use types::*;
pub use vm_devices::*;
pub use vm_stats::*;
pub use vms::*;
pub use volumes::*;
