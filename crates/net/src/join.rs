//! The joiner's side of joining.
//!
//! The token names members to ask, and the key that each of them has. Only what has that key learns the secret. The
//! members are asked in the token's order, until one answers. Once the secret was sent and no answer came, nobody
//! else is asked: the node may have been added.

use crate::error::{CallError, with_sources};
use crate::pki::check_node_name;
use crate::secrets::client_config;
use crate::socket;
use crate::token::{Door, Token, TokenError, for_people};
use csv_proto::cluster::{
    JoinGrant, JoinRequest, Refusal, RefusalKind, join_answer_from_wire, wire::JoinAnswer,
};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::ClientConfig;

/// Time limits of joining.
#[derive(Debug, Clone)]
pub struct JoinOptions {
    /// For TCP and TLS together, per member.
    pub connect_timeout: Duration,
    /// For the answer: the cluster has to agree on the new node.
    pub answer_timeout: Duration,
}

impl Default for JoinOptions {
    fn default() -> Self {
        JoinOptions { connect_timeout: Duration::from_secs(3), answer_timeout: Duration::from_secs(30) }
    }
}

/// Why a machine did not become a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The token itself.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// What the node says of itself.
    #[error("{0}")]
    Request(String),
    /// No member could be asked. Nothing happened.
    #[error("no member of the cluster could be contacted: {}", attempts(.0))]
    NoAnswer(Vec<(SocketAddr, String)>),
    /// What answers is not the token's cluster. Nothing happened.
    #[error("the responding host is not the cluster of this token: {}", attempts(.0))]
    OtherCluster(Vec<(SocketAddr, String)>),
    /// The cluster refused.
    #[error("the cluster refused: {0}")]
    Refused(Refusal),
    /// It may have happened.
    #[error(
        "the request was sent to {0}, but it is not known whether this node was added: {1}; check with csvctl \
         cluster status on a member, and evict the node there before retrying"
    )]
    Unknown(SocketAddr, String),
    /// The cluster added this node, but what it gave cannot be used.
    #[error("the cluster's reply is invalid: {0}; evict the node on a member before retrying")]
    Answer(String),
}

fn attempts(attempts: &[(SocketAddr, String)]) -> String {
    let texts = attempts.iter().map(|(addr, why)| {
        if why.contains(&addr.to_string()) { why.clone() } else { format!("{addr}: {why}") }
    });
    texts.collect::<Vec<_>>().join("; ")
}

/// Asks the token's cluster to make this machine a node, and checks what it gives.
///
/// # Errors
/// See [`JoinError`].
pub async fn join(
    token: &Token,
    request: JoinRequest,
    options: &JoinOptions,
) -> Result<JoinGrant, JoinError> {
    token.check_expiry(request.now_unix_ms)?;
    check_node_name(&request.name).map_err(|error| JoinError::Request(error.to_string()))?;
    let tls = Arc::new(client_config(None).map_err(|error| JoinError::Request(error.to_string()))?);
    let mut failed = Vec::new();
    let mut other_cluster = false;
    for door in &token.doors {
        match ask(token, door, &tls, &request, options).await {
            Ok(grant) if grant.cluster_id == token.cluster_id => return Ok(grant),
            Ok(grant) => {
                return Err(JoinError::Answer(format!("it belongs to cluster {}", grant.cluster_id)));
            }
            Err(Asked::Final(error)) => return Err(error),
            Err(Asked::Elsewhere(why)) => failed.push((door.addr, why)),
            Err(Asked::OtherCluster(why)) => {
                other_cluster = true;
                failed.push((door.addr, why));
            }
        }
    }
    Err(if other_cluster { JoinError::OtherCluster(failed) } else { JoinError::NoAnswer(failed) })
}

/// How far two clocks may differ is the cluster's setting; the member that is asked compares.
///
/// # Errors
/// In plain words, when they differ by more than `max_ms`.
pub fn check_clocks(theirs_unix_ms: u64, ours_unix_ms: u64, max_ms: u64) -> Result<(), String> {
    let apart = theirs_unix_ms.abs_diff(ours_unix_ms);
    if apart <= max_ms {
        return Ok(());
    }
    let side = if theirs_unix_ms > ours_unix_ms { "ahead of" } else { "behind" };
    Err(format!(
        "the joining node's clock is {} {side} this member's; set it (NTP), then join again",
        for_people(apart)
    ))
}

enum Asked {
    /// Nothing happened here; the next member may do.
    Elsewhere(String),
    OtherCluster(String),
    Final(JoinError),
}

async fn ask(
    token: &Token,
    door: &Door,
    tls: &Arc<ClientConfig>,
    request: &JoinRequest,
    options: &JoinOptions,
) -> Result<JoinGrant, Asked> {
    let addr = door.addr;
    let opened = socket::open(addr, Arc::clone(tls), options.connect_timeout).await;
    let (conn, peer) = opened.map_err(Asked::Elsewhere)?;
    if !door.is(&peer) {
        let why = format!("found {peer} of cluster {}, whose key is not the token's", peer.cluster_id);
        return Err(Asked::OtherCluster(why));
    }
    let call = request.clone().into_wire(&token.secret);
    let mut stub = conn.stub();
    let answer = tokio::time::timeout(options.answer_timeout, stub.join(call)).await;
    let answer = match answer {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) => {
            let error = CallError::from_status(&status);
            return Err(Asked::Final(if error.may_have_happened() {
                JoinError::Unknown(addr, with_sources(&status))
            } else {
                JoinError::Refused(Refusal::new(RefusalKind::Failed, error.to_string()))
            }));
        }
        Err(_) => return Err(Asked::Final(JoinError::Unknown(addr, CallError::TimedOut.to_string()))),
    };
    answered(addr, answer)
}

fn answered(addr: SocketAddr, answer: JoinAnswer) -> Result<JoinGrant, Asked> {
    let answer = join_answer_from_wire(answer);
    match answer.map_err(|malformed| Asked::Final(JoinError::Answer(malformed.to_string())))? {
        Ok(grant) => Ok(grant),
        Err(refusal) => Err(match refusal.kind {
            RefusalKind::Busy | RefusalKind::NotHere | RefusalKind::Stopped => Asked::Elsewhere(refusal.text),
            RefusalKind::UnknownOutcome => Asked::Final(JoinError::Unknown(addr, refusal.text)),
            RefusalKind::Failed | RefusalKind::NotAllowed => Asked::Final(JoinError::Refused(refusal)),
        }),
    }
}
