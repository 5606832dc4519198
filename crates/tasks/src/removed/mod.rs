//! The snapshots, replicas and backups of removed VMs. A copy belongs to a VM by its ID, so a name only selects among those
//! that no longer exist.
//!
//! | module | job |
//! | --- | --- |
//! | `copies` | finds them, and deletes some |
//! | `expiry` | deletes those that their schedules no longer keep |
//! | `purge` | deletes all |
//! | `remote` | both ends of the deletion at another site |

pub(crate) mod copies;
pub(crate) mod expiry;
pub mod purge;
pub mod remote;
pub mod remove_vm;
#[cfg(test)]
mod tests;

pub use copies::{Owners, list};
