//! The disk witness on this node: a thread that drives [`csv_cluster::witness`] with the real LUN.
//!
//! A node challenges when it leads and the witness does not reply, or when it hears no leader. Every node also tries occasionally, in case
//! the leader has no path; a live holder keeps the LUN. A holder without quorum for [`USELESS`] releases it for a while.
//!
//! Any failure on the LUN stops the voter, and the next attempt takes `challenge_ms`. The thread releases the LUN when the node stops.

use super::effects::Running;
use super::lun::{WitnessLun, is_witness};
use crate::consensus::transport::WitnessSlot;
use crate::node::{FailureDetector, LocalNode, boot_ms};
use crate::san::scanner;
use anyhow::{Context, Result, bail};
use csv_cluster::db::Witness as Config;
use csv_cluster::quorum::VoterId as Voter;
use csv_cluster::timers::{Timers, WITNESS_RETRY_MS, WITNESS_SILENT_MS};
use csv_cluster::witness::{Effect, Input, Op, Outcome, Reason, RoleKind, Timing, Witness};
use csv_raft::{OpenStorage, Role};
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use uuid::Uuid;

const TICK_MAX: Duration = Duration::from_millis(100);
const TICK_MIN: Duration = Duration::from_millis(10);
const PAUSE: Duration = Duration::from_millis(WITNESS_RETRY_MS);
const FAILED_PAUSE: Duration = Duration::from_secs(5);
/// A holder without quorum for this long releases the witness, and does not challenge for as long.
const USELESS: Duration = Duration::from_secs(20);
const FIND_EVERY: Duration = Duration::from_secs(5);
const STOP_LIMIT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) enum Message {
    Done {
        op: Op,
        outcome: Outcome,
        storage: Option<Box<OpenStorage>>,
    },
    /// The voter needs a verification before it replies.
    Request(oneshot::Sender<bool>),
    /// The voter has failed.
    VoterEnded {
        tenure: u64,
        why: String,
    },
    /// The database has changed, and may name another witness.
    DbChanged,
    /// Releases the LUN, and ends the thread.
    Stop(oneshot::Sender<()>),
}

/// What other threads see of the disk witness.
#[derive(Debug)]
pub(crate) struct DiskWitness {
    pub(super) messages: Sender<Message>,
    inbox: Mutex<Option<Receiver<Message>>>,
    /// Fault injection: the path has failed.
    failed: Arc<AtomicBool>,
    /// The LUN as the thread has found it.
    lun: Mutex<Option<Arc<WitnessLun>>>,
    /// Why the LUN was not found, or the last failure.
    problem: Mutex<Option<String>>,
    alone_since: Mutex<Option<Instant>>,
}

impl DiskWitness {
    pub(crate) fn new() -> DiskWitness {
        let (messages, inbox) = channel();
        DiskWitness {
            messages,
            inbox: Mutex::new(Some(inbox)),
            failed: Arc::default(),
            lun: Mutex::default(),
            problem: Mutex::default(),
            alone_since: Mutex::default(),
        }
    }

    /// Fault injection.
    pub(crate) fn set_failed(&self, failed: bool) {
        self.failed.store(failed, Ordering::Release);
    }

    /// Reads from the LUN which node holds it. `None` if there is no disk witness.
    pub(crate) fn holder(&self) -> Option<Result<Option<csv_types::NodeId>>> {
        let lun = self.lun.lock().clone();
        Some(lun?.holder_node())
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// How long this node has challenged for or held the witness without hearing any other node. A lost challenge starts it again.
    pub(crate) fn alone_ms(&self) -> Option<u64> {
        self.alone_since.lock().and_then(|since| since.elapsed().as_millis().try_into().ok())
    }

    pub(crate) async fn stop(&self) {
        let (done, ended) = oneshot::channel();
        if self.inbox.lock().is_none() && self.messages.send(Message::Stop(done)).is_ok() {
            let _late = tokio::time::timeout(STOP_LIMIT, ended).await;
        }
    }

    pub(crate) fn db_changed(&self) {
        let _ended = self.messages.send(Message::DbChanged);
    }
}

/// A witness LUN that was found, and the arbitration over it.
pub(super) struct Seat {
    pub(super) lun: Arc<WitnessLun>,
    arbiter: Witness,
    pub(super) driver: Driver,
    pub(super) requests: BTreeMap<u64, oneshot::Sender<bool>>,
    pub(super) running: Running,
    next_request: u64,
    /// No challenge before.
    not_before: Instant,
    /// The last challenge or recheck.
    tried: Instant,
    /// Since when it has been held without quorum.
    useless: Option<Instant>,
    last_lost: Option<Reason>,
}

impl Seat {
    fn new(driver: Driver, lun: Arc<WitnessLun>, timing: Timing) -> Seat {
        Seat {
            arbiter: Witness::new(lun.key(), timing),
            lun,
            driver,
            requests: BTreeMap::new(),
            running: Running::default(),
            next_request: 0,
            not_before: Instant::now(),
            tried: Instant::now(),
            useless: None,
            last_lost: None,
        }
    }

