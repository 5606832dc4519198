//! When sessions begin and end. A session outlives its connection. It ends when its lease expires, its node is fenced, or its csvfs
//! restarts without its state; everything that it held is then free.
//!
//! An expired lease keeps a node from beginning I/O. It does not end a write that is in transit in the storage network, nor that
//! of a disk which the node's kernel serves while csvfs hangs (decision 052). So where the LUN can fence, the clock frees no block
//! that a node may write.

use super::core::{Core, Job};
use crate::options::{Outbox, Refusal, SessionRef};
use csv_layout::Access;
use csv_layout::table::Input;
use csv_proto::{Hello, Welcome, server_message};
use csv_types::NodeId;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Why a node is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FenceFor {
    /// To end this session.
    Session(u64),
    /// It has not reconnected during the grace period, so what it holds is unknown.
    Grace,
}

impl Core {
    /// Opens or resumes a session. `volume` has the fields of the Welcome that do not depend on the session.
    pub(crate) fn connect(
        &mut self,
        node: NodeId,
        hello: &Hello,
        outbox: Arc<dyn Outbox>,
        volume: Welcome,
    ) -> Result<SessionRef, Refusal> {
        if self.is_stopping || self.phases.is_moving() {
            return Err(Refusal::new(Errno::AGAIN, "the coordinator is stopping"));
        }
        match self.sessions.get(node) {
            Some(old) if old.is_revoked => {
                return Err(Refusal::new(
                    Errno::AGAIN,
                    "the node is being fenced; wait until its lease expires",
                ));
            }
            Some(old) if old.bytes != hello.session => {
                self.end_session(node, "the node's csvfs was restarted")
            }
            Some(_) | None => {}
        }
        let is_new = !self.sessions.contains(node);
        self.locks.free_ended(&mut self.sessions, node, None);
        let connected =
            self.sessions.attach(node, &hello.session, outbox, self.options.limits.replies_per_session_max);
        let grace = self.may_reclaim(node);
        if let Some(session) = self.sessions.get_mut(node) {
            // The first Welcome may have been lost, so a node that has not reclaimed must begin with that.
            let (resumed, redirect_token) = (session.has_reclaimed, session.token.clone().into());
            let welcome =
                Welcome { resumed, redirect_token, grace, order: Some(self.mode_order(node)), ..volume };
            self.sessions.send(node, server_message::Body::Welcome(welcome));
        }
        let name = self.events.node_name(node);
        if is_new {
            if hello.last_epoch != 0 && !grace {
                self.sessions
                    .send_revoked(node, "the session has ended: its lease or the grace period expired");
            }
            self.events.report(
                "session-open",
                format!("{name} has connected to volume {}", self.options.volume_name),
            );
        } else {
            self.callbacks.resend(&self.sessions, node);
            self.events.report("session-resume", format!("{name} has reconnected"));
        }
        Ok(connected)
    }

    pub(crate) fn disconnect(&mut self, from: &SessionRef) {
        if let Some(session) = self.sessions.of_connection(from) {
            session.outbox = None;
            let name = self.events.node_name(from.node);
            self.events.report(
                "session-lost",
                format!("the connection to {name} was lost; its lease is still valid"),
            );
        }
    }

    /// Checks all deadlines. Returns true if a caller may be waiting for one.
    pub(crate) fn tick(&mut self) -> bool {
        self.layouts.step(&mut self.sessions, Input::Tick);
        self.expire();
        while let Some(file) = self.opens.release_lingering(Instant::now()) {
            self.review(file);
        }
        // No caller waits for the invalidations of a node's own changes, which must not pile up.
        for node in self.callbacks.overdue(Duration::from_millis(2 * self.options.recall_ms)) {
            self.sessions.mark_failed(node, "it does not respond to the coordinator's requests");
        }
        self.fail_hung();
        for (node, why) in self.sessions.take_failed() {
            self.revoke(node, &why);
        }
        self.check_grace();
        self.grace.is_some() || !self.callbacks.is_empty() || !self.hung.is_empty()
    }

    pub(crate) fn set_hung(&mut self, nodes: Vec<NodeId>) {
        self.hung = nodes.into_iter().collect();
        self.fail_hung();
    }

    /// A hung node that delays no other keeps what it has, because it may respond again before its lease expires.
    fn fail_hung(&mut self) {
        for node in self
            .hung
            .iter()
            .filter(|node| self.callbacks.is_awaited(**node) || self.layouts.table.owes(**node))
        {
            self.sessions.mark_failed(*node, "its csvfs hangs, and others wait for it");
        }
    }

