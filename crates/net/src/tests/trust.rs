//! Who may call what.

use super::rig::*;
use crate::*;
use bytes::Bytes;
use csv_proto::cluster::wire;
use csv_types::NodeId;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::ServerName;
use uuid::Uuid;

#[tokio::test]
async fn nodes_call_each_other() {
    let nodes = cluster(3).await;
    let peers = &nodes[0].peers;
    let answer = peers.raft(NodeId(2), raft_call(1, "vote for me"), LONG).await.unwrap();
    assert_eq!(&answer[..], b"vote for me");
    let mut elsewhere = raft_call(1, "x");
    elsewhere.instance = 404;
    let error = peers.raft(NodeId(2), elsewhere, LONG).await.unwrap_err();
    assert!(matches!(&error, CallError::Refused(refusal) if refusal.kind == RefusalKind::NotHere), "{error}");
    let answer = peers.propose(NodeId(3), Bytes::from_static(b"put"), LONG).await.unwrap();
    assert_eq!(answer.unwrap(), "put");
    let answer = peers.propose(NodeId(3), Bytes::new(), LONG).await.unwrap();
    assert_eq!(answer, Err(ProposeRefusal::NotLeader { leader: Some(2) }));
    let answer = peers.admin(NodeId(3), Bytes::from_static(b"{}"), LONG).await.unwrap();
    assert_eq!(answer, "n1:2");
    assert_eq!(peers.status()[&NodeId(3)].connects, 1, "one connection for all calls");
    let error = peers.raft(NodeId(1), raft_call(1, "x"), LONG).await.unwrap_err();
    assert!(matches!(error, CallError::Unreachable(_)), "itself is no peer: {error}");
}

/// Everybody can write into a certificate what he likes: the name and number of a node, and the cluster's.
#[tokio::test]
async fn a_key_that_is_not_known_opens_nothing() {
    let nodes = cluster(2).await;
    let forged = secrets_of(nodes[0].secrets.me().cluster_id, 1);
    let (conn, _) = socket::open(nodes[1].server.addr(), forged.client(), LONG).await.unwrap();
    let status = conn.stub().raft(raft_call(1, "x").into_wire()).await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::NotAllowed(_)), "{status}");
    until("the refusal", || !nodes[1].handler.refused.lock().is_empty()).await;
    // And the other way round: nobody is taken for a node because of what he says.
    let forger = Node::start(nodes[0].secrets.me().cluster_id, 2).await;
    let there = PeerAddr { addr: forger.server.addr(), ..nodes[1].addr() };
    nodes[0].peers.set(&[(NodeId(2), there)].into());
    let error = nodes[0].peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap_err();
    assert!(matches!(&error, CallError::Unreachable(why) if why.contains("not n2")), "{error}");
}

#[tokio::test]
async fn who_is_let_in_is_served_at_once() {
    let nodes = cluster(2).await;
    let known = std::mem::take(&mut *nodes[1].handler.known.lock());
    let peers = &nodes[0].peers;
    let error = peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap_err();
    assert!(matches!(error, CallError::NotAllowed(_)), "{error}");
    *nodes[1].handler.known.lock() = known;
    // Large messages too, which the connection that was refused does not take.
    let mut call = raft_call(1, "");
    call.payload = Bytes::from(vec![0; 1 << 20]);
    let deadline = tokio::time::Instant::now() + LONG;
    while peers.raft(NodeId(2), call.clone(), LONG).await.is_err() {
        assert!(tokio::time::Instant::now() < deadline);
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn without_a_certificate_there_is_joining_only() {
    let node = Node::start(Uuid::new_v4(), 1).await;
    let config = crate::secrets::client_config(None).unwrap();
    let (conn, _) = socket::open(node.server.addr(), Arc::new(config), LONG).await.unwrap();
    let status = conn.stub().raft(raft_call(2, "x").into_wire()).await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::NotAllowed(_)), "{status}");
    let beats = conn.stub().beats(tokio_stream::pending()).await.unwrap_err();
    assert!(matches!(CallError::from_status(&beats), CallError::NotAllowed(_)), "{beats}");
    let admin = wire::AdminCall { version: 1, from: 0, request_json: Bytes::new() };
    let status = conn.stub().admin(admin).await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::NotAllowed(_)), "{status}");
    // Joining is served, but not with large messages.
    let call = wire::JoinCall { version: 1, name: "x".repeat(100_000), ..Default::default() };
    let status = conn.stub().join(call).await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::Protocol(_)), "{status}");
    assert!(node.handler.joined.lock().is_empty() && node.handler.beats.lock().is_empty());
}

