//! Gathers the facts for `csvctl cluster validate`. It changes nothing. A node that does not reply in time is a fact, not an error.

use super::view::ClusterView;
use crate::membership::version::VERSION;
use crate::node::{AskNode, LocalNode, unix_ms};
use crate::san::VolumeDevices;
use csv_cluster::db::FEATURE_LEVEL;
use csv_lun::{Lun, LunOptions};
use csv_net::Peers;
use csv_node_tools::facts as host;
use csv_node_tools::fence_test::STEP_LIMIT;
use csv_requests::check::{
    ClosedPort, ClusterFacts, LinkFacts, LunFacts, NodeFacts, NodeRequest, PeerFacts, Pong, VolumeFacts,
};
use csv_requests::fence_test::{Reply, Step};
use csv_types::config::PORTS_PER_VOLUME;
use csv_types::{NodeId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The fastest one counts.
const PINGS: usize = 5;
const PING_LIMIT: Duration = Duration::from_secs(2);
/// A node queries all others itself, and reads labels.
const CHECK_LIMIT: Duration = Duration::from_secs(20);
const CHECK_TRIES: u32 = 3;
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The last default port for migrations. A QEMU may be waiting on one of the first, and would exit at a stranger's connection.
const MIGRATION_PORT: u16 = 49215;
const SAMBA_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Validator {
    pub(crate) node: LocalNode,
    pub(crate) peers: Peers,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) devices: Arc<dyn VolumeDevices>,
}

impl Validator {
    pub(crate) async fn fence_test_on(&self, node: NodeId, step: Step) -> anyhow::Result<Reply> {
        let reply =
            self.peers.ask::<Result<Reply, String>>(node, NodeRequest::FenceTest { step }, STEP_LIMIT).await;
        reply.and_then(std::convert::identity).map_err(anyhow::Error::msg)
    }

    pub(crate) async fn check_cluster(&self) -> ClusterFacts {
        let mut asked = tokio::task::JoinSet::new();
        for (node, name) in self.node.other_nodes() {
            let this = self.clone();
            asked.spawn(async move { (name, this.facts_of(node).await) });
        }
        let own = self.facts().await;
        let mut others = asked.join_all().await;
        others.sort_by(|a, b| a.0.cmp(&b.0));
        ClusterFacts { asked: own, others, lacks: self.lacks() }
    }

    fn lacks(&self) -> BTreeMap<String, BTreeMap<String, Vec<String>>> {
        let (seen, mut all) = (self.view.group_view(), BTreeMap::new());
        let db = self.node.db.read();
        for (node, report) in seen.reports.iter().filter(|(_, report)| report.fit.is_some()) {
            let lacks: &mut BTreeMap<String, Vec<String>> = all.entry(db.node_name(*node)).or_default();
            for vm in db.resources.values().filter(|vm| vm.possible.is_empty() || vm.possible.contains(node))
            {
                if let Some(why) = csv_cluster::groups::fit::obstacle(report, vm) {
                    lacks.entry(why.to_owned()).or_default().push(vm.name.clone());
                }
            }
        }
        all
    }

    /// The check can make a busy node lose its connection, so the query is repeated while its heartbeats arrive.
    async fn facts_of(&self, node: NodeId) -> Result<NodeFacts, String> {
        let mut facts = self.peers.ask(node, NodeRequest::Check, CHECK_LIMIT).await;
        for _ in 1..CHECK_TRIES {
            if facts.is_ok() || !self.view.detector.hears(node) {
                break;
            }
            facts = self.peers.ask(node, NodeRequest::Check, CHECK_LIMIT).await;
        }
        facts
    }

    pub(crate) async fn facts(&self) -> NodeFacts {
        let mut pinged = tokio::task::JoinSet::new();
        for (node, name) in self.node.other_nodes() {
            let this = self.clone();
            pinged.spawn(async move {
                let (link, closed_ports) = tokio::join!(this.ping(node), this.closed_ports(node));
                // Nothing else is known about a node that does not reply.
                let closed_ports = if matches!(link, LinkFacts::Bad(_)) { vec![] } else { closed_ports };
                PeerFacts { node, name, link, closed_ports }
            });
        }
        let host = tokio::task::spawn_blocking(host::facts);
        let known: Vec<(String, VolumeId)> =
            self.node.db.read().volumes.values().map(|volume| (volume.name.clone(), volume.id)).collect();
        let mut devices = self.devices.devices();
        let volumes = Vec::from_iter(known.into_iter().map(|(name, id)| (devices.remove(&name), name, id)));
        let read = move || {
            let asker = host::Asker::default();
            let volumes: Vec<VolumeFacts> = volumes.into_iter().map(volume_facts).collect();
            (volumes, samba(&asker), asker.silent())
        };
        // A LUN without a path may take long; the caller's limit ends the wait.
        let (volumes, samba, silent) = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        let mut peers = pinged.join_all().await;
        peers.sort_by_key(|peer| peer.node);
        let mut host = host.await.ok();
        if let Some(host) = &mut host {
            host.silent.extend(silent);
        }
        NodeFacts {
            node: self.node.me(),
            name: self.node.identity.name.clone(),
            version: VERSION.to_owned(),
            feature_level: FEATURE_LEVEL,
            kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease")
                .unwrap_or_default()
                .trim()
                .to_owned(),
            samba,
            cut_off: self.node.quorum.cut_off(),
            applied: self.view.consensus.raft().metrics().applied.unwrap_or(0),
            volumes,
            peers,
            host,
        }
    }