    fn expire(&mut self) {
        let expired = self
            .sessions
            .iter()
            .filter(|(_, session)| session.renewed_at.elapsed() > self.options.lease_with_margin());
        for (node, id) in Vec::from_iter(expired.map(|(node, session)| (node, session.id))) {
            if self.needs_fence(node) {
                self.revoke(node, "its lease expired, and it may hold write layouts");
                self.fence(node, FenceFor::Session(id));
                continue;
            }
            self.end_session(node, "its lease expired");
            let name = self.events.node_name(node);
            let text = format!(
                "no heartbeat from {name} for its lease time plus a margin; its locks and layouts are released"
            );
            self.events.report("session-expired", text);
        }
    }

    /// Stops renewing the node's lease. Its session ends once it is fenced, or the lease has expired.
    pub(super) fn revoke(&mut self, node: NodeId, why: &str) {
        let Some(session) = self.sessions.get_mut(node) else {
            return self.layouts.step(&mut self.sessions, Input::NodeGone { node });
        };
        let id = session.id;
        if !std::mem::replace(&mut session.is_revoked, true) {
            self.sessions.send_revoked(node, why);
            self.events.report("fence", format!("fencing {}: {why}", self.events.node_name(node)));
            // The coordinator's own client stops when its lease expires.
            if node != self.options.own_node {
                self.fence(node, FenceFor::Session(id));
            }
        }
    }

    /// The coordinator's own node needs no fence, because its writes go through the files.
    pub(super) fn can_fence(&self, node: NodeId) -> bool {
        self.options.has_reservations && node != self.options.own_node
    }

    /// A node that has not finished its reclaim may hold anything.
    fn needs_fence(&self, node: NodeId) -> bool {
        let table = &self.layouts.table;
        let mut grants = table.files().flat_map(|file| table.grants(file));
        self.can_fence(node)
            && (self.grace.as_ref().is_some_and(|grace| grace.is_unknown(node))
                || self.directories.has_log(node)
                || grants.any(|(holder, _, access, _)| holder == node && access != Access::Read))
    }

    /// Requests a fence, unless one is running. A caller that cannot do without it calls again at every tick.
    pub(super) fn fence(&mut self, node: NodeId, purpose: FenceFor) {
        if self.fencing.insert(node) {
            self.start(Job::Fence(node, purpose));
        }
    }

    pub(crate) fn fence_ended(&mut self, node: NodeId, purpose: FenceFor, is_fenced: bool) {
        self.fencing.remove(&node);
        let session = self.sessions.get(node).map(|session| session.id);
        match purpose {
            _ if !is_fenced || self.is_stopped => {}
            FenceFor::Session(id) if session == Some(id) => self.end_fenced(node),
            FenceFor::Grace if session.is_none() => self.missing_node_fenced(node),
            FenceFor::Session(_) | FenceFor::Grace => {}
        }
    }

    /// The cluster has fenced the node.
    pub(crate) fn node_gone(&mut self, node: NodeId) {
        if self.sessions.contains(node) {
            self.end_fenced(node);
        } else if !self.may_reclaim(node) {
            return;
        }
        self.stop_waiting_for(node);
    }

    fn end_fenced(&mut self, node: NodeId) {
        self.events
            .report("fenced", format!("{} can no longer write to the LUN", self.events.node_name(node)));
        self.end_session(node, "it was fenced");
    }

    /// A node that is gone may have written without reporting the time, so the files that it was writing get a new one.
    fn stamp_open_writes(&mut self, node: NodeId) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = csv_proto::Time { s: now.as_secs().cast_signed(), ns: now.subsec_nanos() };
        for file in self.opens.files_on(node) {
            if self.layouts.writers(file).any(|writer| writer == node) {
                self.layouts.note_commit(node, file, None, 0, Some(now));
            }
        }
    }

    /// Call this only when the node can no longer write to the LUN.
    fn end_session(&mut self, node: NodeId, why: &str) {
        self.sessions.send_revoked(node, why);
        let Some(session) = self.sessions.remove(node) else { return };
        session.outbox.inspect(|outbox| outbox.close(why));
        self.callbacks.forget_node(node);
        let ends = self.layouts.files().filter(|(_, layout)| layout.eof.is_some_and(|eof| eof.node == node));
        let mut touched = BTreeSet::from_iter(ends.map(|(file, _)| file));
        // A guest disk is not truncated to its committed size, because its node may return with a larger one.
        for &file in &touched {
            let is_guest_disk = self.opens.file(file).is_guest_disk;
            self.layouts.update(file, |layout| (layout.eof, layout.needs_settling) = (None, !is_guest_disk));
        }
        self.stamp_open_writes(node);
        self.layouts.step(&mut self.sessions, Input::NodeGone { node });
        self.locks.end_session(node, session.id);
        self.leases.forget_node(node);
        self.delegations.forget_node(node);
        self.abandon_log(node);
        self.opens.close_all(node);
        touched.extend(self.opens.files().map(|(file, _)| file));
        touched.into_iter().for_each(|file| self.review(file));
        self.events.report(
            "session-end",
            format!("the session of {} has ended: {why}", self.events.node_name(node)),
        );
        self.start(Job::Delist(node, Some(session.id)));
    }
}
