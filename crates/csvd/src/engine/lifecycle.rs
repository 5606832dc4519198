//! Creating a cluster, joining one, letting others join, leaving.

use super::{Engine, VOTE_LIMIT, witness_admission};
use crate::membership::version::VERSION;
use crate::network::trust::WITNESS_NODE;
use crate::node::clock::unix_ms;
use crate::node::events::Events;
use crate::node::identity::{self, Identity};
use crate::node::proposer::Failed;
use anyhow::{Context, Result, bail};
use csv_cluster::db::{Applied, Command, FEATURE_LEVEL, Init, NewNode, Node, NodeState, Refused, Secrets};
use csv_net::{
    Door, JoinGrant, JoinOptions, JoinRequest, Joining, Member as Told, NodeKey, Refusal, RefusalKind, Token,
    write_secrets,
};
use csv_raft::RaftNode;
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

pub(crate) const LIMIT: Duration = Duration::from_secs(20);
/// For the former life of a machine that rejoins to be given up; less than the joiner waits for its answer.
const SILENCE_LIMIT: Duration = Duration::from_secs(12);
/// Members that a token names.
const TOKEN_MEMBERS_MAX: usize = 4;
/// A token that another member has made is known here after this time.
const TOKEN_ARRIVES_MAX: Duration = Duration::from_secs(1);

/// New ones: a random password.
pub(super) fn new_secrets() -> Secrets {
    Secrets { smb_password: Uuid::new_v4().simple().to_string(), ..Secrets::default() }
}

/// Makes a cluster with this node as its first.
pub(crate) async fn create(
    config: &LocalConfig,
    events: Events,
    name: &str,
    id: Option<Uuid>,
    settings: Vec<(String, String)>,
) -> Result<Arc<Engine>> {
    let (addr, id) = (csv_node_tools::address::of_node(config)?, id.unwrap_or_else(Uuid::new_v4));
    let node = NodeId(1);
    let (key, secrets) = (NodeKey::create()?, new_secrets());
    let cert = key.certificate(id, node, &config.node)?;
    write_secrets(&config.secrets_dir, &cert, &key.pem, &secrets.smb_password)?;
    let identity = Identity {
        cluster_id: id,
        cluster_name: name.to_owned(),
        node,
        name: config.node.clone(),
        members: Vec::new(),
    };
    make_storage(config, &identity)?;
    let engine = Engine::start(config.clone(), identity.clone(), events).await?;
    let at = SocketAddr::new(addr, config.cluster_port).to_string();
    let members = BTreeMap::from([(1, RaftNode { name: config.node.clone(), addr: at })]);
    engine.consensus.raft().initialize(members).await.context("cannot create the database")?;
    let first = NewNode {
        name: config.node.clone(),
        addr,
        feature_level: FEATURE_LEVEL,
        version: VERSION.to_owned(),
        cert_sha256: key.sha256,
    };
    let init = Init { name: name.to_owned(), id, node: first, secrets, settings };
    if let Err(error) = engine.proposer.propose(Command::Init(Box::new(init)), LIMIT).await {
        engine.shutdown().await;
        identity::set_aside(&config.state_dir, unix_ms())?;
        return Err(error.into());
    }
    identity.save(&config.state_dir)?;
    Ok(engine)
}

/// A database is never written over.
pub(crate) fn aside_remains(config: &LocalConfig) -> Result<()> {
    if let Some(aside) = identity::set_aside(&config.state_dir, unix_ms())? {
        tracing::warn!(aside = %aside.display(), "the existing data was moved aside");
    }
    Ok(())
}

pub(super) fn make_storage(config: &LocalConfig, identity: &Identity) -> Result<()> {
    aside_remains(config)?;
    let dir = identity::raft_dir(&config.state_dir);
    std::fs::create_dir_all(identity::dir(&config.state_dir))
        .with_context(|| format!("cannot create {}", dir.display()))?;
    csv_raft::storage::directory::create(&dir, identity.voter())?;
    Ok(())
}

/// A cluster lets this machine in: what it gave, and the key by which it knows this machine.
pub(crate) struct Admitted {
    pub(crate) grant: JoinGrant,
    key: NodeKey,
}

