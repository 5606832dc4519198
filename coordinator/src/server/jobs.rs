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
    pub(super) async fn run_job(&self, job: Job) {
        let Coherence { state, holders, sizes, orphans, .. } = &self.parts;
        match job {
            Job::Settle(file) => sizes.settle(file).await,
            Job::Flush(file) => match sizes.flush(file).await {
                Ok(()) | Err(Errno::STALE) => {}
                Err(errno) => state
                    .events
                    .report("commit", format!("writing the size or time of file {file} failed: {errno}")),
            },
            Job::FreeOrphan(file) => orphans.free_orphan(file).await,
            Job::EvictLeases(changes) => {
                holders.changed(NOBODY, &changes).await;
                state.lock().leases.is_evicting = false;
            }
            Job::Delist(node, session) => self.delist(node, session),
            Job::Fence(node, purpose) => self.fence(node, purpose),
            Job::RecallEverything => sizes.recall_everything().await,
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
    fn fence(&self, node: NodeId, purpose: FenceFor) {
        let state = Arc::clone(&self.state);
        let ask = move || {
            let is_fenced = (state.options.fence)(node);
            if !is_fenced {
                std::thread::sleep(FENCE_PAUSE);
            }
            state.lock().fence_ended(node, purpose, is_fenced);
        };
        if let Err(error) = std::thread::Builder::new().name("fence".into()).spawn(ask) {
            tracing::error!(%error, "cannot start a thread");
            self.state.lock().fence_ended(node, purpose, false);
        }
    }
}
