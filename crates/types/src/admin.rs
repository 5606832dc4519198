//! The admin protocol between csvctl, csvd and csvfs on one node: one JSON object per line over a Unix stream
//! socket, one answer line per request. `csvd` listens on `<run_dir>/csvd.sock` and passes volume requests on
//! to the volume's csvfs, which listens on `<run_dir>/<volume>.sock`. Requests about the cluster are in `csv-api-client`.

use crate::config::NodeConfig;
use crate::ids::{Epoch, LifeSign, NodeId, VolumeId};
use crate::mode::Mode;
use serde::{Deserialize, Serialize};

/// What a csvfs says on its standard output that is ready to take the place of another one; else the line says why it is not.
pub const SUCCESSOR_READY: &str = "ready";

/// Longest request, and longest answer of csvfs, in bytes.
pub const LINE_BYTES_MAX: usize = 4 << 20;
/// Longest answer of csvd, in bytes: the whole database, which is as long as a snapshot may be.
pub const ANSWER_BYTES_MAX: usize = 256 << 20;

/// A request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "kebab-case")]
pub enum Request {
    /// State of a volume (or of all) on every node.
    State {
        /// Only this volume.
        volume: Option<String>,
    },
    /// File-system redirection on request, for the whole volume.
    Redirect {
        /// Volume name.
        volume: String,
        /// On or off.
        on: bool,
        /// Only this node; all nodes when absent.
        node: Option<String>,
    },
    /// Maintenance: data operations wait, metadata stays readable.
    Maintenance {
        /// Volume name.
        volume: String,
        /// On or off.
        on: bool,
    },
    /// Inject a fault into this node's path to the LUN (lab and tests).
    Fault {
        /// Volume name.
        volume: String,
        /// What to do to the path.
        fault: PathFault,
    },
    /// As a power cut: shut the file system down without flushing its log, then end at once.
    Crash {
        /// Volume name.
        volume: String,
    },
    /// Where a file lies on the LUN (tests, support).
    Map {
        /// Volume name.
        volume: String,
        /// Path below the volume's mount point.
        path: String,
    },
    /// Tell the LUN which blocks are free. csvfs works for about a second and says where to go on.
    Trim {
        /// Volume name.
        volume: String,
        /// Where to go on in the file system, in bytes.
        from: u64,
    },
    /// A request about snapshots or clones, for the volume's coordinator.
    Snapshot {
        /// Volume name.
        volume: String,
        /// What to do.
        what: crate::snapshot::Request,
        /// See [`crate::snapshot::Envelope::job`].
        #[serde(default)]
        job: Option<uuid::Uuid>,
        /// See [`crate::snapshot::Envelope::task`].
        #[serde(default)]
        task: Option<crate::task::TaskRef>,
        /// The request or task that it is for, for the log.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        span: Option<uuid::Uuid>,
        /// How long to wait for the reply, if less than [`crate::snapshot::CALL_LIMIT`].
        #[serde(default)]
        limit: Option<std::time::Duration>,
    },
    /// A coordinator's question to its csvd.
    Task {
        /// Volume name.
        volume: String,
        /// The task's ID.
        id: uuid::Uuid,
        /// The question.
        query: crate::task::Query,
    },
    /// End csvfs in good order, so that the one that is installed now goes on with its work.
    Renew {
        /// Volume name.
        volume: String,
    },
    /// Who holds locks on files of a volume, and who waits. csvfs answers for its node, csvd for all.
    Locks {
        /// Volume name.
        volume: String,
    },
    /// Recent events of this node, oldest first.
    Events {
        /// Only events with a greater number.
        after: u64,
    },
    /// Who coordinates the volume: an order of csvd to csvfs.
    Role {
        /// Volume name.
        volume: String,
        /// What to be.
        order: RoleOrder,
    },
    /// What csvfs is for the volume.
    RoleStatus {
        /// Volume name.
        volume: String,
    },
    /// csvfs has events for csvd, and may be something else than before.
    News {
        /// Volume name.
        volume: String,
    },
    /// A node does not give back what it was lent: csvfs asks csvd to have it fenced. Answered when the node can write the
    /// LUN no more, or with an error.
    Fence {
        /// Volume name.
        volume: String,
        /// Epoch of the coordinator that asks.
        epoch: Epoch,
        /// Who.
        node: NodeId,
        /// Why.
        reason: String,
    },
    /// Clean stop.
    Stop,
}

