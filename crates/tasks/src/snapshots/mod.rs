//! Snapshots across volumes, snapshots of VMs, and schedules. Each volume's coordinator does the work and holds the records.

mod alerts;
pub mod diff;
mod due;
mod freeze;
#[cfg(test)]
mod limit_tests;
mod relatives;
pub(crate) mod relief;
pub mod replica_set;
pub mod replicas;
#[cfg(test)]
mod retention_model;
pub mod schedule;
#[cfg(test)]
mod schedule_tests;
pub mod scheduler;
pub mod sets;
pub mod store;
#[cfg(test)]
pub(crate) mod testbed;
pub mod transfer;
pub mod undo;
pub mod vm;

pub use alerts::alerts;

/// A time as part of a name, such as `20261228T050000Z`.
pub fn stamp(unix_ms: u64) -> String {
    let time = csv_api_client::text::rfc3339(unix_ms);
    format!("{}Z", time.chars().filter(|c| !"-:".contains(*c)).take(15).collect::<String>())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_stamp_is_a_valid_name() {
        assert_eq!(super::stamp(1_798_434_000_999), "20261228T050000Z");
    }
}
