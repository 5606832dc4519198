//! What the volumes' csvfs say of all nodes. A csvfs may take seconds to answer, as when its coordinator has died, so
//! each is asked in a thread of its own, and requests get what is there after a moment.

use crate::Backend;
use crate::recorder::SAMPLE_EVERY;
use csv_cluster::db::ClusterDb;
use csv_types::admin::{Answer, Request, Space, VolumeState};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Rows that are younger are not asked for again.
const FRESH: Duration = Duration::from_millis(400);
/// A request waits so long for new rows; and so long when the ones before are older than two samples.
const WAIT: Duration = Duration::from_millis(25);
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// The rows of each volume, one for each node.
pub(crate) type Rows = BTreeMap<String, Arc<Vec<VolumeState>>>;

#[derive(Debug, Default)]
struct Watched {
    rows: Arc<Vec<VolumeState>>,
    answered_at: Option<Instant>,
    is_asked: bool,
}

impl Watched {
    fn is_older(&self, than: Duration) -> bool {
        self.answered_at.is_none_or(|at| at.elapsed() >= than)
    }

    fn take(&mut self, rows: Vec<VolumeState>) {
        (self.rows, self.answered_at, self.is_asked) = (Arc::new(rows), Some(Instant::now()), false);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    volumes: Mutex<BTreeMap<String, Watched>>,
    answered: Condvar,
    /// The number of the last event that was counted, and the count of each code.
    counted: Mutex<(u64, BTreeMap<u32, u64>)>,
}

impl Monitor {
    /// The rows as of now, for those who watch modes change.
    pub(crate) fn rows(self: &Arc<Self>, node: &Arc<dyn Backend>, db: &ClusterDb) -> Rows {
        let mut volumes = self.volumes.lock();
        volumes.retain(|name, _| db.volumes.contains_key(name));
        let mut wait = Duration::ZERO;
        for name in db.volumes.keys() {
            let watched = volumes.entry(name.clone()).or_default();
            if watched.is_asked || watched.is_older(FRESH) {
                wait = wait.max(if watched.is_older(2 * SAMPLE_EVERY) { FIRST_WAIT } else { WAIT });
                watched.is_asked = watched.is_asked || self.ask(node.clone(), name.clone());
            }
        }
        self.answered.wait_while_for(
            &mut volumes,
            |volumes| volumes.values().any(|watched| watched.is_asked),
            wait,
        );
        volumes.iter().map(|(name, watched)| (name.clone(), watched.rows.clone())).collect()
    }

    fn ask(self: &Arc<Self>, node: Arc<dyn Backend>, name: String) -> bool {
        let monitor = self.clone();
        let ask = move || {
            let answer = node.volume(&Request::State { volume: Some(name.clone()) });
            let rows = if let Ok(Answer::State { rows }) = answer { rows } else { Vec::new() };
            monitor.volumes.lock().entry(name).or_default().take(rows);
            monitor.answered.notify_all();
        };
        std::thread::Builder::new().name("api-monitor".into()).spawn(ask).is_ok()
    }

    /// Has anybody ever looked at a volume?
    pub(crate) fn is_used(&self) -> bool {
        !self.volumes.lock().is_empty()
    }

    /// How many events of each code there were since the first time that this was asked.
    pub(crate) fn event_counts(&self, db: &ClusterDb) -> BTreeMap<u32, u64> {
        let (last, counts) = &mut *self.counted.lock();
        if *last > 0 {
            db.events.after(*last).for_each(|event| *counts.entry(event.id).or_default() += 1);
        }
        *last = db.events.next.saturating_sub(1).max(*last);
        counts.clone()
    }
}

/// What the coordinator says of the space.
pub(crate) fn space(rows: &[VolumeState]) -> Option<Space> {
    rows.iter().find_map(|row| row.load.space)
}
