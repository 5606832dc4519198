//! This node's Raft voter, which sends each command to the leader. Without a leader, a command waits for the next one, up to its limit.

pub(crate) mod forced_start;
pub(crate) mod transport;
pub(crate) mod witness_voter;

use crate::node::db::Applier;
use crate::node::proposer::RETRY_PAUSE;
use crate::node::{AskNode, Db, Failed, Identity, ReplicatedLog, boot_ms, identity, unix_ms};
use csv_cluster::clock::ClusterClock;
use csv_cluster::db::{Applied, ClusterDb, Command, Envelope, Witness, decode_answer, encode_answer};
use csv_cluster::quorum::VoterId;
use csv_net::{CallError, Peers, ProposeRefusal, RefusalKind, async_trait};
use csv_raft::storage::directory;
use csv_raft::{Handle, Options, ProposeError, RaftNode, SnapshotRule, Timing};
use csv_requests::check::NodeRequest;
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use transport::{Net, WitnessSlot};

/// For one attempt. A leader that has lost quorum does not reply.
const TRY_MAX: Duration = Duration::from_secs(3);

/// For an administrator's command to become visible on this node.
const SEE_MAX: Duration = Duration::from_secs(3);
/// For a new leader to apply its first entry.
const SPEAK_MAX: Duration = Duration::from_millis(500);

enum Try {
    Done(Result<Applied, Failed>),
    /// Nothing happened. This voter may be the leader.
    Elsewhere(Option<u64>, String),
}

/// This node's voter, its connections to the others, and the cluster's clock.
#[derive(Debug)]
pub(crate) struct Consensus {
    me: NodeId,
    name: String,
    db: Db,
    raft: Handle,
    peers: Peers,
    pub(crate) witness: WitnessSlot,
    /// Locked after the database.
    clock: Mutex<ClusterClock>,
    /// Held while a witness is being set, so that the leader does not add one meanwhile.
    changing_witness: tokio::sync::Mutex<()>,
}

impl Consensus {
    /// Opens the log, and replays it into `db`.
    pub(crate) async fn start(
        config: &LocalConfig,
        identity: &Identity,
        db: Db,
        peers: Peers,
    ) -> anyhow::Result<Consensus> {
        let (me, name, witness) = (identity.node, identity.name.clone(), WitnessSlot::default());
        forced_start::execute(config, identity, identity.voter())?;
        let options = Options {
            storage: directory::open(&identity::raft_dir(&config.state_dir), identity.voter())?,
            state_machine: Box::new(Applier(db.clone())),
            transport: Arc::new(Net::of_node(me, peers.clone(), witness.clone())),
            timing: Timing::default(),
            snapshots: SnapshotRule::default(),
            gate: None,
        };
        let raft = Handle::start(options).await?;
        let clock = Mutex::new(ClusterClock::new(unix_ms(), boot_ms()));
        Ok(Consensus { me, name, db, raft, peers, witness, clock, changing_witness: Default::default() })
    }

    pub(crate) fn raft(&self) -> &Handle {
        &self.raft
    }

    /// As `propose`, but also waits until the command's effect is visible on this node.
    pub(crate) async fn order(&self, command: Command, limit: Duration) -> Result<Applied, Failed> {
        let applied = self.propose(command, limit).await?;
        if let Err(why) = self.see_all(SEE_MAX).await {
            tracing::debug!(why, "what was ordered may be seen here later");
        }
        Ok(applied)
    }

    /// The index up to which commands may have been acknowledged. A leader knows it during its lease, after its first entry is applied.
    pub(crate) async fn acknowledged(&self) -> Result<Option<u64>, String> {
        let metrics = self.raft.wait_for(SPEAK_MAX, |metrics| metrics.speaks_since_ms().is_some()).await;
        let applied =
            metrics.map_err(|_| format!("{} cannot confirm that it is the leader", self.name))?.applied;
        Ok(applied.max(Some(self.db.last_command())))
    }

    /// Waits until this node has applied every acknowledged change. It relies on the leader's lease, so it must not be used for fencing.
    pub(crate) async fn see_all(&self, limit: Duration) -> Result<(), String> {
        let leader = self.raft.metrics().leader.ok_or("the cluster has no leader")?;
        if leader == u64::from(self.me.0) {
            return self.acknowledged().await.map(drop);
        }
        let leader = VoterId(leader).node().ok_or("the witness is temporarily the leader")?;
        let there: Option<u64> = self.peers.ask(leader, NodeRequest::Applied, limit).await?;
        let is_here = self.raft.wait_for(limit, |metrics| metrics.applied >= there).await.is_ok();
        if is_here { Ok(()) } else { Err("the database of this node lags behind".to_owned()) }
    }

