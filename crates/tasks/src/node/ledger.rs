//! What one csvd knows of operations besides the database.

use csv_api_client::model::{Advice, Problem};
use csv_cluster::db::Operations;
use csv_cluster::db::record::RecordCheck;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the driver of an operation knows, and has not recorded.
#[derive(Debug, Clone, Default)]
pub(crate) struct Live {
    pub(crate) progress: String,
    pub(crate) percent: Option<u8>,
    pub(crate) pace: super::pace::Pace,
    /// Of its helper.
    pub(crate) bytes_per_s: Option<u64>,
    /// Includes the recorded ones.
    pub(crate) notes: Vec<String>,
    pub(crate) remedies: Vec<Advice>,
    pub(crate) result: Option<String>,
    /// Set while the end cannot be recorded for lack of quorum.
    pub(crate) outcome: Option<Result<(), Problem>>,
}

#[derive(Debug, Default)]
pub struct Ledger {
    /// The jobs that were begun without quorum.
    local: Mutex<Operations>,
    /// The operations that a thread of this csvd drives.
    live: Mutex<BTreeMap<String, Arc<Mutex<Live>>>>,
    /// The volumes whose last query has timed out.
    pub(crate) stalled: Mutex<std::collections::BTreeSet<String>>,
    /// The API gives it the list of records when it starts.
    pub records: Mutex<RecordCheck>,
    pub history: csv_history::History,
    pub helpers: super::worker::Helpers,
}

impl Ledger {
    pub(crate) fn local(&self) -> MutexGuard<'_, Operations> {
        self.local.lock()
    }

    pub(crate) fn live(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Mutex<Live>>>> {
        self.live.lock()
    }

    /// The progress of each operation that this csvd drives, by ID.
    #[must_use]
    pub fn progress(&self) -> BTreeMap<String, (String, Option<u8>)> {
        let shown = |live: MutexGuard<'_, Live>| (live.progress.clone(), live.percent);
        self.live().iter().map(|(id, live)| (id.clone(), shown(live.lock()))).collect()
    }
}
