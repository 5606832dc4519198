//! A coordinator's life: start, the clock, and the two ends (a clean stop and a crash).

use crate::coordinator::{Coordinator, LEASE_MARGIN};
use crate::hidden::{FsKind, HiddenFs, OutcomeLog, Ownership, Replayed};
use crate::lending::fill_queue::FillQueue;
use crate::operations::durable::GroupCommit;
use crate::operations::uncommitted::Uncommitted;
use crate::options::Options;
use crate::panics::Whole;
use crate::pool::Pool;
use crate::sharing::{Sharing, Workspace};
use crate::state::Core;
use csv_layout::table::{Input, LayoutTable, TableConfig};
use csv_types::FileId;
use parking_lot::{Condvar, Mutex, RwLock};
use rustix::io::Errno;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::watch;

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
    /// What the former coordinator has logged cannot be made durable.
    #[error("cannot replay /.csvfs/intents of volume {volume}: {errno}; check the LUN and the file system")]
    Intents {
        /// The message names the volume, since a node may be taking several at once.
        volume: String,
        /// The commit of the journal has failed with this error.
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

/// A log that cannot be opened, as on a full volume, must not keep the volume offline.
fn open_outcomes(fs: &HiddenFs, options: &Options) -> OutcomeLog {
    let ownership = Ownership { epoch: options.epoch, unsynced_lost: options.unsynced_lost };
    if options.read_only {
        return OutcomeLog::disabled(ownership);
    }
    let members: Vec<_> = options.nodes.iter().map(|(node, _)| *node).collect();
    OutcomeLog::open(fs, ownership, &members).unwrap_or_else(|errno| {
        let text = format!(
            "cannot open the outcome log of {}: {errno}. Operations interrupted by the next failover will fail \
             with EIO. Free some space or run `csvctl volume check`, then move the volume",
            options.volume_name
        );
        (options.on_event)("outcomes-unavailable", text);
        OutcomeLog::disabled(ownership)
    })
}

/// A stop waits up to twice this long for a node without a connection.
const RECONNECT_WAIT: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Starts serving a mounted file system. When nodes had sessions at the former coordinator, the first
    /// `lease_ms` and a margin are a grace period for them, and more if they need it.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(fs: HiddenFs, options: Options) -> Result<Arc<Coordinator>, StartError> {
        let outcomes = open_outcomes(&fs, &options);
        let replayed = if options.read_only {
            Ok(Replayed::default())
        } else {
            fs.replay_intents(options.epoch, &outcomes)
        };
        let replayed =
            replayed.map_err(|errno| StartError::Intents { volume: options.volume_name.clone(), errno })?;
        let sharing = Sharing::load(&fs)
            .map_err(|errno| StartError::Snapshots { volume: options.volume_name.clone(), errno })?;
        let pool = Pool::new("csv-coord", options.limits.threads_max).map_err(StartError::Threads)?;
        let table = LayoutTable::new(TableConfig::for_epoch(options.epoch, options.recall_ms));
        let mut core = Core::new(options.epoch, table);
        core.redirect_all = options.redirect_all;
        core.redirect_nodes.extend(options.redirect_nodes.iter().copied());
        core.maintenance = options.maintenance;
        let core = Whole::new(core);
        let coordinator = Arc::new_cyclic(|me| Coordinator {
            fs,
            outcomes,
            pool,
            core,
            me: me.clone(),
            grace: watch::Sender::new(false),
            maintenance: watch::Sender::new(options.maintenance),
            moved: watch::Sender::new(false),
            quiet: Condvar::new(),
            roster: Mutex::default(),
            group_commit: GroupCommit::default(),
            uncommitted: Uncommitted::default(),
            fill_queue: FillQueue::default(),
            sharing,
            log_kept: replayed.kept,
            started: Instant::now(),
            nodes: RwLock::new(options.nodes.clone()),

            options,
        });
        coordinator.tell_replayed(replayed);
        coordinator.begin_grace().map_err(|errno| StartError::Sessions {
            volume: coordinator.options.volume_name.clone(),
            errno,
        })?;
        coordinator.repeat(TICK, Coordinator::tick);
        if !coordinator.options.read_only {
            coordinator.repeat(coordinator.options.limits.intent_period, Coordinator::tend_log);
        }
        if !coordinator.options.read_only && coordinator.fs.reflinks().is_enabled() {
            coordinator.spawn(|co| async move { Workspace(&co).clear_leftovers().await });
        }
        coordinator.repeat(TICK, |coordinator| Some(crate::sharing::Reservations(coordinator).sweep()));
        if coordinator.fs.kind() == FsKind::Xfs {
            coordinator.repeat(TICK, |coordinator| Some(coordinator.tend_zeroed()));
        }
        Ok(coordinator)
    }

    /// As a power cut: the file system is shut down without flushing its log, and nobody is answered any more.
    pub fn crash(&self) {
        // First: what fails because of the shutdown is no answer to anybody.
        self.end("the coordinator crashed");
        self.shut_down();
    }

    /// What is not on the LUN stays off it, and the file system is not clean: the next coordinator knows by that.
    pub(crate) fn shut_down(&self) {
        if let Err(errno) = self.fs.crash() {
            self.event("crash", format!("shutting the file system down failed: {errno}"));
        }
    }

    /// Takes every layout back, settles sizes, makes everything durable, and ends. Blocks, for not much longer than
    /// the lease. Opens and locks are reclaimed at the next coordinator.
    ///
    /// # Errors
    /// What the last sync said; the file system was then shut down as in a power cut.
    pub fn stop(&self) -> Result<(), Errno> {
        let (done, wait) = mpsc::channel();
        self.core.lock().stopping = true;
        self.spawn(|co| async move {
            co.recall_everything().await;
            // The receiver only goes away with the caller.
            let _sent = done.send(());
        });
        let limit = Duration::from_millis(self.options.lease_ms + 2 * self.options.recall_ms) + LEASE_MARGIN;
        // A node that has stopped at the same time returns nothing, and nobody is left to fence it.
        let (began, mut was_lost) = (Instant::now(), false);
        let is_returned = loop {
            let is_returned = wait.recv_timeout(RECONNECT_WAIT).is_ok();
            let is_lost = self.core.lock().sessions.values().any(|session| session.outbox.is_none());
            if is_returned || (is_lost && was_lost) || began.elapsed() >= limit {
                break is_returned;
            }
            was_lost = is_lost;
        };
        if !is_returned {
            self.event(
                "stop",
                "not all layouts were returned in time; the next coordinator will recover the files"
                    .to_owned(),
            );
        }
        let synced = if self.options.read_only { Ok(()) } else { self.fs.syncfs() };
        self.end("the coordinator stopped");
        if let Err(errno) = synced {
            self.event("stop", format!("the last sync of the volume failed: {errno}"));
            self.shut_down();
        }
        synced
    }

    pub(crate) fn end(&self, why: &str) {
        {
            let core = &mut *self.core.lock();
            core.stopped = true;
            core.pushes.clear();
            core.guards.clear();
            core.gets.clear();
            core.block_waits.clear();
        }
        self.close_sessions(why);
        self.pool.stop();
    }

    /// Recalls every layout and waits until all are back and settled.
    pub(crate) async fn recall_everything(&self) {
        let files: Vec<FileId> = self.core.lock().table.files().collect();
        for file in files {
            self.reclaim_file(file).await;
        }
    }

    /// Runs `step` after `pause`, and again after each pause that it returns.
    fn repeat(&self, pause: Duration, step: fn(&Coordinator) -> Option<Duration>) {
        let me = self.me.clone();
        let first = self.pool.sleep_until(Instant::now() + pause);
        self.pool.spawn(async move {
            first.await;
            while let Some(coordinator) = me.upgrade() {
                let Some(tick) = step(&coordinator).filter(|_| !coordinator.core.lock().stopped) else {
                    return;
                };
                let next = coordinator.pool.sleep_until(Instant::now() + tick);
                drop(coordinator);
                next.await;
            }
        });
    }

    fn tell_replayed(&self, Replayed { found, loss, .. }: Replayed) {
        let volume = &self.options.volume_name;
        if let Some(why) = loss {
            let text = format!(
                "files that other nodes created on {volume} in the last second before its previous coordinator \
                 stopped may be missing or incomplete: {why}. Check files that were being copied or unpacked \
                 at that time"
            );
            self.event("intents-lost", text);
        } else if found > 0 {
            let text =
                format!("{found} changes that the previous coordinator of {volume} had logged are replayed");
            self.event("intents-replayed", text);
        }
    }

    /// Ends a period of the intent log, and returns when to end the next one.
    fn tend_log(&self) -> Option<Duration> {
        let is_ending = *self.moved.borrow() || self.core.lock().stopping;
        if !is_ending && let Err(error) = self.fs.end_log_period() {
            tracing::warn!(%error, "cannot clear the intent log");
        }
        Some(self.options.limits.intent_period)
    }

    /// Looks after the store of zeroed blocks, and returns when to go on: so late that others have the disk half of the time.
    fn tend_zeroed(&self) -> Duration {
        let begun = Instant::now();
        if *self.maintenance.borrow() || *self.moved.borrow() {
            return IDLE_TICK;
        }
        match self.fs.tend_zeroed(begun) {
            Ok(true) => begun.elapsed(),
            Ok(false) => IDLE_TICK,
            Err(error) => {
                tracing::warn!(%error, "cannot fill the pool of zeroed blocks; first writes will wait for blocks to be zeroed");
                IDLE_TICK
            }
        }
    }

    /// Looks at all deadlines. Returns when to look again; `None` when the coordinator has ended.
    fn tick(&self) -> Option<Duration> {
        let core = &mut *self.core.lock();
        if core.stopped {
            return None;
        }
        self.step(core, Input::Tick);
        self.expire(core);
        self.end_lingering(core);
        self.push_tick(core);
        self.hung_tick(core);
        self.give_up_failed(core);
        self.grace_tick(core);
        let is_idle = core.grace.is_none() && core.pushes.is_empty() && core.hung.is_empty();
        Some(if is_idle { IDLE_TICK } else { TICK })
    }
}
