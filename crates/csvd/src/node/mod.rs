//! What this node knows about itself and its cluster.

pub(crate) mod events;
