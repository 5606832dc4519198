//! The coordinator on another node: one bidirectional gRPC stream with mutual TLS, made again whenever it
//! breaks, or when another way is better ([`super::way`]).
//!
//! Retries have no end, because a node waits for its coordinator as long as it takes; what is bounded is each
//! operation's wait (`op_timeout`). Back-off: 50 ms doubling to 1 s, or to 200 ms while nobody can be reached there: a csvfs that starts
//! listens at any moment, and programs wait for it. A coordinator whose machine has vanished is noticed by TCP
//! ([`super::way`]); one that is only busy keeps its link, for a new one would cost it more.

use super::way::{Reached, Ways};
use crate::client::VolumeClient;
use crate::client::channel::Link;
use crate::client::io::data_port::Offer;
use crate::client::state::count;
use crate::clock::now_ms;
use anyhow::{Context, Result, bail};
use csv_coordinator::grpc::Outgoing;
use csv_proto as proto;
use csv_types::admin::ControlWay;
use prost::Message;
use proto::call::Op;
use proto::client_message::Body as Out;
use proto::server_message::Body as In;
use proto::volume_client::VolumeClient as Stub;
use std::sync::Arc;
use std::time::Duration;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A try that ends before the handshake costs next to nothing.
const BACKOFF_UNREACHED_MAX: Duration = Duration::from_millis(200);
/// For an answer of the coordinator, which may be busy.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Reports, which are answered, go out every two seconds at least. A coordinator that hangs for so long is ended by its csvd.
const SILENT_MAX: Duration = Duration::from_secs(30);

struct RemoteLink {
    out: Outgoing<proto::ClientMessage>,
    client: Arc<VolumeClient>,
}

impl std::fmt::Debug for RemoteLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RemoteLink").finish_non_exhaustive()
    }
}

impl Link for RemoteLink {
    fn send(&self, message: proto::ClientMessage) {
        count(&self.client.counts.control_bytes, message.encoded_len() as u64);
        // Once the stream is over these are lost: the session is made again and repeats what matters.
        if matches!(
            &message.body,
            Some(
                Out::Call(proto::Call { op: Some(Op::Close(_)), .. })
                    | Out::LayoutReturn(proto::LayoutReturn { recall_id: 0, size: None, mtime: None, .. })
            )
        ) {
            self.out.send_soon(message);
        } else {
            self.out.send(message);
        }
    }
}

/// Who to talk to.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// Events call the coordinator by this name.
    pub(crate) name: String,
    pub(crate) hello: proto::Hello,
}

/// How a session ended that had begun.
enum Ended {
    Broken,
    /// Another way is better.
    Left,
}

/// Keeps a session with the coordinator until the process ends.
pub(crate) async fn keep(client: Arc<VolumeClient>, target: Target, mut ways: Ways) {
    let mut backoff = BACKOFF_MIN;
    let mut lost = false;
    loop {
        let (ended, backoff_max) = match ways.reach().await {
            Ok(reached) => (run(&client, &target, &mut ways, reached).await, BACKOFF_MAX),
            Err(error) => (Err(error), BACKOFF_UNREACHED_MAX),
        };
        match ended {
            Ok(Ended::Left) => continue,
            Ok(Ended::Broken) => backoff = BACKOFF_MIN,
            Err(error) => {
                client.chan.unlinked();
                if !lost {
                    lost = true;
                    let text = format!("the coordinator {} cannot be reached: {error:#}", target.name);
                    client.events.report("coordinator-lost", text);
                }
            }
        }
        if client.chan.epoch().0 != 0 && lost && backoff == BACKOFF_MIN {
            lost = false;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(backoff_max);
    }
}

async fn run(
    client: &Arc<VolumeClient>,
    target: &Target,
    ways: &mut Ways,
    Reached { channel, way, why }: Reached,
) -> Result<Ended> {
    let mut stub = Stub::new(channel)
        .max_decoding_message_size(proto::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(proto::MESSAGE_BYTES_MAX);
    let (out, queue) = Outgoing::new();
    let mut hello = target.hello.clone();
    hello.last_epoch = client.chan.epoch().0;
    hello.history = Some(client.chan.history());
    let hello_ms = now_ms();
    out.send(proto::ClientMessage { epoch: 0, body: Some(Out::Hello(hello)) });
    let reply = tokio::time::timeout(ANSWER_MAX, stub.session(queue));
    let mut stream = reply.await.context("no response to the session request")??.into_inner();
    let first = tokio::time::timeout(ANSWER_MAX, stream.message()).await.context("no Welcome")??;
    let Some(proto::ServerMessage { body: Some(In::Welcome(welcome)), .. }) = first else {
        bail!("the coordinator did not begin with a Welcome");
    };
    if let Some(text) = client.control.goes(way, &why) {
        client.events.report("control-way", text);
    }
    let link = Arc::new(RemoteLink { out, client: client.clone() });
    client.welcomed(link, &welcome, hello_ms)?;
    let has_port = way == ControlWay::Port;
    client.redirector.port.set_offer(if has_port { Offer::Port(ways.data_dial()) } else { Offer::Smb });
    let ended = tokio::select! {
        outcome = receive(client, &mut stream) => outcome.map(|()| Ended::Broken),
        () = ways.better_than(way) => Ok(Ended::Left),
    };
    client.disconnected();
    if !matches!(ended, Ok(Ended::Left)) {
        client
            .events
            .report("link-lost", format!("the connection to {} was lost; reconnecting", target.name));
    }
    ended
}

async fn receive(
    client: &Arc<VolumeClient>,
    stream: &mut tonic::Streaming<proto::ServerMessage>,
) -> Result<()> {
    // One timer is put off again and again, since a new one for each message would wake the runtime's driver.
    let mut silence = std::pin::pin!(tokio::time::sleep(SILENT_MAX));
    loop {
        let message = tokio::select! {
            biased;
            message = stream.message() => message,
            () = &mut silence => {
                tracing::warn!("the coordinator is not responding; closing the connection");
                return Ok(());
            }
        };
        silence.as_mut().reset(tokio::time::Instant::now() + SILENT_MAX);
        match message {
            Ok(Some(message)) => {
                count(&client.counts.control_bytes, message.encoded_len() as u64);
                client.received(message);
            }
            Ok(None) => return Ok(()),
            Err(status) => {
                tracing::warn!(%status, "the session stream failed");
                return Ok(());
            }
        }
    }
}
