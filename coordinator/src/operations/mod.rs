//! What a node can ask for, an operation a function: names, attributes, data, locks. [`dispatch`] finds the function, [`rules`] has what else is to be
//! known of each.

mod answers;
mod attributes;
mod data;
pub(crate) mod dispatch;
pub(crate) mod durable;
mod locks;
mod names;
pub(crate) mod once;
mod remove;
pub(crate) mod rules;
pub(crate) mod uncommitted;
pub(crate) mod writers;
