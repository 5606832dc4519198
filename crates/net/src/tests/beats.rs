//! Heartbeats.

use super::rig::*;
use crate::*;
use bytes::Bytes;
use csv_types::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(10);

/// Numbers its beats; the first on a stream has a report.
#[derive(Default)]
struct Source {
    sent: AtomicU64,
    refused: Mutex<Vec<CallError>>,
    report_bytes: usize,
}

impl BeatSource for Source {
    fn next(&self, _peer: NodeId, first: bool) -> Option<Beat> {
        let sent_unix_ms = self.sent.fetch_add(1, Ordering::SeqCst) + 1;
        let report = (first || self.report_bytes > 0).then(|| Bytes::from(vec![b' '; self.report_bytes]));
        Some(Beat { incarnation: 1, sent_unix_ms, report_json: report, ..Beat::default() })
    }

    fn silence_max(&self) -> Duration {
        LONG
    }

    fn refused(&self, _peer: NodeId, error: &CallError) {
        self.refused.lock().push(error.clone());
    }
}

fn count(node: &Node, from: u32) -> usize {
    node.handler.beats.lock().iter().filter(|(node, _)| node.0 == from).count()
}

#[tokio::test]
async fn each_node_hears_each_other() {
    let nodes = cluster(3).await;
    for node in &nodes {
        node.peers.start_beats(Arc::new(Source::default()), PERIOD);
    }
    for (node, from) in [(0, 2), (0, 3), (1, 1), (1, 3), (2, 1), (2, 2)] {
        until("ten beats", || count(&nodes[node], from) >= 10).await;
    }
    let beats = nodes[0].handler.beats.lock().clone();
    let of_2: Vec<&Beat> = beats.iter().filter(|(from, _)| from.0 == 2).map(|(_, beat)| beat).collect();
    // A datagram may overtake the stream, so they are in no certain order.
    assert!(of_2.iter().any(|beat| beat.sent_unix_ms > of_2[0].sent_unix_ms), "{of_2:?}");
    assert!(of_2[0].report_json.is_some(), "the first tells everything");
    assert!(of_2[1..].iter().all(|beat| beat.report_json.is_none()));
    nodes[0].peers.stop_beats();
    tokio::task::yield_now().await;
    until("silence", || {
        let before = count(&nodes[1], 1);
        std::thread::sleep(PERIOD * 5);
        before == count(&nodes[1], 1)
    })
    .await;
    // Calls do not need beats.
    nodes[0].peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap();
}

#[tokio::test]
async fn beats_go_as_datagrams_where_those_are_heard() {
    let nodes = cluster(3).await;
    let way = Way::to(nodes[2].server.addr()).await;
    // Datagrams do not go that way.
    let blocked = PeerAddr { addr: way.addr, ..nodes[2].addr() };
    nodes[0].peers.set(&[(NodeId(2), nodes[1].addr()), (NodeId(3), blocked)].into());
    for node in &nodes {
        node.peers.start_beats(Arc::new(Source::default()), PERIOD);
    }
    let by_datagram = |node: u32| nodes[0].peers.status()[&NodeId(node)].datagrams;
    until("datagrams", || by_datagram(2)).await;
    let before = [1, 2].map(|node: usize| count(&nodes[node], 1));
    until("more beats", || (1..=2).all(|node| count(&nodes[node], 1) > before[node - 1] + 20)).await;
    assert!(!by_datagram(3));
    until("what is lost", || nodes[0].peers.status()[&NodeId(3)].datagrams_lost).await;
    // Both are shut out, whichever way their beats come.
    nodes[1].handler.known.lock().clear();
    let before = count(&nodes[1], 1);
    until("the way back to the stream, which tells why", || !by_datagram(2)).await;
    assert_eq!(count(&nodes[1], 1), before);
}

#[tokio::test]
async fn beats_survive_a_restart_of_the_peer() {
    let mut nodes = cluster(2).await;
    let second = nodes.remove(1);
    let source = Arc::new(Source::default());
    nodes[0].peers.start_beats(source, PERIOD);
    until("beats", || count(&second, 1) >= 3).await;
    let addr = second.server.addr();
    second.server.stop().await;
    until("the loss is noticed", || !nodes[0].peers.status()[&NodeId(2)].connected).await;
    let handler = Recorder::new();
    handler.known.lock().insert(nodes[0].key());
    let _server = server(&second.secrets, &handler, addr, Some(Datagrams::default())).await;
    until("beats again", || handler.beats.lock().len() >= 3).await;
    assert!(handler.beats.lock()[0].1.report_json.is_some(), "a new stream begins with everything");
}