#[tokio::test]
async fn a_node_speaks_for_itself_only() {
    let nodes = cluster(2).await;
    let peers = &nodes[0].peers;
    let error = peers.raft(NodeId(2), raft_call(3, "I am n3"), LONG).await.unwrap_err();
    assert!(matches!(&error, CallError::NotAllowed(why) if why.contains("voter 3")), "{error}");
    let (conn, _) = socket::open(nodes[1].server.addr(), nodes[0].secrets.client(), LONG).await.unwrap();
    let call = wire::ProposeCall { version: 1, from: 2, envelope: Bytes::from_static(b"x") };
    let status = conn.stub().propose(call).await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::NotAllowed(_)), "{status}");
    let beat = Beat::default().into_wire(NodeId(2));
    let mut answers = conn.stub().beats(tokio_stream::once(beat)).await.unwrap().into_inner();
    let status = answers.message().await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::NotAllowed(_)), "{status}");
    assert!(nodes[1].handler.beats.lock().is_empty());
    assert_eq!(nodes[1].handler.refused.lock().len(), 3);
    // A message without a version is not understood.
    let call = wire::RaftCall { from: 1, instance: 2, ..Default::default() };
    let status = conn.stub().raft(call).await.unwrap_err();
    assert!(matches!(CallError::from_status(&status), CallError::Refused(_)), "{status}");
}

#[tokio::test]
async fn an_evicted_node_is_shut_out_at_once() {
    let nodes = cluster(2).await;
    let peers = &nodes[0].peers;
    peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap();
    let known = std::mem::take(&mut *nodes[1].handler.known.lock());
    let error = peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap_err();
    assert!(matches!(&error, CallError::NotAllowed(why) if why.contains("was removed")), "{error}");
    *nodes[1].handler.known.lock() = known;
    peers.raft(NodeId(2), raft_call(1, "x"), LONG).await.unwrap();
}

#[tokio::test]
async fn a_message_that_is_too_large_is_refused_here() {
    let nodes = cluster(2).await;
    let mut call = raft_call(1, "");
    call.payload = Bytes::from(vec![0; csv_proto::cluster::MESSAGE_BYTES_MAX]);
    let error = nodes[0].peers.raft(NodeId(2), call.clone(), LONG).await.unwrap_err();
    assert!(matches!(&error, CallError::Refused(refusal) if refusal.text.contains("too large")), "{error}");
    call.payload = call.payload.slice(64..);
    let answer = nodes[0].peers.raft(NodeId(2), call.clone(), LONG).await.unwrap();
    assert_eq!(answer.len(), call.payload.len());
}

#[tokio::test]
async fn half_open_connections_of_one_machine_keep_no_other_out() {
    let nodes = cluster(2).await;
    let addr = nodes[1].server.addr();
    let mut open = Vec::new();
    for _ in 0..17 {
        open.push(tokio::net::TcpStream::connect(addr).await.unwrap());
    }
    until("one too many", || nodes[1].handler.refused.lock().iter().any(|why| why.contains("too many")))
        .await;
    // From another address of the loopback network.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let stream = socket.connect(addr).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(nodes[0].secrets.client());
    connector.connect(ServerName::try_from("anybody").unwrap(), stream).await.unwrap();
    // And when they are gone, from the same.
    drop(open);
    nodes[0].peers.retry_now(NodeId(2));
    call_until_ok(&nodes[0].peers, NodeId(2), 1).await;
}
