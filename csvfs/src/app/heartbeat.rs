//! The disk heartbeat of the node that has the file system mounted, by which other nodes see that it has the
//! volume, and this node's own look at whether it still has it. Both every second, in a thread of its own,
//! whatever order is being carried out.
//!
//! The sign is written through the mounted file system; the label is only read meanwhile
//! ([`csv_coordinator::backing`], `alive`). So a look tells four cases apart ([`Standing`]):
//! * Another epoch in the label: another node has taken the volume. The file system here is shut down at once, without
//!   waiting for the order that is being carried out, and one that is only being mounted is given up when it is.
//! * The LUN cannot be reached, or refuses this node: csvd learns of it by the mode, and another node gets the volume.
//! * The LUN can be reached, but the file system takes no writes: it has shut down, became read-only, or lost data at a flush.
//!   This node gives the volume up, and whoever gets it recovers the file system.
//! * Everything is well.

use super::App;
use super::role::Role;
use super::takeover::note_mount;
use crate::client::VolumeClient;
use anyhow::{Context, Result};
use csv_coordinator::Coordinator;
use csv_coordinator::backing::BackingFs;
use csv_lun::label::HEARTBEAT_PERIOD;
use csv_lun::{IoOp, LabelIoError, Lun, LunError};
use csv_ondisk::LabelError;
use csv_types::{Epoch, LifeSign, LunOffset};
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A write that the file system refuses is tried again, for a moment's trouble on the way to the LUN is not
/// its end.
const BEAT_TRIES: u32 = 4;
const BEAT_PAUSE: Duration = Duration::from_millis(100);
const UNANSWERED: &str = "some calls got no reply; the next owner will handle them";

/// What is beaten for.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    state: Mutex<State>,
    due: Condvar,
    pub(crate) health: crate::app::health::Health,
}

#[derive(Debug, Default)]
struct State {
    held: Option<Held>,
    /// Somebody wants a look at once.
    soon: bool,
    /// Signs of life so far.
    count: u64,
    /// The last one that is on the LUN.
    written: Option<LifeSign>,
    /// Calls of this ownership were left without an answer: it has to end, also when the trouble has passed.
    mute: Option<Epoch>,
    /// The last ownership in which a flush has failed, and why. The path may be back by the time that it ends.
    flush_error: Option<(Epoch, FlushError)>,
    /// Data was lost with the ownership before, and not everybody has been told: until then this one has no
    /// note of its mount, by which the next would take nothing for lost.
    note_due: bool,
    /// What came of the order to grow that this ownership began with.
    grown: Option<Result<(), String>>,
}

/// Why a flush of the mounted file system has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FlushError {
    /// The LUN was unreachable, so the array's cache still holds the data.
    Outage,
    Device,
}

#[derive(Debug, Clone)]
struct Held {
    epoch: Epoch,
    /// Not while the file system is being mounted.
    coordinator: Weak<Coordinator>,
    /// The ownership is over.
    lost: bool,
}

impl Held {
    fn has_flush_failed(&self) -> bool {
        self.coordinator.upgrade().is_some_and(|coordinator| coordinator.fs().has_lost_data())
    }
}

/// A way to give a disk heartbeat; see [`csv_coordinator::backing::DiskHeartbeat`].
type Give = fn(&BackingFs, &str) -> Result<bool, Errno>;

/// How this node stands with a volume that it owns.
#[derive(Debug)]
enum Standing {
    Good,
    /// Another node has taken it.
    Taken(LabelIoError),
    /// The LUN cannot be reached, or refuses this node.
    NoLun(LunError),
    /// The file system takes no writes, although the LUN can be reached.
    Broken(Errno),
}

impl Heartbeat {
    /// The epoch has begun in the label.
    pub(crate) fn begin(&self, epoch: Epoch) {
        self.state.lock().held = Some(Held { epoch, coordinator: Weak::new(), lost: false });
        self.due.notify_all();
    }

    /// Unsynced data was lost before this ownership, or not.
    pub(crate) fn lost_before(&self, lost: bool) {
        self.state.lock().note_due = lost;
    }

