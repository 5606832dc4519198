//! The agent of one volume on this node: a thread that observes the database, csvfs and the LUN, and executes the step that
//! [`csv_cluster::agent::next_step`] returns. Its own state is lost with csvd, which that function allows for.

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

const RETRY_MIN: Duration = Duration::from_millis(100);
/// Between a coordinator's checks of its key. A rejected write of its file system is reported to no process.
const VERIFY_EVERY: Duration = Duration::from_secs(1);
/// A step that takes longer counts as hung.
const STEP_LIMIT: Duration = Duration::from_secs(120);
/// `EX_SOFTWARE` of sysexits.h.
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
    rescans: growth::Rescans,
    state: Mutex<State>,
    woken: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug, Default)]
struct State {
    poked: bool,
    ended: bool,
    /// When the last round began.
    round_at: Option<Instant>,
    /// csvfs may do direct I/O, or coordinate.
    does_io: bool,
    is_settled: bool,
    report: VolumeReport,
    /// The thread has observed csvfs, so `report` is valid.
    has_report: bool,
    /// When the path was last reported as failed.
    path_failed_at: Option<Instant>,
    /// The path is stalled, and open files would survive the exit of csvfs that a fence may then cause.
    needs_fence_if_alone: bool,
    /// The stall is reported as a failed path for as long as it lasts.
    is_stall_a_failure: bool,
    /// What the device is, if not the LUN. csvfs has it open, so only a new agent clears this (see `arrivals`).
    wrong_disk: Option<String>,
}

impl Agent {
    pub(crate) fn new(
        name: &str,
        csvfs: Box<dyn Csvfs>,
        lun: Option<Box<dyn Lun>>,
        clock: Arc<dyn Clock>,
    ) -> Agent {
        let (rescans, state, woken, thread) = Default::default();
        Agent { name: name.to_owned(), csvfs, lun, clock, rescans, state, woken, thread }
    }

    pub(crate) fn start(self: &Arc<Self>, links: AgentLinks) -> Result<()> {
        let agent = self.clone();
        let thread = std::thread::Builder::new()
            .name(format!("agent-{}", self.name))
            .spawn(move || {
                if catch_unwind(AssertUnwindSafe(|| Worker::new(agent.clone(), links).run())).is_err() {
                    // Only this thread stops csvfs when the node is fenced. The next csvd adopts everything.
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

    pub(crate) fn wake(&self) {
        self.state.lock().poked = true;
        self.woken.notify_all();
    }

    /// Ends the thread, and waits for its present step.
    pub(crate) fn end(&self) {
        self.state.lock().ended = true;
        self.woken.notify_all();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // A panic there has been reported.
            let _ = thread.join();
        }
    }

    /// Whether csvfs last reported failed I/O.
    fn path_failed(&self, status: Option<&RoleStatus>) -> bool {
        match status {
            Some(status) => status.path_failed,
            None => self.report().path == PathState::Failed,
        }
    }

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

    /// Whether a write with an unknown outcome may still reach the LUN.
    pub(crate) fn may_write_late(&self) -> bool {
        let failed_at = self.state.lock().path_failed_at;
        self.path_failed(None)
            || failed_at.is_some_and(|at| self.clock.since(at) < Duration::from_millis(NO_ABORT_WAIT_MS))
    }

    /// How long the present step has taken, if that is too long.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        let state = self.state.lock();
        let silence = self.clock.since(state.round_at.filter(|_| !state.ended)?);
        (silence > STEP_LIMIT).then_some(silence)
    }

    /// Whether csvfs could do I/O when it was last observed.
    pub(crate) fn does_io(&self) -> bool {
        self.state.lock().does_io
    }

    /// Whether csvfs could be restarted immediately. After a start of csvd that takes a moment.
    pub(crate) fn is_settled(&self) -> bool {
        self.state.lock().is_settled
    }

    pub(crate) fn wrong_disk(&self) -> Option<String> {
        self.state.lock().wrong_disk.clone()
    }

    pub(crate) fn report(&self) -> VolumeReport {
        self.state.lock().report.clone()
    }

    /// `None` until csvfs was observed. A new csvd would otherwise report it as missing, and lose its volumes.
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

    /// A killed csvfs is gone before its mount, whose last writes must not meet a new key. A running owner keeps its mount.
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

    /// Whether csvfs has no I/O in flight, and starts none.
    pub(crate) fn is_quiet(&self) -> bool {
        match self.csvfs.status() {
            // Nothing is known about a csvfs that runs and does not respond.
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
    /// From the database, read before csvfs was queried.
    seen_online_epoch: Option<u64>,
    /// The incarnation and generation of the last key. It is never registered twice, which could undo a fence that this node's database
    /// does not show yet. If it is missing, the agent asks for the next generation.
    last: Option<(u64, u32)>,
    /// The disk heartbeat at the registration, until it is seen to advance.
    stood_at: Option<LifeSign>,
    sent_nodes: Option<(RoleKind, RoleOrder)>,
    /// Since when the owner's csvfs has been missing.
    closing: Option<Instant>,
    registrations: Registrations,
    /// The nodes with a hung csvfs that the coordinator here was told of, and in which epoch.
    sent_hung: (Epoch, Vec<NodeId>),
    /// The csvfs process that has responded.
    answered: Option<i32>,
    notes: Notes,
    verified: Instant,
    seen_keys: Instant,
    retry: Duration,
    failed: u32,
    /// The kind of step that these failures are of.
    failed_step: Option<std::mem::Discriminant<csv_cluster::agent::Step>>,
    /// Why the takeover keeps failing.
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
            sent_nodes: None,
            closing: None,
            registrations: Registrations::default(),
            sent_hung: (Epoch(0), Vec::new()),
            answered: None,
            notes: Notes::default(),
            verified: node.clock.now(),
            seen_keys: node.clock.now(),
            retry: RETRY_MIN,
            failed: 0,
            failed_step: None,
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