/// What csvfs is to be for its volume. Orders may be repeated: one that is carried out already is answered with `Ok`.
/// An order of an earlier epoch than the last one is refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "role", rename_all = "kebab-case")]
pub enum RoleOrder {
    /// Coordinate the volume. The former coordinator is known to be unable to write. Answered when others can connect.
    Take(TakeOrder),
    /// Hand the volume over: finish, write, unmount. Nothing is lost to anybody. Answered when it is unmounted.
    HandOver {
        /// Epoch of the ownership that ends.
        epoch: Epoch,
    },
    /// Another node coordinates the volume. A coordinator of an earlier epoch stops at once, without writing.
    Follow {
        /// Epoch of the coordinator.
        epoch: Epoch,
        /// The coordinator.
        owner: NodeConfig,
        /// All nodes of the cluster.
        nodes: Vec<NodeConfig>,
        /// This node's key on the LUN, if it has one.
        #[serde(default)]
        key: Option<u64>,
        /// The LUN could not be registered on: data goes through the coordinator until another order says otherwise.
        #[serde(default)]
        unregistered: bool,
        /// The disk that csvfs has is not the volume's LUN, in words: it is left alone. Absent: nothing speaks against it.
        #[serde(default)]
        wrong_disk: Option<String>,
    },
    /// These nodes can write the LUN no more (coordinator).
    Gone {
        /// Epoch of the coordinator.
        epoch: Epoch,
        /// Who.
        nodes: Vec<NodeId>,
    },
    /// The csvfs of these nodes, and of no others, runs and does not answer (coordinator): what others need is not waited for there.
    Hung {
        /// Epoch of the coordinator.
        epoch: Epoch,
        /// Who.
        nodes: Vec<NodeId>,
    },
    /// Nodes have joined or left the cluster, or its feature level was raised.
    Nodes {
        /// All of them now.
        nodes: Vec<NodeConfig>,
        /// See [`TakeOrder::feature_level`].
        #[serde(default)]
        feature_level: u32,
    },
    /// At which addresses this node is to be reached.
    Listen {
        /// All of them.
        at: Vec<std::net::IpAddr>,
    },
    /// Which way the control protocol is to take.
    Control {
        /// The way.
        by: ControlChoice,
    },
    /// The administrator has taken the volume offline, or wants it again: meanwhile programs are told at once that it is not there.
    Offline {
        /// Is it offline by his order?
        on: bool,
    },
    /// This node may be presumed dead: no direct I/O from now on, and a coordinator stops at once, without writing. Ends with
    /// `Take` or `Follow`.
    Suspend {
        /// Why.
        reason: String,
    },
}

/// See [`RoleOrder::Take`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TakeOrder {
    /// Number of the ownership: greater than any before.
    pub epoch: Epoch,
    /// The ID that the LUN's label must have. The csvd of an earlier release sends none.
    #[serde(default)]
    pub volume_id: Option<VolumeId>,
    /// This node's key on the LUN, if there are reservations.
    #[serde(default)]
    pub key: Option<u64>,
    /// All nodes of the cluster.
    pub nodes: Vec<NodeConfig>,
    /// The cluster's feature level, which decides the formats that a coordinator may write.
    #[serde(default)]
    pub feature_level: u32,
    /// Nodes that can write the LUN no more: nobody waits for what they held.
    pub gone: Vec<NodeId>,
    /// Everybody who is not `nodes` less `gone` is known to be fenced, so the guards against another node that has the
    /// file system mounted need not wait. Else they do.
    pub certain: bool,
    /// The file system failed under its last owner, and has to be checked before it is mounted.
    #[serde(default)]
    pub check: bool,
    /// The LUN has grown to that size, in bytes, and all nodes know; the volume is to grow with it.
    #[serde(default)]
    pub grow: Option<u64>,
    /// Orders that stand.
    #[serde(default)]
    pub redirect_all: bool,
    /// Nodes for which file-system redirection is on.
    #[serde(default)]
    pub redirect_nodes: Vec<NodeId>,
    /// Data operations wait.
    #[serde(default)]
    pub maintenance: bool,
}

