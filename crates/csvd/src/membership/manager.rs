//! The leader's work: it declares nodes up and down, places volumes and groups, and maintains the voters. It proposes what pure functions
//! of `csv-cluster` return. The database refuses what is out of date, so a deposed leader does no harm.

use super::heartbeats::Liveness;
use super::join::new_secrets;
use crate::consensus::Consensus;
use crate::network::address_book::AddressBook;
use crate::network::trust::CERTIFICATE;
use crate::node::{LocalNode, ReplicatedLog, Reports, new_event, unix_ms};
use crate::witness::driver::DiskWitness;
use csv_cluster::db::{ClusterDb, Command, EventKind, NodeState, Witness};
use csv_cluster::failover::{View, plan};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::membership::{Heartbeats, Input, Observer, verdicts};
use csv_cluster::migrate;
use csv_cluster::quorum::{VoterId as Voter, awaited_voters, patient_voters};
use csv_raft::{Metrics, RaftNode, Role};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(200);
/// A node that does not lead checks for that at each change, and at least this often.
const IDLE_TICK: Duration = Duration::from_secs(1);
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);
/// Changes of voters in one round.
const STEPS_MAX: usize = 4;
/// A learner this close behind may vote.
const LAG_MAX: u64 = 500;
/// A follower that has replied within this time counts as live.
const ACK_AGE_MS_MAX: u64 = 2_000;

pub(crate) struct Manager {
    pub(crate) node: LocalNode,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) liveness: Liveness,
    pub(crate) book: Arc<AddressBook>,
    pub(crate) witness: Arc<DiskWitness>,
    /// Notified when this node's report has changed.
    pub(crate) planning: Arc<tokio::sync::Notify>,
}

impl Manager {
    pub(crate) async fn run(self) {
        let (mut changes, mut idle) = (self.consensus.raft().changes(), IDLE_TICK);
        // The term in which this node leads with quorum, and since when without a break.
        let mut quorum_since: Option<(u64, u64)> = None;
        while !self.node.is_stopping() {
            let metrics = self.consensus.raft().metrics();
            let leads = metrics.role == Role::Leader && metrics.has_quorum();
            quorum_since.take_if(|(term, _)| !leads || *term != metrics.term);
            if metrics.role != Role::Leader {
                idle = match tokio::time::timeout(idle, changes.changed()).await {
                    // The metrics follow a moment later.
                    Ok(true) => TICK,
                    Ok(false) => {
                        tokio::time::sleep(IDLE_TICK).await;
                        IDLE_TICK
                    }
                    Err(_) => IDLE_TICK,
                };
                continue;
            }
            if leads && self.node.db.read().initialised() {
                let (_, since_ms) = *quorum_since.get_or_insert((metrics.term, self.node.quorum.now_ms()));
                self.note_acknowledgements(&metrics);
                self.do_lead(since_ms).await;
            }
            let _news = tokio::time::timeout(TICK, self.planning.notified()).await;
        }
    }

    /// The witness does not count, because its replies take another path.
    fn note_acknowledgements(&self, metrics: &Metrics) {
        let nodes = metrics.followers.iter().filter(|(id, _)| Voter(**id).node().is_some());
        let Some(age_ms) = nodes.filter_map(|(_, follower)| follower.ack_age_ms).min() else { return };
        self.liveness.step(&Input::Acknowledged { age_ms, at_ms: self.node.quorum.now_ms() });
    }

