//! A result that is read from the files of VMs. A volume can block, so a thread reads it, one at a time, and a request gets the
//! newest result after a short wait.

use csv_cluster::db::Resource;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A result that is younger is used again, unless a VM has changed.
const FRESH: Duration = Duration::from_secs(1);
/// Requests wait for a check until this long after it began.
const WAIT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct Watched<T> {
    state: Mutex<State<T>>,
    checked: Condvar,
}

#[derive(Debug, Default)]
struct State<T> {
    /// When the check that is running began.
    running: Option<Instant>,
    /// When the last one ended, and for which VMs.
    last: Option<(Instant, Vec<Resource>)>,
    result: Arc<T>,
}

impl<T: Send + Sync + 'static> Watched<T> {
    pub(crate) fn get(
        self: &Arc<Self>,
        vms: &[&Resource],
        check: impl FnOnce(&[Resource]) -> T + Send + 'static,
    ) -> Arc<T> {
        let mut state = self.state.lock();
        let is_fresh = |(at, checked): &(Instant, Vec<Resource>)| {
            at.elapsed() < FRESH && checked.iter().eq(vms.iter().copied())
        };
        if state.running.is_none() && !state.last.as_ref().is_some_and(is_fresh) {
            let (watch, vms) = (self.clone(), Vec::from_iter(vms.iter().copied().cloned()));
            let run = move || {
                let result = Arc::new(check(&vms));
                *watch.state.lock() = State { running: None, last: Some((Instant::now(), vms)), result };
                watch.checked.notify_all();
            };
            state.running =
                std::thread::Builder::new().name("api-files".into()).spawn(run).ok().map(|_| Instant::now());
        }
        if let Some(began) = state.running {
            self.checked.wait_while_until(&mut state, |state| state.running.is_some(), began + WAIT);
        }
        state.result.clone()
    }

    /// Makes the next request read the files again.
    pub(crate) fn invalidate(&self) {
        self.state.lock().last = None;
    }

    #[cfg(test)]
    pub(crate) fn await_check(&self) {
        self.checked.wait_while(&mut self.state.lock(), |state| state.running.is_some());
    }
}
