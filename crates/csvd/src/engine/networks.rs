//! The addresses of this node, and by which of the others' it reaches them: drives [`csv_cluster::networks`].
//!
//! A thread looks again and again. It writes this node's addresses into the database, listens at them, and chooses for each other
//! node the way that data goes, by the beats that come from there. Who has lost one of several networks goes on by another one.

use super::{Engine, clones, relocation};
use crate::consensus::forced_start;
use crate::node::proposer::Failed;
use csv_api_client::model::{NetworkMember, NetworkStatus};
use csv_cluster::db::{ClusterDb, Command, Resource};
use csv_cluster::networks::{Networks, Traffic, Way, Ways, addresses_key, to_property};
use csv_node_tools::address;
use csv_types::NodeId;
use csv_types::config::NodeConfig;
use ipnet::IpNet;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Between looks where there are several ways.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The same where there is one: an address comes or goes now and then.
const LOOK_SELDOM: Duration = Duration::from_secs(5);
const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// The address by which the cluster knows this node is taken for gone after this time: a network service that starts anew takes it
/// away for a moment.
const WRONG_FOR: Duration = Duration::from_secs(10);

/// By which ways the other nodes are reached.
#[derive(Debug, Default)]
pub(crate) struct Routes(Mutex<Ways>);

/// What to do about a lack of quorum, if this node's address has changed and the database does not have the new one.
#[derive(Debug, Default)]
pub(crate) struct AddressAdvice(Mutex<String>);

impl AddressAdvice {
    /// Continues a sentence, or is empty.
    pub(super) fn get(&self) -> String {
        self.0.lock().clone()
    }
}

/// Begins to look.
pub(super) fn watch(engine: &Arc<Engine>) {
    let mut own = Own::default();
    engine.repeat("networks", move |engine| look(engine, &mut own));
}

fn look(engine: &Weak<Engine>, own: &mut Own) -> Option<Duration> {
    let engine = engine.upgrade()?;
    if engine.is_stopping() {
        return None;
    }
    if !engine.quorum.is_starting() && engine.quorum.cut_off().is_some() {
        engine.runtime.block_on(relocation::ask_around(&engine));
    }
    let is_told = own.look(&engine);
    let networks = Networks::of(&engine.db.read());
    engine.listen(&networks);
    engine.choose_ways(&networks);
    Some(if networks.members.len() > 1 || !is_told { LOOK_EVERY } else { LOOK_SELDOM })
}

/// What is known of this node's own addresses.
#[derive(Debug, Default)]
struct Own {
    /// Since when this node has not had the address by which the cluster knows it, or its file names another one.
    wrong_since: Option<Instant>,
    /// What was told of last, so that it is told once.
    problem: Option<String>,
}

impl Own {
    /// Does the cluster know this node's addresses by now?
    fn look(&mut self, engine: &Engine) -> bool {
        let Ok(here) = address::networks() else { return true };
        let (key, told, wanted, known, is_right) = {
            let db = engine.db.read();
            let Some(known) = db.nodes.get(&engine.me()).map(|node| node.addr) else { return false };
            let is_named = engine.config.addr.is_none_or(|addr| addr == known);
            let wanted = to_property(&tellable(&here, known, &floating(&db)));
            let key = addresses_key(engine.me());
            let told = db.properties.get(&key).cloned();
            (key, told, wanted, known, is_named && here.iter().any(|net| net.addr() == known))
        };
        let outcome = if !is_right {
            if engine
                .runtime
                .block_on(clones::original_at(&engine.secrets, [known].into(), engine.config.cluster_port))
                .is_some()
            {
                // Both hosts have started at the same time. The next csvd refuses to take part, and says why.
                forced_start::start_anew();
                return true;
            }
            let since = *self.wrong_since.get_or_insert_with(Instant::now);
            let addr = if since.elapsed() < WRONG_FOR { None } else { self.moved(engine, &here) };
            let Some(addr) = addr else { return true };
            *engine.address_advice.0.lock() = format!(
                "; its address has changed from {known} to {addr}. If other nodes have new addresses too, run `csvctl cluster \
                 reconnect` with all of them"
            );
            let outcome = engine.runtime.block_on(
                engine.consensus.propose_by_any(Command::NodeAddr { node: engine.me(), addr }, PROPOSE_LIMIT),
            );
            if let Err(Failed::Refused(why)) = &outcome {
                self.report(engine, format!("the cluster cannot record this node's new address: {why}"));
            }
            outcome
        } else {
            (self.wrong_since, self.problem) = (None, None);
            engine.address_advice.0.lock().clear();
            if told.as_ref() == Some(&wanted) {
                return true;
            }
            if !engine.is_up() || engine.quorum.cut_off().is_some() {
                return false;
            }
            let command = Command::Property { key, value: Some(wanted) };
            engine.proposer.propose_blocking(command, PROPOSE_LIMIT)
        };
        if let Err(error) = &outcome {
            tracing::debug!(%error, "the cluster is told this node's addresses again");
        }
        outcome.is_ok()
    }

    /// This node has another address than the cluster knows.
    fn moved(&mut self, engine: &Engine, here: &[IpNet]) -> Option<IpAddr> {
        let problem = match address::of_node(&engine.config) {
            Ok(addr) if here.iter().any(|net| net.addr() == addr) => return Some(addr),
            Ok(addr) => {
                format!("{addr}, the node address set in csv.toml, is not assigned to this node")
            }
            Err(error) => {
                format!("this node no longer has the address that the cluster knows it by: {error:#}")
            }
        };
        self.report(engine, problem);
        None
    }

    fn report(&mut self, engine: &Engine, problem: String) {
        if self.problem.as_ref() != Some(&problem) {
            engine.event("", "address-gone", problem.clone());
            self.problem = Some(problem);
        }
    }
}

