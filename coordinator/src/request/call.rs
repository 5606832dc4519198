//! A running call. One whose task dies is answered with EIO; one whose session has ended is not answered at all.

use super::uncommitted::Uncommitted;
use crate::backing::{Applied, CallKey};
use crate::state::{CallRef, State};
use csv_proto::{Cred, Reply};
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A call under way.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) at: CallRef,
    pub(crate) cred: Cred,
    pub(crate) resent: bool,
    pub(crate) key: CallKey,
    /// The change in its node's log that must be applied first, or 0.
    pub(crate) after_change: u64,
    /// What its node keeps delegated.
    pub(crate) held: Vec<FileId>,
    /// What an earlier attempt has changed. The operation must not change it again, and only builds its reply.
    pub(crate) applied: Option<Applied>,
    /// Everything that it has changed is durable already.
    pub(crate) is_committed: AtomicBool,
    /// What it has changed is queued in the intent log, and needs no commit of the journal.
    pub(crate) is_logged: AtomicBool,
    pub(crate) uncommitted: Arc<Uncommitted>,
    /// Its entries in `uncommitted`.
    overwrites: Mutex<Vec<FileId>>,
    state: Arc<State>,
    is_answered: bool,
}

impl Call {
    pub(crate) fn new(
        state: &Arc<State>,
        uncommitted: &Arc<Uncommitted>,
        (at, key): (CallRef, CallKey),
        call: &csv_proto::Call,
    ) -> Call {
        Call {
            at,
            cred: call.cred.unwrap_or_default(),
            resent: call.resent,
            key,
            after_change: call.after_change,
            held: call.held.iter().filter_map(|file| csv_proto::file_id(Some(*file)).ok()).collect(),
            applied: None,
            is_committed: AtomicBool::new(false),
            is_logged: AtomicBool::new(false),
            uncommitted: Arc::clone(uncommitted),
            overwrites: Mutex::default(),
            state: Arc::clone(state),
            is_answered: false,
        }
    }

    /// Until this call ends, a reply that shows one of `objects` to another node waits for a commit.
    pub(crate) fn will_overwrite(&self, objects: &[FileId]) {
        self.uncommitted.begin(self.at.node, objects);
        self.overwrites.lock().extend(objects);
    }

    /// Call this before the reply is sent. After a failed flush the changes never become durable, and so stay uncommitted.
    pub(crate) fn finish(mut self, has_flush_failed: bool) {
        self.is_answered = true;
        if has_flush_failed {
            self.overwrites.get_mut().clear();
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.uncommitted.end(self.at.node, self.overwrites.get_mut());
        if !self.is_answered {
            let reason = "the coordinator gave the call up (internal error or stop)".to_owned();
            let mut core = self.state.lock();
            // When the coordinator ends, the outcome is unknown, and the node asks the next one.
            if !core.is_stopping {
                core.sessions.reply(
                    self.at,
                    Reply { errno: Errno::IO.raw_os_error(), reason, ..Reply::default() },
                    false,
                );
            }
        }
    }
}
