//! Backups of VMs, the verification of copies, those of removed VMs, and the failover to another site.

use super::{SnapshotOrigin, typed};
use csv_types::snapshot::Owner;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::{IntoParams, ToSchema};

/// Which copies of a series to keep. One copy can count for several rules.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// The newest ones. At least one is always kept.
    pub keep: u32,
    /// The newest of each of the last hours that have one.
    pub keep_hourly: u32,
    pub keep_daily: u32,
    /// Weeks begin on Monday.
    pub keep_weekly: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub keep_monthly: u32,
    #[serde(skip_serializing_if = "is_zero")]
    pub keep_yearly: u32,
    /// Such as `Europe/Berlin`. Defaults to UTC.
    pub time_zone: Option<String>,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl Retention {
    /// The counts for periods, shortest first, with their names.
    #[must_use]
    pub fn periods(&self) -> [(&'static str, u32); 5] {
        [
            ("hourly", self.keep_hourly),
            ("daily", self.keep_daily),
            ("weekly", self.keep_weekly),
            ("monthly", self.keep_monthly),
            ("yearly", self.keep_yearly),
        ]
    }

    /// The most copies that it keeps.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.periods().iter().map(|(_, count)| u64::from(*count)).sum::<u64>() + u64::from(self.keep)
    }

    #[must_use]
    pub fn newest(keep: u32) -> Retention {
        Retention { keep, ..Retention::default() }
    }

    /// The options that tell csvctl the same.
    #[must_use]
    pub fn options(&self) -> Vec<String> {
        let mut options = vec![format!("--keep={}", self.keep.max(1))];
        let periods = self.periods().into_iter().filter(|(_, count)| *count > 0);
        options.extend(periods.map(|(name, count)| format!("--keep-{name}={count}")));
        let zone = self.time_zone.as_ref().filter(|_| options.len() > 1);
        options.extend(zone.map(|zone| format!("--time-zone={zone}")));
        options
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBackup {
    /// An existing directory, by its absolute path on the node.
    pub directory: String,
    /// Copy everything, not only the changes.
    #[serde(default, deserialize_with = "typed::switch")]
    pub full: Option<bool>,
    /// Begin a new chain after this many backups, from 1 to 100. Defaults to 30.
    pub full_every: Option<u32>,
    /// Make a full backup, and keep no snapshot for the next one.
    #[serde(default, deserialize_with = "typed::switch")]
    pub standalone: Option<bool>,
    /// Use the directory although it lacks the marker that it once had, as with a new disk.
    #[serde(default, deserialize_with = "typed::switch")]
    pub initialize: Option<bool>,
    /// Freeze the guest's file systems if it has an agent. Defaults to true.
    #[serde(default, deserialize_with = "typed::switch")]
    pub freeze: Option<bool>,
    /// Prune the VM's manual backups afterwards.
    pub retention: Option<Retention>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmBackup {
    pub name: String,
    /// The VM's name at that time.
    pub vm: String,
    pub vm_id: String,
    /// The VM's present name, if it is in this cluster. Only lists have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_vm: Option<String>,
    /// Where its files are.
    pub directory: String,
    /// 0 if its manifest cannot be read.
    pub created_unix_ms: u64,
    /// The backup that it needs. Null for a full one.
    pub base: Option<String>,
    /// Of the VM's files.
    pub size_bytes: u64,
    /// Of its own files.
    pub stored_bytes: u64,
    /// How much was read from the volumes.
    pub read_bytes: u64,
    /// The guest agent had frozen the guest's file systems.
    pub quiesced: bool,
    /// Why it cannot be restored. Only a verification reads the data.
    pub damage: Option<String>,
    /// As for a snapshot. Null for a backup of an earlier release.
    #[serde(default)]
    #[schema(value_type = Option<Object>)]
    pub owner: Option<Owner>,
    /// It is not pruned until it is released.
    #[serde(default)]
    pub held: bool,
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct BackupFilter {
    /// By its absolute path on the node.
    pub directory: String,
    /// List only the backups of this VM.
    pub vm: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupVerification {
    pub directory: String,
    /// Defaults to all.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub vm: Option<String>,
    /// Only this backup and those that it needs.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub backup: Option<String>,
    /// A limit for the rate, in MiB/s.
    pub mibps: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupPruning {
    pub directory: String,
    /// Defaults to all.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub vm: Option<String>,
    /// Prune the backups of the schedules with this name, instead of the manual ones.
    #[serde(default, deserialize_with = "typed::trimmed", skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    pub retention: Retention,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupHold {
    pub directory: String,
    /// Needed if several VMs have a backup of this name.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub vm: Option<String>,
    #[serde(deserialize_with = "typed::trimmed")]
    pub backup: String,
    #[serde(deserialize_with = "typed::switch")]
    pub held: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRecovery {
    pub directory: String,
    /// Defaults to the newest.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub backup: Option<String>,
    /// Create a copy with this name, and with its own UUID and MAC addresses.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub name: Option<String>,
    /// The volume for files that the VM does not have now. Defaults to the one with the original's name.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub volume: Option<String>,
    /// Accept properties that can run programs on a node or reach other files, and libvirt definitions.
    #[serde(default, deserialize_with = "typed::switch")]
    pub trust: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicaVerification {
    /// `VOLUME` or `HOST:VOLUME`. Defaults to where the snapshot's schedule replicates.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub to: Option<String>,
    /// A limit for the rate of each side, in MiB/s.
    pub mibps: Option<u32>,
}

/// Announces a stream, before its data is read.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotOffer {
    pub origin: SnapshotOrigin,
    /// The ID of the snapshot that the stream needs.
    pub base: Option<String>,
    pub retention: Option<Retention>,
}

/// When the newest good copies of a VM were taken. Null means that it has none.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Protection {
    pub vm: String,
    pub schedules: Vec<String>,
    pub snapshot_unix_ms: Option<u64>,
    /// Only the replicas of schedules count.
    pub replica_unix_ms: Option<u64>,
    pub backup_unix_ms: Option<u64>,
    pub backup_directory: Option<String>,
}

/// A removed VM that still has copies.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RemovedVm {
    /// Its last name. Other VMs may have it too.
    pub name: String,
    pub id: String,
    pub snapshots: u64,
    /// On the volumes of this cluster.
    pub replicas: u64,
    pub backups: u64,
    /// The size of the files of its backups.
    pub backup_bytes: u64,
    /// The other sites that have replicas of it.
    pub sites: Vec<String>,
    /// Why it may have more copies: a volume or a directory cannot be read.
    pub unknown: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VmPurge {
    /// Succeed although a volume, a backup directory or a site cannot be reached. The copies there stay.
    #[serde(deserialize_with = "typed::switch")]
    pub force: Option<bool>,
}

/// What a purge has deleted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Purged {
    pub snapshots: u64,
    pub replicas: u64,
    pub backups: u64,
}

/// What one schedule still keeps of a removed VM. Here a count of zero keeps nothing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ScheduleRetention {
    #[schema(value_type = Object)]
    pub owner: Owner,
    pub retention: Retention,
}

/// Asks a site to delete replicas of VMs that the sending cluster has removed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaRemoval {
    /// The ID of the sender. Only its replicas are deleted.
    pub cluster: String,
    /// By the VM's ID: the schedules whose replicas expire, or null to delete all replicas.
    pub vms: BTreeMap<String, Option<Vec<ScheduleRetention>>>,
}

/// What has become of the replicas of one VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicasLeft {
    pub deleted: u64,
    pub remaining: u64,
    /// The schedules of the remaining ones.
    pub schedules: BTreeSet<String>,
}