/// A fault of this node's path to the LUN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathFault {
    /// No fault.
    Heal,
    /// Every I/O fails.
    Fail,
    /// Every I/O takes this much longer, in milliseconds.
    DelayMs(u64),
    /// This many more I/Os succeed, then every I/O fails.
    ErrorAfter(u64),
    /// Every I/O that touches these bytes of the LUN fails, as a damaged block does. All others succeed.
    Damaged {
        /// Where they begin, in bytes.
        at: u64,
        /// How many they are.
        len: u64,
    },
    /// The next flush fails, as that of a device which has lost its cache. Everything else succeeds.
    LoseCache,
    /// Every I/O that touches these bytes of the LUN stands still until the fault is another one, and then
    /// goes on.
    Hang {
        /// Where they begin, in bytes.
        at: u64,
        /// How many they are; `u64::MAX` for the whole LUN, flushes too.
        len: u64,
    },
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "kebab-case")]
pub enum Answer {
    /// Done.
    Ok,
    /// Rows of `csvctl volume state`.
    State {
        /// One per node and volume.
        rows: Vec<VolumeState>,
    },
    /// Extents of a file.
    Map {
        /// In file order; holes and unwritten ranges are missing.
        extents: Vec<MapExtent>,
    },
    /// A part of the file system was trimmed.
    Trimmed {
        /// Bytes that were free and that the LUN was told of.
        bytes: u64,
        /// Where to go on; `None` at the end.
        next: Option<u64>,
        /// Size of the file system, in bytes.
        size: u64,
    },
    /// The reply to [`Request::Snapshot`].
    Snapshot {
        /// From the coordinator.
        reply: crate::snapshot::Reply,
    },
    /// The reply to [`Request::Task`].
    Task {
        /// The answer.
        is_so: bool,
    },
    /// Rows of `csvctl volume locks`.
    Locks {
        /// One per lock.
        rows: Vec<LockRow>,
        /// Nodes that did not answer, each with the reason.
        silent: Vec<String>,
    },
    /// Events.
    Events {
        /// Oldest first.
        events: Vec<Event>,
    },
    /// What csvfs is for a volume.
    Role {
        /// The state.
        status: RoleStatus,
    },
    /// Refused; the text says why and what to do next.
    Error {
        /// For people.
        message: String,
    },
}

