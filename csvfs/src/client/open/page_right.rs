//! This node's right to one file's pages, while the file can be mapped for writing (decision 081). Pure.
//!
//! The kernel does not tell a read fault from a write fault, so every page read needs the right. Without it the kernel has no
//! page of the file.

/// What the caller must do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action<R> {
    Nothing,
    Serve(Vec<R>),
    Fail(Vec<R>),
    /// Request the lock, and call [`PageRight::answered`].
    Lock,
    /// Have the kernel write back and drop all pages, and call [`PageRight::drained`].
    Drain,
    /// Release the lock, and call [`PageRight::unlocked`].
    Unlock,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Free,
    Locking,
    Held,
    /// `is_spoiled`: the kernel has been given a page since this drain began.
    Draining {
        is_spoiled: bool,
    },
    Unlocking,
}

/// `R` is a page read that waits.
#[derive(Debug)]
pub(super) struct PageRight<R> {
    phase: Phase,
    waiting: Vec<R>,
}

impl<R> PageRight<R> {
    pub(super) fn new(is_held: bool) -> Self {
        PageRight { phase: if is_held { Phase::Held } else { Phase::Free }, waiting: Vec::new() }
    }

    pub(super) fn is_free(&self) -> bool {
        self.phase == Phase::Free
    }

    pub(super) fn is_locking(&self) -> bool {
        self.phase == Phase::Locking
    }

    pub(super) fn waiting(&self) -> &[R] {
        &self.waiting
    }

    /// `is_locked` is false if a reclaim has lost the lock.
    pub(super) fn read(&mut self, read: R, is_locked: bool) -> Action<R> {
        self.waiting.push(read);
        match self.phase {
            Phase::Held if is_locked => Action::Serve(std::mem::take(&mut self.waiting)),
            Phase::Free | Phase::Held => self.enter(Phase::Locking, Action::Lock),
            Phase::Locking | Phase::Draining { .. } | Phase::Unlocking => Action::Nothing,
        }
    }

    pub(super) fn answered(&mut self, is_granted: bool) -> Action<R> {
        self.phase = if is_granted { Phase::Held } else { Phase::Free };
        self.take_waiting(is_granted)
    }

    /// Another node waits, or the file can no longer be mapped. A recall may be late or repeated.
    pub(super) fn recalled(&mut self) -> Action<R> {
        match self.phase {
            Phase::Held => self.enter(Phase::Draining { is_spoiled: false }, Action::Drain),
            // The coordinator may have granted a request of the previous csvfs.
            Phase::Free => self.enter(Phase::Unlocking, Action::Unlock),
            Phase::Locking | Phase::Draining { .. } | Phase::Unlocking => Action::Nothing,
        }
    }

    /// The drain takes long. It may be waiting for a page whose read waits here.
    pub(super) fn drain_is_slow(&mut self, is_locked: bool) -> Action<R> {
        if self.waiting.is_empty() {
            return Action::Nothing;
        }
        self.phase = Phase::Draining { is_spoiled: true };
        self.take_waiting(is_locked)
    }

    /// True if the kernel has been given a page during this drain, which then counts as failed.
    pub(super) fn is_spoiled(&self) -> bool {
        self.phase == Phase::Draining { is_spoiled: true }
    }

    pub(super) fn drained(&mut self) -> Action<R> {
        self.enter(Phase::Unlocking, Action::Unlock)
    }

    /// The kernel may still have pages, so the right stays until the next recall.
    pub(super) fn drain_failed(&mut self, is_locked: bool) -> Action<R> {
        self.phase = Phase::Held;
        self.take_waiting(is_locked)
    }

    pub(super) fn unlocked(&mut self) -> Action<R> {
        if self.waiting.is_empty() {
            self.enter(Phase::Free, Action::Nothing)
        } else {
            self.enter(Phase::Locking, Action::Lock)
        }
    }

    fn enter(&mut self, phase: Phase, action: Action<R>) -> Action<R> {
        self.phase = phase;
        action
    }

    fn take_waiting(&mut self, may_read: bool) -> Action<R> {
        let reads = std::mem::take(&mut self.waiting);
        if may_read { Action::Serve(reads) } else { Action::Fail(reads) }
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Drain, Fail, Lock, Nothing, Serve, Unlock};
    use super::*;

    #[test]
    fn a_read_during_a_handover_waits_for_the_next_grant() {
        let mut right = PageRight::new(false);
        assert_eq!([right.read(1, false), right.read(2, false), right.recalled()], [Lock, Nothing, Nothing]);
        assert_eq!([right.answered(true), right.read(3, true)], [Serve(vec![1, 2]), Serve(vec![3])]);
        assert_eq!([right.recalled(), right.recalled(), right.read(4, true)], [Drain, Nothing, Nothing]);
        assert_eq!([right.drained(), right.unlocked(), right.answered(true)], [Unlock, Lock, Serve(vec![4])]);
    }

    #[test]
    fn a_page_that_is_served_during_a_drain_is_drained_too() {
        let mut right = PageRight::new(true);
        assert_eq!([right.recalled(), right.read(1, true)], [Drain, Nothing]);
        assert_eq!([right.drain_is_slow(true), right.read(2, true)], [Serve(vec![1]), Nothing]);
        assert!(right.is_spoiled());
        assert_eq!([right.drain_failed(true), right.recalled()], [Serve(vec![2]), Drain]);
        assert!(!right.is_spoiled());
        assert_eq!(
            [right.drain_is_slow(true), right.drained(), right.unlocked()],
            [Nothing, Unlock, Nothing]
        );
        assert!(right.is_free());
    }

    #[test]
    fn no_page_is_served_without_the_lock() {
        let mut right = PageRight::new(true);
        assert_eq!([right.read(1, false), right.answered(false)], [Lock, Fail(vec![1])]);
        assert_eq!([right.recalled(), right.read(2, false), right.unlocked()], [Unlock, Nothing, Lock]);
        assert_eq!(
            [right.answered(true), right.recalled(), right.read(3, true)],
            [Serve(vec![2]), Drain, Nothing]
        );
        assert_eq!(right.drain_is_slow(false), Fail(vec![3]));
    }

    #[test]
    fn a_failed_drain_keeps_the_right() {
        let mut right = PageRight::new(true);
        assert_eq!([right.recalled(), right.read(1, true)], [Drain, Nothing]);
        assert_eq!([right.drain_failed(true), right.recalled()], [Serve(vec![1]), Drain]);
    }
}
