//! The coordinator as one value: what it consists of, and what every part of it uses (tasks, time, events,
//! names of nodes).

use crate::hidden::{HiddenFs, OutcomeLog};
use crate::lending::fill_queue::FillQueue;
use crate::lending::layouts::Guard;
use crate::operations::durable::{AfterCommit, GroupCommit};
use crate::operations::uncommitted::Uncommitted;
use crate::options::Options;
use crate::panics::Whole;
use crate::pool::Pool;
use crate::sharing::Sharing;
use crate::state::Core;
use csv_layout::table::Tick;
use csv_types::NodeId;
use parking_lot::{Condvar, Mutex, RwLock};
use std::future::Future;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch;

pub(crate) const LEASE_MARGIN: Duration = Duration::from_millis(csv_types::LEASE_MARGIN_MS);

/// The coordinator of a volume.
pub struct Coordinator {
    pub(crate) options: Options,
    pub(crate) fs: HiddenFs,
    pub(crate) outcomes: OutcomeLog,
    pub(crate) pool: Pool,
    pub(crate) core: Whole<Core>,
    pub(crate) me: Weak<Coordinator>,
    /// True while nodes reclaim what they had at the former coordinator.
    pub(crate) grace: watch::Sender<bool>,
    pub(crate) maintenance: watch::Sender<bool>,
    /// The volume is being handed over.
    pub(crate) moved: watch::Sender<bool>,
    /// During a hand-over: a call or a block I/O has ended.
    pub(crate) quiet: Condvar,
    /// Serialises writing of the list of sessions.
    pub(crate) roster: Mutex<crate::roster::Roster>,
    pub(crate) group_commit: GroupCommit<AfterCommit>,
    pub(crate) uncommitted: Uncommitted,
    pub(crate) fill_queue: FillQueue<Guard>,
    pub(crate) sharing: Sharing,
    /// What former coordinators have logged up to here is in the file system.
    pub(crate) log_kept: Option<csv_proto::LogPosition>,
    pub(crate) started: Instant,
    /// Who is in the cluster now.
    pub(crate) nodes: RwLock<Vec<(NodeId, String)>>,
}

impl std::fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coordinator").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Coordinator {
    /// The hidden file system.
    #[must_use]
    pub fn fs(&self) -> &HiddenFs {
        &self.fs
    }

    /// What it was started with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Do nodes still reclaim what they had at the former coordinator? Until then not all of them have been
    /// told what was lost there.
    #[must_use]
    pub fn is_in_grace(&self) -> bool {
        *self.grace.borrow()
    }

    /// True from the start of a handover or stop. Long work checks this between its steps.
    pub(crate) fn is_ending(&self) -> bool {
        let core = self.core.lock();
        core.moving || core.stopping || core.stopped
    }

    /// Runs `work` on the pool.
    pub(crate) fn spawn<F>(&self, work: impl FnOnce(Arc<Coordinator>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if let Some(coordinator) = self.me.upgrade() {
            self.pool.spawn(work(coordinator));
        }
    }

    /// Milliseconds since the start.
    pub(crate) fn now(&self) -> Tick {
        Tick::try_from(self.started.elapsed().as_millis()).unwrap_or(Tick::MAX)
    }

    /// A node's lease and the margin.
    pub(crate) fn lease_over(&self) -> Duration {
        Duration::from_millis(self.options.lease_ms) + LEASE_MARGIN
    }

    /// Tells what was decided.
    pub(crate) fn event(&self, kind: &str, message: String) {
        tracing::info!(volume = %self.options.volume_name, kind, "{message}");
        (self.options.on_event)(kind, message);
    }

    /// A node's name for people.
    pub(crate) fn name(&self, node: NodeId) -> String {
        let nodes = self.nodes.read();
        let found = nodes.iter().find(|(id, _)| *id == node);
        found.map_or_else(|| node.to_string(), |(_, name)| name.clone())
    }

    /// Nodes have joined or left the cluster. Whoever is not in the list any more cannot connect again; what
    /// it has is ended by [`Coordinator::nodes_gone`].
    pub fn set_nodes(&self, nodes: Vec<(NodeId, String)>) {
        *self.nodes.write() = nodes;
    }

    /// Is that a node of the cluster?
    pub(crate) fn is_known(&self, node: NodeId) -> bool {
        self.nodes.read().iter().any(|(known, _)| *known == node)
    }
}
