//! The agent of one volume on this node: a thread that looks at the database, at csvfs and at what is registered on the
//! LUN, asks [`csv_cluster::agent::next_step`] what to do, and does it. It waits in between until something changes.
//!
//! What it knows by itself (the registered generation, who was fenced for the present take-over) is lost with csvd; the
//! decision function is made for that.

mod checks;
mod fence_test;
mod growth;
mod health;
mod last_key;
mod notify;
pub(crate) mod ports;
mod registrations;
mod round;
mod steps;
#[cfg(test)]
mod tests;

use super::copies::Notes;
use crate::network::routes::Routes;
use crate::node::{Callback, Clock, LocalNode, Proposer, Reports};
use crate::san::fencing::Fencing;
use anyhow::{Context, Result, bail};
use csv_cluster::agent::{Executor, NO_ABORT_WAIT_MS};
use csv_cluster::db::ClusterDb;
use csv_cluster::failover::{PathState, VolumeReport};
use csv_types::admin::{RoleKind, RoleOrder, RoleStatus};
use csv_types::{Epoch, LifeSign, NodeId};
use parking_lot::{Condvar, Mutex};
use ports::{Csvfs, Lun};
use registrations::Registrations;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Waits after steps that failed, doubling.
const RETRY_MIN: Duration = Duration::from_millis(100);
/// How often a coordinator looks whether its key is still on the LUN: its file system's I/O tells nobody.
const VERIFY_EVERY: Duration = Duration::from_secs(1);
/// No step takes so long.
const STEP_LIMIT: Duration = Duration::from_secs(120);
/// Exit status of a csvd with a fault in it (`EX_SOFTWARE` of sysexits.h).
const FAULT: i32 = 70;

/// The agent's access to the rest of the cluster.
#[derive(Clone)]
pub(crate) struct AgentLinks {
    pub(crate) node: LocalNode,
    pub(crate) proposer: Proposer,
    pub(crate) reports: Arc<Reports>,
    pub(crate) routes: Arc<Routes>,
    /// Called when [`Agent::report`] has changed.
    pub(crate) report_changed: Callback,
}

/// What other threads see of an agent.
pub(crate) struct Agent {
    name: String,
    csvfs: Box<dyn Csvfs>,
    /// `None` if this node has no path.
    lun: Option<Box<dyn Lun>>,
    clock: Arc<dyn Clock>,
    looks: growth::Looks,
    state: Mutex<State>,
    woken: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug, Default)]
struct State {
    poked: bool,
    ended: bool,
    /// When the thread last looked around.
    looked: Option<Instant>,
    /// csvfs may do direct I/O, or coordinate.
    does_io: bool,
    /// See [`is_settled`].
    is_settled: bool,
    report: VolumeReport,
    /// The thread has seen how csvfs is, so `report` says something.
    has_report: bool,
    /// When a report last said that the path had failed.
    path_failed_at: Option<Instant>,
    /// The path is stalled, and open files would survive the exit of csvfs that a fence may then cause.
    needs_fence_if_alone: bool,
    /// The stall is reported as a failed path for as long as it lasts.
    is_stall_a_failure: bool,
    /// What `device` is, if it is not the LUN. It stays so for this agent: csvfs has it open, and another agent is made when the LUN
    /// is there (see `arrivals`).
    wrong_disk: Option<String>,
}

impl Agent {
    pub(crate) fn new(
        name: &str,
        csvfs: Box<dyn Csvfs>,
        lun: Option<Box<dyn Lun>>,
        clock: Arc<dyn Clock>,
    ) -> Agent {
        let (looks, state, woken, thread) = Default::default();
        Agent { name: name.to_owned(), csvfs, lun, clock, looks, state, woken, thread }
    }

