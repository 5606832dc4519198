//! Requests about snapshots and clones, which csvd sends through its csvfs to the volume's coordinator, and their replies.
//!
//! Paths are relative to the root of the volume. Taking a snapshot has three steps, so that several volumes can share one
//! instant: [`Request::Begin`] on all of them, then [`Request::Release`], then [`Request::Finish`].

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The directory in a volume's root that holds its snapshots.
pub const DIRECTORY: &str = ".snapshots";
/// The number of snapshots that a volume can hold.
pub const SNAPSHOTS_MAX: usize = 16_384;
/// The number of files and directories in one snapshot or clone.
pub const ENTRIES_MAX: usize = 10_000;
/// No snapshot is taken on a volume of which this percentage is in use.
pub const FULL_PERCENT: u64 = 95;
/// How long csvfs waits for one reply of the coordinator. Longer work takes several calls; see [`Envelope::job`].
pub const CALL_LIMIT: std::time::Duration = std::time::Duration::from_secs(60);

/// The extended attribute that marks a template's disk. The coordinator refuses to open such a file for writing, or to truncate it.
pub const TEMPLATE_ATTRIBUTE: &str = "user.csv-template.1";

/// What the creator of a snapshot records with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// Identifies the contents. A received snapshot has the ID of the one that was sent.
    pub id: Uuid,
    /// The name of its directory.
    pub name: String,
    /// In cluster time.
    pub created_unix_ms: u64,
    /// The files and directories that were selected.
    pub paths: Vec<String>,
    /// All volumes that hold a part of it.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// It came from a stream. The rest of its label is then not trusted.
    #[serde(default)]
    pub is_received: bool,
    /// The name of the schedule that created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The VM that it is a snapshot of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmLabel>,
    /// Orders the received snapshots of one series without a clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival: Option<u64>,
    /// Who created it. Earlier releases recorded only `schedule`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// Paths that did not exist, and that a restore therefore removes. Only the undo snapshot of a restore has some.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<String>,
    /// It has only some of the files below `paths`, so a restore keeps the others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

/// Who has created a snapshot or a backup. Only the owner's retention deletes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Owner {
    /// A user. All users count as one owner.
    Person {
        /// As in the audit trail.
        user: String,
    },
    /// A schedule.
    Schedule {
        /// The ID of its cluster.
        cluster: Uuid,
        /// Survives edits. A new schedule with the same name has another one.
        id: Uuid,
        /// For messages.
        name: String,
    },
    /// A restore, which keeps what it replaces.
    Undo {
        /// In cluster time.
        expires_unix_ms: u64,
    },
}

impl Owner {
    /// True if the same retention applies to the copies of both.
    #[must_use]
    pub fn is(&self, other: &Owner) -> bool {
        match (self, other) {
            (Owner::Schedule { cluster, id, .. }, Owner::Schedule { cluster: theirs, id: same, .. }) => {
                (cluster, id) == (theirs, same)
            }
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

/// The part of a label that describes a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmLabel {
    /// The VM's name at that time.
    pub name: String,
    /// Its resource type.
    pub kind: String,
    /// The properties for its next cold start: those that it was running with, and the pending edits.
    pub properties: std::collections::BTreeMap<String, String>,
    /// The absolute path of each of its files without symbolic links, by the path in its configuration.
    pub files: std::collections::BTreeMap<String, String>,
    /// True if the guest agent had frozen the guest's file systems.
    pub is_quiesced: bool,
    /// The VM's permanent ID. Earlier releases recorded none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<Uuid>,
    /// The backing files of each image, nearest first, by the image's key in `files`. They are in the snapshot too. Earlier
    /// releases captured none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backing: Option<std::collections::BTreeMap<String, Vec<String>>>,
    /// The cluster in which it ran, from which a built-in VM's UUID and MAC addresses are derived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Uuid>,
    /// How often it had failed over to another site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_failovers: Option<u32>,
    /// The policies of the VM and its group, for a restore that recreates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policies: Option<serde_json::Value>,
    /// Set if it is, or will be, a replica. Earlier releases recorded none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<VmPart>,
    /// Of a replica: it is from an administrator of this cluster, so its properties need no consent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_trusted: bool,
}

/// The place of a replica among those that hold one instant of a VM. Each has the files of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPart {
    /// The same for all parts of that instant.
    pub set: Uuid,
    /// The volume that its files belong on at the VM's first site.
    pub volume: String,
    /// The directory that its paths are relative to, as [`VmLabel::files`] spells it.
    pub root: String,
    /// It was taken to move the VM to another site, in either direction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_failback: bool,
    /// The parts were taken one after the other while the VM ran, so they only serve as bases.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mixed: bool,
}

impl VmLabel {
    /// The absolute paths of all its files and backing files.
    #[must_use]
    pub fn captured(&self) -> std::collections::BTreeSet<&String> {
        self.files.values().chain(self.backing_files()).collect()
    }

