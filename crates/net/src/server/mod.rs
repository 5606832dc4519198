//! The server: takes connections of the other nodes, finds out who calls, and hands each call to the [`Handler`].
//!
//! A caller is asked for a certificate, and proves that he has its key. One whose key the cluster does not know is
//! told so, and a caller without one can call Join and nothing else; both on connections that are short, slow and
//! small. [`Handler::allowed`] is asked for each call and each beat, so that an evicted node is shut out at once,
//! whatever connections it has.
//!
//! When [`ServerHandle`] is stopped or dropped, all connections end, and so do the calls on them, except that a join,
//! a proposal or an administrator's request that was begun runs to its end (its caller cannot know how far it got).

mod service;

use crate::datagrams::Datagrams;
use crate::error::{explain_tls, with_sources};
use crate::pki::{Peer, peer_in};
use crate::secrets::Secrets;
use crate::socket::{ANSWER_MAX, CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, tune};
use bytes::Bytes;
use csv_proto::callers::{Places, Refusals};
use csv_proto::cluster::wire::cluster_server::ClusterServer;
use csv_proto::cluster::{
    Beat, JOIN_BYTES_MAX, JoinGrant, JoinRequest, MESSAGE_BYTES_MAX, ProposeRefusal, Proposed, RaftCall,
    Refusal, RefusalKind, VoterId, wire,
};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use service::Service;
use std::collections::BTreeSet;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::codegen::Service as _;

/// Connections at once: 64 nodes, the witness, and those that a node left half open when it was cut off.
const CONNECTIONS_MAX: usize = 256;
/// A connection without a certificate ends after this time.
const STRANGER_MAX: Duration = Duration::from_secs(60);
/// One whose key is not known ends after this time: it hears why, and the key may be known when it calls again.
const UNKNOWN_MAX: Duration = Duration::from_secs(1);
/// Calls at once on a node's connection.
const STREAMS_MAX: u32 = 128;
/// Calls at once on a connection that is no node's.
const STRANGER_STREAMS_MAX: u32 = 2;
/// After an accept that failed (no descriptors left), before the next one.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Who wants to join, and with which token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joining {
    /// What it says of itself.
    pub request: JoinRequest,
    /// SHA-256 of the secret that it showed, lower-case hex.
    pub token_sha256: String,
    /// Where it calls from.
    pub from: SocketAddr,
}

/// What serves the calls. A witness node needs [`Handler::allowed`] and [`Handler::raft`] only: what is not
/// implemented is refused.
#[tonic::async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Is this a node of this cluster, by the key that it has ([`Peer::has`])? Everything else it only says. Asked
    /// for each call and beat; must not block.
    fn allowed(&self, peer: &Peer) -> bool;

    /// May this node speak for that Raft voter? Besides itself, for the witness that runs on it.
    fn speaks_for(&self, peer: &Peer, voter: VoterId) -> bool {
        voter == VoterId::from(peer.node_id.0)
    }

    /// A call of Raft. Dropped when the caller gives up.
    async fn raft(&self, peer: Peer, call: RaftCall) -> Result<Bytes, Refusal>;

    /// A heartbeat; must not block.
    fn beat(&self, peer: &Peer, beat: Beat) {
        let _unwanted = (peer, beat);
    }

    /// A command for the database. It says who gives it: check that against `peer`.
    async fn propose(&self, peer: Peer, envelope: Bytes) -> Proposed {
        let _unwanted = (peer, envelope);
        Err(ProposeRefusal::Refused(not_here("no database")))
    }

    /// A request of csvctl that another node's csvd passes on.
    async fn admin(&self, peer: Peer, request_json: Bytes) -> Result<Bytes, Refusal> {
        let _unwanted = (peer, request_json);
        Err(not_here("no administration service"))
    }

    /// A machine that wants to become a node. It has proved nothing but that it knows the token's secret.
    async fn join(&self, joining: Joining) -> Result<JoinGrant, Refusal> {
        let _unwanted = joining;
        Err(not_here("no join service"))
    }

    /// Does a node of the cluster have this address? Its calls have places of their own.
    fn is_node(&self, addr: IpAddr) -> bool {
        let _unknown = addr;
        false
    }

    /// A node that [`Handler::allowed`] accepts has opened a connection. Must not block.
    fn connected(&self, peer: &Peer, from: IpAddr) {
        _ = (peer, from);
    }

    /// Somebody was turned away. Comes as often as somebody likes to call.
    fn refused(&self, from: SocketAddr, why: &str) {
        static REFUSALS: LazyLock<Refusals> = LazyLock::new(Refusals::default);
        if let Some(why) = REFUSALS.tell_of(from.ip(), why, Instant::now()) {
            tracing::warn!(%from, why, "refused a client connection");
        }
    }
}

