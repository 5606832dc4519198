//! Issues join tokens, and admits nodes and the witness node that present one.

use crate::network::trust::{CERTIFICATE, WITNESS_NODE};
use crate::node::{Failed, LocalNode, Proposer, unix_ms};
use crate::witness::setup::WitnessSetup;
use anyhow::Result;
use csv_cluster::db::{Applied, ClusterDb, Command, NewNode, Node, NodeState, Refused, Witness};
use csv_net::{Door, JoinGrant, JoinRequest, Joining, Member as Told, Refusal, RefusalKind, Token};
use csv_types::NodeId;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(20);
/// For the node that a rejoining host replaces to be declared down. The host waits longer for its reply.
const SILENCE_LIMIT: Duration = Duration::from_secs(12);
const TOKEN_MEMBERS_MAX: usize = 4;
/// For a token that another node has created to arrive here.
const TOKEN_ARRIVES_MAX: Duration = Duration::from_secs(1);
/// Property: SHA-256 of the token that is for the witness node.
const TOKEN: &str = "witness.token";

#[derive(Clone)]
pub(crate) struct Admission {
    pub(crate) node: LocalNode,
    pub(crate) proposer: Proposer,
}

impl Admission {
    pub(crate) async fn make_token(&self, valid: Duration, uses: u32) -> Result<String> {
        let doors: Vec<Door> = {
            let db = self.node.db.read();
            let door = |node: &Node| {
                Door::new(SocketAddr::new(node.addr, self.node.config.cluster_port), &node.cert_sha256)
            };
            let (me, others): (Vec<&Node>, Vec<&Node>) =
                db.nodes.values().partition(|node| node.id == self.node.me());
            me.into_iter().chain(others).filter_map(door).take(TOKEN_MEMBERS_MAX).collect()
        };
        // The joining host checks the token by its wall clock, and the database by cluster time, which lags behind a clock step.
        let expires =
            |now_ms: u64| now_ms.saturating_add(u64::try_from(valid.as_millis()).unwrap_or(u64::MAX));
        let identity = &self.node.identity;
        let token = Token::create(identity.cluster_id, &identity.cluster_name, doors, expires(unix_ms()))?;
        let command = Command::TokenAdd {
            sha256: token.sha256(),
            expires_unix_ms: expires(self.proposer.cluster_ms()),
            uses,
        };
        self.proposer.propose(command, LIMIT).await?;
        Ok(token.encode()?)
    }

    pub(crate) async fn admit_node(&self, joining: Joining) -> Result<JoinGrant, Refusal> {
        if self.is_witness_token(&joining.token_sha256) {
            return self.admit_witness(joining).await;
        }
        let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
        // This node's log may be behind, and another node may know the token.
        let elsewhere = |error: Refused| Refusal::new(RefusalKind::Busy, error.to_string());
        self.check_token(&joining.token_sha256).await.map_err(elsewhere)?;
        let request = &joining.request;
        let (next, skew_max_ms) = {
            let db = self.node.db.read();
            let names = db.nodes.values().map(|node| &node.name);
            csv_types::input::check_not_taken("node", names, &request.name).map_err(failed)?;
            (db.next_node_id, db.settings.clock_skew_max_ms)
        };
        csv_net::join::check_clocks(request.now_unix_ms, unix_ms(), skew_max_ms).map_err(failed)?;
        let new = NewNode {
            name: request.name.clone(),
            addr: request.addr,
            feature_level: request.feature_level,
            version: request.software_version.clone(),
            cert_sha256: request.key_sha256.clone(),
        };
        let token_sha256 = joining.token_sha256.clone();
        let command = match self.replaced(request).await {
            Some(old) => Command::NodeReplace { old, node: new, token_sha256, expect_id: NodeId(next) },
            // Any free number, because other hosts may join at the same time.
            None => Command::NodeAdd { node: new, token_sha256, expect_id: None },
        };
        let node = match self.proposer.propose(command, LIMIT).await {
            Ok(Applied::Node(node)) => node,
            Ok(other) => return Err(failed(format!("unexpected reply {other:?}"))),
            Err(error @ Failed::Unknown(_)) => {
                return Err(Refusal::new(RefusalKind::UnknownOutcome, error.to_string()));
            }
            Err(error) => return Err(failed(error.to_string())),
        };
        Ok(self.grant(node))
    }

