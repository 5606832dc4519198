//! Sends the roster from the leader to each remote destination of a schedule for VMs.
//!
//! A roster is complete, so it can be lost or repeated. One that arrives late, from an earlier leader, is corrected by the next.

use super::schedule::Plan;
use super::{replicas, roster};
use crate::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Backend, Result};
use csv_api_client::model::SiteRoster;
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::Operation;
use csv_file_helper::replication::{Destination, LinkJob};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const REPEAT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(10);

/// The last attempt for one destination. Each has its own thread, so that one that hangs delays no other.
#[derive(Default)]
struct Attempt {
    roster: SiteRoster,
    next_at: Option<Instant>,
    thread: Option<JoinHandle<Result<()>>>,
    has_failed: bool,
}

#[derive(Default)]
pub(super) struct RosterSender {
    attempts: BTreeMap<String, Attempt>,
}

fn destinations(db: &ClusterDb) -> BTreeSet<String> {
    let specs = Plan::all(db).into_iter().map(|plan| plan.definition.spec);
    specs
        .filter(|spec| spec.vm.is_some() || spec.has_members())
        .filter_map(|spec| spec.replicate_to)
        .filter(|to| to.parse::<Destination>().is_ok_and(|to| to.host.is_some()))
        .collect()
}

impl RosterSender {
    /// Starts what is due. Never waits for a destination.
    pub(super) fn poll(&mut self, node: &Arc<dyn Backend>, db: &ClusterDb) {
        let destinations = destinations(db);
        self.attempts.retain(|to, _| destinations.contains(to));
        if destinations.is_empty() {
            return;
        }
        let roster = roster::of(db);
        for to in destinations {
            self.attempts.entry(to.clone()).or_default().poll(node, to, &roster);
        }
    }
}

impl Attempt {
    fn poll(&mut self, node: &Arc<dyn Backend>, to: String, roster: &SiteRoster) {
        if let Some(Ok(outcome)) = self.thread.take_if(|thread| thread.is_finished()).map(JoinHandle::join) {
            if let (Err(problem), false) = (&outcome, self.has_failed) {
                let why = &problem.detail;
                node.event(
                    "snapshot-failed",
                    format!("the states of the VMs were not sent to {to}, and will be retried: {why}"),
                );
            }
            self.has_failed = outcome.is_err();
            self.next_at = Some(Instant::now() + if self.has_failed { RETRY } else { REPEAT });
        }
        let is_due =
            self.next_at.is_none_or(|at| Instant::now() >= at) || !self.has_failed && self.roster != *roster;
        if self.thread.is_some() || !is_due {
            return;
        }
        self.roster.clone_from(roster);
        let (node, roster) = (node.clone(), roster.clone());
        let send = move || {
            let job = LinkJob::Report { link: replicas::link(&*node, &to)?, roster };
            in_helper(&*node, "", Operation::Replication(Box::new(job)), SHORT_LIMIT_S)
        };
        self.next_at = None;
        self.thread = std::thread::Builder::new().name("roster".into()).spawn(send).ok();
    }
}
