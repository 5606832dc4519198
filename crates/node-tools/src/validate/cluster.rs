//! Checks of a cluster: what every node says of itself and of the others, judged.

use super::report::{Run, Verdict, failed, graded, passed, warning};
use super::{compare, setup};
use csv_api_client::model::ClusterStatus;
use csv_cluster::db::{ClusterDb, VolumeState};
use csv_requests::check::{ClosedPort, ClusterFacts, LinkFacts, LunFacts, NodeFacts};
use csv_types::config::PORTS_PER_VOLUME;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

const NETWORK: &str = "network";
const NODES: &str = "nodes";
const LUNS: &str = "LUNs";
const RTT_GOOD_US: u64 = 20_000;
const CLOCK_GOOD_MS: u64 = 1_000;
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// Judges the facts.
pub(super) fn run(run: &mut Run, db: &ClusterDb, facts: &ClusterFacts) {
    let answered: Vec<&NodeFacts> = std::iter::once(&facts.asked)
        .chain(facts.others.iter().filter_map(|(_, facts)| facts.as_ref().ok()))
        .collect();
    for (name, answer) in &facts.others {
        let verdict = match answer {
            Ok(_) => passed("csvd responds"),
            Err(why) => failed(
                why.clone(),
                format!(
                    "check that {name} and its csvd are running; remove a permanently lost node with \
                     `csvctl cluster evict {name}`"
                ),
            ),
        };
        run.add(NODES, name.clone(), verdict);
    }
    for node in &answered {
        run.add(NODES, format!("{} membership", node.name), part(node));
        run.add(NODES, format!("{} feature level", node.name), level(db, node));
        run.add(NODES, format!("{} kernel", node.name), super::host::kernel(&node.kernel));
    }
    run.add(NODES, "versions", versions(&answered));
    run.add(NODES, "Samba", samba(&answered));
    for node in &answered {
        for peer in &node.peers {
            run.add(
                NETWORK,
                format!("{} to {}", node.name, peer.name),
                link(&peer.link, db.settings.heartbeat_ms),
            );
            for port in &peer.closed_ports {
                run.add(NETWORK, format!("{} to {}: port {}", node.name, peer.name, port.port), closed(port));
            }
        }
    }
    for peer in &facts.asked.peers {
        if let LinkFacts::Good { clock_ahead_ms, .. } = peer.link {
            run.add(
                NODES,
                format!("clock of {}", peer.name),
                clock(clock_ahead_ms, db.settings.clock_skew_max_ms),
            );
        }
    }
    for volume in db.volumes.keys() {
        run.add(LUNS, volume.clone(), seen_by(volume, &answered));
    }
    let has_vms = db.resources.values().any(csv_cluster::db::Resource::is_machine);
    for (node, lacks) in facts.lacks.iter().filter(|(_, lacks)| has_vms || !lacks.is_empty()) {
        run.add(NODES, format!("{node} VMs"), fit(node, lacks));
    }
    hosts(run, &answered);
}

fn fit(node: &str, lacks: &std::collections::BTreeMap<String, Vec<String>>) -> Verdict {
    let texts = lacks.iter().map(|(why, vms)| {
        format!("{node} {why}, so it cannot run {}", csv_resource_api::holders::list(vms.clone()))
    });
    match Vec::from_iter(texts).join("; ") {
        text if text.is_empty() => passed("it has what every VM needs"),
        text => failed(
            text,
            "set it up like the other nodes, or exclude it with `csvctl resource set VM --possible NODES`",
        ),
    }
}

/// How the hosts are set up. The first is this one, of which the report has told already; the nodes of a lab are all this one.
fn hosts(run: &mut Run, nodes: &[&NodeFacts]) {
    let own = nodes.first().and_then(|node| Some(&node.host.as_ref()?.boot_id));
    for node in nodes.iter().skip(1) {
        if let Some(host) = node.host.as_ref().filter(|host| Some(&host.boot_id) != own) {
            setup::run(run, &format!("host of {}", node.name), host, false);
        }
    }
    compare::run(run, nodes);
}

