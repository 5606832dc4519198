//! Membership, consensus and networks, as one node sees them.

use csv_types::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The cluster as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// Name; empty when this node is in no cluster.
    pub name: String,
    /// Identity.
    #[schema(value_type = String)]
    pub id: uuid::Uuid,
    /// The node that handled the request.
    pub node: String,
    /// Why this node has no quorum.
    pub cut_off: Option<String>,
    /// Without quorum, the other fields show the state at this time.
    #[serde(default)]
    pub stale_since_unix_ms: Option<u64>,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// Name of the leader, if one is known.
    pub leader: Option<String>,
    /// Raft's term.
    pub term: u64,
    /// Index of the last entry in this node's database.
    pub applied: u64,
    /// All nodes.
    pub nodes: Vec<NodeStatus>,
    /// Who votes, and what the cluster can lose.
    pub quorum: QuorumStatus,
}

/// A network that at least two nodes share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkStatus {
    /// The network, as 10.0.0.0/24.
    pub network: String,
    /// The nodes in it.
    pub nodes: Vec<NetworkMember>,
    /// It is selected for volume traffic.
    pub data: bool,
    /// It is selected for VM migration.
    pub migration: bool,
    /// It is excluded from all traffic.
    pub unused: bool,
}

/// A node in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkMember {
    /// Its name.
    pub node: String,
    /// Its address there.
    #[schema(value_type = String)]
    pub addr: std::net::IpAddr,
    /// The node that handled the request receives its heartbeats there.
    pub heard: bool,
    /// That node sends it volume traffic there.
    pub in_use: bool,
}

/// The membership of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    /// Number.
    #[schema(value_type = u32)]
    pub id: NodeId,
    /// Name.
    pub name: String,
    /// Address.
    pub addr: String,
    /// Up, Down, Paused, Joining, Draining, Isolated or Quarantined.
    pub state: String,
    /// Why it is down, or else empty.
    pub reason: String,
    /// Since when, Unix milliseconds.
    pub since_unix_ms: u64,
    /// It votes now.
    pub votes: bool,
    /// Volumes that it owns.
    pub volumes: Vec<String>,
    /// Its software.
    pub version: String,
}

/// The voters and the witness.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuorumStatus {
    /// The witness, in words.
    pub witness: String,
    /// The node that holds the disk witness, as read from its LUN.
    #[serde(default)]
    pub witness_at: Option<String>,
    /// What is wrong with the disk witness on this node.
    #[serde(default)]
    pub witness_problem: Option<String>,
    /// Votes follow the nodes that are up.
    pub dynamic: bool,
    /// Names of those who vote now.
    pub voters: Vec<String>,
    /// The voters that respond.
    pub live: Vec<String>,
    /// More voters that may fail at the same time; `None` without quorum.
    pub tolerates: Option<usize>,
}

impl ClusterStatus {
    /// How `cut_off` begins when the node's database has stopped.
    pub const DATABASE_STOPPED: &str = "the database of this node has stopped";
    /// How `cut_off` begins when a write to the node's database hangs.
    pub const DISK_STALLED: &str =
        "the system disk of this node has not completed a write to the cluster database";

    /// What to do if `why`, a node's `cut_off`, names that node's own database, which no other node can remedy.
    #[must_use]
    pub fn database_advice(why: &str) -> Option<&'static str> {
        if why.starts_with(Self::DATABASE_STOPPED) {
            Some("Fix what stopped the database of this node, then restart its csvd.")
        } else {
            why.starts_with(Self::DISK_STALLED).then_some("Check the system disk of this node.")
        }
    }

    /// Which nodes must come back, as advice for a cluster without quorum.
    #[must_use]
    pub fn quorum_advice(&self) -> String {
        let QuorumStatus { voters, live, .. } = &self.quorum;
        let absent: Vec<&str> =
            voters.iter().filter(|name| !live.contains(name)).map(String::as_str).collect();
        let (needed, list) = ((voters.len() / 2 + 1).saturating_sub(live.len()), absent.join(", "));
        match (needed, absent.len()) {
            (_, 0) => {
                let others = self.nodes.iter().filter(|node| !voters.contains(&node.name));
                let others: Vec<&str> = others.map(|node| node.name.as_str()).collect();
                let advice = format!("Check the network between the voters ({})", voters.join(", "));
                match others.is_empty() {
                    true => format!("{advice} and their csvd logs."),
                    false => {
                        format!("{advice}, and start {} in case the votes have moved.", others.join(", "))
                    }
                }
            }
            // This node was away while the votes moved, or the voters that it reaches cannot elect a leader.
            (0, _) => format!("Quorum may need {list}: start or reconnect what is missing."),
            (needed, count) if needed >= count => {
                format!("Quorum needs {list}: start or reconnect what is missing.")
            }
            (needed, _) => format!("Quorum needs {needed} of {list}: start or reconnect what is missing."),
        }
    }
}
