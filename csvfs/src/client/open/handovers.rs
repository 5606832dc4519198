//! Makes every lock that comes from another node a point of coherence, for all files of the volume (decision 097).
//!
//! Before the application, or a page read, learns of the grant, the earlier holders write their mappings back, and this node drops its
//! stale pages and sizes. None of that waits for a lock or a page right, so handovers cannot deadlock.

use crate::client::cache::pages::CachedPages;
use crate::client::channel::{Caller, Channel};
use crate::client::inode::Inode;
use csv_proto::{self as proto, call::Op};
use csv_sys::pool::Pool;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Further handovers wait for a thread.
const THREADS_MAX: usize = 256;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Handovers {
    chan: Arc<Channel>,
    pages: Arc<CachedPages>,
    pool: Pool,
}

impl Handovers {
    pub(crate) fn new(chan: &Arc<Channel>, pages: &Arc<CachedPages>) -> Arc<Handovers> {
        Arc::new(Handovers {
            chan: chan.clone(),
            pages: pages.clone(),
            pool: Pool::new("lock-handover", THREADS_MAX),
        })
    }

    /// Runs `done` when the lock that `reply` grants may be used. It does not block. A coordinator of release f544aae6 reports no
    /// handovers, so each of its grants counts as one.
    pub(crate) fn granted(
        self: &Arc<Self>,
        caller: Caller,
        inode: &Arc<Inode>,
        reply: &proto::Reply,
        done: impl FnOnce(Result<(), Errno>) + Send + 'static,
    ) {
        let number = reply.handover.map(|handover| (self.chan.epoch(), handover.released));
        let has_stores = reply.handover.is_some_and(|handover| handover.has_stores);
        if !has_stores && number.is_some_and(|number| number == *inode.seen_handover.lock()) {
            return done(Ok(()));
        }
        let (handovers, inode) = (self.clone(), inode.clone());
        self.pool.run(move || {
            let outcome = handovers.catch_up(caller, &inode, has_stores);
            if let (Ok(()), Some(number)) = (outcome, number) {
                *inode.seen_handover.lock() = number;
            }
            done(outcome);
        });
    }

    fn catch_up(&self, caller: Caller, inode: &Inode, has_stores: bool) -> Result<(), Errno> {
        if has_stores {
            let lock = Some(proto::Lock::default());
            let get = proto::GetLock { file: Some(inode.file.into()), owner: 0, lock, after_stores: true };
            self.persist(caller, || self.chan.call(Caller::default(), Op::Getlk(get)).map(drop))?;
        }
        self.pages
            .stale_files()
            .iter()
            .try_for_each(|stale| self.persist(caller, || self.pages.refresh(stale)))
    }

    /// The lock is held already, so a step is repeated until the timeout.
    fn persist(&self, caller: Caller, step: impl Fn() -> Result<(), Errno>) -> Result<(), Errno> {
        let deadline = Instant::now() + self.chan.timeout(Caller::default());
        loop {
            match step() {
                // A file that is gone has nothing to refresh.
                Ok(()) | Err(Errno::STALE) => return Ok(()),
                Err(errno @ (Errno::SHUTDOWN | Errno::NOMEDIUM)) => return Err(errno),
                Err(errno) if Instant::now() >= deadline => return Err(errno),
                Err(_) if self.chan.is_killed(caller) => return Err(Errno::INTR),
                Err(_) => std::thread::sleep(RETRY_PAUSE),
            }
        }
    }
}
