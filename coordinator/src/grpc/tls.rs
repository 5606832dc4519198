//! Accepting connections: TCP or SMB, then a TLS handshake in which the caller proves that it has the key of a node.
//! Handshakes run beside each other, bounded in number ([`csv_proto::callers`]) and time, so that a silent peer keeps
//! nobody else out. Who is refused is told in an event.

use super::{Carrier, Doors, Place, ServeError};
use csv_net::{Secrets, peer_in};
use csv_proto::DATA_PROTOCOL;
use csv_proto::callers::Places;
use csv_types::NodeId;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;

const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Connections that the server has not taken yet.
const QUEUE_MAX: usize = 64;
/// After an accept that failed (no descriptors left), before the next one.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Connections of the cluster's nodes.
pub(super) fn accept(
    place: Place,
    doors: Doors,
    secrets_dir: Arc<Path>,
) -> Result<ReceiverStream<std::io::Result<TlsStream<Carrier>>>, ServeError> {
    let mut config = Arc::unwrap_or_clone(Secrets::load(&secrets_dir)?.server());
    config.alpn_protocols.push(DATA_PROTOCOL.to_vec());
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let Doors { port, mut smb, data } = doors;
    port.set_nonblocking(true).map_err(ServeError::Socket)?;
    let port = tokio::net::TcpListener::from_std(port).map_err(ServeError::Socket)?;
    let (connections, incoming) = mpsc::channel(QUEUE_MAX);
    tokio::spawn(async move {
        let places = Arc::default();
        loop {
            let accepted = tokio::select! {
                accepted = port.accept() => accepted.map(|(stream, from)| (Carrier::Tcp(stream), Some(from))),
                // These are a node's: whoever wrote them knows the share's password.
                Some(stream) = smb.recv() => Ok((Carrier::Smb(stream), None)),
                () = connections.closed() => return,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "accepting a control connection failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let (acceptor, connections, data) = (acceptor.clone(), connections.clone(), data.clone());
            let (place, secrets_dir) = (place.clone(), secrets_dir.clone());
            let who = from.map_or_else(|| "a node over SMB".to_owned(), |from| from.ip().to_string());
            let taken = from.and_then(|from| Places::enter(&places, from, |addr| place.is_node(addr)));
            if from.is_some() && taken.is_none() {
                place.refused(
                    &who,
                    &format!("too many connections have not presented a certificate; {who} was refused"),
                );
                continue;
            }
            tokio::spawn(async move {
                let shaken = handshake(&acceptor, stream).await;
                drop(taken);
                let stream = match shaken {
                    Ok(stream) => stream,
                    // A node whose csvfs ended, or which follows another owner by now.
                    Err(error) if has_left(&error) => {
                        return tracing::debug!(%who, %error, "a caller left during the TLS handshake");
                    }
                    Err(error) => {
                        let why = format!(
                            "the TLS handshake with {who} failed: {error}; the connection was refused"
                        );
                        return place.refused(&who, &why);
                    }
                };
                match node_of(stream.get_ref().1.peer_certificates(), &secrets_dir) {
                    Ok(_node) if stream.get_ref().1.alpn_protocol() == Some(DATA_PROTOCOL) => {
                        if let (Carrier::Tcp(socket), tls) = stream.into_inner()
                            && let Ok(socket) = socket.into_std()
                        {
                            data(socket, tls.into());
                        }
                    }
                    // The server may be ending.
                    Ok(_node) => drop(connections.send(Ok(stream)).await),
                    Err(why) => place.refused(&who, &format!("{why}; {who} was refused")),
                }
            });
        }
    });
    Ok(ReceiverStream::new(incoming))
}

/// The node that has shown these certificates.
pub(super) fn node_of(certs: Option<&[CertificateDer<'_>]>, secrets_dir: &Path) -> Result<NodeId, String> {
    let peer = peer_in(certs).map_err(|error| error.to_string())?;
    csv_net::node_of(secrets_dir, &peer.ok_or("a node certificate is needed")?)
}

/// Did the caller go away by itself?
fn has_left(error: &std::io::Error) -> bool {
    use std::io::ErrorKind;
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::UnexpectedEof
            | ErrorKind::NotConnected
    )
}

async fn handshake(acceptor: &TlsAcceptor, stream: Carrier) -> std::io::Result<TlsStream<Carrier>> {
    if let Carrier::Tcp(stream) = &stream {
        stream.set_nodelay(true)?;
    }
    match tokio::time::timeout(HANDSHAKE_MAX, acceptor.accept(stream)).await {
        Ok(accepted) => accepted,
        Err(_) => Err(std::io::Error::new(std::io::ErrorKind::TimedOut, "it timed out")),
    }
}
