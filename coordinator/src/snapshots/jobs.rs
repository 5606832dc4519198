//! The state of captures that run in the background. Their callers poll, so no call lasts as long as the work.
//!
//! ```text
//! Pausing ──> Paused ──(Release, or no hold)──> Cloning ──> Ready ──(a call)──> Publishing ──> Ended
//!    └───────────┴──(error, handover, stall, no caller)──┴────┴─────────────────────────────────┘
//! ```
//!
//! Only a call that is still waiting publishes the result, so a job whose caller has timed out never takes effect. The state is lost
//! with the coordinator.

use super::tree::Tree;
use super::workspace::Place;
use super::{Error, Result};
use csv_proto::Attr;
use csv_types::FileId;
use csv_types::snapshot::{Label, Refusal, RefusalKind};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use uuid::Uuid;

/// Of jobs that are running, and of those whose outcome is remembered.
const JOBS_MAX: usize = 256;
/// A job fails if it does not advance, or is not polled, for this long.
const IDLE_LIMIT: Duration = Duration::from_secs(120);

/// The copy of one entry of a tree.
#[derive(Clone, Copy)]
pub(super) struct Copied {
    pub(super) file: FileId,
    /// The source's attributes at the instant.
    pub(super) attr: Attr,
}

/// A complete copy in the workspace.
pub(super) struct Captured {
    pub(super) place: Place,
    pub(super) tree: Tree,
    /// In the order of the tree's entries.
    pub(super) copies: Vec<Copied>,
    /// How long the writers of open or large files had to wait.
    pub(super) pause: Duration,
}

#[derive(Clone)]
pub(super) enum Stage {
    Pausing,
    Paused,
    Cloning,
    Ready(Arc<Captured>),
    Publishing,
    Ended(Result<(), Cause>),
}

/// An [`Error`] that several requests can return.
#[derive(Debug, Clone)]
pub(super) enum Cause {
    Refused(Refusal),
    Failed(Errno),
}

impl From<Cause> for Error {
    fn from(cause: Cause) -> Error {
        match cause {
            Cause::Refused(refusal) => Error::Refused(refusal),
            Cause::Failed(errno) => errno.into(),
        }
    }
}

impl From<Error> for Cause {
    fn from(error: Error) -> Cause {
        match error {
            Error::Refused(refusal) => Cause::Refused(refusal),
            Error::Failed(fail) => Cause::Failed(fail.errno),
        }
    }
}

#[derive(Clone, Copy)]
struct Activity {
    percent: u8,
    advanced_at: Instant,
    polled_at: Instant,
}

pub(super) struct Job {
    id: Uuid,
    /// Present if the job takes a snapshot.
    pub(super) label: Option<Label>,
    stage: watch::Sender<Stage>,
    activity: Mutex<Activity>,
}

impl Job {
    /// Enters the stage `to` if `is_from` accepts the present one, and returns true then.
    pub(super) fn switch(&self, is_from: fn(&Stage) -> bool, to: Stage) -> bool {
        self.stage.send_if_modified(|stage| is_from(stage).then(|| *stage = to).is_some())
    }

    /// Has no effect once the result is being published.
    pub(super) fn fail(&self, error: impl Into<Error>) {
        let ended = Stage::Ended(Err(error.into().into()));
        self.switch(|stage| !matches!(stage, Stage::Publishing | Stage::Ended(_)), ended);
    }

    /// Waits for a stage that `is_reached` accepts, or for the end. Returns the error of a job that has failed.
    pub(super) async fn wait(&self, is_reached: fn(&Stage) -> bool) -> Result<Stage> {
        let mut stages = self.stage.subscribe();
        let reached = stages.wait_for(|stage| is_reached(stage) || matches!(stage, Stage::Ended(_))).await;
        let stage = reached.map_err(|_| Errno::SHUTDOWN)?.clone();
        if let Stage::Ended(Err(cause)) = stage { Err(cause.into()) } else { Ok(stage) }
    }

