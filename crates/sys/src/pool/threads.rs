//! The thread pool. A queued job never waits while the pool is below its maximum, unless a thread cannot be started. Then the
//! job stays queued for the other threads, the next submission or [`retry_failed_starts`].

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// A thread exits after this time without work.
pub const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// Work for a [`Pool`].
pub trait Job: Send + 'static {
    /// Runs once in each new thread, before its first job.
    fn prepare_thread() {}

    /// Executes the job. It may block.
    fn run(self);
}

impl Job for Box<dyn FnOnce() + Send> {
    fn run(self) {
        self();
    }
}

/// Threads for jobs that may block. Clones share them. The submitters must bound the queue.
pub struct Pool<J = Box<dyn FnOnce() + Send>>(Arc<Shared<J>>);

struct Shared<J> {
    name: String,
    threads_max: usize,
    idle_limit: Duration,
    state: Mutex<State<J>>,
    drained: Condvar,
}

struct State<J> {
    queue: VecDeque<J>,
    threads: usize,
    /// Threads that were started or woken, and have not checked the queue yet.
    arriving: usize,
    running: usize,
    /// The last one is woken first. In rotation, a trickle of jobs would keep every thread of a burst alive.
    sleepers: Vec<Arc<Condvar>>,
    is_closed: bool,
    /// The pool is in [`RETRIES`].
    awaits_retry: bool,
    #[cfg(test)]
    cannot_start: bool,
}

/// One entry for each pool that failed to start a thread.
static RETRIES: Mutex<Vec<Box<dyn FnOnce() + Send>>> = Mutex::new(Vec::new());

/// Starts the threads that the pools of this process need and could not start. Call it periodically.
pub fn retry_failed_starts() {
    let retries = std::mem::take(&mut *RETRIES.lock());
    retries.into_iter().for_each(Job::run);
}

impl<J> Clone for Pool<J> {
    fn clone(&self) -> Self {
        Pool(self.0.clone())
    }
}

impl<J> std::fmt::Debug for Pool<J> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool").field("name", &self.0.name).finish_non_exhaustive()
    }
}

impl Pool {
    /// Submits a closure.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        let _dropped_if_closed = self.submit(Box::new(job));
    }
}

impl<J: Job> Pool<J> {
    /// A pool without threads. They will be called `name`.
    #[must_use]
    pub fn new(name: &str, threads_max: usize) -> Self {
        Pool::with_idle_limit(name, threads_max, IDLE_LIMIT)
    }

    fn with_idle_limit(name: &str, threads_max: usize, idle_limit: Duration) -> Self {
        let state = Mutex::new(State {
            queue: VecDeque::new(),
            threads: 0,
            arriving: 0,
            running: 0,
            sleepers: Vec::new(),
            is_closed: false,
            awaits_retry: false,
            #[cfg(test)]
            cannot_start: false,
        });
        Pool(Arc::new(Shared {
            name: name.to_owned(),
            threads_max,
            idle_limit,
            state,
            drained: Condvar::new(),
        }))
    }

    /// Queues a job. Jobs start in the order of their submission.
    ///
    /// # Errors
    /// Returns the job if the pool is closed.
    pub fn submit(&self, job: J) -> Result<(), J> {
        let mut state = self.0.state.lock();
        if state.is_closed {
            return Err(job);
        }
        state.queue.push_back(job);
        self.provide_threads(state);
        Ok(())
    }

    /// Queues a job unless one is waiting already.
    pub(crate) fn submit_if_empty(&self, job: impl FnOnce() -> J) {
        let mut state = self.0.state.lock();
        if state.queue.is_empty() {
            state.queue.push_back(job());
        }
        self.provide_threads(state);
    }

    /// Rejects further jobs and returns those that have not started. Running jobs continue.
    #[must_use]
    pub fn close(&self) -> VecDeque<J> {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        while state.wake_sleeper() {}
        self.0.drained.notify_all();
        std::mem::take(&mut state.queue)
    }

    /// Waits until no job is queued or running.
    pub fn drain(&self) {
        let mut state = self.0.state.lock();
        self.0.drained.wait_while(&mut state, |state| state.running > 0 || !state.queue.is_empty());
    }

    /// Wakes or starts a thread for each queued job that has none.
    fn provide_threads(&self, mut state: MutexGuard<'_, State<J>>) {
        let mut may_start = true;
        while state.arriving < state.queue.len() {
            if state.wake_sleeper() {
                continue;
            }
            if !may_start || state.threads >= self.0.threads_max {
                return;
            }
            state.threads += 1;
            state.arriving += 1;
            if let Err(error) = MutexGuard::unlocked(&mut state, || self.start_thread()) {
                state.threads -= 1;
                state.arriving -= 1;
                may_start = false;
                self.schedule_retry(&mut state, &error);
            }
        }
    }

    fn start_thread(&self) -> std::io::Result<()> {
        #[cfg(test)]
        if self.0.state.lock().cannot_start {
            return Err(std::io::ErrorKind::WouldBlock.into());
        }
        let shared = self.0.clone();
        std::thread::Builder::new().name(self.0.name.clone()).spawn(move || shared.work()).map(drop)
    }