    async fn do_lead(&self, quorum_since_ms: u64) {
        let commands = {
            let db = self.node.db.read();
            self.consensus.lead_clock(&db);
            let observer = Observer {
                me: self.node.me(),
                incarnation: self.node.incarnation(),
                now_unix_ms: self.consensus.cluster_ms(),
            };
            self.liveness.detector.query(|heartbeats| verdicts(&db, heartbeats, observer))
        };
        self.propose_all(commands).await;
        if migrate::is_pending(&self.node.db.read()) {
            let voters = self.consensus.raft().metrics().voter_ids().into_iter().map(Voter).collect();
            let migration = migrate::plan(&self.node.db.read(), &voters);
            return self.propose_all(Vec::from_iter(migration)).await;
        }
        let commands = {
            let view = View {
                now_unix_ms: self.consensus.cluster_ms(),
                me: self.node.me(),
                reports: self.liveness.reports.all(self.node.incarnation()),
            };
            plan(&self.node.db.read(), &view)
        };
        self.propose_all(commands).await;
        let commands = {
            let led_ms = Some(self.node.quorum.now_ms().saturating_sub(quorum_since_ms));
            let view = GroupView {
                led_ms,
                ..group_view(&self.node, &self.consensus, &self.liveness.reports, &self.witness)
            };
            csv_cluster::groups::manager::plan(&self.node.db.read(), &view)
        };
        self.propose_all(commands).await;
        if self.node.db.read().secrets_are_out {
            self.propose_all(vec![Command::SecretsSet { secrets: new_secrets() }]).await;
        }
        if self.node.db.read().nodes.values().any(|node| node.leaving) {
            self.dismiss_nodes().await;
        }
        // An even number of voters tolerates no more than one less, so the steps follow each other immediately.
        for _ in 0..STEPS_MAX {
            match self.keep_members(&self.consensus.raft().metrics(), quorum_since_ms).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::debug!(error, "members");
                    break;
                }
            }
        }
    }

    /// Between two changes of the voters, so that neither overtakes the other.
    async fn dismiss_nodes(&self) {
        let [voters] = &self.consensus.raft().metrics().voters[..] else { return };
        let (voters, reports) =
            (voters.iter().copied().map(Voter).collect(), self.liveness.reports.all(self.node.incarnation()));
        let now_unix_ms = self.consensus.cluster_ms();
        let Some(command) = csv_cluster::stop::plan(&self.node.db.read(), &reports, &voters, now_unix_ms)
        else {
            return;
        };
        if let Err(error) = self.consensus.order(command, PROPOSE_LIMIT).await {
            tracing::debug!(%error, "no node was dismissed");
        }
    }

    async fn propose_all(&self, commands: Vec<Command>) {
        for command in commands {
            if let Err(error) = self.consensus.propose(command.clone(), PROPOSE_LIMIT).await {
                tracing::debug!(?command, %error, "a command of the manager was not carried out");
            }
        }
    }

    /// Takes one step towards the members and voters that the quorum rules want. Returns whether a vote has changed.
    async fn keep_members(&self, metrics: &Metrics, quorum_since_ms: u64) -> Result<bool, String> {
        let text = |error: csv_raft::ProposeError| error.to_string();
        let wanted: BTreeMap<u64, RaftNode> = self
            .book
            .addresses()
            .into_iter()
            .filter(|(node, _)| self.node.db.read().nodes.contains_key(node))
            .map(|(node, at)| (node.0.into(), RaftNode { name: at.name, addr: at.addr.to_string() }))
            .collect();
        self.keep_witness(metrics).await?;
        for (id, node) in &wanted {
            if !metrics.nodes.contains_key(id) {
                self.consensus.raft().add_learner(*id, node.clone(), PROPOSE_LIMIT).await.map_err(text)?;
                return Ok(false);
            }
        }
        let current: BTreeSet<Voter> = metrics.voter_ids().into_iter().map(Voter).collect();
        let (able, holds_witness) = (self.able(metrics), self.consensus.witness.get().is_some());
        let decision = {
            let db = self.node.db.read();
            let mute_ms = |voter: Voter| metrics.followers.get(&voter.0)?.ack_age_ms;
            let awaited = awaited_voters(&db, &current, mute_ms, self.node.quorum.now_ms() - quorum_since_ms);
            let witness_up = witness_answers(metrics) && holder_may_stay(&db, self.node.me(), holds_witness);
            patient_voters(&db, &able, &current, witness_up, &awaited)
        };
        if decision.voters != current {
            let voters = decision.voters.iter().map(|voter| voter.0).collect();
            self.consensus.raft().change_voters(voters, PROPOSE_LIMIT).await.map_err(text)?;
            self.report_voters(decision.reason).await;
            return Ok(true);
        }
        let stays = |id: u64| wanted.contains_key(&id) || (id == Voter::WITNESS.0 && self.has_witness());
        let gone: BTreeSet<u64> = metrics.learners.iter().copied().filter(|id| !stays(*id)).collect();
        if !gone.is_empty() {
            self.consensus.raft().remove_nodes(gone, PROPOSE_LIMIT).await.map_err(text)?;
        }
        Ok(false)
    }

    fn has_witness(&self) -> bool {
        self.node.db.read().quorum.witness != Witness::None
    }

    /// The witness is a member for as long as the database names one.
    async fn keep_witness(&self, metrics: &Metrics) -> Result<(), String> {
        if metrics.nodes.contains_key(&Voter::WITNESS.0) || !self.has_witness() {
            return Ok(());
        }
        let find = || match self.node.db.read().quorum.witness.clone() {
            Witness::None => None,
            Witness::Disk { name, device, .. } => Some(RaftNode { name, addr: device }),
            Witness::Node { name, addr } => {
                let has_joined = self.node.db.read().properties.contains_key(CERTIFICATE);
                has_joined.then(|| RaftNode { name, addr: addr.to_string() })
            }
        };
        self.consensus.add_witness(find, PROPOSE_LIMIT).await.map_err(|error| error.to_string())
    }

    async fn report_voters(&self, reason: String) {
        let event =
            new_event(EventKind::VotersChanged, unix_ms(), None, &self.node.identity.cluster_name, reason);
        self.propose_all(vec![Command::EventAdd { events: vec![event] }]).await;
    }

    /// The nodes that are live and have nearly the whole log. A voter may be slow for a while, because quorum may depend on its vote.
    fn able(&self, metrics: &Metrics) -> BTreeSet<NodeId> {
        let (voters, slow_ms) = (metrics.voter_ids(), self.node.db.read().settings.contact_limit_ms());
        let mut able: BTreeSet<NodeId> = self
            .liveness
            .detector
            .query(Heartbeats::heard)
            .into_iter()
            .filter(|node| {
                let id = u64::from(node.0);
                metrics.followers.get(&id).is_some_and(|follower| {
                    let answered = |within_ms| follower.ack_age_ms.is_some_and(|age| age <= within_ms);
                    let ready = follower.lag <= LAG_MAX && answered(ACK_AGE_MS_MAX);
                    ready || (voters.contains(&id) && answered(slow_ms))
                })
            })
            .collect();
        able.insert(self.node.me());
        able
    }
}

