//! Names a witness node, and lets it join.

use super::Engine;
use super::lifecycle::LIMIT;
use crate::network::trust::{CERTIFICATE, WITNESS_NODE};
use crate::node::clock::unix_ms;
use anyhow::Result;
use csv_cluster::db::{Command, Witness};
use csv_net::{JoinGrant, Joining, Refusal, RefusalKind, Token};
use std::net::IpAddr;
use std::time::Duration;

/// Property: SHA-256 of the token that is for the witness node.
const TOKEN: &str = "witness.token";
/// Names a witness node and makes the token with which it joins.
pub(crate) async fn name_witness_node(
    engine: &Engine,
    name: String,
    addr: IpAddr,
    valid: Duration,
) -> Result<String> {
    engine.witness_setup.no_witness_yet()?;
    let property = |key: &str, value| Command::Property { key: key.to_owned(), value };
    engine.proposer.propose(property(CERTIFICATE, None), LIMIT).await?;
    engine.witness_setup.set_witness(Witness::Node { name, addr }).await?;
    let text = engine.make_token(valid, 1).await?;
    let sha256 = Token::parse(&text)?.sha256();
    engine.proposer.propose(property(TOKEN, Some(sha256)), LIMIT).await?;
    Ok(text)
}

/// Is it the witness node that shows this token?
pub(crate) fn is_witness_token(engine: &Engine, sha256: &str) -> bool {
    engine.db.read().properties.get(TOKEN).is_some_and(|token| token == sha256)
}

/// The witness node wants to join.
pub(crate) async fn admit_witness(engine: &Engine, joining: Joining) -> Result<JoinGrant, Refusal> {
    let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
    let request = &joining.request;
    {
        let db = engine.db.read();
        let good = db.tokens.get(&joining.token_sha256);
        if good
            .is_none_or(|token| token.uses_left == 0 || token.expires_unix_ms < engine.proposer.cluster_ms())
        {
            return Err(failed("the witness node's token has already been used or is out of date".into()));
        }
        match &db.quorum.witness {
            Witness::Node { name, addr } if *name == request.name && *addr == request.addr => {}
            other @ (Witness::None | Witness::Disk { .. } | Witness::Node { .. }) => {
                return Err(failed(format!(
                    "the token is for the {other}, not for {} ({})",
                    request.name, request.addr
                )));
            }
        }
        csv_net::join::check_clocks(request.now_unix_ms, unix_ms(), db.settings.clock_skew_max_ms)
            .map_err(failed)?;
    }
    let sha256 = request.key_sha256.clone();
    // The token first: whoever comes second finds it used up.
    for command in [
        Command::TokenRevoke { sha256: joining.token_sha256.clone() },
        Command::Property { key: TOKEN.to_owned(), value: None },
        Command::Property { key: CERTIFICATE.to_owned(), value: Some(sha256) },
    ] {
        engine.proposer.propose(command, LIMIT).await.map_err(|error| failed(error.to_string()))?;
    }
    Ok(engine.grant(WITNESS_NODE))
}