    /// The backing files of all its images.
    pub fn backing_files(&self) -> impl Iterator<Item = &String> {
        self.backing.iter().flat_map(|chains| chains.values().flatten())
    }
}

/// A complete snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// What its creator recorded.
    pub label: Label,
    /// The number of regular files.
    pub files: u64,
    /// The sum of their sizes.
    pub bytes: u64,
    /// How long writes were paused for it.
    pub pause_us: u64,
    /// A held snapshot is neither pruned nor deleted.
    pub is_held: bool,
    /// The space that no other file or snapshot shares, if that was requested. Not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_bytes: Option<u64>,
    /// Files were lost since it was taken, as in a repair. Only set on request, and not stored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_files: bool,
}

/// One particular snapshot, and not a later one with the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// See [`Label::name`].
    pub name: String,
    /// See [`Label::id`].
    pub id: Uuid,
}

impl Label {
    /// The key of the snapshot with this label.
    #[must_use]
    pub fn key(&self) -> Key {
        Key { name: self.name.clone(), id: self.id }
    }

    /// True if it holds what a restore has replaced.
    #[must_use]
    pub fn is_undo(&self) -> bool {
        matches!(self.owner, Some(Owner::Undo { .. })) && !self.is_received
    }
}

/// What csvfs sends to the coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// What to do.
    #[serde(flatten)]
    pub request: Request,
    /// If present, the coordinator may reply with [`Reply::Working`]. The caller then repeats the request with the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Uuid>,
    /// If present, the request changes nothing unless its sender still drives this task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<crate::task::TaskRef>,
    /// The request or task that it is for, for the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub span: Option<Uuid>,
}

/// Where a measurement of space continues. The default is the start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageCursor {
    /// The name of a snapshot.
    pub name: String,
    /// The index of one of its files.
    pub file: usize,
    /// In bytes.
    pub offset: u64,
}

/// A position in the files below some paths. The default is the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceCursor {
    /// The index of a path.
    pub path: usize,
    /// The index of a file below it.
    pub file: usize,
    /// In bytes.
    pub offset: u64,
}

/// The space that some files take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks {
    /// In blocks that no other file has.
    pub own_bytes: u64,
    /// In blocks that other files have too.
    pub shared_bytes: u64,
}

/// What a restore takes from a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The snapshot.
    pub key: Key,
    /// Files and directories; everything if empty.
    pub paths: Vec<String>,
    /// Existing directories keep their attributes, and the entries that the snapshot lacks.
    pub merges: bool,
}