    /// Has everybody been told what was lost before, since the last time that this was asked?
    fn told(&self, held: &Held) -> bool {
        let over = held.coordinator.upgrade().is_some_and(|coordinator| !coordinator.is_in_grace());
        over && std::mem::take(&mut self.state.lock().note_due)
    }

    fn is_mute(&self, epoch: Epoch) -> bool {
        self.state.lock().mute == Some(epoch)
    }

    /// The first verdict of an ownership stands, so that a later outage cannot hide an error of the device.
    fn note_flush_error(&self, epoch: Epoch, cause: FlushError) {
        let state = &mut *self.state.lock();
        if state.flush_error.is_none_or(|(noted, _)| noted < epoch) {
            state.flush_error = Some((epoch, cause));
        }
    }

    fn was_cut_off(&self, epoch: Epoch) -> bool {
        self.state.lock().flush_error == Some((epoch, FlushError::Outage))
    }

    /// Reads the label. After a failed flush, the result also shows what has caused that failure.
    fn check_label(&self, lun: &Lun, held: &Held) -> Result<(), LabelIoError> {
        let had_flush_failed = held.has_flush_failed();
        let result = csv_lun::label::check_epoch(lun, held.epoch);
        let is_outage = matches!(&result, Err(LabelIoError::Lun(error)) if error.is_path_failure() && !error.is_of_device());
        if is_outage && held.has_flush_failed() {
            self.note_flush_error(held.epoch, FlushError::Outage);
        } else if had_flush_failed {
            self.note_flush_error(held.epoch, FlushError::Device);
        }
        result
    }

    /// The file system is mounted. False when the volume was lost meanwhile.
    #[must_use]
    pub(crate) fn mounted(&self, coordinator: &Arc<Coordinator>) -> bool {
        match &mut self.state.lock().held {
            Some(held) => {
                held.coordinator = Arc::downgrade(coordinator);
                !held.lost
            }
            None => false,
        }
    }

    /// The file system is unmounted.
    pub(crate) fn end(&self) {
        let state = &mut *self.state.lock();
        (state.held, state.written, state.grown) = (None, None, None);
    }

    /// The volume has grown in this ownership, or why it has not.
    pub(crate) fn set_grown(&self, epoch: Epoch, grown: Result<(), String>) {
        let state = &mut *self.state.lock();
        if state.held.as_ref().is_some_and(|held| held.epoch == epoch) {
            state.grown = Some(grown);
        }
    }

    /// See [`csv_types::admin::RoleStatus::grown`].
    pub(crate) fn grown(&self) -> Option<Result<(), String>> {
        self.state.lock().grown.clone()
    }

    /// The last disk heartbeat of this ownership that is on the LUN.
    pub(crate) fn written(&self) -> Option<LifeSign> {
        self.state.lock().written
    }

    fn note_written(&self, sign: LifeSign) {
        let state = &mut *self.state.lock();
        // Two threads give signs, and the ownership may have ended meanwhile.
        if state.held.as_ref().is_some_and(|held| held.epoch == sign.epoch) {
            state.written = state.written.max(Some(sign));
        }
    }

    /// The next look is taken at once.
    pub(crate) fn soon(&self) {
        self.state.lock().soon = true;
        self.due.notify_all();
    }

    fn wait(&self) {
        let mut state = self.state.lock();
        while !state.soon && state.held.as_ref().is_none_or(|held| held.lost) {
            self.due.wait(&mut state);
        }
        if !state.soon {
            self.due.wait_for(&mut state, HEARTBEAT_PERIOD);
        }
        state.soon = false;
    }

    /// What to beat for, and the number of the sign.
    fn next(&self) -> Option<(Held, u64)> {
        let mut state = self.state.lock();
        let held = state.held.clone().filter(|held| !held.lost)?;
        state.count += 1;
        Some((held, state.count))
    }

    /// The ownership of `epoch` is over. Nothing when it was before.
    pub(crate) fn lose(&self, epoch: Epoch) -> Option<Weak<Coordinator>> {
        let mut state = self.state.lock();
        let held = state.held.as_mut().filter(|held| held.epoch == epoch && !held.lost)?;
        held.lost = true;
        Some(held.coordinator.clone())
    }

