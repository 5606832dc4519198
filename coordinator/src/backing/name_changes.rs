//! Tells whether the journal has all that a name in the intent log may rest on: new directories, their
//! permissions, and names that were freed (decision 056).

use super::Result;
use std::sync::atomic::{AtomicU64, Ordering};

/// Changes are counted at both ends, since a commit may miss one that is under way.
#[derive(Debug, Default)]
pub(super) struct NameChanges {
    begun: AtomicU64,
    ended: AtomicU64,
    committed: AtomicU64,
}

impl NameChanges {
    /// Makes such a change.
    pub(super) fn change<T>(&self, change: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::SeqCst);
        let done = change();
        self.ended.fetch_add(1, Ordering::SeqCst);
        done
    }

    /// Commits the journal by `commit`. That counts only if no change was under way when it began.
    pub(super) fn commit(&self, commit: impl FnOnce() -> Result<()>) -> Result<()> {
        let ended = self.ended.load(Ordering::SeqCst);
        let is_quiet = self.begun.load(Ordering::SeqCst) == ended;
        commit()?;
        if is_quiet {
            self.committed.fetch_max(ended, Ordering::SeqCst);
        }
        Ok(())
    }

    pub(super) fn are_committed(&self) -> bool {
        self.committed.load(Ordering::SeqCst) == self.begun.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;

    #[test]
    fn a_commit_counts_for_the_changes_that_had_ended_before_it() {
        let names = NameChanges::default();
        names.change(|| names.commit(|| Ok(()))).unwrap();
        assert!(!names.are_committed(), "the change was under way");
        names.commit(|| names.change(|| Ok(()))).unwrap();
        assert!(!names.are_committed(), "the change came during the commit");
        names.commit(|| Err(Errno::IO)).unwrap_err();
        assert!(!names.are_committed(), "the commit failed");
        names.commit(|| Ok(())).unwrap();
        assert!(names.are_committed());
    }
}
