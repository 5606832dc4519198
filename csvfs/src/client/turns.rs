//! Lets others wait until the request loop has taken every request that the kernel had queued when they asked.
//!
//! The request loop notes who has asked before it reads requests, and does their work when it has found no more.

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs in the request loop, so it must not block.
pub(crate) type OnTurn = Box<dyn FnOnce() + Send>;

/// What the request loop has taken and not done yet.
#[derive(Default)]
pub(crate) struct Turn(Vec<OnTurn>);

impl std::fmt::Debug for Turn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Turn").field(&self.0.len()).finish()
    }
}

impl Turn {
    /// Who has asked by now waits for the requests that the kernel has queued by now.
    pub(crate) fn add(&mut self, turns: &Turns) {
        self.0.append(&mut turns.take());
    }

    /// No request is found any more.
    pub(crate) fn over(&mut self) {
        self.0.drain(..).for_each(|work| work());
    }
}

#[derive(Default)]
pub(crate) struct Turns {
    any: AtomicBool,
    asked: Mutex<Asked>,
}

#[derive(Default)]
struct Asked {
    /// Wakes the request loop; `None` while there is none.
    wake: Option<OwnedFd>,
    work: Vec<OnTurn>,
}

impl std::fmt::Debug for Turns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Turns").finish_non_exhaustive()
    }
}

impl Turns {
    /// The request loop begins. Readable is the result when somebody has asked.
    ///
    /// # Errors
    /// As eventfd(2).
    pub(crate) fn begin(&self) -> rustix::io::Result<OwnedFd> {
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        self.asked.lock().wake = Some(wake.try_clone().map_err(|_| rustix::io::Errno::MFILE)?);
        Ok(wake)
    }

    /// The request loop ends.
    pub(crate) fn end(&self) {
        let mut asked = self.asked.lock();
        asked.wake = None;
        let left = std::mem::take(&mut asked.work);
        drop(asked);
        left.into_iter().for_each(|work| work());
    }

    /// Has `work` done when the requests of now are taken; at once when nobody takes any.
    pub(crate) fn after_requests(&self, work: OnTurn) {
        let mut asked = self.asked.lock();
        let Some(wake) = &asked.wake else {
            drop(asked);
            return work();
        };
        // Full is as good as written.
        let _woken = rustix::io::write(wake, &1_u64.to_ne_bytes());
        asked.work.push(work);
        self.any.store(true, Ordering::Release);
    }

    /// What is to be done when no request is found any more.
    fn take(&self) -> Vec<OnTurn> {
        if !self.any.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut asked = self.asked.lock();
        self.any.store(false, Ordering::Release);
        if let Some(wake) = &asked.wake {
            let _count = rustix::io::read(wake, &mut [0; 8]);
        }
        std::mem::take(&mut asked.work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    #[test]
    fn work_waits_for_a_request_loop_that_is_there() {
        let (turns, done) = (Turns::default(), Arc::new(AtomicUsize::new(0)));
        let ask = || {
            let done = done.clone();
            turns.after_requests(Box::new(move || {
                done.fetch_add(1, Ordering::SeqCst);
            }));
        };
        ask();
        assert_eq!(done.load(Ordering::SeqCst), 1, "nobody takes requests");
        let wake = turns.begin().unwrap();
        ask();
        assert_eq!(done.load(Ordering::SeqCst), 1);
        let mut count = [0; 8];
        let work = turns.take();
        assert_eq!(work.len(), 1);
        assert!(rustix::io::read(&wake, &mut count).is_err(), "it need not wake up for this again");
        work.into_iter().for_each(|work| work());
        ask();
        turns.end();
        assert_eq!(done.load(Ordering::SeqCst), 3);
    }
}
