//! One function for each route. A PUT compares what is wanted with the database, and orders the difference.

pub(crate) mod access;
pub(crate) mod cluster;
pub(crate) mod disks;
pub(crate) mod groups;
pub(crate) mod lines;
pub(crate) mod nodes;
pub(crate) mod resources;
pub(crate) mod vms;
pub(crate) mod volumes;
pub(crate) mod watch;
