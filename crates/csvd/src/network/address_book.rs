//! Where the other nodes are, including those that have changed their addresses while there is no quorum (decision 071).
//!
//! A node learns such a hint from the administrator, from an incoming connection or from another node, and also dials it. Each connection
//! checks the key, so a wrong hint is harmless. With quorum, each node records its [own address](super::own_address), which ends the hint.

use super::trust::{self, Introduced, WITNESS_NODE, is_witness_node, witness_address};
use crate::node::{AskNode, FailureDetector, LocalNode};
use csv_net::{Peer, PeerAddr, Peers, who_is_at};
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

const ASK_LIMIT: Duration = Duration::from_secs(2);

/// The reply to [`NodeRequest::Addresses`]. A node's last address is its hint, if it has one.
pub(crate) type Addresses = BTreeMap<NodeId, Vec<IpAddr>>;

#[derive(Debug, Clone, Copy)]
struct Hint {
    seen_at: IpAddr,
    /// The node's address in the database when it was seen.
    instead_of: IpAddr,
}

/// At most one hint per node, in memory.
#[derive(Debug, Default)]
struct Hints(Mutex<BTreeMap<NodeId, Hint>>);

impl Hints {
    /// Returns true if the address is new.
    fn note(&self, node: NodeId, known: &PeerAddr, seen_at: IpAddr) -> bool {
        let hint = Hint { seen_at, instead_of: known.addr.ip() };
        known.all().all(|addr| addr.ip() != seen_at)
            && self.0.lock().insert(node, hint).is_none_or(|old| old.seen_at != seen_at)
    }

    /// Adds the hints to the recorded addresses, and forgets those that the database has superseded.
    fn extend(&self, peers: &mut BTreeMap<NodeId, PeerAddr>) {
        self.0.lock().retain(|node, hint| {
            let Some(peer) = peers.get_mut(node).filter(|peer| peer.addr.ip() == hint.instead_of) else {
                return false;
            };
            let is_new = peer.all().all(|addr| addr.ip() != hint.seen_at);
            peer.more.extend(is_new.then_some(SocketAddr::new(hint.seen_at, peer.addr.port())));
            is_new
        });
    }
}

/// The addresses that this node dials, and the keys that it accepts.
#[derive(Debug)]
pub(crate) struct AddressBook {
    node: LocalNode,
    peers: Peers,
    detector: Arc<FailureDetector>,
    hints: Hints,
    introduced: Introduced,
}

impl AddressBook {
    pub(crate) fn new(node: LocalNode, peers: Peers, detector: Arc<FailureDetector>) -> AddressBook {
        AddressBook { node, peers, detector, hints: Hints::default(), introduced: Introduced::default() }
    }

    pub(crate) fn addresses(&self) -> BTreeMap<NodeId, PeerAddr> {
        trust::addresses(&self.node.db.read(), &self.node.identity.members, self.node.config.cluster_port)
    }

    pub(crate) fn set_peers(&self) {
        let addresses = self.addresses();
        let mut reachable = addresses.clone();
        reachable.extend(witness_address(&self.node.db.read(), self.node.config.cluster_port));
        self.hints.extend(&mut reachable);
        self.peers.set(&reachable);
        let others: BTreeSet<NodeId> = addresses.into_keys().filter(|node| *node != self.node.me()).collect();
        self.detector.configure(&others, &self.node.db.read());
    }

    pub(crate) fn with_hints(&self) -> Addresses {
        let mut peers = self.addresses();
        self.hints.extend(&mut peers);
        peers.into_iter().map(|(node, peer)| (node, peer.all().map(|addr| addr.ip()).collect())).collect()
    }

    /// Asks the known nodes about an unknown caller, in the background.
    pub(crate) fn identify_callers(&self) {
        let events = self.node.events.clone();
        self.introduced.ask(&self.peers, move |text| events.add("", "nobody-known", text));
    }

    /// Takes an address of a node, unless this node is connected to it anyway.
    pub(crate) fn seen(&self, node: NodeId, at: IpAddr) {
        let is_connected = self.peers.status().get(&node).is_none_or(|status| status.connected);
        let known = if node == WITNESS_NODE {
            witness_address(&self.node.db.read(), self.node.config.cluster_port).map(|(_, addr)| addr)
        } else {
            self.addresses().remove(&node)
        };
        if let Some(known) = known.filter(|_| !is_connected)
            && self.hints.note(node, &known, at)
        {
            tracing::info!(node = known.name, addr = %at, "a node may have a new address");
            self.set_peers();
            self.peers.retry_now(node);
        }
    }

    pub(crate) async fn reconnect(&self, addrs: Vec<IpAddr>) -> Vec<Result<String, String>> {
        let mut found = Vec::new();
        for addr in addrs {
            let peer = who_is_at(SocketAddr::new(addr, self.node.config.cluster_port), ASK_LIMIT).await;
            found.push(peer.and_then(|peer| {
                if !self.is_member(&peer) {
                    return Err(format!("{peer} is not a node of this cluster"));
                }
                self.seen(peer.node_id, addr);
                Ok(peer.name)
            }));
        }
        found
    }

    /// Asks the nodes that this one reaches for the addresses of those that it does not.
    pub(crate) async fn ask_around(&self) {
        let status = self.peers.status();
        if status.values().all(|peer| peer.connected) {
            return;
        }
        for node in status.iter().filter(|(_, peer)| peer.connected).map(|(node, _)| *node) {
            let told: Addresses =
                self.peers.ask(node, NodeRequest::Addresses, ASK_LIMIT).await.unwrap_or_default();
            for (other, addrs) in told {
                // Of several unknown addresses the last one stays, which is the other node's hint.
                addrs.into_iter().for_each(|addr| self.seen(other, addr));
            }
        }
    }

    /// Whether the peer has the key of a node of this cluster, or of its witness node.
    pub(crate) fn is_member(&self, peer: &Peer) -> bool {
        let db = self.node.db.read();
        if peer.node_id == WITNESS_NODE {
            return is_witness_node(&db, peer);
        }
        self.introduced.knows(&db, &self.node.identity.members, peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_lasts_until_the_database_has_another_address() {
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let at = |last| PeerAddr {
            name: "n2".into(),
            addr: SocketAddr::new(ip(last), 7440),
            more: Vec::new(),
            key_sha256: String::new(),
        };
        let hints = Hints::default();
        let dialled = |last| {
            let mut peers = BTreeMap::from([(NodeId(2), at(last))]);
            hints.extend(&mut peers);
            peers[&NodeId(2)].all().map(|addr| addr.ip()).collect::<Vec<_>>()
        };
        assert!(!hints.note(NodeId(2), &at(2), ip(2)));
        assert!(hints.note(NodeId(2), &at(2), ip(20)) && !hints.note(NodeId(2), &at(2), ip(20)));
        assert_eq!(dialled(2), [ip(2), ip(20)]);
        assert_eq!(dialled(30), [ip(30)]);
        assert_eq!(dialled(2), [ip(2)]);
    }
}
