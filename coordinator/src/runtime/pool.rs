//! Where calls run: a pool of threads that poll futures. A future blocks its thread while it is inside the file
//! system (that is what the threads are for), and gives the thread back while it waits for a client, a lock or a
//! timer, so that a thousand waiting calls hold no thread.
//!
//! Elastic: threads are started while work waits and none is idle, up to a bound, and end after a while without work.
//! Tasks are bounded by their makers (calls per session). A call that panics is dropped, which answers it with EIO; any
//! other task that panics ends the process ([`crate::runtime::panics`]).

use super::panics::costs_one_call;
use crate::backing;
use parking_lot::{Condvar, Mutex};
use std::collections::BinaryHeap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The lowest limit on threads that a pool accepts.
const THREAD_LIMIT_MIN: usize = 4;
/// Waiting tasks that are never looked through.
const WAITING_MIN: usize = 256;

/// A pool. Dropping it lets the threads end once the queue is empty.
#[derive(Debug)]
pub(crate) struct Pool {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    threads: csv_sys::pool::Pool<Ready>,
    timers: Mutex<Timers>,
    timer_changed: Condvar,
    /// Tasks that wait, or did. What they wait for may belong to what they keep alive, and then nothing but
    /// [`Pool::stop`] ends them.
    waiting: Mutex<Waiting>,
    stopped: AtomicBool,
}

/// Those that have ended are thrown out when there are twice as many as were left the last time.
#[derive(Debug, Default)]
struct Waiting {
    tasks: Vec<Weak<Task>>,
    left: usize,
}

impl Waiting {
    fn add(&mut self, task: Weak<Task>) {
        if self.tasks.len() >= 2 * self.left.max(WAITING_MIN) {
            self.tasks.retain(|task| task.strong_count() > 0);
            self.left = self.tasks.len();
        }
        self.tasks.push(task);
    }
}

/// A task that is to be polled.
struct Ready(Arc<Task>);

impl csv_sys::pool::Job for Ready {
    fn prepare_thread() {
        if let Err(errno) = backing::prepare_thread() {
            // Creating calls prepare again and report the error to their caller.
            tracing::warn!(%errno, "cannot give a coordinator thread its own umask and capabilities");
        }
    }

    fn run(self) {
        self.0.run();
    }
}

#[derive(Debug, Default)]
struct Timers {
    heap: BinaryHeap<Timer>,
    stopped: bool,
}

#[derive(Debug)]
struct Timer {
    at: Instant,
    waker: Waker,
}

impl PartialEq for Timer {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}
impl Eq for Timer {}
impl PartialOrd for Timer {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Timer {
    /// Reversed: the earliest is the greatest of the heap.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        other.at.cmp(&self.at)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Run {
    Idle,
    Queued,
    Running,
    /// Woken while it ran: runs once more.
    RunningWoken,
    Done,
}

struct Task {
    shared: Arc<Shared>,
    /// It answers a call.
    call: bool,
    state: Mutex<Run>,
    /// It is among [`Shared::waiting`].
    noted: AtomicBool,
    work: Mutex<Option<Work>>,
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").field("state", &*self.state.lock()).finish_non_exhaustive()
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let queue = {
            let mut state = self.state.lock();
            match *state {
                Run::Idle => {
                    *state = Run::Queued;
                    true
                }
                Run::Running => {
                    *state = Run::RunningWoken;
                    false
                }
                Run::Queued | Run::RunningWoken | Run::Done => false,
            }
        };
        if queue {
            let shared = Arc::clone(&self.shared);
            shared.push(self);
        }
    }
}

impl Task {
    /// Drops what it has not done. Not while it runs: then it does so itself.
    fn give_up(&self) {
        let given_up = self.work.try_lock().and_then(|mut work| work.take());
        drop(given_up);
    }

    fn run(self: Arc<Self>) {
        *self.state.lock() = Run::Running;
        let waker = Waker::from(Arc::clone(&self));
        let mut slot = self.work.lock();
        let Some(work) = slot.as_mut() else { return };
        let mut poll = || work.as_mut().poll(&mut Context::from_waker(&waker));
        let polled = if self.call { costs_one_call(poll) } else { Some(poll()) };
        if polled.is_none() {
            tracing::error!("a call panicked and returns EIO");
        }
        let done = polled != Some(Poll::Pending);
        if done {
            let finished = slot.take();
            drop(slot);
            *self.state.lock() = Run::Done;
            drop(finished);
            return;
        }
        drop(slot);
        if !self.noted.swap(true, Ordering::Relaxed) {
            self.shared.waiting.lock().add(Arc::downgrade(&self));
        }
        // Either this sees that the pool has stopped, or `stop` sees the task.
        if self.shared.stopped.load(Ordering::SeqCst) {
            return self.give_up();
        }
        let again = {
            let mut state = self.state.lock();
            let again = *state == Run::RunningWoken;
            *state = if again { Run::Queued } else { Run::Idle };
            again
        };
        if again {
            let shared = Arc::clone(&self.shared);
            shared.push(self);
        }
    }
}

impl Shared {
    fn push(&self, task: Arc<Task>) {
        if let Err(task) = self.threads.submit(Ready(task)) {
            // Dropping the task takes locks that whoever woke it may hold.
            thread::spawn(move || drop(task));
        }
    }