    /// Starts the thread.
    pub(crate) fn start(self: &Arc<Self>, links: AgentLinks) -> Result<()> {
        let agent = self.clone();
        let thread = std::thread::Builder::new()
            .name(format!("agent-{}", self.name))
            .spawn(move || {
                if catch_unwind(AssertUnwindSafe(|| Worker::new(agent.clone(), links).run())).is_err() {
                    // Without this thread nobody would stop csvfs when this node is fenced. A new csvd finds everything as it is.
                    tracing::error!(
                        volume = agent.name,
                        "internal error in csvd (see above); csvd exits and will be restarted"
                    );
                    std::process::exit(FAULT);
                }
            })
            .context("cannot start a thread")?;
        *self.thread.lock() = Some(thread);
        Ok(())
    }

    /// Something may have changed.
    pub(crate) fn wake(&self) {
        self.state.lock().poked = true;
        self.woken.notify_all();
    }

    /// Ends the thread, and waits for the step that it may be at.
    pub(crate) fn end(&self) {
        self.state.lock().ended = true;
        self.woken.notify_all();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // A panic there has been reported.
            let _ = thread.join();
        }
    }

    /// Has csvfs seen I/O fail, by its last word?
    fn path_failed(&self, status: Option<&RoleStatus>) -> bool {
        match status {
            Some(status) => status.path_failed,
            None => self.report().path == PathState::Failed,
        }
    }

    /// See [`super::hung_paths`].
    pub(crate) fn needs_fence_if_alone(&self) -> bool {
        self.state.lock().needs_fence_if_alone
    }

    pub(crate) fn report_path_failed(&self) {
        self.state.lock().is_stall_a_failure = true;
        self.wake();
    }

    /// Returns whether the path is stalled and is to be reported as failed.
    fn note_stall(&self, status: Option<&RoleStatus>) -> bool {
        let mut state = self.state.lock();
        // Without reservations a fence is only a wait, which aborts no write.
        state.needs_fence_if_alone =
            !state.report.cannot_fence && status.is_some_and(|status| status.path_stalled && status.outlives);
        state.is_stall_a_failure &= state.needs_fence_if_alone;
        state.is_stall_a_failure
    }

    /// May a write of this node whose outcome nobody knows still reach the LUN?
    pub(crate) fn may_write_late(&self) -> bool {
        let failed_at = self.state.lock().path_failed_at;
        self.path_failed(None)
            || failed_at.is_some_and(|at| self.clock.since(at) < Duration::from_millis(NO_ABORT_WAIT_MS))
    }

    /// For how long the thread has been at one step, if that is too long.
    pub(crate) fn stands_still(&self) -> Option<Duration> {
        let state = self.state.lock();
        let silence = self.clock.since(state.looked.filter(|_| !state.ended)?);
        (silence > STEP_LIMIT).then_some(silence)
    }

    /// Could csvfs do I/O, when it was last seen?
    pub(crate) fn does_io(&self) -> bool {
        self.state.lock().does_io
    }

    /// Could csvfs be started again at once if it ended now? After a start of csvd that takes a moment.
    pub(crate) fn is_settled(&self) -> bool {
        self.state.lock().is_settled
    }

    /// What the device is, if it is not the volume's LUN.
    pub(crate) fn wrong_disk(&self) -> Option<String> {
        self.state.lock().wrong_disk.clone()
    }

    /// What is told to the others.
    pub(crate) fn report(&self) -> VolumeReport {
        self.state.lock().report.clone()
    }

    /// The same, once there is something to tell. A csvd that has just started would say that csvfs is gone, and lose its volumes.
    pub(crate) fn first_report(&self) -> Option<VolumeReport> {
        let state = self.state.lock();
        state.has_report.then(|| state.report.clone())
    }

    fn wait(&self, limit: Duration) -> bool {
        let mut state = self.state.lock();
        let deadline = Instant::now() + limit;
        while !state.poked && !state.ended {
            if self.woken.wait_until(&mut state, deadline).timed_out() {
                break;
            }
        }
        state.poked = false;
        !state.ended
    }

    /// A csvfs that is killed is gone before its mount is: what the kernel still writes there must not find a new key. (An
    /// owner that goes on under a new csvd has its mount by right.)
    fn nothing_left(&self) -> Result<()> {
        let status = self.csvfs.status();
        let is_fine = |status: &RoleStatus| matches!(status.role, RoleKind::Owner { .. }) || status.has_claim;
        let Some(lun) = self.lun.as_ref().filter(|_| !status.as_ref().is_some_and(is_fine)) else {
            return Ok(());
        };
        let device = lun.path().display();
        match lun.user() {
            Ok(None) => Ok(()),
            Ok(Some(user)) => bail!("{device} is still in use here: {user}"),
            // Without a device there is no mount of it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            Err(error) => {
                Err(error).context(format!("cannot determine whether {device} is in use on this node"))
            }
        }
    }

    /// Is nothing of csvfs's I/O left, and none begun?
    pub(crate) fn is_quiet(&self) -> bool {
        match self.csvfs.status() {
            // Not there, or not answering: the first is quiet, the second cannot be known.
            None => self.csvfs.is_absent() && self.nothing_left().is_ok(),
            Some(status) => status.role == RoleKind::Nobody && status.suspended,
        }
    }
}

