//! Has a node gone, or only its csvd?
//!
//! When beats stay away, the machine is asked: a kernel that lives refuses connections to a port where nobody listens, and one that is
//! dead or cut off answers nothing. A node whose csvd alone has ended, for an update or by a crash, keeps what it has until the next one
//! is there ([`csv_cluster::membership`], decision 038). Every node asks, for any may lead next.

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

/// A machine in the same network answers within this time, or the next question finds it.
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

/// What a machine says when somebody wants to connect to its csvd: nobody listens there, or somebody does.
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

    /// Asks the machines of all nodes whose beats stay away, each once at a time.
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

/// `None`: the machine does not answer.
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
