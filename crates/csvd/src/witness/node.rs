//! `csvd --witness`: a Raft voter on a third host, which is no node of the cluster and has no volumes.
//!
//! `csvctl quorum set --node` names it and creates its token. When it has joined, the leader adds it as a learner, and as a voter when that
//! makes the votes odd. If its database fails it falls silent and loses its vote, and must be removed and added again.

use crate::consensus::transport::{Net, rpc_of};
use crate::consensus::witness_voter::WitnessVoter;
use crate::network::listener::Listener;
use crate::network::trust::{self, Introduced, WITNESS_NODE, is_witness_node};
use crate::node::{Identity, identity};
use anyhow::{Result, bail};
use bytes::Bytes;
use csv_cluster::db::ClusterDb;
use csv_cluster::quorum::VoterId as Voter;
use csv_net::{
    Handler, Peer, Peers, PeersOptions, RaftCall, Refusal, RefusalKind, Secrets, ServerOptions, async_trait,
};
use csv_types::config::LocalConfig;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct WitnessNode {
    pub(crate) identity: Identity,
    port: u16,
    peers: Peers,
    voter: WitnessVoter,
    introduced: Introduced,
    stopping: AtomicBool,
    listener: Listener,
}

pub(crate) async fn start(config: &LocalConfig, identity: Identity) -> Result<Arc<WitnessNode>> {
    if identity.node != WITNESS_NODE {
        bail!(
            "{} is a node of cluster {}; start csvd without --witness",
            identity.name,
            identity.cluster_name
        );
    }
    let secrets = Arc::new(Secrets::load(&config.secrets_dir)?);
    let me = super::lun::voter(identity.cluster_id);
    let storage = csv_raft::storage::directory::open(&identity::raft_dir(&config.state_dir), me)?;
    let peers = Peers::new(secrets.clone(), PeersOptions::default());
    let net = Net::of_witness(WITNESS_NODE, peers.clone(), None);
    let own = secrets.me().clone();
    let named = Arc::new(move |db: &ClusterDb| is_witness_node(db, &own));
    let voter = WitnessVoter::start(storage, Arc::new(net), None, named).await?;
    let node = Arc::new(WitnessNode {
        identity,
        port: config.cluster_port,
        peers,
        voter,
        introduced: Introduced::default(),
        stopping: AtomicBool::new(false),
        listener: Listener::default(),
    });
    node.set_peers();
    let addr = SocketAddr::new(csv_node_tools::address::of_node(config)?, config.cluster_port);
    let handler = Arc::new(WitnessHandler(node.clone()));
    node.listener.start(ServerOptions { addr, secrets, handler, datagrams: None }).await?;
    tokio::spawn(node.clone().tend());
    Ok(node)
}

impl WitnessNode {
    fn set_peers(&self) {
        let peers = trust::addresses(&self.voter.db().read(), &self.identity.members, self.port);
        self.peers.set(&peers);
    }

    async fn tend(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(TICK);
        while !self.stopping.load(Ordering::Acquire) {
            ticks.tick().await;
            self.set_peers();
            self.voter.tend();
            self.introduced.ask(&self.peers, |text| tracing::warn!("{text}"));
        }
    }

    pub(crate) async fn shutdown(&self) {
        self.stopping.store(true, Ordering::Release);
        self.voter.handle().shutdown().await;
        self.listener.stop().await;
    }
}

struct WitnessHandler(Arc<WitnessNode>);

#[async_trait]
impl Handler for WitnessHandler {
    fn allowed(&self, peer: &Peer) -> bool {
        self.0.introduced.knows(&self.0.voter.db().read(), &self.0.identity.members, peer)
    }

    fn is_node(&self, addr: IpAddr) -> bool {
        trust::is_node(&self.0.voter.db().read(), addr)
    }

    async fn raft(&self, _peer: Peer, call: RaftCall) -> Result<Bytes, Refusal> {
        if call.instance != Voter::WITNESS.0 {
            let text = format!("voter {} does not run here", call.instance);
            return Err(Refusal::new(RefusalKind::NotHere, text));
        }
        let rpc = rpc_of(call.kind);
        let answer = self.0.voter.serve(rpc, &call.payload).await;
        answer.map(Bytes::from).map_err(|why| Refusal::new(RefusalKind::Stopped, why))
    }
}

/// The error for any request but a join.
pub(crate) fn only_a_witness(node: &WitnessNode) -> anyhow::Error {
    anyhow::anyhow!(
        "this host is the witness node {} of cluster {}; run the command on a cluster node",
        node.identity.name,
        node.identity.cluster_name
    )
}