/// What csvfs is for its volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RoleStatus {
    /// Its role.
    pub role: RoleKind,
    /// No direct I/O by order of csvd, and none under way.
    pub suspended: bool,
    /// The LUN has refused this node (reservation conflict) since it was suspended last.
    pub refused_by_lun: bool,
    /// The path to the LUN has failed. The mode hides that while it has a reason that weighs more, as a redirection on request.
    #[serde(default)]
    pub path_failed: bool,
    /// I/O to the LUN neither completes nor fails.
    #[serde(default)]
    pub path_stalled: bool,
    /// It does without the LUN, since csvd could not register on it.
    #[serde(default)]
    pub unregistered: bool,
    /// The file system failed here, and this node gave the volume up; until it takes the volume again.
    #[serde(default)]
    pub broken: bool,
    /// The owner's last sign of life that is on the LUN; `None` before the first, and on other nodes.
    #[serde(default)]
    pub life_sign: Option<LifeSign>,
    /// What came of the order to grow: nothing, or why the volume has not. `None` while it grows, or was not to.
    #[serde(default)]
    pub grown: Option<Result<(), String>>,
    /// It holds the LUN's device exclusively, so nothing else in the kernel of this node does, as a mount would.
    #[serde(default)]
    pub has_claim: bool,
    /// It tells applications that the administrator has taken the volume offline.
    pub offline: bool,
    /// Where other nodes reach it.
    pub listens: Vec<std::net::IpAddr>,
    /// How data goes.
    pub mode: Mode,
    /// The transport of the control protocol.
    pub control: ControlChoice,
    /// Another csvfs can go on with its open files after any end, so it may hand the volume over to that one.
    #[serde(default)]
    pub outlives: bool,
    /// For how many milliseconds it has been without the coordinator that it had; `None` when it has one.
    #[serde(default)]
    pub link_broken_ms: Option<u64>,
    /// The file system in this node's latest ownership; `None` when nothing is known.
    #[serde(default)]
    pub health: Option<FsHealth>,
}

/// What an owner has learned about its file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum FsHealth {
    /// A complete check before the mount of this ownership left no errors.
    Checked { epoch: Epoch },
    /// The kernel reported corruption in this ownership.
    Damaged { epoch: Epoch, what: String },
}

/// Which way the control protocol is to take from a node to the coordinator of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ControlChoice {
    /// The control port, and SMB for as long as that port cannot be reached.
    #[default]
    Auto,
    /// The control port only.
    Port,
    /// SMB only.
    Smb,
}

impl ControlChoice {
    /// The word on the command line and in the cluster's database.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ControlChoice::Auto => "auto",
            ControlChoice::Port => "port",
            ControlChoice::Smb => "smb",
        }
    }

    /// From that word.
    #[must_use]
    pub fn from_word(word: &str) -> Option<ControlChoice> {
        [ControlChoice::Auto, ControlChoice::Port, ControlChoice::Smb]
            .into_iter()
            .find(|choice| choice.word() == word)
    }
}

/// The way that a node's control session takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ControlWay {
    /// There is no session, or the node does not say.
    #[default]
    None,
    /// The coordinator is in the same process.
    Local,
    /// The control port.
    Port,
    /// A file of the coordinator's share.
    Smb,
}

impl std::fmt::Display for ControlWay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            ControlWay::None => "none",
            ControlWay::Local => "local",
            ControlWay::Port => "port",
            ControlWay::Smb => "smb",
        })
    }
}

/// See [`RoleStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum RoleKind {
    /// Not yet, or no more, anything.
    Nobody,
    /// The coordinator.
    Owner {
        /// Epoch of the ownership.
        epoch: Epoch,
    },
    /// A data server.
    Follower {
        /// Epoch of the ownership.
        epoch: Epoch,
        /// The coordinator.
        owner: NodeId,
    },
}

/// A piece of a file on the LUN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapExtent {
    /// Byte offset in the file.
    pub file_offset: u64,
    /// Byte offset on the LUN.
    pub lun_offset: u64,
    /// Bytes.
    pub len: u64,
}

/// A lock that a program holds or waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRow {
    /// Path on the node, or `inode N` when no program has the file open by now.
    pub file: String,
    /// Inode number, the same on all nodes.
    pub inode: u64,
    /// Node name.
    pub node: String,
    /// Process on that node.
    pub pid: u32,
    /// Its name; empty when it has ended.
    pub program: String,
    /// flock(2), not fcntl(2).
    pub flock: bool,
    /// Nobody else may have it too.
    pub exclusive: bool,
    /// First byte.
    pub start: u64,
    /// Last byte; `None`: to the end of the file, whatever that becomes.
    pub end: Option<u64>,
    /// It waits until others let go.
    pub waits: bool,
}

