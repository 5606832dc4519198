//! A function that runs in the background on request.

use super::{Job, Pool};
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Clone)]
struct Work(Arc<Mutex<dyn FnMut() + Send>>);

impl Job for Work {
    fn run(self) {
        (self.0.lock())();
    }
}

/// Runs a function in a thread of its own, which exists only while it is needed.
pub struct Service {
    pool: Pool<Work>,
    work: Work,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Service").field(&self.pool).finish()
    }
}

impl Service {
    /// `work` first runs after [`Service::wake`].
    pub fn new(name: &str, work: impl FnMut() + Send + 'static) -> Service {
        Service { pool: Pool::new(name, 1), work: Work(Arc::new(Mutex::new(work))) }
    }

    /// Ensures that a run begins after this call. Requests that arrive during a run share the next one.
    pub fn wake(&self) {
        self.pool.submit_if_empty(|| self.work.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn requests_during_a_run_share_one_more_run() {
        let ((begin, begun), (end, ended)) = (channel(), channel::<()>());
        let service = Service::new("test", move || {
            begin.send(()).unwrap();
            let _released = ended.recv();
        });
        service.wake();
        begun.recv().unwrap();
        (0..5).for_each(|_| service.wake());
        drop((end, service));
        assert_eq!(begun.iter().count(), 1);
    }
}