    /// The ports of another node that a firewall blocks. They need no listener, because a host that is reached refuses the connection.
    async fn closed_ports(&self, node: NodeId) -> Vec<ClosedPort> {
        let mut asked = tokio::task::JoinSet::new();
        for (addr, used_for, is_needed) in self.volume_ports(node) {
            asked.spawn(async move {
                let connected = tokio::net::TcpStream::connect(addr);
                let why = match tokio::time::timeout(CONNECT_LIMIT, connected).await {
                    Ok(Ok(_)) => return None,
                    Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return None,
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "no response".to_owned(),
                };
                Some(ClosedPort { port: addr.port(), used_for, is_needed, why })
            });
        }
        let mut closed: Vec<ClosedPort> = asked.join_all().await.into_iter().flatten().collect();
        closed.sort_by_key(|closed| closed.port);
        closed
    }

    /// The ports of the first volume, of the next one and of migrations, each with its purpose and whether a volume needs it.
    fn volume_ports(&self, node: NodeId) -> Vec<(SocketAddr, String, bool)> {
        let db = self.node.db.read();
        let is_free = |index: &u16| db.volumes.values().all(|volume| volume.index != *index);
        let (Some(next), Some(node)) = ((0..u16::MAX).find(is_free), db.nodes.get(&node)) else {
            return Vec::new();
        };
        let mut ports = Vec::new();
        for index in BTreeSet::from([0, next]) {
            let at = |first: u16| {
                SocketAddr::new(node.addr, first.saturating_add(index.saturating_mul(PORTS_PER_VOLUME)))
            };
            let volume = index + 1;
            ports.push((at(db.settings.smb_port), format!("SMB of volume {volume}"), true));
            ports.push((at(db.settings.control_port), format!("fast metadata of volume {volume}"), false));
        }
        ports.push((
            SocketAddr::new(node.addr, MIGRATION_PORT),
            "live migration of virtual machines".to_owned(),
            false,
        ));
        ports
    }

    async fn ping(&self, node: NodeId) -> LinkFacts {
        let mut best: Option<(u64, i64)> = None;
        let (mut worst, mut broke) = (0, false);
        for _ in 0..PINGS {
            let (at, sent_unix_ms) = (Instant::now(), unix_ms());
            let pong: Pong = match self.peers.ask(node, NodeRequest::Ping, PING_LIMIT).await {
                Ok(pong) => pong,
                // The first connection to a node that did not know this one yet is closed after a second.
                Err(_) if !std::mem::replace(&mut broke, true) => continue,
                Err(why) => return LinkFacts::Bad(why),
            };
            let rtt_us = u64::try_from(at.elapsed().as_micros()).unwrap_or(u64::MAX);
            worst = rtt_us.max(worst);
            let middle = sent_unix_ms.saturating_add(rtt_us / 2000);
            let ahead = i64::try_from(pong.unix_ms).unwrap_or(0) - i64::try_from(middle).unwrap_or(0);
            if best.is_none_or(|(rtt, _)| rtt_us < rtt) {
                best = Some((rtt_us, ahead));
            }
        }
        let (rtt_us, clock_ahead_ms) = best.unwrap_or_default();
        let beats_by_tcp = self.peers.status().get(&node).is_some_and(|peer| peer.datagrams_lost);
        LinkFacts::Good { rtt_us, rtt_us_max: worst, clock_ahead_ms, beats_by_tcp }
    }
}

fn samba(asker: &host::Asker) -> Option<String> {
    let said = asker.ask_within("smbd", &["--version"], SAMBA_LIMIT).and_then(csv_sys::child::Output::ok);
    said.ok().map(|version| version.trim().to_owned())
}

fn volume_facts((device, volume, id): (Option<PathBuf>, String, VolumeId)) -> VolumeFacts {
    let lun = device.as_deref().map(|device| lun_facts(device, id));
    VolumeFacts { volume, device: device.map(|device| device.display().to_string()), lun }
}

fn lun_facts(device: &Path, id: VolumeId) -> LunFacts {
    let label = Lun::open(device, LunOptions::default())
        .map_err(|error| error.to_string())
        .and_then(|lun| csv_lun::read_label(&lun).map_err(|error| error.to_string()));
    match label {
        Ok(Some(label)) if label.volume_id == id => LunFacts::Right,
        Ok(Some(label)) => LunFacts::Other(format!("volume {} ({})", label.name, label.volume_id)),
        Ok(None) => LunFacts::Other("not a csvfs volume".to_owned()),
        Err(error) => LunFacts::Failed(error),
    }
}
