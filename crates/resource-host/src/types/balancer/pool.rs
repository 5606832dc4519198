//! Decides which back ends HAProxy should have, and which commands get it there. Nothing here does I/O.

use super::config::{Config, POOL, endpoint};
use csv_api_client::model::{BackendState, BalancerBackend};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// HAProxy's hash ring tells only this many server IDs apart.
const IDS: u32 = (1 << 20) - 1;

/// The administrative states of an HAProxy server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admin {
    Ready,
    Drain,
    Maintenance,
}

/// A node of the cluster.
#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) admin: Admin,
}

/// A server as HAProxy reports it.
#[derive(Debug, Clone)]
pub(super) struct Server {
    pub(super) id: u32,
    pub(super) admin: Admin,
    pub(super) is_checked: bool,
    pub(super) is_healthy: bool,
    pub(super) check: String,
    pub(super) connections: u64,
    pub(super) total: u64,
}

/// By name, which is the server's [`endpoint`].
pub(super) type Servers = BTreeMap<String, Server>;

/// The wanted back ends, each with its node if it is one.
#[derive(Debug, Default)]
pub(super) struct Pool {
    backends: BTreeMap<SocketAddr, (Option<String>, Admin)>,
    /// Configured nodes that the cluster does not have.
    pub(super) unknown: Vec<String>,
}

impl Pool {
    pub(super) fn new(config: &Config, members: &[Member]) -> Pool {
        let mut pool = Pool::default();
        pool.backends.extend(config.servers.iter().map(|at| (*at, (None, Admin::Ready))));
        let all = || members.iter().map(|member| (member.name.clone(), None)).collect();
        for (typed, at) in config.nodes.clone().unwrap_or_else(all) {
            let name = csv_types::input::find(members.iter().map(|member| &member.name), &typed);
            match members.iter().find(|member| Some(member.name.as_str()) == name) {
                Some(member) => {
                    let at = at.unwrap_or(SocketAddr::new(member.address, config.port));
                    pool.backends.insert(at, (Some(member.name.clone()), member.admin));
                }
                None => pool.unknown.push(typed),
            }
        }
        pool
    }

    pub(super) fn size(&self) -> usize {
        self.backends.len()
    }

    /// The servers for the configuration file, so that HAProxy never listens without them.
    pub(super) fn server_lines(&self, options: &str) -> String {
        let mut ids = BTreeSet::new();
        let line = |(at, (_, admin)): (&SocketAddr, &(Option<String>, Admin))| {
            let (name, state) = (endpoint(*at), if *admin == Admin::Ready { "enabled" } else { "disabled" });
            format!("  server {name} {name} id {} {state} {options}\n", take_id(&name, &mut ids))
        };
        self.backends.iter().map(line).collect()
    }

    /// Each command depends only on what HAProxy reports, so an interrupted change is completed by the next call.
    pub(super) fn commands(&self, servers: &Servers, options: &str) -> Vec<String> {
        let mut ids: BTreeSet<u32> = servers.values().map(|server| server.id).collect();
        let (mut commands, mut unwanted) = (Vec::new(), servers.clone());
        for (at, (_, admin)) in &self.backends {
            let name = endpoint(*at);
            let server = unwanted.remove(&name);
            if server.is_none() {
                commands.push(format!(
                    "add server {POOL}/{name} {name} id {} {options}",
                    take_id(&name, &mut ids)
                ));
            }
            if server.as_ref().is_none_or(|server| !server.is_checked) {
                commands.push(format!("enable health {POOL}/{name}"));
            }
            if server.map_or(Admin::Maintenance, |server| server.admin) != *admin {
                commands.push(set_state(&name, *admin));
            }
        }
        for (name, server) in unwanted {
            if server.admin != Admin::Maintenance {
                commands.push(set_state(&name, Admin::Maintenance));
            } else if server.connections == 0 {
                commands.push(format!("del server {POOL}/{name}"));
            }
        }
        commands
    }

