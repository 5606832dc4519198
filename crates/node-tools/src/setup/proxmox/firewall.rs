//! Rules for csvfs in the cluster-wide firewall of Proxmox VE, which drops all traffic to a host but its own.
//!
//! The IP set `csvfs` has the nodes' addresses. The security group `csvfs` accepts the csvfs ports from and to that set, and
//! one rule applies the group to all hosts. The configuration file is only read; `pvesh` locks and changes it.

use crate::facts::System;
use anyhow::{anyhow, bail};
use csv_cluster::db::{ClusterDb, Settings, VOLUMES_MAX, Witness};
use csv_cluster::networks::Networks;
use csv_sys::child::Output;
use csv_types::config::{LocalConfig, PORTS_PER_VOLUME};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

pub(crate) const CONFIG: &str = "/etc/pve/firewall/cluster.fw";
/// Of the IP set and of the security group.
const NAME: &str = "csvfs";
const NODES: &str = "+dc/csvfs";
/// The default of a VM's `migration_ports`.
const MIGRATION_PORTS: (u16, u16) = (49_152, 49_215);
/// pvesh waits up to 10 s for the cluster-wide lock.
const PVESH_LIMIT: Duration = Duration::from_secs(60);

/// The traffic that the firewall must accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Traffic {
    addresses: BTreeSet<IpAddr>,
    /// In Proxmox's syntax.
    tcp_ports: String,
    udp_port: String,
}

impl Traffic {
    /// That of the cluster, or of this host alone if it has yet to join one.
    pub(crate) fn of(config: &LocalConfig, db: Option<&ClusterDb>) -> anyhow::Result<Traffic> {
        let Some(db) = db else {
            let addresses = BTreeSet::from([crate::address::of_node(config)?]);
            return Ok(Traffic::new(addresses, config.cluster_port, &Settings::default()));
        };
        let networks = Networks::of(db);
        let mut addresses: BTreeSet<IpAddr> =
            db.nodes.keys().flat_map(|node| networks.addresses(*node)).collect();
        if let Witness::Node { addr, .. } = &db.quorum.witness {
            addresses.insert(*addr);
        }
        Ok(Traffic::new(addresses, config.cluster_port, &db.settings))
    }

    /// Covers the ports of all possible volumes, so that adding one needs no new rule.
    fn new(addresses: BTreeSet<IpAddr>, cluster_port: u16, settings: &Settings) -> Traffic {
        let span = u16::try_from(VOLUMES_MAX - 1).unwrap_or(u16::MAX).saturating_mul(PORTS_PER_VOLUME);
        let [smb, control] =
            [settings.smb_port, settings.control_port].map(|first| (first, first.saturating_add(span)));
        let mut ranges: Vec<(u16, u16)> = Vec::new();
        for (first, last) in BTreeSet::from([(cluster_port, cluster_port), smb, control, MIGRATION_PORTS]) {
            match ranges.last_mut() {
                Some((_, end)) if first <= *end => *end = last.max(*end),
                _ => ranges.push((first, last)),
            }
        }
        let shown = |(first, last): (u16, u16)| {
            if first == last { first.to_string() } else { format!("{first}:{last}") }
        };
        let tcp_ports = ranges.into_iter().map(shown).collect::<Vec<_>>().join(",");
        Traffic { addresses, tcp_ports, udp_port: cluster_port.to_string() }
    }

    /// Outbound rules matter only with an output policy other than the default.
    fn rules(&self) -> impl Iterator<Item = Rule> {
        [("tcp", &self.tcp_ports), ("udp", &self.udp_port)].into_iter().flat_map(|(protocol, ports)| {
            [true, false].map(|is_inbound| Rule { is_inbound, protocol, ports: ports.clone() })
        })
    }
}

/// A rule of the security group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    is_inbound: bool,
    protocol: &'static str,
    ports: String,
}

impl Rule {
    /// The rule's type, and the option that names the other end.
    fn direction(&self) -> (&'static str, &'static str) {
        if self.is_inbound { ("in", "source") } else { ("out", "dest") }
    }

    /// Is it this line of the configuration? The web interface adds `-log` to a rule that it saves.
    fn is(&self, line: &str) -> bool {
        let (kind, peer) = self.direction();
        let words: Vec<&str> = line.split_whitespace().collect();
        let [found_kind, "ACCEPT", options @ ..] = words.as_slice() else { return false };
        let options = options.chunks(2).filter(|option| option[0] != "-log").map(|option| option.join(" "));
        let wanted =
            [format!("-{peer} {NODES}"), format!("-p {}", self.protocol), format!("-dport {}", self.ports)];
        found_kind.eq_ignore_ascii_case(kind) && options.collect::<BTreeSet<_>>() == BTreeSet::from(wanted)
    }
}

