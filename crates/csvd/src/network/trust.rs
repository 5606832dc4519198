//! Who counts as a node: a peer whose key the database has. While that is stale or empty, so does a member that was named at the join, if
//! the database has not assigned its number yet.
//!
//! A node that was away may be called by a leader that has joined meanwhile, and so asks the nodes that it knows. An evicted node's number
//! was assigned, so it is not asked about.

use crate::node::AskNode;
use crate::node::identity::Member;
use csv_cluster::db::{ClusterDb, Witness};
use csv_cluster::networks::Networks;
use csv_net::{Peer, PeerAddr, Peers};
use csv_proto::callers::Refusals;
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

const ASK_LIMIT: Duration = Duration::from_secs(2);

/// The property with the key of the witness node that has joined; see [`Peer::has`].
pub(crate) const CERTIFICATE: &str = "witness.certificate";
/// The number that the witness has among nodes.
pub(crate) const WITNESS_NODE: NodeId = NodeId(1000);

/// The hashes of nodes' keys.
pub(crate) type Keys = BTreeMap<NodeId, String>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Introduced(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    keys: Mutex<Keys>,
    /// The last unknown caller.
    wanted: Mutex<Option<NodeId>>,
    asking: AtomicBool,
}

impl Introduced {
    /// `told` are the members that were named when this node joined.
    pub(crate) fn knows(&self, db: &ClusterDb, told: &[Member], peer: &Peer) -> bool {
        if let Some(node) = db.nodes.get(&peer.node_id) {
            return peer.has(&node.cert_sha256);
        }
        if peer.node_id.0 < db.next_node_id {
            return false;
        }
        let is_told = |member: &Member| member.node == peer.node_id && peer.has(&member.key_sha256);
        if told.iter().any(is_told) || self.0.keys.lock().get(&peer.node_id).is_some_and(|key| peer.has(key))
        {
            return true;
        }
        *self.0.wanted.lock() = Some(peer.node_id);
        false
    }

    /// Asks the known nodes about an unknown caller, in the background. `tell` is called if none replies.
    pub(crate) fn ask(&self, peers: &Peers, tell: impl FnOnce(String) + Send + 'static) {
        static TOLD: LazyLock<Refusals> = LazyLock::new(Refusals::default);
        if self.0.asking.load(Ordering::Acquire) {
            return;
        }
        let Some(wanted) = self.0.wanted.lock().take() else { return };
        self.0.asking.store(true, Ordering::Release);
        let (shared, peers) = (Arc::clone(&self.0), peers.clone());
        tokio::spawn(async move {
            let mut answers = 0;
            for node in peers.status().into_keys() {
                let Ok(keys) = peers.ask::<Keys>(node, NodeRequest::Members, ASK_LIMIT).await else {
                    continue;
                };
                answers += 1;
                // One that was away as well may know no more than this node.
                let is_known = keys.contains_key(&wanted);
                shared.keys.lock().extend(keys);
                if is_known {
                    break;
                }
            }
            let why = format!(
                "unknown node {} is connecting, and none of the known nodes responds; if they were replaced \
                 while this node was off, run `csvctl cluster rejoin` here with a token from one of the new \
                 nodes",
                wanted.0
            );
            if answers == 0
                && let Some(why) = TOLD.tell("members", &why, Instant::now())
            {
                tell(why);
            }
            shared.asking.store(false, Ordering::Release);
        });
    }
}

pub(crate) fn is_node(db: &ClusterDb, addr: IpAddr) -> bool {
    db.nodes.values().any(|node| node.addr == addr)
        || Networks::of(db).members.values().any(|nodes| nodes.values().any(|other| *other == addr))
}

/// The addresses in the database, and those of the members in `told` that it does not know yet.
pub(crate) fn addresses(db: &ClusterDb, told: &[Member], port: u16) -> BTreeMap<NodeId, PeerAddr> {
    let networks = Networks::of(db);
    let known = db.nodes.values().map(|node| {
        let addr = SocketAddr::new(node.addr, port);
        let others = networks.addresses(node.id).into_iter().filter(|other| *other != node.addr);
        let more = others.map(|other| SocketAddr::new(other, port)).collect();
        (node.id, PeerAddr { name: node.name.clone(), addr, more, key_sha256: node.cert_sha256.clone() })
    });
    let mut known: BTreeMap<NodeId, PeerAddr> = known.collect();
    for member in told.iter().filter(|member| member.node.0 >= db.next_node_id) {
        let (name, key_sha256) = (member.name.clone(), member.key_sha256.clone());
        known.entry(member.node).or_insert(PeerAddr {
            name,
            addr: member.addr,
            more: Vec::new(),
            key_sha256,
        });
    }
    known
}

