//! The networks that nodes have in common, and which of them is used for what.
//!
//! The cluster knows each node by one address ([`Node::addr`]). What further ones it has, the node writes into a property, each with
//! the length of its network's prefix. A network counts when two nodes or more are in it. Heartbeats go by all of them,
//! calls by any that works. Data and migrations go by the one that an administrator chose for them, else by the nodes' own
//! addresses, and by another one while nothing is heard there ([`Ways`]).

use crate::db::record::Kind;
use crate::db::{ClusterDb, Node};
use csv_types::NodeId;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Addresses that a node may tell, at most.
pub const ADDRESSES_MAX: usize = 8;
/// A way is taken for broken when it has been silent for so long, in milliseconds, while another one was heard: the same beat may be
/// seen there a little later.
pub const SILENT_MS: u64 = 900;
/// A better way is taken again when it has worked for so long, in milliseconds: whoever goes to and fro has two pauses each time.
pub const STEADY_MS: u64 = 10_000;

/// What an administrator can choose a network for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// The control protocol of volumes, and redirected I/O.
    Data,
    /// Memory and disks of virtual machines that move.
    Migration,
}

impl Traffic {
    /// The property with the network.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Traffic::Data => "network.data",
            Traffic::Migration => "network.migration",
        }
    }
}

/// The property with the networks that nothing goes by, with commas between.
pub const UNUSED_KEY: &str = "network.unused";

/// The property with a node's addresses.
#[must_use]
pub fn addresses_key(node: NodeId) -> String {
    format!("addresses.{}", node.0)
}

/// The properties above.
#[must_use]
pub fn kinds() -> [Kind; 4] {
    ["addresses.*", Traffic::Data.key(), Traffic::Migration.key(), UNUSED_KEY].map(Kind::list::<IpNet>)
}

/// Addresses as such a property has them.
#[must_use]
pub fn to_property(addresses: &[IpNet]) -> String {
    let shown: Vec<String> = addresses.iter().take(ADDRESSES_MAX).map(IpNet::to_string).collect();
    shown.join(",")
}

fn from_property(value: &str) -> impl Iterator<Item = IpNet> + '_ {
    value.split(',').filter_map(|net| net.trim().parse().ok()).take(ADDRESSES_MAX)
}

/// Which nodes are in which network, and what the networks are for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks {
    /// Address of each node, by network.
    pub members: BTreeMap<IpNet, BTreeMap<NodeId, IpAddr>>,
    /// By which the cluster knows the nodes.
    own: BTreeMap<NodeId, IpAddr>,
    data: Option<IpNet>,
    migration: Option<IpNet>,
    unused: BTreeSet<IpNet>,
}

impl Networks {
    /// As the database has them.
    #[must_use]
    pub fn of(db: &ClusterDb) -> Networks {
        let property = |key: &str| db.properties.get(key).map(String::as_str).unwrap_or_default();
        let told: BTreeMap<NodeId, Vec<IpNet>> = db
            .nodes
            .keys()
            .map(|node| (*node, from_property(property(&addresses_key(*node))).collect()))
            .collect();
        let mut owners: BTreeMap<IpAddr, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, addresses) in &told {
            for address in addresses {
                owners.entry(address.addr()).or_default().insert(*node);
            }
        }
        let mut members: BTreeMap<IpNet, BTreeMap<NodeId, IpAddr>> = BTreeMap::new();
        for (node, addresses) in &told {
            for address in addresses {
                // What each machine has for itself (a bridge for its guests, say) leads to no other.
                if owners[&address.addr()].len() == 1 {
                    members.entry(address.trunc()).or_default().entry(*node).or_insert(address.addr());
                }
            }
        }
        for node in db.nodes.values() {
            let within = members.iter_mut().filter(|(net, _)| net.contains(&node.addr));
            if let Some((_, network)) = within.max_by_key(|(net, _)| net.prefix_len()) {
                network.insert(node.id, node.addr);
            }
        }
        members.retain(|_, nodes| nodes.len() > 1);
        Networks {
            members,
            own: db.nodes.values().map(|node: &Node| (node.id, node.addr)).collect(),
            data: property(Traffic::Data.key()).parse().ok(),
            migration: property(Traffic::Migration.key()).parse().ok(),
            unused: property(UNUSED_KEY).split(',').filter_map(|net| net.parse().ok()).collect(),
        }
    }

    /// The network that was chosen.
    #[must_use]
    pub fn chosen(&self, traffic: Traffic) -> Option<IpNet> {
        match traffic {
            Traffic::Data => self.data,
            Traffic::Migration => self.migration,
        }
    }

    /// Does nothing go by it, by an administrator's word?
    #[must_use]
    pub fn is_unused(&self, network: &IpNet) -> bool {
        self.unused.contains(network)
    }

    /// Where a node can be reached: first the address by which the cluster knows it.
    #[must_use]
    pub fn addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let used = self.members.iter().filter(|(network, _)| !self.unused.contains(network));
        let others = used.filter_map(|(_, nodes)| nodes.get(&node)).copied();
        let own = self.own.get(&node).copied();
        own.into_iter().chain(others.filter(|addr| Some(*addr) != own)).collect()
    }

    /// The same, with the address in the network that was chosen first.
    #[must_use]
    pub fn addresses_for(&self, traffic: Traffic, node: NodeId) -> Vec<IpAddr> {
        let mut addresses = self.addresses(node);
        if let Some(network) = self.chosen(traffic) {
            addresses.sort_by_key(|addr| !network.contains(addr));
        }
        addresses
    }

    /// This node's address in the network in which the other one has that address; else its own.
    #[must_use]
    pub fn beside(&self, node: NodeId, there: IpAddr) -> Option<IpAddr> {
        let shared = self.members.values().find(|nodes| nodes.values().any(|addr| *addr == there));
        shared.and_then(|nodes| nodes.get(&node)).or_else(|| self.own.get(&node)).copied()
    }
}

