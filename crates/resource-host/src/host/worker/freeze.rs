//! Pauses and resumes a guest whose resource thread is blocked, for example in a verb that waits for the volume (decision 069).
//!
//! The blocked call may go on to wait for the stopped QEMU. So whatever ends the pause must not queue behind that call.

use super::Worker;
use super::calls::found;
use crate::api::EventLevel;
use crate::host::Shared;
use crate::host::queue::{Inner, Job, Kind};
use crate::protocol::{FromHost, HostState};
use rustix::process::{Signal, pidfd_send_signal};
use serde_json::Value;
use std::collections::VecDeque;
use std::time::Instant;

/// True for a pause that names this generation, or none.
fn is_pause_of(kind: &Kind, generation: u64) -> bool {
    matches!(kind, Kind::Pause(expected) if expected.is_none_or(|expected| expected == generation))
}

impl Worker {
    /// Carries out the queued pauses by a signal alone, so the guest's clock keeps running. Does nothing without one.
    pub(crate) fn freeze(&self, shared: &Shared) {
        let mut inner = self.inner.lock();
        let generation = inner.spec.generation;
        let is_pause = |job: &Job| is_pause_of(&job.kind, generation);
        if inner.state != HostState::Online || !inner.waiting.iter().any(is_pause) {
            return;
        }
        if inner.qemu.as_ref().is_none_or(|qemu| pidfd_send_signal(qemu, Signal::STOP).is_err()) {
            return;
        }
        (inner.state, inner.paused) = (HostState::Paused, Some((generation, Instant::now())));
        inner.is_frozen = true;
        let (pauses, others): (VecDeque<Job>, _) =
            std::mem::take(&mut inner.waiting).into_iter().partition(is_pause);
        inner.waiting = others;
        // Under the lock, so that a resumption finds the marker that it has to remove.
        self.record_pause();
        self.report_pause(shared);
        drop(inner);
        shared.lease.ended(shared, &self.name, None);
        for job in pauses {
            self.answer(job.asked, Ok(Value::Null), shared);
        }
    }

    /// Handles a call for a frozen guest. Returns its answer, or `None` if the call still has to be queued.
    pub(super) fn serve_frozen(&self, inner: &mut Inner, kind: &Kind, shared: &Shared) -> Option<Value> {
        let (generation, since) = inner.paused.filter(|_| inner.is_frozen)?;
        let qemu = inner.qemu.as_ref()?;
        let is_same_ownership = generation == inner.spec.generation;
        let only_asks = |job: &Job| matches!(job.kind, Kind::Control { .. } | Kind::IsAlive | Kind::Adopt);
        let may_resume = is_same_ownership && shared.lease.holds() && inner.waiting.iter().all(only_asks);
        match kind {
            Kind::Pause(_) => is_pause_of(kind, inner.spec.generation).then_some(Value::Null),
            Kind::Adopt if may_resume => {
                pidfd_send_signal(qemu, Signal::CONT).ok()?;
                (inner.state, inner.is_frozen, inner.is_thawed) = (HostState::Online, false, true);
                inner.begin_polls();
                self.forget_pause();
                self.report_resumed(since, shared);
                Some(found(Ok(())))
            }
            // All of these terminate a paused guest.
            Kind::Terminate | Kind::Offline | Kind::Online => {
                let _exited = pidfd_send_signal(qemu, Signal::KILL);
                inner.is_frozen = false;
                None
            }
            Kind::Adopt | Kind::IsAlive | Kind::Control { .. } | Kind::Close => None,
        }
    }

    pub(super) fn record_pause(&self) {
        if let Err(error) = std::fs::write(&self.pause_marker, "") {
            tracing::warn!(resource = self.name, %error, "cannot record the pause");
        }
    }

    pub(super) fn forget_pause(&self) {
        let _absent = std::fs::remove_file(&self.pause_marker);
    }

    pub(super) fn report_resumed(&self, since: Instant, shared: &Shared) {
        let text = format!("resumed after a pause of {} s", since.elapsed().as_secs());
        shared.outbox.tell(FromHost::Event { name: self.name.clone(), level: EventLevel::Info, text });
    }

    pub(super) fn report_pause(&self, shared: &Shared) {
        let (name, text) = (self.name.clone(), "paused until this node is back in the cluster".to_owned());
        shared.outbox.tell(FromHost::Event { name, level: EventLevel::Warning, text });
    }
}
