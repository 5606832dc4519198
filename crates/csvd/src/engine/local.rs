//! This node's view of itself: does it hear the majority, is it still the one that the cluster takes for up, what does it
//! report. When it is cut off it stops its own I/O (agents do that), in bounded time: nobody waits for it longer than
//! [`crate::node::LocalNode::contact_limit`].

use super::Engine;
use crate::node::rpc::AskNode;
use crate::volumes::LocalVolume;
use csv_api_client::model::ClusterStatus;
use csv_cluster::db::{Node, NodeState};
use csv_cluster::failover::NodeReport;
use csv_cluster::membership::{Input, Output};
use csv_cluster::quorum::{DISK_LIMIT_MS, VoterId};
use csv_cluster::timers::Timers;
use csv_node_tools::check::NodeRequest;
use csv_raft::Role;
use csv_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) const TICK: Duration = Duration::from_millis(200);
/// A read goes on with this node's database after so long.
const READ_MAX: Duration = Duration::from_millis(1500);
/// An engine that has not looked at itself for so long hangs.
const LOOK_LIMIT_MS: u64 = 10_000;

/// systemd-logind creates it for `shutdown -r +1` and the like.
const SCHEDULED_SHUTDOWN: &str = "/run/systemd/shutdown/scheduled";

impl Engine {
    /// As [`super::consensus::Consensus::see_all`], for a read, which must not wait for an election.
    pub(crate) async fn see_all_briefly(&self) -> Result<(), String> {
        let metrics = self.consensus.raft().metrics();
        let is_heard = metrics
            .leader
            .and_then(|leader| VoterId(leader).node())
            .is_some_and(|leader| self.detector.hears(leader));
        if !is_heard || !metrics.has_quorum() {
            return Err("the leader is not heard".to_owned());
        }
        tokio::time::timeout(READ_MAX, self.consensus.see_all(READ_MAX))
            .await
            .map_err(|_| "the leader did not reply in time")?
    }

    /// The progress of the tasks that another node drives.
    pub(crate) async fn task_progress(
        &self,
        node: NodeId,
    ) -> Result<BTreeMap<String, (String, Option<u8>)>, String> {
        if self.detector.hears(node) {
            self.peers.ask(node, NodeRequest::Progress, READ_MAX).await
        } else {
            Ok(BTreeMap::new())
        }
    }

    /// The loop.
    pub(crate) async fn watch_self(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !self.is_stopping() {
            ticks.tick().await;
            self.membership_news(&self.detector.step(&Input::Tick { at_ms: self.quorum.now_ms() }));
            self.ask_machines();
            self.look_for_contact();
            if let Some(mark) = self.control.quorum.next_mark_to_send() {
                let (engine, sent_ms) = (self.clone(), self.quorum.now_ms());
                tokio::spawn(async move {
                    engine.control.quorum.mark_sent(mark, sent_ms, engine.proposer.comes_back(mark).await)
                });
            }
            self.renew_incarnation_aside();
            self.book.identify_callers();
        }
    }

    /// What heartbeats told.
    pub(crate) fn membership_news(&self, news: &[Output]) {
        for output in news {
            match output {
                Output::Heard { node, .. } => self.peers.retry_now(*node),
                Output::Missed { node, silent_ms } => {
                    tracing::info!(%node, silent_ms, "no heartbeat");
                    self.reports.forget(*node);
                }
                Output::Slept { ms } => {
                    self.control.quorum.stalled(self.proposer.next_mark());
                    let text =
                        format!("this node stalled for {ms} ms; the other nodes may have declared it down");
                    self.event("", "slept", text);
                }
            }
        }
    }

    /// Does this node do what it has to: look at itself, and do no I/O when it must not? Says why not.
    pub(crate) fn in_control(&self) -> Result<(), String> {
        let stalled_ms = self.quorum.unchecked_for_ms();
        if stalled_ms > LOOK_LIMIT_MS {
            return Err(format!("the engine has been stalled for {stalled_ms} ms"));
        }
        let grace_ms = Timers::of(&self.db.read()).watchdog_grace_ms;
        let must_stop = self.quorum.cut_off_for_ms() > grace_ms;
        if must_stop && !self.groups.is_quiet() {
            return Err("resources are online on this node although they must be stopped".to_owned());
        }
        for local in self.volumes.all() {
            if let Some(silence) = local.agent.stands_still() {
                return Err(format!(
                    "the agent of {} has been stalled for {} s",
                    local.name,
                    silence.as_secs()
                ));
            }
            if must_stop && local.agent.does_io() {
                return Err(format!(
                    "csvfs of {} is performing I/O although it must be suspended",
                    local.name
                ));
            }
        }
        Ok(())
    }

    /// A node that the cluster has given up begins a new life, once nothing of the former one is left.
    pub(super) fn renew_incarnation(&self) {
        if self.quorum.cut_off().is_some() {
            return;
        }
        let now = self.incarnation();
        let known = {
            let db = self.db.read();
            db.nodes.get(&self.me()).filter(|node| is_given_up(node, now)).map(|node| node.incarnation)
        };
        let Some(known) = known else { return };
        let reports = self.volumes.all();
        if !reports.iter().all(|local| local.agent.is_quiet()) || !self.groups.is_quiet() {
            return;
        }
        match self.control.incarnation.renew(known) {
            Ok(None) => {}
            Ok(Some(number)) => {
                let text =
                    format!("the cluster had declared this node down; it comes back as incarnation {number}");
                self.event("", "new-life", text);
                self.report_changed();
                self.volumes.wake_all();
            }
            Err(error) => tracing::error!(%error, "cannot start a new incarnation"),
        }
    }

