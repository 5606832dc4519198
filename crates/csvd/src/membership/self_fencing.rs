//! Decides whether this node has quorum. Without it, the agents and the group driver stop its I/O within [`LocalNode::contact_limit`],
//! which is as long as the other nodes wait.

use super::heartbeats::disk_is_lost;
use crate::groups::Groups;
use crate::network::own_address::AddressAdvice;
use crate::node::{Callback, LocalNode, Proposer, QuorumWriter};
use crate::volumes::Volumes;
use csv_api_client::model::ClusterStatus;
use csv_cluster::quorum::DISK_LIMIT_MS;
use csv_cluster::timers::Timers;
use csv_raft::Role;

pub(crate) struct SelfFencing {
    pub(crate) node: LocalNode,
    pub(crate) raft: csv_raft::Handle,
    pub(crate) proposer: Proposer,
    pub(crate) quorum: QuorumWriter,
    pub(crate) advice: AddressAdvice,
    pub(crate) on_change: Callback,
}

impl SelfFencing {
    pub(crate) fn check(&self) {
        self.check_contact();
        if let Some(mark) = self.quorum.next_mark_to_send() {
            let (quorum, proposer, sent_ms) =
                (self.quorum.clone(), self.proposer.clone(), self.node.quorum.now_ms());
            tokio::spawn(async move { quorum.mark_sent(mark, sent_ms, proposer.comes_back(mark).await) });
        }
    }

    fn check_contact(&self) {
        let (metrics, limit_ms) = (self.raft.metrics(), Timers::of(&self.node.db.read()).self_fence_ms);
        let is_awake = self.quorum.check(&metrics, self.node.incarnation());
        let why = match metrics.role {
            Role::Stopped => Some(match self.raft.failure() {
                Some(why) => format!("{}: {why}", ClusterStatus::DATABASE_STOPPED),
                None => ClusterStatus::DATABASE_STOPPED.to_owned(),
            }),
            _ if disk_is_lost(&metrics) => {
                Some(format!("{} for {DISK_LIMIT_MS} ms", ClusterStatus::DISK_STALLED))
            }
            _ if !self.node.db.read().initialised() => Some("this node has no database yet".to_owned()),
            _ if self.node.quorum.has_contact_within(limit_ms) => {
                csv_cluster::migrate::obstacle(&self.node.db.read())
            }
            _ if !is_awake => Some("this node stalled and has not reached a quorum since".to_owned()),
            Role::Leader | Role::Learner | Role::Follower | Role::Candidate => Some(format!(
                "no quorum: this node has not reached a majority of the voters for {limit_ms} ms{}",
                self.advice.get()
            )),
        };
        if let Some(contact_ms) = self.node.quorum.last_contact_since_boot().filter(|_| why.is_none()) {
            let until_ms = contact_ms + self.node.db.read().settings.silence_ms();
            if let Err(error) = csv_sys::standing::publish(&self.node.config.run_dir, until_ms) {
                tracing::debug!(%error, "csvfs cannot learn that this node is up, so it checks each cached read");
            }
        }
        let is_starting = self.node.quorum.is_starting();
        // csvfs may have kept running, and a short absence of csvd is no reason to stop it.
        if why.is_some() && is_starting && self.node.quorum.now_ms() <= limit_ms {
            return;
        }
        let before = self.quorum.set_cut_off(why.clone());
        match &why {
            _ if why == before => {}
            // Before the first contact there is no I/O to stop.
            Some(why) if before.is_some() => tracing::info!("{why}"),
            Some(why) => self.node.event("", "cut-off", format!("{why}; I/O stops on this node")),
            None => self.node.event("", "contact", "this node is in contact with a quorum".to_owned()),
        }
        if is_starting || why != before {
            (self.on_change)();
        }
    }
}

/// Without a check of quorum for this long, csvd counts as hung.
const STALL_LIMIT_MS: u64 = 10_000;

/// Fails if this node no longer checks its quorum, or does I/O although it must not.
pub(crate) fn in_control(node: &LocalNode, volumes: &Volumes, groups: &Groups) -> Result<(), String> {
    let stalled_ms = node.quorum.unchecked_for_ms();
    if stalled_ms > STALL_LIMIT_MS {
        return Err(format!("the engine has been stalled for {stalled_ms} ms"));
    }
    let grace_ms = Timers::of(&node.db.read()).watchdog_grace_ms;
    let must_stop = node.quorum.cut_off_for_ms() > grace_ms;
    if must_stop && !groups.is_quiet() {
        return Err("resources are online on this node although they must be stopped".to_owned());
    }
    for local in volumes.all() {
        if let Some(silence) = local.agent.stalled_for() {
            return Err(format!("the agent of {} has been stalled for {} s", local.name, silence.as_secs()));
        }
        if must_stop && local.agent.does_io() {
            return Err(format!("csvfs of {} is performing I/O although it must be suspended", local.name));
        }
    }
    Ok(())
}
