//! Which nodes had sessions when the coordinator ended, and the grace period in which they reclaim.
//!
//! During grace nothing is changed, lent or freed except by reclaims.
//!
//! Grace ends when every node has reclaimed, or when the lease of those who have not come back is over and they are fenced. A node that has
//! come back and is still reclaiming then is waited for, as long as it goes on and a few leases at most; else it is
//! given up, and grace ends after its session has ended: what it has not reclaimed may have blocks in flight.
//!
//! All nodes wait meanwhile. So a node that can be fenced is not given its whole lease if its reclaim stalls or keeps restarting.

use crate::coordinator::Coordinator;
use crate::state::{Core, Grace};
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Nodes that go on reclaiming put the end of grace off by no more than this many leases.
const MORE_LEASES_MAX: u32 = 4;
/// A reclaim that has broken its connection this often will do so again.
const RESTARTS_MAX: u32 = 5;
/// With a very short lease, a quarter of it could be an ordinary scheduling delay.
const STALL_MIN: Duration = Duration::from_secs(1);

/// How a node's reclaim advances.
#[derive(Debug)]
pub(crate) struct Progress {
    connection: u64,
    at: Instant,
    restarts: u32,
}

impl Grace {
    /// A new connection restarts the reclaim.
    fn progress_of(&mut self, node: NodeId, connection: u64, now: Instant) -> &mut Progress {
        let progress = self.progress.entry(node).or_insert(Progress { connection, at: now, restarts: 0 });
        if progress.connection != connection {
            *progress = Progress { connection, at: now, restarts: progress.restarts + 1 };
        }
        progress
    }
}

impl Coordinator {
    /// Reads the list; somebody in it means grace.
    pub(crate) fn begin_grace(&self) -> Result<(), Errno> {
        let mut nodes = self.read_roster()?;
        // Also those that are not waited for: what they held is theirs until somebody else takes it.
        nodes.iter().for_each(|node| self.core.lock().locks.node_gone(*node));
        self.roster.lock().nodes.clone_from(&nodes);
        let unknown = |node: &NodeId| !self.is_known(*node);
        let gone: Vec<NodeId> =
            nodes.iter().filter(|node| self.options.gone.contains(node) || unknown(node)).copied().collect();
        for gone in gone {
            if nodes.remove(&gone) {
                self.event("grace-gone", format!("not waiting for {}", self.name(gone)));
                self.spawn(|co| async move { co.delist(gone) });
            }
        }
        let orphans = self.fs.orphans();
        let core = &mut *self.core.lock();
        for file in &orphans {
            core.file(*file).unlinked = true;
        }
        if nodes.is_empty() {
            for file in orphans {
                self.look_after(core, file);
            }
            return Ok(());
        }
        let names: Vec<String> = nodes.iter().map(|node| self.name(*node)).collect();
        self.event("grace-begin", format!("waiting for {} to reclaim their state", names.join(", ")));
        let until = Instant::now() + self.lease_over();
        core.grace = Some(Grace {
            until,
            until_max: until + MORE_LEASES_MAX * self.lease_over(),
            members: nodes.clone(),
            waiting: nodes,
            ending: BTreeMap::new(),
            progress: BTreeMap::new(),
        });
        self.grace.send_replace(true);
        Ok(())
    }

    /// A node has reclaimed everything. Of one that is being fenced nobody knows: its session has to end.
    pub(crate) fn reclaim_done(&self, core: &mut Core, node: NodeId) {
        core.locks.node_back(node);
        let doomed = core.sessions.get_mut(&node).is_none_or(|session| {
            session.reclaimed = true;
            session.doomed
        });
        if let Some(grace) = core.grace.as_mut().filter(|_| !doomed) {
            grace.waiting.remove(&node);
            if grace.waiting.is_empty() && grace.ending.is_empty() {
                self.end_grace(core, "every node has reclaimed its state");
            }
        }
    }

    /// These nodes can write the LUN no more: their sessions end at once, and nobody waits for them.
    pub fn nodes_gone(&self, nodes: &[NodeId]) {
        let core = &mut *self.core.lock();
        for node in nodes {
            if core.sessions.contains_key(node) {
                self.event("fenced", format!("{} can no longer write to the LUN", self.name(*node)));
                self.end_session(core, *node, "it was fenced");
            } else if core.grace.as_ref().is_none_or(|grace| !grace.members.contains(node)) {
                continue;
            }
            self.not_waited_for(core, *node);
        }
    }

    /// A node is fenced: grace does not wait for it.
    pub(crate) fn not_waited_for(&self, core: &mut Core, node: NodeId) {
        let Some(grace) = core.grace.as_mut() else { return };
        grace.members.remove(&node);
        grace.waiting.remove(&node);
        grace.ending.remove(&node);
        self.spawn(|co| async move { co.delist(node) });
        if grace.waiting.is_empty() && grace.ending.is_empty() {
            self.end_grace(core, "every node that is left has reclaimed its state");
        }
    }