pub(crate) fn is_witness_node(db: &ClusterDb, peer: &Peer) -> bool {
    matches!(db.quorum.witness, Witness::Node { .. })
        && db.properties.get(CERTIFICATE).is_some_and(|known| peer.has(known))
}

pub(crate) fn witness_address(db: &ClusterDb, port: u16) -> Option<(NodeId, PeerAddr)> {
    let Witness::Node { name, addr } = &db.quorum.witness else { return None };
    let key_sha256 = db.properties.get(CERTIFICATE)?.clone();
    let addr = SocketAddr::new(*addr, port);
    Some((WITNESS_NODE, PeerAddr { name: name.clone(), addr, more: Vec::new(), key_sha256 }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::{Command, FEATURE_LEVEL, Init, NewNode, Secrets};
    use csv_net::{NodeKey, Secrets as OwnSecrets};
    use std::net::Ipv4Addr;
    use uuid::Uuid;

    const CLUSTER: Uuid = Uuid::from_u128(7);

    fn peer(node: u32, key: &NodeKey) -> Peer {
        let cert = key.certificate(CLUSTER, NodeId(node), "n").unwrap();
        OwnSecrets::from_pem(&cert, &key.pem).unwrap().me().clone()
    }

    /// With node 1, which has that key.
    fn db(key: &NodeKey) -> ClusterDb {
        let node = NewNode {
            name: "n1".into(),
            addr: Ipv4Addr::LOCALHOST.into(),
            feature_level: FEATURE_LEVEL,
            version: String::new(),
            cert_sha256: key.sha256.clone(),
        };
        let (name, secrets) = ("c".into(), Secrets::default());
        let init = Init { name, id: CLUSTER, node, secrets, settings: Vec::new() };
        let mut db = ClusterDb::default();
        db.apply(&Command::Init(Box::new(init)).by(NodeId(1), 1)).unwrap();
        db
    }

    #[test]
    fn who_has_the_key_is_the_node_and_nobody_else() {
        let (first, other) = (NodeKey::create().unwrap(), NodeKey::create().unwrap());
        let (introduced, db) = (Introduced::default(), db(&first));
        assert!(introduced.knows(&db, &[], &peer(1, &first)));
        assert!(!introduced.knows(&db, &[], &peer(1, &other)), "it only says that it is n1");
        // A number above all that were given: it may have joined while this node was away.
        assert!(!introduced.knows(&db, &[], &peer(2, &other)));
        assert_eq!(*introduced.0.wanted.lock(), Some(NodeId(2)));
        introduced.0.keys.lock().insert(NodeId(2), other.sha256.clone());
        assert!(introduced.knows(&db, &[], &peer(2, &other)));
        assert!(!introduced.knows(&db, &[], &peer(2, &first)));
        // Number 2 was given and taken away again.
        let evicted = ClusterDb { next_node_id: 3, ..db };
        assert!(!introduced.knows(&evicted, &[], &peer(2, &other)));
    }

    #[test]
    fn before_there_is_a_database_those_count_that_it_was_told_of() {
        let (first, other) = (NodeKey::create().unwrap(), NodeKey::create().unwrap());
        let (addr, key_sha256) = ((Ipv4Addr::LOCALHOST, 1).into(), first.sha256.clone());
        let told = [Member { node: NodeId(1), name: "n1".into(), addr, key_sha256 }];
        let (introduced, empty) = (Introduced::default(), ClusterDb::default());
        assert!(introduced.knows(&empty, &told, &peer(1, &first)));
        assert!(!introduced.knows(&empty, &told, &peer(1, &other)));
        assert_eq!(addresses(&empty, &told, 5)[&NodeId(1)].key_sha256, first.sha256);
        assert!(!introduced.knows(&db(&other), &told, &peer(1, &first)), "the database knows better");
    }

    /// The first that a new node gets may be a snapshot of long ago, when none of those was a node that are nodes now.
    #[test]
    fn a_database_that_is_behind_does_not_hide_who_leads_now() {
        let (former, leader) = (NodeKey::create().unwrap(), NodeKey::create().unwrap());
        let (addr, key_sha256) = ((Ipv4Addr::LOCALHOST, 1).into(), leader.sha256.clone());
        let told = [Member { node: NodeId(3), name: "n1".into(), addr, key_sha256 }];
        let old = ClusterDb { next_node_id: 3, ..db(&former) };
        assert!(Introduced::default().knows(&old, &told, &peer(3, &leader)));
        assert_eq!(addresses(&old, &told, 5)[&NodeId(3)].key_sha256, leader.sha256);
        let later = ClusterDb { next_node_id: 5, ..old };
        assert!(!Introduced::default().knows(&later, &told, &peer(3, &leader)), "it was evicted since");
        assert!(!addresses(&later, &told, 5).contains_key(&NodeId(3)));
    }
}
