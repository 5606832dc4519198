//! Which nodes had sessions when the coordinator ended, and the grace period in which they reclaim.
//!
//! During grace nothing is changed, granted or freed except by reclaims.
//!
//! Grace ends when every node has reclaimed, or when the lease of those who have not come back is over and they are fenced. A node that has
//! come back and is still reclaiming then is waited for, as long as it goes on and a few leases at most; else it is
//! given up, and grace ends after its session has ended: what it has not reclaimed may have blocks in flight.
//!
//! All nodes wait meanwhile. So a node that can be fenced is not given its whole lease if its reclaim stalls or keeps restarting.

use super::Core;
use super::core::Job;
use super::liveness::FenceFor;
use csv_types::{FileId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Nodes that go on reclaiming put the end of grace off by no more than this many leases.
const MORE_LEASES_MAX: u32 = 4;
/// A reclaim that has broken its connection this often will do so again.
const RESTARTS_MAX: u32 = 5;
/// With a very short lease, a quarter of it could be an ordinary scheduling delay.
const STALL_MIN: Duration = Duration::from_secs(1);

/// How a node's reclaim advances.
#[derive(Debug)]
struct Progress {
    connection: u64,
    at: Instant,
    restarts: u32,
}

/// Nodes that held something when the previous coordinator ended.
#[derive(Debug)]
pub(crate) struct Grace {
    /// From then on only nodes that are reclaiming are waited for.
    pub(crate) until: Instant,
    /// And no longer than this.
    until_max: Instant,
    /// Those who may reclaim.
    members: BTreeSet<NodeId>,
    /// Those who have not reclaimed everything.
    waiting: BTreeSet<NodeId>,
    /// Given up while they reclaimed, with the session that has to end before anything of theirs is free.
    ending: BTreeMap<NodeId, u64>,
    /// Of the nodes in `waiting` that have reconnected.
    progress: BTreeMap<NodeId, Progress>,
}

impl Grace {
    /// True if the node may hold something that it has not reclaimed.
    pub(super) fn is_unknown(&self, node: NodeId) -> bool {
        self.waiting.contains(&node) || self.ending.contains_key(&node)
    }

    fn is_complete(&self) -> bool {
        self.waiting.is_empty() && self.ending.is_empty()
    }

    /// A new connection restarts the reclaim.
    fn progress_of(&mut self, node: NodeId, connection: u64, now: Instant) -> &mut Progress {
        let progress = self.progress.entry(node).or_insert(Progress { connection, at: now, restarts: 0 });
        if progress.connection != connection {
            *progress = Progress { connection, at: now, restarts: progress.restarts + 1 };
        }
        progress
    }
}

impl Core {
    /// `listed` are the nodes that had sessions at the previous coordinator.
    pub(crate) fn begin_grace(&mut self, listed: &BTreeSet<NodeId>, orphans: &[FileId]) {
        let mut nodes = BTreeSet::new();
        for &node in listed {
            // Also if it is not waited for: its locks are its own until another node takes them.
            self.locks.table.node_gone(node);
            if self.options.gone.contains(&node) || !self.events.is_member(node) {
                self.events.report("grace-gone", format!("not waiting for {}", self.events.node_name(node)));
                self.start(Job::Delist(node, None));
            } else {
                nodes.insert(node);
            }
        }
        if !nodes.is_empty() {
            let names = Vec::from_iter(nodes.iter().map(|node| self.events.node_name(*node)));
            self.events
                .report("grace-begin", format!("waiting for {} to reclaim their state", names.join(", ")));
            let lease = self.options.lease_with_margin();
            let until = Instant::now() + lease;
            self.grace = Some(Grace {
                until,
                until_max: until + MORE_LEASES_MAX * lease,
                members: nodes.clone(),
                waiting: nodes,
                ending: BTreeMap::new(),
                progress: BTreeMap::new(),
            });
            self.phases.grace.send_replace(true);
        }
        for node in self.directories.nodes() {
            if !self.may_reclaim(node) {
                self.abandon_log(node);
            }
        }
        for &file in orphans {
            self.opens.file_mut(file).is_orphan = true;
            self.review(file);
        }
    }

    pub(crate) fn may_reclaim(&self, node: NodeId) -> bool {
        self.grace.as_ref().is_some_and(|grace| grace.members.contains(&node))
    }

    /// A node has sent a reclaim, or one of its reclaims is done.
    pub(crate) fn note_reclaim(&mut self, node: NodeId) {
        if let (Some(grace), Some(session)) = (self.grace.as_mut(), self.sessions.get(node)) {
            let now = Instant::now();
            grace.progress_of(node, session.connection, now).at = now;
        }
    }

    /// A node has reclaimed everything. That does not count if its session is revoked.
    pub(crate) fn reclaim_done(&mut self, node: NodeId) {
        self.locks.table.node_back(node);
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.has_reclaimed = true;
        let is_revoked = session.is_revoked;
        if !is_revoked {
            self.abandon_inherited_log(node);
        }
        if let Some(grace) = self.grace.as_mut().filter(|_| !is_revoked) {
            grace.waiting.remove(&node);
            if grace.is_complete() {
                self.end_grace("every node has reclaimed its state");
            }
        }
    }

    /// The node is fenced.
    pub(super) fn stop_waiting_for(&mut self, node: NodeId) {
        let Some(grace) = self.grace.as_mut() else { return };
        grace.members.remove(&node);
        grace.waiting.remove(&node);
        grace.ending.remove(&node);
        let is_complete = grace.is_complete();
        self.abandon_log(node);
        self.start(Job::Delist(node, None));
        if is_complete {
            self.end_grace("every node that is left has reclaimed its state");
        }
    }

    pub(super) fn missing_node_fenced(&mut self, node: NodeId) {
        if self.grace.as_ref().is_some_and(|grace| grace.waiting.contains(&node)) {
            let name = self.events.node_name(node);
            self.events.report(
                "grace-missed",
                format!("{name} did not reconnect and is fenced; its locks and layouts are released"),
            );
            self.stop_waiting_for(node);
        }
    }

    pub(super) fn check_grace(&mut self) {
        let now = Instant::now();
        for node in self.abandoned(now) {
            if let (Some(grace), Some(session)) = (self.grace.as_mut(), self.sessions.get(node)) {
                grace.waiting.remove(&node);
                grace.members.remove(&node);
                grace.ending.insert(node, session.id);
            }
            self.revoke(node, "it did not finish reclaiming its previous state");
        }
        let Some(grace) = self.grace.as_mut() else { return };
        grace.ending.retain(|node, id| self.sessions.get(*node).is_some_and(|session| session.id == *id));
        let is_any_back = grace.waiting.iter().any(|node| self.sessions.contains(*node));
        if grace.ending.is_empty() && (grace.waiting.is_empty() || now >= grace.until && !is_any_back) {
            let mut missing = grace.waiting.clone();
            missing.retain(|node| self.can_fence(*node));
            if missing.is_empty() {
                self.end_grace("it timed out");
            }
            missing.into_iter().for_each(|node| self.fence(node, FenceFor::Grace));
        }
    }

    /// Nodes that have come back and are not waited for any longer: those that are being fenced or whose reclaim fails, and, when time is over,
    /// those that have stopped to reclaim.
    fn abandoned(&mut self, now: Instant) -> Vec<NodeId> {
        let silence = Duration::from_millis(self.options.lease_ms / 4);
        let Some(mut grace) = self.grace.take() else { return Vec::new() };
        let mut abandoned = Vec::new();
        for node in grace.waiting.clone() {
            let Some(session) = self.sessions.get(node) else { continue };
            let Progress { at, restarts, .. } = *grace.progress_of(node, session.connection, now);
            let silent_for = now.duration_since(at);
            // While one of its calls runs, the delay is the coordinator's own.
            let is_stalled = silent_for >= silence.max(STALL_MIN) && session.calls() == 0;
            let has_failed = self.can_fence(node) && (is_stalled || restarts >= RESTARTS_MAX);
            let stopped = silent_for >= silence || now >= grace.until_max;
            if session.is_revoked || has_failed || (now >= grace.until && stopped) {
                abandoned.push(node);
            }
        }
        self.grace = Some(grace);
        abandoned
    }

    fn end_grace(&mut self, why: &str) {
        let Some(grace) = self.grace.take() else { return };
        self.events.report("grace-end", format!("the grace period has ended: {why}"));
        self.phases.grace.send_replace(false);
        for node in Vec::from_iter(grace.waiting.into_iter().filter(|node| !self.sessions.contains(*node))) {
            let name = self.events.node_name(node);
            self.events.report(
                "grace-missed",
                format!("{name} did not reconnect; its locks and layouts are released"),
            );
            self.abandon_log(node);
            self.start(Job::Delist(node, None));
        }
        let orphans = self.opens.files().filter(|(_, open)| open.is_orphan).map(|(file, _)| file);
        let unsettled =
            self.layouts.files().filter(|(_, layout)| layout.needs_settling).map(|(file, _)| file);
        BTreeSet::from_iter(orphans.chain(unsettled)).into_iter().for_each(|file| self.review(file));
    }
}
