//! Prepares this host to start as a node: of a new cluster, or of one that it joins.

use super::version::VERSION;
use crate::consensus::Consensus;
use crate::network::trust::WITNESS_NODE;
use crate::node::{Failed, Identity, ReplicatedLog, identity, unix_ms};
use anyhow::{Context, Result, bail};
use csv_cluster::db::{Command, FEATURE_LEVEL, Init, NewNode, Secrets};
use csv_net::{JoinGrant, JoinOptions, JoinRequest, NodeKey, Token, write_secrets};
use csv_raft::RaftNode;
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use uuid::Uuid;

const LIMIT: Duration = Duration::from_secs(20);

pub(super) fn new_secrets() -> Secrets {
    Secrets { smb_password: Uuid::new_v4().simple().to_string(), ..Secrets::default() }
}

/// This host's record for the database.
pub(super) fn new_node(config: &LocalConfig, addr: IpAddr, key: &NodeKey) -> NewNode {
    let (name, version, cert_sha256) = (config.node.clone(), VERSION.to_owned(), key.sha256.clone());
    NewNode { name, addr, feature_level: FEATURE_LEVEL, version, cert_sha256 }
}

/// Writes the key and the empty database of a cluster's first node. [`initialize`] follows when its voter runs.
pub(crate) fn prepare(
    config: &LocalConfig,
    name: &str,
    id: Option<Uuid>,
    settings: Vec<(String, String)>,
) -> Result<(Identity, Init)> {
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
    Ok((identity, Init { name: name.to_owned(), id, node: new_node(config, addr, &key), secrets, settings }))
}

/// Makes this node the only voter, and proposes the first command.
pub(crate) async fn initialize(consensus: &Consensus, port: u16, init: Init) -> Result<Result<(), Failed>> {
    let first =
        RaftNode { name: init.node.name.clone(), addr: SocketAddr::new(init.node.addr, port).to_string() };
    consensus.raft().initialize(BTreeMap::from([(1, first)])).await.context("cannot create the database")?;
    Ok(consensus.propose(Command::Init(Box::new(init)), LIMIT).await.map(drop))
}

/// A database is never overwritten.
pub(crate) fn move_remains_aside(config: &LocalConfig) -> Result<()> {
    if let Some(aside) = identity::set_aside(&config.state_dir, unix_ms())? {
        tracing::warn!(aside = %aside.display(), "the existing data was moved aside");
    }
    Ok(())
}

pub(super) fn make_storage(config: &LocalConfig, identity: &Identity) -> Result<()> {
    move_remains_aside(config)?;
    let dir = identity::raft_dir(&config.state_dir);
    std::fs::create_dir_all(identity::dir(&config.state_dir))
        .with_context(|| format!("cannot create {}", dir.display()))?;
    csv_raft::storage::directory::create(&dir, identity.voter())?;
    Ok(())
}

/// What the cluster has granted to this host, and the key by which it knows it.
pub(crate) struct Admitted {
    pub(crate) grant: JoinGrant,
    key: NodeKey,
}

impl Admitted {
    /// Stores the grant, and creates an empty database. An existing one is moved aside.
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

/// Changes nothing on this host.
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
