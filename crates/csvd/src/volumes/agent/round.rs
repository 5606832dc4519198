//! One round of the agent: observe csvfs, update the report, choose a step and execute it.

use super::{RETRY_MIN, VERIFY_EVERY, Worker, growth};
use csv_cluster::agent::{Local, Role, Step, is_settled, may_start, next_step};
use csv_cluster::failover::{PathState, VolumeReport};
use csv_types::Reason;
use csv_types::admin::{RoleKind, RoleStatus};
use std::time::Duration;

/// csvfs announces its changes. Polling covers a lost announcement, and shows that it is alive.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// While csvfs does not respond, or this csvd has just started.
const CHECK_SOON: Duration = Duration::from_millis(250);
/// A shorter loss of the coordinator may be a change of transport.
const LINK_BROKEN_MS: u64 = 500;
const RETRY_MAX: Duration = Duration::from_secs(5);
/// Consecutive failures that cause an event.
const FAILURES_REPORTED: u32 = 3;
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// A read that proves this node's path delays the agent's next step by at most this.
const PROOF_LIMIT: Duration = Duration::from_secs(1);

impl Worker {
    /// Returns how long to wait for a change before the next round.
    pub(super) fn round(&mut self) -> Duration {
        if self.node.quorum.is_starting() {
            return CHECK_SOON;
        }
        self.seen_online_epoch =
            self.node.db.read().volumes.get(&self.name).map(|volume| volume.online_epoch());
        let status = self.agent.csvfs.status();
        let status = status.as_ref();
        {
            let mut state = self.agent.state.lock();
            state.round_at = Some(self.node.clock.now());
            state.does_io = status.map_or_else(|| !self.agent.csvfs.is_absent(), |status| !status.suspended);
        }
        self.note(status);
        self.verify(status);
        growth::rescan_if_asked(&self.node, &self.proposer, &self.agent);
        self.notify_offline(status);
        self.registrations.tick(self.node.clock.now());
        let step = self.decide(status);
        if self.report_health(&step, status) {
            return RETRY_MIN;
        }
        // These steps come between two attempts of one that keeps failing, and do not end its series.
        let is_preparation =
            matches!(step, Step::Suspend { .. } | Step::Admit { .. } | Step::Register { .. });
        self.cannot_take.take_if(|_| !is_preparation && !matches!(step, Step::Take { .. }));
        if step == Step::Wait {
            self.notify_all(status);
            return match status.map(|status| status.role) {
                Some(RoleKind::Owner { .. }) => VERIFY_EVERY,
                Some(RoleKind::Nobody | RoleKind::Follower { .. }) => CHECK_EVERY,
                None => CHECK_SOON,
            };
        }
        let (done, kind) = (self.act(&step, status), Some(std::mem::discriminant(&step)));
        let is_same = self.failed_step == kind;
        if done.is_ok() && (is_same || !is_preparation) || done.is_err() && !is_same {
            (self.retry, self.failed, self.failed_step) = (RETRY_MIN, 0, kind);
            self.last_error.clear();
        }
        let Err(error) = done else { return Duration::ZERO };
        self.remember_failure(&step, &error);
        let wait = self.retry;
        self.retry = (wait * 2).min(RETRY_MAX);
        wait
    }

    fn remember_failure(&mut self, step: &Step, error: &anyhow::Error) {
        let text = format!("{error:#}");
        self.failed += 1;
        // A step that was overtaken succeeds the next time, or is no longer wanted.
        if self.failed < FAILURES_REPORTED {
            return;
        }
        if matches!(step, Step::Take { .. }) {
            // The first text stays, because each change is sent to all nodes.
            self.cannot_take.get_or_insert_with(|| text.clone());
        }
        if text != self.last_error {
            self.node.event(&self.name, "step-failed", format!("{}: {text}", name_of(step)));
            self.last_error = text;
        }
    }

