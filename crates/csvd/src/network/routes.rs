//! Chooses the address by which data reaches each other node, by its heartbeats; drives [`csv_cluster::networks`].

use crate::node::LocalNode;
use csv_api_client::model::{NetworkMember, NetworkStatus};
use csv_cluster::db::ClusterDb;
use csv_cluster::networks::{Networks, Traffic, Way, Ways};
use csv_net::Datagrams;
use csv_types::NodeId;
use csv_types::config::NodeConfig;
use ipnet::IpNet;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Debug)]
pub(crate) struct Routes {
    node: LocalNode,
    datagrams: Datagrams,
    /// Locked after the database.
    ways: Mutex<Ways>,
}

impl Routes {
    pub(crate) fn new(node: LocalNode, datagrams: Datagrams) -> Routes {
        Routes { node, datagrams, ways: Mutex::default() }
    }

    /// Returns whether a route has changed.
    pub(super) fn choose(&self, networks: &Networks) -> bool {
        let mut news = Vec::new();
        let others: Vec<NodeId> =
            self.node.db.read().nodes.keys().copied().filter(|node| *node != self.node.me()).collect();
        {
            let mut routes = self.ways.lock();
            for node in others {
                let ways: Vec<Way> = networks
                    .addresses_for(Traffic::Data, node)
                    .into_iter()
                    .map(|addr| Way { addr, heard: self.datagrams.is_heard_at(node, addr) })
                    .collect();
                let before = routes.to(node);
                if let Some(addr) = routes.look(node, &ways, self.node.quorum.now_ms())
                    && let Some(before) = before.filter(|before| *before != addr)
                {
                    news.push((node, before, addr));
                }
            }
        }
        for (node, before, addr) in &news {
            let name = self.node.db.read().node_name(*node);
            let why = if self.datagrams.is_heard_at(*node, *before) {
                "because that network is preferred and has recovered".to_owned()
            } else {
                format!("because no heartbeats arrive from {before}")
            };
            self.node.event("", "network-way", format!("data traffic to {name} now uses {addr} {why}"));
        }
        !news.is_empty()
    }

    /// The nodes, for csvfs: each with the address that works.
    pub(crate) fn node_configs(&self, db: &ClusterDb) -> Vec<NodeConfig> {
        let routes = self.ways.lock();
        let addr = |node: &csv_cluster::db::Node| routes.to(node.id).unwrap_or(node.addr);
        let nodes = db.nodes.values();
        nodes.map(|node| NodeConfig { name: node.name.clone(), id: node.id, addr: addr(node) }).collect()
    }

    /// The address at which this node receives a migration.
    pub(crate) fn migration_addr(&self, from: Option<NodeId>) -> Option<IpAddr> {
        let networks = Networks::of(&self.node.db.read());
        let there = from.and_then(|from| {
            let ways = networks.addresses_for(Traffic::Migration, from);
            ways.iter().find(|addr| self.datagrams.is_heard_at(from, **addr)).or(ways.first()).copied()
        });
        match there {
            Some(there) => networks.beside(self.node.me(), there),
            None => networks.addresses_for(Traffic::Migration, self.node.me()).first().copied(),
        }
    }

    pub(crate) fn status(&self) -> Vec<NetworkStatus> {
        let db = self.node.db.read();
        let networks = Networks::of(&db);
        let routes = self.ways.lock();
        let member = |(node, addr): (&NodeId, &IpAddr)| NetworkMember {
            node: db.node_name(*node),
            addr: *addr,
            heard: *node == self.node.me() || self.datagrams.is_heard_at(*node, *addr),
            in_use: *node != self.node.me() && routes.to(*node) == Some(*addr),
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