/// A request to a coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum Request {
    /// Fixes the instant of a snapshot.
    Begin {
        /// What to record.
        label: Box<Label>,
        /// If present, the snapshot consists of this directory's contents instead of the label's paths.
        from: Option<String>,
        /// Writes stay paused until `Release`. The snapshot fails if that takes more than 10 s.
        hold: bool,
        /// An earlier copy is deleted in exchange, so a volume above [`FULL_PERCENT`] accepts it.
        #[serde(default)]
        is_successor: bool,
    },
    /// Lets writes continue.
    Release(Key),
    /// Waits until the snapshot is complete, publishes it durably, and returns it.
    Finish(Key),
    /// Returns a page of snapshots, ordered by name.
    List {
        /// The last name of the previous page.
        after: Option<String>,
        /// Always false. A coordinator of release f544aae6 requires the field.
        #[serde(default)]
        with_usage: bool,
        /// Selects the names that start with this.
        #[serde(default)]
        prefix: String,
        /// Spares the work for those of other VMs. A coordinator of release f544aae6 lists them too.
        #[serde(default)]
        vm: Option<Uuid>,
        /// Also finds [`Snapshot::has_lost_files`].
        #[serde(default)]
        with_check: bool,
    },
    /// Measures a part of the space that snapshots do not share.
    Usage(UsageCursor),
    /// Measures a part of the space of files and directories. One that does not exist takes none.
    Space {
        /// What to measure.
        paths: Vec<String>,
        /// Where to continue.
        from: SpaceCursor,
    },
    /// Sets or clears [`Snapshot::is_held`].
    Hold {
        /// The snapshot.
        key: Key,
        /// The new value.
        is_held: bool,
    },
    /// Deletes a snapshot, or stops its creation. It is no error if it does not exist.
    Delete(Key),
    /// Deletes a snapshot whose record, and therefore ID, cannot be read. An intact one with this name is left alone.
    DeleteDamaged {
        /// The name of its directory.
        name: String,
    },
    /// Keeps all nodes from changing the files that a restore will replace, for as long as the request's task claims them. Fails if one
    /// is open. An [undo snapshot](Label::is_undo) that the task takes contains them.
    Reserve {
        /// What `Replace` will restore.
        selection: Option<Selection>,
        /// The paths to which the task will rename its temporary files.
        files: Vec<String>,
    },
    /// Replaces files with their versions in a snapshot.
    Replace(Selection),
    /// Clones a file or directory, as it is at one instant, to a path that does not exist.
    Clone {
        /// What to clone.
        source: String,
        /// The new path.
        target: String,
    },
    /// Returns a page of the regular files of a snapshot.
    Files {
        /// The snapshot.
        key: Key,
        /// Where to continue.
        skip: usize,
    },
    /// Returns a page of the ranges in which two files of snapshots may differ.
    Compare {
        /// If absent, `new` is compared with an empty file. It may be outside a snapshot.
        old: Option<String>,
        /// Only ranges inside this file are returned.
        new: String,
        /// Where to continue.
        offset: u64,
    },
    /// Defragments a part of a file.
    Compact(crate::compaction::Step),
    /// Makes a part of a file share the blocks of another, where both have the same contents.
    Deduplicate(crate::deduplication::Step),
    /// Lists or changes subvolumes, which need the same kind of volume as snapshots.
    Subvolumes {
        /// What to do.
        request: crate::subvolume::Request,
    },
}

impl Request {
    /// True if the request changes nothing.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(
            self,
            Request::List { .. }
                | Request::Usage(_)
                | Request::Space { .. }
                | Request::Files { .. }
                | Request::Compare { .. }
                | Request::Compact(crate::compaction::Step { dry_run: true, .. })
                | Request::Finish(_)
                | Request::Subvolumes { request: crate::subvolume::Request::List }
        )
    }
}

/// A range of a file that may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// In bytes.
    pub offset: u64,
    /// In bytes.
    pub len: u64,
    /// The range is a hole in the newer file.
    pub is_hole: bool,
}

/// The reply to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "kebab-case")]
pub enum Reply {
    /// The request succeeded.
    Done,
    /// A `Finish`, `Restore` or `Clone` is in progress, and has changed nothing yet.
    Working {
        /// Of the files' sizes.
        percent: u8,
    },
    /// The reply to `Usage`.
    Usage {
        /// Bytes by the name of the snapshot. Those of all pages add up to [`Snapshot::own_bytes`].
        own_bytes: std::collections::BTreeMap<String, u64>,
        /// Where to continue, unless all snapshots have been measured.
        next: Option<UsageCursor>,
    },
    /// The reply to `Space`. The pages add up.
    Space {
        /// For each path.
        blocks: Vec<Blocks>,
        /// The start and end of the shared blocks in the file system, in bytes.
        shared: Vec<(u64, u64)>,
        /// Where to continue, unless all paths have been measured.
        next: Option<SpaceCursor>,
    },
    /// The reply to `Finish`.
    Taken(Box<Snapshot>),
    /// The reply to `List`.
    Page {
        /// False if the volume's file system cannot share blocks.
        is_supported: bool,
        /// Ordered by name.
        snapshots: Vec<Snapshot>,
        /// The names of snapshots whose record cannot be read. The next page may repeat some.
        #[serde(default)]
        damaged: Vec<String>,
        /// More snapshots follow.
        has_more: bool,
        /// The space of deleted files is still being freed.
        #[serde(default)]
        is_freeing: bool,
        /// How much can be written until the volume is [`FULL_PERCENT`] full.
        #[serde(default)]
        room_bytes: u64,
    },
    /// The reply to `Files`.
    Files {
        /// The path and size of each. Bytes that are not UTF-8 become U+FFFD.
        files: Vec<(String, u64)>,
        /// Where to continue, unless these were the last.
        next: Option<usize>,
    },
    /// The reply to `Compare`.
    Changes {
        /// Ordered by offset.
        changes: Vec<Change>,
        /// Where to continue, unless the file ends here.
        next: Option<u64>,
    },
    /// The reply to `Compact`.
    Compacted(crate::compaction::Progress),
    /// The reply to `Subvolumes`.
    Subvolumes(crate::subvolume::Listing),
    /// Nothing was changed.
    Refused(Refusal),
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// For programs.
    pub kind: RefusalKind,
    /// For users.
    pub message: String,
}

