//! The control protocol on the network: a gRPC server with mutual TLS in front of the coordinator. Its
//! connections come by the control port, or by SMB when that is blocked ([`Doors`]); from the TLS handshake
//! on they are alike. The port also accepts data connections, which leave this module after the handshake.
//!
//! Who is at the other end is known by the key that it has proved to have: it must be a node's, and Hello must then
//! name that node. A message that is too large, or a stream that does not begin with Hello, ends the stream; the
//! session stays until its lease is over.
//!
//! The server lives as long as the node serves the volume, the coordinator only while this node owns it: streams find
//! it in a [`Place`], and keep no coordinator alive. The other nodes come as soon as they hear who is the next owner, which may
//! still mount the file system; so they wait here for it, and are refused only after a while.

mod carrier;
mod outgoing;
mod place;
mod tls;

#[cfg(test)]
mod tests;

pub use carrier::Carrier;
pub use outgoing::Outgoing;
pub use place::Place;

use crate::options::{Outbox, Refusal, SessionRef};
use crate::server::Coordinator;
use csv_proto::volume_server::{Volume, VolumeServer};
use csv_proto::{ClientMessage, Hello, MESSAGE_BYTES_MAX, ServerMessage, client_message};
use csv_types::NodeId;
use rustix::io::Errno;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio_rustls::rustls::Connection;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

/// For the coordinator to begin. Shorter than a node waits for its answer.
const BEGIN_MAX: Duration = Duration::from_secs(5);
/// A stream must begin with its Hello within this time.
const HELLO_MAX: Duration = Duration::from_secs(5);
/// A node reports more often than that; who does not has to answer.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Why the control service does not run.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The listening socket.
    #[error("the control service cannot use its socket: {0}")]
    Socket(std::io::Error),
    /// Certificate or key.
    #[error(
        "{0}: correct `secrets_dir` in /etc/csv/csv.toml, or run `csvctl cluster rejoin` with a token from \
         another node to generate a new node key"
    )]
    Secrets(#[from] csv_net::SecretsError),
    /// The HTTP/2 server.
    #[error("the control service has stopped: {0}")]
    Server(#[from] tonic::transport::Error),
}

/// Where connections come from.
pub struct Doors {
    pub port: TcpListener,
    /// Connections whose bytes came by SMB.
    pub smb: mpsc::Receiver<DuplexStream>,
    /// Takes a node's data connection, whose socket is non-blocking. It must not block.
    pub data: Arc<dyn Fn(TcpStream, Connection) + Send + Sync>,
}

impl std::fmt::Debug for Doors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Doors").field("port", &self.port).finish_non_exhaustive()
    }
}

/// Serves the coordinator's sessions until `shutdown` becomes true. `secrets_dir`: see [`csv_net::write_secrets`].
///
/// # Errors
/// See [`ServeError`].
pub async fn serve(
    place: Place,
    doors: Doors,
    secrets_dir: &Path,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), ServeError> {
    let secrets_dir: Arc<Path> = secrets_dir.into();
    let incoming = tls::accept(place.clone(), doors, secrets_dir.clone())?;
    let service = VolumeServer::new(Service { place, secrets_dir })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .add_service(service)
        .serve_with_incoming(incoming);
    tokio::select! {
        ended = server => Ok(ended?),
        // An error means that nobody can order the end any more, which is the end too.
        _over = shutdown.wait_for(|over| *over) => Ok(()),
    }
}

struct Service {
    place: Place,
    secrets_dir: Arc<Path>,
}

#[tonic::async_trait]
impl Volume for Service {
    type SessionStream =
        std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<ServerMessage, Status>> + Send + 'static>>;

