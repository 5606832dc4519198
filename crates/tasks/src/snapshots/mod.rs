//! Snapshots across volumes. Each volume's coordinator does the work and holds the records.

pub mod diff;
pub(crate) mod freeze;
#[cfg(test)]
mod limit_tests;
pub mod replica_set;
pub mod retention;
pub mod sets;
pub mod store;

use crate::{Backend, Result};
use csv_cluster::db::record::Key;

/// Exists from the first snapshot of a VM on.
pub const VM_SNAPSHOTS: Key<bool> = Key::new("vm-snapshots");

/// Precedes each snapshot of a VM, taken or received.
pub fn note_vm_snapshot(node: &dyn Backend) -> Result<()> {
    node.store(&VM_SNAPSHOTS, &true).map(drop)
}

/// What the names of a VM's snapshots start with.
pub fn prefix(vm: &str) -> String {
    let is_kept = |at: usize, c: char| c.is_alphanumeric() || at > 0 && "-.+".contains(c);
    vm.chars().enumerate().map(|(at, c)| if is_kept(at, c) { c } else { '_' }).chain(['@']).collect()
}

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
