//! What the leader does for all: says who is up and who is down, gives volumes their owners, and keeps the set of voters
//! as it should be. It proposes what pure functions of `csv-cluster` return; the database refuses what is out of date,
//! so a leader that is not one any more does no harm.

use super::Engine;
use super::lifecycle::new_secrets;
use csv_cluster::db::{ClusterDb, Command, EventKind, NewEvent, NodeState, Witness};
use csv_cluster::failover::{NodeReport, View, plan};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::membership::{Input, Observer, verdicts};
use csv_cluster::migrate;
use csv_cluster::quorum::{VoterId as Voter, awaited_voters, patient_voters};
use csv_raft::{Metrics, RaftNode, Role};
use csv_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(200);
/// Who does not lead looks whether he does when something changes, and this often at least.
const IDLE_TICK: Duration = Duration::from_secs(1);
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);
/// Votes that change in one go.
const STEPS_MAX: usize = 4;
/// A learner this close behind may vote.
const LAG_MAX: u64 = 500;
/// A follower that answered within this time is there.
const ACK_AGE_MS_MAX: u64 = 2_000;

impl Engine {
    /// The loop; runs everywhere and does something on the leader.
    pub(crate) async fn manage(self: Arc<Self>) {
        let (mut changes, mut idle) = (self.raft.changes(), IDLE_TICK);
        // In which term this node has led with a majority, and since when without a break.
        let mut quorum_since: Option<(u64, u64)> = None;
        while !self.is_stopping() {
            let metrics = self.raft.metrics();
            let leads = metrics.role == Role::Leader && metrics.has_quorum();
            quorum_since.take_if(|(term, _)| !leads || *term != metrics.term);
            if metrics.role != Role::Leader {
                idle = match tokio::time::timeout(idle, changes.changed()).await {
                    // The metrics say so a moment later.
                    Ok(true) => TICK,
                    Ok(false) => {
                        tokio::time::sleep(IDLE_TICK).await;
                        IDLE_TICK
                    }
                    Err(_) => IDLE_TICK,
                };
                continue;
            }
            if leads && self.db.read().initialised() {
                let (_, since_ms) = *quorum_since.get_or_insert((metrics.term, self.now_ms()));
                self.note_acknowledgements(&metrics);
                self.do_lead(since_ms).await;
            }
            // A change of a report is acted upon at once.
            let _news = tokio::time::timeout(TICK, self.planning.notified()).await;
        }
    }

    /// The witness does not count, since it answers by another way than nodes do.
    fn note_acknowledgements(&self, metrics: &Metrics) {
        let nodes = metrics.followers.iter().filter(|(id, _)| Voter(**id).node().is_some());
        let Some(age_ms) = nodes.filter_map(|(_, follower)| follower.ack_age_ms).min() else { return };
        let mut out = Vec::new();
        self.heartbeats.lock().step(&Input::Acknowledged { age_ms, at_ms: self.now_ms() }, &mut out);
        self.membership_news(&out);
    }

