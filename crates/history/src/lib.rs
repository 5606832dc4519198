//! A week of what VMs and volumes have used. Each node records those that it owns on its own disk, and a query adds up all nodes.
//!
//! So the history needs no consensus and no shared storage, which are what has failed when it is needed most. Another node
//! keeps a copy of each node's part, which counts when that node is down or has left.

mod attached;
mod copies;
mod record;
mod store;
#[cfg(test)]
mod tests;

pub use attached::AttachedDisks;
pub use copies::{CopyReply, CopyRequest};
pub use record::{Record, Value, minute_of};
pub use store::DAYS_MAX;

use copies::Copies;
use csv_api_client::model::LoadMetric;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use store::{DAY_MINUTES, Store};
use uuid::Uuid;

/// The last name is the version of the format.
const DIRECTORY: &str = "history/1";
const COPIES: &str = "history/copies/1";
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
    /// The store that it is from. Earlier releases name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<Uuid>,
    /// What the same node has of other stores, by their origins.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    copies: BTreeMap<Uuid, Series>,
}

pub type Reply = BTreeMap<Uuid, Series>;

/// Adds up the replies of the nodes. Each store counts once, with the newest version of each step that any node has.
pub fn combine(replies: impl IntoIterator<Item = Reply>) -> Reply {
    let (mut all, mut by_origin) = (Reply::new(), BTreeMap::<(Uuid, Uuid), Series>::new());
    for (id, mut series) in replies.into_iter().flatten() {
        for (origin, copy) in std::mem::take(&mut series.copies) {
            by_origin.entry((id, origin)).or_default().update(&copy);
        }
        match series.origin {
            Some(origin) => by_origin.entry((id, origin)).or_default().update(&series),
            None => all.entry(id).or_default().merge(&series),
        }
    }
    by_origin.iter().for_each(|((id, _), series)| all.entry(*id).or_default().merge(series));
    all
}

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

    /// Takes in another version of the same series.
    fn update(&mut self, other: &Series) {
        other
            .steps
            .iter()
            .for_each(|(minute, record)| self.steps.entry(*minute).or_default().or_newer(record));
        self.raise(other.peak);
    }

    /// Adds what another node has recorded.
    fn merge(&mut self, other: &Series) {
        other.steps.iter().for_each(|(minute, record)| self.add_step(*minute, record));
        self.raise(other.peak);
    }
}

/// How much of a history is compared with its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Today and yesterday.
    Recent,
    Whole,
    /// Also what this node keeps for others, since it is about to leave.
    WithCopies,
}

/// This node's history. It records nothing until it is opened.
#[derive(Debug, Default)]
pub struct History {
    store: OnceLock<Store>,
    copies: OnceLock<Copies>,
    origin: OnceLock<Uuid>,
    /// The last sample of each. Writers hold its lock.
    current: Mutex<BTreeMap<Uuid, (Record, Instant)>>,
}

impl History {
    pub fn open(&self, state_dir: &Path) {
        self.store.get_or_init(|| Store(state_dir.join(DIRECTORY)));
        self.copies.get_or_init(|| Copies(state_dir.join(COPIES)));
    }

    fn opened(&self) -> io::Result<(&Store, &Copies)> {
        self.store.get().zip(self.copies.get()).ok_or_else(|| io::Error::other("the history is not open yet"))
    }

    fn origin(&self) -> io::Result<Uuid> {
        // Two threads must not both create it.
        let _one = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        match self.origin.get() {
            Some(origin) => Ok(*origin),
            None => self.opened()?.0.origin().map(|origin| *self.origin.get_or_init(|| origin)),
        }
    }

    /// Brings another node's copy up to date. `ask` passes a request to that node's [`History::keep`].
    pub fn copy(
        &self,
        extent: Extent,
        now_unix_ms: u64,
        mut ask: impl FnMut(CopyRequest) -> io::Result<CopyReply>,
    ) -> io::Result<()> {
        let ((store, copies), today) = (self.opened()?, minute_of(now_unix_ms) / DAY_MINUTES);
        let days = today.saturating_sub(if extent == Extent::Recent { 1 } else { DAYS_MAX })..=today + 1;
        copies::send((self.origin()?, store), &days, &mut ask)?;
        let kept = if extent == Extent::WithCopies { copies.all()? } else { Vec::new() };
        kept.iter().try_for_each(|(origin, store)| copies::send((*origin, store), &days, &mut ask))
    }

    /// Serves another node's [`History::copy`].
    pub fn keep(&self, request: &CopyRequest) -> io::Result<CopyReply> {
        self.opened()?.1.answer(request)
    }

    /// Deletes the days of the copies that no query reaches any more.
    pub fn prune_copies(&self, now_unix_ms: u64) -> io::Result<()> {
        self.opened()?.1.prune(minute_of(now_unix_ms) / DAY_MINUTES)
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
        // A store whose origin cannot be written has no copy either.
        let (mut reply, origin) = (Reply::new(), self.origin().ok());
        let copies =
            self.copies.get().filter(|_| query.minutes.is_some()).map_or(Ok(Vec::new()), Copies::all)?;
        for id in &query.ids {
            let mut series = Series { origin, ..Series::default() };
            for ((origin, store), minutes) in copies.iter().zip(query.minutes.iter().cycle()) {
                store.read(*id, minutes, |record| {
                    series.copies.entry(*origin).or_default().add(&record, query)
                })?;
            }
            match query.minutes.as_ref().zip(self.store.get()) {
                Some((minutes, store)) => store.read(*id, minutes, |record| series.add(&record, query))?,
                None => {
                    let last = current
                        .get(id)
                        .filter(|(_, at)| query.minutes.is_none() && at.elapsed() < CURRENT_FOR);
                    last.into_iter().for_each(|(record, _)| series.add(record, query));
                }
            }
            reply.extend((!series.steps.is_empty() || !series.copies.is_empty()).then_some((*id, series)));
        }
        Ok(reply)
    }
}
