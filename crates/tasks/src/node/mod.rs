//! What every part knows of its node: the database, requests, names, paths and the helper process.

pub(crate) mod backend;
pub mod effects;
pub mod guest;
pub(crate) mod ledger;
pub mod names;
pub(crate) mod pace;
pub mod paths;
pub mod programs;
pub(crate) mod running;
pub(crate) mod stall;
#[cfg(test)]
pub(crate) mod testbed;
pub mod worker;
