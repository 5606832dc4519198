//! Resets the TCP connections of a moved `IPAddress`, so that waiting clients reconnect (decision 071).
//!
//! A client that waits for a reply sends nothing, so it would never learn that its server is gone. The owner therefore tells the
//! other nodes who is connected, and the next owner sends each of those clients a [tickle]. The lists are kept in
//! memory only. A lost or stale one does no harm beyond a client that waits for its own timeout.

use super::tickle;
use crate::network::own_address::address_of;
use crate::node::{AskNode, LocalNode};
use crate::san::sock_diag;
use csv_cluster::db::{Resource, ResourceState};
use csv_net::Peers;
use csv_requests::check::NodeRequest;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// An unchanged list is sent again after this many checks, for nodes that have restarted.
const RESEND_CHECKS: u32 = 15;
/// A client may not have learnt the new MAC address when the first tickle arrives.
const TICKLE_CHECKS: u32 = 3;
/// Per address. A full list takes about 400 KB on each node.
const CONNECTIONS_MAX: usize = 8192;
const SEND_LIMIT: Duration = Duration::from_secs(2);

/// The server's and the client's address of each connection.
type Connections = Vec<(SocketAddr, SocketAddr)>;

/// The clients of addresses that other nodes own, by resource.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<BTreeMap<String, Connections>>);

impl Clients {
    pub(crate) fn remember(&self, resource: String, connections: Connections) {
        self.0.lock().insert(resource, connections);
    }
}

/// An address that is online on this node.
#[derive(Debug)]
struct Owned {
    /// The previous owner's clients.
    inherited: Connections,
    published: Connections,
    checks: u32,
}

pub(crate) fn watch(node: &LocalNode, clients: Arc<Clients>, peers: Peers) {
    let mut owned: BTreeMap<String, Owned> = BTreeMap::new();
    node.repeat("clients", move |node| {
        let online = online_addresses(node, &clients);
        owned.retain(|resource, _| online.contains_key(resource));
        let established =
            if online.is_empty() { Vec::new() } else { sock_diag::established().unwrap_or_default() };
        for (resource, addr) in online {
            let of = owned.entry(resource.clone()).or_insert_with(|| {
                let inherited = clients.0.lock().remove(&resource).unwrap_or_default();
                Owned { inherited, published: Vec::new(), checks: 0 }
            });
            of.check(node, &peers, &resource, addr, &established);
        }
        CHECK_EVERY
    });
}

fn online_addresses(node: &LocalNode, clients: &Clients) -> BTreeMap<String, IpAddr> {
    let db = node.db.read();
    clients.0.lock().retain(|resource, _| db.resources.contains_key(resource));
    let here = |resource: &Resource| {
        let is_here = resource.status.state == ResourceState::Online
            && db.groups.get(&resource.group)?.owner == Some(node.me());
        Some((resource.name.clone(), address_of(resource).filter(|_| is_here)?))
    };
    db.resources.values().filter_map(here).collect()
}

impl Owned {
    fn check(
        &mut self,
        local: &LocalNode,
        peers: &Peers,
        resource: &str,
        addr: IpAddr,
        established: &Connections,
    ) {
        if self.checks >= TICKLE_CHECKS {
            self.inherited.clear();
        }
        self.inherited.retain(|(server, _)| server.ip() == addr);
        if let Err(error) = tickle::send(addr, &self.inherited) {
            tracing::warn!(resource, %error, "cannot reset the connections of the previous owner's clients");
        }
        let connections = clients_of(addr, established, &self.inherited);
        if connections != self.published || self.checks.is_multiple_of(RESEND_CHECKS) {
            for (node, _) in peers.status().into_iter().filter(|(_, peer)| peer.connected) {
                let request =
                    NodeRequest::Clients { resource: resource.to_owned(), connections: connections.clone() };
                let peers = peers.clone();
                local.runtime.spawn(async move { peers.ask::<()>(node, request, SEND_LIMIT).await });
            }
            self.published = connections;
        }
        self.checks = self.checks.saturating_add(1);
    }
}

/// Inherited clients stay on the list until they were tickled, in case this node fails first.
fn clients_of(addr: IpAddr, established: &Connections, inherited: &Connections) -> Connections {
    let all = established.iter().chain(inherited).filter(|(server, _)| server.ip() == addr);
    let mut connections: Connections = all.copied().take(CONNECTIONS_MAX).collect();
    connections.sort_unstable();
    connections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_list_fits_into_a_message() {
        let addr: IpAddr = "fd00:1111:2222:3333:4444:5555:6666:7777".parse().unwrap();
        let established = (50_000..60_000)
            .map(|port| (SocketAddr::new(addr, 65_535), SocketAddr::new(addr, port)))
            .collect();
        assert!(clients_of([10, 0, 0, 1].into(), &established, &Vec::new()).is_empty());
        let connections = clients_of(addr, &established, &Vec::new());
        assert_eq!(connections.len(), CONNECTIONS_MAX);
        let request =
            serde_json::to_vec(&NodeRequest::Clients { resource: "r".repeat(64), connections }).unwrap();
        assert!(request.len() < csv_proto::cluster::MESSAGE_BYTES_MAX - 64);
    }
}
