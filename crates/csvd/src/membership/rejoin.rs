//! A node that was declared down takes a new incarnation, once nothing of the previous one runs.

use crate::groups::Groups;
use crate::node::{Callback, Incarnation, LocalNode};
use crate::volumes::Volumes;
use csv_cluster::db::{Node, NodeState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) struct Rejoin {
    pub(crate) node: LocalNode,
    pub(crate) incarnation: Arc<Incarnation>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) report_changed: Callback,
    pub(crate) is_checking: AtomicBool,
}

impl Rejoin {
    /// Returns immediately, because the check queries every csvfs, and one may not respond.
    pub(crate) fn check(self: &Arc<Self>) {
        if self.node.is_up() || self.is_checking.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        tokio::task::spawn_blocking(move || {
            this.renew_incarnation();
            this.is_checking.store(false, Ordering::Release);
        });
    }

    fn renew_incarnation(&self) {
        if self.node.quorum.cut_off().is_some() {
            return;
        }
        let now = self.node.incarnation();
        let known = {
            let db = self.node.db.read();
            db.nodes
                .get(&self.node.me())
                .filter(|node| needs_new_incarnation(node, now))
                .map(|node| node.incarnation)
        };
        let Some(known) = known else { return };
        if !self.volumes.all().iter().all(|local| local.agent.is_quiet()) || !self.groups.is_quiet() {
            return;
        }
        match self.incarnation.renew(known) {
            Ok(None) => {}
            Ok(Some(number)) => {
                let text =
                    format!("the cluster had declared this node down; it comes back as incarnation {number}");
                self.node.event("", "new-life", text);
                (self.report_changed)();
                self.volumes.wake_all();
            }
            Err(error) => tracing::error!(%error, "cannot start a new incarnation"),
        }
    }
}

/// A node that is down needs a number above the recorded one. A host whose clock is behind may have started with a lower one.
fn needs_new_incarnation(node: &Node, incarnation: u64) -> bool {
    match node.state {
        NodeState::Down => node.incarnation >= incarnation,
        NodeState::Up | NodeState::Isolated => node.incarnation > incarnation,
        NodeState::Joining => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::AdminState;

    fn node(state: NodeState, incarnation: u64) -> Node {
        Node {
            id: csv_types::NodeId(1),
            name: "n1".into(),
            addr: std::net::Ipv4Addr::LOCALHOST.into(),
            feature_level: 1,
            version: String::new(),
            vote: true,
            state,
            admin: AdminState::Active,
            leaving: false,
            stop_stage: Default::default(),
            stops_with_all: false,
            stopped: false,
            incarnation,
            failures: Vec::new(),
            quarantined_until_unix_ms: None,
            cert_sha256: String::new(),
            since_unix_ms: 0,
            down_reason: String::new(),
        }
    }

    #[test]
    fn a_node_that_is_down_takes_a_new_incarnation_whatever_its_clock_says() {
        assert!(needs_new_incarnation(&node(NodeState::Down, 5), 5));
        // It booted with its clock behind, so its number is below that of its former life.
        assert!(needs_new_incarnation(&node(NodeState::Down, 5), 3));
        // It was heard in its new life, and the leader has not said so yet.
        assert!(!needs_new_incarnation(&node(NodeState::Down, 5), 6));
        for state in [NodeState::Up, NodeState::Isolated] {
            assert!(needs_new_incarnation(&node(state, 5), 3));
            assert!(!needs_new_incarnation(&node(state, 5), 5));
        }
        assert!(!needs_new_incarnation(&node(NodeState::Joining, 0), 5));
    }
}