    /// Passes an input to the arbitration, and executes its effects.
    pub(super) fn feed(&mut self, input: Input) {
        let mut effects: Vec<Effect> = Vec::new();
        self.arbiter.step(boot_ms(), input, &mut effects);
        self.execute(effects);
    }

    fn take(&mut self, message: Message) {
        match message {
            Message::Done { op, outcome, storage } => {
                if storage.is_some() {
                    self.running.storage = storage.map(|storage| *storage);
                }
                self.feed(Input::Done { op, outcome });
                // The arbitration may no longer have wanted it.
                self.running.storage = None;
            }
            Message::Request(answer) => {
                self.next_request += 1;
                let id = self.next_request;
                self.requests.insert(id, answer);
                self.feed(Input::Request { id });
            }
            Message::VoterEnded { tenure, why }
                if tenure == self.running.tenure && self.arbiter.serving() =>
            {
                self.failed(&format!("the witness's voter has stopped: {why}"));
            }
            Message::VoterEnded { .. } | Message::DbChanged | Message::Stop(_) => {}
        }
    }

    /// The voter does not run although the LUN is held.
    pub(super) fn failed(&mut self, why: &str) {
        self.driver.node.event("", "witness-failed", why.to_owned());
        *self.driver.shared.problem.lock() = Some(why.to_owned());
        self.not_before = Instant::now() + FAILED_PAUSE;
        self.feed(Input::Yield);
    }

    pub(super) fn lost(&mut self, reason: Reason) {
        self.not_before = self.not_before.max(Instant::now() + PAUSE);
        tracing::info!(%reason, "the disk witness was not acquired");
        let held = reason.is_held_elsewhere();
        *self.driver.shared.problem.lock() = (!held).then(|| reason.to_string());
        if !held && self.last_lost.as_ref() != Some(&reason) {
            self.driver.node.event(
                "",
                "witness-failed",
                format!("cannot acquire the disk witness on this node: {reason}"),
            );
        }
        self.last_lost = Some(reason);
    }

    fn tick(&mut self) {
        self.arbiter.set_timing(Timers::of(&self.driver.node.db.read()).witness);
        self.feed(Input::Tick);
        match self.arbiter.role() {
            RoleKind::Idle if Instant::now() >= self.not_before => {
                let challenge =
                    Duration::from_millis(self.driver.node.db.read().settings.witness_challenge_ms);
                let due = self.tried.elapsed() >= 2 * challenge;
                match self.driver.wants() {
                    Wants::Now => self.challenge(),
                    Wants::Sometimes if due => self.challenge(),
                    Wants::Sometimes | Wants::Never => {}
                }
            }
            RoleKind::Challenger if self.tried.elapsed() >= PAUSE && self.driver.wants() == Wants::Now => {
                self.tried = Instant::now();
                self.feed(Input::Recheck);
            }
            RoleKind::Idle | RoleKind::Challenger => {}
            RoleKind::Defender => self.defend(),
        }
        let voter = self.driver.slot.get();
        if let Some(voter) = voter {
            let _in_runtime = self.driver.node.runtime.enter();
            voter.tend();
        }
    }

    fn challenge(&mut self) {
        self.tried = Instant::now();
        self.feed(Input::Challenge);
    }