fn not_here(what: &str) -> Refusal {
    Refusal::new(RefusalKind::NotHere, format!("there is {what} on this node; contact a full member"))
}

/// What a server needs.
pub struct ServerOptions {
    /// Where to listen; port 0: any.
    pub addr: SocketAddr,
    /// Whose server it is.
    pub secrets: Arc<Secrets>,
    /// What serves the calls.
    pub handler: Arc<dyn Handler>,
    /// Of this node's [`crate::Peers`]. `None` where no heartbeats are wanted.
    pub datagrams: Option<Datagrams>,
}

impl fmt::Debug for ServerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerOptions").field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// Why the server does not run.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The listening socket.
    #[error(
        "the cluster service cannot listen on {addr}: {reason}; check that the address belongs to this node \
         and is not used by another csvd"
    )]
    Listen {
        /// Where.
        addr: SocketAddr,
        /// Why not.
        reason: std::io::Error,
    },
}

/// A running server; ends when dropped.
#[derive(Debug)]
pub struct ServerHandle {
    shared: Arc<Shared>,
    first: Door,
    /// At further addresses.
    more: tokio::sync::Mutex<Vec<Door>>,
}

/// One address where a server listens, until this is dropped.
#[derive(Debug)]
struct Door {
    addr: SocketAddr,
    task: JoinHandle<()>,
    datagrams: Option<Datagrams>,
    /// Takes datagrams until they are closed.
    hearing: Option<std::thread::JoinHandle<()>>,
}

impl ServerHandle {
    /// Where it listens.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.first.addr
    }

    /// Listens at these further addresses from now on, and at no others besides its own.
    ///
    /// # Errors
    /// Of those where it cannot; it does at the others.
    pub async fn listen_at(&self, addrs: &BTreeSet<SocketAddr>) -> Vec<ServeError> {
        let mut more = self.more.lock().await;
        more.retain(|door| addrs.contains(&door.addr));
        let mut failed = Vec::new();
        for addr in addrs.iter().filter(|addr| **addr != self.first.addr) {
            if more.iter().any(|door| door.addr == *addr) {
                continue;
            }
            match Door::open(&self.shared, *addr).await {
                Ok(door) => more.push(door),
                Err(error) => failed.push(error),
            }
        }
        failed
    }

    /// Ends it; when this returns, the ports are free.
    pub async fn stop(self) {
        for door in std::iter::once(self.first).chain(self.more.into_inner()) {
            door.close().await;
        }
    }
}

impl Door {
    async fn open(shared: &Arc<Shared>, addr: SocketAddr) -> Result<Door, ServeError> {
        let listen = |reason| ServeError::Listen { addr, reason };
        let listener = TcpListener::bind(addr).await.map_err(listen)?;
        let addr = listener.local_addr().map_err(listen)?;
        let hearing = shared.datagrams.as_ref().and_then(|datagrams| {
            let (handler, hears) = (Arc::clone(&shared.handler), datagrams.clone());
            let taken = move |peer: &Peer, beat| take_beat(handler.as_ref(), &hears, peer, beat);
            let opened = datagrams.open(addr, taken);
            let told =
                |error| tracing::warn!(%addr, %error, "sending heartbeats over TCP because the UDP port cannot be used");
            opened.map_err(told).ok()
        });
        let task = tokio::spawn(accept(listener, Arc::clone(shared)));
        Ok(Door { addr, task, datagrams: shared.datagrams.clone(), hearing })
    }

    fn end(&self) {
        self.task.abort();
        if let Some(datagrams) = &self.datagrams {
            datagrams.close(self.addr);
        }
    }

    async fn close(mut self) {
        self.end();
        // Cancelled, which is what was asked for.
        let _ended = (&mut self.task).await;
        if let Some(hearing) = self.hearing.take() {
            // A panic there has been printed.
            let _ended = tokio::task::spawn_blocking(move || hearing.join()).await;
        }
    }
}

