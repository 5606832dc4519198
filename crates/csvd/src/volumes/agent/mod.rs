//! The agent of one volume on this node: a thread that looks at the database, at csvfs and at what is registered on the
//! LUN, asks [`csv_cluster::agent::next_step`] what to do, and does it. It waits in between until something changes.
//!
//! What it knows by itself (the registered generation, who was fenced for the present take-over) is lost with csvd; the
//! decision function is made for that.

mod fence_test;
mod growth;
mod health;
mod last_key;
mod registrations;

use super::copies::{Notes, WrongDisk};
use crate::engine::Engine;
use crate::node::proposer::{mark_key, mark_of};
use crate::san::fencing::Fencing;
use crate::san::{multipath, scanner};
use crate::supervisor::Supervisor;
use anyhow::{Context, Result, bail};
use csv_api_client::client::ClientError;
use csv_cluster::agent::{
    Effect, Executor, Local, NO_ABORT_WAIT_MS, Next, Order, Outcome, Role, Seen, Step, is_settled, may_start,
    next_step,
};
use csv_cluster::db::volume::health::may_register;
use csv_cluster::db::{ClusterDb, Command, Growth, VolumeSettings, check_key, parse_own_key};
use csv_cluster::failover::{PathState, VolumeReport};
use csv_lun::{Lun, LunOptions};
use csv_types::admin::{Answer, Request, RoleKind, RoleOrder, RoleStatus, TakeOrder};
use csv_types::{Epoch, LifeSign, NodeId, Reason};
use parking_lot::{Condvar, Mutex};
use registrations::Registrations;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Longest wait between looks at a csvfs that answers. It says when something has changed; this is for the case that its word
/// is lost, and to see whether it lives.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same while csvfs does not answer, or is of a release that says nothing, or this csvd has just started.
const LOOK_SOON: Duration = Duration::from_millis(250);
/// A csvfs that has lost its coordinator for so long, in milliseconds, has not only moved to another way to it.
const LINK_BROKEN_MS: u64 = 500;
/// Waits after steps that failed, doubling.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// Failures in a row that make an event.
const FAILURES_TOLD: u32 = 3;
/// For so long a csvfs that ended is given time to be unmounted.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// Orders take as long as journals and dirty pages do.
const ORDER_LIMIT: Duration = Duration::from_secs(60);
/// Proposals of this node.
const PROPOSE_LIMIT: Duration = Duration::from_secs(5);
/// How often a coordinator looks whether its key is still on the LUN: its file system's I/O tells nobody.
const VERIFY_EVERY: Duration = Duration::from_secs(1);
/// And how often whether keys are there that were taken away.
const KEYS_EVERY: Duration = Duration::from_secs(5);
/// No step takes so long.
const STEP_LIMIT: Duration = Duration::from_secs(120);
/// Exit status of a csvd with a fault in it (`EX_SOFTWARE` of sysexits.h).
const FAULT: i32 = 70;
/// A read that proves this node's path delays the agent's next step by at most this.
const PROOF_LIMIT: Duration = Duration::from_secs(1);
const NOT_REGISTERED: &str = "this node has not registered";

/// See the module.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) volume: Arc<Supervisor>,
    /// Where the LUN is on this node, if it has a path.
    pub(crate) device: Option<PathBuf>,
    pub(super) looks: growth::Looks,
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

/// What the thread knows.
struct Memory {
    fencing: Option<Fencing>,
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

impl Agent {
    pub(crate) fn new(volume: Arc<Supervisor>, device: Option<PathBuf>) -> Agent {
        Agent {
            volume,
            device,
            looks: growth::Looks::default(),
            state: Mutex::default(),
            woken: Condvar::new(),
            thread: Mutex::default(),
        }
    }