#[tokio::test]
async fn beats_come_again_when_a_cut_heals() {
    let nodes = cluster(2).await;
    let (peers, second) = (&nodes[0].peers, &nodes[1]);
    let way = Way::to(second.server.addr()).await;
    peers.set(&[(NodeId(2), PeerAddr { addr: way.addr, ..second.addr() })].into());
    peers.start_beats(Arc::new(Source::default()), PERIOD);
    until("beats", || count(second, 1) >= 3).await;
    way.freeze();
    // Nothing but a ping can find out.
    until("the loss is noticed", || {
        peers.status()[&NodeId(2)].connects >= 2 || !peers.status()[&NodeId(2)].connected
    })
    .await;
    way.thaw();
    let first_of_stream = || {
        let beats = second.handler.beats.lock();
        beats.iter().filter(|(_, beat)| beat.report_json.is_some()).count()
    };
    until("a new stream", || first_of_stream() >= 2).await;
}

#[tokio::test]
async fn a_peer_that_takes_nothing_delays_nobody() {
    let nodes = cluster(3).await;
    let (peers, second, third) = (&nodes[0].peers, &nodes[1], &nodes[2]);
    let way = Way::to(second.server.addr()).await;
    let stuck = PeerAddr { addr: way.addr, ..second.addr() };
    peers.set(&[(NodeId(2), stuck), (NodeId(3), third.addr())].into());
    let source = Source { report_bytes: 256 << 10, ..Source::default() };
    peers.start_beats(Arc::new(source), PERIOD);
    until("beats", || count(second, 1) >= 3 && count(third, 1) >= 3).await;
    way.freeze();
    until("beats are dropped", || peers.status()[&NodeId(2)].beats_dropped > 0).await;
    let before = count(third, 1);
    until("the other hears more", || count(third, 1) > before + 5).await;
}

#[tokio::test]
async fn an_evicted_nodes_beats_are_refused() {
    let nodes = cluster(2).await;
    let source = Arc::new(Source::default());
    nodes[0].peers.start_beats(Arc::clone(&source) as Arc<dyn BeatSource>, PERIOD);
    until("beats", || count(&nodes[1], 1) >= 3).await;
    let known = std::mem::take(&mut *nodes[1].handler.known.lock());
    until("the refusal", || !source.refused.lock().is_empty()).await;
    assert!(matches!(source.refused.lock()[0], CallError::NotAllowed(_)));
    let before = count(&nodes[1], 1);
    nodes[0].peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap_err();
    assert_eq!(count(&nodes[1], 1), before);
    *nodes[1].handler.known.lock() = known;
    until("beats again", || count(&nodes[1], 1) > before).await;
}

#[tokio::test]
async fn the_period_can_be_changed() {
    let nodes = cluster(2).await;
    let source = Arc::new(Source::default());
    nodes[0].peers.start_beats(Arc::clone(&source) as Arc<dyn BeatSource>, LONG * 100);
    until("the first beat", || count(&nodes[1], 1) == 1).await;
    nodes[0].peers.start_beats(source, PERIOD);
    until("more beats", || count(&nodes[1], 1) >= 5).await;
}

#[tokio::test]
async fn a_peer_that_is_heard_and_does_not_answer_keeps_its_connection() {
    let nodes = cluster(2).await;
    let peers = &nodes[0].peers;
    nodes[1].peers.start_beats(Arc::new(Source::default()), PERIOD);
    peers.start_beats(Arc::new(Source::default()), PERIOD);
    let way = Way::to(nodes[1].server.addr()).await;
    peers.set(&[(NodeId(2), PeerAddr { addr: way.addr, ..nodes[1].addr() })].into());
    peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap();
    until("datagrams", || nodes[1].peers.status()[&NodeId(1)].datagrams).await;
    way.freeze();
    let error = peers.raft(NodeId(2), raft_call(1, "x"), Duration::from_millis(200)).await.unwrap_err();
    assert_eq!(error, CallError::TimedOut);
    way.thaw();
    peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap();
    assert_eq!(peers.status()[&NodeId(2)].connects, 1);
}