/// One way to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Way {
    /// Where it leads.
    pub addr: IpAddr,
    /// The node was heard by it not long ago.
    pub heard: bool,
}

/// Which way to each node is in use. One that is silent is left after [`SILENT_MS`] for one that is not; one that is better is taken when it has
/// worked for [`STEADY_MS`].
#[derive(Debug, Clone, Default)]
pub struct Ways(BTreeMap<NodeId, InUse>);

#[derive(Debug, Clone, Copy)]
struct InUse {
    way: Watched,
    /// The best of those that come before it.
    better: Option<Watched>,
}

impl InUse {
    fn new(addr: IpAddr, now_ms: u64) -> InUse {
        InUse { way: Watched::new(addr, now_ms), better: None }
    }
}

/// A way that works.
#[derive(Debug, Clone, Copy)]
struct Watched {
    addr: IpAddr,
    since: u64,
    /// Since when it has been silent, and another one has not.
    silent: Option<u64>,
}

impl Watched {
    fn new(addr: IpAddr, now_ms: u64) -> Watched {
        Watched { addr, since: now_ms, silent: None }
    }

    /// Looks again. `None`: it is broken, or gone. While nothing is heard by any way, the node may only be busy.
    fn look(mut self, ways: &[Way], now_ms: u64) -> Option<Watched> {
        let heard = ways.iter().find(|way| way.addr == self.addr)?.heard;
        if heard || !ways.iter().any(|way| way.heard) {
            self.silent = None;
            return Some(self);
        }
        (now_ms.saturating_sub(*self.silent.get_or_insert(now_ms)) < SILENT_MS).then_some(self)
    }
}

impl Ways {
    /// Looks again. `ways`: the best first. `None` when there is none.
    pub fn look(&mut self, node: NodeId, ways: &[Way], now_ms: u64) -> Option<IpAddr> {
        let best = ways.iter().find(|way| way.heard);
        let before = self.0.get(&node).copied();
        let Some(way) = before.and_then(|used| used.way.look(ways, now_ms)) else {
            let addr = best.or(ways.first())?.addr;
            self.0.insert(node, InUse::new(addr, now_ms));
            return Some(addr);
        };
        let place = |addr: IpAddr| ways.iter().position(|way| way.addr == addr);
        let watched = before.and_then(|used| used.better).and_then(|better| better.look(ways, now_ms));
        let heard = best.map(|best| Watched::new(best.addr, now_ms));
        // Of the same way the one that has been watched for longer.
        let better = [watched, heard]
            .into_iter()
            .flatten()
            .filter(|better| place(better.addr) < place(way.addr))
            .min_by_key(|better| place(better.addr));
        let used = match better {
            Some(better) if better.silent.is_none() && now_ms.saturating_sub(better.since) >= STEADY_MS => {
                InUse::new(better.addr, now_ms)
            }
            better => InUse { way, better },
        };
        self.0.insert(node, used);
        Some(used.way.addr)
    }