    /// Records a step of the work. Fails if the work must stop.
    pub(super) fn note_progress(&self, now: Instant, percent: u8) -> Result<()> {
        let polled_at = {
            let activity = &mut *self.activity.lock();
            (activity.percent, activity.advanced_at) = (percent, now);
            activity.polled_at
        };
        if now.saturating_duration_since(polled_at) > IDLE_LIMIT {
            self.fail(RefusalKind::Interrupted.because("the requesting node stopped responding; try again"));
        }
        if let Stage::Ended(Err(cause)) = &*self.stage.borrow() { Err(cause.clone().into()) } else { Ok(()) }
    }

    /// Records that the caller is still waiting, fails a job that has stalled, and returns the percentage that is done.
    pub(super) fn note_poll(&self, now: Instant) -> u8 {
        self.activity.lock().polled_at = now;
        let Activity { percent, advanced_at, .. } = *self.activity.lock();
        if now.saturating_duration_since(advanced_at) > IDLE_LIMIT {
            self.fail(RefusalKind::Conflict.because(format!(
                "cloning has not advanced for {} s; check the LUN with `csvctl volume state`, then try again",
                IDLE_LIMIT.as_secs()
            )));
        }
        percent
    }
}

#[derive(Default)]
pub(super) struct Jobs(Mutex<VecDeque<Arc<Job>>>);

impl Jobs {
    /// Replaces an earlier job with this ID, as when a stream is received again.
    pub(super) fn add(&self, id: Uuid, label: Option<Label>) -> Result<Arc<Job>, Refusal> {
        let all = &mut *self.0.lock();
        if let Some(earlier) = all.iter().position(|job| job.id == id).and_then(|at| all.remove(at)) {
            earlier.fail(RefusalKind::Conflict.because("another request has started the same snapshot"));
        }
        if all.len() >= JOBS_MAX {
            let oldest = all.iter().position(|job| matches!(*job.stage.borrow(), Stage::Ended(_)));
            let text = format!("{JOBS_MAX} snapshots, clones and restores are in progress; try again later");
            all.remove(oldest.ok_or_else(|| RefusalKind::Interrupted.because(text))?);
        }
        let now = Instant::now();
        let activity = Mutex::new(Activity { percent: 0, advanced_at: now, polled_at: now });
        let job = Arc::new(Job { id, label, stage: watch::Sender::new(Stage::Pausing), activity });
        all.push_back(Arc::clone(&job));
        Ok(job)
    }

    pub(super) fn get(&self, id: Uuid) -> Option<Arc<Job>> {
        self.0.lock().iter().find(|job| job.id == id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(outcome: Result<()>) -> String {
        let Err(Error::Refused(refusal)) = outcome else { panic!("{outcome:?}") };
        refusal.message
    }

    #[test]
    fn a_job_fails_only_when_it_stalls_or_loses_its_caller() {
        let [stalled, abandoned] = [(); 2].map(|()| Jobs::default().add(Uuid::nil(), None).unwrap());
        let mut now = Instant::now();
        for percent in 0..100 {
            now += IDLE_LIMIT / 2;
            for job in [&stalled, &abandoned] {
                job.note_progress(now, percent).unwrap();
                assert_eq!(job.note_poll(now), percent);
            }
        }
        now += IDLE_LIMIT * 2;
        stalled.note_poll(now);
        assert!(refusal(stalled.note_progress(now, 99)).contains("has not advanced"));
        assert!(refusal(abandoned.note_progress(now, 99)).contains("stopped responding"));
    }

    #[test]
    fn one_job_too_many_is_refused_until_another_has_ended() {
        let jobs = Jobs::default();
        let add = || jobs.add(Uuid::new_v4(), None);
        let running: Vec<_> = (0..JOBS_MAX).map(|_| add().unwrap()).collect();
        assert!(add().err().unwrap().message.contains("in progress"));
        running[7].fail(Errno::IO);
        add().unwrap();
        assert!(jobs.get(running[0].id).is_some() && jobs.get(running[7].id).is_none());
    }
}