    fn timer_thread(&self) {
        let mut timers = self.timers.lock();
        loop {
            let now = Instant::now();
            let mut due = Vec::new();
            while timers.heap.peek().is_some_and(|timer| timer.at <= now) {
                due.extend(timers.heap.pop());
            }
            if timers.stopped {
                return;
            }
            if due.is_empty() {
                match timers.heap.peek().map(|timer| timer.at) {
                    Some(at) => {
                        self.timer_changed.wait_until(&mut timers, at);
                    }
                    None => self.timer_changed.wait(&mut timers),
                }
                continue;
            }
            parking_lot::MutexGuard::unlocked(&mut timers, || {
                due.into_iter().for_each(|timer| timer.waker.wake())
            });
        }
    }
}

impl Pool {
    /// A pool of at most `threads_max` threads.
    ///
    /// # Errors
    /// When not even the timer's thread can be started.
    pub(crate) fn new(name: &str, threads_max: usize) -> std::io::Result<Pool> {
        let shared = Arc::new(Shared {
            threads: csv_sys::pool::Pool::new(name, threads_max.max(THREAD_LIMIT_MIN)),
            timers: Mutex::default(),
            timer_changed: Condvar::new(),
            waiting: Mutex::default(),
            stopped: AtomicBool::new(false),
        });
        let timer = Arc::clone(&shared);
        thread::Builder::new().name(format!("{name}-timer")).spawn(move || timer.timer_thread())?;
        Ok(Pool { shared })
    }

    /// Runs `work` on some thread. After `stop` it is dropped instead.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.start(false, Box::pin(work));
    }

    /// As `spawn`, for a call: what it owns answers it when it is dropped.
    pub(crate) fn spawn_call(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.start(true, Box::pin(work));
    }

    fn start(&self, call: bool, work: Work) {
        let task = Arc::new(Task {
            shared: Arc::clone(&self.shared),
            call,
            state: Mutex::new(Run::Queued),
            noted: AtomicBool::new(false),
            work: Mutex::new(Some(work)),
        });
        self.shared.push(task);
    }

    /// Runs nothing more, and drops what waits.
    pub(crate) fn stop(&self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        let dropped = self.shared.threads.close();
        let timers = {
            let mut timers = self.shared.timers.lock();
            timers.stopped = true;
            std::mem::take(&mut timers.heap)
        };
        self.shared.timer_changed.notify_all();
        drop(timers);
        drop(dropped);
        let waiting = std::mem::take(&mut *self.shared.waiting.lock());
        waiting.tasks.iter().filter_map(Weak::upgrade).for_each(|task| task.give_up());
    }

    /// Waits until `at`.
    pub(crate) fn sleep_until(&self, at: Instant) -> Sleep {
        Sleep { shared: Arc::clone(&self.shared), at, registered: false }
    }

    /// `work`, or `None` when it takes longer than `limit`.
    pub(crate) async fn timeout<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let mut sleep = self.sleep_until(Instant::now() + limit);
        std::future::poll_fn(move |cx| {
            if let Poll::Ready(value) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(value));
            }
            Pin::new(&mut sleep).poll(cx).map(|()| None)
        })
        .await
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.stop();
    }
}

/// See [`Pool::sleep_until`]. Only for tasks of the pool, whose waker never changes.
#[derive(Debug)]
pub(crate) struct Sleep {
    shared: Arc<Shared>,
    at: Instant,
    registered: bool,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.at {
            return Poll::Ready(());
        }
        if !self.registered {
            self.registered = true;
            let mut timers = self.shared.timers.lock();
            if timers.stopped {
                return Poll::Ready(());
            }
            timers.heap.push(Timer { at: self.at, waker: cx.waker().clone() });
            drop(timers);
            self.shared.timer_changed.notify_one();
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use tokio::sync::oneshot;

    #[test]
    fn waiting_tasks_hold_no_thread() {
        let pool = Pool::new("test", 4).unwrap();
        let (done, all) = mpsc::channel();
        let mut senders = Vec::new();
        for _ in 0..500 {
            let (tx, rx) = oneshot::channel::<()>();
            senders.push(tx);
            let done = done.clone();
            pool.spawn(async move {
                rx.await.unwrap();
                done.send(()).unwrap();
            });
        }
        let (tx, rx) = mpsc::channel();
        pool.spawn(async move { tx.send(()).unwrap() });
        rx.recv_timeout(Duration::from_secs(10)).unwrap();
        senders.into_iter().for_each(|tx| tx.send(()).unwrap());
        for _ in 0..500 {
            all.recv_timeout(Duration::from_secs(10)).unwrap();
        }
    }

    #[test]
    fn a_stop_drops_tasks_that_wait_for_what_they_keep_alive() {
        let pool = Pool::new("test", 4).unwrap();
        let kept = Arc::new(tokio::sync::Notify::new());
        let gone = Arc::downgrade(&kept);
        let (tx, waits) = mpsc::channel();
        pool.spawn(async move {
            let mut notified = std::pin::pin!(kept.notified());
            notified.as_mut().enable();
            tx.send(()).unwrap();
            notified.await;
        });
        waits.recv_timeout(Duration::from_secs(10)).unwrap();
        pool.stop();
        let deadline = Instant::now() + Duration::from_secs(10);
        while gone.strong_count() > 0 {
            assert!(Instant::now() < deadline, "the task is still there");
            thread::yield_now();
        }
    }

    #[test]
    fn a_timeout_ends_a_wait_and_a_panic_ends_only_its_task() {
        let pool = Arc::new(Pool::new("test", 4).unwrap());
        pool.spawn_call(async { panic!("wanted by the test") });
        let (tx, rx) = mpsc::channel();
        let inner = Arc::clone(&pool);
        let (never, waits) = oneshot::channel::<()>();
        pool.spawn(async move {
            tx.send(inner.timeout(Duration::from_millis(10), waits).await.is_none()).unwrap();
        });
        assert!(rx.recv_timeout(Duration::from_secs(10)).unwrap());
        drop(never);
    }
}
