//! Serves the cluster protocol to other nodes.

use crate::consensus::transport::rpc_of;
use crate::membership::admission::Admission;
use crate::membership::heartbeats::Liveness;
use crate::network::address_book::AddressBook;
use crate::network::trust;
use crate::node::Callback;
use bytes::Bytes;
use csv_cluster::db::Envelope;
use csv_cluster::quorum::VoterId as Voter;
use csv_net::{
    Beat, Handler, JoinGrant, Joining, Peer, ProposeRefusal, Proposed, RaftCall, Refusal, RefusalKind,
    VoterId, async_trait,
};
use csv_raft::{BoxFuture, ProposeError, ServeError};
use std::sync::Arc;
use std::time::Duration;

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);

pub(crate) type Reply = BoxFuture<'static, Result<Bytes, Refusal>>;

pub(crate) struct PeerService {
    pub(crate) liveness: Liveness,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) admission: Admission,
    /// Called when another node's report has changed.
    pub(crate) on_report: Callback,
    /// Serves a [`csv_requests::check::NodeRequest`].
    pub(crate) dispatch: Box<dyn Fn(Bytes) -> Reply + Send + Sync>,
}

#[async_trait]
impl Handler for PeerService {
    fn allowed(&self, peer: &Peer) -> bool {
        self.book.is_member(peer)
    }

    fn connected(&self, peer: &Peer, from: std::net::IpAddr) {
        self.book.seen(peer.node_id, from);
    }

    fn speaks_for(&self, peer: &Peer, voter: VoterId) -> bool {
        voter == VoterId::from(peer.node_id.0) || voter == Voter::WITNESS.0
    }

    async fn raft(&self, _peer: Peer, call: RaftCall) -> Result<Bytes, Refusal> {
        let not_here =
            || Refusal::new(RefusalKind::NotHere, format!("voter {} does not run here", call.instance));
        let rpc = rpc_of(call.kind);
        let handle = if call.instance == Voter::WITNESS.0 {
            let voter = self.liveness.consensus.witness.get().ok_or_else(not_here)?;
            let answer = voter.serve(rpc, &call.payload).await;
            return answer.map(Bytes::from).map_err(|why| Refusal::new(RefusalKind::Stopped, why));
        } else if call.instance == u64::from(self.liveness.node.me().0) {
            self.liveness.consensus.raft().clone()
        } else {
            return Err(not_here());
        };
        match handle.serve(rpc, &call.payload).await {
            Ok(answer) => Ok(answer.into()),
            Err(error @ (ServeError::Gated | ServeError::Fatal(_))) => {
                Err(Refusal::new(RefusalKind::Stopped, error.to_string()))
            }
        }
    }

    fn beat(&self, peer: &Peer, beat: Beat) {
        // A coordinator here may wait for a csvfs that hangs there.
        if self.liveness.receive(peer.node_id, &beat) {
            (self.on_report)();
        }
    }

    async fn propose(&self, peer: Peer, envelope: Bytes) -> Proposed {
        let refuse = |text: String| ProposeRefusal::Refused(Refusal::new(RefusalKind::Failed, text));
        let decoded = Envelope::decode(&envelope).map_err(|error| refuse(error.to_string()))?;
        if decoded.by != peer.node_id {
            return Err(refuse(format!("{peer} is not allowed to send commands for {}", decoded.by)));
        }
        match self.liveness.consensus.append(decoded, PROPOSE_LIMIT).await {
            Ok(answer) => Ok(answer.into()),
            Err(ProposeError::NotLeader { leader }) => {
                Err(ProposeRefusal::NotLeader { leader: leader.map(|(id, _)| id) })
            }
            Err(ProposeError::Rejected(why)) => {
                Err(ProposeRefusal::Refused(Refusal::new(RefusalKind::Busy, why)))
            }
            Err(ProposeError::Unknown(why) | ProposeError::Fatal(why)) => {
                Err(ProposeRefusal::Refused(Refusal::new(RefusalKind::UnknownOutcome, why)))
            }
        }
    }

    async fn admin(&self, _peer: Peer, request_json: Bytes) -> Result<Bytes, Refusal> {
        (self.dispatch)(request_json).await
    }

    async fn join(&self, joining: Joining) -> Result<JoinGrant, Refusal> {
        self.admission.admit_node(joining).await
    }

    fn is_node(&self, addr: std::net::IpAddr) -> bool {
        trust::is_node(&self.liveness.node.db.read(), addr)
    }
}
