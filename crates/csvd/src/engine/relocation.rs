//! Finds nodes that have changed their addresses while there is no quorum to record that (decision 071).
//!
//! A node learns a new address from the administrator, from a connection that comes from it, or from another node. It only adds
//! the address to those that it dials. Each connection checks the node's key, so a wrong hint is harmless. Once there is quorum,
//! each node records its own address ([`super::networks`]), which ends the hint.

use super::Engine;
use super::witness::node::{WITNESS_NODE, address as witness_address};
use crate::node::rpc::AskNode;
use csv_net::{PeerAddr, who_is_at};
use csv_node_tools::check::NodeRequest;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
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
pub(crate) struct Relocations(Mutex<BTreeMap<NodeId, Hint>>);

impl Relocations {
    /// Returns true if the address is new.
    fn note(&self, node: NodeId, known: &PeerAddr, seen_at: IpAddr) -> bool {
        let hint = Hint { seen_at, instead_of: known.addr.ip() };
        known.all().all(|addr| addr.ip() != seen_at)
            && self.0.lock().insert(node, hint).is_none_or(|old| old.seen_at != seen_at)
    }

    /// Adds the hints to the recorded addresses, and forgets those that the database has superseded.
    pub(super) fn extend(&self, peers: &mut BTreeMap<NodeId, PeerAddr>) {
        self.0.lock().retain(|node, hint| {
            let Some(peer) = peers.get_mut(node).filter(|peer| peer.addr.ip() == hint.instead_of) else {
                return false;
            };
            let is_new = peer.all().all(|addr| addr.ip() != hint.seen_at);
            peer.more.extend(is_new.then_some(SocketAddr::new(hint.seen_at, peer.addr.port())));
            is_new
        });
    }

    pub(super) fn addresses(&self, engine: &Engine) -> Addresses {
        let mut peers = engine.addresses();
        self.extend(&mut peers);
        peers.into_iter().map(|(node, peer)| (node, peer.all().map(|addr| addr.ip()).collect())).collect()
    }
}

/// Takes an address of a node, unless this node is connected to it anyway.
pub(super) fn seen(engine: &Engine, node: NodeId, at: IpAddr) {
    let is_connected = engine.peers.status().get(&node).is_none_or(|status| status.connected);
    let known = if node == WITNESS_NODE {
        witness_address(&engine.db.read(), engine.config.cluster_port).map(|(_, addr)| addr)
    } else {
        engine.addresses().remove(&node)
    };
    if let Some(known) = known.filter(|_| !is_connected)
        && engine.relocations.note(node, &known, at)
    {
        tracing::info!(node = known.name, addr = %at, "a node may have a new address");
        engine.set_peers();
        engine.peers.retry_now(node);
    }
}

/// `csvctl cluster reconnect`.
pub(crate) async fn reconnect(engine: &Engine, addrs: Vec<IpAddr>) -> Vec<Result<String, String>> {
    let mut found = Vec::new();
    for addr in addrs {
        let peer = who_is_at(SocketAddr::new(addr, engine.config.cluster_port), ASK_LIMIT).await;
        found.push(peer.and_then(|peer| {
            if !super::handler::is_member(engine, &peer) {
                return Err(format!("{peer} is not a node of this cluster"));
            }
            seen(engine, peer.node_id, addr);
            Ok(peer.name)
        }));
    }
    found
}

/// Asks the nodes that this one reaches for the addresses of those that it does not.
pub(super) async fn ask_around(engine: &Engine) {
    let status = engine.peers.status();
    if status.values().all(|peer| peer.connected) {
        return;
    }
    for node in status.iter().filter(|(_, peer)| peer.connected).map(|(node, _)| *node) {
        let told: Addresses =
            engine.peers.ask(node, NodeRequest::Addresses, ASK_LIMIT).await.unwrap_or_default();
        for (other, addrs) in told {
            // Of several unknown addresses the last one stays, which is the other node's hint.
            addrs.into_iter().for_each(|addr| seen(engine, other, addr));
        }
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
        let relocations = Relocations::default();
        let dialled = |last| {
            let mut peers = BTreeMap::from([(NodeId(2), at(last))]);
            relocations.extend(&mut peers);
            peers[&NodeId(2)].all().map(|addr| addr.ip()).collect::<Vec<_>>()
        };
        assert!(!relocations.note(NodeId(2), &at(2), ip(2)));
        assert!(relocations.note(NodeId(2), &at(2), ip(20)) && !relocations.note(NodeId(2), &at(2), ip(20)));
        assert_eq!(dialled(2), [ip(2), ip(20)]);
        assert_eq!(dialled(30), [ip(30)]);
        assert_eq!(dialled(2), [ip(2)]);
    }
}
