//! A queue of jobs that must not overtake each other.

use parking_lot::Mutex;
use std::collections::VecDeque;

type Job = Box<dyn FnOnce() + Send>;

/// Jobs that run one after the other in the order in which they came, all of them in one thread at a time.
#[derive(Default)]
pub(crate) struct InOrder(Mutex<Option<VecDeque<Job>>>);

impl std::fmt::Debug for InOrder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InOrder").finish_non_exhaustive()
    }
}

impl InOrder {
    /// Adds a job. True when no thread is at them: then the caller has to see to [`InOrder::run`].
    pub(crate) fn add(&self, job: impl FnOnce() + Send + 'static) -> bool {
        let mut waiting = self.0.lock();
        let is_first = waiting.is_none();
        waiting.get_or_insert_default().push_back(Box::new(job));
        is_first
    }

    /// Carries out what there is, and what comes meanwhile.
    pub(crate) fn run(&self) {
        while let Some(job) = self.next() {
            job();
        }
    }

    fn next(&self) -> Option<Job> {
        let mut waiting = self.0.lock();
        let job = waiting.as_mut()?.pop_front();
        if job.is_none() {
            *waiting = None;
        }
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn jobs_in_order_have_one_thread_at_a_time() {
        let (order, done) = (Arc::new(InOrder::default()), Arc::new(Mutex::new(Vec::new())));
        let add = |number: i32| {
            let done = done.clone();
            order.add(move || done.lock().push(number))
        };
        assert!(add(1));
        assert!(!add(2), "whoever added the first one carries it out");
        let inner = (order.clone(), done.clone());
        order.add(move || {
            let done = inner.1.clone();
            assert!(!inner.0.add(move || done.lock().push(4)));
            inner.1.lock().push(3);
        });
        order.run();
        assert_eq!(*done.lock(), [1, 2, 3, 4]);
        assert!(add(5), "the next one starts again");
    }
}