    pub(super) fn report(&self, servers: &Servers) -> Vec<BalancerBackend> {
        let backend = |(at, (node, _)): (&SocketAddr, &(Option<String>, Admin))| {
            let server = servers.get(&endpoint(*at))?;
            let state = match server.admin {
                Admin::Maintenance => BackendState::NodeDown,
                Admin::Drain => BackendState::Draining,
                Admin::Ready if server.is_healthy => BackendState::Up,
                Admin::Ready => BackendState::Down,
            };
            let Server { check, connections, total, .. } = server.clone();
            Some(BalancerBackend {
                address: at.to_string(),
                node: node.clone(),
                state,
                check,
                connections,
                total,
            })
        };
        self.backends.iter().filter_map(backend).collect()
    }
}

fn set_state(name: &str, admin: Admin) -> String {
    let word = match admin {
        Admin::Ready => "ready",
        Admin::Drain => "drain",
        Admin::Maintenance => "maint",
    };
    format!("set server {POOL}/{name} state {word}")
}

/// Source affinity hashes to the ID. It comes from the address, so that clients keep their back end after a failover.
fn take_id(name: &str, taken: &mut BTreeSet<u32>) -> u32 {
    let mut id = name.bytes().fold(0, |hash, byte| (hash * 131 + u32::from(byte)) % IDS) + 1;
    while !taken.insert(id) {
        id = id % IDS + 1;
    }
    id
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::testbed::properties;

    fn pool(nodes: &str, states: &[Admin]) -> Pool {
        let config =
            Config::read(&properties(&[("listen", "80"), ("port", "81"), ("nodes", nodes)])).unwrap();
        let member = |(n, admin): (u8, &Admin)| Member {
            name: format!("n{n}"),
            address: [10, 0, 0, n].into(),
            admin: *admin,
        };
        Pool::new(&config, &(1..).zip(states).map(member).collect::<Vec<_>>())
    }

    fn only(admin: Admin, connections: u64) -> Servers {
        let server = Server {
            id: 1,
            admin,
            is_checked: true,
            is_healthy: true,
            check: String::new(),
            connections,
            total: 0,
        };
        Servers::from([("10.0.0.1:81".to_owned(), server)])
    }

    #[test]
    fn a_server_follows_its_node_and_is_removed_after_its_last_connection() {
        let commands = |states: &[Admin], servers| pool("all", states).commands(&servers, "").join(";");
        assert_eq!(commands(&[Admin::Ready], only(Admin::Ready, 1)), "");
        assert_eq!(
            commands(&[Admin::Drain], only(Admin::Ready, 1)),
            "set server pool/10.0.0.1:81 state drain"
        );
        assert_eq!(commands(&[], only(Admin::Drain, 1)), "set server pool/10.0.0.1:81 state maint");
        assert_eq!(commands(&[], only(Admin::Maintenance, 1)), "");
        assert_eq!(commands(&[], only(Admin::Maintenance, 0)), "del server pool/10.0.0.1:81");
    }

    #[test]
    fn a_list_selects_nodes_and_their_addresses() {
        let pool = pool("N2 = [fd00::2]:90, n3, n9", &[Admin::Ready; 3]);
        assert_eq!(
            pool.backends.keys().map(ToString::to_string).collect::<Vec<_>>(),
            ["10.0.0.3:81", "[fd00::2]:90"]
        );
        assert_eq!(pool.unknown, ["n9"]);
    }

    #[test]
    fn an_id_does_not_depend_on_the_other_servers_unless_it_is_taken() {
        let id = take_id("10.0.0.1:81", &mut BTreeSet::new());
        assert_eq!(take_id("10.0.0.1:81", &mut BTreeSet::from([1, 2])), id);
        assert_eq!(take_id("10.0.0.1:81", &mut BTreeSet::from([id])), id + 1);
    }
}
