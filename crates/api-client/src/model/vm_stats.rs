//! The reply of a running VM to the verb `stats`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What a running VM uses. Counters restart when it starts or moves; rates are the difference of two replies.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmStats {
    /// When its node read the counters.
    pub at_unix_ms: u64,
    /// How long its QEMU had been running then, and its process ID.
    #[serde(default)]
    pub uptime_ms: u64,
    #[serde(default)]
    pub pid: u32,
    #[serde(default)]
    pub paused: bool,
    /// CPU time of the guest and its QEMU.
    pub cpu_time_ms: u64,
    /// Memory that it occupies on its node.
    pub resident_bytes: u64,
    pub disks: Vec<DiskStats>,
    pub interfaces: Vec<GuestInterface>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskStats {
    /// The property that configures it, or its target in libvirt.
    pub name: String,
    pub path: String,
    /// The size that the guest sees.
    pub size_bytes: u64,
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub read_time_ns: u64,
    pub write_time_ns: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GuestInterface {
    pub name: String,
    pub mac: String,
    /// Its IP addresses, as far as they are known.
    pub addresses: Vec<String>,
    /// By the guest. Null for a card of the type `user`.
    #[serde(default)]
    pub received_bytes: Option<u64>,
    #[serde(default)]
    pub sent_bytes: Option<u64>,
}