/// The kinds of [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RefusalKind {
    /// The volume's file system cannot share blocks.
    Unsupported,
    /// The request can never succeed.
    Invalid,
    /// A path or snapshot does not exist.
    NotFound,
    /// A name is taken, a file is open, or a snapshot is held.
    Conflict,
    /// The volume has too little space, or too many snapshots.
    Full,
    /// The coordinator changed, or a hold expired. Starting again may succeed.
    Interrupted,
    /// A restore has replaced only some of the files. Every other kind means that nothing has changed.
    Incomplete,
}

impl RefusalKind {
    /// A refusal of this kind.
    pub fn because(self, message: impl Into<String>) -> Refusal {
        Refusal { kind: self, message: message.into() }
    }
}

/// The message for a snapshot whose record cannot be read.
#[must_use]
pub fn damage_message(volume: &str, name: &str) -> String {
    format!(
        "snapshot {name} on {volume} cannot be used, because its record is damaged or from a newer release. Copy the \
         files that you need from {DIRECTORY}/{name}, then run `csvctl snapshot delete {name} --volume {volume}`"
    )
}

/// Checks the name of a new snapshot or schedule. The rule keeps names usable in paths, URLs and shell commands.
///
/// # Errors
/// What is wrong with the name.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_alphanumeric() || "-_.+@".contains(c);
    if name.len() <= 128
        && name.starts_with(|c: char| c.is_alphanumeric() || c == '_')
        && name.chars().all(is_allowed)
    {
        return Ok(());
    }
    Err(format!(
        "{name:?} cannot be used as a name: use 1 to 128 bytes of letters, digits and \"-_.+@\", starting with a letter, \
         a digit or \"_\""
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_safe_as_path_components() {
        for good in ["a", "daily-20261228T0500Z", "vor_Änderung", "web@v1.2"] {
            assert_eq!(check_name(good), Ok(()));
        }
        for bad in ["", ".", "..", "-rf", ".hidden", "a/b", "a b", "a\n", &"x".repeat(129)] {
            assert!(check_name(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn an_envelope_and_a_plain_request_can_be_read_as_each_other() {
        let request = Request::Finish(Label::default().key());
        let envelope =
            Envelope { request: request.clone(), job: Some(Uuid::from_u128(1)), task: None, span: None };
        let (new, old) = (serde_json::to_vec(&envelope).unwrap(), serde_json::to_vec(&request).unwrap());
        assert_eq!(serde_json::from_slice::<Envelope>(&new).unwrap(), envelope);
        assert_eq!(serde_json::from_slice::<Request>(&new).unwrap(), request);
        assert_eq!(
            serde_json::from_slice::<Envelope>(&old).unwrap(),
            Envelope { request, job: None, task: None, span: None }
        );
    }

    #[test]
    fn every_shape_of_request_survives_json() {
        let key = Label { name: "s".into(), ..Label::default() }.key();
        let begin = Request::Begin { label: Box::default(), from: None, hold: true, is_successor: false };
        for request in [begin, Request::Release(key.clone()), Request::Hold { key, is_held: true }] {
            assert_eq!(
                serde_json::from_str::<Request>(&serde_json::to_string(&request).unwrap()).unwrap(),
                request
            );
        }
    }
}
