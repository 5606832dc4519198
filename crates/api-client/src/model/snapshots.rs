//! Snapshots, clones and schedules. Paths are absolute, below the directory of the volumes, unless stated otherwise.

use super::Retention;
use super::typed::{self, Quantity};
use csv_types::snapshot::{Owner, VmPart};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

/// What identifies a snapshot and describes its contents. A received snapshot keeps it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotOrigin {
    /// A UUID. The parts of a snapshot on several volumes have the same one.
    pub id: String,
    pub name: String,
    pub created_unix_ms: u64,
    /// What was selected, relative to the root of the volume.
    pub paths: Vec<String>,
    /// The schedule that created it.
    pub schedule: Option<String>,
    pub vm: Option<SnapshotVm>,
    /// Who created it. Its `kind` is `person` (with `user`), `schedule` (with `name`, `id` and `cluster`) or `undo` (with
    /// `expires_unix_ms`). Absent for a snapshot of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub owner: Option<Owner>,
    /// It has only some of the files below `paths`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// The VM of a snapshot, as it was then.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotVm {
    /// Its permanent ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub name: String,
    /// Its resource type.
    pub kind: String,
    /// Those for its next cold start, with the pending edits. Empty except for administrators.
    pub properties: BTreeMap<String, String>,
    /// The guest agent had frozen the guest's file systems.
    pub quiesced: bool,
    /// The paths of its files without symbolic links, by those in its configuration.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// The backing files of each image, nearest first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backing: Option<BTreeMap<String, Vec<String>>>,
    /// The ID of the cluster in which it ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// How often it had failed over to another site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_failovers: Option<u32>,
    /// Which part of the VM's files this is. The parts of one instant have the same `set`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub part: Option<VmPart>,
    /// The policies of the VM and its group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub policies: Option<serde_json::Value>,
    /// It was taken in this cluster, or received with `--trust`, as from a paired site. A failover accepts all its properties.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusted: bool,
}

/// Announces that a snapshot is about to be replicated.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTransfer {
    /// The destination, if that is another cluster. The snapshot's VM is reported to it from now on.
    pub host: Option<String>,
    /// What `csvctl --json snapshot receive --status` has printed there.
    #[schema(value_type = Object)]
    pub status: serde_json::Value,
}

/// How a replication begins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TransferStart {
    /// Its base and position, as `csvctl snapshot send --resume` takes them.
    pub token: String,
    /// The files that are built from files of the base with other paths.
    pub sources: BTreeMap<String, String>,
    /// If there are such files, the changes since the base.
    pub changes: Option<Vec<FileDiff>>,
    pub notes: Vec<String>,
}

