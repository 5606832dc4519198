//! Signals to programs that wait for an answer.
//!
//! The kernel tells of any signal (FUSE_INTERRUPT). Calls on files do not fail with EINTR, though, on any other file system:
//! `signal(7)` has that for slow devices only, and programs that get signals all the time (timers, QEMU, the runtime of
//! Go) rely on it. So a call ends early only when its thread is being killed, as with the kernel's own file systems,
//! or when it waits for a lock of a file.
//!
//! Whoever is signalled may be killed later, of which the kernel does not tell by itself: it is asked to say it again
//! (`interrupts` in the FUSE directory).

use super::{Caller, Channel, Op, State, is_lock_wait};

/// What is known of a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// The kernel has told of it, and does not say which one it is.
    Any,
    /// The program was seen to be ending.
    Fatal,
}

impl Channel {
    /// Is a program to be let go that waits here without a call under way?
    pub(crate) fn is_killed(&self, caller: Caller) -> bool {
        self.ends_early(&mut self.state.lock(), caller, None)
    }

    /// As [`Channel::is_killed`], before a call is sent. Asking takes the signal, of which the kernel then tells again.
    pub(super) fn ends_early(&self, state: &mut State, caller: Caller, op: Option<&Op>) -> bool {
        caller.request != 0
            && state
                .early_interrupts
                .remove(&caller.request)
                .is_some_and(|signal| self.ends(signal, op, caller.pid))
    }

    /// Does a signal to `thread` end its wait for `op`?
    pub(super) fn ends(&self, signal: Signal, op: Option<&Op>, thread: u32) -> bool {
        signal == Signal::Fatal || op.is_some_and(is_lock_wait) || (self.is_dying)(thread)
    }
}
