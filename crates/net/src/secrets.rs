//! A node's certificate and its key, made into TLS settings.
//!
//! Both sides show a certificate, and prove that they have its key. Whose key that is, is not asked here:
//! there is no authority that could say so. The callers look it up afterwards, by [`Peer::has`], before
//! anything is taken or given.
//!
//! Only TLS 1.3 is spoken, and every handshake shows certificates anew (no resumption).

use crate::files::{CERT_FILE, KEY_FILE};
use crate::pki::{Peer, PkiError, certificate, peer_in, peer_of};
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error as TlsError, PeerIncompatible,
    ServerConfig, SignatureScheme,
};

/// Why a node's secrets cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// A file cannot be read.
    #[error("{file}: {reason}; rejoin the node to the cluster")]
    File {
        /// Which.
        file: String,
        /// Why.
        reason: String,
    },
    /// Not a certificate, or none of a node.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// They do not belong together.
    #[error("this node's secrets cannot be used: {0}")]
    Unusable(String),
}

/// A node's secrets; see the module's text.
#[derive(Clone)]
pub struct Secrets {
    me: Peer,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Secrets").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Secrets {
    /// Reads them from the files that [`crate::write_secrets`] writes.
    ///
    /// # Errors
    /// See [`SecretsError`].
    pub fn load(dir: &Path) -> Result<Secrets, SecretsError> {
        let text = |name: &str| {
            let path = dir.join(name);
            std::fs::read_to_string(&path).map_err(|error| SecretsError::File {
                file: path.display().to_string(),
                reason: error.to_string(),
            })
        };
        Secrets::from_pem(&text(CERT_FILE)?, &text(KEY_FILE)?)
    }

    /// Takes them as PEM texts.
    ///
    /// # Errors
    /// See [`SecretsError`].
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Secrets, SecretsError> {
        let cert = certificate(cert_pem, "the node's certificate")?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
            .map_err(|error| SecretsError::Unusable(format!("its key: {error}")))?;
        let me = peer_of(&cert)?;
        let unusable = |error: TlsError| SecretsError::Unusable(error.to_string());
        let mut server = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_protocol_versions(&[&TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(Arc::new(HasItsKey::default()))
            .with_single_cert(vec![cert.clone()], key.clone_key())
            .map_err(unusable)?;
        server.alpn_protocols = vec![b"h2".to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let client = client_config(Some((cert, key))).map_err(unusable)?;
        Ok(Secrets { me, client: Arc::new(client), server: Arc::new(server) })
    }

    /// The node that these secrets are of.
    #[must_use]
    pub fn me(&self) -> &Peer {
        &self.me
    }

    /// Settings of the side that calls.
    #[must_use]
    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }

    /// Settings of the side that is called. A caller may have no certificate.
    #[must_use]
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }
}

/// The handshake of the side that calls. Whose key the peer has, the caller has to look up.
///
/// # Errors
/// Of the handshake; a peer without a node's certificate.
pub async fn shake_hands<S: AsyncRead + AsyncWrite + Unpin>(
    tls: Arc<ClientConfig>,
    stream: S,
) -> io::Result<(TlsStream<S>, Peer)> {
    // TLS wants a name. Nobody looks at it.
    let stream = TlsConnector::from(tls).connect(ServerName::from(Ipv4Addr::LOCALHOST), stream).await?;
    let peer = peer_in(stream.get_ref().1.peer_certificates()).map_err(io::Error::other)?;
    let peer = peer.ok_or_else(|| io::Error::other("it presented no certificate"))?;
    Ok((stream, peer))
}

/// Settings of a client, which may have a certificate to show.
pub(crate) fn client_config(
    shows: Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>,
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(HasItsKey::default()));
    let mut config = match shows {
        Some((cert, key)) => builder.with_client_auth_cert(vec![cert], key)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Takes whoever has the key of the certificate that he shows.
#[derive(Debug)]
struct HasItsKey(CryptoProvider);

impl Default for HasItsKey {
    fn default() -> Self {
        HasItsKey(ring::default_provider())
    }
}

/// What both sides of TLS want of a verifier: that the other one has signed the handshake with its certificate's key.
macro_rules! proves_its_key {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            Err(TlsError::PeerIncompatible(PeerIncompatible::Tls12NotOffered))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            verify_tls13_signature(message, cert, signature, &self.0.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for HasItsKey {
    fn verify_server_cert(
        &self,
        _cert: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        Ok(ServerCertVerified::assertion())
    }

    proves_its_key!();
}

impl ClientCertVerifier for HasItsKey {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _cert: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        Ok(ClientCertVerified::assertion())
    }

    proves_its_key!();
}
