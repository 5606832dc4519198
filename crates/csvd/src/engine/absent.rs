//! Has a node gone, or only its csvd?
//!
//! When beats stay away, the machine is asked: a kernel that lives refuses connections to a port where nobody listens, and one that is
//! dead or cut off answers nothing. A node whose csvd alone has ended, for an update or by a crash, keeps what it has until the next one
//! is there ([`csv_cluster::membership`], decision 038). Every node asks, for any may lead next.

use super::Engine;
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
enum Said {
    Refused,
    Accepted,
}

/// Nodes whose machines are being asked.
#[derive(Debug, Default)]
pub(crate) struct Doubted(Mutex<BTreeSet<NodeId>>);

impl Engine {
    /// Asks the machines of all nodes whose beats stay away, each once at a time.
    pub(super) fn ask_machines(self: &Arc<Self>) {
        let wait_ms = self.db.read().settings.contact_limit_ms();
        for node in self.detector.query(|heartbeats| heartbeats.doubtful(wait_ms)) {
            if self.doubted.0.lock().insert(node) {
                tokio::spawn(self.clone().ask_machine(node));
            }
        }
    }

    async fn ask_machine(self: Arc<Self>, node: NodeId) {
        let addrs: Vec<SocketAddr> =
            self.book.addresses().get(&node).map(|peer| peer.all().collect()).unwrap_or_default();
        for addr in addrs {
            let Some(said) = ask(addr).await else { continue };
            let (from, at_ms) = (node, self.quorum.now_ms());
            let input = match said {
                Said::Refused => Input::Refused { from, at_ms },
                Said::Accepted => Input::Accepted { from, at_ms },
            };
            self.membership_news(&self.detector.step(&input));
            break;
        }
        self.doubted.0.lock().remove(&node);
    }
}

/// `None`: the machine does not answer.
async fn ask(addr: SocketAddr) -> Option<Said> {
    match tokio::time::timeout(ANSWER_LIMIT, TcpStream::connect(addr)).await.ok()? {
        Ok(_) => Some(Said::Accepted),
        Err(error) => (error.kind() == ErrorKind::ConnectionRefused).then_some(Said::Refused),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_port_without_a_listener_is_refused() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        assert_eq!(ask(addr).await, Some(Said::Accepted));
        drop(listener);
        assert_eq!(ask(addr).await, Some(Said::Refused));
    }
}
