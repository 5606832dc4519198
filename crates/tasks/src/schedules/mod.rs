//! Runs the schedules: their snapshots, replicas and prunings, and the alerts about them.

pub(crate) mod alerts;
pub(crate) mod due;
pub mod prune_snapshots;
pub(crate) mod relief;
pub mod replicate;
#[cfg(test)]
mod retention_model;
pub mod scheduler;
pub mod take_snapshot;
#[cfg(test)]
pub(crate) mod testbed;
#[cfg(test)]
mod tests;

pub use alerts::alerts;