    /// The way in use.
    #[must_use]
    pub fn to(&self, node: NodeId) -> Option<IpAddr> {
        self.0.get(&node).map(|used| used.way.addr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn addr(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Three nodes: n1 and n2 with two networks, a bridge for guests, and n3 of a release that tells nothing.
    fn db() -> ClusterDb {
        let mut db = ClusterDb::default();
        for id in 1..=3 {
            let node = serde_json::json!({
                "id": id, "name": format!("n{id}"), "addr": format!("10.0.0.{id}"), "feature_level": 1, "version": "",
                "vote": true, "state": "up", "admin": "active", "incarnation": 1, "failures": [],
                "quarantined_until_unix_ms": null, "cert_sha256": "", "since_unix_ms": 0, "down_reason": "",
            });
            db.nodes.insert(NodeId(id), serde_json::from_value(node).unwrap());
        }
        for id in 1..=2 {
            let told = format!("10.0.0.{id}/24,10.1.0.{id}/24,192.168.122.1/24,172.16.{id}.1/24");
            db.properties.insert(addresses_key(NodeId(id)), told);
        }
        db
    }

    #[test]
    fn a_network_is_what_two_nodes_have_in_common() {
        let networks = Networks::of(&db());
        let shown: Vec<String> = networks.members.keys().map(ToString::to_string).collect();
        assert_eq!(shown, ["10.0.0.0/24", "10.1.0.0/24"]);
        assert_eq!(networks.addresses(NodeId(1)), [addr("10.0.0.1"), addr("10.1.0.1")]);
        assert_eq!(networks.addresses(NodeId(3)), [addr("10.0.0.3")], "it has told nothing");
        assert_eq!(networks.beside(NodeId(1), addr("10.1.0.2")), Some(addr("10.1.0.1")));
        assert_eq!(
            networks.beside(NodeId(3), addr("10.1.0.2")),
            Some(addr("10.0.0.3")),
            "it is not in there"
        );
    }

    #[test]
    fn an_administrator_chooses() {
        let mut db = db();
        db.properties.insert(Traffic::Data.key().into(), "10.1.0.0/24".into());
        let networks = Networks::of(&db);
        let (data, moves) = (Traffic::Data, Traffic::Migration);
        assert_eq!(networks.addresses_for(data, NodeId(2)), [addr("10.1.0.2"), addr("10.0.0.2")]);
        assert_eq!(networks.addresses_for(moves, NodeId(2)), [addr("10.0.0.2"), addr("10.1.0.2")]);
        db.properties.insert(UNUSED_KEY.into(), "10.1.0.0/24".into());
        let networks = Networks::of(&db);
        assert_eq!(networks.addresses_for(data, NodeId(2)), [addr("10.0.0.2")]);
    }

    #[test]
    fn a_silent_way_is_left_and_a_better_one_taken_when_it_is_steady() {
        let mut ways = Ways::default();
        let mut look = |first: bool, second: bool, now_ms| {
            let ways_now = [(first, "10.1.0.2"), (second, "10.0.0.2")];
            let ways_now = ways_now.map(|(heard, at)| Way { addr: addr(at), heard });
            ways.look(NodeId(2), &ways_now, now_ms).unwrap().to_string()
        };
        assert_eq!(look(false, false, 0), "10.1.0.2", "nothing is known yet");
        assert_eq!(look(false, true, 1000), "10.1.0.2", "the other one may only be seen first");
        assert_eq!(look(true, true, 1500), "10.1.0.2");
        assert_eq!(look(false, true, 2000), "10.1.0.2");
        assert_eq!(look(false, true, 2000 + SILENT_MS), "10.0.0.2");
        assert_eq!(look(true, true, 3000), "10.0.0.2", "it may go again");
        assert_eq!(look(false, true, 5000), "10.0.0.2");
        assert_eq!(look(false, true, 5000 + SILENT_MS), "10.0.0.2", "it does not work yet");
        assert_eq!(look(true, true, 6000), "10.0.0.2");
        assert_eq!(look(false, false, 9000), "10.0.0.2", "the node is busy, which says nothing of its ways");
        assert_eq!(look(false, true, 9500), "10.0.0.2");
        assert_eq!(look(true, true, 6000 + STEADY_MS - 1), "10.0.0.2");
        assert_eq!(look(true, true, 6000 + STEADY_MS), "10.1.0.2");
        assert_eq!(look(false, false, 90_000), "10.1.0.2", "no other is better");
    }

    proptest! {
        /// Whatever is heard: a silent way is not in use for long while there is another one, and no change comes without a reason.
        #[test]
        fn a_way_that_works_is_in_use(steps in prop::collection::vec((any::<[bool; 3]>(), 0u64..20_000), 1..60)) {
            let (mut ways, mut now_ms, mut before, mut silent) = (Ways::default(), 0, None, None);
            for (heard, pause_ms) in steps {
                now_ms += pause_ms;
                let now: Vec<Way> =
                    heard.iter().zip(1u8..).map(|(heard, n)| Way { addr: [10, n, 0, 2].into(), heard: *heard }).collect();
                let used = ways.look(NodeId(2), &now, now_ms).unwrap();
                let is_heard = |addr| now.iter().any(|way| way.addr == addr && way.heard);
                silent = if is_heard(used) || !heard.contains(&true) { None } else { silent.or(Some(now_ms)) };
                prop_assert!(silent.is_none_or(|since| now_ms - since < SILENT_MS));
                if let Some(before) = before.filter(|before| *before != used) {
                    prop_assert!(!is_heard(before) || used < before, "{before} worked, and {used} is no better");
                }
                before = Some(used);
            }
        }
    }
}
