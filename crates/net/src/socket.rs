//! A client's TCP connection with TLS and HTTP/2 on it: made within a time limit, watched, and ended at once.
//!
//! A connection on which nothing comes in any more looks just like an idle one. So pings go out when nothing was
//! received for [`PING_INTERVAL`], the kernel gives up on data that is not acknowledged for [`UNACKED_MAX`], and
//! whoever got no answer can ask whether anything at all came in meanwhile ([`Line::reads`]).

use crate::error::{explain_tls, with_sources};
use crate::pki::Peer;
use crate::secrets::{client_config, shake_hands};
use csv_proto::callers;
use csv_proto::cluster::MESSAGE_BYTES_MAX;
use csv_proto::cluster::wire::cluster_client::ClusterClient;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustix::net::sockopt;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;
use tonic::body::Body;
use tonic::codegen::{Service, http};

/// A client pings when it has received nothing for this long. Whether the peer lives, its beats tell; a call that gets no answer
/// finds a dead connection by itself.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// A node whose kernel answers may itself be busy for so long. To begin anew would only cost it more.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Sent data must be acknowledged by the peer's kernel within this time.
const UNACKED_MAX: Duration = Duration::from_secs(2);
/// TCP's own probes find a dead peer that nothing is sent to.
const PROBE_IDLE: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBES: u32 = 3;
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// How long an address has to itself before the next one of the node is tried too, as in RFC 8305.
const AHEAD: Duration = Duration::from_millis(250);

/// Requests name this as their authority; nobody looks at it.
const ORIGIN: &str = "https://csv";

/// Sets what both ends want of their sockets.
pub(crate) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_tcp_user_timeout(stream, u32::try_from(UNACKED_MAX.as_millis()).unwrap_or(u32::MAX))?;
    Ok(())
}

/// What is known of a connection's TCP stream from outside of the task that drives it.
#[derive(Debug, Default)]
pub(crate) struct Line {
    reads: AtomicU64,
    killed: AtomicBool,
    reader: Mutex<Option<Waker>>,
}

impl Line {
    /// How often something was received.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Ends the connection: everything on it fails at once, nothing more is sent.
    pub(crate) fn kill(&self) {
        self.killed.store(true, Ordering::SeqCst);
        if let Some(waker) = self.reader.lock().take() {
            waker.wake();
        }
    }

    /// Has it been ended here?
    pub(crate) fn is_killed(&self) -> bool {
        self.killed.load(Ordering::SeqCst)
    }

    fn check(&self) -> io::Result<()> {
        if self.is_killed() {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "timed out waiting for the peer"));
        }
        Ok(())
    }
}

/// A TCP stream and its [`Line`].
#[derive(Debug)]
struct Watched {
    stream: TcpStream,
    line: Arc<Line>,
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        {
            let mut reader = self.line.reader.lock();
            if !reader.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *reader = Some(cx.waker().clone());
            }
        }
        // After the waker is in place, so that a kill in between is not missed.
        self.line.check()?;
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.line.reads.fetch_add(1, Ordering::Relaxed);
        }
        polled
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.line.check()?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.line.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Client of the protocol on one connection.
pub(crate) type Stub = ClusterClient<Wire>;

/// An open connection to a node.
#[derive(Debug)]
pub(crate) struct Conn {
    /// The peer's address.
    pub(crate) addr: SocketAddr,
    wire: Wire,
    line: Arc<Line>,
    /// The peer has answered on it: its server took this node's certificate.
    proven: AtomicBool,
}

impl Conn {
    /// Can a call still be sent?
    pub(crate) fn is_live(&self) -> bool {
        !self.line.is_killed() && !self.wire.0.is_closed()
    }

    pub(crate) fn line(&self) -> &Line {
        &self.line
    }

