//! Handing the volume over to another node, as planned: nobody loses anything, and nothing is recalled.
//!
//! Layouts stay where they are and direct I/O goes on, as after a crash: the list of sessions stays on the volume, so the
//! next coordinator begins with a grace period in which everybody reclaims. What a crash leaves uncertain is settled
//! here instead:
//!
//! 1. What is dirty is written while calls are still served, so that little is left for the end.
//! 2. No call is begun any more. One that arrives, and one that waits (for a lock, a layout, the end of maintenance), is
//!    answered with [`csv_proto::MOVED`]: it was not carried out, and its node sends it to the next coordinator as a new
//!    one. Calls that are being carried out are finished and answered; so is block I/O of other nodes. Recalls of an
//!    end-of-file right are awaited, because the return carries the only copy of the file's size.
//! 3. Everything is written and every session's connection is closed.
//!
//! When something cannot be written, the file system is shut down as in a power cut: a clean unmount would hide from the
//! next coordinator that data was lost which nobody has been told of.
//!
//! A node whose returned size is not confirmed in time reports it as lost.
//!
//! A call that is not finished in time is not answered: its node asks the next coordinator what became of it, as after a
//! crash.

use super::Coordinator;
use crate::state::Core;
use csv_types::FileId;
use rustix::io::Errno;
use std::time::{Duration, Instant};

/// How a handover went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandedOver {
    /// Calls and block I/O that were not finished in time.
    pub unfinished: usize,
    /// The files whose recalled end-of-file right was not returned.
    pub missing_sizes: Vec<FileId>,
    /// Everything is on the LUN; else what the last sync said, and the file system was shut down as in a power cut.
    pub synced: Result<(), Errno>,
}

impl Coordinator {
    /// See the module. Blocks for up to `limit` and the time that the LUN needs for what is dirty. The file system is
    /// unmounted when the last reference to this coordinator is gone.
    pub fn hand_over(&self, limit: Duration) -> HandedOver {
        let early = self.fs.syncfs();
        if let Err(errno) = early {
            self.state.events.report("hand-over", format!("the sync before the hand-over failed: {errno}"));
        }
        let deadline = Instant::now() + limit;
        let unfinished = {
            let mut core = self.state.lock();
            core.begin_handover();
            loop {
                let left = under_way(&core);
                let is_quiet = left == 0
                    && core.layouts.files().all(|(_, file)| !file.awaits_size() && !file.owes_confirmation());
                if is_quiet || core.wait_until(&self.state.phases.progress, deadline).timed_out() {
                    break left;
                }
            }
        };
        let synced =
            early.and_then(|()| if self.state.options.read_only { Ok(()) } else { self.fs.syncfs() });
        self.state.end("the volume moves to another node");
        let synced = synced.and_then(|()| self.parts.sizes.write_returned_sizes());
        let missing_sizes = missing_sizes(&self.state.lock());
        if synced.is_err() {
            self.shut_down();
        }
        HandedOver { unfinished, missing_sizes, synced }
    }
}

fn missing_sizes(core: &Core) -> Vec<FileId> {
    core.layouts.files().filter(|(_, state)| state.awaits_size()).map(|(file, _)| file).collect()
}

/// What a handover waits for.
fn under_way(core: &Core) -> usize {
    let calls: usize = core.sessions.iter().map(|(_, session)| session.running.len()).sum();
    calls + core.redirect.block_io_count()
}
