//! What nodes ask each other for `csvctl cluster validate`, and what they answer: facts only, which csvctl judges.
//! And what they ask when a disk witness is made.

use crate::facts::HostFacts;
use csv_types::NodeId;
use serde::{Deserialize, Serialize};

/// What one csvd asks another, as JSON in the cluster protocol's call `Admin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "node-request", rename_all = "kebab-case")]
pub enum NodeRequest {
    /// By which keys are the nodes known? Answered with a map of their numbers.
    Members,
    /// How far has the node's database come? Answered with the number of the last entry of the log that is in it, or null.
    Applied,
    /// How far have the tasks come that the node drives? Answered with their progress, by ID.
    Progress,
    /// Answered with [`csv_history::Reply`], or why the node cannot read its history.
    History { query: csv_history::Query },
    /// Answered with [`csv_history::CopyReply`], or why the node cannot keep the copy.
    HistoryCopy { request: csv_history::CopyRequest },
    /// What time is it there? Answered with [`Pong`], at once.
    Ping,
    /// Everything. Answered with [`NodeFacts`].
    Check,
    /// About groups; csvd's own.
    Group {
        /// What.
        request: serde_json::Value,
    },
    /// Which locks do the node's programs hold on files of a volume? Answered with [`NodeLocks`].
    Locks {
        /// Its name.
        volume: String,
    },
    /// Which files of a volume are open on the node? Answered with [`crate::open_files::NodeOpenFiles`], or why the node cannot tell.
    OpenFiles { volume: String, limit: std::time::Duration },
    /// Does the LUN of a volume answer the node? Answered with true or false, within seconds.
    ReadsLun {
        /// The volume's name.
        volume: String,
    },
    /// Has the node released the LUN of a removed volume? Answered with true or false, at once.
    HasReleased { volume: String },
    /// At which addresses does the node call the others? Answered with a map from their numbers to lists of addresses.
    Addresses,
    /// The clients that are connected to a resource's address on the calling node. Answered with null.
    Clients { resource: String, connections: Vec<(std::net::SocketAddr, std::net::SocketAddr)> },
    /// Answered with [`crate::fence_test::Reply`], or why the step has failed.
    FenceTest { step: crate::fence_test::Step },
    /// Can the node find a disk witness? Answered with why not, or null.
    SeesWitness {
        /// Its name.
        name: String,
        /// Its identity.
        id: uuid::Uuid,
        /// Where it was made.
        device: std::path::PathBuf,
    },
}

/// Answer to [`NodeRequest::Locks`]: the locks, or why the node cannot tell.
pub type NodeLocks = Result<Vec<csv_types::admin::LockRow>, String>;

/// Answer to [`NodeRequest::Ping`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    /// The node's clock, Unix milliseconds.
    pub unix_ms: u64,
}

/// What a node says of itself, and of the others as it sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// Its number.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Version of its csvd.
    pub version: String,
    /// Highest feature level of its csvd.
    pub feature_level: u32,
    /// Release of its kernel.
    pub kernel: String,
    /// What `smbd --version` says there; absent when it cannot be run.
    pub samba: Option<String>,
    /// Why it is cut off, if so.
    pub cut_off: Option<String>,
    /// Index of the last entry in its database.
    pub applied: u64,
    /// Its volumes.
    pub volumes: Vec<VolumeFacts>,
    /// The other nodes.
    pub peers: Vec<PeerFacts>,
    /// How its host is set up. Earlier releases do not say.
    #[serde(default)]
    pub host: Option<HostFacts>,
}

/// A volume on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFacts {
    /// Its name.
    pub volume: String,
    /// Where the LUN is on this node, if it has a path.
    pub device: Option<String>,
    /// What the LUN's label says; absent without a path.
    pub lun: Option<LunFacts>,
}

/// What was read from a LUN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LunFacts {
    /// The volume's own label.
    Right,
    /// Something else; what, in words.
    Other(String),
    /// It could not be read.
    Failed(String),
}

/// Another node as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerFacts {
    /// Its number.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// How it answered.
    pub link: LinkFacts,
    /// Ports of volumes that something between the nodes keeps closed. Earlier releases do not say.
    #[serde(default)]
    pub closed_ports: Vec<ClosedPort>,
}

/// A TCP port that cannot be reached although its machine can.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPort {
    /// Its number, as the other nodes try it.
    pub port: u16,
    /// What it is for, in words.
    pub used_for: String,
    /// Does a volume not work without it?
    pub is_needed: bool,
    /// What the attempt ended with.
    pub why: String,
}

/// A connection between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LinkFacts {
    /// It answers.
    Good {
        /// Shortest round trip, in microseconds.
        rtt_us: u64,
        /// Longest round trip, in microseconds.
        rtt_us_max: u64,
        /// How far its clock is ahead, in milliseconds; right to half of the round trip.
        clock_ahead_ms: i64,
        /// Heartbeats of the asking node go by TCP, because they are not heard by UDP. Early releases do not say so.
        #[serde(default)]
        beats_by_tcp: bool,
    },
    /// It does not; why.
    Bad(String),
}

/// Answer to `request::Check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// The node that was asked.
    pub asked: NodeFacts,
    /// The others, by name: what they answered, or why not.
    pub others: Vec<(String, Result<NodeFacts, String>)>,
    /// For each node that has checked them, by name: the VMs that it may own but cannot run, by what it lacks.
    #[serde(default)]
    pub lacks: std::collections::BTreeMap<String, std::collections::BTreeMap<String, Vec<String>>>,
}