    pub(crate) fn prove(&self) {
        self.proven.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_proven(&self) -> bool {
        self.proven.load(Ordering::Relaxed)
    }

    pub(crate) fn stub(&self) -> Stub {
        ClusterClient::with_origin(self.wire.clone(), http::Uri::from_static(ORIGIN))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl Drop for Conn {
    fn drop(&mut self) {
        self.line.kill();
    }
}

/// Opens a connection. What is there has the key that stands in the second part; whose that is, the caller has to look up.
///
/// # Errors
/// In plain words, when it failed, or reaching the address or what follows took longer than `limit`.
pub(crate) async fn open(
    addr: SocketAddr,
    tls: Arc<ClientConfig>,
    limit: Duration,
) -> Result<(Conn, Peer), String> {
    open_any(vec![addr], tls, limit, limit).await
}

/// Opens a connection to a node at the first of its addresses that answers. Each has [`AHEAD`] before the next one is tried.
///
/// The node's kernel answers within `reach_max`, its csvd within `shake_max` after that.
///
/// # Errors
/// As [`open`], of all of them.
pub(crate) async fn open_any(
    addrs: Vec<SocketAddr>,
    tls: Arc<ClientConfig>,
    reach_max: Duration,
    shake_max: Duration,
) -> Result<(Conn, Peer), String> {
    let Ok(reached) = timeout(reach_max, reach(&addrs)).await else {
        let addrs: Vec<String> = addrs.iter().map(SocketAddr::to_string).collect();
        return Err(format!("no connection to {} within {} ms", addrs.join(" or "), reach_max.as_millis()));
    };
    let (addr, stream) = reached?;
    let is_mute =
        || format!("{addr} accepted the connection but sent nothing for {} ms", shake_max.as_millis());
    timeout(shake_max, shake(addr, stream, tls)).await.unwrap_or_else(|_| Err(is_mute()))
}

/// Fails when each address has failed. One that fails is tried again while another one is silent: a csvd that starts listens a moment
/// later, and a network that is down stays silent for longer than its node may be unheard.
async fn reach(addrs: &[SocketAddr]) -> Result<(SocketAddr, TcpStream), String> {
    let try_after = |addr: SocketAddr, wait: Duration| async move {
        tokio::time::sleep(wait).await;
        (addr, callers::connect(addr).await)
    };
    let mut tries: JoinSet<_> =
        addrs.iter().zip(0..).map(|(addr, at)| try_after(*addr, AHEAD * at)).collect();
    let mut failed = BTreeMap::new();
    while let Some(tried) = tries.join_next().await {
        let (addr, outcome) = tried.map_err(|error| error.to_string())?;
        match outcome {
            Ok(stream) => return Ok((addr, stream)),
            Err(error) => failed.insert(addr, format!("{addr}: {error}")),
        };
        if addrs.iter().all(|addr| failed.contains_key(addr)) {
            break;
        }
        tries.spawn(try_after(addr, AHEAD));
    }
    Err(failed.into_values().collect::<Vec<_>>().join("; "))
}

/// Who is there, by its own word.
///
/// # Errors
/// In plain words, when nobody is, or nobody that has a certificate of a node.
pub async fn who_is_at(addr: SocketAddr, limit: Duration) -> Result<Peer, String> {
    let tls = client_config(None).map_err(|error| error.to_string())?;
    open(addr, Arc::new(tls), limit).await.map(|(_conn, peer)| peer)
}

async fn shake(addr: SocketAddr, stream: TcpStream, tls: Arc<ClientConfig>) -> Result<(Conn, Peer), String> {
    tune(&stream).map_err(|error| format!("{addr}: {error}"))?;
    let line = Arc::new(Line::default());
    let watched = Watched { stream, line: Arc::clone(&line) };
    let (stream, peer) =
        shake_hands(tls, watched).await.map_err(|error| format!("{addr}: {}", explain_tls(&error)))?;
    let (send, driver) = Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(ANSWER_MAX)
        .keep_alive_while_idle(true)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|error| format!("{addr}: {}", with_sources(&error)))?;
    tokio::spawn(async move {
        if let Err(error) = driver.await {
            tracing::debug!(%addr, error = with_sources(&error), "a connection broke");
        }
    });
    Ok((Conn { addr, wire: Wire(send), line, proven: AtomicBool::new(false) }, peer))
}

/// Hyper's connection as tonic wants it.
#[derive(Debug, Clone)]
pub(crate) struct Wire(SendRequest<Body>);

impl Service<http::Request<Body>> for Wire {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpSocket;

    /// Bound, so that nobody else takes its port; it refuses connections until it listens.
    fn bound() -> (TcpSocket, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = socket.local_addr().unwrap();
        (socket, addr)
    }

    #[tokio::test]
    async fn an_address_that_has_refused_is_tried_again_while_another_is_silent() {
        let ((late, late_addr), (full, silent_addr)) = (bound(), bound());
        // Linux answers nothing for a listener whose queue is full.
        let _full = full.listen(0).unwrap();
        let _queued = TcpStream::connect(silent_addr).await.unwrap();
        let addrs = [late_addr, silent_addr];
        let mut reaching = std::pin::pin!(reach(&addrs));
        assert!(timeout(AHEAD * 2, &mut reaching).await.is_err());
        let _listening = late.listen(1).unwrap();
        let reached = timeout(Duration::from_secs(30), reaching).await;
        assert_eq!(reached.unwrap().unwrap().0, late_addr);
    }

    #[tokio::test]
    async fn a_node_that_refuses_everywhere_is_not_waited_for() {
        let ((_one, first), (_other, second)) = (bound(), bound());
        let why = reach(&[first, second]).await.unwrap_err();
        assert!(why.contains(&first.to_string()) && why.contains(&second.to_string()), "{why}");
    }
}
