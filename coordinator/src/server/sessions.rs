//! Admits nodes, and passes on what the cluster reports about them.

use super::Coordinator;
use crate::options::{Options, Outbox, Refusal, SessionRef};
use crate::state::session_key;
use csv_proto::{Hello, Welcome};
use csv_types::NodeId;
use rustix::io::Errno;
use std::sync::Arc;

/// Length of the bytes that name a session.
const SESSION_BYTES: usize = 16;

impl Coordinator {
    /// A node's csvfs has connected. Sends Welcome through `outbox` before it returns. The same session bytes as
    /// before resume the session: the previous outbox is closed, and what was not answered is asked again. May block
    /// on the disk when the node is new.
    ///
    /// # Errors
    /// A [`Refusal`] for the other end; EAGAIN ones are worth another try.
    pub fn connect(
        &self,
        node: NodeId,
        hello: &Hello,
        outbox: Arc<dyn Outbox>,
    ) -> Result<SessionRef, Refusal> {
        self.check_hello(node, hello)?;
        // Held until the session stands, so that the end of a previous one does not take the node off the list.
        let mut roster = self.roster.lock();
        roster
            .enlist(node)
            .map_err(|errno| Refusal::new(errno, "cannot write the session list to the volume"))?;
        let history = hello.history.unwrap_or_default();
        if self.durability.outcomes.connect(node, session_key(&hello.session), history) {
            self.fs
                .commit()
                .map_err(|errno| Refusal::new(errno, "cannot write the outcome log to the volume"))?;
        }
        let Options { epoch, volume_id, lease_ms, unsynced_lost, has_reservations, .. } = *self.state.options;
        let volume = Welcome {
            epoch: epoch.0,
            volume_id: volume_id.as_bytes().to_vec().into(),
            root: Some(self.fs.root().into()),
            lease_ms,
            fs_block_bytes: self.fs.block_bytes(),
            unsynced_lost,
            fences_first: has_reservations,
            log_kept: self.log_kept,
            ..csv_proto::previous_release::welcome()
        };
        self.state.lock().connect(node, hello, outbox, volume)
    }

    fn check_hello(&self, node: NodeId, hello: &Hello) -> Result<(), Refusal> {
        if hello.protocol_version != csv_proto::PROTOCOL_VERSION {
            let text = format!(
                "protocol version {} does not match {}: install the same release on all nodes",
                hello.protocol_version,
                csv_proto::PROTOCOL_VERSION
            );
            return Err(Refusal { errno: Errno::PROTONOSUPPORT, reason: text });
        }
        if hello.volume != self.state.options.volume_name {
            let text = format!("this is volume {}, not {}", self.state.options.volume_name, hello.volume);
            return Err(Refusal { errno: Errno::NODEV, reason: text });
        }
        if hello.node != node.0 || !self.state.events.is_member(node) {
            return Err(Refusal::new(
                Errno::ACCESS,
                "the node named in Hello does not match the connection or is not configured",
            ));
        }
        if hello.session.len() != SESSION_BYTES {
            return Err(Refusal::new(Errno::INVAL, "the session ID must be 16 bytes"));
        }
        if hello.last_epoch > self.state.options.epoch.0 {
            return Err(Refusal::new(
                Errno::STALE,
                "the node knows of a newer coordinator; this coordinator must stop",
            ));
        }
        Ok(())
    }

    /// A connection is lost. The session stays until its lease expires.
    pub fn disconnected(&self, session: &SessionRef) {
        self.state.lock().disconnect(session);
    }

    /// A node that is not in this list cannot connect. [`Coordinator::nodes_gone`] ends what it holds.
    pub fn set_nodes(&self, nodes: Vec<(NodeId, String)>) {
        self.state.events.set_nodes(nodes);
    }

    /// These nodes can no longer write to the LUN, so their sessions end immediately.
    pub fn nodes_gone(&self, nodes: &[NodeId]) {
        let mut core = self.state.lock();
        nodes.iter().for_each(|node| core.node_gone(*node));
    }

    /// The csvfs of exactly these nodes runs, but does not respond to its csvd.
    pub fn nodes_hang(&self, nodes: Vec<NodeId>) {
        self.state.lock().set_hung(nodes);
    }
}
