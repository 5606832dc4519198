//! What this node knows about itself and its cluster. Every other part builds on this folder.

pub(crate) mod clock;
pub(crate) mod contact;
pub(crate) mod db;
mod detector;
mod events;
pub(crate) mod forwarder;
pub(crate) mod identity;
mod incarnation;
pub(crate) mod proposer;
mod quorum;
mod reports;
mod rpc;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use clock::{Clock, boot_ms, unix_ms};
pub(crate) use db::Db;
pub(crate) use detector::FailureDetector;
pub(crate) use events::{Events, new_event};
pub(crate) use forwarder::EventForwarder;
pub(crate) use identity::Identity;
pub(crate) use incarnation::Incarnation;
pub(crate) use proposer::{Failed, Proposer, ReplicatedLog};
pub(crate) use quorum::{QuorumWatch, QuorumWriter};
pub(crate) use reports::Reports;
pub(crate) use rpc::AskNode;

use csv_cluster::db::ClusterDb;
use csv_cluster::networks::Networks;
use csv_cluster::timers::Timers;
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Notifies a part that the caller does not know.
pub(crate) type Callback = Arc<dyn Fn() + Send + Sync>;

/// This node's settings, its copy of the database, and whether it may act. A part can change nothing through it, except to add events.
#[derive(Debug, Clone)]
pub(crate) struct LocalNode {
    pub(crate) config: Arc<LocalConfig>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) db: Db,
    pub(crate) events: Events,
    pub(crate) quorum: QuorumWatch,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) runtime: tokio::runtime::Handle,
    incarnation: Arc<Incarnation>,
    stopping: Arc<AtomicBool>,
}

/// The means to change what a [`LocalNode`] shows. Each goes to the part that decides on it.
#[derive(Debug)]
pub(crate) struct NodeControl {
    pub(crate) quorum: QuorumWriter,
    pub(crate) incarnation: Arc<Incarnation>,
    /// Makes all loops return.
    pub(crate) stopping: Arc<AtomicBool>,
}

impl LocalNode {
    /// Must be called in a tokio runtime.
    pub(crate) fn new(
        config: LocalConfig,
        identity: Identity,
        db: Db,
        events: Events,
        clock: Arc<dyn Clock>,
    ) -> anyhow::Result<(LocalNode, NodeControl)> {
        let incarnation = Arc::new(Incarnation::load(&config.run_dir)?);
        let control =
            NodeControl { quorum: QuorumWriter::new(clock.clone()), incarnation, stopping: Arc::default() };
        let node = LocalNode {
            config: Arc::new(config),
            identity: Arc::new(identity),
            db,
            events,
            quorum: control.quorum.0.clone(),
            clock,
            runtime: tokio::runtime::Handle::current(),
            incarnation: control.incarnation.clone(),
            stopping: control.stopping.clone(),
        };
        Ok((node, control))
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.get()
    }

    pub(crate) fn me(&self) -> NodeId {
        self.identity.node
    }

    pub(crate) fn event(&self, subject: &str, kind: &str, message: String) {
        self.events.add(subject, kind, message);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Whether this node is up in its present incarnation.
    pub(crate) fn is_up(&self) -> bool {
        let incarnation = self.incarnation();
        let db = self.db.read();
        db.nodes.get(&self.me()).is_some_and(|node| node.stands_as(incarnation))
    }

    /// Volumes that this node may write, with generation and key.
    pub(crate) fn memberships(&self) -> Vec<(String, u32, u64)> {
        let db = self.db.read();
        let of = |volume: &csv_cluster::db::Volume| {
            let member = volume.admitted(self.me())?;
            Some((volume.name.clone(), member.generation, db.key_of(volume, self.me())?))
        };
        db.volumes.values().filter_map(of).collect()
    }

    /// How long this node continues without quorum.
    pub(crate) fn contact_limit(&self) -> Duration {
        Duration::from_millis(Timers::of(&self.db.read()).self_fence_ms)
    }

    /// True if this node has been in contact with a quorum within the limit.
    pub(crate) fn in_contact(&self) -> bool {
        self.quorum.has_contact_within(u64::try_from(self.contact_limit().as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn own_addresses(&self, db: &ClusterDb) -> Vec<IpAddr> {
        Networks::of(db).addresses(self.me())
    }

    /// Calls `work` in a thread of its own until the node stops. It returns the pause before its next call.
    pub(crate) fn repeat(
        &self,
        name: &'static str,
        mut work: impl FnMut(&LocalNode) -> Duration + Send + 'static,
    ) {
        let node = self.clone();
        let started = std::thread::Builder::new().name(name.into()).spawn(move || {
            while !node.is_stopping() {
                std::thread::sleep(work(&node));
            }
        });
        if let Err(error) = started {
            tracing::error!(%error, name, "cannot start a thread; its work will not be done");
        }
    }

    pub(crate) fn owns(&self, volume: &str) -> bool {
        self.db.read().volumes.get(volume).is_some_and(|volume| volume.owner == Some(self.me()))
    }

    /// Calls `work` now and after each change of the database, until the node stops.
    pub(crate) async fn on_each_change(self, mut work: impl FnMut(&LocalNode)) {
        let mut changes = self.db.changes();
        loop {
            work(&self);
            if self.is_stopping() || changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// The numbers and names of the other nodes.
    pub(crate) fn other_nodes(&self) -> Vec<(NodeId, String)> {
        let db = self.db.read();
        db.nodes
            .values()
            .filter(|node| node.id != self.me())
            .map(|node| (node.id, node.name.clone()))
            .collect()
    }

    pub(crate) fn owns_group(&self, name: &str, generation: u64) -> bool {
        let db = self.db.read();
        db.groups
            .get(name)
            .is_some_and(|group| group.owner == Some(self.me()) && group.generation == generation)
    }
}
