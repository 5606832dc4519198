//! The file operations, grouped by what they act on. [`crate::request::rules`] has what else must be known of each.

mod answers;
mod attributes;
mod data;
mod delegated;
mod locks;
pub(crate) mod names;
mod remove;

pub(crate) use answers::Answers;
pub(crate) use attributes::Attributes;
pub(crate) use data::FileData;
pub use delegated::DIRECTORY_DELEGATIONS_LEVEL;
pub(crate) use delegated::Delegator;
pub(crate) use locks::Locking;
pub(crate) use names::Namespace;