    /// Keeps callers without a token from filling the log.
    async fn check_token(&self, sha256: &str) -> Result<(), Refused> {
        let check = |db: &ClusterDb| db.check_token(self.proposer.cluster_ms(), sha256);
        self.node.db.wait_until(TOKEN_ARRIVES_MAX, |db| check(db).is_ok() || self.node.is_stopping()).await;
        check(&self.node.db.read())
    }

    fn grant(&self, node: NodeId) -> JoinGrant {
        let (smb_password, members) = {
            let db = self.node.db.read();
            let told = |node: &Node| Told {
                node: node.id,
                name: node.name.clone(),
                addr: SocketAddr::new(node.addr, self.node.config.cluster_port),
                key_sha256: node.cert_sha256.clone(),
            };
            (db.secrets.smb_password.clone(), db.nodes.values().map(told).collect())
        };
        JoinGrant {
            node,
            cluster_id: self.node.identity.cluster_id,
            cluster_name: self.node.identity.cluster_name.clone(),
            smb_password,
            members,
        }
    }

    /// The node that a host without its database replaces. Waits until that one is down and its volumes have moved.
    async fn replaced(&self, request: &JoinRequest) -> Option<NodeId> {
        if !request.rejoin {
            return None;
        }
        let old = self.node.db.read().node_by_name(&request.name)?.id;
        let is_out = |db: &ClusterDb| {
            let state = db.nodes.get(&old).map(|node| node.state);
            !matches!(state, Some(NodeState::Up | NodeState::Isolated)) && db.volumes_of(old).is_empty()
        };
        self.node.db.wait_until(SILENCE_LIMIT, is_out).await;
        self.node.db.read().nodes.contains_key(&old).then_some(old)
    }

    /// Names a witness node, and returns the token with which it joins.
    pub(crate) async fn name_witness_node(
        &self,
        setup: &WitnessSetup,
        name: String,
        addr: IpAddr,
        valid: Duration,
    ) -> Result<String> {
        csv_net::pki::check_node_name(&name)?;
        setup.no_witness_yet()?;
        let property = |key: &str, value| Command::Property { key: key.to_owned(), value };
        self.proposer.propose(property(CERTIFICATE, None), LIMIT).await?;
        setup.set_witness(Witness::Node { name, addr }).await?;
        let text = self.make_token(valid, 1).await?;
        let sha256 = Token::parse(&text)?.sha256();
        self.proposer.propose(property(TOKEN, Some(sha256)), LIMIT).await?;
        Ok(text)
    }

    fn is_witness_token(&self, sha256: &str) -> bool {
        self.node.db.read().properties.get(TOKEN).is_some_and(|token| token == sha256)
    }

    async fn admit_witness(&self, joining: Joining) -> Result<JoinGrant, Refusal> {
        let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
        let request = &joining.request;
        {
            let db = self.node.db.read();
            let good = db.tokens.get(&joining.token_sha256);
            if good.is_none_or(|token| {
                token.uses_left == 0 || token.expires_unix_ms < self.proposer.cluster_ms()
            }) {
                return Err(failed(
                    "the witness node's token has already been used or is out of date".into(),
                ));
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
        // The token first, so that a second caller finds it used up.
        for command in [
            Command::TokenRevoke { sha256: joining.token_sha256.clone() },
            Command::Property { key: TOKEN.to_owned(), value: None },
            Command::Property { key: CERTIFICATE.to_owned(), value: Some(sha256) },
        ] {
            self.proposer.propose(command, LIMIT).await.map_err(|error| failed(error.to_string()))?;
        }
        Ok(self.grant(WITNESS_NODE))
    }
}