impl Drop for Door {
    fn drop(&mut self) {
        self.end();
    }
}

struct Shared {
    secrets: Arc<Secrets>,
    handler: Arc<dyn Handler>,
    places: Arc<Places>,
    datagrams: Option<Datagrams>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

/// Starts a server.
///
/// # Errors
/// See [`ServeError`].
pub async fn serve(options: ServerOptions) -> Result<ServerHandle, ServeError> {
    let ServerOptions { addr, secrets, handler, datagrams } = options;
    let shared = Arc::new(Shared { secrets, handler, places: Arc::default(), datagrams });
    let first = Door::open(&shared, addr).await?;
    Ok(ServerHandle { shared, first, more: tokio::sync::Mutex::default() })
}

/// A beat came as a datagram.
fn take_beat(handler: &dyn Handler, datagrams: &Datagrams, peer: &Peer, beat: wire::Beat) {
    if !handler.allowed(peer) {
        return datagrams.shut_out(peer.node_id);
    }
    let heard = beat.datagrams_heard;
    // One that is wrong counts for nothing, as any other datagram that is.
    if let Ok((node, beat)) = Beat::from_wire(beat)
        && node == peer.node_id
    {
        datagrams.is_heard_by(node, heard);
        handler.beat(peer, beat);
    }
}

/// Owns the connections: they end with it.
async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_ended) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(connection(Arc::clone(&shared), stream, from));
                }
                Err(error) => {
                    tracing::warn!(%error, "accepting a connection failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
}

async fn connection(shared: Arc<Shared>, stream: TcpStream, from: SocketAddr) {
    let Some(place) = shared.places.enter(from, |addr| shared.handler.is_node(addr)) else {
        return shared.handler.refused(from, "too many connections have not presented a certificate");
    };
    let tls = match handshake(&shared, stream).await {
        Ok(tls) => tls,
        // It only looked whether somebody listens here, as other nodes do when beats stay away.
        Err(None) => return,
        Err(Some(why)) => return shared.handler.refused(from, &why),
    };
    let peer = match peer_in(tls.get_ref().1.peer_certificates()) {
        Ok(peer) => peer,
        Err(error) => return shared.handler.refused(from, &error.to_string()),
    };
    let is_node = peer.as_ref().is_some_and(|peer| shared.handler.allowed(peer));
    if let Some(peer) = peer.as_ref().filter(|_| is_node) {
        shared.handler.connected(peer, from.ip());
    }
    let limit = if peer.is_some() { UNKNOWN_MAX } else { STRANGER_MAX };
    let talk = talk(shared, tls, peer, is_node, from);
    if is_node {
        drop(place);
        return talk.await;
    }
    if tokio::time::timeout(limit, talk).await.is_err() {
        tracing::debug!(%from, "the time of a caller that is no node is over");
    }
}

/// No error text: the caller has left.
async fn handshake(shared: &Shared, stream: TcpStream) -> Result<TlsStream<TcpStream>, Option<String>> {
    tune(&stream).map_err(|error| Some(error.to_string()))?;
    let acceptor = TlsAcceptor::from(shared.secrets.server());
    match tokio::time::timeout(ANSWER_MAX, acceptor.accept(stream)).await {
        Ok(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => Err(None),
        Ok(accepted) => {
            accepted.map_err(|error| Some(format!("the TLS handshake failed: {}", explain_tls(&error))))
        }
        Err(_) => Err(Some("the TLS handshake timed out".to_owned())),
    }
}

async fn talk(
    shared: Arc<Shared>,
    tls: TlsStream<TcpStream>,
    peer: Option<Peer>,
    is_node: bool,
    from: SocketAddr,
) {
    let (streams, bytes) =
        if is_node { (STREAMS_MAX, MESSAGE_BYTES_MAX) } else { (STRANGER_STREAMS_MAX, JOIN_BYTES_MAX) };
    let service = Service::new(Arc::clone(&shared.handler), shared.datagrams.clone(), peer, from);
    let service = ClusterServer::new(service)
        .max_decoding_message_size(bytes)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let served = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(tls), service_fn(move |request| service.clone().call(request)))
        .await;
    if let Err(error) = served {
        tracing::debug!(%from, error = with_sources(&error), "a connection broke");
    }
}
