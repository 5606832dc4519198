//! Which open files are guest disks (decision 068).
//!
//! Their I/O waits without a time limit, every flush reports lost writes, and they fail for good if another node has opened the file
//! for writing while this node had no session. [`crate::client::open::guest_claims`] exchanges that with the coordinator.

use crate::restart_file::{Key, Kind, RestartFile};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The word of a handle's record in the restart state file that holds the next two bits. Earlier releases leave it 0.
const FLAGS_WORD: usize = 5;
const IS_GUEST: u64 = 1;
const WAS_AWAY: u64 = 2;

/// A handle that is open for reading and writing, and so could be a guest disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) is_guest: bool,
    /// The node has lost a session since the coordinator last confirmed the handle.
    pub(crate) was_away: bool,
    /// The coordinator has refused it.
    pub(crate) is_displaced: bool,
    /// The last thread that was found not to be a guest.
    pub(crate) examined: Option<u32>,
}

#[derive(Debug, Default)]
pub(crate) struct GuestDisks {
    handles: Mutex<HashMap<u64, Candidate>>,
    restart_file: Arc<RestartFile>,
}

/// QEMU's logs are opened for appending or only for writing.
pub(crate) fn is_candidate(flags: u32) -> bool {
    flags.cast_signed() & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_RDWR
}

fn key(handle: u64) -> Key {
    Key(Kind::Open, [handle, 0, 0, 0])
}

impl GuestDisks {
    pub(crate) fn of(restart_file: Arc<RestartFile>) -> GuestDisks {
        GuestDisks { handles: Mutex::default(), restart_file }
    }

    /// Registers a handle, with what a previous csvfs has recorded about it.
    pub(crate) fn opened(&self, handle: u64, flags: u32) {
        if is_candidate(flags) {
            let bits = self.restart_file.get(key(handle)).map_or(0, |words| words[FLAGS_WORD]);
            let (is_guest, was_away) = (bits & IS_GUEST != 0, bits & WAS_AWAY != 0);
            self.handles.lock().insert(handle, Candidate { is_guest, was_away, ..Candidate::default() });
        }
    }

    pub(crate) fn closed(&self, handle: u64) {
        self.handles.lock().remove(&handle);
    }

    pub(crate) fn get(&self, handle: u64) -> Option<Candidate> {
        self.handles.lock().get(&handle).copied()
    }

    pub(crate) fn contains(&self, handle: u64) -> bool {
        self.get(handle).is_some_and(|candidate| candidate.is_guest)
    }

    pub(crate) fn is_displaced(&self, handle: u64) -> bool {
        self.get(handle).is_some_and(|candidate| candidate.is_displaced)
    }

    pub(crate) fn update(&self, handle: u64, change: impl FnOnce(&mut Candidate)) {
        if let Some(candidate) = self.handles.lock().get_mut(&handle) {
            change(candidate);
            self.record(handle, *candidate);
        }
    }

    pub(crate) fn session_lost(&self) {
        for (handle, candidate) in self.handles.lock().iter_mut() {
            candidate.was_away = true;
            self.record(*handle, *candidate);
        }
    }

    fn record(&self, handle: u64, candidate: Candidate) {
        if let Some(mut words) = self.restart_file.get(key(handle)) {
            words[FLAGS_WORD] =
                u64::from(candidate.is_guest) * IS_GUEST + u64::from(candidate.was_away) * WAS_AWAY;
            self.restart_file.put(key(handle), words);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_csvfs_knows_which_disks_are_unconfirmed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, flags) = (dir.path().join("book"), libc::O_RDWR.cast_unsigned());
        let first = GuestDisks::of(Arc::new(RestartFile::begin(&path).unwrap()));
        for handle in 1..=3 {
            first.restart_file.put(key(handle), crate::restart_file::value([7]));
            first.opened(handle, flags);
            first.update(handle, |candidate| candidate.is_guest = handle < 3);
        }
        first.session_lost();
        first.update(1, |candidate| candidate.was_away = false);

        let next = GuestDisks::of(Arc::new(RestartFile::go_on(&path).unwrap()));
        let found = [1, 2, 3].map(|handle| {
            next.opened(handle, flags);
            next.get(handle).map(|candidate| (candidate.is_guest, candidate.was_away)).unwrap()
        });
        assert_eq!(found, [(true, false), (true, true), (false, true)]);
    }
}
