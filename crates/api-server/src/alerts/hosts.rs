//! Alerts about the hosts themselves: their system disks and clocks.

use super::{Facts, alert};
use csv_api_client::model::{Alert, AlertKind, Severity};
use csv_cluster::failover::DiskSpace;
use csv_types::NodeId;

/// A system disk is filling when less than a tenth is free, unless that is more than this.
const FILLING_BELOW_MIB: u64 = 5 << 10;
const CLOCK_SKEW_MS: u64 = 5_000;

pub(super) fn alerts(facts: &Facts) -> Vec<Alert> {
    let disks =
        facts.view.reports.iter().filter_map(|(node, report)| system_disk(facts, *node, report.system_disk?));
    disks.chain(clock_skew(facts)).collect()
}

fn system_disk(facts: &Facts, node: NodeId, DiskSpace { size_mib, free_mib }: DiskSpace) -> Option<Alert> {
    let filling_below_mib = (size_mib / 10).min(FILLING_BELOW_MIB);
    let name = facts.db.node_name(node);
    let text = format!(
        "The system disk of {name}, which holds the cluster database, has {free_mib} of {size_mib} MiB free"
    );
    let next =
        "Free space there. If the database cannot be written, the node stops and its VMs restart elsewhere.";
    let severity = if free_mib <= filling_below_mib / 10 { Severity::Error } else { Severity::Warning };
    (free_mib < filling_below_mib)
        .then(|| Alert { severity, ..alert(AlertKind::SystemDiskFilling, &name, text, next) })
}

/// No node knows the true time, so this names the two that differ most.
fn clock_skew(facts: &Facts) -> Option<Alert> {
    let offsets =
        facts.view.reports.iter().filter_map(|(node, report)| Some((report.clock_offset_ms?, *node)));
    let ((least_ms, behind), (most_ms, ahead)) = (offsets.clone().min()?, offsets.max()?);
    let skew_ms = most_ms.abs_diff(least_ms);
    let text = format!(
        "The clock of {} is {} s ahead of that of {}",
        facts.db.node_name(ahead),
        skew_ms / 1000,
        facts.db.node_name(behind)
    );
    (skew_ms > CLOCK_SKEW_MS).then(|| {
        alert(AlertKind::ClockSkew, &facts.db.name, text, "Check the time service (NTP) on both nodes.")
    })
}