    /// Puts the report for the next beats together.
    pub(crate) fn report_changed(&self) {
        let volumes = self.volumes.all();
        let told = |local: &Arc<LocalVolume>| Some((local.name.clone(), local.agent.first_report()?));
        let seen = self.load.get();
        let report = NodeReport {
            incarnation: self.incarnation(),
            volumes: volumes.iter().filter_map(told).collect(),
            load: seen.cpu_permille / 10,
            cpus: seen.cpus,
            memory_mib: self.config.memory_mib.unwrap_or_else(|| seen.for_machines_mib()),
            memory_used_mib: seen.used_mib,
            cpu_permille: seen.cpu_permille,
            system_disk: seen.system_disk,
            clock_offset_ms: seen.clock_offset_ms,
            fit: self.fit.report(),
            is_reboot_pending: std::path::Path::new(SCHEDULED_SHUTDOWN).exists(),
            ..self.groups.report()
        };
        self.reports.set_own(report);
        self.planning.notify_one();
    }

    fn look_for_contact(&self) {
        let (metrics, limit_ms) =
            (self.consensus.raft().metrics(), Timers::of(&self.db.read()).self_fence_ms);
        let is_awake = self.control.quorum.check(&metrics, self.incarnation());
        let why = match metrics.role {
            Role::Stopped => Some(match self.consensus.raft().failure() {
                Some(why) => format!("{}: {why}", ClusterStatus::DATABASE_STOPPED),
                None => ClusterStatus::DATABASE_STOPPED.to_owned(),
            }),
            _ if disk_is_lost(&metrics) => {
                Some(format!("{} for {DISK_LIMIT_MS} ms", ClusterStatus::DISK_STALLED))
            }
            _ if !self.db.read().initialised() => Some("this node has no database yet".to_owned()),
            _ if self.quorum.has_contact_within(limit_ms) => csv_cluster::migrate::obstacle(&self.db.read()),
            _ if !is_awake => Some("this node stalled and has not reached a quorum since".to_owned()),
            Role::Leader | Role::Learner | Role::Follower | Role::Candidate => Some(format!(
                "no quorum: this node has not reached a majority of the voters for {limit_ms} ms{}",
                self.address_advice.get()
            )),
        };
        if let Some(contact_ms) = self.quorum.last_contact_since_boot().filter(|_| why.is_none()) {
            let until_ms = contact_ms + self.db.read().settings.silence_ms();
            if let Err(error) = csv_sys::standing::publish(&self.config.run_dir, until_ms) {
                tracing::debug!(%error, "csvfs cannot learn that this node is up, so it checks each cached read");
            }
        }
        let is_starting = self.quorum.is_starting();
        // csvfs may have been running all the time; that csvd was away for a moment is no reason to stop it.
        if why.is_some() && is_starting && self.quorum.now_ms() <= limit_ms {
            return;
        }
        let before = self.control.quorum.set_cut_off(why.clone());
        match &why {
            _ if why == before => {}
            // Before the first contact there is no I/O to stop.
            Some(why) if before.is_some() => tracing::info!("{why}"),
            Some(why) => self.event("", "cut-off", format!("{why}; I/O stops on this node")),
            None => self.event("", "contact", "this node is in contact with a quorum".to_owned()),
        }
        if is_starting || why != before {
            self.volumes.wake_all();
        }
    }
}

/// Has the disk of the database taken longer for a write than it may?
pub(crate) fn disk_is_lost(metrics: &csv_raft::Metrics) -> bool {
    metrics.write_age_ms.is_some_and(|age_ms| age_ms > DISK_LIMIT_MS)
}

/// One that is down needs a number above the one that is known; that of a machine whose clock is behind may be below it.
fn is_given_up(node: &Node, incarnation: u64) -> bool {
    match node.state {
        NodeState::Down => node.incarnation >= incarnation,
        NodeState::Up | NodeState::Isolated => node.incarnation > incarnation,
        NodeState::Joining => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::AdminState;

    fn node(state: NodeState, incarnation: u64) -> Node {
        Node {
            id: csv_types::NodeId(1),
            name: "n1".into(),
            addr: std::net::Ipv4Addr::LOCALHOST.into(),
            feature_level: 1,
            version: String::new(),
            vote: true,
            state,
            admin: AdminState::Active,
            leaving: false,
            stop_stage: Default::default(),
            stops_with_all: false,
            stopped: false,
            incarnation,
            failures: Vec::new(),
            quarantined_until_unix_ms: None,
            cert_sha256: String::new(),
            since_unix_ms: 0,
            down_reason: String::new(),
        }
    }

    #[test]
    fn a_node_that_is_down_begins_a_new_life_whatever_its_clock_says() {
        assert!(is_given_up(&node(NodeState::Down, 5), 5));
        // It booted with its clock behind, so its number is below that of its former life.
        assert!(is_given_up(&node(NodeState::Down, 5), 3));
        // It was heard in its new life, and the leader has not said so yet.
        assert!(!is_given_up(&node(NodeState::Down, 5), 6));
        for state in [NodeState::Up, NodeState::Isolated] {
            assert!(is_given_up(&node(state, 5), 3));
            assert!(!is_given_up(&node(state, 5), 5));
        }
        assert!(!is_given_up(&node(NodeState::Joining, 0), 5));
    }
}
