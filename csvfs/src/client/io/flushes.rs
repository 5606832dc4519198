//! Flushes of the LUN's cache, one at a time: whoever waits for his turn is covered by the next one, as in
//! the kernel's block layer.
//!
//! So a flush that failed has been told to everybody whose writes it was to make durable before another one
//! can succeed, which would not bring back what is lost.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Flushes {
    asked: AtomicU64,
    /// Up to which of those that asked a flush has covered.
    covered: Mutex<u64>,
}

impl Flushes {
    /// Returns when a flush that began after this call is over: by `flush`, or by another caller's. After an
    /// error of `flush` the others do their own.
    pub(crate) fn run<E>(&self, flush: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let own = self.asked.fetch_add(1, Ordering::SeqCst) + 1;
        let mut covered = self.covered.lock();
        if *covered >= own {
            return Ok(());
        }
        let all = self.asked.load(Ordering::SeqCst);
        flush()?;
        *covered = all;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn those_who_wait_share_the_next_flush() {
        let (flushes, count) = (Flushes::default(), AtomicU64::new(0));
        let (begun, has_begun) = channel();
        let (go, may_go) = channel::<()>();
        let counted = || -> Result<(), ()> {
            count.fetch_add(1, Ordering::SeqCst);
            Ok(())
        };
        std::thread::scope(|threads| {
            let flushes = &flushes;
            threads.spawn(move || {
                flushes.run(|| {
                    begun.send(()).unwrap();
                    may_go.recv().unwrap();
                    counted()
                })
            });
            has_begun.recv().unwrap();
            for _ in 0..10 {
                threads.spawn(move || flushes.run(counted));
            }
            while flushes.asked.load(Ordering::SeqCst) < 11 {
                std::thread::yield_now();
            }
            go.send(()).unwrap();
        });
        assert_eq!(count.load(Ordering::SeqCst), 2, "the first had begun before the others asked");
        assert_eq!(flushes.run(|| Err(())), Err(()));
        flushes.run(counted).unwrap();
        assert_eq!(count.load(Ordering::SeqCst), 3, "one that failed covers nobody");
    }
}