    /// `quorum_since_ms`: since when this node has led with a majority.
    async fn do_lead(&self, quorum_since_ms: u64) {
        let commands = {
            let db = self.db.read();
            // The clock is locked after the database here too: others ask for the time while they read.
            self.clock.lock().lead(&db, super::unix_ms(), super::boot_ms());
            let heartbeats = self.heartbeats.lock();
            let observer = Observer {
                me: self.me(),
                incarnation: self.incarnation.get(),
                now_unix_ms: self.cluster_ms(),
            };
            verdicts(&db, &heartbeats, observer)
        };
        self.carry_out(commands).await;
        if migrate::is_pending(&self.db.read()) {
            let voters = self.raft.metrics().voter_ids().into_iter().map(Voter).collect();
            let migration = migrate::plan(&self.db.read(), &voters);
            return self.carry_out(Vec::from_iter(migration)).await;
        }
        let commands = {
            let view = View { now_unix_ms: self.cluster_ms(), me: self.me(), reports: self.all_reports() };
            plan(&self.db.read(), &view)
        };
        self.carry_out(commands).await;
        let commands = {
            let led_ms = Some(self.now_ms().saturating_sub(quorum_since_ms));
            let view = GroupView { led_ms, ..self.group_view() };
            csv_cluster::groups::manager::plan(&self.db.read(), &view)
        };
        self.carry_out(commands).await;
        if self.db.read().secrets_are_out {
            self.carry_out(vec![Command::SecretsSet { secrets: new_secrets() }]).await;
        }
        if self.db.read().nodes.values().any(|node| node.leaving) {
            self.dismiss_nodes().await;
        }
        // An even number of votes on the way to an odd one tolerates nothing: the steps follow each other at once.
        for _ in 0..STEPS_MAX {
            match self.keep_members(&self.raft.metrics(), quorum_since_ms).await {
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
        let [voters] = &self.raft.metrics().voters[..] else { return };
        let (voters, reports) = (voters.iter().copied().map(Voter).collect(), self.all_reports());
        let now_unix_ms = self.cluster_ms();
        let Some(command) = csv_cluster::stop::plan(&self.db.read(), &reports, &voters, now_unix_ms) else {
            return;
        };
        if let Err(error) = self.order(command, PROPOSE_LIMIT).await {
            tracing::debug!(%error, "no node was dismissed");
        }
    }

    async fn carry_out(&self, commands: Vec<Command>) {
        for command in commands {
            if let Err(error) = self.propose(command.clone(), PROPOSE_LIMIT).await {
                tracing::debug!(?command, %error, "a command of the manager was not carried out");
            }
        }
    }

    pub(crate) fn all_reports(&self) -> BTreeMap<NodeId, NodeReport> {
        let mut reports = self.reports.lock().clone();
        let mut own = self.own_report.lock().report.clone();
        own.incarnation = self.incarnation.get();
        reports.insert(self.me(), own);
        reports
    }

    /// Other nodes whose csvfs of the volume runs and does not answer, by their last word.
    pub(super) fn hung_nodes(&self, volume: &str) -> Vec<NodeId> {
        let reports = self.reports.lock();
        let hung = reports
            .iter()
            .filter(|(_, report)| report.volumes.get(volume).is_some_and(|report| report.hangs));
        hung.map(|(node, _)| *node).collect()
    }

    /// Every node is a member; who votes is decided by the rules of quorum. One step; true when a vote has changed.
    async fn keep_members(&self, metrics: &Metrics, quorum_since_ms: u64) -> Result<bool, String> {
        let text = |error: csv_raft::ProposeError| error.to_string();
        let wanted: BTreeMap<u64, RaftNode> = self
            .addresses()
            .into_iter()
            .filter(|(node, _)| self.db.read().nodes.contains_key(node))
            .map(|(node, at)| (node.0.into(), RaftNode { name: at.name, addr: at.addr.to_string() }))
            .collect();
        self.keep_witness(metrics).await?;
        for (id, node) in &wanted {
            if !metrics.nodes.contains_key(id) {
                self.raft.add_learner(*id, node.clone(), PROPOSE_LIMIT).await.map_err(text)?;
                return Ok(false);
            }
        }
        let current: BTreeSet<Voter> = metrics.voter_ids().into_iter().map(Voter).collect();
        let (able, holds_witness) = (self.able(metrics), self.witness.lock().is_some());
        let decision = {
            let db = self.db.read();
            let mute_ms = |voter: Voter| metrics.followers.get(&voter.0)?.ack_age_ms;
            let awaited = awaited_voters(&db, &current, mute_ms, self.now_ms() - quorum_since_ms);
            let witness_up = self.witness_answers(metrics) && holder_may_stay(&db, self.me(), holds_witness);
            patient_voters(&db, &able, &current, witness_up, &awaited)
        };
        if decision.voters != current {
            let voters = decision.voters.iter().map(|voter| voter.0).collect();
            self.raft.change_voters(voters, PROPOSE_LIMIT).await.map_err(text)?;
            self.tell_voters(decision.reason).await;
            return Ok(true);
        }
        let stays = |id: u64| wanted.contains_key(&id) || (id == Voter::WITNESS.0 && self.has_witness());
        let gone: BTreeSet<u64> = metrics.learners.iter().copied().filter(|id| !stays(*id)).collect();
        if !gone.is_empty() {
            self.raft.remove_nodes(gone, PROPOSE_LIMIT).await.map_err(text)?;
        }
        Ok(false)
    }

    fn has_witness(&self) -> bool {
        self.db.read().quorum.witness != Witness::None
    }

    /// The witness is a member for as long as the database names one.
    async fn keep_witness(&self, metrics: &Metrics) -> Result<(), String> {
        if metrics.nodes.contains_key(&Voter::WITNESS.0) || !self.has_witness() {
            return Ok(());
        }
        let _one = self.changing_witness.lock().await;
        let node = match self.db.read().quorum.witness.clone() {
            Witness::None => return Ok(()),
            Witness::Disk { name, device, .. } => RaftNode { name, addr: device },
            Witness::Node { name, addr } => {
                if self.witness_certificate().is_none() {
                    // It has not joined yet.
                    return Ok(());
                }
                RaftNode { name, addr: addr.to_string() }
            }
        };
        let added = self.raft.add_learner(Voter::WITNESS.0, node, PROPOSE_LIMIT).await;
        added.map_err(|error| error.to_string())
    }

    async fn tell_voters(&self, reason: String) {
        let event = NewEvent {
            id: EventKind::VotersChanged.id(),
            at_unix_ms: super::unix_ms(),
            node: None,
            subject: self.identity.cluster_name.clone(),
            level: EventKind::VotersChanged.level(),
            message: reason,
        };
        self.carry_out(vec![Command::EventAdd { events: vec![event] }]).await;
    }

    /// Nodes that can vote: heard, answering, and with nearly the whole log. Who votes already may be slow for a while: without
    /// its vote the next failure could be the end of quorum.
    fn able(&self, metrics: &Metrics) -> BTreeSet<NodeId> {
        let (voters, slow_ms) = (metrics.voter_ids(), self.db.read().settings.contact_limit_ms());
        let mut able: BTreeSet<NodeId> = self
            .heartbeats
            .lock()
            .heard()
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
        able.insert(self.me());
        able
    }

    fn witness_answers(&self, metrics: &Metrics) -> bool {
        metrics.followers.get(&Voter::WITNESS.0).is_some_and(|follower| {
            follower.lag <= LAG_MAX && follower.ack_age_ms.is_some_and(|age| age <= ACK_AGE_MS_MAX)
        })
    }
}

/// False if the disk witness runs on a node that has said goodbye: it still answers, and will stop in a moment.
fn holder_may_stay(db: &ClusterDb, me: NodeId, holds_witness: bool) -> bool {
    let mut possible_holders = db.nodes.values().filter(|node| (node.id == me) == holds_witness);
    !matches!(db.quorum.witness, Witness::Disk { .. })
        || possible_holders.any(|node| node.state != NodeState::Down)
}