    /// A node sent a reclaim, or one of its reclaims is done.
    pub(crate) fn reclaims(&self, core: &mut Core, node: NodeId) {
        if let Some(grace) = core.grace.as_mut()
            && let Some(session) = core.sessions.get(&node)
        {
            let now = Instant::now();
            grace.progress_of(node, session.connection, now).at = now;
        }
    }

    pub(crate) fn grace_tick(&self, core: &mut Core) {
        let now = Instant::now();
        for node in self.given_up(core, now) {
            if let Some(session) = core.sessions.get(&node).map(|session| session.id)
                && let Some(grace) = core.grace.as_mut()
            {
                grace.waiting.remove(&node);
                grace.members.remove(&node);
                grace.ending.insert(node, session);
            }
            self.give_up(core, node, "it did not finish reclaiming its previous state");
        }
        let Some(grace) = core.grace.as_mut() else { return };
        let sessions = &core.sessions;
        grace.ending.retain(|node, id| sessions.get(node).is_some_and(|session| session.id == *id));
        let back = grace.waiting.iter().any(|node| sessions.contains_key(node));
        if grace.ending.is_empty() && (grace.waiting.is_empty() || now >= grace.until && !back) {
            let missing: Vec<NodeId> =
                grace.waiting.iter().copied().filter(|node| self.can_fence(*node)).collect();
            if missing.is_empty() {
                self.end_grace(core, "it timed out");
            }
            missing.into_iter().for_each(|node| self.fence_missing(core, node));
        }
    }

    /// Nobody knows what a node holds that has not come back.
    fn fence_missing(&self, core: &mut Core, node: NodeId) {
        self.fence(core, node, move |co, core| {
            let is_waited_for = core.grace.as_ref().is_some_and(|grace| grace.waiting.contains(&node));
            if is_waited_for && !core.sessions.contains_key(&node) {
                co.event(
                    "grace-missed",
                    format!(
                        "{} did not reconnect and is fenced; its locks and layouts are released",
                        co.name(node)
                    ),
                );
                co.not_waited_for(core, node);
            }
        });
    }

    /// Nodes that have come back and are not waited for any longer: those that are being fenced or whose reclaim fails, and, when time is over,
    /// those that have stopped to reclaim.
    fn given_up(&self, core: &mut Core, now: Instant) -> Vec<NodeId> {
        let silence = Duration::from_millis(self.options.lease_ms / 4);
        let Some(grace) = core.grace.as_mut() else { return Vec::new() };
        let mut given_up = Vec::new();
        for node in grace.waiting.clone() {
            let Some(session) = core.sessions.get(&node) else { continue };
            let Progress { at, restarts, .. } = *grace.progress_of(node, session.connection, now);
            let silent_for = now.duration_since(at);
            // While one of its calls runs, the delay is the coordinator's own.
            let is_stalled = silent_for >= silence.max(STALL_MIN) && session.calls() == 0;
            let has_failed = self.can_fence(node) && (is_stalled || restarts >= RESTARTS_MAX);
            let stopped = silent_for >= silence || now >= grace.until_max;
            if session.doomed || has_failed || (now >= grace.until && stopped) {
                given_up.push(node);
            }
        }
        given_up
    }

    fn end_grace(&self, core: &mut Core, why: &str) {
        let Some(grace) = core.grace.take() else { return };
        self.event("grace-end", format!("the grace period has ended: {why}"));
        self.grace.send_replace(false);
        let silent: Vec<NodeId> =
            grace.waiting.into_iter().filter(|node| !core.sessions.contains_key(node)).collect();
        for node in silent {
            self.event(
                "grace-missed",
                format!("{} did not reconnect; its locks and layouts are released", self.name(node)),
            );
            self.spawn(|co| async move { co.delist(node) });
        }
        let files: Vec<FileId> = core
            .files
            .iter()
            .filter(|(_, state)| state.unlinked || state.settle)
            .map(|(file, _)| *file)
            .collect();
        for file in files {
            self.look_after(core, file);
        }
    }

    /// Waits until grace is over; it is bounded by a few leases.
    pub(crate) async fn grace_over(&self) {
        self.until_false(&self.grace).await;
    }

    /// Waits until maintenance is over.
    pub(crate) async fn maintenance_over(&self) {
        self.until_false(&self.maintenance).await;
    }

    /// A hand-over ends the wait too.
    async fn until_false(&self, what: &watch::Sender<bool>) {
        let (mut what, mut moved) = (what.subscribe(), self.moved.subscribe());
        // Errors would mean that the coordinator is gone, and this with it.
        tokio::select! {
            _over = what.wait_for(|on| !*on) => {}
            _moved = moved.wait_for(|moved| *moved) => {}
        }
    }
}