fn closed(port: &ClosedPort) -> Verdict {
    let text = format!("TCP port {} for {} is closed: {}", port.port, port.used_for, port.why);
    let next = "open the csvfs ports between all nodes in their firewalls: TCP and UDP 7440; TCP 7445 and 7450 for \
     the first volume, plus 10 for each further volume; and TCP 49152 to 49215 for migrating virtual \
     machines (`ufw allow from ADDRESS`, or `firewall-cmd --permanent --add-port`)";
    if port.is_needed { failed(text, next) } else { warning(text, next) }
}

fn part(node: &NodeFacts) -> Verdict {
    let Some(why) = &node.cut_off else {
        return passed(format!("its database is at index {}", node.applied));
    };
    match ClusterStatus::database_advice(why) {
        Some(advice) => failed(why.clone(), advice),
        None => failed(
            format!("the node is partitioned: {why}"),
            "check `csvctl quorum show`, the node's network and its csvd log",
        ),
    }
}

fn level(db: &ClusterDb, node: &NodeFacts) -> Verdict {
    let text =
        format!("the node supports level {}, the cluster is at {}", node.feature_level, db.feature_level);
    if node.feature_level < db.feature_level {
        return failed(text, format!("upgrade csvd on {}", node.name));
    }
    passed(text)
}

fn versions(nodes: &[&NodeFacts]) -> Verdict {
    let versions: BTreeSet<&str> = nodes.iter().map(|node| node.version.as_str()).collect();
    let list =
        nodes.iter().map(|node| format!("{} {}", node.name, node.version)).collect::<Vec<_>>().join(", ");
    if versions.len() > 1 {
        return warning(
            format!("different versions of csvd: {list}"),
            "upgrade the older nodes, then run `csvctl cluster update-level`",
        );
    }
    passed(format!("every node runs csvd {}", versions.first().copied().unwrap_or("(unknown version)")))
}

fn samba(nodes: &[&NodeFacts]) -> Verdict {
    // Where it does not answer in time there is a warning already.
    let is_silent = |node: &NodeFacts| {
        node.host.as_ref().is_some_and(|host| host.silent.iter().any(|program| program.starts_with("smbd")))
    };
    let without: Vec<&str> = nodes
        .iter()
        .filter(|node| node.samba.is_none() && !is_silent(node))
        .map(|node| node.name.as_str())
        .collect();
    if !without.is_empty() {
        return failed(
            format!("smbd cannot be run on {}", without.join(", ")),
            "install the package samba on these nodes",
        );
    }
    let versions: BTreeSet<&str> = nodes.iter().filter_map(|node| node.samba.as_deref()).collect();
    let list = versions.iter().copied().collect::<Vec<_>>().join(", ");
    if versions.len() > 1 {
        return warning(format!("different versions: {list}"), "install the same Samba version on all nodes");
    }
    passed(list)
}

fn link(link: &LinkFacts, heartbeat_ms: u64) -> Verdict {
    match link {
        LinkFacts::Bad(why) => failed(
            why.clone(),
            "check the network between the nodes in this direction: cabling, addresses and firewall (TCP \
             and UDP on the cluster port)",
        ),
        LinkFacts::Good { rtt_us, rtt_us_max, beats_by_tcp, .. } => {
            let ms = |us: u64| format!("{}.{:02} ms", us / 1000, us % 1000 / 10);
            let text = format!("round trip {} to {}", ms(*rtt_us), ms(*rtt_us_max));
            if *rtt_us > RTT_GOOD_US || *rtt_us_max / 1000 > heartbeat_ms {
                return warning(
                    text,
                    "network latency slows down every cluster change; raise heartbeat_ms if the latency cannot be reduced",
                );
            }
            if *beats_by_tcp {
                return warning(
                    format!("{text}; heartbeats use TCP because UDP does not get through"),
                    "open the cluster port for UDP too: in a large cluster, TCP heartbeats cost CPU time on every node",
                );
            }
            passed(text)
        }
    }
}

fn clock(ahead_ms: i64, skew_max_ms: u64) -> Verdict {
    let off = ahead_ms.unsigned_abs();
    let text = format!("{off} ms {} this node's", if ahead_ms >= 0 { "ahead of" } else { "behind" });
    let next = "run a time service on every node (chrony, ntpd or systemd-timesyncd)";
    graded(off, [CLOCK_GOOD_MS, skew_max_ms], text, next)
}

