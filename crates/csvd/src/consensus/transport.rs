//! Raft's transport. The witness's voter runs on one node at a time, so a call tries the node that had it last, and then the others.

use super::witness_voter::WitnessVoter;
use bytes::Bytes;
use csv_cluster::quorum::VoterId as Voter;
use csv_net::{CallError as NetError, Peers, RaftCall, RaftKind, RefusalKind};
use csv_raft::{BoxFuture, CallError, Handle, RaftNode, Rpc, Transport, VoterId};
use csv_types::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Clone, Default)]
pub(crate) struct WitnessSlot(Arc<Mutex<Option<WitnessVoter>>>);

impl WitnessSlot {
    pub(crate) fn get(&self) -> Option<WitnessVoter> {
        self.0.lock().clone()
    }

    pub(crate) fn replace(&self, voter: Option<WitnessVoter>) -> Option<WitnessVoter> {
        std::mem::replace(&mut self.0.lock(), voter)
    }
}

#[derive(Debug)]
pub(crate) struct Net {
    me: VoterId,
    node: NodeId,
    peers: Peers,
    witness: WitnessSlot,
    /// The node's own voter, for the witness that calls it.
    own: Option<Handle>,
    witness_at: Mutex<Option<NodeId>>,
}

fn kind(rpc: Rpc) -> RaftKind {
    match rpc {
        Rpc::Append => RaftKind::Append,
        Rpc::Vote => RaftKind::Vote,
        Rpc::Snapshot => RaftKind::Snapshot,
    }
}

fn failed(error: NetError) -> CallError {
    match error {
        NetError::TimedOut => CallError::TimedOut,
        NetError::Unreachable(why) => CallError::Unreachable(why),
        error @ (NetError::Lost(_)
        | NetError::Refused(_)
        | NetError::NotAllowed(_)
        | NetError::Protocol(_)) => CallError::Remote(error.to_string()),
    }
}

pub(crate) fn rpc_of(kind: RaftKind) -> Rpc {
    match kind {
        RaftKind::Append => Rpc::Append,
        RaftKind::Vote => Rpc::Vote,
        RaftKind::Snapshot => Rpc::Snapshot,
    }
}

impl Net {
    pub(super) fn of_node(node: NodeId, peers: Peers, witness: WitnessSlot) -> Net {
        Net { me: node.0.into(), node, peers, witness, own: None, witness_at: Mutex::default() }
    }

    pub(crate) fn of_witness(node: NodeId, peers: Peers, own: Option<Handle>) -> Net {
        Net { me: Voter::WITNESS.0, own, ..Net::of_node(node, peers, WitnessSlot::default()) }
    }

    async fn ask(
        &self,
        node: NodeId,
        target: VoterId,
        rpc: Rpc,
        payload: &Bytes,
        timeout: Duration,
    ) -> Result<Vec<u8>, NetError> {
        let call = RaftCall { from: self.me, instance: target, kind: kind(rpc), payload: payload.clone() };
        self.peers.raft(node, call, timeout).await.map(|answer| answer.to_vec())
    }

    async fn ask_own(&self, rpc: Rpc, payload: &Bytes) -> Result<Vec<u8>, CallError> {
        match &self.own {
            Some(handle) => {
                handle.serve(rpc, payload).await.map_err(|error| CallError::Remote(error.to_string()))
            }
            None => Err(CallError::Unreachable("this node's voter is not running".to_owned())),
        }
    }

    async fn ask_witness(&self, rpc: Rpc, payload: Bytes, timeout: Duration) -> Result<Vec<u8>, CallError> {
        if let Some(voter) = self.witness.get() {
            return voter.serve(rpc, &payload).await.map_err(CallError::Remote);
        }
        let last = *self.witness_at.lock();
        let mut nodes: Vec<NodeId> = self.peers.status().into_keys().collect();
        nodes.sort_by_key(|node| Some(*node) != last);
        let mut outcome = CallError::Unreachable("no node runs the disk witness".to_owned());
        for node in nodes {
            match self.ask(node, Voter::WITNESS.0, rpc, &payload, timeout).await {
                Ok(answer) => {
                    *self.witness_at.lock() = Some(node);
                    return Ok(answer);
                }
                Err(NetError::Refused(refusal)) if refusal.kind == RefusalKind::NotHere => {}
                Err(error @ NetError::Unreachable(_)) => outcome = failed(error),
                Err(error) => return Err(failed(error)),
            }
        }
        Err(outcome)
    }
}

impl Transport for Net {
    fn call<'a>(
        &'a self,
        target: VoterId,
        _node: &'a RaftNode,
        rpc: Rpc,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Vec<u8>, CallError>> {
        Box::pin(async move {
            let payload = Bytes::from(payload);
            if target == Voter::WITNESS.0 {
                let limited = tokio::time::timeout(timeout, self.ask_witness(rpc, payload, timeout));
                return limited.await.unwrap_or(Err(CallError::TimedOut));
            }
            let Some(node) = Voter(target).node() else {
                return Err(CallError::Unreachable(format!("voter {target} is not a node")));
            };
            if node == self.node {
                // The witness's voter on this node calls the node's own.
                return self.ask_own(rpc, &payload).await;
            }
            self.ask(node, target, rpc, &payload, timeout).await.map_err(failed)
        })
    }
}
