//! Pauses a guest whose resource thread is blocked, for example in a verb that waits for the volume (decision 069).

use super::Worker;
use crate::api::EventLevel;
use crate::host::Shared;
use crate::host::queue::{Job, Kind};
use crate::protocol::{FromHost, HostState};
use rustix::process::{Signal, pidfd_send_signal};
use serde_json::Value;
use std::collections::VecDeque;
use std::time::Instant;

impl Worker {
    /// Carries out the queued pauses by a signal alone, so the guest's clock keeps running. Does nothing without one.
    pub(crate) fn freeze(&self, shared: &Shared) {
        let mut inner = self.inner.lock();
        let generation = inner.spec.generation;
        let is_pause = |job: &Job| match job.kind {
            Kind::Pause(expected) => expected.is_none_or(|expected| expected == generation),
            Kind::Adopt
            | Kind::Online
            | Kind::Offline
            | Kind::Terminate
            | Kind::IsAlive
            | Kind::Control { .. }
            | Kind::Close => false,
        };
        if inner.state != HostState::Online || !inner.waiting.iter().any(is_pause) {
            return;
        }
        if inner.qemu.as_ref().is_none_or(|qemu| pidfd_send_signal(qemu, Signal::STOP).is_err()) {
            return;
        }
        (inner.state, inner.paused) = (HostState::Paused, Some((generation, Instant::now())));
        let (pauses, others): (VecDeque<Job>, _) =
            std::mem::take(&mut inner.waiting).into_iter().partition(is_pause);
        inner.waiting = others;
        drop(inner);
        self.record_pause();
        self.report_pause(shared);
        shared.lease.ended(shared, &self.name, None);
        for job in pauses {
            self.answer(job.asked, Ok(Value::Null), shared);
        }
    }

    pub(super) fn record_pause(&self) {
        if let Err(error) = std::fs::write(&self.pause_marker, "") {
            tracing::warn!(resource = self.name, %error, "cannot record the pause");
        }
    }

    pub(super) fn report_pause(&self, shared: &Shared) {
        let (name, text) = (self.name.clone(), "paused until this node is back in the cluster".to_owned());
        shared.outbox.tell(FromHost::Event { name, level: EventLevel::Warning, text });
    }
}
