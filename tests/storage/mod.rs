//! Volumes and their LUNs: failover, paths, growth and repair.

mod around;
mod failover;
mod faults;
mod grow;
mod lun_reuse;
mod path_failover;
mod repair;
mod storage_errors;
mod volumes;