impl Admitted {
    /// Writes what was given, and makes an empty database. What was there is put aside.
    pub(crate) fn keep(&self, config: &LocalConfig) -> Result<Identity> {
        let Admitted { grant, key } = self;
        let cert = key.certificate(grant.cluster_id, grant.node, &config.node)?;
        write_secrets(&config.secrets_dir, &cert, &key.pem, &grant.smb_password)?;
        let identity = Identity::granted(grant, &config.node);
        make_storage(config, &identity)?;
        identity.save(&config.state_dir)?;
        Ok(identity)
    }
}

/// Asks the token's cluster. Nothing is changed on this machine.
pub(crate) async fn ask_to_join(config: &LocalConfig, token: &str, rejoin: bool) -> Result<Admitted> {
    let (addr, token) = (csv_node_tools::address::of_node(config)?, Token::parse(token)?);
    let key = NodeKey::create()?;
    let request = JoinRequest {
        name: config.node.clone(),
        addr,
        key_sha256: key.sha256.clone(),
        feature_level: FEATURE_LEVEL,
        software_version: VERSION.to_owned(),
        now_unix_ms: unix_ms(),
        rejoin,
    };
    let grant = csv_net::join(&token, request, &JoinOptions::default()).await?;
    Ok(Admitted { grant, key })
}

/// Becomes a node of the cluster that let this machine in. What was there is put aside.
pub(crate) async fn settle(config: &LocalConfig, events: Events, admitted: &Admitted) -> Result<Arc<Engine>> {
    Engine::start(config.clone(), admitted.keep(config)?, events).await
}

impl Engine {
    /// A token with which machines can join.
    pub(crate) async fn make_token(&self, valid: Duration, uses: u32) -> Result<String> {
        let doors: Vec<Door> = {
            let db = self.db.read();
            let door = |node: &Node| {
                Door::new(SocketAddr::new(node.addr, self.config.cluster_port), &node.cert_sha256)
            };
            let (me, others): (Vec<&Node>, Vec<&Node>) =
                db.nodes.values().partition(|node| node.id == self.me());
            me.into_iter().chain(others).filter_map(door).take(TOKEN_MEMBERS_MAX).collect()
        };
        // The joining host checks the token against its wall clock, and the database against cluster time, which lags behind a
        // clock step.
        let expires =
            |now_ms: u64| now_ms.saturating_add(u64::try_from(valid.as_millis()).unwrap_or(u64::MAX));
        let token =
            Token::create(self.identity.cluster_id, &self.identity.cluster_name, doors, expires(unix_ms()))?;
        let command = Command::TokenAdd {
            sha256: token.sha256(),
            expires_unix_ms: expires(self.proposer.cluster_ms()),
            uses,
        };
        self.proposer.propose(command, LIMIT).await?;
        Ok(token.encode()?)
    }

