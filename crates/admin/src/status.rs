//! What csvd tells of the cluster: the answers that `csvctl` prints.

use csv_cluster::quorum::majority;
use csv_types::NodeId;
use serde::{Deserialize, Serialize};

/// Answer to `request::Status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Name; empty when this node is in no cluster.
    pub name: String,
    /// Identity.
    pub id: uuid::Uuid,
    /// The node that tells.
    pub node: String,
    /// Why this node is cut off, if it is.
    pub cut_off: Option<String>,
    /// Since when it has heard of no change then, Unix milliseconds: all below is as it was at that time.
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

/// A row of `csvctl network list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStatus {
    /// The network, as 10.0.0.0/24.
    pub network: String,
    /// The nodes in it.
    pub nodes: Vec<NetworkMember>,
    /// Data is to go by it.
    pub data: bool,
    /// Virtual machines are to move by it.
    pub migration: bool,
    /// Nothing goes by it.
    pub unused: bool,
}

/// A node in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkMember {
    /// Its name.
    pub node: String,
    /// Its address there.
    pub addr: std::net::IpAddr,
    /// The node that was asked hears it there.
    pub heard: bool,
    /// That node's data goes there.
    pub in_use: bool,
}

/// A row of `csvctl node list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Number.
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

/// Answer of `csvctl quorum show`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumStatus {
    /// The witness, in words.
    pub witness: String,
    /// On which node the disk witness runs, by the word of its LUN.
    #[serde(default)]
    pub witness_at: Option<String>,
    /// What is wrong with the disk witness on the telling node.
    #[serde(default)]
    pub witness_problem: Option<String>,
    /// Votes follow the nodes that are up.
    pub dynamic: bool,
    /// Names of those who vote now.
    pub voters: Vec<String>,
    /// Names of voters that answer (as the telling node sees it).
    pub live: Vec<String>,
    /// More voters that may fail at the same time; `None` without quorum.
    pub tolerates: Option<usize>,
}

impl ClusterStatus {
    /// Which nodes must come back, as advice for a cluster without quorum.
    #[must_use]
    pub fn quorum_advice(&self) -> String {
        let QuorumStatus { voters, live, .. } = &self.quorum;
        let absent: Vec<&str> =
            voters.iter().filter(|name| !live.contains(name)).map(String::as_str).collect();
        let (needed, list) = (majority(voters.len()).saturating_sub(live.len()), absent.join(", "));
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

#[cfg(test)]
mod tests {
    use crate::testbed::Bed;

    #[test]
    fn the_advice_names_the_voters_that_are_needed() {
        let advice = |voters: &[&str], live: &[&str]| {
            let mut status = Bed::nodes(3).status();
            status.quorum.voters = voters.iter().map(ToString::to_string).collect();
            status.quorum.live = live.iter().map(ToString::to_string).collect();
            status.quorum_advice()
        };
        assert!(advice(&["n3"], &[]).starts_with("Quorum needs n3:"));
        assert!(advice(&["n1", "n2", "witness"], &["n1"]).starts_with("Quorum needs 1 of n2, witness:"));
        assert!(advice(&["n1", "n2", "n3"], &["n1", "n2"]).starts_with("Quorum may need n3:"));
        assert!(
            advice(&["n1", "n2"], &["n1", "n2"]).starts_with("Check the network between the voters (n1, n2)")
        );
    }
}