    fn defend(&mut self) {
        if self.arbiter.serving() {
            *self.driver.shared.problem.lock() = None;
            self.last_lost = None;
        }
        if self.driver.raft.metrics().has_quorum() {
            self.useless = None;
        } else if self.useless.get_or_insert_with(Instant::now).elapsed() >= USELESS {
            self.useless = None;
            self.not_before = Instant::now() + USELESS;
            self.feed(Input::Yield);
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wants {
    Now,
    Sometimes,
    Never,
}

/// The thread that challenges for the LUN, and runs the voter while this node holds it.
#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) node: LocalNode,
    /// This node's own voter.
    pub(crate) raft: csv_raft::Handle,
    pub(crate) detector: Arc<FailureDetector>,
    pub(crate) slot: WitnessSlot,
    pub(crate) transport: Arc<dyn csv_raft::Transport>,
    pub(crate) shared: Arc<DiskWitness>,
}

impl Driver {
    pub(crate) fn start(self) -> Result<()> {
        let Some(inbox) = self.shared.inbox.lock().take() else { return Ok(()) };
        let thread = std::thread::Builder::new().name("witness".into());
        thread.spawn(move || self.run(&inbox)).map(drop).context("cannot start a thread")
    }

    fn wants(&self) -> Wants {
        let metrics = self.raft.metrics();
        if !self.node.db.read().nodes.contains_key(&self.node.me()) {
            return Wants::Never;
        }
        let now = |needed: bool| if needed { Wants::Now } else { Wants::Sometimes };
        match metrics.role {
            Role::Leader if !metrics.nodes.contains_key(&Voter::WITNESS.0) => Wants::Never,
            Role::Leader => {
                let acked = metrics.followers.get(&Voter::WITNESS.0).and_then(|witness| witness.ack_age_ms);
                now(acked.is_none_or(|age| age > WITNESS_SILENT_MS))
            }
            Role::Follower | Role::Learner | Role::Candidate => {
                now(metrics.leader_age_ms.is_none_or(|age| age > WITNESS_SILENT_MS))
            }
            Role::Stopped => Wants::Never,
        }
    }

    fn run(&self, inbox: &Receiver<Message>) {
        let mut seat: Option<Seat> = None;
        let mut find_at = Instant::now();
        let mut tick_at = Instant::now();
        loop {
            if Instant::now() >= tick_at {
                self.choose(&mut seat, &mut find_at);
                if let Some(seat) = &mut seat {
                    seat.tick();
                }
                self.note_if_alone(seat.as_ref());
                let renew = Duration::from_millis(self.node.db.read().settings.witness_renew_ms);
                let tick = if seat.is_some() { (renew / 20).clamp(TICK_MIN, TICK_MAX) } else { FIND_EVERY };
                tick_at = Instant::now() + tick;
            }
            match inbox.recv_timeout(tick_at.saturating_duration_since(Instant::now())) {
                Ok(Message::Stop(done)) => {
                    self.leave(&mut seat);
                    let _gone = done.send(());
                    return;
                }
                Ok(Message::DbChanged) => tick_at = tick_at.min(Instant::now() + TICK_MAX),
                Ok(message) => {
                    if let Some(seat) = &mut seat {
                        seat.take(message);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn note_if_alone(&self, seat: Option<&Seat>) {
        let others =
            Vec::from_iter(self.node.db.read().nodes.keys().copied().filter(|node| *node != self.node.me()));
        let is_alone = seat.is_some_and(|seat| seat.arbiter.role() != RoleKind::Idle)
            && !others.into_iter().any(|node| self.detector.hears(node));
        let mut since = self.shared.alone_since.lock();
        *since = is_alone.then(|| since.unwrap_or_else(Instant::now));
    }

    fn leave(&self, seat: &mut Option<Seat>) {
        *self.shared.lun.lock() = None;
        if let Some(mut seat) = seat.take() {
            seat.feed(Input::Yield);
            seat.end();
        }
    }

    /// Follows the database to another witness, or to none.
    fn choose(&self, seat: &mut Option<Seat>, find_at: &mut Instant) {
        let (config, timing) = {
            let db = self.node.db.read();
            (db.quorum.witness.clone(), Timers::of(&db).witness)
        };
        let Config::Disk { name, lun_id, device } = config else {
            // It runs until its vote is removed, which may need that vote.
            let member = self.raft.metrics().nodes.contains_key(&Voter::WITNESS.0);
            if seat.is_some() && !member {
                self.leave(seat);
            }
            *self.shared.problem.lock() = None;
            return;
        };
        if seat.as_ref().is_some_and(|seat| seat.lun.id() == lun_id) {
            return;
        }
        self.leave(seat);
        if Instant::now() < *find_at {
            return;
        }
        *find_at = Instant::now() + FIND_EVERY;
        match find(&self.node.config, &name, lun_id, Path::new(&device)) {
            Ok((device, header)) if header.cluster_id == self.node.identity.cluster_id => {
                let failed = self.shared.failed.clone();
                let lun = Arc::new(WitnessLun::new(device, header, self.node.me(), failed));
                *self.shared.lun.lock() = Some(lun.clone());
                *self.shared.problem.lock() = None;
                *seat = Some(Seat::new(self.clone(), lun, timing));
            }
            Ok((device, _)) => self.note(format!("{} is a witness of another cluster", device.display())),
            Err(error) => self.note(format!("{error:#}")),
        }
    }

    fn note(&self, why: String) {
        let mut problem = self.shared.problem.lock();
        if problem.as_ref() != Some(&why) {
            self.node.event("", "witness-failed", why.clone());
            *problem = Some(why);
        }
    }
}

/// The witness's device on this node: the configured one, the one on which it was created, or one with its header.
pub(crate) fn find(
    local: &LocalConfig,
    name: &str,
    id: Uuid,
    made_at: &Path,
) -> Result<(PathBuf, csv_ondisk::WitnessHeader)> {
    if let Some(device) = local.luns.get(name) {
        let header = is_witness(device, id).with_context(|| {
            format!(
                "{} is configured as the disk witness {name} on this node, but is not that witness",
                device.display()
            )
        })?;
        return Ok((device.clone(), header));
    }
    if !local.scan_luns {
        bail!("the configuration of this node names no device for the disk witness {name}");
    }
    let mut devices = vec![made_at.to_owned()];
    let mut disks = scanner::shareable_disks().context("cannot list the disks")?;
    // Multipath devices go before their paths.
    disks.sort_by_key(|disk| !disk.starts_with("dm-"));
    devices.extend(disks.into_iter().map(|disk| Path::new("/dev").join(disk)));
    devices
        .into_iter()
        .find_map(|device| is_witness(&device, id).ok().map(|header| (device, header)))
        .with_context(|| format!("no disk of this node is the disk witness {name} ({id})"))
}
