//! The sessions, one per node: their connections, their running calls, and the messages to them.

use super::extent_index::ExtentIndex;
use super::phases::Phases;
use super::replies::{ReplyCache, moved};
use crate::options::{Outbox, SessionRef};
use bytes::Bytes;
use csv_proto::{Reply, Revoked, ServerMessage, server_message};
use csv_types::{Epoch, NodeId};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

/// A call, as long as it is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CallRef {
    pub(crate) node: NodeId,
    pub(crate) session: u64,
    pub(crate) id: u64,
}

/// What a `Cancel` of a call would have to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waits {
    /// Nothing that can be ended.
    Nothing,
    /// A lock.
    Lock(csv_locks::RequestId),
    /// A layout.
    Get(csv_layout::table::RequestId),
    /// The caller was interrupted: a wait ends, or does not begin.
    Cancelled,
}

pub(crate) struct Session {
    pub(crate) id: u64,
    /// The node's own name for the session.
    pub(crate) bytes: Bytes,
    pub(crate) connection: u64,
    pub(super) outbox: Option<Arc<dyn Outbox>>,
    pub(crate) renewed_at: Instant,
    /// Its lease is no longer renewed. It ends when its node is fenced, or the lease expires.
    pub(crate) is_revoked: bool,
    /// Its node knows that the session is new, and has reclaimed what it held before.
    pub(crate) has_reclaimed: bool,
    pub(super) token: String,
    /// The only right that counts for I/O over SMB; see [`super::redirect`].
    pub(crate) redirect_right: u64,
    pub(crate) running: HashMap<u64, Waits>,
    /// Those of `running` that may wait for a lock.
    pub(crate) lock_waits: HashSet<u64>,
    pub(crate) replies: ReplyCache,
    pub(crate) state_json: String,
    pub(crate) extents: ExtentIndex,
}

impl Session {
    /// The running calls. A wait for a lock has no time limit, so those do not count: the lock table has its own bound.
    pub(crate) fn calls(&self) -> usize {
        self.running.len().saturating_sub(self.lock_waits.len())
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.outbox.is_some()
    }

    fn end_call(&mut self, id: u64) {
        self.running.remove(&id);
        self.lock_waits.remove(&id);
    }
}

pub(crate) struct SessionTable {
    epoch: Epoch,
    phases: Arc<Phases>,
    sessions: BTreeMap<NodeId, Session>,
    /// The nodes whose sessions are revoked at the next tick, and why.
    failed: BTreeMap<NodeId, String>,
    last_connection: u64,
}

impl SessionTable {
    pub(super) fn new(epoch: Epoch, phases: Arc<Phases>) -> SessionTable {
        SessionTable { epoch, phases, sessions: BTreeMap::new(), failed: BTreeMap::new(), last_connection: 0 }
    }