/// State of one volume on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeState {
    /// Node name.
    pub node: String,
    /// Volume name.
    pub volume: String,
    /// `coordinator` or `data-server`.
    pub role: String,
    /// How data goes, and why.
    #[serde(flatten)]
    pub mode: Mode,
    /// Since when, seconds since the Unix epoch.
    pub since_unix_s: u64,
    /// Epoch of the ownership that the node knows.
    pub epoch: Epoch,
    /// How the node talks with the coordinator.
    #[serde(default)]
    pub control: ControlWay,
    /// Why not by the control port; empty when it does.
    #[serde(default)]
    pub control_reason: String,
    /// I/O counts.
    pub io: IoCounts,
    /// How busy it is. Early releases do not say so.
    #[serde(default)]
    pub load: Load,
}

/// The upper bounds of the buckets of [`Latencies`], in microseconds.
pub const LATENCY_BOUNDS_US: [u64; 12] =
    [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 50_000, 250_000, 1_000_000, 5_000_000];

/// How long requests have taken, from their arrival in csvfs to their answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latencies {
    /// How many fell into each bucket; the last has no bound.
    pub counts: [u64; LATENCY_BOUNDS_US.len() + 1],
    /// The time of all together.
    pub sum_us: u64,
}

impl Latencies {
    /// How many requests there were.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// The space of a volume, as df(1) tells it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    pub size_bytes: u64,
    pub free_bytes: u64,
    /// The number of snapshots, if the volume supports them.
    pub snapshots: Option<u64>,
}

/// What the programs of one node have asked of one volume since csvfs started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// When this was so, by the node's CLOCK_BOOTTIME; 0 when nothing is known.
    pub at_ms: u64,
    /// Reads, writes and flushes that wait for their answer.
    pub in_flight: u64,
    pub reads: Latencies,
    pub writes: Latencies,
    pub flushes: Latencies,
    /// Only the coordinator tells it.
    pub space: Option<Space>,
}

/// I/O counts of one node on one volume since csvfs started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoCounts {
    /// Reads and writes that went straight to the LUN.
    pub direct_reads: u64,
    /// See `direct_reads`.
    pub direct_writes: u64,
    /// Bytes of `direct_reads`.
    pub direct_read_bytes: u64,
    /// Bytes of `direct_writes`.
    pub direct_write_bytes: u64,
    /// By LUN offset through the coordinator.
    pub block_reads: u64,
    /// See `block_reads`.
    pub block_writes: u64,
    /// By file offset through the coordinator's file system.
    pub fs_reads: u64,
    /// See `fs_reads`.
    pub fs_writes: u64,
    /// Small reads and writes carried by the control protocol.
    pub control_reads: u64,
    /// See `control_reads`.
    pub control_writes: u64,
    /// Bytes sent and received by the control protocol.
    pub control_bytes: u64,
    /// Bytes of data sent and received over SMB.
    pub smb_bytes: u64,
    /// Bytes of data sent and received over data connections to the control port.
    #[serde(default)]
    pub port_bytes: u64,
    /// Control-protocol calls.
    pub control_calls: u64,
    /// Layouts granted to this node.
    pub layouts_granted: u64,
    /// Layouts recalled from this node.
    pub layouts_recalled: u64,
    /// Memory that this node's cached extents take.
    #[serde(default)]
    pub layout_cache_bytes: u64,
    /// Extents and holes in that cache.
    #[serde(default)]
    pub layout_extents: u64,
    /// Extents and holes that were evicted from it to stay within `layout_cache_mib`.
    #[serde(default)]
    pub layout_evictions: u64,
    /// Files open on this node.
    pub open_files: u64,
}

/// Something that a node decided or saw in the background.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Number of the event on its node, from 1.
    pub seq: u64,
    /// Milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// Where.
    pub node: NodeId,
    /// Volume name, or empty.
    pub volume: String,
    /// Stable kind, for example `mode-change`, `fence`, `coordinator-lost`.
    pub kind: String,
    /// What happened, to what, and why.
    pub message: String,
}
