//! Finds out whether a silent node has failed, or only its csvd has exited.
//!
//! A live kernel refuses a connection to a port without a listener, and a dead or partitioned host does not respond. A node whose csvd has
//! exited keeps its volumes and groups for the next csvd (decision 038). Every node probes, because any may lead next.

use super::heartbeats::Liveness;
use crate::network::address_book::AddressBook;
use csv_cluster::membership::Input;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// A slower host is found by the next probe.
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Refused,
    Accepted,
}

pub(crate) struct HostProbe {
    liveness: Liveness,
    book: Arc<AddressBook>,
    /// The nodes whose hosts are being probed.
    probing: Mutex<BTreeSet<NodeId>>,
}

impl HostProbe {
    pub(crate) fn new(liveness: Liveness, book: Arc<AddressBook>) -> HostProbe {
        HostProbe { liveness, book, probing: Mutex::default() }
    }

    /// Each host has at most one probe at a time.
    pub(crate) fn probe_silent(self: &Arc<Self>) {
        let wait_ms = self.liveness.node.db.read().settings.contact_limit_ms();
        for node in self.liveness.detector.query(|heartbeats| heartbeats.doubtful(wait_ms)) {
            if self.probing.lock().insert(node) {
                tokio::spawn(self.clone().probe(node));
            }
        }
    }

    async fn probe(self: Arc<Self>, node: NodeId) {
        let addrs: Vec<SocketAddr> =
            self.book.addresses().get(&node).map(|peer| peer.all().collect()).unwrap_or_default();
        for addr in addrs {
            let Some(reply) = connect(addr).await else { continue };
            let (from, at_ms) = (node, self.liveness.node.quorum.now_ms());
            let input = match reply {
                Reply::Refused => Input::Refused { from, at_ms },
                Reply::Accepted => Input::Accepted { from, at_ms },
            };
            self.liveness.step(&input);
            break;
        }
        self.probing.lock().remove(&node);
    }
}

/// `None` if the host does not respond.
async fn connect(addr: SocketAddr) -> Option<Reply> {
    match tokio::time::timeout(ANSWER_LIMIT, TcpStream::connect(addr)).await.ok()? {
        Ok(_) => Some(Reply::Accepted),
        Err(error) => (error.kind() == ErrorKind::ConnectionRefused).then_some(Reply::Refused),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_port_without_a_listener_is_refused() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        assert_eq!(connect(addr).await, Some(Reply::Accepted));
        drop(listener);
        assert_eq!(connect(addr).await, Some(Reply::Refused));
    }
}