    /// Gives the node's session a new connection, and opens the session if there is none.
    pub(super) fn attach(
        &mut self,
        node: NodeId,
        bytes: &Bytes,
        outbox: Arc<dyn Outbox>,
        replies_max: usize,
    ) -> SessionRef {
        self.last_connection += 1;
        let connection = self.last_connection;
        let session = self.sessions.entry(node).or_insert_with(|| Session {
            id: connection,
            bytes: bytes.clone(),
            connection,
            outbox: None,
            renewed_at: Instant::now(),
            is_revoked: false,
            has_reclaimed: false,
            token: hex::encode(rand::random::<[u8; 16]>()),
            redirect_right: 0,
            running: HashMap::new(),
            lock_waits: HashSet::new(),
            replies: ReplyCache::new(replies_max),
            state_json: String::new(),
            extents: ExtentIndex::default(),
        });
        (session.connection, session.renewed_at) = (connection, Instant::now());
        if let Some(old) = session.outbox.replace(outbox) {
            old.close("the node has reconnected");
        }
        SessionRef { node, session: session.id, connection }
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Session> {
        self.sessions.get(&node)
    }

    pub(crate) fn get_mut(&mut self, node: NodeId) -> Option<&mut Session> {
        self.sessions.get_mut(&node)
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.sessions.contains_key(&node)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Session)> {
        self.sessions.iter().map(|(node, session)| (*node, session))
    }

    /// The session of a call, unless it has ended.
    pub(crate) fn of_call(&mut self, at: CallRef) -> Option<&mut Session> {
        self.get_mut(at.node).filter(|session| session.id == at.session)
    }

    /// The session of a connection, unless another connection has replaced it.
    pub(crate) fn of_connection(&mut self, from: &SessionRef) -> Option<&mut Session> {
        self.get_mut(from.node).filter(|session| session.connection == from.connection)
    }

    pub(super) fn remove(&mut self, node: NodeId) -> Option<Session> {
        self.sessions.remove(&node)
    }

    pub(super) fn remove_all(&mut self) -> Vec<Arc<dyn Outbox>> {
        std::mem::take(&mut self.sessions).into_values().filter_map(|session| session.outbox).collect()
    }

    /// True if the call must have no effect. Its application was interrupted or got EIO, and may have done something else since;
    /// or its session has ended, and the node has resent or forgotten it.
    pub(crate) fn is_withdrawn(&mut self, at: CallRef) -> bool {
        self.of_call(at).is_none_or(|session| session.running.get(&at.id) == Some(&Waits::Cancelled))
    }

    /// Records what a call is going to wait for. Returns false if it was cancelled.
    pub(super) fn begin_wait(&mut self, at: CallRef, what: Waits) -> bool {
        match self.of_call(at).and_then(|session| session.running.get_mut(&at.id)) {
            Some(Waits::Cancelled) => return false,
            Some(waits) => *waits = what,
            // The end of its session ends the wait.
            None => {}
        }
        true
    }

    /// A node that is not connected misses the message. What it must not miss is resent when it resumes.
    pub(crate) fn send(&self, node: NodeId, body: server_message::Body) {
        if let Some(outbox) = self.get(node).and_then(|session| session.outbox.as_ref()) {
            outbox.send(ServerMessage { epoch: self.epoch.0, body: Some(body) });
        }
    }

    pub(super) fn send_revoked(&self, node: NodeId, reason: &str) {
        self.send(node, server_message::Body::Revoked(Revoked { reason: reason.to_owned() }));
    }

    /// Ends a call, unless its session has ended. With `is_kept`, a repetition gets the same reply.
    pub(crate) fn reply(&mut self, at: CallRef, mut reply: Reply, is_kept: bool) {
        self.phases.progress.notify_all();
        let is_moved = reply.errno == Errno::INTR.raw_os_error() && self.phases.is_moving();
        let Some(session) = self.of_call(at) else { return };
        reply.id = at.id;
        if is_kept {
            session.replies.put(reply.clone());
        }
        session.end_call(at.id);
        self.send(at.node, server_message::Body::Reply(if is_moved { moved(at.id) } else { reply }));
    }

    /// Ends a call for which no application waits. The reply may leave with the next message.
    pub(crate) fn reply_soon(&mut self, at: CallRef) {
        let (epoch, reply) = (self.epoch.0, Reply { id: at.id, ..Reply::default() });
        let Some(session) = self.of_call(at) else { return };
        session.end_call(at.id);
        if let Some(outbox) = &session.outbox {
            outbox.send_soon(ServerMessage { epoch, body: Some(server_message::Body::Reply(reply)) });
        }
    }

    pub(crate) fn mark_failed(&mut self, node: NodeId, why: impl Into<String>) {
        self.failed.entry(node).or_insert_with(|| why.into());
    }

    pub(super) fn take_failed(&mut self) -> BTreeMap<NodeId, String> {
        std::mem::take(&mut self.failed)
    }
}

/// How the outcome log names a session.
pub(crate) fn session_key(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