/// A snapshot, or its part on one volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Snapshot {
    #[serde(flatten)]
    pub origin: SnapshotOrigin,
    pub volume: String,
    /// All volumes that hold a part of it.
    pub volumes: Vec<String>,
    /// Where its files can be read.
    pub directory: String,
    pub files: u64,
    /// The sum of the sizes of its files.
    pub size_bytes: u64,
    /// The space that deleting only this snapshot would free. Null unless `usage` was requested.
    pub own_bytes: Option<u64>,
    /// How long writes were paused for it, in microseconds.
    pub pause_us: u64,
    /// It is neither pruned nor deleted until it is released.
    pub held: bool,
    /// It is a copy of a snapshot of another volume.
    pub received: bool,
    /// The present name of its VM, if that is in this cluster. Only lists have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_vm: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Snapshots {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The volumes that can have snapshots.
    pub capable_volumes: Vec<String>,
    /// The volumes that could not be queried, each with the reason.
    pub unavailable_volumes: BTreeMap<String, String>,
    /// The names of the snapshots whose record cannot be read, by volume. They can only be deleted.
    #[serde(default)]
    pub damaged_snapshots: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct SnapshotFilter {
    /// List only the snapshots on this volume.
    pub volume: Option<String>,
    /// List only the snapshots of this VM.
    pub vm: Option<String>,
    /// List only the snapshots whose name starts with this.
    pub prefix: Option<String>,
    /// Compute `own_bytes`, which takes time for each extent. A volume's `snapshot-usage` returns it in pages.
    #[serde(default, deserialize_with = "typed::switch")]
    pub usage: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct SnapshotQuery {
    /// Select only the part on this volume. Required if the name stands for several snapshots.
    pub volume: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct DiffQuery {
    /// Required if the snapshot spans several volumes.
    pub volume: Option<String>,
    /// The snapshot to compare with. Without it, all data counts as added.
    pub from: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct DiffPageQuery {
    /// Required if the snapshot spans several volumes.
    pub volume: Option<String>,
    /// The snapshot to compare with. Without it, all data counts as added.
    pub from: Option<String>,
    /// The `next` of the previous page.
    pub cursor: Option<String>,
}

/// A part of the differences between two snapshots.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiffPage {
    /// The ranges of the last file may continue on later pages.
    pub files: Vec<FileDiff>,
    /// How much has been compared.
    pub percent: u8,
    /// Null on the last page.
    pub next: Option<String>,
}

impl DiffPage {
    /// Adds the files to those of the earlier pages, and returns `next`.
    pub fn append_to(self, all: &mut Vec<FileDiff>) -> Option<String> {
        for file in self.files {
            match all.last_mut() {
                Some(last) if last.path == file.path => last.ranges.extend(file.ranges),
                Some(_) | None => all.push(file),
            }
        }
        self.next
    }
}

#[derive(Debug, Clone, Default, Deserialize, IntoParams)]
pub struct UsagePageQuery {
    /// The `next` of the previous page.
    pub cursor: Option<String>,
}

/// A part of the space that the snapshots of a volume do not share.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UsagePage {
    /// By the name of the snapshot. Add up the values of all pages.
    pub own_bytes: BTreeMap<String, u64>,
    /// Null on the last page.
    pub next: Option<String>,
}

impl UsagePage {
    /// Adds the bytes to those of the earlier pages, and returns `next`.
    pub fn add_to(self, sums: &mut BTreeMap<String, u64>) -> Option<String> {
        self.own_bytes.into_iter().for_each(|(name, bytes)| *sums.entry(name).or_default() += bytes);
        self.next
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    #[serde(deserialize_with = "typed::trimmed")]
    pub name: String,
    /// Files and directories, on any volumes.
    pub paths: Vec<String>,
}

/// Turns a directory that `csvctl snapshot receive` has filled into a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceivedSnapshot {
    pub origin: SnapshotOrigin,
    /// Relative to the root of the volume.
    pub directory: String,
    /// Keep only this many received snapshots of the same schedule.
    pub keep: Option<u32>,
    /// Takes the place of `keep`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRestore {
    /// The files and directories to restore. The default is everything in the snapshot.
    #[serde(default)]
    pub paths: Vec<String>,
    /// Keep the files that were created since, and the attributes of existing directories.
    #[serde(default, deserialize_with = "typed::switch", skip_serializing_if = "Option::is_none")]
    pub merge: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotHold {
    #[serde(deserialize_with = "typed::switch")]
    pub held: bool,
}

/// A regular file that differs between two snapshots.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FileDiff {
    /// Relative to the root of the volume. Bytes that are not UTF-8 become U+FFFD, and such a file always counts as added.
    pub path: String,
    pub change: FileChange,
    pub size_bytes: u64,
    /// Where the contents may differ. Outside these ranges they are equal.
    pub ranges: Vec<ChangedRange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FileChange {
    Added,
    Modified,
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangedRange {
    pub offset_bytes: u64,
    pub length_bytes: u64,
    /// The range has become a hole.
    pub hole: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClone {
    /// A file or directory, also in a snapshot.
    pub source: String,
    /// A path that does not exist. On another volume, or on one without snapshots, a file is copied.
    pub target: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVmSnapshot {
    /// The snapshot is named `VM@NAME`. Defaults to the time.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub name: Option<String>,
    /// Freeze the guest's file systems if it has an agent. Defaults to true.
    #[serde(default, deserialize_with = "typed::switch")]
    pub freeze: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRestore {
    /// A snapshot of the VM, with or without the prefix `VM@`.
    #[serde(deserialize_with = "typed::trimmed")]
    pub snapshot: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmClone {
    /// The name of the new VM.
    #[serde(deserialize_with = "typed::trimmed")]
    pub name: String,
    /// Clone this snapshot instead of the VM's present state.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub snapshot: Option<String>,
    /// The clone is a template.
    #[serde(default, deserialize_with = "typed::switch", skip_serializing_if = "Option::is_none")]
    pub template: Option<bool>,
}

/// A PUT replaces the whole schedule, and a PATCH edits it. It needs one of `paths`, `vm`, `vms`, `all_vms` and `proxmox_guests`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSpec {
    #[serde(default)]
    pub paths: Vec<String>,
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub vm: Option<String>,
    /// The interval. Snapshots are taken at its multiples since 1970, in UTC. With `at`, it is 0 or one day.
    #[serde(default, deserialize_with = "typed::seconds")]
    #[schema(value_type = Quantity, required = true)]
    pub every_s: u32,
    /// How many of the newest snapshots to keep, not counting held ones.
    pub keep: u32,
    /// `VOLUME`, or `HOST:VOLUME` for a volume of another cluster that every node reaches with SSH.
    #[serde(default, deserialize_with = "typed::trimmed")]
    pub replicate_to: Option<String>,
    /// For the files of VMs on these volumes, the volume that replaces the one in `replicate_to`.
    #[serde(default, deserialize_with = "typed::or_empty", skip_serializing_if = "BTreeMap::is_empty")]
    pub map_volumes: BTreeMap<String, String>,
    /// Each VM gets snapshots of its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// As `vms`, for all VMs, also those that are created later.
    #[serde(default, deserialize_with = "typed::switch", skip_serializing_if = "Option::is_none")]
    pub all_vms: Option<bool>,
    /// The IDs of guests of Proxmox VE. Each snapshot holds the disks and configurations of all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxmox_guests: Vec<u32>,
    /// Run daily at this time, such as `02:30`, instead of at an interval.
    #[serde(default, deserialize_with = "typed::trimmed", skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// For `at`, and for the days and weeks of the retention. Defaults to UTC.
    #[serde(default, deserialize_with = "typed::trimmed", skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// See `Retention`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_hourly: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_monthly: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_yearly: Option<u32>,
    /// Which replicas to keep. Defaults to the counts for snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_replicas: Option<Retention>,
    /// Which backups to keep. Defaults to the counts for snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_backups: Option<Retention>,
    /// Also back up each VM to this directory, which every node must have mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_to: Option<String>,
    /// See `NewBackup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_every: Option<u32>,
    /// Verify the newest replica and backup this often.
    #[serde(default, deserialize_with = "typed::seconds", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Quantity>)]
    pub verify_every_s: Option<u32>,
    /// The rate of that, in MiB/s. Defaults to 100; 0 is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_mibps: Option<u32>,
}

impl ScheduleSpec {
    /// Where the files on `volume` are replicated to.
    #[must_use]
    pub fn destination(&self, volume: &str) -> Option<String> {
        let to = self.replicate_to.as_ref()?;
        let host = &to[..to.rfind(':').map_or(0, |at| at + 1)];
        Some(self.map_volumes.get(volume).map_or(to.clone(), |mapped| format!("{host}{mapped}")))
    }

    /// For its snapshots.
    #[must_use]
    pub fn retention(&self) -> Retention {
        let [keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly] =
            [self.keep_hourly, self.keep_daily, self.keep_weekly, self.keep_monthly, self.keep_yearly]
                .map(Option::unwrap_or_default);
        Retention {
            keep: self.keep,
            keep_hourly,
            keep_daily,
            keep_weekly,
            keep_monthly,
            keep_yearly,
            time_zone: self.time_zone.clone(),
        }
    }

    #[must_use]
    pub fn replica_retention(&self) -> Retention {
        self.retention_or_default(self.keep_replicas.as_ref())
    }

    #[must_use]
    pub fn backup_retention(&self) -> Retention {
        self.retention_or_default(self.keep_backups.as_ref())
    }

    fn retention_or_default(&self, own: Option<&Retention>) -> Retention {
        let mut rules = own.cloned().unwrap_or_else(|| self.retention());
        rules.time_zone = rules.time_zone.or_else(|| self.time_zone.clone());
        rules
    }

    /// True if it covers a list of VMs, or all.
    #[must_use]
    pub fn has_members(&self) -> bool {
        self.all_vms == Some(true) || !self.vms.is_empty()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Schedule {
    pub name: String,
    /// For `If-Match`.
    #[serde(default)]
    pub revision: u64,
    pub spec: ScheduleSpec,
    /// When its newest snapshot was taken. With several VMs, this and the following fields describe the one that is worst off.
    pub last_unix_ms: Option<u64>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    /// When the newest snapshot that has reached the replica was taken.
    pub replicated_unix_ms: Option<u64>,
    pub replication_error: Option<String>,
    #[serde(default)]
    pub backed_up_unix_ms: Option<u64>,
    #[serde(default)]
    pub backup_error: Option<String>,
}