    /// Submits a command through any node that responds. For a node that is unreachable itself, and so knows no leader.
    pub(crate) async fn propose_by_any(&self, command: Command, limit: Duration) -> Result<Applied, Failed> {
        let envelope = command.by(self.me, self.cluster_ms());
        let deadline = Instant::now() + limit;
        let nodes: Vec<NodeId> = self.db.read().nodes.keys().copied().collect();
        let mut why = "this node has no database yet".to_owned();
        for node in nodes {
            let mut hint = Some(u64::from(node.0));
            // A node that is not the leader names it.
            for _ in 0..2 {
                let Some(asked) = hint.take() else { break };
                match self.try_once(&envelope, Some(asked), deadline).await {
                    Try::Done(outcome) => return outcome,
                    Try::Elsewhere(leader, reason) => (hint, why) = (leader, reason),
                }
            }
        }
        Err(Failed::NoLeader(why))
    }

    async fn try_once(&self, envelope: &Envelope, hint: Option<u64>, deadline: Instant) -> Try {
        let limit = deadline.saturating_duration_since(Instant::now()).min(TRY_MAX);
        let leader = hint.or_else(|| self.raft.metrics().leader);
        match leader {
            Some(leader) if leader != u64::from(self.me.0) => {
                let Some(node) = VoterId(leader).node() else {
                    return Try::Elsewhere(None, "the witness is temporarily the leader".to_owned());
                };
                self.ask_leader(node, envelope.encode(), limit).await
            }
            Some(_) => self.lead(envelope.clone(), limit).await,
            None => Try::Elsewhere(None, "no leader is known".to_owned()),
        }
    }

    /// Appends a command on the leader, with the leader's time. Every command passes here. A new witness is accepted only if there is none.
    pub(crate) async fn append(
        &self,
        mut envelope: Envelope,
        limit: Duration,
    ) -> Result<Vec<u8>, ProposeError> {
        let may = {
            let db = self.db.read();
            db.check_level(&envelope.command).and_then(|()| db.check_snapshot_room(&envelope.command))
        };
        if let Err(refused) = may {
            return Ok(encode_answer(&Err(refused)));
        }
        envelope.at_unix_ms = self.cluster_ms();
        let bytes = envelope.encode();
        let Command::QuorumSet { .. } = &envelope.command else {
            return self.raft.propose(&bytes, limit).await;
        };
        let _one = self.changing_witness.lock().await;
        self.check_new_witness(&envelope.command).map_err(ProposeError::Rejected)?;
        self.raft.propose(&bytes, limit).await
    }

    async fn lead(&self, envelope: Envelope, limit: Duration) -> Try {
        match self.append(envelope, limit).await {
            Ok(answer) => Try::Done(decoded(&answer)),
            Err(ProposeError::NotLeader { leader }) => {
                Try::Elsewhere(leader.map(|(id, _)| id), "this node is no longer the leader".to_owned())
            }
            Err(ProposeError::Rejected(why)) => Try::Elsewhere(None, why),
            Err(ProposeError::Unknown(why) | ProposeError::Fatal(why)) => {
                Try::Done(Err(Failed::Unknown(why)))
            }
        }
    }

    async fn ask_leader(&self, node: NodeId, envelope: Vec<u8>, limit: Duration) -> Try {
        match self.peers.propose(node, envelope.into(), limit).await {
            Ok(Ok(answer)) => Try::Done(decoded(&answer)),
            Ok(Err(ProposeRefusal::NotLeader { leader })) => {
                Try::Elsewhere(leader, format!("{node} is no longer the leader"))
            }
            Ok(Err(ProposeRefusal::Refused(refusal))) => match refusal.kind {
                RefusalKind::UnknownOutcome => Try::Done(Err(Failed::Unknown(refusal.text))),
                RefusalKind::Failed
                | RefusalKind::NotHere
                | RefusalKind::Busy
                | RefusalKind::NotAllowed
                | RefusalKind::Stopped => Try::Elsewhere(None, refusal.text),
            },
            Err(error @ CallError::Unreachable(_)) => Try::Elsewhere(None, error.to_string()),
            Err(error) if error.may_have_happened() => Try::Done(Err(Failed::Unknown(error.to_string()))),
            Err(error) => Try::Elsewhere(None, error.to_string()),
        }
    }

