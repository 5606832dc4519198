//! The status of running guests, for lists. The database knows only that a VM's resource is online.
//!
//! A bounded number of threads query the VMs. A list waits briefly for them, and then uses the replies that it has.

use csv_cluster::db::Resource;
use csv_vm::reply::GuestStatus;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

const WORKERS_MAX: usize = 8;
/// Lists wait for a query until this long after it was queued, so a VM that hangs delays only the first of them.
const WAIT: Duration = Duration::from_secs(1);
const WAIT_CACHED: Duration = Duration::from_millis(250);
/// A VM's previous reply no longer counts when the next one takes this long.
const OVERDUE: Duration = Duration::from_secs(10);
/// A reply is reused for this long times the number of VMs, which limits a node to 100 queries per second.
const FRESH_PER_VM: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Current,
    /// For summaries that are polled all the time: replies are reused ten times as long, and are waited for only briefly.
    Cached,
}

pub(crate) type Statuses = BTreeMap<String, Arc<GuestStatus>>;

/// A VM's name and the time at which it came online. A reply says nothing about its next run.
type Run = (String, u64);

#[derive(Debug, Default)]
pub(crate) struct Guests {
    state: Mutex<State>,
    replied: Condvar,
}

#[derive(Debug, Default)]
struct State {
    runs: BTreeMap<Run, Entry>,
    queue: VecDeque<Run>,
    workers: usize,
}

#[derive(Debug, Default)]
struct Entry {
    queued_at: Option<Instant>,
    replied_at: Option<Instant>,
    status: Option<Arc<GuestStatus>>,
}

impl Guests {
    /// The status of each of these VMs that has replied. `query` runs the verb.
    pub(crate) fn of(
        self: &Arc<Self>,
        running: &[&Resource],
        freshness: Freshness,
        query: impl Fn(&str) -> Option<GuestStatus> + Clone + Send + 'static,
    ) -> Statuses {
        let mut state = self.state.lock();
        state.enqueue(running, if freshness == Freshness::Cached { 10 * FRESH_PER_VM } else { FRESH_PER_VM });
        for _ in 0..state.queue.len().min(WORKERS_MAX - state.workers) {
            let (own, query) = (self.clone(), query.clone());
            let worker = std::thread::Builder::new().name("api-guests".into()).spawn(move || own.work(query));
            state.workers += usize::from(worker.is_ok());
        }
        let (now, wait) = (Instant::now(), if freshness == Freshness::Cached { WAIT_CACHED } else { WAIT });
        while let Some(newest) =
            state.runs.values().filter_map(|entry| entry.queued_at).filter(|at| *at <= now).max()
        {
            if self.replied.wait_until(&mut state, newest + wait).timed_out() {
                break;
            }
        }
        state
            .runs
            .iter()
            .filter(|(_, entry)| entry.queued_at.is_none_or(|at| at.elapsed() < OVERDUE))
            .filter_map(|((name, _), entry)| Some((name.clone(), entry.status.clone()?)))
            .collect()
    }

    fn work(&self, query: impl Fn(&str) -> Option<GuestStatus>) {
        let mut state = self.state.lock();
        while let Some(run) = state.queue.pop_front() {
            let status = parking_lot::MutexGuard::unlocked(&mut state, || query(&run.0).map(Arc::new));
            if let Some(entry) = state.runs.get_mut(&run) {
                *entry = Entry { queued_at: None, replied_at: Some(Instant::now()), status };
            }
            if state.queue.is_empty() {
                self.replied.notify_all();
            }
        }
        state.workers -= 1;
    }
}

impl State {
    /// Forgets the VMs that no longer run, and queues those without a fresh reply.
    fn enqueue(&mut self, running: &[&Resource], fresh_per_vm: Duration) {
        let fresh = fresh_per_vm * u32::try_from(running.len()).unwrap_or(u32::MAX);
        let mut before = std::mem::take(&mut self.runs);
        for vm in running {
            let run = (vm.name.clone(), vm.status.since_unix_ms);
            let mut entry = before.remove(&run).unwrap_or_default();
            if entry.queued_at.is_none() && entry.replied_at.is_none_or(|at| at.elapsed() >= fresh) {
                entry.queued_at = Some(Instant::now());
                self.queue.push_back(run.clone());
            }
            self.runs.insert(run, entry);
        }
        self.queue.retain(|run| self.runs.contains_key(run));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[test]
    fn a_hung_vm_is_queried_once_and_hides_no_other() {
        static HUNG: Mutex<()> = Mutex::new(());
        static QUERIES: AtomicU32 = AtomicU32::new(0);
        let query = |name: &str| {
            if name == "hung" {
                QUERIES.fetch_add(1, Ordering::SeqCst);
                drop(HUNG.lock());
            }
            Some(GuestStatus::default())
        };
        let (mut bed, guests, _held) = (Bed::nodes(1), Arc::<Guests>::default(), HUNG.lock());
        bed.machine("hung", 1);
        bed.machine("web", 1);
        let running: Vec<_> = bed.db.resources.values().collect();
        while guests.of(&running, Freshness::Current, query).is_empty() || QUERIES.load(Ordering::SeqCst) == 0
        {
        }
        assert_eq!(guests.of(&running, Freshness::Current, query).into_keys().collect::<Vec<_>>(), ["web"]);
        assert_eq!(QUERIES.load(Ordering::SeqCst), 1);

        let mut restarted = running[1].clone();
        restarted.status.since_unix_ms += 1;
        assert!(guests.of(&[&restarted], Freshness::Current, |_| None).is_empty());
    }
}