/// One call of pvesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Addition {
    IpSet,
    Address(IpAddr),
    Group,
    Rule(Rule),
    GroupRule,
}

impl fmt::Display for Addition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Addition::IpSet => write!(f, "the IP set {NAME}"),
            Addition::Address(address) => write!(f, "the address {address} in the IP set {NAME}"),
            Addition::Group => write!(f, "the security group {NAME}"),
            Addition::Rule(Rule { is_inbound, protocol, ports }) => {
                let side = if *is_inbound { "from" } else { "to" };
                write!(f, "a rule that accepts {} {ports} {side} the IP set {NAME}", protocol.to_uppercase())
            }
            Addition::GroupRule => write!(f, "a rule that applies the security group {NAME} to all hosts"),
        }
    }
}

impl Addition {
    /// The arguments of pvesh. Proxmox VE puts a new rule first, ahead of any that drops.
    fn arguments(&self) -> Vec<String> {
        let (path, options) = match self {
            Addition::IpSet => ("ipset".into(), format!("--name {NAME} --comment csvfs-nodes")),
            Addition::Address(address) => (format!("ipset/{NAME}"), format!("--cidr {address}")),
            Addition::Group => ("groups".into(), format!("--group {NAME} --comment csvfs-ports")),
            Addition::Rule(rule) => {
                let ((kind, peer), Rule { protocol, ports, .. }) = (rule.direction(), rule);
                let traffic = format!("--{peer} {NODES} --proto {protocol} --dport {ports}");
                (format!("groups/{NAME}"), format!("--type {kind} --action ACCEPT {traffic} --enable 1"))
            }
            Addition::GroupRule => ("rules".into(), format!("--type group --action {NAME} --enable 1")),
        };
        format!("create /cluster/firewall/{path} {options}").split(' ').map(str::to_owned).collect()
    }

    pub(super) fn apply(&self, system: &dyn System) -> anyhow::Result<()> {
        let arguments = self.arguments();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        // Another node may have added it meanwhile.
        if let Err(why) = system.run("pvesh", &arguments, PVESH_LIMIT).and_then(Output::ok)
            && !Firewall::read(system)?.has(self)
        {
            bail!(
                "cannot add {self} to the Proxmox VE firewall: `pvesh {}` failed: {why}; check that the node has quorum \
                 (`pvecm status`), then run this command again",
                arguments.join(" ")
            );
        }
        Ok(())
    }
}

/// The cluster-wide configuration.
#[derive(Debug)]
pub(crate) struct Firewall {
    /// Each section's header in lower case, such as `ipset csvfs`, and its lines without comments.
    sections: Vec<(String, Vec<String>)>,
}

impl Firewall {
    /// The file does not exist until the firewall is first configured.
    pub(crate) fn read(system: &dyn System) -> anyhow::Result<Firewall> {
        let text = system
            .read_with_timeout(CONFIG)
            .map_err(|why| anyhow!("cannot read {CONFIG}: {why}; check `systemctl status pve-cluster`"))?;
        Ok(Firewall::parse(&text.unwrap_or_default()))
    }

    pub(crate) fn parse(text: &str) -> Firewall {
        let mut sections: Vec<(String, Vec<String>)> = Vec::new();
        for line in text.lines().filter_map(|line| line.split('#').next()).map(str::trim) {
            if let Some(header) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                let header = header.split_whitespace().collect::<Vec<_>>().join(" ");
                sections.push((header.to_lowercase(), Vec::new()));
            } else if let Some((_, lines)) = sections.last_mut() {
                lines.push(line.to_owned());
            }
        }
        Firewall { sections }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        let last = self.lines("options").filter_map(|line| line.strip_prefix("enable:")).last();
        last.is_some_and(|value| value.trim() == "1")
    }

    /// What it lacks for this traffic, in the order in which it can be added.
    pub(crate) fn missing(&self, traffic: &Traffic) -> Vec<Addition> {
        let mut all = vec![Addition::IpSet];
        all.extend(traffic.addresses.iter().copied().map(Addition::Address));
        all.push(Addition::Group);
        all.extend(traffic.rules().map(Addition::Rule));
        all.push(Addition::GroupRule);
        all.retain(|addition| !self.has(addition));
        all
    }

    /// A disabled rule starts with `|`, and so matches nothing here.
    fn has(&self, addition: &Addition) -> bool {
        let (ip_set, group) = (format!("ipset {NAME}"), format!("group {NAME}"));
        let has_section = |wanted: &str| self.sections.iter().any(|(header, _)| header == wanted);
        match addition {
            Addition::IpSet => has_section(&ip_set),
            Addition::Address(address) => contains(self.lines(&ip_set), *address),
            Addition::Group => has_section(&group),
            Addition::Rule(rule) => self.lines(&group).any(|line| rule.is(line)),
            Addition::GroupRule => self.lines("rules").any(|line| line.eq_ignore_ascii_case(&group)),
        }
    }

    fn lines<'a>(&'a self, section: &'a str) -> impl Iterator<Item = &'a str> {
        let sections = self.sections.iter().filter(move |(header, _)| header == section);
        sections.flat_map(|(_, lines)| lines).map(String::as_str)
    }
}

