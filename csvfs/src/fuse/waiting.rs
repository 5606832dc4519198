//! Reads and writes that wait in a thread, and whether their programs still want them.
//!
//! The kernel tells of no signal for asynchronous I/O (libaio, io_uring), and yet a program that is killed cannot end before that I/O
//! is answered. A node that was cut off waits for the end of its guests, and their I/O waits for the node. So csvfs looks by itself.

use crate::programs;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// A killed program waits about this long for its I/O.
const LOOK: Duration = Duration::from_millis(250);

/// The requests that wait, by the thread that made them; `None` while nobody watches. The pool of threads bounds their number.
#[derive(Debug, Default)]
pub(super) struct Waiting(Mutex<Option<HashMap<u32, OfThread>>>);

#[derive(Debug, Clone)]
struct OfThread {
    program: Program,
    requests: HashSet<u64>,
}

impl Waiting {
    /// Notes a request. True when nobody watches yet: then the caller has to see to [`Waiting::watch`].
    pub(super) fn add(&self, request: u64, thread: u32) -> bool {
        let mut threads = self.0.lock();
        let is_first = threads.is_none();
        let new = || OfThread { program: Program::of(thread), requests: HashSet::new() };
        threads.get_or_insert_default().entry(thread).or_insert_with(new).requests.insert(request);
        is_first
    }

    pub(super) fn remove(&self, request: u64, thread: u32) {
        if let Some(of_thread) = self.0.lock().as_mut().and_then(|threads| threads.get_mut(&thread)) {
            of_thread.requests.remove(&request);
        }
    }

    /// Gives the requests of programs that are ending to `let_go`, at every look, until no request waits. A program that cannot be
    /// found counts as ending after `patience`.
    pub(super) fn watch(&self, patience: Duration, let_go: impl Fn(u64)) {
        loop {
            std::thread::sleep(LOOK);
            let Some(threads) = self.still_waiting() else { return };
            let ending = threads.into_iter().filter(|thread| thread.program.is_ending(patience));
            ending.flat_map(|thread| thread.requests).for_each(&let_go);
        }
    }

    /// Ends the watch when no request waits.
    fn still_waiting(&self) -> Option<Vec<OfThread>> {
        let mut threads = self.0.lock();
        threads.as_mut()?.retain(|_, thread| !thread.requests.is_empty());
        threads.take_if(|threads| threads.is_empty());
        Some(threads.as_ref()?.values().cloned().collect())
    }
}

/// The program of a thread. It is remembered, since all threads but one are gone when a killed process waits for its I/O.
#[derive(Debug, Clone, Copy)]
enum Program {
    /// The kernel asks by itself, or for a program that csvfs cannot see.
    Unseen,
    Process(u32),
    /// The thread had ended before its request was seen. Its process may go on.
    UnknownSince(Instant),
}

impl Program {
    fn of(thread: u32) -> Program {
        match programs::with_starters(thread).next() {
            Some(process) => Program::Process(process),
            None if thread == 0 => Program::Unseen,
            None => Program::UnknownSince(Instant::now()),
        }
    }

    fn is_ending(&self, patience: Duration) -> bool {
        match self {
            Program::Unseen => false,
            Program::Process(process) => programs::is_ending(*process),
            Program::UnknownSince(since) => since.elapsed() >= patience,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_requests_of_a_killed_program_are_let_go() {
        let mut killed = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        killed.kill().unwrap();
        let waiting = Waiting::default();
        let requests = [(1, std::process::id()), (2, 0), (3, u32::MAX), (4, killed.id())];
        assert_eq!(
            requests.map(|(request, thread)| waiting.add(request, thread)),
            [true, false, false, false]
        );
        waiting.watch(Duration::MAX, |request| {
            assert_eq!(request, 4);
            requests.into_iter().for_each(|(request, thread)| waiting.remove(request, thread));
        });
        assert!(waiting.add(5, u32::MAX), "the watch has ended");
        waiting.watch(Duration::ZERO, |request| waiting.remove(request, u32::MAX));
        killed.wait().unwrap();
    }
}
