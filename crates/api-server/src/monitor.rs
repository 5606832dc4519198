//! What the volumes' csvfs say of all nodes, and its history. A csvfs may take seconds to answer, as when its coordinator has died, so
//! each is asked in a thread of its own, and requests get what is there after a moment.

use crate::{Backend, unix_ms};
use csv_api_client::model::Sample;
use csv_cluster::db::ClusterDb;
use csv_types::admin::{Answer, Latencies, Load, Request, Space, VolumeState};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Rows that are younger are not asked for again.
const FRESH: Duration = Duration::from_millis(400);
/// A request waits so long for new rows; and so long when the ones before are older than two samples.
const WAIT: Duration = Duration::from_millis(25);
const FIRST_WAIT: Duration = Duration::from_secs(1);
pub(crate) const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// The history is an hour long.
const SAMPLES_MAX: usize = 360;

/// The rows of each volume, one for each node.
pub(crate) type Rows = BTreeMap<String, Arc<Vec<VolumeState>>>;

#[derive(Debug, Default)]
struct Watched {
    rows: Arc<Vec<VolumeState>>,
    answered_at: Option<Instant>,
    is_asked: bool,
    /// The rows of the last sample, and when that was.
    sampled: Option<(Arc<Vec<VolumeState>>, Instant)>,
    history: VecDeque<Sample>,
}

impl Watched {
    fn is_older(&self, than: Duration) -> bool {
        self.answered_at.is_none_or(|at| at.elapsed() >= than)
    }

    fn take(&mut self, rows: Vec<VolumeState>) {
        let now = Instant::now();
        (self.rows, self.answered_at, self.is_asked) = (Arc::new(rows), Some(now), false);
        if self.sampled.as_ref().is_some_and(|(_, at)| now + FIRST_WAIT < *at + SAMPLE_EVERY) {
            return;
        }
        if let Some((before, _)) = self.sampled.replace((self.rows.clone(), now)) {
            self.history.push_back(sample(&before, &self.rows));
        }
        if self.history.len() > SAMPLES_MAX {
            self.history.pop_front();
        }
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

    pub(crate) fn history(&self, volume: &str) -> Vec<Sample> {
        self.volumes
            .lock()
            .get(volume)
            .map(|watched| watched.history.iter().cloned().collect())
            .unwrap_or_default()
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

/// Each node's rate goes by its own clock, since its reports are up to two seconds old. One whose csvfs has begun anew is left out.
#[expect(clippy::cast_precision_loss, reason = "quotients for people")]
fn sample(before: &[VolumeState], now: &[VolumeState]) -> Sample {
    let of_kind = |kind: fn(&Load) -> &Latencies| {
        let of_node = |row: &VolumeState| {
            let (old, new) = (&before.iter().find(|old| old.node == row.node)?.load, &row.load);
            let ms = new.at_ms.checked_sub(old.at_ms).filter(|ms| *ms > 0 && old.at_ms > 0)?;
            let count = kind(new).count().checked_sub(kind(old).count())? as f64;
            Some([count * 1000.0 / ms as f64, count, kind(new).sum_us.checked_sub(kind(old).sum_us)? as f64])
        };
        let [per_s, count, sum_us] =
            now.iter().filter_map(of_node).fold([0.0; 3], |sum, more| [0, 1, 2].map(|at| sum[at] + more[at]));
        (per_s, (count > 0.0).then(|| sum_us / count / 1000.0))
    };
    let ((reads_per_s, read_latency_ms), (writes_per_s, write_latency_ms)) =
        (of_kind(|load| &load.reads), of_kind(|load| &load.writes));
    let used_bytes = space(now).map(|space| space.size_bytes.saturating_sub(space.free_bytes));
    Sample { at_unix_ms: unix_ms(), reads_per_s, writes_per_s, read_latency_ms, write_latency_ms, used_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_node_tools::testbed::row;

    #[test]
    fn a_node_that_has_begun_anew_spoils_no_sample() {
        let read = |node, at_ms, count: u64| {
            let mut row = row(node, "A");
            (row.load.at_ms, row.load.reads.counts[0], row.load.reads.sum_us) = (at_ms, count, count * 500);
            row
        };
        let sample = sample(
            &[read(1, 1000, 100), read(2, 1000, 9000)],
            &[read(1, 3000, 300), read(2, 3000, 5), read(3, 3000, 7000)],
        );
        assert_eq!(
            (sample.reads_per_s, sample.read_latency_ms, sample.write_latency_ms),
            (100.0, Some(0.5), None)
        );
    }
}
