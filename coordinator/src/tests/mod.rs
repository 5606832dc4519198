//! The coordinator against nodes in this process, on real file systems on loop devices.

mod aged;
mod attributes;
mod bulk;
mod compaction;
mod delegations;
mod first_writes;
mod full_volume;
mod grace;
mod grants;
mod handover;
mod holes;
mod intents;
mod names;
mod node;
mod resent;
mod restores;
pub(crate) mod rig;
mod services;
mod sessions;
mod sharing;
mod snapshot_limits;
mod snapshots;
mod stress;
mod subvolumes;
mod torture;
mod writers;