    /// Starts the thread.
    pub(crate) fn start(self: &Arc<Self>, engine: &Arc<Engine>) -> Result<()> {
        let (agent, engine) = (self.clone(), engine.clone());
        let waker = Arc::downgrade(self);
        self.volume.on_change(Box::new(move || {
            if let Some(agent) = waker.upgrade() {
                agent.wake();
            }
        }));
        let thread = std::thread::Builder::new()
            .name(format!("agent-{}", self.volume.name))
            .spawn(move || {
                if catch_unwind(AssertUnwindSafe(|| agent.run(&engine))).is_err() {
                    // Without this thread nobody would stop csvfs when this node is fenced. A new csvd finds everything as it is.
                    tracing::error!(
                        volume = agent.volume.name,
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

    /// csvfs has events, and may be something else than before.
    pub(crate) fn hear_news(&self) {
        self.volume.hear_news();
        self.wake();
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

    /// Reads the LUN if the owner has lost its path, as proof that this node could replace it.
    fn proves_path(&self, engine: &Engine) -> bool {
        let volume = engine.db.read().volumes.get(&self.volume.name).map(|volume| (volume.id, volume.owner));
        let (Some((id, Some(owner))), Some(device)) = (volume, &self.device) else { return false };
        let path = engine.reports.volume(owner, &self.volume.name).map(|report| report.path);
        path.is_some_and(|path| path != PathState::Good)
            && engine.volumes.scanner.carries_within(device, id, PROOF_LIMIT)
    }

    /// May a write of this node whose outcome nobody knows still reach the LUN?
    pub(crate) fn may_write_late(&self) -> bool {
        let failed_at = self.state.lock().path_failed_at;
        self.path_failed(None)
            || failed_at.is_some_and(|at| at.elapsed() < Duration::from_millis(NO_ABORT_WAIT_MS))
    }

    /// For how long the thread has been at one step, if that is too long.
    pub(crate) fn stands_still(&self) -> Option<Duration> {
        let state = self.state.lock();
        let silence = state.looked.filter(|_| !state.ended)?.elapsed();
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

    fn first_memory(&self, engine: &Engine) -> Memory {
        let cluster = engine.db.read().id;
        Memory {
            seen_online_epoch: None,
            fencing: None,
            executor: Executor::default(),
            last: last_key::read(&self.last_file(engine), cluster, engine.me()),
            stood_at: None,
            told_nodes: None,
            closing: None,
            registrations: Registrations::default(),
            told_hung: (Epoch(0), Vec::new()),
            answered: None,
            notes: Notes::default(),
            verified: Instant::now(),
            seen_keys: Instant::now(),
            retry: RETRY_MIN,
            failed: 0,
            cannot_take: None,
            last_error: String::new(),
        }
    }

    fn run(self: &Arc<Self>, engine: &Arc<Engine>) {
        let mut memory = self.first_memory(engine);
        let mut wait = Duration::ZERO;
        while self.wait(wait) {
            if engine.is_stopping() {
                return;
            }
            if engine.quorum.is_starting() {
                wait = LOOK_SOON;
                continue;
            }
            memory.seen_online_epoch =
                engine.db.read().volumes.get(&self.volume.name).map(|volume| volume.online_epoch());
            let status = self.status();
            {
                let mut state = self.state.lock();
                state.looked = Some(Instant::now());
                state.does_io = match &status {
                    Some(status) => !status.suspended,
                    None => !self.volume.is_absent(),
                };
            }
            self.note(engine, &mut memory, status.as_ref());
            self.verify(engine, &mut memory, status.as_ref());
            growth::look(engine, self);
            self.tell_offline(engine, status.as_ref());
            memory.registrations.tick(Instant::now());
            let step = self.decide(engine, &memory, status.as_ref());
            if self.tell_health(engine, &step, status.as_ref()) {
                wait = RETRY_MIN;
                continue;
            }
            memory.cannot_take.take_if(|_| !matches!(step, Step::Take { .. }));
            if step == Step::Wait {
                self.tell_news(engine, &mut memory, status.as_ref());
                wait = match status.map(|status| status.role) {
                    Some(RoleKind::Owner { .. }) => VERIFY_EVERY,
                    Some(RoleKind::Nobody | RoleKind::Follower { .. }) => LOOK_EVERY,
                    None => LOOK_SOON,
                };
                continue;
            }
            match self.act(engine, &mut memory, &step, status.as_ref()) {
                Ok(()) => {
                    memory.retry = RETRY_MIN;
                    memory.failed = 0;
                    memory.last_error.clear();
                    wait = Duration::ZERO;
                }
                Err(error) => {
                    self.remember_failure(engine, &mut memory, &step, &error);
                    wait = memory.retry;
                    memory.retry = (memory.retry * 2).min(RETRY_MAX);
                }
            }
        }
    }

    fn remember_failure(&self, engine: &Engine, memory: &mut Memory, step: &Step, error: &anyhow::Error) {
        let text = format!("{error:#}");
        memory.failed += 1;
        // A step that was overtaken succeeds, or is not wanted, the next time.
        if memory.failed < FAILURES_TOLD {
            return;
        }
        if matches!(step, Step::Take { .. }) {
            // The first text stays, because all nodes are told at each change.
            memory.cannot_take.get_or_insert_with(|| text.clone());
        }
        if text != memory.last_error {
            engine.event(&self.volume.name, "step-failed", format!("{}: {text}", name_of(step)));
            memory.last_error = text;
        }
    }

    /// csvfs has its role: tells it, and the cluster, what has changed besides.
    fn tell_news(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        self.tell_nodes(engine, memory, status);
        if let Err(error) = self.act(engine, memory, &Step::Wait, status) {
            tracing::debug!(%error, "csvfs is told again which nodes are down");
        }
        self.tell_hung(engine, memory, status);
        self.tell_registered(engine, memory, status);
        self.watch_disk(engine, memory, status);
        self.tell_wrong_disk(engine, status);
        self.tell_control(engine, status);
        self.note_sign(engine, memory, status);
        if let Some(command) = status.and_then(|status| growth::told(engine, &self.volume.name, status))
            && let Err(error) = self.propose(engine, command)
        {
            tracing::debug!(%error, "the cluster is told again that the volume has grown");
        }
    }

    /// Records what csvfs knows of its file system. True when `step` is a handover that must not happen.
    fn tell_health(&self, engine: &Engine, step: &Step, status: Option<&RoleStatus>) -> bool {
        // Nothing may delay the steps that stop I/O or fence.
        let may_wait = matches!(step, Step::Wait | Step::HandOver { .. } | Step::Close { .. });
        let Some(status) = status.filter(|_| may_wait) else { return false };
        let (name, me, now_unix_ms) = (&self.volume.name, engine.me(), engine.proposer.cluster_ms());
        let commands = {
            let db = engine.db.read();
            let record =
                status.health.iter().flat_map(|told| health::record(&db, name, told, me, now_unix_ms));
            record.chain(health::cancel_move(&db, name, status, me)).collect::<Vec<_>>()
        };
        // This node's database may lag behind these commands, so the step is chosen again.
        let must_wait = !commands.is_empty() && matches!(step, Step::HandOver { .. });
        if let Err(error) = commands.into_iter().try_for_each(|command| self.propose(engine, command)) {
            tracing::debug!(%error, "the state of the file system is reported again");
        }
        must_wait
    }

    /// What csvfs is, if it answers.
    fn status(&self) -> Option<RoleStatus> {
        self.volume.pid()?;
        match self.volume.look(&Request::RoleStatus { volume: self.volume.name.clone() }) {
            Ok(Answer::Role { status }) => Some(status),
            Ok(_) | Err(_) => None,
        }
    }

    fn note(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        if status.is_none() && self.is_closing(engine, memory) {
            return;
        }
        let (wrong_disk, is_given_up) = (self.wrong_disk(), self.note_stall(status));
        let path = match (&self.device, status.map(|status| &status.mode.reason)) {
            (None, _) | (_, Some(Reason::NoDiskConnectivity)) => PathState::None,
            _ if wrong_disk.is_some() => PathState::None,
            (_, Some(_)) if is_given_up || self.path_failed(status) => PathState::Failed,
            (Some(_), _) => PathState::Good,
        };
        if status.is_some() {
            (memory.closing, memory.answered) = (None, self.volume.pid());
        }
        let report = VolumeReport {
            path,
            csvfs: status.is_some(),
            role_epoch: match status.map(|status| status.role) {
                Some(RoleKind::Owner { epoch }) => epoch.0,
                Some(RoleKind::Nobody | RoleKind::Follower { .. }) | None => 0,
            },
            seen_online_epoch: memory.seen_online_epoch,
            problem: wrong_disk.or_else(|| memory.cannot_take.clone().filter(|_| path != PathState::None)),
            life_sign: status.and_then(|status| status.life_sign),
            hangs: self.hangs(memory, status),
            lost_coordinator: status.is_some_and(has_lost_coordinator),
            path_stalled: status.is_some_and(|status| status.path_stalled),
            reads_lun: Some(path == PathState::Good && self.proves_path(engine)),
            cannot_fence: matches!(memory.fencing, Some(Fencing::Leases)),
        };
        let changed = {
            let mut state = self.state.lock();
            let is_first = !std::mem::replace(&mut state.has_report, true);
            let changed = is_first || state.report != report;
            if state.report.path == PathState::Failed {
                state.path_failed_at = Some(Instant::now());
            }
            state.report = report;
            changed
        };
        if changed {
            engine.report_changed();
        }
    }

    /// csvfs of the owner ended: the others are told when the file system is closed, so that nobody is fenced for
    /// nothing. Not for ever.
    fn is_closing(&self, engine: &Engine, memory: &mut Memory) -> bool {
        let owns = {
            let db = engine.db.read();
            db.volumes.get(&self.volume.name).is_some_and(|volume| volume.owner == Some(engine.me()))
        };
        if !owns {
            memory.closing = None;
            return false;
        }
        memory.closing.get_or_insert_with(Instant::now).elapsed() < CLOSE_LIMIT
    }

    fn decide(&self, engine: &Engine, memory: &Memory, status: Option<&RoleStatus>) -> Step {
        let db = engine.db.read();
        let Some(volume) = db.volumes.get(&self.volume.name) else { return Step::Wait };
        let local = Local {
            me: engine.me(),
            incarnation: engine.incarnation(),
            cut_off: engine.quorum.cut_off(),
            path: self.device.is_some()
                && !memory.registrations.is_paused()
                && self.state.lock().wrong_disk.is_none()
                && status.is_none_or(|status| {
                    status.unregistered || status.mode.reason != Reason::NoDiskConnectivity
                }),
            role: match status.map(|status| status.role) {
                None if self.volume.is_absent() => Role::Gone,
                None => Role::Silent,
                Some(RoleKind::Nobody) => Role::Nobody,
                Some(RoleKind::Owner { epoch }) => Role::Owner(epoch),
                Some(RoleKind::Follower { epoch, owner }) => Role::Follower(epoch, owner),
            },
            suspended: status.is_some_and(|status| status.suspended),
            fenced: is_rejected(memory, status),
            registered: memory.executor.registered(),
            fenced_others: memory.executor.fenced_for(volume.epoch),
            has_successor: self.volume.has_successor(),
        };
        let step = next_step(&db, volume, &local);
        self.state.lock().is_settled = is_settled(&db, volume, &local);
        if local.role == Role::Gone && may_start(&db, volume, &local) {
            drop(db);
            engine.volumes.update_directories(engine);
            self.volume.permit();
        }
        step
    }

    /// Is the coordinator's key still there?
    fn verify(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        let owns = matches!(status.map(|status| status.role), Some(RoleKind::Owner { .. }));
        if !owns || memory.executor.registered().is_none() || memory.verified.elapsed() < VERIFY_EVERY {
            return;
        }
        memory.verified = Instant::now();
        let key = {
            let db = engine.db.read();
            db.volumes.get(&self.volume.name).and_then(|volume| db.key_of(volume, engine.me()))
        };
        let (Some(key), Some(fencing), Some(device)) = (key, &mut memory.fencing, &self.device) else {
            return;
        };
        let has_key = fencing.has_key(key);
        if has_key.is_none() {
            fencing.open_anew(device);
        } else if has_key == Some(false) {
            memory.executor.lose_key();
        } else if memory.seen_keys.elapsed() >= KEYS_EVERY {
            memory.seen_keys = Instant::now();
            let checked = fencing
                .keep_reserved(key)
                .and_then(|holder| self.fence_leftovers(engine, fencing, key, holder));
            if let Err(error) = checked {
                tracing::warn!(volume = self.volume.name, "cannot check the keys on the LUN: {error:#}");
            }
        }
    }

    /// Removes the keys that have outlived a fence or their session. `holder` is the key that holds the reservation.
    fn fence_leftovers(
        &self,
        engine: &Engine,
        fencing: &Fencing,
        own: u64,
        holder: Option<u64>,
    ) -> Result<()> {
        let Outcome::Keys(keys) = fencing.read_keys()? else { return Ok(()) };
        let name = &self.volume.name;
        let (mut victims, superseded) = {
            let db = engine.db.read();
            let Some(volume) = db.volumes.get(name) else { return Ok(()) };
            (db.returned_keys(volume, &keys), holder.filter(|&key| db.is_superseded(volume, key, &keys)))
        };
        if !victims.is_empty() {
            let text = format!("{} fenced keys have reappeared on the LUN; removing them", victims.len());
            engine.event(name, "fence", text);
        }
        // Linux's target refuses a node's writes and preempts while an earlier session of that node holds the reservation.
        if let Some(key) = superseded.filter(|key| !victims.contains(key)) {
            let text = format!("a node's earlier key {key:#x} still holds the reservation; taking it over");
            engine.event(name, "fence", text);
            victims.push(key);
        }
        if victims.is_empty() {
            return Ok(());
        }
        fencing.preempt(own, &victims).map(drop)
    }

    /// Carries a step out. `status` is what csvfs was when the step was chosen.
    fn act(
        &self,
        engine: &Engine,
        memory: &mut Memory,
        step: &Step,
        status: Option<&RoleStatus>,
    ) -> Result<()> {
        let registers = matches!(step, Step::Register { .. });
        if registers && !memory.registrations.may_try(Instant::now()) {
            return Ok(());
        }
        if matches!(step, Step::Suspend { .. })
            && is_rejected(memory, status)
            && memory.registrations.rejected(Instant::now())
        {
            let text = "the LUN keeps rejecting this node right after it registers; redirecting I/O between further attempts. \
                        Check the node's sessions and the reservation on the array";
            engine.event(&self.volume.name, "not-registered", text.to_owned());
        }
        if registers && self.has_superseded_repair(engine)? {
            bail!("a repair that no longer has the volume to itself is still running on this node");
        }
        if registers || matches!(step, Step::Admit { .. }) {
            if let Some(owner) = engine.untold(&self.volume.name) {
                bail!("{owner} has not reported the volume's state yet");
            }
            if self.refuse_wrong_disk(engine) {
                return Ok(());
            }
            memory.stood_at = self.device.as_deref().and_then(scanner::sign_of);
        }
        if let (Step::Take { epoch, .. }, Some(why)) = (step, self.wrong_disk()) {
            let (name, node, epoch) = (self.volume.name.clone(), engine.me(), *epoch);
            return self.propose(engine, Command::VolumeStartFailed { name, epoch, node, why });
        }
        // Before the key is noted, so that a refusal does not use up an admission.
        let tested = match (step, &self.device) {
            (Step::Register { generation }, Some(device)) => {
                fence_test::before_registration(engine, &self.volume.name, device, *generation)
            }
            _ => Ok(()),
        };
        let done = tested.and_then(|()| self.execute(engine, memory, step, status));
        if registers {
            self.count_registrations(engine, memory, &done);
        }
        done
    }

    /// The other node's claim precedes this node's admission in the log, so the local database shows it.
    fn has_superseded_repair(&self, engine: &Engine) -> Result<bool> {
        let name = &self.volume.name;
        let is_running = csv_lun::repair_lock::is_held(&engine.config.run_dir, name)
            .context("cannot determine whether a repair is running on this node")?;
        Ok(!may_register(&engine.db.read(), name, engine.me(), is_running))
    }

    /// A LUN that cannot be registered on is done without for a while.
    fn count_registrations(&self, engine: &Engine, memory: &mut Memory, registered: &Result<()>) {
        match registered {
            Ok(()) => memory.registrations.succeeded(Instant::now()),
            Err(error) => {
                if memory.registrations.failed(Instant::now()) {
                    let text = format!("continuing without the LUN until registration succeeds: {error:#}");
                    engine.event(&self.volume.name, "not-registered", text);
                }
            }
        }
    }

    /// Does what the executor says, one thing after the other.
    fn execute(
        &self,
        engine: &Engine,
        memory: &mut Memory,
        step: &Step,
        status: Option<&RoleStatus>,
    ) -> Result<()> {
        let mut next = self.ask(engine, memory, status, |executor, seen| executor.begin(step, seen))?;
        loop {
            match next {
                Next::Done => return Ok(()),
                Next::Failed(why) => bail!(why),
                Next::Do(effect) => {
                    let outcome = self.perform(engine, memory, effect);
                    let status = self.status();
                    next = self.ask(engine, memory, status.as_ref(), |executor, seen| {
                        executor.answer(outcome, seen)
                    })?;
                }
            }
        }
    }

    /// Asks the executor, with what is the case now.
    fn ask(
        &self,
        engine: &Engine,
        memory: &mut Memory,
        status: Option<&RoleStatus>,
        ask: impl FnOnce(&mut Executor, &Seen<'_>) -> Next,
    ) -> Result<Next> {
        let db = engine.db.read();
        let seen = Seen {
            db: &db,
            volume: db.volumes.get(&self.volume.name).context("the volume no longer exists")?,
            me: engine.me(),
            incarnation: engine.incarnation(),
            now_ms: engine.quorum.now_ms(),
            noted: memory.last,
            owns: status.and_then(|status| match status.role {
                RoleKind::Owner { epoch } => Some(epoch),
                RoleKind::Nobody | RoleKind::Follower { .. } => None,
            }),
            in_use: status.is_some_and(|status| !status.suspended && !status.refused_by_lun),
            path_failed: self.path_failed(status),
            broken: status.is_some_and(|status| status.broken),
        };
        Ok(ask(&mut memory.executor, &seen))
    }

    fn perform(&self, engine: &Engine, memory: &mut Memory, effect: Effect) -> Outcome {
        self.try_perform(engine, memory, effect).unwrap_or_else(|error| Outcome::Failed(format!("{error:#}")))
    }

    fn try_perform(&self, engine: &Engine, memory: &mut Memory, effect: Effect) -> Result<Outcome> {
        match effect {
            Effect::SeeNothingLeft => self.nothing_left()?,
            Effect::SeeClosed { epoch } => self.see_closed(engine, epoch)?,
            Effect::Propose(command) => self.propose(engine, *command)?,
            Effect::Confirm => self.confirm(engine)?,
            Effect::Order(order) => return Ok(self.carry_out(engine, memory, order)),
            Effect::NoteKey { key } => {
                memory.last = Some(key);
                let cluster = engine.db.read().id;
                last_key::write(&self.last_file(engine), cluster, engine.me(), key)?;
            }
            // Opened anew: there may be other paths now.
            Effect::LookForKey { key } => {
                return Ok(memory.fencing.insert(self.reservations()?).look_for(key));
            }
            Effect::Register { key, generation } => {
                let (id, me) = (engine.db.read().id, engine.me());
                let older =
                    |key| parse_own_key(id, key).is_some_and(|(node, of)| node == me && of < generation);
                if let Some(note) = memory.fencing.insert(self.reservations()?).register(key, older)? {
                    engine.event(&self.volume.name, "reservation", note);
                }
                if let Some(device) = &self.device {
                    multipath::registered(engine, &self.volume.name, device, key);
                }
            }
            Effect::Unregister { key } => {
                if let Some(device) = &self.device {
                    multipath::forget_key(device);
                    self.reservations()?.unregister(key)?;
                }
            }
            Effect::ReadKeys => return self.read_keys(memory),
            Effect::Preempt { own, victims } => return self.preempt(engine, memory, own, &victims),
            Effect::Wait { ms } => std::thread::sleep(Duration::from_millis(ms)),
        }
        Ok(Outcome::Done)
    }

    /// The paths by which this node has registered may be gone, and others have come since.
    fn read_keys(&self, memory: &mut Memory) -> Result<Outcome> {
        let fencing = memory.fencing.as_mut().context(NOT_REGISTERED)?;
        match (fencing.read_keys(), &self.device) {
            (Err(_), Some(device)) => {
                fencing.open_anew(device);
                fencing.read_keys()
            }
            (read, _) => read,
        }
    }

    fn reservations(&self) -> Result<Fencing> {
        Fencing::open(self.device.as_ref().context("there is no path to the LUN")?)
    }

    fn preempt(&self, engine: &Engine, memory: &Memory, own: u64, victims: &[u64]) -> Result<Outcome> {
        let outcome = memory.fencing.as_ref().context(NOT_REGISTERED)?.preempt(own, victims)?;
        if outcome == (Outcome::Preempted { landed: false }) {
            let text = format!(
                "the storage may not have aborted in-flight I/O; waiting {} s for it",
                NO_ABORT_WAIT_MS / 1000
            );
            engine.event(&self.volume.name, "fence", text);
        }
        Ok(outcome)
    }

    fn order(&self, order: RoleOrder) -> Result<()> {
        let request = Request::Role { volume: self.volume.name.clone(), order };
        let answer = self.volume.ask(&request, ORDER_LIMIT)?;
        let Answer::Ok = answer else { bail!("unexpected reply from csvfs: {answer:?}") };
        Ok(())
    }

    /// Has csvfs do what the executor wants.
    fn carry_out(&self, engine: &Engine, memory: &Memory, order: Order) -> Outcome {
        let takes = matches!(order, Order::Take { .. });
        let done = match order {
            Order::Suspend { reason } => self.order(RoleOrder::Suspend { reason }),
            Order::HandOver { epoch } => self.order(RoleOrder::HandOver { epoch }),
            Order::Gone { epoch, nodes } => self.order(RoleOrder::Gone { epoch, nodes }),
            Order::Follow { epoch, owner } => {
                self.follow(engine, epoch, owner, memory.registrations.is_paused())
            }
            Order::Take { epoch, gone, certain } => {
                self.order(RoleOrder::Take(self.take_order(engine, epoch, gone, certain)))
            }
        };
        let Err(error) = done else { return Outcome::Done };
        let why = format!("{error:#}");
        if takes {
            engine.event(&self.volume.name, "take-failed", why.clone());
        }
        if matches!(error.downcast_ref::<ClientError>(), Some(ClientError::Refused(_))) {
            return Outcome::Refused(why);
        }
        Outcome::Failed(format!("the outcome of a command sent to csvfs is unknown: {why}"))
    }

    fn propose(&self, engine: &Engine, command: Command) -> Result<()> {
        engine.proposer.propose_blocking(command, PROPOSE_LIMIT)?;
        Ok(())
    }

    fn follow(&self, engine: &Engine, epoch: Epoch, owner: NodeId, unregistered: bool) -> Result<()> {
        let (owner, nodes) = {
            let nodes = engine.routes.node_configs(&engine.db.read());
            (nodes.iter().find(|node| node.id == owner).cloned(), nodes)
        };
        let owner = owner.context("the owner is not a member of the cluster")?;
        let (key, wrong_disk) = (self.key(engine), self.wrong_disk());
        self.order(RoleOrder::Follow { epoch, owner, nodes, key, unregistered, wrong_disk })
    }

    /// A copy of the LUN is never registered on, nor used. True when the device is one, or another volume's.
    fn refuse_wrong_disk(&self, engine: &Engine) -> bool {
        let volume = engine.db.read().volumes.get(&self.volume.name).cloned();
        let (Some(device), Some(volume)) = (&self.device, volume) else { return false };
        let Some(WrongDisk { what, to_do, stands_at }) = engine.wrong_disk(&volume, device) else {
            return false;
        };
        let text = format!("{what}: {to_do}. Until then, this node's I/O is redirected through the owner");
        engine.event(&self.volume.name, "wrong-disk", text);
        self.state.lock().wrong_disk = Some(what);
        if let Some(sign) = stands_at {
            // So that the copy is known for one also when nobody owns the volume any more.
            self.note_come(engine, LifeSign { beat: sign.beat + 1, ..sign });
        }
        true
    }

    /// A copy that was made a moment before it was registered on stood where the volume was, by the owner's last word. It is known
    /// soon: only the LUN goes on.
    fn watch_disk(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        let follows = matches!(status.map(|status| status.role), Some(RoleKind::Follower { .. }));
        let (Some(before), Some(device), true) = (memory.stood_at, &self.device, follows) else { return };
        if scanner::sign_of(device).is_some_and(|now| now > before) || self.refuse_wrong_disk(engine) {
            memory.stood_at = None;
        }
    }

    /// A csvfs that an earlier csvd started may use the disk.
    fn tell_wrong_disk(&self, engine: &Engine, status: Option<&RoleStatus>) {
        let Some(RoleStatus { role: RoleKind::Follower { epoch, owner }, mode, .. }) = status else { return };
        if mode.reason == Reason::None
            && self.wrong_disk().is_some()
            && let Err(error) = self.follow(engine, *epoch, *owner, false)
        {
            tracing::debug!(%error, "csvfs is told again that its disk is not the LUN");
        }
    }

    /// Which way the control protocol is to take is chosen by the administrator, for the volume.
    fn tell_control(&self, engine: &Engine, status: Option<&RoleStatus>) {
        let Some(has) = status.map(|status| status.control) else { return };
        let by = VolumeSettings::of(&engine.db.read(), &self.volume.name).control;
        if by != has
            && let Err(error) = self.order(RoleOrder::Control { by })
        {
            tracing::debug!(%error, "csvfs is told again which way the control protocol is to take");
        }
    }

    /// Programs wait for the next owner of a volume that has lost its own, but not for one that the administrator has taken offline.
    fn tell_offline(&self, engine: &Engine, status: Option<&RoleStatus>) {
        let Some(has) = status.map(|status| status.offline) else { return };
        let on = {
            let db = engine.db.read();
            let volume = db.volumes.get(&self.volume.name);
            volume.is_some_and(|volume| !volume.want_online && !volume.state.owned())
        };
        if on != has
            && let Err(error) = self.order(RoleOrder::Offline { on })
        {
            tracing::debug!(%error, "csvfs is told again whether the volume is offline by order");
        }
    }

    /// The next owner must know how far this one has come, whatever becomes of it. See [`super::copies`].
    fn note_sign(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        let Some(sign) = status.and_then(|status| status.life_sign) else { return };
        if let Some(sign) = memory.notes.due(sign, Instant::now()) {
            self.note_come(engine, sign);
        }
    }

    fn note_come(&self, engine: &Engine, sign: LifeSign) {
        // One that is lost is made up for by the next.
        if let Some(command) = engine.note_sign(&self.volume.name, sign)
            && let Err(error) = self.propose(engine, command)
        {
            tracing::debug!(%error, "how far the volume has come is not noted");
        }
    }

    /// Does csvfs run and not answer, although it has answered before?
    fn hangs(&self, memory: &Memory, status: Option<&RoleStatus>) -> bool {
        status.is_none() && memory.answered.is_some() && memory.answered == self.volume.pid()
    }

    /// The coordinator here need not wait for a csvfs that hangs, by the word of its csvd.
    fn tell_hung(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        let Some(RoleKind::Owner { epoch }) = status.map(|status| status.role) else { return };
        let now = (epoch, engine.reports.hung_nodes(&self.volume.name));
        if memory.told_hung != now && self.order(RoleOrder::Hung { epoch, nodes: now.1.clone() }).is_ok() {
            memory.told_hung = now;
        }
    }

    /// Tells csvfs when it need not do without the LUN any more.
    fn tell_registered(&self, engine: &Engine, memory: &Memory, status: Option<&RoleStatus>) {
        let Some(RoleStatus { role: RoleKind::Follower { epoch, owner }, unregistered: true, .. }) = status
        else {
            return;
        };
        if memory.executor.registered().is_some()
            && let Err(error) = self.follow(engine, *epoch, *owner, false)
        {
            tracing::debug!(%error, "csvfs is told again that the LUN can be used");
        }
    }

    /// A csvfs that is killed is gone before its mount is: what the kernel still writes there must not find a new key. (An
    /// owner that goes on under a new csvd has its mount by right.)
    fn nothing_left(&self) -> Result<()> {
        let status = self.status();
        let is_fine = |status: &RoleStatus| matches!(status.role, RoleKind::Owner { .. }) || status.has_claim;
        match (&self.device, status.as_ref().is_some_and(is_fine)) {
            (Some(device), false) => {
                let user = match csv_lun::is_mounted(device) {
                    Ok(user) => user,
                    // Without a device there is no mount of it.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                    Err(error) => {
                        return Err(error).with_context(|| {
                            format!("cannot determine whether {} is in use on this node", device.display())
                        });
                    }
                };
                user.map_or(Ok(()), |user| bail!("{} is still in use here: {user}", device.display()))
            }
            (Some(_), true) | (None, _) => Ok(()),
        }
    }

    fn last_file(&self, engine: &Engine) -> PathBuf {
        engine.config.run_dir.join(format!("{}.registered", self.volume.name))
    }

    /// What had been decided until now is known here when a command that is given now is applied here.
    fn confirm(&self, engine: &Engine) -> Result<()> {
        let property = mark_key(engine.me());
        let mark = engine.proposer.next_mark();
        let mut changes = engine.db.changes();
        let value = Some(format!("{} {mark}", engine.incarnation()));
        self.propose(engine, Command::Property { key: property.clone(), value })?;
        let deadline = tokio::time::Instant::now() + PROPOSE_LIMIT;
        // Those of other volumes are given after this one when they are greater.
        while engine.db.read().properties.get(&property).is_none_or(|value| mark_of(value) < mark) {
            let change = async { tokio::time::timeout_at(deadline, changes.changed()).await };
            let waited = engine.runtime.block_on(change);
            waited.context("this node's database lags behind")??;
        }
        Ok(())
    }

    fn take_order(&self, engine: &Engine, epoch: Epoch, gone: Vec<NodeId>, certain: bool) -> TakeOrder {
        let db = engine.db.read();
        let settings = VolumeSettings::of(&db, &self.volume.name);
        TakeOrder {
            epoch,
            volume_id: db.volumes.get(&self.volume.name).map(|volume| volume.id),
            key: self.volume_key(engine, &db),
            nodes: engine.routes.node_configs(&db),
            feature_level: db.feature_level,
            gone,
            certain,
            check: db.properties.contains_key(&check_key(&self.volume.name)),
            grow: match db.growth(&self.volume.name) {
                Some(Growth::Wanted { after, lun_bytes }) if epoch > after => Some(lun_bytes),
                _ => None,
            },
            redirect_all: settings.redirect_all,
            redirect_nodes: settings.redirect_nodes.into_iter().collect(),
            maintenance: settings.maintenance,
        }
    }

    fn key(&self, engine: &Engine) -> Option<u64> {
        self.volume_key(engine, &engine.db.read())
    }

    fn volume_key(&self, engine: &Engine, db: &ClusterDb) -> Option<u64> {
        db.volumes.get(&self.volume.name).and_then(|volume| db.key_of(volume, engine.me()))
    }

    /// The kernel unmounts when the process that had the mount is gone, and writes what is dirty; that is waited for.
    fn see_closed(&self, engine: &Engine, epoch: Epoch) -> Result<()> {
        let Some(device) = &self.device else { return Ok(()) };
        let has_claim = self.status().is_some_and(|status| status.has_claim);
        if let Some(user) = csv_lun::is_mounted(device)?.filter(|_| !has_claim) {
            bail!("{} is still in use: {user}", device.display());
        }
        // A file system that was shut down like in a power cut is not clean, and has no note any more.
        let note = engine.config.state_dir.join(format!("{}.mounted", self.volume.name));
        if self.volume.is_absent() && note.exists() {
            let lun = Lun::open(device, LunOptions::default())?;
            csv_lun::label::mark_unused(&lun, epoch)?;
        }
        Ok(())
    }

    /// Who is in the cluster, for a csvfs that has its role already.
    fn tell_nodes(&self, engine: &Engine, memory: &mut Memory, status: Option<&RoleStatus>) {
        let role = match status.map(|status| status.role) {
            Some(role @ (RoleKind::Owner { .. } | RoleKind::Follower { .. })) => role,
            Some(RoleKind::Nobody) | None => return,
        };
        let now = {
            let db = engine.db.read();
            (
                role,
                RoleOrder::Nodes { nodes: engine.routes.node_configs(&db), feature_level: db.feature_level },
            )
        };
        if memory.told_nodes.as_ref() != Some(&now) && self.order(now.1.clone()).is_ok() {
            memory.told_nodes = Some(now);
        }
        let listen = engine.own_addresses(&engine.db.read());
        if let Some(listens) = status.map(|status| &status.listens)
            && !listen.iter().all(|addr| listens.contains(addr))
            && let Err(error) = self.order(RoleOrder::Listen { at: listen })
        {
            tracing::debug!(%error, "csvfs is told again where to listen");
        }
    }

    /// Is nothing of csvfs's I/O left, and none begun?
    pub(crate) fn is_quiet(&self) -> bool {
        match self.status() {
            // Not there, or not answering: the first is quiet, the second cannot be known.
            None => self.volume.is_absent() && self.nothing_left().is_ok(),
            Some(status) => status.role == RoleKind::Nobody && status.suspended,
        }
    }
}

fn name_of(step: &Step) -> &'static str {
    match step {
        Step::Wait => "waiting",
        Step::Suspend { .. } => "stopping I/O",
        Step::Admit { .. } => "being admitted",
        Step::Register { .. } => "registering on the LUN",
        Step::Take { .. } => "taking ownership of the volume",
        Step::TellOnline { .. } => "reporting the volume online",
        Step::Withdraw { .. } => "unregistering the key",
        Step::Fence { .. } => "fencing",
        Step::HandOver { .. } => "handing the volume over",
        Step::Close { .. } => "closing the file system",
        Step::Follow { .. } => "following the owner",
    }
}

/// Whether the LUN has lost this node's key or refused its I/O.
fn is_rejected(memory: &Memory, status: Option<&RoleStatus>) -> bool {
    memory.executor.is_key_lost() || status.is_some_and(|status| status.refused_by_lun)
}

fn has_lost_coordinator(status: &RoleStatus) -> bool {
    let follows = matches!(status.role, RoleKind::Follower { .. });
    follows && status.link_broken_ms.is_some_and(|broken_ms| broken_ms >= LINK_BROKEN_MS)
}