fn witness_answers(metrics: &Metrics) -> bool {
    metrics.followers.get(&Voter::WITNESS.0).is_some_and(|follower| {
        follower.lag <= LAG_MAX && follower.ack_age_ms.is_some_and(|age| age <= ACK_AGE_MS_MAX)
    })
}

/// False if the disk witness runs on a node that has reported its stop: it still replies, but not for long.
fn holder_may_stay(db: &ClusterDb, me: NodeId, holds_witness: bool) -> bool {
    let mut possible_holders = db.nodes.values().filter(|node| (node.id == me) == holds_witness);
    !matches!(db.quorum.witness, Witness::Disk { .. })
        || possible_holders.any(|node| node.state != NodeState::Down)
}

pub(crate) fn group_view(
    node: &LocalNode,
    consensus: &Consensus,
    reports: &Reports,
    witness: &DiskWitness,
) -> GroupView {
    let offset_s = jiff::Zoned::now().offset().seconds();
    GroupView {
        now_unix_ms: consensus.cluster_ms(),
        wall_unix_ms: unix_ms(),
        utc_offset_min: offset_s / 60,
        me: node.me(),
        reports: reports.all(node.incarnation()),
        quorum_age_ms: Some(node.quorum.quorum_age_ms()),
        alone_ms: witness.alone_ms(),
        led_ms: None,
    }
}
