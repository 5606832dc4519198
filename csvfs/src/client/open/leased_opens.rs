//! Read-only handles that were opened under the attribute lease, without a call (decision 082).
//!
//! The coordinator frees no file while a lease on it stands. So a handle is registered only before its lease is given up, and before
//! this node removes a name itself. Registrations keep their place among the node's messages, so nothing waits for their replies.

use crate::client::channel::{Caller, Channel};
use csv_proto::{self as proto, call::Op};
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Further opens make a call, which bounds the work of an unlink.
const UNREGISTERED_MAX: usize = 256;
/// Marks the handles that may be opened under a lease. They are made from the number of their request, so that a resent open gets
/// the same one.
pub(crate) const OF_REQUEST: u64 = 1 << 62;

#[derive(Debug, Default)]
struct State {
    unregistered: HashMap<u64, FileId>,
    /// This node's unlinks and renames that have no reply yet.
    removals: usize,
}

#[derive(Debug)]
pub(crate) struct LeasedOpens {
    state: Mutex<State>,
    chan: Arc<Channel>,
}

/// No file is opened without a call until this is dropped.
#[derive(Debug)]
pub(crate) struct Removing(Arc<LeasedOpens>);

impl Drop for Removing {
    fn drop(&mut self) {
        self.0.state.lock().removals -= 1;
    }
}

impl LeasedOpens {
    pub(crate) fn new(chan: Arc<Channel>) -> Arc<LeasedOpens> {
        Arc::new(LeasedOpens { state: Mutex::default(), chan })
    }

    /// Returns true if the handle needs no call. `open_if_leased` checks the lease and notes the handle, and no invalidation is
    /// acknowledged meanwhile.
    pub(crate) fn open(&self, handle: u64, file: FileId, open_if_leased: impl FnOnce() -> bool) -> bool {
        let mut state = self.state.lock();
        let has_room = state.removals == 0 && state.unregistered.len() < UNREGISTERED_MAX;
        // A call that was given up may still remove the file.
        let is_open = has_room && !self.chan.has_cancelled() && open_if_leased();
        state.unregistered.extend(is_open.then_some((handle, file)));
        is_open
    }

    /// Returns true if the coordinator has never known the handle.
    pub(crate) fn close(&self, handle: u64) -> bool {
        self.state.lock().unregistered.remove(&handle).is_some()
    }

    /// Call this after the file's cached attributes have been dropped, and before the invalidation is acknowledged.
    pub(crate) fn lease_broken(&self, file: FileId) {
        self.state
            .lock()
            .unregistered
            .extract_if(|_, open| *open == file)
            .for_each(|(handle, _)| self.register(handle, file));
    }

    /// Call this before a call that may remove a file's last name. Another node may have given that name to any file.
    pub(crate) fn begin_removal(self: &Arc<Self>) -> Removing {
        let mut state = self.state.lock();
        state.removals += 1;
        state.unregistered.drain().for_each(|(handle, file)| self.register(handle, file));
        Removing(self.clone())
    }

    /// The reclaim of a new session registers all handles.
    pub(crate) fn reclaim_begins(&self) {
        self.state.lock().unregistered.clear();
    }

    pub(crate) fn register(&self, handle: u64, file: FileId) {
        let open = proto::Open { file: Some(file.into()), handle, is_open: true, ..proto::Open::default() };
        // It fails only when the session is lost, and the reclaim then registers the handle.
        let _always_started = self.chan.start(Caller::default(), Op::Open(open), Box::new(drop));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const FILE: FileId = FileId { ino: 12, generation: 1 };

    #[test]
    fn a_handle_needs_a_close_only_after_its_registration() {
        let opens = LeasedOpens::new(Arc::new(Channel::new(Duration::from_secs(60))));
        let other = FileId { ino: 13, ..FILE };
        assert!(!opens.open(1, FILE, || false));
        assert!([(2, FILE), (3, other), (4, other)].into_iter().all(|(handle, file)| opens.open(
            handle,
            file,
            || true
        )));
        opens.lease_broken(FILE);
        assert_eq!([1, 2, 3].map(|handle| opens.close(handle)), [false, false, true]);
        let removing = opens.begin_removal();
        assert!(!opens.close(4) && !opens.open(5, FILE, || true));
        drop(removing);
        assert_eq!((10..1000).filter(|handle| opens.open(*handle, FILE, || true)).count(), UNREGISTERED_MAX);
    }
}
