//! Samples this host's load for its report, which placement and balancing use.

use super::system_disk;
use crate::node::{Callback, LocalNode, Proposer, unix_ms};
use csv_cluster::failover::DiskSpace;
use parking_lot::Mutex;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(5);
/// The node keeps a tenth of its memory for itself, and at least this.
const RESERVED_MIB_MIN: u64 = 512;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) cpus: u32,
    pub(crate) total_mib: u64,
    pub(crate) used_mib: u64,
    /// Of all CPUs together.
    pub(crate) cpu_permille: u32,
    pub(crate) system_disk: Option<DiskSpace>,
    /// Wall clock minus cluster time, which is current only with quorum.
    pub(crate) clock_offset_ms: Option<i64>,
}

#[derive(Debug, Default)]
pub(crate) struct Load(Mutex<Sample>);

impl Load {
    pub(crate) fn get(&self) -> Sample {
        *self.0.lock()
    }
}

impl Sample {
    /// The default for the memory of all VMs together.
    pub(crate) fn for_machines_mib(&self) -> u64 {
        self.total_mib.saturating_sub((self.total_mib / 10).max(RESERVED_MIB_MIN))
    }
}

pub(crate) async fn watch_load(
    node: LocalNode,
    proposer: Proposer,
    load: Arc<Load>,
    report_changed: Callback,
) {
    let mut before = None;
    while !node.is_stopping() {
        let now = cpu_times(&fs::read_to_string("/proc/stat").unwrap_or_default());
        let (total_mib, used_mib) = memory(&fs::read_to_string("/proc/meminfo").unwrap_or_default());
        let cpus =
            std::thread::available_parallelism().map_or(0, |cpus| u32::try_from(cpus.get()).unwrap_or(0));
        let cpu_permille = match (before, now) {
            (Some(before), Some(now)) => busy_permille(before, now),
            _ => 0,
        };
        before = now;
        let state_dir = node.config.state_dir.clone();
        let system_disk =
            tokio::task::spawn_blocking(move || system_disk::space(&state_dir)).await.ok().flatten();
        let clock_offset_ms = node
            .quorum
            .cut_off()
            .is_none()
            .then(|| unix_ms().wrapping_sub(proposer.cluster_ms()).cast_signed());
        *load.0.lock() = Sample { cpus, total_mib, used_mib, cpu_permille, system_disk, clock_offset_ms };
        report_changed();
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// The total and the idle ticks of all CPUs, from `/proc/stat` (proc_stat(5)).
fn cpu_times(stat: &str) -> Option<(u64, u64)> {
    let line = stat.lines().find(|line| line.starts_with("cpu "))?;
    let ticks: Vec<u64> = line.split_whitespace().skip(1).filter_map(|tick| tick.parse().ok()).collect();
    // user, nice, system, idle, iowait, irq, softirq, steal; what guests use is in user already.
    let all = ticks.iter().take(8).sum();
    Some((all, ticks.get(3)? + ticks.get(4)?))
}

fn busy_permille((all_before, idle_before): (u64, u64), (all, idle): (u64, u64)) -> u32 {
    let whole = all.saturating_sub(all_before);
    let busy = whole.saturating_sub(idle.saturating_sub(idle_before));
    (busy * 1000).checked_div(whole).and_then(|permille| u32::try_from(permille).ok()).unwrap_or(0)
}

/// The total and the used memory in MiB, from `/proc/meminfo` (proc_meminfo(5)).
fn memory(meminfo: &str) -> (u64, u64) {
    let mib = |name: &str| {
        let line = meminfo.lines().find(|line| line.split(':').next() == Some(name));
        let kib =
            line.and_then(|line| line.split_whitespace().nth(1)).and_then(|kib| kib.parse::<u64>().ok());
        kib.unwrap_or(0) / 1024
    };
    let total = mib("MemTotal");
    (total, total.saturating_sub(mib("MemAvailable")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_and_memory_are_read_as_the_kernel_writes_them() {
        let before = cpu_times("cpu  100 0 100 700 100 0 0 0 50 0\ncpu0 1 1 1 1\n").unwrap();
        let after = cpu_times("cpu  200 0 200 1400 200 0 0 0 90 0\n").unwrap();
        assert_eq!((before, busy_permille(before, after)), ((1000, 800), 200));
        assert_eq!(busy_permille(after, after), 0);
        let text = "MemTotal:       24576000 kB\nMemFree: 1 kB\nMemAvailable:   12288000 kB\n";
        assert_eq!(memory(text), (24_000, 12_000));
        assert!(cpu_times("").is_none());
    }

    #[test]
    fn the_node_keeps_something_for_itself() {
        let seen = |total_mib| Sample { total_mib, ..Sample::default() }.for_machines_mib();
        assert_eq!((seen(100_000), seen(2_000), seen(100)), (90_000, 1_488, 0));
    }
}
