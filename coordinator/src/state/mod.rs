//! What the coordinator knows in memory. Nothing here does I/O: work that needs the file system leaves as a [`Job`].
//!
//! Each table owns one kind of state. [`Core`] holds them behind one lock, and makes the decisions that span tables. Messages are
//! sent while that lock is held, so that they leave in the order of the decisions.

mod callbacks;
mod core;
mod delegations;
mod directories;
mod extent_index;
mod file_locks;
mod grace;
mod layouts;
mod leases;
mod lingering;
mod liveness;
mod lock_handovers;
mod locks;
mod opens;
mod phases;
mod redirect;
mod replies;
mod sessions;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use self::core::{Core, Job};
pub(crate) use callbacks::Wait;
pub(crate) use directories::{DirectoryTable, Held as Delegated, Reading, Stage as LogStage};
pub use extent_index::GrantedBytes;
pub(crate) use file_locks::{Exclusive, Shared};
pub(crate) use layouts::{Eof, Pending, Plan, access_of, wire_extent};
pub(crate) use leases::{Change, Note, Subject};
pub(crate) use liveness::FenceFor;
pub(crate) use redirect::Right;
pub use redirect::{BlockGuard, RedirectGuard, RedirectRight};
pub(crate) use replies::moved;
pub(crate) use sessions::{CallRef, Waits, session_key};

use crate::options::Options;
use crate::runtime::panics::{Held, Whole};
use crate::runtime::{Events, Pool};
use csv_types::NodeId;
use std::sync::Arc;

/// The ID of no node, for a change or a guard that exempts none.
pub(crate) const NOBODY: NodeId = NodeId(0);

/// The tables, and the means to wait for them. It does not keep the file system mounted.
pub(crate) struct State {
    core: Whole<Core>,
    pub(crate) options: Arc<Options>,
    pub(crate) events: Arc<Events>,
    pub(crate) phases: Arc<phases::Phases>,
    pub(crate) locks: file_locks::FileLocks,
    pub(crate) pool: Pool,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State").field("options", &self.options).finish_non_exhaustive()
    }
}

impl State {
    pub(crate) fn new(core: Core, pool: Pool) -> Arc<State> {
        let (options, events, phases) = (core.options.clone(), core.events.clone(), core.phases.clone());
        Arc::new(State { core: Whole::new(core), options, events, phases, locks: Default::default(), pool })
    }

    /// Never hold this during I/O.
    pub(crate) fn lock(&self) -> Held<'_, Core> {
        self.core.lock()
    }

    /// True from the start of a handover or stop. Long work checks this between its steps.
    pub(crate) fn is_ending(&self) -> bool {
        self.lock().is_stopping || self.phases.is_moving()
    }

    /// Closes all sessions, and drops the work that waits. The next coordinator learns from the nodes what they held.
    pub(crate) fn end(&self, why: &str) {
        let outboxes = self.lock().end();
        outboxes.iter().for_each(|outbox| outbox.close(why));
        self.pool.stop();
    }
}
