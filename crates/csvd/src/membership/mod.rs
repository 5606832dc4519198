//! This node as a member of its cluster: joining, heartbeats, self-fencing, the leader's work, and stopping.

pub(crate) mod admission;
pub(crate) mod backup;
pub(crate) mod departure;
pub(crate) mod heartbeats;
pub(crate) mod history;
pub(crate) mod host_probe;
pub(crate) mod join;
pub(crate) mod load;
pub(crate) mod manager;
pub(crate) mod rejoin;
pub(crate) mod reporter;
pub(crate) mod self_fencing;
pub(crate) mod system_disk;
pub(crate) mod version;
