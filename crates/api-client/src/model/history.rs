//! What VMs and volumes have used during the last week, and what takes a volume's space.

use super::Sample;
use super::typed;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct Period {
    /// Its length, up to 8 days. Defaults to an hour.
    pub last_s: Option<u32>,
    /// Its end. Defaults to now.
    pub until_unix_ms: Option<u64>,
}

/// The means of what a VM has used while it ran.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmRates {
    /// 1 is one busy CPU.
    pub cpus: f64,
    pub memory_bytes: f64,
    pub received_bytes_per_s: f64,
    pub sent_bytes_per_s: f64,
    pub reads_per_s: f64,
    pub writes_per_s: f64,
    pub read_bytes_per_s: f64,
    pub written_bytes_per_s: f64,
    /// Null if there was no such I/O.
    pub read_latency_ms: Option<f64>,
    pub write_latency_ms: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmSample {
    /// The start of its step.
    pub at_unix_ms: u64,
    pub rates: VmRates,
}

/// Something that can explain a change of the load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MarkKind {
    /// A VM was live-migrated, or a volume got a coordinator.
    Migration,
    /// A VM was started or restarted, also after a failover or a move that is not live.
    Start,
    Snapshot,
    Backup,
    Pause,
    /// A node's I/O mode for a volume changed.
    IoMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Mark {
    /// The start of its step.
    pub at_unix_ms: u64,
    pub kind: MarkKind,
}

/// The period of a history, and its events.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Timeline {
    pub from_unix_ms: u64,
    pub until_unix_ms: u64,
    /// Between two samples. A step in which nothing was recorded has none.
    pub step_s: u32,
    pub marks: Vec<Mark>,
    /// These nodes did not respond, so what they have recorded is missing.
    pub silent_nodes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmHistory {
    pub timeline: Timeline,
    pub samples: Vec<VmSample>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeHistory {
    pub timeline: Timeline,
    pub samples: Vec<Sample>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LoadMetric {
    #[default]
    Cpu,
    Memory,
    /// Bytes per second, in both directions.
    Network,
    Iops,
    /// Bytes per second that are read and written.
    Throughput,
    /// The mean of reads and writes, in milliseconds.
    Latency,
}

impl VmRates {
    #[must_use]
    pub fn of(&self, metric: LoadMetric) -> f64 {
        let iops = self.reads_per_s + self.writes_per_s;
        match metric {
            LoadMetric::Cpu => self.cpus,
            LoadMetric::Memory => self.memory_bytes,
            LoadMetric::Network => self.received_bytes_per_s + self.sent_bytes_per_s,
            LoadMetric::Iops => iops,
            LoadMetric::Throughput => self.read_bytes_per_s + self.written_bytes_per_s,
            LoadMetric::Latency => {
                let waited = self.reads_per_s * self.read_latency_ms.unwrap_or(0.0)
                    + self.writes_per_s * self.write_latency_ms.unwrap_or(0.0);
                if iops > 0.0 { waited / iops } else { 0.0 }
            }
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct RankingQuery {
    /// cpu, memory, network, iops, throughput or latency. Defaults to cpu.
    #[serde(default, deserialize_with = "typed::keyword")]
    #[param(value_type = Option<String>)]
    pub sort: Option<LoadMetric>,
    /// The length of the period, up to 8 days. Without it and `until_unix_ms`, each running VM's last 10 to 20 s count.
    pub last_s: Option<u32>,
    /// The end of the period. Defaults to now.
    pub until_unix_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RankedVm {
    pub vm: String,
    /// Where it runs now.
    pub node: Option<String>,
    pub rates: VmRates,
    /// The highest value of the sorted metric in one minute, and the start of that minute.
    pub peak: f64,
    pub peak_unix_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Ranking {
    /// Highest mean first. VMs that did not run are omitted.
    pub vms: Vec<RankedVm>,
    /// As in `Timeline`.
    pub silent_nodes: Vec<String>,
}

/// What has become of the VM of a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VmStanding {
    #[default]
    Present,
    /// It belongs to another cluster, which replicates it here.
    Elsewhere,
    Removed,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmSpace {
    pub vm: String,
    /// A removed VM may have the name of a present one.
    #[serde(default)]
    pub standing: VmStanding,
    /// In blocks that only snapshots and replicas have. A block in those of several VMs counts for one of them.
    #[serde(default)]
    pub snapshot_bytes: u64,
    /// In blocks that only this VM's present files have.
    pub own_bytes: u64,
    /// In blocks that snapshots, templates or other VMs have too.
    pub shared_bytes: u64,
}

/// What takes the space of a volume. `own_bytes`, `shared_bytes`, `snapshot_bytes` and `other_bytes` add up to `used_bytes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeSpace {
    pub volume: String,
    pub size_bytes: u64,
    pub used_bytes: u64,
    /// The sum over all VMs.
    pub own_bytes: u64,
    /// The shared blocks of all VMs, each counted once.
    pub shared_bytes: u64,
    /// In blocks that only snapshots have.
    pub snapshot_bytes: u64,
    /// Other files, and the file system's metadata and reserves.
    pub other_bytes: u64,
    /// Most `own_bytes` and `snapshot_bytes` first.
    pub vms: Vec<VmSpace>,
}
