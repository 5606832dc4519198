//! The lab's networks: for each a bridge in a namespace of the lab, and a veth pair to the namespace of each node, where it is
//! called eth0, eth1 and so on.
//!
//! Nothing of it is in the host's own namespace, so labs cannot collide with the host or with each other. A
//! partition gives the two nodes a neighbour entry with a hardware address that nobody has: packets vanish
//! without an error, as with a dead switch, and no link goes down. A blocked port is a routing rule: what a
//! node answers from it goes nowhere, as with a firewall that drops.

use super::spec::{Lab, LabNode};
use super::sys::{ip, run};
use std::path::Path;

/// Nobody's hardware address.
const NOWHERE: &str = "02:00:00:00:00:fe";

/// The node's end of a link; networks count from 1.
fn interface(network: u8) -> String {
    format!("eth{}", network - 1)
}

/// The lab's end of the same link, which a bridge joins with those of the other nodes.
fn port(node: &LabNode, network: u8) -> String {
    if network == 1 { node.name.clone() } else { format!("{}-{network}", node.name) }
}

/// Makes namespaces, bridges and links.
pub(crate) fn create(lab: &Lab) -> anyhow::Result<()> {
    let ns = lab.netns();
    ip(&format!("netns add {ns}"))?;
    ip(&format!("-n {ns} link set lo up"))?;
    for node in &lab.nodes {
        let node_ns = lab.node_netns(&node.name);
        ip(&format!("netns add {node_ns}"))?;
        ip(&format!("-n {node_ns} link set lo up"))?;
    }
    for network in 1..=lab.networks {
        let bridge = format!("br{}", network - 1);
        ip(&format!("-n {ns} link add {bridge} type bridge"))?;
        ip(&format!("-n {ns} link set {bridge} up"))?;
        for node in &lab.nodes {
            let (node_ns, addr) = (lab.node_netns(&node.name), lab.addr_in(node, network));
            let (port, interface) = (port(node, network), interface(network));
            ip(&format!("-n {ns} link add {port} type veth peer name {interface} netns {node_ns}"))?;
            ip(&format!("-n {ns} link set {port} master {bridge} up"))?;
            ip(&format!("-n {node_ns} addr add {addr}/24 dev {interface}"))?;
            ip(&format!("-n {node_ns} link set {interface} up"))?;
        }
    }
    Ok(())
}

/// The node's machine is switched on: it has its own addresses and no other, whatever resources had given it before.
pub(crate) fn switch_on(lab: &Lab, node: &LabNode) -> anyhow::Result<()> {
    let ns = lab.node_netns(&node.name);
    for network in 1..=lab.networks {
        let (interface, own) = (interface(network), format!("{}/24", lab.addr_in(node, network)));
        let shown = ip(&format!("-n {ns} -o addr show dev {interface} scope global"))?;
        for addr in shown.lines().filter_map(|line| line.split_whitespace().nth(3)) {
            if addr != own {
                ip(&format!("-n {ns} addr del {addr} dev {interface}"))?;
            }
        }
        ip(&format!("-n {} link set {} up", lab.netns(), port(node, network)))?;
    }
    Ok(())
}

/// The node's machine has no power: its ends of the networks are dead, so the kernel, which lives on, does not answer for it.
pub(crate) fn switch_off(lab: &Lab, node: &LabNode) -> anyhow::Result<()> {
    for network in 1..=lab.networks {
        ip(&format!("-n {} link set {} down", lab.netns(), port(node, network)))?;
    }
    Ok(())
}

/// Cuts `node` off from `others`, both ways, in one network or in all.
pub(crate) fn partition(
    lab: &Lab,
    node: &LabNode,
    others: &[&LabNode],
    only: Option<u8>,
) -> anyhow::Result<()> {
    for network in (1..=lab.networks).filter(|network| only.is_none_or(|only| only == *network)) {
        let interface = interface(network);
        for other in others {
            for (here, there) in [(node, *other), (*other, node)] {
                let (ns, addr) = (lab.node_netns(&here.name), lab.addr_in(there, network));
                ip(&format!("-n {ns} neigh replace {addr} lladdr {NOWHERE} dev {interface} nud permanent"))?;
            }
        }
    }
    Ok(())
}

/// Nobody but the node itself reaches this port of it any more.
pub(crate) fn block_port(lab: &Lab, node: &LabNode, port: u16) -> anyhow::Result<()> {
    ip(&format!("-n {} rule add ipproto tcp sport {port} blackhole", lab.node_netns(&node.name))).map(drop)
}

/// Undoes every partition and opens every port.
pub(crate) fn heal(lab: &Lab) -> anyhow::Result<()> {
    for node in &lab.nodes {
        let ns = lab.node_netns(&node.name);
        for rule in ip(&format!("-n {ns} rule show"))?.lines().filter(|rule| rule.ends_with("blackhole")) {
            if let Some((priority, _)) = rule.split_once(':') {
                ip(&format!("-n {ns} rule del priority {priority}"))?;
            }
        }
        for interface in (1..=lab.networks).map(interface) {
            for line in ip(&format!("-n {ns} neigh show nud permanent dev {interface}"))?.lines() {
                if let (Some(addr), true) = (line.split(' ').next(), line.contains(NOWHERE)) {
                    ip(&format!("-n {ns} neigh del {addr} dev {interface}"))?;
                }
            }
        }
    }
    Ok(())
}

/// Namespaces of the lab of this name that are there, whatever its state file says.
pub(crate) fn namespaces(lab: &str) -> Vec<String> {
    let own = format!("csv-{lab}");
    let prefix = format!("{own}-n");
    let Ok(entries) = std::fs::read_dir("/run/netns") else { return Vec::new() };
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    entries
        .filter_map(Result::ok)
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| *name == own || name.strip_prefix(&prefix).is_some_and(is_number))
        .collect()
}

/// Removes a namespace by name and, first, its links: they would live as long as anything holds the namespace.
pub(crate) fn remove(ns: &str) -> anyhow::Result<()> {
    if let Ok(links) = ip(&format!("-n {ns} -o link show type veth")) {
        for name in links.lines().filter_map(|line| line.split([':', '@']).nth(1)) {
            // The other end may have taken it along already.
            let _ = run("ip", &["-n", ns, "link", "del", name.trim()]);
        }
    }
    ip(&format!("netns del {ns}")).map(drop)
}

/// Inode number of a named namespace, which tells it apart from any other that exists.
pub(crate) fn inode(ns: &str) -> Option<u64> {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(Path::new("/run/netns").join(ns)).ok().map(|meta| meta.ino())
}
