//! Pausing a guest while its node is out of the cluster, and resuming it (decision 069).

use super::{Broken, Thread, found};
use crate::api::{Failure, Resource};
use crate::host::queue::Asked;
use crate::protocol::HostState;
use serde_json::{Value, json};
use std::time::Instant;

impl Thread {
    /// `generation` is the ownership that csvd expects. The lease names none, and has a guest terminated if the pause fails.
    pub(super) fn pause(
        &self,
        resource: &mut Box<dyn Resource>,
        asked: Option<Asked>,
        generation: Option<u64>,
    ) {
        match (self.try_pause(resource, generation), asked) {
            (Err(_), None) => self.terminate(resource, None),
            (paused, _) => {
                if asked.is_none() {
                    self.shared.lease.ended(&self.shared, &self.worker.name, None);
                }
                self.done(asked, paused.map(|()| Value::Null));
            }
        }
    }

    fn try_pause(&self, resource: &mut Box<dyn Resource>, generation: Option<u64>) -> Result<(), Broken> {
        let mut inner = self.worker.inner.lock();
        let before = inner.state;
        if !matches!(before, HostState::Online | HostState::Paused)
            || generation.is_some_and(|expected| expected != inner.spec.generation)
        {
            return Err(Failure::new("it is not running under the current ownership").into());
        }
        if before == HostState::Paused {
            return Ok(());
        }
        (inner.state, inner.paused) = (HostState::Paused, Some((inner.spec.generation, Instant::now())));
        drop(inner);
        self.worker.record_pause();
        self.enter(|| resource.pause())
            .inspect_err(|broken| self.set(HostState::Failed, &broken.failure.to_string()))?;
        self.worker.report_pause(&self.shared);
        Ok(())
    }

    /// Adopts a paused guest, which continues only under the ownership in which it was paused.
    pub(super) fn resume(&self, resource: &mut Box<dyn Resource>, asked: Option<Asked>) {
        if !self.shared.lease.holds() {
            return self.done(
                asked,
                Err(Failure::new("the resource host has no lease and cannot resume guests").into()),
            );
        }
        let inner = self.worker.inner.lock();
        let paused = inner.paused.filter(|(generation, _)| *generation == inner.spec.generation);
        drop(inner);
        let resumed = match paused {
            Some((_, since)) => {
                self.try_resume(resource).inspect(|()| self.worker.report_resumed(since, &self.shared))
            }
            None => Err(Failure::new("it may have run on another node since it was paused").into()),
        };
        self.done(asked, Ok(found(self.is_online(resumed).map_err(|broken| broken.failure))));
    }

    fn try_resume(&self, resource: &mut Box<dyn Resource>) -> Result<(), Broken> {
        self.enter(|| resource.resume())?;
        if !resource.is_resuming() {
            self.worker.forget_pause();
        }
        Ok(())
    }

    pub(super) fn resume_again(&self, resource: &mut Box<dyn Resource>) {
        if let Err(broken) = self.try_resume(resource) {
            self.fail_if_online(&broken.failure);
        }
        self.done(None, Ok(Value::Null));
    }

    /// The reply to a verb. A paused QEMU cannot give one.
    pub(super) fn answer_paused(&self, verb: &str) -> Result<Value, Broken> {
        let seconds = self.worker.inner.lock().paused.map_or(0, |(_, since)| since.elapsed().as_secs());
        let why = format!("paused for {seconds} s, since {} lost contact with the cluster", self.node.node);
        if verb == "status" {
            return Ok(json!({ "status": "paused", "why": why }));
        }
        Err(Failure::new(format!(
            "the guest has been {why}; restore the contact, or end the guest with the verb \"kill\""
        ))
        .into())
    }
}
