//! Who takes the kernel's requests while a lone I/O is done in line.
//!
//! ```text
//! one thread:      takes requests ── lone I/O, in line ────────── (it ends late) ── answers it ── stands by
//!                                       │ leaves the request loop here
//! the other one:   stands by ───────────┴─ (50 ms later) takes the request loop ── takes requests ── ...
//! ```
//!
//! A LUN may stand still for as long as it likes (a path that queues, a storage that restarts), and with it
//! the thread that waits for it. Metadata, other files and other ways to the data must not. So the thread
//! leaves the request loop behind for whoever stands by; most of the time it takes it back itself a moment later,
//! which costs two locks that nobody else wants.
//!
//! Nobody stands by before the late I/O is over, and for [`CALM`] after that: meanwhile nothing may be done
//! in line. The same holds until the second thread has started: it does so at the first lone I/O, and exits when idle.

use parking_lot::{Condvar, Mutex};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// An I/O in line that takes longer than this, and less than twice as long, is left to itself.
const PATIENCE: Duration = Duration::from_millis(50);
/// A LUN that was late is likely to be late again, and each time costs the others [`PATIENCE`].
const CALM: Duration = Duration::from_secs(10);
/// After so many looks at nothing the thread that stands by sleeps until the next I/O in line.
const LOOKS_MAX: u32 = 20;

/// See the module; `P` is the request loop.
#[derive(Debug)]
pub(super) struct Standby<P> {
    /// Somebody stands by.
    ready: AtomicBool,
    state: Mutex<State<P>>,
    changed: Condvar,
}

#[derive(Debug)]
struct State<P> {
    left: Option<P>,
    /// I/Os in line so far.
    count: u64,
    asleep: bool,
    /// The second thread runs, or was requested.
    has_second: bool,
    over: bool,
}

impl<P> Default for Standby<P> {
    fn default() -> Standby<P> {
        let state = State { left: None, count: 0, asleep: false, has_second: false, over: false };
        Standby { ready: AtomicBool::new(false), state: Mutex::new(state), changed: Condvar::new() }
    }
}

impl<P> Standby<P> {
    /// May an I/O be done in line?
    pub(super) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Returns true if the caller has to start the second thread.
    pub(super) fn needs_second(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().has_second, true)
    }

    /// Leaves the request loop here while `io` runs. `None`: another thread has taken it meanwhile.
    ///
    /// The second thread may have exited just before, so `io` must check [`Standby::is_ready`] again. It does not exit during `io`.
    pub(super) fn during<T>(&self, request_loop: P, io: impl FnOnce() -> T) -> (Option<P>, T) {
        {
            let mut state = self.state.lock();
            state.left = Some(request_loop);
            state.count += 1;
            if std::mem::take(&mut state.asleep) {
                self.changed.notify_one();
            }
        }
        let done = io();
        (self.state.lock().left.take(), done)
    }

    /// Stands by until an I/O in line is late, and takes the request loop; `None` when the connection is over.
    /// `late`: the caller comes from such an I/O. The second thread passes `idle_limit`, and gets `None` after that time without I/O.
    pub(super) fn take(&self, late: bool, idle_limit: Option<Duration>) -> Option<P> {
        let mut state = self.state.lock();
        let calm_until = Instant::now() + if late { CALM } else { Duration::ZERO };
        while !state.over && !self.changed.wait_until(&mut state, calm_until).timed_out() {}
        self.ready.store(true, Ordering::Release);
        let mut looks = 0;
        while !state.over {
            let (seen, was_left) = (state.count, state.left.is_some());
            self.changed.wait_for(&mut state, PATIENCE);
            if state.count != seen {
                looks = 0;
            } else if was_left && state.left.is_some() {
                self.ready.store(false, Ordering::Release);
                return state.left.take();
            } else if looks < LOOKS_MAX {
                looks += 1;
            } else {
                state.asleep = true;
                while state.asleep && !state.over {
                    let Some(limit) = idle_limit else {
                        self.changed.wait(&mut state);
                        continue;
                    };
                    if self.changed.wait_for(&mut state, limit).timed_out() && state.asleep {
                        self.ready.store(false, Ordering::Release);
                        (state.asleep, state.has_second) = (false, false);
                        return None;
                    }
                }
                looks = 0;
            }
        }
        None
    }

    /// The connection is over: nobody need stand by any more.
    pub(super) fn end(&self) {
        self.state.lock().over = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn an_io_that_is_late_loses_the_request_loop_and_others_do_not() {
        let standby = Standby::default();
        assert!(!standby.is_ready(), "nobody stands by");
        std::thread::scope(|threads| {
            let (taken, is_taken) = channel();
            let standby = &standby;
            let other = threads.spawn(move || {
                let request_loop = standby.take(false, None);
                taken.send(()).unwrap();
                request_loop
            });
            while !standby.is_ready() {
                std::thread::yield_now();
            }
            for _ in 0..1000 {
                assert_eq!(standby.during("pump", || 7), (Some("pump"), 7));
            }
            let (request_loop, ()) = standby.during("pump", || is_taken.recv().unwrap());
            assert_eq!(request_loop, None);
            assert!(!standby.is_ready(), "the other one must not wait for a LUN now");
            assert_eq!(other.join().unwrap(), Some("pump"));
            let late = threads.spawn(|| standby.take(true, None));
            standby.end();
            assert_eq!(late.join().unwrap(), None);
        });
    }

    #[test]
    fn an_idle_second_thread_exits_and_is_requested_again() {
        let standby = Standby::<()>::default();
        assert!(standby.needs_second() && !standby.needs_second());
        assert_eq!(standby.take(false, Some(Duration::ZERO)), None);
        assert!(!standby.is_ready() && standby.needs_second());
    }

    #[test]
    fn who_has_gone_to_sleep_wakes_up_for_an_io() {
        let standby = Standby::default();
        std::thread::scope(|threads| {
            let other = threads.spawn(|| standby.take(false, None));
            while !standby.state.lock().asleep {
                std::thread::sleep(PATIENCE);
            }
            let (request_loop, ()) = standby.during(1, || {
                while standby.is_ready() {
                    std::thread::yield_now();
                }
            });
            assert_eq!((request_loop, other.join().unwrap()), (None, Some(1)));
        });
    }
}