fn seen_by(name: &str, nodes: &[&NodeFacts]) -> Verdict {
    let (mut right, mut none, mut wrong) = (Vec::new(), Vec::new(), Vec::new());
    for node in nodes {
        let volume = node.volumes.iter().find(|volume| volume.volume == name);
        match volume.and_then(|volume| volume.lun.as_ref()) {
            Some(LunFacts::Right) => right.push(node.name.clone()),
            Some(LunFacts::Other(what)) => wrong.push(format!("{} finds {what}", node.name)),
            Some(LunFacts::Failed(why)) => wrong.push(format!("{}: {why}", node.name)),
            None => none.push(node.name.clone()),
        }
    }
    if right.is_empty() {
        let text = format!("no node sees the LUN; {}", wrong.join(", "));
        return failed(text.trim_end_matches("; ").to_owned(), "check the storage and the paths to it");
    }
    if !wrong.is_empty() {
        return failed(
            wrong.join("; "),
            "check the paths of these nodes, and `luns` in their /etc/csv/csv.toml",
        );
    }
    if !none.is_empty() {
        return warning(
            format!("seen by {}, not by {}", right.join(", "), none.join(", ")),
            "nodes without a path redirect their I/O through the coordinator; add a path to enable direct I/O",
        );
    }
    passed(format!("seen by {}", right.join(", ")))
}

/// Ports that must be served: the cluster service of each node, and control protocol and SMB of each volume's owner.
pub(super) fn ports(run: &mut Run, db: &ClusterDb, cluster_port: u16) {
    for node in db.nodes.values() {
        let name = format!("cluster port of {}", node.name);
        run.add(NETWORK, name, served(node.addr, cluster_port, "its csvd"));
    }
    for volume in db.volumes.values() {
        let owner = volume.owner.filter(|_| volume.state == VolumeState::Online);
        let Some(owner) = owner.and_then(|owner| db.nodes.get(&owner)) else { continue };
        let offset = volume.index.saturating_mul(PORTS_PER_VOLUME);
        for (port, what) in [(db.settings.control_port, "control protocol"), (db.settings.smb_port, "SMB")] {
            let name = format!("{} at {}: {what}", volume.name, owner.name);
            run.add(NETWORK, name, served(owner.addr, port.saturating_add(offset), "its coordinator"));
        }
    }
}