    /// A new witness is refused while the leader's own log has a membership with one.
    fn check_new_witness(&self, command: &Command) -> Result<(), String> {
        let Command::QuorumSet { config } = command else { return Ok(()) };
        if config.witness == Witness::None || config.witness == self.db.read().quorum.witness {
            return Ok(());
        }
        if self.raft.metrics().nodes.contains_key(&VoterId::WITNESS.0) {
            return Err("the previous witness is still a member".to_owned());
        }
        Ok(())
    }

    /// On the leader: steers the cluster's clock.
    pub(crate) fn lead_clock(&self, db: &ClusterDb) {
        self.clock.lock().lead(db, unix_ms(), boot_ms());
    }

    pub(crate) fn follow_clock(&self, leader_unix_ms: u64) {
        self.clock.lock().follow(leader_unix_ms, boot_ms());
    }

    /// Adds the witness that `find` returns as a learner. The witness cannot be replaced in between.
    pub(crate) async fn add_witness(
        &self,
        find: impl FnOnce() -> Option<RaftNode>,
        limit: Duration,
    ) -> Result<(), ProposeError> {
        let _one = self.changing_witness.lock().await;
        let Some(witness) = find() else { return Ok(()) };
        self.raft.add_learner(VoterId::WITNESS.0, witness, limit).await
    }
}

#[async_trait]
impl ReplicatedLog for Consensus {
    async fn propose(&self, command: Command, limit: Duration) -> Result<Applied, Failed> {
        // The leader replaces the time with its own.
        let envelope = command.by(self.me, self.cluster_ms());
        let deadline = Instant::now() + limit;
        let mut hint = None;
        loop {
            let why = match self.try_once(&envelope, hint.take(), deadline).await {
                Try::Done(outcome) => return outcome,
                Try::Elsewhere(leader, why) => {
                    hint = leader.filter(|leader| *leader != u64::from(self.me.0));
                    why
                }
            };
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(Failed::NoLeader(format!(
                    "the cluster has no leader that can be reached ({why}): no changes are possible without \
                     quorum; see `csvctl quorum show`"
                )));
            }
            if hint.is_none() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn cluster_ms(&self) -> u64 {
        self.clock.lock().now(boot_ms())
    }
}

fn decoded(answer: &[u8]) -> Result<Applied, Failed> {
    match decode_answer(answer) {
        Ok(answer) => answer.map_err(Failed::Refused),
        Err(error) => Err(Failed::Unknown(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_only_voter_gets_the_databases_answer_once_it_leads() {
        let (dir, key) = (tempfile::tempdir().unwrap(), csv_net::NodeKey::create().unwrap());
        let (cluster_id, node) = (uuid::Uuid::new_v4(), NodeId(1));
        let identity =
            Identity { cluster_id, cluster_name: "c".into(), node, name: "n1".into(), members: Vec::new() };
        let secrets =
            csv_net::Secrets::from_pem(&key.certificate(cluster_id, node, "n1").unwrap(), &key.pem).unwrap();
        let (peers, db) = (Peers::new(secrets.into(), Default::default()), Db::new());
        let config: csv_types::config::LocalConfig =
            serde_json::from_value(serde_json::json!({ "state_dir": dir.path() })).unwrap();
        std::fs::create_dir(identity::dir(dir.path())).unwrap();
        directory::create(&identity::raft_dir(dir.path()), identity.voter()).unwrap();
        let consensus = Consensus::start(&config, &identity, db, peers).await.unwrap();
        let command = Command::Property { key: "k".into(), value: None };
        assert!(matches!(consensus.propose(command.clone(), Duration::ZERO).await, Err(Failed::NoLeader(_))));
        let voter = csv_raft::RaftNode { name: "n1".into(), addr: String::new() };
        consensus.raft().initialize([(1, voter)].into()).await.unwrap();
        // The cluster has not been created.
        assert!(matches!(consensus.propose(command, Duration::from_secs(60)).await, Err(Failed::Refused(_))));
        consensus.raft().shutdown().await;
    }
    use csv_cluster::db::{CHECKPOINT_BYTES_MAX, PROPERTY_BYTES_MAX};

    #[test]
    fn the_longest_records_fit_into_a_command() {
        let name = "n".repeat(64);
        // A control character takes six bytes in JSON.
        let value = Some("\u{1}".repeat(PROPERTY_BYTES_MAX));
        for command in [
            Command::CheckpointPut {
                name: name.clone(),
                value: vec![0xff; CHECKPOINT_BYTES_MAX],
                owner: None,
            },
            Command::Property { key: name, value },
        ] {
            let bytes = command.by(NodeId(255), u64::MAX).encode().len();
            assert!(bytes <= csv_raft::COMMAND_BYTES_MAX, "{bytes}");
        }
    }
}
