//! Gives orders for groups and resources, and follows the cluster as it carries them out.

pub mod drained;
pub mod placement;
pub mod pursuit;
pub mod rolling_update;
pub mod wait;
pub mod watching;