/// The most specific entry of an IP set decides. One that starts with `!` excludes.
fn contains<'a>(entries: impl Iterator<Item = &'a str>, address: IpAddr) -> bool {
    let matching = entries.filter_map(|entry| {
        let text = entry.trim_start_matches('!').trim();
        let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?;
        network.contains(&address).then(|| (network.prefix_len(), entry.starts_with('!')))
    });
    matching.max().is_some_and(|(_, is_excluded)| !is_excluded)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::fake_host::FakeHost;
    use csv_cluster::networks::addresses_key;
    use csv_requests::testbed::{Bed, n};

    /// As Proxmox VE writes it, for the nodes of `Bed::nodes(2)`.
    pub(crate) const COMPLETE: &str = include_str!("../../facts/samples/cluster.fw");

    pub(crate) fn traffic(nodes: u32) -> Traffic {
        Traffic::of(&LocalConfig::default(), Some(&Bed::nodes(nodes).db)).unwrap()
    }

    #[test]
    fn all_networks_the_witness_and_changed_ports_are_covered() {
        assert_eq!(traffic(1).tcp_ports, "7440,7445:10000,49152:49215");
        let mut db = Bed::nodes(2).db;
        for node in [1, 2] {
            db.properties.insert(addresses_key(n(node)), format!("10.0.0.{node}/24,10.1.0.{node}/24"));
        }
        db.quorum.witness = Witness::Node { name: "w".into(), addr: "10.9.0.9".parse().unwrap() };
        db.settings.smb_port = 65_000;
        let found =
            Traffic::of(&LocalConfig { cluster_port: 7_455, ..LocalConfig::default() }, Some(&db)).unwrap();
        let addresses: Vec<String> = found.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["10.0.0.1", "10.0.0.2", "10.1.0.1", "10.1.0.2", "10.9.0.9"]);
        assert_eq!(
            (found.tcp_ports.as_str(), found.udp_port.as_str()),
            ("7450:10000,49152:49215,65000:65535", "7455")
        );
    }

    #[test]
    fn what_is_missing_or_disabled_is_found() {
        let missing = |from: &str, to: &str| {
            assert!(COMPLETE.contains(from), "{from}");
            Firewall::parse(&COMPLETE.replace(from, to)).missing(&traffic(2))
        };
        assert!(Firewall::parse(COMPLETE).is_enabled() && !Firewall::parse("").is_enabled());
        assert_eq!(missing("-dport 7440\n", "-dport 7440 -log nolog # edited\n"), []);
        assert_eq!(missing("GROUP csvfs", "|GROUP csvfs"), [Addition::GroupRule]);
        assert_eq!(missing("GROUP csvfs", "GROUP csvfs -i vmbr1"), [Addition::GroupRule]);
        let inbound_udp = Rule { is_inbound: true, protocol: "udp", ports: "7440".into() };
        assert_eq!(
            missing("IN ACCEPT -source +dc/csvfs -p udp", "IN DROP -p udp"),
            [Addition::Rule(inbound_udp)]
        );
        assert_eq!(missing("10.0.0.2", "10.0.0.0/24"), []);
        assert_eq!(
            missing("10.0.0.2", "10.0.0.0/24\n!10.0.0.2"),
            [Addition::Address("10.0.0.2".parse().unwrap())]
        );
    }

    #[test]
    fn an_addition_that_another_node_has_made_is_no_error() {
        let host = FakeHost::proxmox();
        Addition::IpSet.apply(&host).unwrap();
        Addition::IpSet.apply(&host).unwrap();
        assert_eq!(host.read(CONFIG), "[IPSET csvfs] # csvfs-nodes\n");
        host.write("/error/pvesh", "no quorum!");
        let error = Addition::Group.apply(&host).unwrap_err().to_string();
        assert!(error.contains("security group csvfs") && error.contains("no quorum!"), "{error}");
    }
}
