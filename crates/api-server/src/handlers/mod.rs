//! One function for each route. A PUT compares what is wanted with the database, and orders the difference.

pub(crate) mod access;
pub(crate) mod backups;
pub(crate) mod balance;
pub(crate) mod balancers;
pub(crate) mod batches;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod disk_compactions;
pub(crate) mod disk_imports;
pub(crate) mod disk_moves;
pub(crate) mod disks;
pub(crate) mod files;
pub(crate) mod groups;
pub(crate) mod level;
pub(crate) mod libvirt;
pub(crate) mod lines;
pub(crate) mod moves;
pub(crate) mod networks;
pub(crate) mod new_volume;
pub(crate) mod nodes;
pub(crate) mod quorum;
pub(crate) mod renames;
pub(crate) mod replicas;
pub(crate) mod resources;
pub(crate) mod rolling_updates;
pub(crate) mod schedules;
pub(crate) mod shutdown;
pub(crate) mod snapshots;
pub(crate) mod subvolumes;
pub(crate) mod types;
pub(crate) mod upkeep;
pub(crate) mod vm_devices;
pub(crate) mod vms;
pub(crate) mod volumes;
pub(crate) mod watch;

const JOIN_TOKEN_VALID_S: u64 = 3600;