    /// Looks at the label and gives a disk heartbeat, by `give`. May take half a second when something is wrong.
    fn standing(&self, lun: &Lun, held: &Held, beat: u64, give: Give) -> Standing {
        match self.check_label(lun, held) {
            Ok(()) => {}
            Err(error @ LabelIoError::Stale { .. }) => return Standing::Taken(error),
            Err(LabelIoError::Lun(error)) => return Standing::NoLun(error),
            Err(LabelIoError::NoLabel | LabelIoError::Label(LabelError::Damaged)) => {
                self.health.note_lost_label(held.epoch);
            }
            // Nothing that this node could mend while the file system is mounted.
            Err(error) => tracing::warn!(%error, "the label of the volume"),
        }
        let Some(coordinator) = held.coordinator.upgrade() else { return Standing::Good };
        let sign = LifeSign { epoch: held.epoch, beat };
        let text = csv_lun::label::sign_text(coordinator.options().own_node, sign);
        for round in 1.. {
            let errno = match give(coordinator.fs(), &text) {
                Ok(true) => {
                    self.note_written(sign);
                    break;
                }
                Ok(false) => break,
                Err(errno) => errno,
            };
            if let error @ LunError::Fenced { .. } = lun.io_error(IoOp::Write, LunOffset(0), errno) {
                return Standing::NoLun(error);
            }
            // After every try, because the path may be back before the last one.
            let label = self.check_label(lun, held);
            if errno == Errno::ROFS || round == BEAT_TRIES {
                // A path that failed meanwhile is another matter: what was written last may still be on its way.
                return match label {
                    Err(LabelIoError::Lun(error)) => Standing::NoLun(error),
                    Err(error @ LabelIoError::Stale { .. }) => Standing::Taken(error),
                    Ok(()) | Err(_) => Standing::Broken(errno),
                };
            }
            std::thread::sleep(BEAT_PAUSE);
        }
        Standing::Good
    }

    /// The coordinator of this node, while it has the volume in `epoch`.
    pub(crate) fn coordinator(&self, epoch: Epoch) -> Option<Arc<Coordinator>> {
        self.state
            .lock()
            .held
            .as_ref()
            .filter(|held| held.epoch == epoch && !held.lost)?
            .coordinator
            .upgrade()
    }

    /// Is the volume still this node's to serve? Asked when a call fails in the file system, before anybody
    /// is told. After a no the ownership ends; the thread sees to that.
    pub(crate) fn confirm(&self, client: &VolumeClient, lun: &Lun) -> bool {
        // What fails when an ownership has ended fails because of that.
        let Some((held, number)) = self.next() else { return false };
        let why = match self.standing(lun, &held, number, |fs, text| fs.heartbeat().prove(text)) {
            Standing::Good => return true,
            // Even if the path returns at once, the call has failed because of the outage and must be repeated.
            Standing::NoLun(error) => {
                client.path.lun_lost(&error);
                error.to_string()
            }
            Standing::Taken(error) => error.to_string(),
            Standing::Broken(errno) => format!("the file system rejects writes: {errno}"),
        };
        client.events.report("disk-lost", format!("this node has stopped responding to requests: {why}"));
        self.state.lock().mute = Some(held.epoch);
        self.soon();
        false
    }
}

impl App {
    /// Starts the thread. It ends with the process: until then something may be mounted.
    pub(crate) fn start_heartbeat(self: &Arc<Self>) -> Result<()> {
        let app = self.clone();
        std::thread::Builder::new()
            .name("heartbeat".into())
            .spawn(move || {
                loop {
                    app.beat();
                    app.heartbeat.wait();
                }
            })
            .context("cannot start a thread")?;
        Ok(())
    }

