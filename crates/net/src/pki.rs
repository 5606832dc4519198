//! Keys of nodes, and certificates that carry them.
//!
//! There is no authority. A node makes its key itself, and the key never leaves it; what the others know, from the
//! cluster's database, is the SHA-256 of its public half. TLS wants a certificate around a key, so each node signs
//! its own. It says
//!
//! * common name and DNS name: the node's name,
//! * URI `csv://<cluster id>/<node id>`: which node of which cluster it is.
//!
//! All of that is only said; [`Peer::has`] is what counts. Such a certificate has no well-defined end (RFC 5280,
//! 4.1.2.5): a node is shut out by forgetting its key, and a clock that is wrong keeps nobody out.
//!
//! Nodes that joined before there was this have certificates of the authority that their cluster had then. The
//! database knows those by the SHA-256 of the whole certificate, and they are as good.

use csv_types::NodeId;
use rcgen::string::Ia5String;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SerialNumber,
};
use ring::rand::SecureRandom;
use std::fmt;
use std::net::IpAddr;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use uuid::Uuid;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Longest node name, in bytes.
const NAME_BYTES_MAX: usize = 63;
const SERIAL_BYTES: usize = 16;

/// What is wrong with a certificate or a key.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// Not readable as what it should be.
    #[error("{what} cannot be used: {reason}")]
    Unusable {
        /// Which of them.
        what: &'static str,
        /// In the parser's words.
        reason: String,
    },
    /// A node name that cannot stand in a certificate.
    #[error(
        "\"{0}\" is not a valid node name: use 1 to 63 letters, digits, hyphens and dots, as in a DNS name"
    )]
    Name(String),
    /// A certificate that names no node.
    #[error(
        "the certificate does not identify a cluster node (no URI csv://<cluster id>/<node id>); it was issued \
         for another purpose"
    )]
    NotANode,
    /// No random numbers.
    #[error("cannot get random numbers from the kernel")]
    Random,
}

fn unusable(what: &'static str, reason: impl fmt::Display) -> PkiError {
    PkiError::Unusable { what, reason: reason.to_string() }
}

/// Who is at the other end of a connection, by its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its cluster.
    pub cluster_id: Uuid,
    /// Its id. A witness on a machine of its own has one above those of nodes.
    pub node_id: NodeId,
    /// Its name.
    pub name: String,
    /// SHA-256 of its public key (the bits of the subject's public key), lower-case hex.
    pub key_sha256: String,
    /// SHA-256 of its whole certificate (DER), lower-case hex.
    pub cert_sha256: String,
}

impl Peer {
    /// Is it the one that the database knows by this, the SHA-256 of its key or of its certificate?
    #[must_use]
    pub fn has(&self, known_sha256: &str) -> bool {
        [&self.key_sha256, &self.cert_sha256].into_iter().any(|sha256| sha256 == known_sha256)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.node_id)
    }
}

/// The key by which the other nodes know this one.
#[derive(Clone)]
pub struct NodeKey {
    /// Secret; stays on the node.
    pub pem: String,
    /// SHA-256 of its public half, lower-case hex: what goes to the cluster.
    pub sha256: String,
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKey").field("sha256", &self.sha256).finish_non_exhaustive()
    }
}

impl NodeKey {
    /// Makes a key (ECDSA P-256).
    ///
    /// # Errors
    /// What the certificate library refuses.
    pub fn create() -> Result<NodeKey, PkiError> {
        let key = KeyPair::generate().map_err(|error| unusable("the node's key", error))?;
        Ok(NodeKey { pem: key.serialize_pem(), sha256: hex::encode(sha256(key.der_bytes())) })
    }

    /// The certificate (PEM) around it, once it is known which node of which cluster this is.
    ///
    /// # Errors
    /// [`PkiError::Name`], or what the certificate library refuses.
    pub fn certificate(&self, cluster_id: Uuid, node: NodeId, name: &str) -> Result<String, PkiError> {
        check_node_name(name)?;
        let what = "the node's certificate";
        let key = KeyPair::from_pem(&self.pem).map_err(|error| unusable("the node's key", error))?;
        let text = |text: &str| Ia5String::try_from(text).map_err(|error| unusable(what, error));
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from_slice(&random::<SERIAL_BYTES>()?));
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        params.not_after = rcgen::date_time_ymd(9999, 12, 31);
        let uri = text(&format!("csv://{cluster_id}/{}", node.0))?;
        params.subject_alt_names = vec![SanType::DnsName(text(name)?), SanType::URI(uri)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.self_signed(&key).map_err(|error| unusable(what, error))?.pem())
    }
}

/// Is this a name that a node can have? It becomes a DNS name.
///
/// # Errors
/// [`PkiError::Name`].
pub fn check_node_name(name: &str) -> Result<(), PkiError> {
    let label = |label: &str| {
        label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // What looks like an address would be taken for one in TLS.
    let good = name.len() <= NAME_BYTES_MAX && name.split('.').all(label) && name.parse::<IpAddr>().is_err();
    if good { Ok(()) } else { Err(PkiError::Name(name.to_owned())) }
}

/// Who is at the other end, by the certificates that he has shown. `None`: he has shown none.
///
/// # Errors
/// See [`peer_of`].
pub fn peer_in(certs: Option<&[CertificateDer<'_>]>) -> Result<Option<Peer>, PkiError> {
    certs.and_then(<[_]>::first).map(|cert| peer_of(cert)).transpose()
}

/// Which node a certificate (DER) says that it is of, and its key.
///
/// # Errors
/// [`PkiError::Unusable`], or [`PkiError::NotANode`].
pub fn peer_of(cert: &[u8]) -> Result<Peer, PkiError> {
    let (_, parsed) = X509Certificate::from_der(cert).map_err(|error| unusable("the certificate", error))?;
    let mut nodes = uris(&parsed).filter_map(|uri| {
        let (cluster, node) = uri.strip_prefix("csv://")?.split_once('/')?;
        Some((Uuid::try_parse(cluster).ok()?, node.parse::<u32>().ok().filter(|node| *node != 0)?))
    });
    let (Some((cluster_id, node)), None) = (nodes.next(), nodes.next()) else {
        return Err(PkiError::NotANode);
    };
    let names = parsed.subject_alternative_name().ok().flatten();
    let name = names.and_then(|names| {
        names.value.general_names.iter().find_map(|name| {
            if let GeneralName::DNSName(name) = name { Some((*name).to_owned()) } else { None }
        })
    });
    let name = name.ok_or(PkiError::NotANode)?;
    let key_sha256 = hex::encode(sha256(&parsed.public_key().subject_public_key.data));
    Ok(Peer { cluster_id, node_id: NodeId(node), name, key_sha256, cert_sha256: hex::encode(sha256(cert)) })
}

/// The first certificate in a PEM text.
pub(crate) fn certificate(pem: &str, what: &'static str) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| unusable(what, error))
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut sum = [0; 32];
    sum.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    sum
}

/// The bytes of a lower-case SHA-256.
pub(crate) fn unhex(text: &str) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(text).ok().filter(|_| !text.contains(char::is_uppercase))
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], PkiError> {
    let mut bytes = [0; N];
    ring::rand::SystemRandom::new().fill(&mut bytes).map_err(|_| PkiError::Random)?;
    Ok(bytes)
}

fn uris<'a>(cert: &'a X509Certificate<'_>) -> impl Iterator<Item = &'a str> {
    let names = cert.subject_alternative_name().ok().flatten();
    names
        .into_iter()
        .flat_map(|names| &names.value.general_names)
        .filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None })
}
