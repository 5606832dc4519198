//! The control service against real TLS: who gets in, and what ends a stream.

use super::*;
use crate::tests::rig::{N1, Rig, on};
use csv_net::{Known, NodeKey, Secrets, write_secrets, write_shared};
use csv_proto::volume_client::VolumeClient;
use csv_proto::{Call, ClientMessage, Hello, ReadLink, ServerMessage, call::Op, server_message};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Endpoint;

struct Served {
    addr: SocketAddr,
    smb: mpsc::Sender<DuplexStream>,
    /// Of n1 to n3, whose keys the cluster knows.
    nodes: BTreeMap<u32, Secrets>,
    runtime: tokio::runtime::Runtime,
    stop: watch::Sender<bool>,
    place: Place,
    _dir: tempfile::TempDir,
}

/// Says that it is that node.
fn secrets_of(node: u32) -> (NodeKey, String) {
    let key = NodeKey::create().unwrap();
    let cert = key.certificate(uuid::Uuid::nil(), NodeId(node), &format!("n{node}")).unwrap();
    (key, cert)
}

fn served(rig: &Rig) -> Served {
    let dir = tempfile::tempdir().unwrap();
    let made: Vec<(u32, NodeKey, String)> = (1..=3)
        .map(|node| {
            let (key, cert) = secrets_of(node);
            (node, key, cert)
        })
        .collect();
    write_secrets(dir.path(), &made[0].2, &made[0].1.pem, "").unwrap();
    let known = |(node, key, _): &(u32, NodeKey, String)| Known {
        node: NodeId(*node),
        key_sha256: key.sha256.clone(),
    };
    write_shared(dir.path(), &made.iter().map(known).collect::<Vec<_>>(), "").unwrap();
    let nodes =
        made.iter().map(|(node, key, cert)| (*node, Secrets::from_pem(cert, &key.pem).unwrap())).collect();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (stop, stopped) = watch::channel(false);
    let place = Place::default();
    place.set(rig.co());
    let (smb, carried) = mpsc::channel(1);
    let doors = Doors { port: listener, smb: carried, data: Arc::new(|_, _| ()) };
    let (secrets_dir, served) = (dir.path().to_owned(), place.clone());
    runtime.spawn(async move { serve(served, doors, &secrets_dir, stopped).await.unwrap() });
    Served { addr, smb, nodes, runtime, stop, place, _dir: dir }
}

type Streams = (UnboundedSender<ClientMessage>, UnboundedReceiver<ServerMessage>);

impl Served {
    /// A session that says it is `node`, with these secrets.
    fn connect(&self, secrets: &Secrets, node: u32) -> Result<Streams, String> {
        let stream = self.runtime.block_on(tokio::net::TcpStream::connect(self.addr)).unwrap();
        self.connect_by(Carrier::Tcp(stream), secrets, node)
    }

    fn connect_by(&self, carrier: Carrier, secrets: &Secrets, node: u32) -> Result<Streams, String> {
        let hello = Hello {
            protocol_version: csv_proto::PROTOCOL_VERSION,
            node,
            volume: "vol".to_owned(),
            session: vec![5; 16].into(),
            last_epoch: 0,
            delegates: true,
            history: None,
        };
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr)).unwrap();
        let (tls, server) = (secrets.client(), self.nodes[&1].me().clone());
        self.runtime.block_on(async move {
            let is_right = |peer: &csv_net::Peer| {
                assert_eq!(peer, &server);
                Ok(())
            };
            let channel = carrier.connect(&endpoint, tls, is_right).await;
            let channel = channel.map_err(|error| format!("{error:?}"))?;
            let (out, queue) = unbounded_channel();
            let first = ClientMessage { epoch: 0, body: Some(client_message::Body::Hello(hello)) };
            out.send(first).unwrap();
            let mut stub = VolumeClient::new(channel);
            let reply = stub.session(UnboundedReceiverStream::new(queue)).await;
            let mut stream = reply.map_err(|status| status.to_string())?.into_inner();
            let (seen, messages) = unbounded_channel();
            tokio::spawn(async move {
                while let Ok(Some(message)) = stream.message().await {
                    if seen.send(message).is_err() {
                        return;
                    }
                }
            });
            Ok((out, messages))
        })
    }

    fn next(&self, streams: &mut Streams) -> Option<ServerMessage> {
        let limit = std::time::Duration::from_secs(20);
        self.runtime.block_on(async { tokio::time::timeout(limit, streams.1.recv()).await.unwrap() })
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        let _stopped = self.stop.send(true);
    }
}

