//! One function for each route. A PUT compares what is wanted with the database, and orders the difference.

pub(crate) mod access;
pub(crate) mod balance;
pub(crate) mod balancers;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod disks;
pub(crate) mod files;
pub(crate) mod groups;
pub(crate) mod growth;
pub(crate) mod libvirt;
pub(crate) mod lines;
pub(crate) mod moves;
pub(crate) mod networks;
pub(crate) mod new_volume;
pub(crate) mod nodes;
pub(crate) mod quorum;
pub(crate) mod renames;
pub(crate) mod resources;
pub(crate) mod schedules;
pub(crate) mod snapshots;
pub(crate) mod subvolumes;
pub(crate) mod types;
pub(crate) mod upkeep;
pub(crate) mod vms;
pub(crate) mod volumes;
pub(crate) mod watch;
