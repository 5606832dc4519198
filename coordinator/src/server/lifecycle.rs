//! Starts a coordinator, runs its periodic work, and ends it by a stop or a crash.

use super::Coordinator;
use super::roster::Roster;
use crate::backing::{BackingFs, FsKind, Replayed};
use crate::coherence::{Coherence, Excluded};
use crate::journal::{Durability, open_outcomes};
use crate::layout::Granter;
use crate::operations::{Answers, Attributes, Delegator, FileData, Locking, Namespace};
use crate::options::Options;
use crate::runtime::Pool;
use crate::snapshots::{Reservations, Snapshots, Workspace};
use crate::state::{Core, State};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::{Duration, Instant};

/// How often deadlines are looked at while somebody may wait for one.
const TICK: Duration = Duration::from_millis(50);
/// And when nobody does: an idle coordinator costs little.
const IDLE_TICK: Duration = Duration::from_millis(250);

/// Why a coordinator did not start. Nothing stays mounted.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No thread.
    #[error("cannot start the coordinator's threads: {0}")]
    Threads(std::io::Error),
    /// What the previous coordinator has logged cannot be made durable.
    #[error("cannot replay /.csvfs/intents of volume {volume}: {errno}; check the LUN and the file system")]
    Intents {
        /// The message names the volume, since a node may be taking several at once.
        volume: String,
        /// The commit of the journal has failed with this error.
        errno: Errno,
    },
    /// It is not known whether nodes have changes that the file system lacks.
    #[error("cannot read /.csvfs/changes of volume {volume}: {errno}; check the LUN and the file system")]
    Changes {
        /// Volume name.
        volume: String,
        /// Of the file operation.
        errno: Errno,
    },
    /// It cannot be determined whether the volume has snapshots to protect.
    #[error("cannot read /.snapshots of volume {volume}: {errno}; check the LUN and the file system")]
    Snapshots {
        /// Volume name.
        volume: String,
        /// Of the lookup.
        errno: Errno,
    },
    /// The list of sessions in the volume cannot be read or written.
    #[error(
        "cannot read or write /.csvfs/sessions of volume {volume}: {errno}; check the LUN and the file system"
    )]
    Sessions {
        /// Volume name.
        volume: String,
        /// Of the file operation.
        errno: Errno,
    },
}