    fn schedule_retry(&self, state: &mut State<J>, error: &std::io::Error) {
        if std::mem::replace(&mut state.awaits_retry, true) {
            return;
        }
        tracing::error!(pool = self.0.name, %error, "cannot start a thread, so work is delayed; check free memory and the task limit");
        let pool = self.clone();
        RETRIES.lock().push(Box::new(move || {
            let mut state = pool.0.state.lock();
            state.awaits_retry = false;
            pool.provide_threads(state);
        }));
    }
}

impl<J> State<J> {
    fn wake_sleeper(&mut self) -> bool {
        let Some(sleeper) = self.sleepers.pop() else { return false };
        self.arriving += 1;
        sleeper.notify_one();
        true
    }
}

impl<J: Job> Shared<J> {
    fn work(&self) {
        J::prepare_thread();
        let wakeup = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            state.arriving -= 1;
            while let Some(job) = state.queue.pop_front() {
                state.running += 1;
                MutexGuard::unlocked(&mut state, || job.run());
                state.running -= 1;
            }
            if state.running == 0 {
                self.drained.notify_all();
            }
            if state.is_closed || !self.sleep(&mut state, &wakeup) {
                state.threads -= 1;
                return;
            }
        }
    }

    /// Returns false if the thread was not needed within the idle limit.
    fn sleep(&self, state: &mut MutexGuard<'_, State<J>>, wakeup: &Arc<Condvar>) -> bool {
        state.sleepers.push(wakeup.clone());
        // parking_lot has no spurious wakeups. A thread that timed out may still have been chosen before it got the lock.
        if !wakeup.wait_for(state, self.idle_limit).timed_out() {
            return true;
        }
        let listed = state.sleepers.iter().position(|sleeper| Arc::ptr_eq(sleeper, wakeup));
        listed.map(|at| state.sleepers.remove(at)).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::sync::mpsc::channel;

    const NEVER: Duration = Duration::from_secs(3600);

    fn wait_for(pool: &Pool, condition: impl Fn(&State<Box<dyn FnOnce() + Send>>) -> bool) {
        while !condition(&pool.0.state.lock()) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Occupies `count` threads until the caller waits at the barrier too.
    fn occupy(pool: &Pool, count: usize) -> Arc<Barrier> {
        let barrier = Arc::new(Barrier::new(count + 1));
        for barrier in std::iter::repeat_n(barrier.clone(), count) {
            pool.run(move || {
                barrier.wait();
            });
        }
        barrier
    }

    #[test]
    fn jobs_wait_only_at_the_maximum() {
        let pool: Pool = Pool::with_idle_limit("test", 8, NEVER);
        assert_eq!(pool.0.state.lock().threads, 0);
        let barrier = occupy(&pool, 8);
        let (sender, done) = channel();
        pool.run(move || sender.send(()).unwrap());
        wait_for(&pool, |state| state.running == 8);
        assert_eq!(pool.0.state.lock().threads, 8);
        assert!(done.try_recv().is_err());
        barrier.wait();
        pool.drain();
        done.try_recv().unwrap();
    }

    #[test]
    fn exiting_threads_strand_no_job() {
        for idle_us in [0, 20, 200] {
            let pool: Pool = Pool::with_idle_limit("test", 4, Duration::from_micros(idle_us));
            for round in 0..200 {
                occupy(&pool, round % 4 + 1).wait();
            }
            wait_for(&pool, |state| state.threads == 0);
            let state = pool.0.state.lock();
            assert_eq!((state.queue.len(), state.arriving, state.sleepers.len()), (0, 0, 0));
        }
    }

    #[test]
    fn a_trickle_after_a_burst_uses_one_thread() {
        let pool: Pool = Pool::with_idle_limit("test", 8, NEVER);
        occupy(&pool, 8).wait();
        let (sender, threads) = channel();
        for sender in std::iter::repeat_n(sender, 20) {
            wait_for(&pool, |state| state.sleepers.len() == 8);
            pool.run(move || sender.send(std::thread::current().id()).unwrap());
        }
        assert_eq!(threads.iter().collect::<HashSet<_>>().len(), 1);
    }

    #[test]
    fn a_failed_start_loses_no_job() {
        let pool: Pool = Pool::new("test", 2);
        pool.0.state.lock().cannot_start = true;
        let barrier = occupy(&pool, 2);
        retry_failed_starts();
        let mut state = pool.0.state.lock();
        assert_eq!((state.queue.len(), state.threads), (2, 0));
        state.cannot_start = false;
        drop(state);
        retry_failed_starts();
        barrier.wait();
    }

    #[test]
    fn closing_returns_queued_jobs_and_ends_the_threads() {
        let pool: Pool = Pool::with_idle_limit("test", 1, NEVER);
        let barrier = occupy(&pool, 1);
        wait_for(&pool, |state| state.running == 1);
        pool.run(|| unreachable!());
        assert_eq!(pool.close().len(), 1);
        assert!(pool.submit(Box::new(|| unreachable!())).is_err());
        barrier.wait();
        wait_for(&pool, |state| state.threads == 0);

        let idle: Pool = Pool::with_idle_limit("test", 2, NEVER);
        occupy(&idle, 2).wait();
        wait_for(&idle, |state| state.sleepers.len() == 2);
        assert!(idle.close().is_empty());
        wait_for(&idle, |state| state.threads == 0);
    }
}
