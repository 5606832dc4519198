//! Requests about the cluster, each with the type of its answer. The API's handlers are made of them. csvd's admin socket
//! accepts only those that node-local commands and labs need.

use crate::check::ClusterFacts;
use crate::groups::{self, LineStep};
use csv_api_client::model::{ClusterStatus, NetworkStatus};
use csv_cluster::db::{Applied, ClusterDb};
use csv_cluster::groups::balance::Balance;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A request about the cluster.
pub trait Ask: Into<ClusterRequest> {
    /// What csvd answers.
    type Answer: Serialize + DeserializeOwned;

    fn reply(answer: Self::Answer) -> ClusterReply;
    /// `None` if the reply is to another kind of request.
    fn answer(reply: ClusterReply) -> Option<Self::Answer>;
}

/// A request as a line on the socket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "request", rename = "cluster")]
pub struct Asked {
    pub what: ClusterRequest,
}

/// An answer as a line on the socket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "answer", rename = "cluster")]
pub struct Answered<T> {
    pub data: T,
}

macro_rules! requests {
    ($($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $field:ident: $kind:ty,)* } -> $answer:ty;)*) => {
        /// Any of the requests.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "cluster", rename_all = "kebab-case")]
        pub enum ClusterRequest {
            $($name($name),)*
        }

        /// The answer to any of the requests.
        #[derive(Debug, Serialize)]
        #[serde(untagged)]
        pub enum ClusterReply {
            $($name(Box<$answer>),)*
        }

        impl ClusterRequest {
            /// For a simulated node, which describes its answers as JSON.
            #[cfg(feature = "testbed")]
            pub fn reply_from(&self, answer: serde_json::Value) -> serde_json::Result<ClusterReply> {
                match self {
                    $(ClusterRequest::$name(_) => serde_json::from_value(answer).map(ClusterReply::$name),)*
                }
            }
        }

        $(
            $(#[$doc])*
            #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
            pub struct $name {
                $($(#[$about])* pub $field: $kind,)*
            }

            impl From<$name> for ClusterRequest {
                fn from(request: $name) -> ClusterRequest {
                    ClusterRequest::$name(request)
                }
            }

            impl Ask for $name {
                type Answer = $answer;

                fn reply(answer: $answer) -> ClusterReply {
                    ClusterReply::$name(Box::new(answer))
                }

                fn answer(reply: ClusterReply) -> Option<$answer> {
                    if let ClusterReply::$name(answer) = reply { Some(*answer) } else { None }
                }
            }
        )*
    };
}

requests! {
    /// Make a cluster with this node as its first.
    Create {
        /// Name, 1 to 15 characters.
        name: String,
        /// Identity; a random one when absent.
        id: Option<uuid::Uuid>,
        /// Settings that differ from their defaults.
        settings: Vec<(String, String)>,
    } -> ();
    /// Become a node of the token's cluster.
    Join {
        /// From `csvctl cluster token`.
        token: String,
    } -> ();
    /// Leave the cluster for good.
    Leave {} -> ();
    /// Begin this node's stop: its groups move away or go offline, and its volumes stay mounted until csvd stops.
    StopGroups {} -> ();
    /// End a cluster of one node.
    Destroy {} -> ();
    /// Put a damaged database aside and join again.
    Rejoin {
        /// From `csvctl cluster token`.
        token: String,
        /// Also when this node's database is in order: what it has is given up.
        #[serde(default)]
        discard: bool,
    } -> ();
    /// Make a token with which machines join.
    Token {
        /// How long it is valid, in seconds.
        valid_s: u64,
        /// How many machines may use it.
        uses: u32,
    } -> String;
    /// How the cluster is.
    Status {} -> ClusterStatus;
    /// Wait until this node knows all that the cluster has decided until now.
    CatchUp {} -> ();
    /// The networks that nodes have in common, as the node that is asked sees them.
    Networks {} -> Vec<NetworkStatus>;
    /// The database, without secrets.
    Db {} -> ClusterDb;
    /// A command for the database.
    Command {
        /// Only a handler builds it; the socket refuses this request.
        command: Box<csv_cluster::db::Command>,
    } -> Applied;
    /// Fails as [`Command`] would, and changes nothing.
    Rehearse {
        command: Box<csv_cluster::db::Command>,
    } -> ();
    /// Add the volume whose label this node finds under that name.
    AddVolume {
        name: String,
        /// Names of the nodes that should own it, best first.
        preferred: Vec<String>,
        /// The device on this node, when several carry that name.
        #[serde(default)]
        lun: Option<std::path::PathBuf>,
    } -> Applied;
    /// The progress of the tasks that another node drives, by ID.
    TaskProgress {
        node: csv_types::NodeId,
    } -> std::collections::BTreeMap<String, (String, Option<u8>)>;
    /// What another node has recorded of VMs or volumes.
    History {
        node: csv_types::NodeId,
        query: csv_history::Query,
    } -> csv_history::Reply;
    /// As `CatchUp`, for a read: it gives up soon, and at once if the leader is not heard.
    CatchUpBriefly {} -> ();
    /// Remove a volume that is offline, and free its LUN. Answered with what is left undone, in words.
    RemoveVolume {
        /// The volume's name.
        name: String,
    } -> Vec<String>;
    /// Make a disk witness of a device of this node.
    MakeDiskWitness {
        /// The device.
        device: std::path::PathBuf,
        /// Name for people, and key of its device in a node's configuration.
        name: String,
        /// Overwrite what is on it.
        force: bool,
    } -> Vec<String>;
    /// Make a witness node known, which then joins with the token that is answered.
    SetWitnessNode {
        name: String,
        /// Its address.
        addr: std::net::IpAddr,
        /// For how long the token is valid, in seconds.
        valid_s: u64,
    } -> String;
    /// Start this node alone, without quorum. What the others may have decided is given up.
    ForceStart {
        /// The cluster's name, as a sign that it is meant.
        name: String,
    } -> ();
    /// Set a property that records the damage or the repair of a volume.
    RecordRepair {
        key: String,
        value: Option<String>,
    } -> ();
    /// The text of a backup of the whole database, secrets included.
    Backup {} -> String;
    /// Make a cluster of this node alone from a backup.
    Restore {
        /// File to read.
        path: std::path::PathBuf,
        /// The administrator knows that every other node of that cluster is down and stays so.
        others_are_down: bool,
    } -> ();
    /// The open files of a volume on all nodes.
    OpenFiles {
        volume: String,
        /// How long to wait for each node.
        limit: std::time::Duration,
    } -> crate::open_files::OpenFiles;
    /// What every node sees of the others and of its LUNs.
    Check {} -> ClusterFacts;
    /// Perform one step of a fence test on another node.
    FenceTest {
        node: csv_types::NodeId,
        step: crate::fence_test::Step,
    } -> crate::fence_test::Reply;
    /// Look for nodes of this cluster at addresses that the database does not have yet. Answered with the name of each, or why
    /// there is none.
    Reconnect {
        addrs: Vec<std::net::IpAddr>,
    } -> Vec<Result<String, String>>;
    /// Resource types with their properties: all that come with csvfs and those of the cluster's libraries, or one.
    ResourceTypes {
        /// Name, such as `VirtualMachine`, `systemd:nginx` or `ocf:heartbeat:Dummy`.
        kind: Option<String>,
    } -> Vec<csv_resource_api::api::TypeInfo>;

    /// What balancing would do now.
    BalanceDryRun {} -> Balance;
    /// The entry point `control` of a resource, on the node that has it.
    Control {
        /// The resource.
        resource: String,
        /// What to do; the type says which verbs there are.
        verb: String,
        /// With what.
        arguments: serde_json::Value,
    } -> serde_json::Value;
    /// End a live move that has not sent its last guest yet; the group stays where it is.
    GiveUpMove {
        group: String,
    } -> ();
    /// Use the screen or the serial line of a guest.
    Line {
        /// The node that has the guest.
        node: csv_types::NodeId,
        /// What to do there.
        step: LineStep,
    } -> String;
    /// How far a group's move has come, as its owner reports it; `None` unless a VM of the group is migrating.
    MoveProgress {
        group: String,
    } -> Option<groups::MoveProgress>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_those_of_earlier_releases() {
        let asked = serde_json::to_string(&Asked { what: CatchUp {}.into() }).unwrap();
        assert_eq!(asked, r#"{"request":"cluster","what":{"cluster":"catch-up"}}"#);
        let answered = serde_json::to_string(&Answered { data: () }).unwrap();
        assert_eq!(answered, r#"{"answer":"cluster","data":null}"#);
        let without_quorum = r#"{"answer":"cluster","data":7,"stale_since_unix_ms":1}"#;
        assert_eq!(serde_json::from_str::<Answered<u8>>(without_quorum).unwrap().data, 7);
    }
}