/// A stop waits up to twice this long for a node without a connection.
const RECONNECT_WAIT: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Starts serving a mounted file system. When nodes had sessions at the previous coordinator, the first
    /// `lease_ms` and a margin are a grace period for them, and more if they need it.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(fs: BackingFs, options: Options) -> Result<Arc<Coordinator>, StartError> {
        let outcomes = open_outcomes(&fs, &options);
        let replayed = if options.read_only {
            Ok(Replayed::default())
        } else {
            fs.intents().replay_intents(options.epoch, &outcomes)
        };
        let replayed =
            replayed.map_err(|errno| StartError::Intents { volume: options.volume_name.clone(), errno })?;
        let (fs, volume) = (Arc::new(fs), options.volume_name.clone());
        let roster = Roster::load(fs.clone(), options.read_only)
            .map_err(|errno| StartError::Sessions { volume: volume.clone(), errno })?;
        let pool = Pool::new("csv-coord", options.limits.threads_max).map_err(StartError::Threads)?;
        let me = Arc::<OnceLock<Weak<Coordinator>>>::default();
        let runner = Arc::clone(&me);
        let core = Core::new(options, move |job| {
            if let Some(coordinator) = runner.get().and_then(Weak::upgrade) {
                coordinator.start_job(job);
            }
        });
        let state = State::new(core, pool);
        let parts = Coherence::new(state.clone(), fs.clone());
        let durability = Arc::new(Durability::new(state.clone(), fs.clone(), outcomes));
        let snapshots =
            Snapshots::load(&parts, &durability).map_err(|errno| StartError::Snapshots { volume, errno })?;
        let answers = Answers::new(&parts);
        let data = FileData::new(&parts, &durability, &snapshots, &answers);
        let coordinator = Arc::new(Coordinator {
            granter: Granter::new(&parts, &snapshots),
            names: Namespace::new(&parts, &durability, &snapshots, &answers, &data),
            attributes: Attributes::new(&parts, &durability, &answers, &data),
            locking: Locking::new(&parts),
            delegator: Delegator::new(&parts, &snapshots),
            uncommitted: Arc::default(),
            roster: Mutex::new(roster),
            log_kept: replayed.kept,
            state,
            fs,
            parts,
            durability,
            snapshots,
            data,
        });
        me.get_or_init(|| Arc::downgrade(&coordinator));
        coordinator.tell_replayed(replayed);
        if !coordinator.state.options.read_only {
            let volume = coordinator.state.options.volume_name.clone();
            coordinator.delegator.load().map_err(|errno| StartError::Changes { volume, errno })?;
        }
        let (listed, orphans) = (coordinator.roster.lock().nodes.clone(), coordinator.fs.orphans().all());
        coordinator.state.lock().begin_grace(&listed, &orphans);
        coordinator
            .repeat(TICK, |coordinator| Some(if coordinator.state.lock().tick() { TICK } else { IDLE_TICK }));
        if !coordinator.state.options.read_only {
            coordinator.repeat(coordinator.state.options.limits.intent_period, Coordinator::tend_log);
        }
        if !coordinator.state.options.read_only && coordinator.fs.reflinks().is_enabled() {
            let snapshots = Arc::clone(&coordinator.snapshots);
            coordinator.state.pool.spawn(async move { Workspace(&snapshots).clear_leftovers().await });
        }
        coordinator.repeat(TICK, |coordinator| Some(Reservations(&coordinator.snapshots).sweep()));
        if coordinator.fs.kind() == FsKind::Xfs {
            coordinator.repeat(TICK, |coordinator| Some(coordinator.tend_zeroed()));
        }
        Ok(coordinator)
    }

    /// As a power cut: the file system is shut down without flushing its log, and nobody is answered any more.
    pub fn crash(&self) {
        // First: what fails because of the shutdown is no answer to anybody.
        self.state.end("the coordinator crashed");
        self.shut_down();
    }

    /// What is not on the LUN stays off it, and the file system is not clean: the next coordinator knows by that.
    pub(crate) fn shut_down(&self) {
        if let Err(errno) = self.fs.crash() {
            self.state.events.report("crash", format!("shutting the file system down failed: {errno}"));
        }
    }

    /// Takes every layout back, settles sizes, makes everything durable, and ends. Blocks, for not much longer than
    /// the lease. Opens and locks are reclaimed at the next coordinator.
    ///
    /// # Errors
    /// What the last sync said; the file system was then shut down as in a power cut.
    pub fn stop(&self) -> Result<(), Errno> {
        let _excluded = self.close_change_logs();
        let (done, wait) = mpsc::channel();
        self.state.lock().is_stopping = true;
        let sizes = self.parts.sizes.clone();
        self.state.pool.spawn(async move {
            sizes.recall_everything().await;
            // The receiver only goes away with the caller.
            let _sent = done.send(());
        });
        let limit =
            self.state.options.lease_with_margin() + Duration::from_millis(2 * self.state.options.recall_ms);
        // A node that has stopped at the same time returns nothing, and nobody is left to fence it.
        let (began, mut was_lost) = (Instant::now(), false);
        let is_returned = loop {
            let is_returned = wait.recv_timeout(RECONNECT_WAIT).is_ok();
            let is_lost = self.state.lock().sessions.iter().any(|(_, session)| !session.is_connected());
            if is_returned || (is_lost && was_lost) || began.elapsed() >= limit {
                break is_returned;
            }
            was_lost = is_lost;
        };
        if !is_returned {
            self.state.events.report(
                "stop",
                "not all layouts were returned in time; the next coordinator will recover the files"
                    .to_owned(),
            );
        }
        let synced = if self.state.options.read_only { Ok(()) } else { self.fs.syncfs() };
        self.state.end("the coordinator stopped");
        if let Err(errno) = synced {
            self.state.events.report("stop", format!("the last sync of the volume failed: {errno}"));
            self.shut_down();
        }
        synced
    }

    /// The volume may be mounted by hand next. A log that stays open is left to the next coordinator.
    fn close_change_logs(&self) -> Option<Excluded> {
        let ((done, wait), directories) = (mpsc::channel(), self.parts.directories.clone());
        self.state.pool.spawn(async move { _ = done.send(directories.exclude_all().await) });
        wait.recv_timeout(2 * RECONNECT_WAIT).ok()?.ok()
    }

    /// Runs `step` after `pause`, and again after each pause that it returns.
    fn repeat(self: &Arc<Self>, pause: Duration, step: fn(&Coordinator) -> Option<Duration>) {
        let me = Arc::downgrade(self);
        let first = self.state.pool.sleep_until(Instant::now() + pause);
        self.state.pool.spawn(async move {
            first.await;
            while let Some(coordinator) = me.upgrade() {
                let Some(tick) = step(&coordinator).filter(|_| !coordinator.state.lock().is_stopped) else {
                    return;
                };
                let next = coordinator.state.pool.sleep_until(Instant::now() + tick);
                drop(coordinator);
                next.await;
            }
        });
    }

    fn tell_replayed(&self, Replayed { found, loss, .. }: Replayed) {
        let volume = &self.state.options.volume_name;
        if let Some(why) = loss {
            let text = format!(
                "files that other nodes created on {volume} in the last second before its previous coordinator \
                 stopped may be missing or incomplete: {why}. Check files that were being copied or unpacked \
                 at that time"
            );
            self.state.events.report("intents-lost", text);
        } else if found > 0 {
            let text =
                format!("{found} changes that the previous coordinator of {volume} had logged are replayed");
            self.state.events.report("intents-replayed", text);
        }
    }

    /// Ends a period of the intent log, and returns when to end the next one.
    fn tend_log(&self) -> Option<Duration> {
        let is_ending = self.state.is_ending();
        if !is_ending && let Err(error) = self.fs.intents().end_log_period() {
            tracing::warn!(%error, "cannot clear the intent log");
        }
        Some(self.state.options.limits.intent_period)
    }

    /// Looks after the store of zeroed blocks, and returns when to go on: so late that others have the disk half of the time.
    fn tend_zeroed(&self) -> Duration {
        let begun = Instant::now();
        if self.state.phases.is_in_maintenance() || self.state.phases.is_moving() {
            return IDLE_TICK;
        }
        match self.fs.space().tend_zeroed(begun) {
            Ok(true) => begun.elapsed(),
            Ok(false) => IDLE_TICK,
            Err(error) => {
                tracing::warn!(%error, "cannot fill the pool of zeroed blocks; first writes will wait for blocks to be zeroed");
                IDLE_TICK
            }
        }
    }
}