fn served(addr: IpAddr, port: u16, who: &str) -> Verdict {
    let at = SocketAddr::new(addr, port);
    match TcpStream::connect_timeout(&at, CONNECT_LIMIT) {
        Ok(_) => passed(format!("{at} accepts connections")),
        Err(error) => failed(
            format!("{at}: {error}"),
            format!("check that {who} is running and that no firewall blocks the port"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Outcome;
    use super::*;
    use csv_requests::check::{PeerFacts, VolumeFacts};
    use csv_types::NodeId;

    fn good(rtt_us: u64, beats_by_tcp: bool) -> LinkFacts {
        LinkFacts::Good { rtt_us, rtt_us_max: 3 * rtt_us, clock_ahead_ms: -3, beats_by_tcp }
    }

    fn node(number: u32, lun: Option<LunFacts>) -> NodeFacts {
        let device = lun.is_some().then(|| "/dev/sda".to_owned());
        NodeFacts {
            node: NodeId(number),
            name: format!("n{number}"),
            version: "0.1.0".into(),
            feature_level: 1,
            kernel: "6.12".into(),
            samba: Some("Version 4.22".into()),
            cut_off: None,
            applied: 5,
            volumes: vec![VolumeFacts { volume: "V".into(), device, lun }],
            peers: vec![PeerFacts {
                node: NodeId(3 - number),
                name: format!("n{}", 3 - number),
                link: good(300, false),
                closed_ports: vec![],
            }],
            host: None,
        }
    }

    #[test]
    fn luns_are_compared() {
        let all = |one: Option<LunFacts>, two: Option<LunFacts>| {
            let (one, two) = (node(1, one), node(2, two));
            seen_by("V", &[&one, &two])
        };
        assert_eq!(all(Some(LunFacts::Right), Some(LunFacts::Right)), passed("seen by n1, n2"));
        assert_eq!(all(Some(LunFacts::Right), None).outcome, Outcome::Warning);
        assert_eq!(all(None, None).outcome, Outcome::Failed);
        let other = all(Some(LunFacts::Right), Some(LunFacts::Other("volume W".into())));
        assert!(other.outcome == Outcome::Failed && other.text.contains("n2 finds volume W"));
    }

    #[test]
    fn a_failed_database_is_not_called_a_partition() {
        for (why, expected) in [
            (ClusterStatus::DATABASE_STOPPED, "restart its csvd"),
            (ClusterStatus::DISK_STALLED, "Check the system disk"),
            ("no quorum", "network"),
        ] {
            let verdict = part(&NodeFacts { cut_off: Some(format!("{why}: details")), ..node(1, None) });
            let said = format!("{verdict:?}");
            assert_eq!(verdict.outcome, Outcome::Failed);
            assert!(said.contains(why) && said.contains(expected), "{said}");
            assert_eq!(said.contains("partitioned"), expected == "network", "{said}");
        }
    }

    #[test]
    fn what_differs_is_told() {
        let (one, mut two) = (node(1, None), node(2, None));
        assert_eq!(versions(&[&one, &two]).outcome, Outcome::Passed);
        assert_eq!(samba(&[&one, &two]).outcome, Outcome::Passed);
        two.version = "0.2.0".into();
        two.samba = None;
        two.cut_off = Some("no quorum".into());
        assert_eq!(versions(&[&one, &two]).outcome, Outcome::Warning);
        assert_eq!(samba(&[&one, &two]).outcome, Outcome::Failed);
        let silent = vec!["smbd --version".to_owned()];
        two.host = Some(crate::facts::HostFacts { silent, ..Default::default() });
        assert_eq!(samba(&[&one, &two]).outcome, Outcome::Passed, "nobody knows");
        assert_eq!(part(&two).outcome, Outcome::Failed);
        let db = ClusterDb { feature_level: 2, ..ClusterDb::default() };
        assert_eq!(level(&db, &one).outcome, Outcome::Failed);
        for (ahead_ms, outcome) in
            [(5, Outcome::Passed), (-2_000, Outcome::Warning), (-90_000, Outcome::Failed)]
        {
            assert_eq!(clock(ahead_ms, 60_000).outcome, outcome);
        }
        let outcomes =
            [good(300, false), good(30_000, false), good(300, true)].map(|at| link(&at, 300).outcome);
        assert_eq!(outcomes, [Outcome::Passed, Outcome::Warning, Outcome::Warning]);
        assert_eq!(link(&LinkFacts::Bad("no".into()), 300).outcome, Outcome::Failed);
    }

    #[test]
    fn a_closed_port_is_told_with_what_needs_it() {
        let port = |port, is_needed| ClosedPort {
            port,
            used_for: "SMB of volume 1".into(),
            is_needed,
            why: "no answer".into(),
        };
        let verdict = closed(&port(7445, true));
        assert_eq!(verdict.outcome, Outcome::Failed);
        assert!(verdict.text.contains("7445 for SMB of volume 1 is closed: no answer"), "{verdict:?}");
        assert_eq!(closed(&port(7450, false)).outcome, Outcome::Warning);
    }

    #[test]
    fn facts_of_earlier_releases_are_understood() {
        let json = r#"{"node": 1, "name": "n1", "version": "0.1.0", "feature_level": 1, "kernel": "6.12", "samba": null,
            "cut_off": null, "applied": 5, "volumes": [], "peers": [{"node": 2, "name": "n2", "link": {"bad": "no"}}]}"#;
        let facts: NodeFacts = serde_json::from_str(json).unwrap();
        assert!(facts.host.is_none() && facts.peers[0].closed_ports.is_empty());
        let newer = r#"{"boot_id": "1", "more": true, "initiators": [{"kind": "strange", "name": "x"}]}"#;
        let host: crate::facts::HostFacts = serde_json::from_str(newer).unwrap();
        assert_eq!(host.initiators[0].kind, crate::facts::InitiatorKind::Other);
    }

    #[test]
    fn a_node_that_does_not_answer_fails() {
        let facts = ClusterFacts {
            asked: node(1, None),
            others: vec![("n2".into(), Err("cannot be reached".into()))],
            lacks: [].into(),
        };
        let mut report = Run::new(9);
        run(&mut report, &ClusterDb::default(), &facts);
        let checks = report.finish();
        assert!(checks.iter().any(|check| check.name == "n2" && check.outcome == Outcome::Failed));
        assert!(checks.iter().any(|check| check.name == "n1 to n2"));
    }
}
