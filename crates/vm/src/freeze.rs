//! Freezing a guest's file systems for a snapshot. The node that runs the guest thaws it if the requester does not.

use crate::reply::{Freezing, Thawing};
use csv_resource_base::api::Failure;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The verb and its help. It replies with [`Freezing`].
pub const FREEZE: (&str, &str) =
    ("freeze", "freeze the guest's file systems through its agent, for up to 60 s: {}");
/// The verb and its help. It replies with [`Thawing`].
pub const THAW: (&str, &str) = ("thaw", "thaw the guest's file systems: {}");

/// How long the agent may take. The guest writes all its dirty data first.
pub(crate) const AGENT_LIMIT: Duration = Duration::from_secs(30);
const FROZEN_LIMIT: Duration = Duration::from_secs(60);

/// What to ask of the guest's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Freeze,
    Thaw,
}

/// Whether a guest may be frozen. Each method takes the function that reaches the agent.
#[derive(Debug)]
pub(crate) struct Frozen {
    /// When to thaw it at the latest.
    until: Option<Instant>,
    /// Exists while `until` is set, so that the next resource host thaws the guest if this one dies.
    marker: PathBuf,
}

impl Frozen {
    pub(crate) fn open(run_dir: &Path, resource: &str) -> Frozen {
        let marker = run_dir.join(format!("{}.frozen", resource.replace('/', "%2f")));
        Frozen { until: marker.exists().then(Instant::now), marker }
    }

    /// The guest is thawed, or has ended.
    pub(crate) fn clear(&mut self) {
        if self.until.take().is_some() {
            let _only_causes_another_thaw = std::fs::remove_file(&self.marker);
        }
    }

    pub(crate) fn freeze(&mut self, agent: impl Fn(Step) -> Result<(), Failure>) -> Result<Value, Failure> {
        if self.until.is_some() {
            return Err(Failure::new("the guest is already frozen for another snapshot"));
        }
        std::fs::write(&self.marker, [])
            .map_err(|error| Failure::new(format!("cannot create {}: {error}", self.marker.display())))?;
        let outcome = agent(Step::Freeze);
        // A freeze that has timed out may still complete, so the next check thaws the guest.
        self.until = Some(Instant::now() + if outcome.is_ok() { FROZEN_LIMIT } else { Duration::ZERO });
        outcome.map(|()| json!(Freezing { frozen: true }))
    }

    pub(crate) fn thaw(&mut self, agent: impl Fn(Step) -> Result<(), Failure>) -> Result<Value, Failure> {
        let was_frozen = self.until.is_some();
        // If this attempt fails, the next check repeats it.
        self.until = self.until.map(|_| Instant::now());
        agent(Step::Thaw)?;
        self.clear();
        Ok(json!(Thawing { was_frozen }))
    }

    /// Thaws a guest whose time is up at `now`. An agent that does not respond is retried for a while.
    pub(crate) fn expire(&mut self, now: Instant, agent: impl Fn(Step) -> Result<(), Failure>) {
        if self
            .until
            .is_some_and(|until| now >= until && (agent(Step::Thaw).is_ok() || now >= until + FROZEN_LIMIT))
        {
            self.clear();
        }
    }

    /// Thaws a guest that is about to stop or to leave this node.
    pub(crate) fn end(&mut self, agent: impl Fn(Step) -> Result<(), Failure>) {
        if self.until.is_some()
            && let Err(failure) = agent(Step::Thaw)
        {
            tracing::warn!(%failure, "cannot thaw the guest");
        }
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn a_guest_is_thawed_although_the_requester_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let (steps, mut frozen) = (RefCell::new(Vec::new()), Frozen::open(dir.path(), "vm"));
        let agent = |step| {
            steps.borrow_mut().push(step);
            Ok(())
        };
        frozen.freeze(agent).unwrap();
        assert!(frozen.freeze(agent).is_err());
        frozen.expire(Instant::now(), agent);
        assert_eq!(*steps.borrow(), [Step::Freeze]);
        frozen.expire(Instant::now() + FROZEN_LIMIT, agent);
        assert_eq!(*steps.borrow(), [Step::Freeze, Step::Thaw]);
        assert_eq!(frozen.thaw(agent).unwrap()["was_frozen"], false, "a late requester learns of it");

        assert!(frozen.freeze(|_| Err(Failure::new("timed out"))).is_err());
        frozen.expire(Instant::now(), agent);
        assert_eq!(steps.borrow().len(), 4, "the failed freeze may have completed");

        frozen.freeze(agent).unwrap();
        for _restart in 0..2 {
            Frozen::open(dir.path(), "vm").expire(Instant::now(), agent);
        }
        assert_eq!(steps.borrow()[4..], [Step::Freeze, Step::Thaw], "the next resource host thaws it, once");
    }
}
