//! Keeps a host that was cloned from a node's system disk from acting as that node (decision 071).
//!
//! A clone has the node's key, so the other nodes cannot tell the two apart. The clone has to recognize itself.

use super::address_book::Addresses;
use crate::node::{AskNode, Identity};
use anyhow::{Result, bail};
use csv_net::{PeerAddr, Peers, PeersOptions, Secrets, who_is_at};
use csv_node_tools::address::is_local;
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// For another host to reply. Waiting for a dead one delays only the first start after a boot.
const ASK_LIMIT: Duration = Duration::from_secs(1);
const HOW_TO_JOIN: &str = "To join a clone as a new node, give it its own name and address, restart csvd, and run `csvctl cluster \
    rejoin TOKEN` with a token from `csvctl cluster token`";

/// This host, and the node whose identity it has.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) secrets: &'a Arc<Secrets>,
    /// Every node's addresses by this host's copy of the database.
    pub(crate) nodes: BTreeMap<NodeId, PeerAddr>,
}

impl Claim<'_> {
    /// Fails if this host must not take part. `name` is its configured name. At the first start after a boot, the other nodes are asked for
    /// this node's addresses, because a clone may have replaced it meanwhile.
    pub(crate) async fn verify(&self, name: &str, is_first_start: bool) -> Result<()> {
        let Some(own) = self.nodes.get(&self.identity.node) else { return Ok(()) };
        let mut addrs: BTreeSet<IpAddr> = own.all().map(|addr| addr.ip()).collect();
        let node = &self.identity.name;
        if is_first_start && name != node && !is_local(own.addr.ip())? {
            bail!(
                "this host has the identity of {node}, but another name ({name}) and not its address ({}), as a clone of its system \
                 disk would. {HOW_TO_JOIN}. If this host is {node}, set `node = \"{node}\"` in csv.toml and restart csvd",
                own.addr.ip()
            );
        }
        if is_first_start {
            addrs.extend(self.addresses_by_others().await);
        }
        if let Some(addr) = original_at(self.secrets, addrs, own.addr.port()).await {
            bail!(
                "{node} is already running at {addr}, so one of the two hosts is a clone of the other's system disk. {HOW_TO_JOIN}. \
                 If this host replaces the other one, power that off and restart csvd"
            );
        }
        Ok(())
    }

    async fn addresses_by_others(&self) -> Vec<IpAddr> {
        let peers = Peers::new(self.secrets.clone(), PeersOptions::default());
        peers.set(&self.nodes);
        let mut asked = JoinSet::new();
        for node in peers.status().into_keys() {
            let peers = peers.clone();
            asked.spawn(async move { peers.ask::<Addresses>(node, NodeRequest::Addresses, ASK_LIMIT).await });
        }
        while let Some(reply) = asked.join_next().await {
            if let Ok(Ok(mut told)) = reply {
                return told.remove(&self.identity.node).unwrap_or_default();
            }
        }
        Vec::new()
    }
}

/// The address, of those that are not this host's, at which a csvd proves that it has this node's key.
pub(crate) async fn original_at(secrets: &Secrets, addrs: BTreeSet<IpAddr>, port: u16) -> Option<IpAddr> {
    let mut asked = JoinSet::new();
    let is_remote = |addr: &IpAddr| is_local(*addr).is_ok_and(|is_local| !is_local);
    for addr in addrs.into_iter().filter(is_remote) {
        asked.spawn(async move { (addr, who_is_at(SocketAddr::new(addr, port), ASK_LIMIT).await) });
    }
    let mut replies = asked.join_all().await.into_iter();
    // The address may have returned to this host meanwhile.
    replies
        .find(|(addr, peer)| {
            is_remote(addr) && peer.as_ref().is_ok_and(|peer| peer.has(&secrets.me().key_sha256))
        })
        .map(|(addr, _)| addr)
}
