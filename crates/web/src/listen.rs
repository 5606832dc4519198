//! The port: TCP, TLS and HTTP/1.1.

use crate::limits::Connections;
use crate::site::Site;
use anyhow::{Context, Result};
use axum::serve::Listener;
use csv_api_client::model::Certificate;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

/// A client has so long for the handshake, for the head of a request, for its body, and to take what it is sent.
pub(crate) const CLIENT_LIMIT: Duration = Duration::from_secs(30);
const HEAD_BYTES_MAX: usize = 32 << 10;
/// rustls alone reads 4 KiB per system call, which slows uploads.
const SOCKET_READ_BYTES: usize = 32 << 10;

/// Listens on all addresses, since the cluster's comes and goes.
pub(crate) fn bind(port: u16) -> Result<std::net::TcpListener> {
    let anywhere: [SocketAddr; 2] =
        [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
    let listener = std::net::TcpListener::bind(&anywhere[..]).with_context(|| {
        format!("cannot listen on port {port}; choose another with `csvctl web enable --port`")
    })?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

pub(crate) async fn serve(
    listener: std::net::TcpListener,
    certificate: &Certificate,
    site: Site,
) -> Result<()> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes())?;
    let tls = TlsAcceptor::from(Arc::new(
        ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key)?,
    ));
    let (mut listener, mut connections, site) =
        (TcpListener::from_std(listener)?, Connections::default(), Arc::new(site));
    loop {
        let (stream, peer) = Listener::accept(&mut listener).await;
        if let Some(seat) = connections.admit(peer.ip().to_canonical()) {
            // How a stranger's connection ends is of no interest.
            tokio::spawn(converse(stream, seat, tls.clone(), site.clone()));
        }
    }
}

async fn converse(stream: TcpStream, from: Arc<IpAddr>, tls: TlsAcceptor, site: Arc<Site>) -> Result<()> {
    stream.set_nodelay(true)?;
    rustix::net::sockopt::set_tcp_user_timeout(&stream, CLIENT_LIMIT.as_millis().try_into()?)?;
    let stream = tokio::io::BufReader::with_capacity(SOCKET_READ_BYTES, stream);
    let stream = tokio::time::timeout(CLIENT_LIMIT, tls.accept(stream)).await??;
    let service = hyper::service::service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let (site, from) = (site.clone(), *from);
        async move { Ok::<_, Infallible>(site.answer(from, request.map(axum::body::Body::new)).await) }
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(CLIENT_LIMIT).max_buf_size(HEAD_BYTES_MAX);
    Ok(http.serve_connection(TokioIo::new(stream), service).await?)
}
