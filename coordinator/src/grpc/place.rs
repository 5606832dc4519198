//! Where the control service finds the coordinator of the volume, if this node has it, and what it knows of callers.

use crate::server::Coordinator;
use csv_proto::callers::Refusals;
use parking_lot::RwLock;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Empty at first, and after the coordinator that was put there has ended: it is not kept alive here. Clones are the
/// same place.
#[derive(Debug, Clone, Default)]
pub struct Place(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    coordinator: watch::Sender<Weak<Coordinator>>,
    nodes: RwLock<BTreeSet<IpAddr>>,
    refusals: Refusals,
    /// Those while there was no coordinator, of which only the log knows: they are no reason to be silent later.
    logged: Refusals,
}

impl Place {
    /// From now on this one is found.
    pub fn set(&self, coordinator: &Arc<Coordinator>) {
        self.0.coordinator.send_replace(Arc::downgrade(coordinator));
    }

    /// From now on nobody is found.
    pub fn clear(&self) {
        self.0.coordinator.send_replace(Weak::new());
    }

    /// The coordinator.
    #[must_use]
    pub fn get(&self) -> Option<Arc<Coordinator>> {
        self.0.coordinator.borrow().upgrade()
    }

    /// The coordinator, or the next one that begins here within `limit`.
    pub(super) async fn wait(&self, limit: Duration) -> Option<Arc<Coordinator>> {
        let mut found = self.0.coordinator.subscribe();
        let is_there = found.wait_for(|coordinator| coordinator.strong_count() > 0);
        let there = tokio::time::timeout(limit, is_there).await.ok()?.ok()?;
        there.upgrade()
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.0.coordinator.receiver_count()
    }

    /// Where the cluster's nodes are. Their connections have places of their own.
    pub fn set_nodes(&self, addrs: BTreeSet<IpAddr>) {
        *self.0.nodes.write() = addrs;
    }

    pub(super) fn is_node(&self, addr: IpAddr) -> bool {
        self.0.nodes.read().contains(&addr)
    }

    /// `who` was turned away: an address, or the name in a certificate.
    pub(super) fn refused(&self, who: &str, why: &str) {
        let (kind, now) = ("peer-refused", Instant::now());
        if let Some(coordinator) = self.get() {
            if let Some(message) = self.0.refusals.tell(who, why, now) {
                coordinator.state.events.report(kind, message);
            }
        } else if let Some(message) = self.0.logged.tell(who, why, now) {
            tracing::info!(kind, "{message}");
        }
    }
}