    fn beat(self: &Arc<Self>) {
        let Some((held, number)) = self.heartbeat.next() else { return };
        let Some(lun) = self.client.modes.lun() else { return };
        match self.heartbeat.standing(&lun, &held, number, |fs, text| fs.heartbeat().beat(text)) {
            Standing::Good if self.heartbeat.is_mute(held.epoch) => {
                self.end_ownership(held.epoch, "disk-lost", UNANSWERED.to_owned(), false);
            }
            Standing::Good => {
                if self.heartbeat.told(&held)
                    && let Err(error) = note_mount(&self.config, &self.volume.name)
                {
                    tracing::warn!(%error, "the next owner will treat unsynced data as lost");
                }
            }
            // The file system here uses the same path: another node must take the volume, and learns of it by the mode.
            Standing::NoLun(error) => {
                // If the path stays in use, nothing else moves the volume away from a coordinator that has stopped.
                if !self.client.path.lun_lost(&error) && self.heartbeat.is_mute(held.epoch) {
                    self.end_ownership(held.epoch, "disk-lost", UNANSWERED.to_owned(), false);
                }
            }
            Standing::Taken(error) => {
                let text = format!("{error}; shutting down the file system on this node without writing");
                self.end_ownership(held.epoch, "volume-lost", text, false);
            }
            Standing::Broken(errno) => {
                let text = format!(
                    "the file system of {} no longer accepts writes ({errno}), although the LUN is reachable; \
                     this node releases the volume, and the next owner will recover it. This is expected if \
                     another node has fenced this one; otherwise, see the kernel log for the cause",
                    self.volume.name
                );
                self.end_ownership(held.epoch, "file-system-failed", text, true);
            }
        }
    }

    /// The file system ends as in a power cut, whatever order is being carried out, and then the role.
    /// `broken`: because it failed.
    fn end_ownership(&self, epoch: Epoch, kind: &str, text: String, broken: bool) {
        let Some(coordinator) = self.heartbeat.lose(epoch) else { return };
        self.broken.store(broken, Ordering::Release);
        self.client.events.report(kind, text);
        if let Some(coordinator) = coordinator.upgrade() {
            // A flush that failed for lack of a path has left the data in the array's cache.
            let had_no_path = self.heartbeat.was_cut_off(epoch) || self.client.modes.has_path_failed();
            if coordinator.fs().has_lost_data() && !had_no_path {
                self.client.syncer.device_lost();
            }
            self.client.path.suspend_io();
            self.forget_mount();
            coordinator.crash();
        }
        let mut role = self.role.lock();
        if let Role::Owner(owner) = &*role
            && owner.coordinator.options().epoch == epoch
        {
            self.lose(&mut role);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(heartbeat: &Heartbeat) -> Option<Epoch> {
        heartbeat.next().map(|(held, _)| held.epoch)
    }

    #[test]
    fn the_first_cause_of_a_flush_error_stands_for_its_ownership() {
        let heartbeat = Heartbeat::default();
        heartbeat.note_flush_error(Epoch(3), FlushError::Device);
        heartbeat.note_flush_error(Epoch(3), FlushError::Outage);
        assert!(!heartbeat.was_cut_off(Epoch(3)));
        heartbeat.note_flush_error(Epoch(4), FlushError::Outage);
        heartbeat.note_flush_error(Epoch(4), FlushError::Device);
        heartbeat.note_flush_error(Epoch(3), FlushError::Device);
        assert!(heartbeat.was_cut_off(Epoch(4)));
        assert!(!heartbeat.was_cut_off(Epoch(5)));
    }

    #[test]
    fn it_beats_from_the_beginning_of_the_epoch_until_the_end_of_the_mount() {
        let heartbeat = Heartbeat::default();
        assert_eq!(epoch(&heartbeat), None);
        heartbeat.begin(Epoch(4));
        assert_eq!(epoch(&heartbeat), Some(Epoch(4)), "while it is being mounted");
        heartbeat.end();
        assert_eq!(epoch(&heartbeat), None);
    }

    #[test]
    fn what_was_lost_is_not_beaten_for_any_more() {
        let heartbeat = Heartbeat::default();
        heartbeat.begin(Epoch(4));
        assert!(heartbeat.lose(Epoch(3)).is_none(), "that ownership is over");
        assert!(heartbeat.lose(Epoch(4)).is_some());
        assert!(heartbeat.lose(Epoch(4)).is_none(), "once is enough");
        assert_eq!(epoch(&heartbeat), None);
        heartbeat.begin(Epoch(6));
        assert_eq!(epoch(&heartbeat), Some(Epoch(6)));
    }
}
