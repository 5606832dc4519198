//! A week of what VMs and volumes have used. Each node records those that it owns on its own disk, and a query adds up all nodes.
//!
//! So the history needs no consensus and no shared storage, which are what has failed when it is needed most.

mod record;
mod store;
#[cfg(test)]
mod tests;

pub use record::{Record, Value, minute_of};
pub use store::DAYS_MAX;

use csv_api_client::model::LoadMetric;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use store::Store;
use uuid::Uuid;

/// The last name is the version of the format.
const DIRECTORY: &str = "history/1";
/// A sample is the present load for this long.
const CURRENT_FOR: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// Of VMs or volumes.
    pub ids: Vec<Uuid>,
    /// `None` selects the last sample of each.
    pub minutes: Option<RangeInclusive<u32>>,
    pub step_minutes: u32,
    pub peak_of: LoadMetric,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Series {
    /// By the first minute of each step.
    pub steps: BTreeMap<u32, Record>,
    /// The highest value in a minute, and the time of that minute.
    pub peak: (f64, u64),
}

pub type Reply = BTreeMap<Uuid, Series>;

impl Series {
    fn add(&mut self, record: &Record, query: &Query) {
        let first = query.minutes.as_ref().map_or(0, |minutes| *minutes.start());
        self.add_step(record.minute - (record.minute - first) % query.step_minutes.max(1), record);
        record.rates().into_iter().for_each(|rates| self.raise((rates.of(query.peak_of), record.unix_ms())));
    }

    fn add_step(&mut self, minute: u32, record: &Record) {
        let step = self.steps.entry(minute).or_default();
        step.minute = minute;
        step.merge(record);
    }

    fn raise(&mut self, peak: (f64, u64)) {
        if peak > self.peak {
            self.peak = peak;
        }
    }

    /// Adds what another node has recorded.
    pub fn merge(&mut self, other: &Series) {
        other.steps.iter().for_each(|(minute, record)| self.add_step(*minute, record));
        self.raise(other.peak);
    }
}

/// This node's history. It records nothing until it is opened.
#[derive(Debug, Default)]
pub struct History {
    store: OnceLock<Store>,
    /// The last sample of each. Writers hold its lock.
    current: Mutex<BTreeMap<Uuid, (Record, Instant)>>,
}

impl History {
    pub fn open(&self, state_dir: &Path) {
        self.store.get_or_init(|| Store(state_dir.join(DIRECTORY)));
    }

    /// Adds a sample or a mark.
    pub fn add(&self, id: Uuid, record: Record) -> io::Result<()> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.extend(record.rates().map(|_| (id, (record, Instant::now()))));
        self.store.get().map_or(Ok(()), |store| store.add(id, record))
    }

    /// Forgets the present load of what is no longer here.
    pub fn retain_current(&self, is_here: impl Fn(&Uuid) -> bool) {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).retain(|id, _| is_here(id));
    }

    pub fn answer(&self, query: &Query) -> io::Result<Reply> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut reply = Reply::new();
        for id in &query.ids {
            let mut series = Series::default();
            match query.minutes.as_ref().zip(self.store.get()) {
                Some((minutes, store)) => store.read(*id, minutes, |record| series.add(&record, query))?,
                None => {
                    let last = current
                        .get(id)
                        .filter(|(_, at)| query.minutes.is_none() && at.elapsed() < CURRENT_FOR);
                    last.into_iter().for_each(|(record, _)| series.add(record, query));
                }
            }
            reply.extend((!series.steps.is_empty()).then_some((*id, series)));
        }
        Ok(reply)
    }
}
