//! Runs a capture in a task of its own, and lets calls wait for it. [`super::jobs`] has the stages.

use super::capture::{Capture, Purpose, check_serving};
use super::jobs::{Captured, Cause, Job, Stage};
use super::pause::Pause;
use super::workspace::{Place, Workspace};
use super::{Result, Snapshots};
use crate::request::Call;
use csv_types::FileId;
use csv_types::snapshot::{RefusalKind, Reply};
use csv_types::task::TaskRef;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

const HOLD_LIMIT: Duration = Duration::from_secs(if cfg!(test) { 3 } else { 10 });
/// A call reports progress after this time.
const POLL_TIME: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 500 });

/// Checks that the listing is complete: the deletion of a snapshot withdraws it before it removes any file.
pub(super) type Confirm = Box<dyn Fn(&Snapshots) -> Result<()> + Send + Sync>;

/// What a job captures.
pub(super) struct Plan {
    pub(super) purpose: Purpose,
    pub(super) root: FileId,
    pub(super) paths: Vec<Vec<u8>>,
    /// Writes stay paused until a call ends [`Stage::Paused`].
    pub(super) hold: bool,
    pub(super) confirm: Confirm,
}

impl Plan {
    pub(super) fn start(self, service: &Snapshots, job: Arc<Job>) {
        service.spawn(|service| async move {
            let workspace = Workspace(&service);
            let place = match workspace.new_place() {
                Ok(place) => place,
                Err(errno) => return job.fail(errno),
            };
            if let Err(error) = self.run(&service, &job, &place).await {
                job.fail(error);
            }
            // A call may be publishing the copy.
            let _reported_by_calls = job.wait(|_| false).await;
            workspace.discard(&place).await;
        });
    }

    async fn run(&self, service: &Snapshots, job: &Job, place: &Place) -> Result<()> {
        let (tree, pause) = Pause::begin(service, self.root, &self.paths).await?;
        (self.confirm)(service)?;
        job.switch(
            |stage| matches!(stage, Stage::Pausing),
            if self.hold { Stage::Paused } else { Stage::Cloning },
        );
        released(service, job).await;
        let captured = Capture::new(service, job, self.purpose, place, &tree).run(pause).await;
        let captured =
            captured.map(|(copies, pause)| Captured { place: place.clone(), tree, copies, pause })?;
        job.switch(|stage| matches!(stage, Stage::Cloning), Stage::Ready(Arc::new(captured)));
        while service.state.pool.timeout(POLL_TIME, job.wait(|_| false)).await.is_none() {
            job.note_progress(Instant::now(), 100)?;
        }
        Ok(())
    }
}

/// Waits for the end of [`Stage::Paused`], and fails the job if that takes too long.
async fn released(service: &Snapshots, job: &Job) {
    let is_over = async {
        tokio::select! {
            _ = job.wait(|stage| !matches!(stage, Stage::Paused)) => {}
            () = service.state.phases.handover_begun() => {}
        }
    };
    service.state.pool.timeout(HOLD_LIMIT, is_over).await;
    let expired =
        RefusalKind::Interrupted.because("another volume of the snapshot did not pause in time; try again");
    // One step decides between this and a late release.
    job.switch(|stage| matches!(stage, Stage::Paused), Stage::Ended(Err(Cause::Refused(expired))));
}

/// A call that waits for a job.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) service: &'a Snapshots,
    pub(super) call: &'a Call,
    /// Absent if the caller waits instead of polling.
    pub(super) job: Option<Uuid>,
    pub(super) task: Option<TaskRef>,
}

impl Caller<'_> {
    /// The job that an earlier call has started with this ID, or else a new one. After a failover the work thus starts again.
    pub(super) async fn join(self, plan: impl Future<Output = Result<Plan>>) -> Result<Arc<Job>> {
        let (jobs, id) = (&self.service.jobs, self.job.unwrap_or_else(Uuid::new_v4));
        if let Some(job) = jobs.get(id) {
            return Ok(job);
        }
        let (plan, job) = (plan.await?, jobs.add(id, None)?);
        plan.start(self.service, Arc::clone(&job));
        Ok(job)
    }

    /// Returns [`Reply::Working`], or [`Reply::Done`] after one call has run `publish`.
    pub(super) async fn poll<F: Future<Output = Result<()>>>(
        self,
        job: &Job,
        publish: impl FnOnce(Arc<Captured>) -> F,
    ) -> Result<Reply> {
        let stage = loop {
            let ready = job.wait(|stage| matches!(stage, Stage::Ready(_)));
            if let Some(stage) = self.service.state.pool.timeout(POLL_TIME, ready).await {
                break stage?;
            }
            let percent = job.note_poll(Instant::now());
            if self.job.is_some() {
                return Ok(Reply::Working { percent });
            }
            self.check_wanted().unwrap_or_else(|error| job.fail(error));
        };
        if let Stage::Ready(captured) = stage
            && job.switch(|stage| matches!(stage, Stage::Ready(_)), Stage::Publishing)
        {
            let outcome = publish(captured).await;
            job.switch(|_| true, Stage::Ended(outcome.map_err(Cause::from)));
        }
        job.wait(|_| false).await.map(|_| Reply::Done)
    }

    /// Fails if the call is for a task that its node no longer drives.
    pub(super) fn check_driver(self, limit: Duration) -> Result<()> {
        self.task.map_or(Ok(()), |task| {
            super::drivers::check(self.service, self.call, (task.id, Some(task.turn)), limit)
        })
    }

    /// A caller that has timed out, or was replaced, must not see the change happen later.
    pub(super) fn check_wanted(self) -> Result<()> {
        self.check_driver(super::drivers::BRIEF)?;
        check_serving(self.service)?;
        if self.service.state.lock().sessions.is_withdrawn(self.call.at) {
            Err(Errno::INTR.into())
        } else {
            Ok(())
        }
    }
}