    async fn session(
        &self,
        request: Request<Streaming<ClientMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let nobody = || Status::unavailable("this node does not coordinate the volume now");
        drop(self.place.wait(BEGIN_MAX).await.ok_or_else(nobody)?);
        let node = self.peer(&request)?;
        let mut inbound = request.into_inner();
        let hello = hello(&self.place, node, &mut inbound).await?;
        let coordinator = self.place.get().ok_or_else(nobody)?;
        let (outgoing, stream) = Outgoing::new();
        let outbox = Arc::new(StreamOutbox { outgoing, closed: Notify::new() });
        let weak = Arc::downgrade(&coordinator);
        let out = Arc::clone(&outbox);
        let connect = tokio::task::spawn_blocking(move || {
            coordinator.connect(node, &hello, out).map_err(|refusal| refused(&coordinator, node, &refusal))
        });
        let session = match connect.await {
            Ok(connected) => connected?,
            Err(error) => return Err(Status::internal(error.to_string())),
        };
        tokio::spawn(receive(weak, session, inbound, outbox));
        Ok(Response::new(Box::pin(stream.map(Ok))))
    }
}

impl Service {
    /// The node that calls. It may have been evicted since it connected.
    fn peer(&self, request: &Request<Streaming<ClientMessage>>) -> Result<NodeId, Status> {
        let certs = request.peer_certs();
        tls::node_of(certs.as_ref().map(|certs| certs.as_slice()), &self.secrets_dir).map_err(|why| {
            self.place.refused(&why, &format!("{why}; the connection was refused"));
            Status::permission_denied(why)
        })
    }
}

async fn hello(place: &Place, node: NodeId, inbound: &mut Streaming<ClientMessage>) -> Result<Hello, Status> {
    let first = tokio::time::timeout(HELLO_MAX, inbound.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no Hello message received"))??;
    let Some(ClientMessage { body: Some(client_message::Body::Hello(hello)), .. }) = first else {
        return Err(Status::invalid_argument("a stream must begin with Hello"));
    };
    if hello.node != node.0 {
        let name = place
            .get()
            .map_or_else(|| node.to_string(), |coordinator| coordinator.state.events.node_name(node));
        let text =
            format!("the key is {name}'s, but Hello names node {}; the connection was refused", hello.node);
        place.refused(&name, &text);
        return Err(Status::permission_denied(text));
    }
    Ok(hello)
}

fn refused(coordinator: &Coordinator, node: NodeId, refusal: &Refusal) -> Status {
    let name = coordinator.state.events.node_name(node);
    coordinator.state.events.report("session-refused", format!("a session of {name} was refused: {refusal}"));
    match refusal.errno {
        Errno::AGAIN => Status::unavailable(refusal.to_string()),
        Errno::ACCESS => Status::permission_denied(refusal.to_string()),
        _ => Status::failed_precondition(refusal.to_string()),
    }
}

/// Takes messages until the stream ends, breaks, or is closed by the coordinator.
async fn receive(
    coordinator: Weak<Coordinator>,
    session: SessionRef,
    mut inbound: Streaming<ClientMessage>,
    outbox: Arc<StreamOutbox>,
) {
    loop {
        let message = tokio::select! {
            message = inbound.message() => message,
            () = outbox.closed.notified() => break,
        };
        let Some(coordinator) = coordinator.upgrade() else { break };
        match message {
            Ok(Some(message)) => coordinator.message(&session, message),
            Ok(None) => break,
            Err(status) => {
                let name = coordinator.state.events.node_name(session.node());
                coordinator
                    .state
                    .events
                    .report("stream-broken", format!("the stream from {name} failed: {}", status.message()));
                break;
            }
        }
    }
    // Ends the stream to the node too, which then connects anew.
    outbox.close("the stream is closed");
    if let Some(coordinator) = coordinator.upgrade() {
        coordinator.disconnected(&session);
    }
}

/// The way to a node's stream. The queue has no bound of its own: what goes in is bounded by the calls that a
/// session may have under way and the layouts that it holds.
struct StreamOutbox {
    outgoing: Outgoing<ServerMessage>,
    closed: Notify,
}

impl Outbox for StreamOutbox {
    fn send(&self, message: ServerMessage) {
        self.outgoing.send(message);
    }

    fn send_soon(&self, message: ServerMessage) {
        self.outgoing.send_soon(message);
    }

    fn close(&self, why: &str) {
        tracing::debug!(why, "a session's stream is closed");
        self.outgoing.close();
        self.closed.notify_one();
    }
}
