//! What a panic costs. csvfs ends at any panic, and csvd starts it again: a thread that is missing would leave requests without
//! an answer, and nobody would know. The exception are calls to the coordinator. Their nodes send them again to the next
//! coordinator, so one that panics would bring down the volume's nodes one after the other; it costs that call only, unless it
//! was changing what all calls share (`Whole`). See decision 028.

use parking_lot::{Condvar, Mutex, MutexGuard, WaitTimeoutResult};
use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::panicking;
use std::time::Instant;

thread_local! {
    static ONE_CALL: Cell<bool> = const { Cell::new(false) };
}

/// Runs a part of a call. `None` when it panicked.
pub(crate) fn costs_one_call<T>(work: impl FnOnce() -> T) -> Option<T> {
    let outer = ONE_CALL.replace(true);
    let done = catch_unwind(AssertUnwindSafe(work));
    ONE_CALL.set(outer);
    done.ok()
}

/// For the process's panic hook: does a panic of this thread cost no more than one call?
#[must_use]
pub fn is_contained() -> bool {
    ONE_CALL.get()
}

/// A lock around what must not be left half changed: a panic of whoever holds it ends the process.
#[derive(Debug, Default)]
pub(crate) struct Whole<T>(Mutex<T>);

/// The lock, held.
#[derive(Debug)]
pub(crate) struct Held<'a, T> {
    guard: MutexGuard<'a, T>,
    /// Taken while a panic was being cleaned up after, which is no change that was broken off.
    cleaning: bool,
}

impl<T> Whole<T> {
    /// Around a value.
    pub(crate) fn new(value: T) -> Whole<T> {
        Whole(Mutex::new(value))
    }

    /// Waits for the lock.
    pub(crate) fn lock(&self) -> Held<'_, T> {
        Held { guard: self.0.lock(), cleaning: panicking() }
    }
}

impl<T> Held<'_, T> {
    /// Lets others have the lock until `changed` is notified, or until the deadline.
    pub(crate) fn wait_until(&mut self, changed: &Condvar, deadline: Instant) -> WaitTimeoutResult {
        changed.wait_until(&mut self.guard, deadline)
    }
}

impl<T> Deref for Held<'_, T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for Held<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T> Drop for Held<'_, T> {
    fn drop(&mut self) {
        if panicking() && !self.cleaning {
            tracing::error!("panic while modifying shared state; the process is exiting");
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_that_is_taken_while_cleaning_up_is_no_broken_change() {
        struct Cleans<'a>(&'a Whole<u32>);
        impl Drop for Cleans<'_> {
            fn drop(&mut self) {
                *self.0.lock() += 1;
            }
        }
        let state = Whole::new(0);
        let done = costs_one_call(|| {
            let _cleans = Cleans(&state);
            assert!(is_contained());
            panic!("wanted by the test");
        });
        assert_eq!((done, *state.lock(), is_contained()), (None, 1, false));
    }
}
