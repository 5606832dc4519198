//! What this node answers when the cluster is checked (`csvctl cluster validate`), and how it asks the others.
//!
//! A check changes nothing: it reads labels, and sends pings over the connections that are there anyhow. A node that does
//! not answer in time is a fact, not an error.

use super::{Engine, view};
use crate::membership::version::VERSION;
use crate::network::trust;
use crate::node::clock::unix_ms;
use crate::node::rpc::AskNode;
use crate::witness::setup;
use bytes::Bytes;
use csv_cluster::db::FEATURE_LEVEL;
use csv_lun::{Lun, LunOptions};
use csv_net::{Refusal, RefusalKind};
use csv_node_tools::check::{
    ClosedPort, ClusterFacts, LinkFacts, LunFacts, NodeFacts, NodeLocks, NodeRequest, PeerFacts, Pong,
    VolumeFacts,
};
use csv_node_tools::facts as host;
use csv_node_tools::fence_test::{Reply, STEP_LIMIT, Step};
use csv_types::admin::{Answer, LockRow, Request};
use csv_types::config::PORTS_PER_VOLUME;
use csv_types::{NodeId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pings of which the best counts.
const PINGS: usize = 5;
const PING_LIMIT: Duration = Duration::from_secs(2);
/// A node asks all others itself, and reads labels.
const CHECK_LIMIT: Duration = Duration::from_secs(20);
const CHECK_TRIES: u32 = 3;
/// For a connection to a port.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The last of the ports that libvirt and the cluster give to migrations by default. On the first ones a QEMU may wait for a
/// machine, and it ends when somebody else connects.
const MIGRATION_PORT: u16 = 49215;
/// For smbd to say its version.
const SAMBA_LIMIT: Duration = Duration::from_secs(10);
/// A node looks at what its processes have open.
const LOCKS_LIMIT: Duration = Duration::from_secs(5);
const UNKNOWN_REQUEST: &str = "this csvd does not know the request";

/// Answers another node.
pub(crate) async fn answer_node(engine: &Arc<Engine>, request_json: &[u8]) -> Result<Bytes, Refusal> {
    let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
    let request: NodeRequest = serde_json::from_slice(request_json)
        .map_err(|error| failed(format!("{UNKNOWN_REQUEST}: {error}")))?;
    let json = |answer: Result<Vec<u8>, serde_json::Error>| {
        answer.map(Bytes::from).map_err(|error| failed(error.to_string()))
    };
    match request {
        NodeRequest::Members => {
            let nodes = &engine.db.read().nodes;
            let keys: trust::Keys = nodes.iter().map(|(id, node)| (*id, node.cert_sha256.clone())).collect();
            json(serde_json::to_vec(&keys))
        }
        NodeRequest::Applied => {
            json(serde_json::to_vec(&engine.consensus.acknowledged().await.map_err(failed)?))
        }
        NodeRequest::Progress => json(serde_json::to_vec(&crate::api::LEDGER.progress())),
        NodeRequest::History { query } => {
            let read = tokio::task::spawn_blocking(move || {
                crate::api::LEDGER.history.answer(&query).map_err(|error| error.to_string())
            });
            json(serde_json::to_vec(&read.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::HistoryCopy { request } => {
            let kept = tokio::task::spawn_blocking(move || {
                crate::api::LEDGER.history.keep(&request).map_err(|error| error.to_string())
            });
            json(serde_json::to_vec(&kept.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::Ping => json(serde_json::to_vec(&Pong { unix_ms: unix_ms() })),
        NodeRequest::Group { request } => {
            let request = serde_json::from_value(request)
                .map_err(|error| failed(format!("{UNKNOWN_REQUEST}: {error}")))?;
            json(serde_json::to_vec(&engine.group_service.answer(request).await))
        }
        NodeRequest::Check => json(serde_json::to_vec(&facts(engine).await)),
        NodeRequest::Locks { volume } => json(serde_json::to_vec(&own_locks(engine, volume).await)),
        NodeRequest::OpenFiles { volume, limit } => {
            json(serde_json::to_vec(&super::open_files::local(engine, volume, limit).await))
        }
        NodeRequest::ReadsLun { volume } => {
            json(serde_json::to_vec(&engine.volumes.reads_lun(&volume).await))
        }
        NodeRequest::HasReleased { volume } => json(serde_json::to_vec(&!engine.volumes.uses(&volume))),
        NodeRequest::Addresses => json(serde_json::to_vec(&engine.book.with_hints())),
        NodeRequest::Clients { resource, connections } => {
            engine.clients.remember(resource, connections);
            json(serde_json::to_vec(&()))
        }
        NodeRequest::FenceTest { step } => {
            let config = engine.config.clone();
            let done = tokio::task::spawn_blocking(move || {
                step.perform(&config).map_err(|error| format!("{error:#}"))
            });
            json(serde_json::to_vec(&done.await.map_err(|error| failed(error.to_string()))?))
        }
        NodeRequest::SeesWitness { name, id, device } => {
            let engine = engine.clone();
            let seen =
                tokio::task::spawn_blocking(move || setup::sees_witness(&engine.config, &name, id, &device));
            json(serde_json::to_vec(&seen.await.map_err(|error| failed(error.to_string()))?))
        }
    }
}

/// Has another node perform a step of a fence test.
pub(crate) async fn fence_test_on(engine: &Engine, node: NodeId, step: Step) -> anyhow::Result<Reply> {
    let reply =
        engine.peers.ask::<Result<Reply, String>>(node, NodeRequest::FenceTest { step }, STEP_LIMIT).await;
    reply.and_then(std::convert::identity).map_err(anyhow::Error::msg)
}

/// This node, and what every other one answers.
pub(crate) async fn check_cluster(engine: &Arc<Engine>) -> ClusterFacts {
    let others = others(engine);
    let mut asked = tokio::task::JoinSet::new();
    for (node, name) in others {
        let engine = engine.clone();
        asked.spawn(async move { (name, facts_of(&engine, node).await) });
    }
    let own = facts(engine).await;
    let mut others = asked.join_all().await;
    others.sort_by(|a, b| a.0.cmp(&b.0));
    ClusterFacts { asked: own, others, lacks: lacks(engine) }
}

fn lacks(engine: &Engine) -> BTreeMap<String, BTreeMap<String, Vec<String>>> {
    let (seen, mut all) = (view::group_view(engine), BTreeMap::new());
    let db = engine.db.read();
    for (node, report) in seen.reports.iter().filter(|(_, report)| report.fit.is_some()) {
        let lacks: &mut BTreeMap<String, Vec<String>> = all.entry(db.node_name(*node)).or_default();
        for vm in db.resources.values().filter(|vm| vm.possible.is_empty() || vm.possible.contains(node)) {
            if let Some(why) = csv_cluster::groups::fit::obstacle(report, vm) {
                lacks.entry(why.to_owned()).or_default().push(vm.name.clone());
            }
        }
    }
    all
}

/// What another node answers. The check is work for it too: one that is busy enough falls silent for a moment and loses the
/// connection, and is asked again as long as it is heard.
async fn facts_of(engine: &Engine, node: NodeId) -> Result<NodeFacts, String> {
    let mut facts = engine.peers.ask(node, NodeRequest::Check, CHECK_LIMIT).await;
    for _ in 1..CHECK_TRIES {
        if facts.is_ok() || !engine.detector.hears(node) {
            break;
        }
        facts = engine.peers.ask(node, NodeRequest::Check, CHECK_LIMIT).await;
    }
    facts
}

/// Locks that programs of all nodes hold on files of a volume; and the nodes that did not say.
pub(crate) async fn locks(engine: &Arc<Engine>, volume: &str) -> (Vec<LockRow>, Vec<String>) {
    let mut asked = tokio::task::JoinSet::new();
    for (node, name) in others(engine) {
        let (engine, volume) = (engine.clone(), volume.to_owned());
        asked.spawn(async move {
            let locks = engine.peers.ask::<NodeLocks>(node, NodeRequest::Locks { volume }, LOCKS_LIMIT).await;
            (name, locks.and_then(std::convert::identity))
        });
    }
    let own = (engine.identity.name.clone(), own_locks(engine, volume.to_owned()).await);
    let (mut rows, mut silent) = (Vec::new(), Vec::new());
    for (name, locks) in asked.join_all().await.into_iter().chain([own]) {
        match locks {
            Ok(more) => rows.extend(more),
            Err(why) => silent.push(format!("{name}: {why}")),
        }
    }
    (rows, silent)
}

async fn own_locks(engine: &Engine, volume: String) -> NodeLocks {
    let local = engine.volumes.find(&volume).ok_or_else(|| format!("there is no volume \"{volume}\""))?;
    let ask = move || local.csvfs.ask(&Request::Locks { volume }, LOCKS_LIMIT);
    match tokio::task::spawn_blocking(ask).await {
        Ok(Ok(Answer::Locks { rows, .. })) => Ok(rows),
        Ok(Ok(other)) => Err(format!("unexpected reply from csvfs: {other:?}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

fn others(engine: &Engine) -> Vec<(NodeId, String)> {
    let db = engine.db.read();
    let others = db.nodes.values().filter(|node| node.id != engine.me());
    others.map(|node| (node.id, node.name.clone())).collect()
}

async fn facts(engine: &Arc<Engine>) -> NodeFacts {
    let mut pinged = tokio::task::JoinSet::new();
    for (node, name) in others(engine) {
        let engine = engine.clone();
        pinged.spawn(async move {
            let (link, closed_ports) = tokio::join!(ping(&engine, node), closed_ports(&engine, node));
            // Of a node that does not answer nothing is known but that.
            let closed_ports = if matches!(link, LinkFacts::Bad(_)) { vec![] } else { closed_ports };
            PeerFacts { node, name, link, closed_ports }
        });
    }
    let host = tokio::task::spawn_blocking(host::facts);
    let known: Vec<(String, VolumeId)> =
        engine.db.read().volumes.values().map(|volume| (volume.name.clone(), volume.id)).collect();
    let device = |name: &str| engine.volumes.find(name).and_then(|local| local.device.clone());
    let volumes: Vec<(String, VolumeId, Option<PathBuf>)> = known
        .into_iter()
        .map(|(name, id)| {
            let device = device(&name);
            (name, id, device)
        })
        .collect();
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
        node: engine.me(),
        name: engine.identity.name.clone(),
        version: VERSION.to_owned(),
        feature_level: FEATURE_LEVEL,
        kernel: std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned(),
        samba,
        cut_off: engine.quorum.cut_off(),
        applied: engine.consensus.raft().metrics().applied.unwrap_or(0),
        volumes,
        peers,
        host,
    }
}

/// Ports of volumes at another node that something in between keeps closed. A volume that is made next would need them. Whether
/// anybody serves them does not matter: a machine that is reached refuses the connection at least.
async fn closed_ports(engine: &Engine, node: NodeId) -> Vec<ClosedPort> {
    let mut asked = tokio::task::JoinSet::new();
    for (addr, used_for, is_needed) in volume_ports(engine, node) {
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

/// Where a node serves the first volume, and the next one that will be made; what for, and whether a volume needs it. Metadata can do
/// without the port of the control protocol, and volumes without that of migrations.
fn volume_ports(engine: &Engine, node: NodeId) -> Vec<(SocketAddr, String, bool)> {
    let db = engine.db.read();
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

async fn ping(engine: &Engine, node: NodeId) -> LinkFacts {
    let mut best: Option<(u64, i64)> = None;
    let (mut worst, mut broke) = (0, false);
    for _ in 0..PINGS {
        let (at, sent_unix_ms) = (Instant::now(), unix_ms());
        let pong: Pong = match engine.peers.ask(node, NodeRequest::Ping, PING_LIMIT).await {
            Ok(pong) => pong,
            // The first connection to a node that did not know this one yet ends a second later, whatever is under way.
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
    let beats_by_tcp = engine.peers.status().get(&node).is_some_and(|peer| peer.datagrams_lost);
    LinkFacts::Good { rtt_us, rtt_us_max: worst, clock_ahead_ms, beats_by_tcp }
}

fn samba(asker: &host::Asker) -> Option<String> {
    let said = asker.ask_within("smbd", &["--version"], SAMBA_LIMIT).and_then(csv_sys::child::Output::ok);
    said.ok().map(|version| version.trim().to_owned())
}

fn volume_facts((volume, id, device): (String, VolumeId, Option<PathBuf>)) -> VolumeFacts {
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