/// The agent's thread, and what only it knows.
struct Worker {
    node: LocalNode,
    proposer: Proposer,
    reports: Arc<Reports>,
    routes: Arc<Routes>,
    report_changed: Callback,
    agent: Arc<Agent>,
    name: String,
    fencing: Option<Box<dyn Fencing>>,
    executor: Executor,
    /// What the database said before the last look at csvfs.
    seen_online_epoch: Option<u64>,
    /// Incarnation and generation whose key this node registered last. Kept in `<run_dir>`, for the next csvd. A key is not
    /// registered a second time, because that could undo a fence that this node's database does not know of yet: when it
    /// is gone, the majority is asked for the next one.
    last: Option<(u64, u32)>,
    /// How far the disk had come when it was registered on, until it is seen to go on as the LUN does.
    stood_at: Option<LifeSign>,
    /// The nodes that csvfs knows of in its present role.
    told_nodes: Option<(RoleKind, RoleOrder)>,
    /// Since when csvfs of the owner is gone.
    closing: Option<Instant>,
    registrations: Registrations,
    /// The other nodes whose csvfs hangs, as the coordinator here knows them, and in which epoch.
    told_hung: (Epoch, Vec<NodeId>),
    /// The csvfs (its process) that has answered.
    answered: Option<i32>,
    /// Notes of the owner's signs of life.
    notes: Notes,
    verified: Instant,
    /// When the coordinator last looked at all keys.
    seen_keys: Instant,
    retry: Duration,
    /// Failed steps in a row.
    failed: u32,
    /// Why this node cannot take the volume that it is to own, since it has failed so often.
    cannot_take: Option<String>,
    last_error: String,
}

impl Worker {
    fn new(agent: Arc<Agent>, links: AgentLinks) -> Worker {
        let AgentLinks { node, proposer, reports, routes, report_changed } = links;
        let cluster = node.db.read().id;
        Worker {
            seen_online_epoch: None,
            fencing: None,
            executor: Executor::default(),
            last: last_key::read(&last_key::path(&node, &agent.name), cluster, node.me()),
            stood_at: None,
            told_nodes: None,
            closing: None,
            registrations: Registrations::default(),
            told_hung: (Epoch(0), Vec::new()),
            answered: None,
            notes: Notes::default(),
            verified: node.clock.now(),
            seen_keys: node.clock.now(),
            retry: RETRY_MIN,
            failed: 0,
            cannot_take: None,
            last_error: String::new(),
            name: agent.name.clone(),
            node,
            proposer,
            reports,
            routes,
            report_changed,
            agent,
        }
    }

    fn run(mut self) {
        let mut wait = Duration::ZERO;
        while self.agent.wait(wait) && !self.node.is_stopping() {
            wait = self.round();
        }
    }

    fn own_key(&self, db: &ClusterDb) -> Option<u64> {
        db.volumes.get(&self.name).and_then(|volume| db.key_of(volume, self.node.me()))
    }

    /// Whether the LUN has lost this node's key or refused its I/O.
    fn is_rejected(&self, status: Option<&RoleStatus>) -> bool {
        self.executor.is_key_lost() || status.is_some_and(|status| status.refused_by_lun)
    }
}
