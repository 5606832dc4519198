//! Lets threads that allocate in different files wait for the same journal commit. Each fsync of its own would flush the LUN.

use super::Result;
use parking_lot::{Condvar, Mutex, MutexGuard};

#[derive(Debug, Default)]
pub(super) struct SharedCommit {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    begun: u64,
    /// The number of the last commit that has ended, and its error. A later commit includes everything that an earlier one has.
    ended: (u64, Option<rustix::io::Errno>),
}

impl SharedCommit {
    /// Returns the outcome of a commit that began after this call did. `commit` runs if no other thread's does that.
    pub(super) fn join(&self, commit: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut state = self.state.lock();
        let needed = state.begun + 1;
        self.ended.wait_while(&mut state, |state| state.ended.0 < needed && state.begun > state.ended.0);
        if state.ended.0 < needed {
            state.begun = needed;
            state.ended = (needed, MutexGuard::unlocked(&mut state, commit).err());
            self.ended.notify_all();
        }
        state.ended.1.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

    #[test]
    fn no_thread_returns_before_its_change_is_committed() {
        let (shared, changed, committed) = (SharedCommit::default(), AtomicU64::new(0), AtomicU64::new(0));
        let commit = || {
            let included = changed.load(SeqCst);
            std::thread::yield_now();
            assert!(committed.swap(included, SeqCst) <= included);
            Ok(())
        };
        let change = |_| {
            let own = changed.fetch_add(1, SeqCst) + 1;
            shared.join(commit).unwrap();
            assert!(committed.load(SeqCst) >= own);
        };
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| (0..500).for_each(change)))));
        assert_eq!(shared.join(|| Err(Errno::IO)), Err(Errno::IO));
    }
}
