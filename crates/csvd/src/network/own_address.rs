//! Keeps this node's addresses in the database up to date.

use super::clones;
use crate::consensus::{Consensus, forced_start};
use crate::node::{Failed, LocalNode, ReplicatedLog};
use csv_cluster::db::{ClusterDb, Command, Resource};
use csv_cluster::networks::{addresses_key, to_property};
use csv_net::Secrets;
use csv_node_tools::address;
use ipnet::IpNet;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// An address counts as lost only after this time, because a restart of the network service removes it briefly.
const WRONG_FOR: Duration = Duration::from_secs(10);

/// What to do about a lack of quorum, if this node's address has changed and the database does not have the new one.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressAdvice(Arc<Mutex<String>>);

impl AddressAdvice {
    /// Continues a sentence, or is empty.
    pub(crate) fn get(&self) -> String {
        self.0.lock().clone()
    }
}

pub(crate) struct AddressWatch {
    node: LocalNode,
    consensus: Arc<Consensus>,
    secrets: Arc<Secrets>,
    advice: AddressAdvice,
    /// Since when this node has lacked the address by which the cluster knows it, or `csv.toml` has named another one.
    wrong_since: Option<Instant>,
    /// The last problem, so that it is reported once.
    problem: Option<String>,
}

impl AddressWatch {
    pub(crate) fn new(
        node: LocalNode,
        consensus: Arc<Consensus>,
        secrets: Arc<Secrets>,
        advice: AddressAdvice,
    ) -> Self {
        AddressWatch { node, consensus, secrets, advice, wrong_since: None, problem: None }
    }

    /// Returns whether the database has this node's addresses.
    pub(super) fn check(&mut self) -> bool {
        let Ok(here) = address::networks() else { return true };
        let (key, told, wanted, known, is_right) = {
            let db = self.node.db.read();
            let Some(known) = db.nodes.get(&self.node.me()).map(|node| node.addr) else { return false };
            let is_named = self.node.config.addr.is_none_or(|addr| addr == known);
            let wanted = to_property(&to_record(&here, known, &floating(&db)));
            let key = addresses_key(self.node.me());
            let told = db.properties.get(&key).cloned();
            (key, told, wanted, known, is_named && here.iter().any(|net| net.addr() == known))
        };
        let outcome = if !is_right {
            let original = clones::original_at(&self.secrets, [known].into(), self.node.config.cluster_port);
            if self.node.runtime.block_on(original).is_some() {
                // Both hosts have started at the same time. The next csvd refuses to take part, and says why.
                forced_start::restart_csvd();
                return true;
            }
            let since = *self.wrong_since.get_or_insert_with(Instant::now);
            let addr = if since.elapsed() < WRONG_FOR { None } else { self.moved(&here) };
            let Some(addr) = addr else { return true };
            *self.advice.0.lock() = format!(
                "; its address has changed from {known} to {addr}. If other nodes have new addresses too, run `csvctl cluster \
                 reconnect` with all of them"
            );
            let outcome = self.node.runtime.block_on(
                self.consensus
                    .propose_by_any(Command::NodeAddr { node: self.node.me(), addr }, PROPOSE_LIMIT),
            );
            if let Err(Failed::Refused(why)) = &outcome {
                self.report(format!("the cluster cannot record this node's new address: {why}"));
            }
            outcome
        } else {
            (self.wrong_since, self.problem) = (None, None);
            self.advice.0.lock().clear();
            if told.as_ref() == Some(&wanted) {
                return true;
            }
            if !self.node.is_up() || self.node.quorum.cut_off().is_some() {
                return false;
            }
            let command = Command::Property { key, value: Some(wanted) };
            self.node.runtime.block_on(self.consensus.propose(command, PROPOSE_LIMIT))
        };
        if let Err(error) = &outcome {
            tracing::debug!(%error, "the cluster is told this node's addresses again");
        }
        outcome.is_ok()
    }

    /// This node's new address.
    fn moved(&mut self, here: &[IpNet]) -> Option<IpAddr> {
        let problem = match address::of_node(&self.node.config) {
            Ok(addr) if here.iter().any(|net| net.addr() == addr) => return Some(addr),
            Ok(addr) => {
                format!("{addr}, the node address set in csv.toml, is not assigned to this node")
            }
            Err(error) => {
                format!("this node no longer has the address that the cluster knows it by: {error:#}")
            }
        };
        self.report(problem);
        None
    }

    fn report(&mut self, problem: String) {
        if self.problem.as_ref() != Some(&problem) {
            self.node.event("", "address-gone", problem.clone());
            self.problem = Some(problem);
        }
    }
}

fn floating(db: &ClusterDb) -> BTreeSet<IpAddr> {
    db.resources.values().filter_map(address_of).collect()
}

pub(crate) fn address_of(resource: &Resource) -> Option<IpAddr> {
    let text = resource.properties.get("address").filter(|_| resource.kind == "IPAddress")?;
    text.split('/').next()?.parse().ok()
}

/// One address of this host in each network, beginning with the one by which the cluster knows it.
fn to_record(here: &[IpNet], known: IpAddr, floating: &BTreeSet<IpAddr>) -> Vec<IpNet> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_of_each_network_is_told() {
        let net = |text: &str| text.parse::<IpNet>().unwrap();
        let here = ["10.0.0.50/24", "10.0.0.7/24", "10.0.0.1/24", "10.1.0.1/24", "10.9.9.9/32"].map(net);
        let moves = BTreeSet::from([net("10.0.0.50/24").addr()]);
        let known = net("10.0.0.1/24").addr();
        assert_eq!(to_record(&here, known, &moves), [net("10.0.0.1/24"), net("10.1.0.1/24")]);
        assert_eq!(to_record(&here[..2], known, &moves), [net("10.0.0.7/24")], "its own one is gone");
    }
}
