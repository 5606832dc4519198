//! Whatever comes from outside is read, or refused; nothing panics, and what was read is the same when it is written
//! and read again. The first byte chooses what the rest is taken for.

#![no_main]

use csv_cluster::db::{ClusterDb, Command, Envelope, FEATURE_LEVEL, Init, NewNode, Secrets, decode_answer};
use csv_net::{Token, peer_in};
use csv_ondisk::stream::{Decoder, Encoder, Frame};
use csv_ondisk::{Beat as WitnessBeat, Label, WitnessHeader};
use csv_proto::cluster::{Beat, JoinRequest, RaftCall, join_answer_from_wire, wire};
use csv_proto::{ClientMessage, ServerMessage};
use csv_types::NodeId;
use libfuzzer_sys::fuzz_target;
use prost::Message;
use std::net::Ipv4Addr;
use std::sync::LazyLock;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// A cluster of one node.
static DB: LazyLock<ClusterDb> = LazyLock::new(|| {
    let node = NewNode {
        name: "n1".into(),
        addr: Ipv4Addr::LOCALHOST.into(),
        feature_level: FEATURE_LEVEL,
        version: String::new(),
        cert_sha256: "ab".repeat(32),
    };
    let (name, id, secrets) = ("c".into(), uuid::Uuid::from_u128(7), Secrets::default());
    let init = Init { name, id, node, secrets, settings: Vec::new() };
    let mut db = ClusterDb::default();
    db.apply(&Command::Init(Box::new(init)).by(NodeId(1), 1)).expect("a cluster begins");
    db
});

fuzz_target!(|data: &[u8]| {
    let Some((which, data)) = data.split_first() else { return };
    match which % 12 {
        0 => between_nodes(data),
        1 => {
            let _call = wire::JoinCall::decode(data).map(JoinRequest::from_wire);
            let _answer = wire::JoinAnswer::decode(data).map(join_answer_from_wire);
        }
        2 => drop(ClientMessage::decode(data)),
        3 => drop(ServerMessage::decode(data)),
        4 => {
            let text = String::from_utf8_lossy(data);
            if let Ok(token) = Token::parse(&text) {
                assert_eq!(Token::parse(&token.encode().expect("what was read can be written")), Ok(token));
            }
        }
        5 => drop(peer_in(Some(&[CertificateDer::from(data)]))),
        6 => command(data),
        7 => {
            if let Ok(db) = ClusterDb::decode_snapshot(data) {
                ClusterDb::decode_snapshot(&db.encode_snapshot()).expect("what was read can be written");
            }
        }
        8 => {
            let _label = Label::decode(data);
            let _header = WitnessHeader::decode(data);
            let _beat = WitnessBeat::decode(data);
        }
        9 => drop(serde_json::from_slice::<csv_types::admin::Request>(data)),
        10 => drop(decode_answer(data)),
        _ => snapshot_stream(data),
    }
});

fn between_nodes(data: &[u8]) {
    if let Ok(Ok((node, beat))) = wire::Beat::decode(data).map(Beat::from_wire) {
        assert_eq!(Beat::from_wire(beat.clone().into_wire(node)), Ok((node, beat)));
    }
    if let Ok(Ok(call)) = wire::RaftCall::decode(data).map(RaftCall::from_wire) {
        assert_eq!(RaftCall::from_wire(call.clone().into_wire()), Ok(call));
    }
}

/// A command of a node changes the database to one that every node can read, or not at all.
fn command(data: &[u8]) {
    let Ok(envelope) = Envelope::decode(data) else { return };
    let mut db = DB.clone();
    if db.apply(&envelope).is_ok() {
        ClusterDb::decode_snapshot(&db.encode_snapshot()).expect("the database keeps its invariants");
    }
}

/// Each frame is a byte for its kind, a byte for its length and its payload. Checksums would only stop the fuzzer.
fn snapshot_stream(mut data: &[u8]) {
    let (mut decoder, mut encoder, mut second) = (Decoder::default(), Encoder::default(), Decoder::default());
    while let Some(([kind, len], rest)) = data.split_first_chunk() {
        let Some((payload, rest)) = rest.split_at_checked(usize::from(*len)) else { return };
        let Ok(frame) = decoder.decode_intact(u32::from(*kind), payload) else { return };
        if let Frame::Entry(entry) = &frame {
            assert!(entry.name != b".." && !entry.name.contains(&b'/'));
        }
        let (head, payload) = encoder.encode(&frame).split_first_chunk().expect("a frame has a head");
        assert_eq!(second.decode(head, payload), Ok(frame));
        data = rest;
    }
}