fn readlink(rig: &Rig, id: u64, padding: usize) -> ClientMessage {
    let file = Some(rig.co().fs().root().into());
    let op = if padding == 0 {
        Op::Readlink(ReadLink { file })
    } else {
        Op::Write(csv_proto::Write { file, data: vec![0; padding].into(), ..Default::default() })
    };
    let call = Call { id, op: Some(op), ..Call::default() };
    ClientMessage { epoch: rig.co().options().epoch.0, body: Some(client_message::Body::Call(call)) }
}

#[test]
fn a_node_with_its_certificate_is_served() {
    on(crate::FsKind::Ext4, |rig| {
        let served = served(rig);
        let mut streams = served.connect(&served.nodes[&2], 2).unwrap();
        let welcome = served.next(&mut streams).unwrap();
        assert!(matches!(welcome.body, Some(server_message::Body::Welcome(_))), "{welcome:?}");
        streams.0.send(readlink(rig, 1, 0)).unwrap();
        let reply = served.next(&mut streams).unwrap();
        assert!(
            matches!(&reply.body, Some(server_message::Body::Reply(reply)) if reply.errno == libc::EINVAL),
            "{reply:?}"
        );
        drop(streams);
        rig.event("session-lost");
    });
}

#[test]
fn a_node_that_comes_early_waits_for_the_coordinator() {
    on(crate::FsKind::Ext4, |rig| {
        let served = served(rig);
        served.place.clear();
        std::thread::scope(|scope| {
            let early = scope.spawn(|| served.connect(&served.nodes[&2], 2));
            // It has got as far as it can.
            while served.place.waiting() == 0 {
                assert!(!early.is_finished(), "{:?}", early.join().unwrap().map(drop));
                std::thread::yield_now();
            }
            served.place.set(rig.co());
            let welcome = served.next(&mut early.join().unwrap().unwrap()).unwrap();
            assert!(matches!(welcome.body, Some(server_message::Body::Welcome(_))), "{welcome:?}");
        });
    });
}

#[test]
fn what_comes_by_smb_is_served_and_refused_alike() {
    on(crate::FsKind::Ext4, |rig| {
        let served = served(rig);
        let by_smb = || {
            let (here, there) = tokio::io::duplex(1 << 16);
            served.smb.blocking_send(there).unwrap();
            Carrier::Smb(here)
        };
        let mut streams = served.connect_by(by_smb(), &served.nodes[&2], 2).unwrap();
        let welcome = served.next(&mut streams).unwrap();
        assert!(matches!(welcome.body, Some(server_message::Body::Welcome(_))), "{welcome:?}");
        served.connect_by(by_smb(), &stranger(), 2).unwrap_err();
        assert!(rig.event("peer-refused").contains("belongs to no node"));
    });
}

/// It writes into its certificate that it is n2.
fn stranger() -> Secrets {
    let (key, cert) = secrets_of(2);
    Secrets::from_pem(&cert, &key.pem).unwrap()
}

#[test]
fn who_has_no_nodes_key_is_refused() {
    on(crate::FsKind::Ext4, |rig| {
        let served = served(rig);
        served.connect(&stranger(), 2).unwrap_err();
        assert!(rig.event("peer-refused").contains("belongs to no node"));
        let masked = served.connect(&served.nodes[&3], 2).unwrap_err();
        assert!(masked.contains("key is n3's"), "{masked}");
        assert!(rig.co().state.lock().sessions.iter().next().is_none());
    });
}

#[test]
fn who_does_not_speak_tls_is_refused() {
    on(crate::FsKind::Ext4, |rig| {
        let served = served(rig);
        let mut stream = std::net::TcpStream::connect(served.addr).unwrap();
        std::io::Write::write_all(&mut stream, b"GET / HTTP/1.1\r\n\r\n").unwrap();
        assert!(rig.event("peer-refused").contains("handshake"));
    });
}

#[test]
fn a_message_that_is_too_large_ends_the_stream() {
    on(crate::FsKind::Ext4, |rig| {
        let served = served(rig);
        let mut streams = served.connect(&served.nodes[&N1.0], N1.0).unwrap();
        served.next(&mut streams).unwrap();
        streams.0.send(readlink(rig, 1, MESSAGE_BYTES_MAX + 1)).unwrap();
        assert!(served.next(&mut streams).is_none());
        assert!(rig.event("stream-broken").contains("n1"));
        rig.event("session-lost");
        assert!(rig.co().state.lock().sessions.contains(N1), "its lease runs");
    });
}