/// Addresses that resources take along when they move.
fn floating(db: &ClusterDb) -> BTreeSet<IpAddr> {
    db.resources.values().filter_map(address_of).collect()
}

/// The address of an `IPAddress` resource.
pub(super) fn address_of(resource: &Resource) -> Option<IpAddr> {
    let text = resource.properties.get("address").filter(|_| resource.kind == "IPAddress")?;
    text.split('/').next()?.parse().ok()
}

/// Of the addresses of this machine one in each network, the one first by which the cluster knows it.
fn tellable(here: &[IpNet], known: IpAddr, floating: &BTreeSet<IpAddr>) -> Vec<IpNet> {
    let mut told: Vec<IpNet> = here.iter().filter(|net| net.addr() == known).copied().collect();
    let is_a_network =
        |net: &&IpNet| net.prefix_len() < net.max_prefix_len() && !floating.contains(&net.addr());
    for net in here.iter().filter(is_a_network) {
        if !told.iter().any(|before| before.trunc() == net.trunc()) {
            told.push(*net);
        }
    }
    told
}

impl Engine {
    /// The server takes calls at all addresses of this node.
    fn listen(&self, networks: &Networks) {
        let port = self.config.cluster_port;
        let own: BTreeSet<SocketAddr> =
            networks.addresses(self.me()).into_iter().map(|addr| SocketAddr::new(addr, port)).collect();
        let failed = self.runtime.block_on(async {
            match &*self.server.lock().await {
                Some(server) => server.listen_at(&own).await,
                None => Vec::new(),
            }
        });
        for error in failed {
            tracing::debug!(%error, "an address is not there yet");
        }
    }

    fn choose_ways(&self, networks: &Networks) {
        let datagrams = self.peers.datagrams();
        let mut news = Vec::new();
        let others: Vec<NodeId> =
            self.db.read().nodes.keys().copied().filter(|node| *node != self.me()).collect();
        {
            // Locked after the database everywhere.
            let mut routes = self.routes.0.lock();
            for node in others {
                let ways: Vec<Way> = networks
                    .addresses_for(Traffic::Data, node)
                    .into_iter()
                    .map(|addr| Way { addr, heard: datagrams.is_heard_at(node, addr) })
                    .collect();
                let before = routes.to(node);
                if let Some(addr) = routes.look(node, &ways, self.quorum.now_ms())
                    && let Some(before) = before.filter(|before| *before != addr)
                {
                    news.push((node, before, addr));
                }
            }
        }
        for (node, before, addr) in &news {
            let name = self.db.read().node_name(*node);
            let why = if datagrams.is_heard_at(*node, *before) {
                "because that network is preferred and has recovered".to_owned()
            } else {
                format!("because no heartbeats arrive from {before}")
            };
            self.event("", "network-way", format!("data traffic to {name} now uses {addr} {why}"));
        }
        if !news.is_empty() {
            self.volumes.wake_all();
        }
    }

    /// The nodes, for csvfs: each with the address that works.
    pub(crate) fn node_configs(&self, db: &ClusterDb) -> Vec<NodeConfig> {
        let routes = self.routes.0.lock();
        let addr = |node: &csv_cluster::db::Node| routes.to(node.id).unwrap_or(node.addr);
        let nodes = db.nodes.values();
        nodes.map(|node| NodeConfig { name: node.name.clone(), id: node.id, addr: addr(node) }).collect()
    }

    /// Where this node takes what is moved to it from another one.
    pub(crate) fn addr_for_moves(&self, from: Option<NodeId>) -> Option<IpAddr> {
        let networks = Networks::of(&self.db.read());
        let datagrams = self.peers.datagrams();
        let there = from.and_then(|from| {
            let ways = networks.addresses_for(Traffic::Migration, from);
            ways.iter().find(|addr| datagrams.is_heard_at(from, **addr)).or(ways.first()).copied()
        });
        match there {
            Some(there) => networks.beside(self.me(), there),
            None => networks.addresses_for(Traffic::Migration, self.me()).first().copied(),
        }
    }

    /// For `csvctl network list`.
    pub(crate) fn network_status(&self) -> Vec<NetworkStatus> {
        let db = self.db.read();
        let networks = Networks::of(&db);
        let (datagrams, routes) = (self.peers.datagrams(), self.routes.0.lock());
        let member = |(node, addr): (&NodeId, &IpAddr)| NetworkMember {
            node: db.node_name(*node),
            addr: *addr,
            heard: *node == self.me() || datagrams.is_heard_at(*node, *addr),
            in_use: *node != self.me() && routes.to(*node) == Some(*addr),
        };
        let status = |(network, nodes): (&IpNet, &BTreeMap<NodeId, IpAddr>)| NetworkStatus {
            network: network.to_string(),
            nodes: nodes.iter().map(member).collect(),
            data: networks.chosen(Traffic::Data) == Some(*network),
            migration: networks.chosen(Traffic::Migration) == Some(*network),
            unused: networks.is_unused(network),
        };
        networks.members.iter().map(status).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_of_each_network_is_told() {
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        let here = ["10.0.0.50/24", "10.0.0.7/24", "10.0.0.1/24", "10.1.0.1/24", "10.9.9.9/32"].map(net);
        let moves = BTreeSet::from([net("10.0.0.50/24").addr()]);
        let known = net("10.0.0.1/24").addr();
        assert_eq!(tellable(&here, known, &moves), [net("10.0.0.1/24"), net("10.1.0.1/24")]);
        assert_eq!(tellable(&here[..2], known, &moves), [net("10.0.0.7/24")], "its own one is gone");
    }
}