    fn note(&mut self, status: Option<&RoleStatus>) {
        if status.is_none() && self.is_closing() {
            return;
        }
        let (wrong_disk, is_stall_a_failure) = (self.agent.wrong_disk(), self.agent.note_stall(status));
        let path = match (&self.agent.lun, status.map(|status| &status.mode.reason)) {
            (None, _) | (_, Some(Reason::NoDiskConnectivity)) => PathState::None,
            _ if wrong_disk.is_some() => PathState::None,
            (_, Some(_)) if is_stall_a_failure || self.agent.path_failed(status) => PathState::Failed,
            (Some(_), _) => PathState::Good,
        };
        if status.is_some() {
            (self.closing, self.answered) = (None, self.agent.csvfs.pid());
        }
        let report = VolumeReport {
            path,
            csvfs: status.is_some(),
            role_epoch: match status.map(|status| status.role) {
                Some(RoleKind::Owner { epoch }) => epoch.0,
                Some(RoleKind::Nobody | RoleKind::Follower { .. }) | None => 0,
            },
            seen_online_epoch: self.seen_online_epoch,
            problem: wrong_disk.or_else(|| self.cannot_take.clone().filter(|_| path != PathState::None)),
            life_sign: status.and_then(|status| status.life_sign),
            hangs: self.hangs(status),
            lost_coordinator: status.is_some_and(has_lost_coordinator),
            path_stalled: status.is_some_and(|status| status.path_stalled),
            reads_lun: Some(path == PathState::Good && self.proves_path()),
            cannot_fence: self.fencing.as_ref().is_some_and(|fencing| !fencing.has_reservations()),
        };
        let changed = {
            let mut state = self.agent.state.lock();
            let is_first = !std::mem::replace(&mut state.has_report, true);
            let changed = is_first || state.report != report;
            if state.report.path == PathState::Failed {
                state.path_failed_at = Some(self.node.clock.now());
            }
            state.report = report;
            changed
        };
        if changed {
            (self.report_changed)();
        }
    }

    /// Reads the LUN if the owner has lost its path, as proof that this node could replace it.
    fn proves_path(&self) -> bool {
        let volume = self.node.db.read().volumes.get(&self.name).map(|volume| (volume.id, volume.owner));
        let (Some((id, Some(owner))), Some(lun)) = (volume, &self.agent.lun) else { return false };
        let path = self.reports.volume(owner, &self.name).map(|report| report.path);
        path.is_some_and(|path| path != PathState::Good) && lun.is_readable(id, PROOF_LIMIT)
    }

    /// The exit of the owner's csvfs is reported only when the file system is closed or `CLOSE_LIMIT` is over, to avoid a fence.
    fn is_closing(&mut self) -> bool {
        if !self.node.owns(&self.name) {
            self.closing = None;
            return false;
        }
        self.node.clock.since(*self.closing.get_or_insert(self.node.clock.now())) < CLOSE_LIMIT
    }

    /// Whether a process that has responded before no longer does.
    fn hangs(&self, status: Option<&RoleStatus>) -> bool {
        status.is_none() && self.answered.is_some() && self.answered == self.agent.csvfs.pid()
    }

    fn decide(&self, status: Option<&RoleStatus>) -> Step {
        let db = self.node.db.read();
        let Some(volume) = db.volumes.get(&self.name) else { return Step::Wait };
        let local = Local {
            me: self.node.me(),
            incarnation: self.node.incarnation(),
            cut_off: self.node.quorum.cut_off(),
            path: self.agent.lun.is_some()
                && !self.registrations.is_paused()
                && self.agent.state.lock().wrong_disk.is_none()
                && status.is_none_or(|status| {
                    status.unregistered || status.mode.reason != Reason::NoDiskConnectivity
                }),
            role: match status.map(|status| status.role) {
                None if self.agent.csvfs.is_absent() => Role::Gone,
                None => Role::Silent,
                Some(RoleKind::Nobody) => Role::Nobody,
                Some(RoleKind::Owner { epoch }) => Role::Owner(epoch),
                Some(RoleKind::Follower { epoch, owner }) => Role::Follower(epoch, owner),
            },
            suspended: status.is_some_and(|status| status.suspended),
            fenced: self.is_rejected(status),
            registered: self.executor.registered(),
            fenced_others: self.executor.fenced_for(volume.epoch),
            has_successor: self.agent.csvfs.has_successor(),
        };
        let step = next_step(&db, volume, &local);
        self.agent.state.lock().is_settled = is_settled(&db, volume, &local);
        if local.role == Role::Gone && may_start(&db, volume, &local) {
            drop(db);
            self.agent.csvfs.permit_start();
        }
        step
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

fn has_lost_coordinator(status: &RoleStatus) -> bool {
    let follows = matches!(status.role, RoleKind::Follower { .. });
    follows && status.link_broken_ms.is_some_and(|broken_ms| broken_ms >= LINK_BROKEN_MS)
}
