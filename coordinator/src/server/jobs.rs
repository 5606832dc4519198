//! Runs the background work that the tables ask for.

use super::Coordinator;
use crate::coherence::Coherence;
use crate::state::{FenceFor, Job, NOBODY};
use csv_types::NodeId;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// A fence that has failed is not requested again for this long.
const FENCE_PAUSE: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Called under the lock of the state. A fence does not wait for the pool, whose threads may all hang on the LUN.
    pub(super) fn start_job(self: Arc<Self>, job: Job) {
        if !matches!(job, Job::Fence(node, purpose) if self.start_fence(node, purpose)) {
            Arc::clone(&self.state).pool.spawn(async move { self.run_job(job).await });
        }
    }

    async fn run_job(&self, job: Job) {
        let Coherence { state, holders, sizes, orphans, .. } = &self.parts;
        match job {
            Job::Settle(file) => sizes.settle(file).await,
            Job::Flush(file) => match sizes.flush(file).await {
                Ok(()) | Err(Errno::STALE) => {
                    let core = &mut *state.lock();
                    core.opens.tidy(file, core.layouts.is_active(file));
                }
                Err(errno) => state
                    .events
                    .report("commit", format!("writing the size or time of file {file} failed: {errno}")),
            },
            Job::FreeOrphan(file) => orphans.free_orphan(file).await,
            Job::EvictLeases(changes) => {
                holders.changed(NOBODY, &changes).await;
                state.lock().leases.is_evicting = false;
            }
            Job::ReplayChanges(node) => self.delegator.replay(node).await,
            Job::Delist(node, session) => self.delist(node, session),
            // Its thread could not be started.
            Job::Fence(node, purpose) => state.lock().fence_ended(node, purpose, false),
            Job::RecallEverything => {
                let _excluded = self.parts.directories.exclude_all().await;
                let _ends_with_a_handover = self.parts.delegations.exclude_all(|_| true).await;
                sizes.recall_everything().await;
            }
        }
    }

    fn delist(&self, node: NodeId, session: Option<u64>) {
        let mut roster = self.roster.lock();
        let is_needed = {
            let core = self.state.lock();
            core.sessions.contains(node) || core.is_stopped
        };
        if !is_needed && let Err(errno) = roster.delist(node) {
            let text = format!("cannot write the session list: {errno}; the next start will wait for {node}");
            self.state.events.report("sessions", text);
        }
        if session.is_some() {
            let core = &mut *self.state.lock();
            core.locks.free_ended(&mut core.sessions, node, session);
        }
    }

    /// The cluster may take long, so this waits in a thread that does not keep the file system mounted.
    fn start_fence(&self, node: NodeId, purpose: FenceFor) -> bool {
        let state = Arc::clone(&self.state);
        let ask = move || {
            let is_fenced = (state.options.fence)(node);
            if !is_fenced {
                std::thread::sleep(FENCE_PAUSE);
            }
            state.lock().fence_ended(node, purpose, is_fenced);
        };
        let started = std::thread::Builder::new().name("fence".into()).spawn(ask);
        started.inspect_err(|error| tracing::error!(%error, "cannot start a thread")).is_ok()
    }
}