    /// Somebody wants to become a node.
    pub(crate) async fn admit_node(&self, joining: Joining) -> Result<JoinGrant, Refusal> {
        if witness_admission::is_witness_token(self, &joining.token_sha256) {
            return witness_admission::admit_witness(self, joining).await;
        }
        let failed = |text: String| Refusal::new(RefusalKind::Failed, text);
        // The log of this member may be behind, and another one know the token.
        let elsewhere = |error: Refused| Refusal::new(RefusalKind::Busy, error.to_string());
        self.check_token(&joining.token_sha256).await.map_err(elsewhere)?;
        let request = &joining.request;
        let (next, skew_max_ms) = {
            let db = self.db.read();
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
            // Whichever number is free then: others may join at the same moment.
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

    /// Looks before anything is proposed: whoever has no token must not fill the log. A token that was made a moment ago may not
    /// have arrived here yet.
    async fn check_token(&self, sha256: &str) -> Result<(), Refused> {
        let deadline = tokio::time::Instant::now() + TOKEN_ARRIVES_MAX;
        let mut changes = self.db.changes();
        loop {
            let checked = self.db.read().check_token(self.proposer.cluster_ms(), sha256);
            let waits = checked.is_err() && !self.is_stopping();
            if !waits || tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
                return checked;
            }
        }
    }

    /// What a machine gets that may come in.
    pub(crate) fn grant(&self, node: NodeId) -> JoinGrant {
        let (smb_password, members) = {
            let db = self.db.read();
            let told = |node: &Node| Told {
                node: node.id,
                name: node.name.clone(),
                addr: SocketAddr::new(node.addr, self.config.cluster_port),
                key_sha256: node.cert_sha256.clone(),
            };
            (db.secrets.smb_password.clone(), db.nodes.values().map(told).collect())
        };
        JoinGrant {
            node,
            cluster_id: self.identity.cluster_id,
            cluster_name: self.identity.cluster_name.clone(),
            smb_password,
            members,
        }
    }

    /// The node whose place a machine takes that comes back without its database. It is waited until that one is silent
    /// and others have its volumes.
    async fn replaced(&self, request: &JoinRequest) -> Option<NodeId> {
        if !request.rejoin {
            return None;
        }
        let old = self.db.read().node_by_name(&request.name)?.id;
        let is_in = || {
            let db = self.db.read();
            let state = db.nodes.get(&old).map(|node| node.state);
            matches!(state, Some(NodeState::Up | NodeState::Isolated)) || !db.volumes_of(old).is_empty()
        };
        let deadline = tokio::time::Instant::now() + SILENCE_LIMIT;
        let mut changes = self.db.changes();
        while is_in() && tokio::time::timeout_at(deadline, changes.changed()).await.is_ok() {}
        self.db.read().nodes.contains_key(&old).then_some(old)
    }

    /// This node leaves the cluster for good. That moves votes and can change the leader, so every step is repeated until its
    /// outcome is known.
    pub(crate) async fn leave(&self) -> Result<()> {
        let node = self.me();
        if self.db.read().nodes.len() == 1 {
            bail!(
                "this is the cluster's last node; run `csvctl cluster destroy` to delete the cluster, which \
                 keeps the data on its LUNs"
            );
        }
        self.proposer.insist(Command::NodePause { node, drain: true }, LIMIT).await?;
        let deadline = tokio::time::Instant::now() + LIMIT * 6;
        let mut changes = self.db.changes();
        while self.has_something() {
            if tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
                bail!(
                    "this node could not be drained; see `csvctl events`, move its volumes and groups and try again"
                );
            }
        }
        tokio::task::block_in_place(|| super::history::hand_over(self));
        self.hand_vote_over().await?;
        self.control.incarnation.make_last();
        self.groups.stop_all(LIMIT).await;
        self.volumes.stop_all();
        let incarnation = self.incarnation();
        let reason = "it leaves the cluster".to_owned();
        self.proposer.insist(Command::NodeDown { node, incarnation, reason, planned: true }, LIMIT).await?;
        match self.proposer.insist(Command::NodeEvict { node }, LIMIT).await {
            // Not found: an earlier attempt was applied.
            Ok(_) | Err(Failed::Refused(Refused::NotFound { .. })) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The others must have a majority without this node before it is gone: of two nodes without a witness one has the only vote.
    async fn hand_vote_over(&self) -> Result<()> {
        let (node, incarnation) = (self.me(), self.incarnation());
        self.proposer.insist(Command::NodeLeave { node, incarnation }, LIMIT).await?;
        if !self.is_expendable(LIMIT).await {
            // It stays, so it votes again.
            let resumed = self.proposer.insist(Command::NodeResume { node }, LIMIT).await;
            let state = resumed.map_or_else(
                |error| {
                    format!("; run `csvctl node resume` so that it can own volumes and vote again ({error})")
                },
                |_| String::new(),
            );
            bail!(
                "the other nodes would lose quorum without this one and stall: see `csvctl quorum show` and \
                 `csvctl node list`, bring the others up, then try again{state}"
            );
        }
        if self.consensus.raft().metrics().role == csv_raft::Role::Leader
            && self.consensus.raft().step_down(VOTE_LIMIT).await.is_err()
        {
            // Its last commands are committed by the others all the same; they elect one of them when it is silent.
            tracing::warn!("no other node has become leader yet");
        }
        Ok(())
    }
}

/// Makes this machine the witness node of the token's cluster.
pub(crate) async fn join_as_witness(config: &LocalConfig, token: &str) -> Result<Identity> {
    let admitted = ask_to_join(config, token, false).await?;
    if admitted.grant.node != WITNESS_NODE {
        bail!(
            "this token is for a node, but this csvd is running as a witness: use a token from `csvctl quorum \
             set --node`, and evict {} ({})",
            config.node,
            admitted.grant.node
        );
    }
    admitted.keep(config)
}
