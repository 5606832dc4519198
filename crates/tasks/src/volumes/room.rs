//! The space that a move or a restore may take: what is left until the volume counts as full, less what running operations still
//! need. So none of them makes the cluster delete snapshots early.

use super::blocks::Shared;
use crate::snapshots::store::Store;
use crate::{LOOK_EVERY, Result, Running};
use csv_api_client::model::{Problem, ProblemKind};
use csv_types::snapshot::FULL_PERCENT;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long to wait for the space of deleted files.
const FREEING_LIMIT: Duration = Duration::from_secs(120);

/// A file that an operation is going to write. Others find these in the field `needs` of its state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Need {
    pub(crate) volume: String,
    pub(crate) path: String,
    pub(crate) bytes: u64,
}

/// The fields that the state of any kind may have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Planned {
    needs: Vec<Need>,
    /// A volume, and the room that it will have left at the end.
    leaves: Option<(String, u64)>,
}

/// The room on a volume. `job` is the operation that `task` is a part of. If less than `wanted` is left, this waits for the space
/// of deleted files.
pub(crate) fn available(task: &Running, volume: &str, job: Option<&str>, wanted: u64) -> Result<u64> {
    let (store, began) = (Store { node: task, volume }, Instant::now());
    loop {
        let running = task.node().operations(&*task.node().fresh_db()?).running.into_values();
        let others = running.filter(|other| other.id != task.id() && Some(other.id.as_str()) != job);
        let (mut outstanding, mut limit) = (0, u64::MAX);
        for Planned { needs, leaves } in
            others.filter_map(|other| serde_json::from_str(&other.stage.state).ok())
        {
            for need in needs.into_iter().filter(|need| need.volume == volume) {
                outstanding += need.bytes.saturating_sub(Shared::default().more(store, &[need.path])?);
            }
            limit = leaves.filter(|(own, _)| own == volume).map_or(limit, |(_, bytes)| bytes.min(limit));
        }
        let room = store.room()?;
        let bytes = room.bytes.saturating_sub(outstanding).min(limit);
        if bytes >= wanted || !room.is_freeing || began.elapsed() > FREEING_LIMIT {
            return Ok(bytes);
        }
        task.check_wanted()?;
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Refuses `what` unless the volume has room for `bytes`. Returns the room that will be left.
pub(crate) fn check(
    task: &Running,
    what: &str,
    (volume, bytes): (&str, u64),
    job: Option<&str>,
) -> Result<u64> {
    let room = available(task, volume, job, bytes)?;
    room.checked_sub(bytes).ok_or_else(|| {
        let name = task.node().db().ok().and_then(|db| Some(db.volumes.get(volume)?.directory().clone()));
        let detail = format!(
            "{what} needs up to {} MiB on {}, which has {} MiB left before it is {FULL_PERCENT} % full",
            bytes.div_ceil(1 << 20),
            name.as_deref().unwrap_or(volume),
            room >> 20
        );
        Problem::new(
            ProblemKind::Conflict,
            detail,
            "Grow that volume, delete files or snapshots on it, or choose another.",
        )
    })
}

/// As [`check`], for the sum on each volume. The task's state has `needs` already, so of two that begin together, one sees the other.
pub(crate) fn check_all(task: &Running, what: &str, needs: &[Need], job: Option<&str>) -> Result<()> {
    let mut sums = BTreeMap::<&str, u64>::new();
    needs.iter().for_each(|need| *sums.entry(&need.volume).or_default() += need.bytes);
    sums.into_iter().try_for_each(|sum| check(task, what, sum, job).map(drop))
}

/// What the copies of a job take together.
#[derive(Debug, Default)]
pub(crate) struct Total {
    lasting: u64,
    /// A copy is whole until it is complete.
    passing: u64,
}

impl Total {
    /// Adds a copy that will then share `repeated` of its bytes with earlier ones.
    pub(crate) fn add(&mut self, bytes: u64, repeated: u64) {
        self.lasting += bytes.saturating_sub(repeated);
        self.passing = self.passing.max(repeated.min(bytes));
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.lasting + self.passing
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedules::take_snapshot::TakeSnapshot;
    use crate::schedules::testbed::Leader;
    use csv_cluster::db::{Command, OperationChange};
    use csv_types::snapshot::{Blocks, Reply, Request};
    use serde_json::json;

    #[test]
    fn shared_blocks_count_once_and_one_whole_copy_needs_room() {
        let mut total = Total::default();
        [(100, 0), (110, 100), (130, 90), (7, 0)]
            .into_iter()
            .for_each(|(bytes, repeated)| total.add(bytes, repeated));
        assert_eq!(total.bytes(), 100 + 10 + 40 + 7 + 100);
    }

    #[test]
    fn what_other_operations_still_need_is_not_available() {
        let leader = std::sync::Arc::new(Leader::scripted(|_, request| {
            if let Request::Space { .. } = request {
                let blocks = vec![Blocks { own_bytes: 100, shared_bytes: 0 }];
                return Reply::Space { blocks, shared: Vec::new(), next: None };
            }
            let (snapshots, damaged) = Default::default();
            Reply::Page {
                is_supported: true,
                snapshots,
                damaged,
                has_more: false,
                is_freeing: false,
                room_bytes: 1000,
            }
        }));
        let mut other = crate::runner::new_record(
            &*leader,
            &crate::node::testbed::root(),
            &TakeSnapshot::new(&leader.plan()),
        )
        .unwrap();
        let needs = [Need { volume: "A".into(), path: "a".into(), bytes: 400 }];
        (other.id, other.stage.state) =
            ("job".into(), json!({ "needs": needs, "leaves": ["B", 50] }).to_string());
        leader.bed.lock().ok(Command::Operation(Box::new(OperationChange::Begin(other))));
        let refusal = leader.run_job(Default::default(), |task| {
            let found = [("A", None), ("B", None), ("B", Some("job"))]
                .map(|(volume, job)| available(task, volume, job, 0));
            assert_eq!(found.map(Result::unwrap), [700, 50, 1000]);
            check(task, "it", ("A", 700), None).and(check(task, "the move", ("A", 701), None)).map(drop)
        });
        assert!(refusal.unwrap_err().detail.starts_with("the move needs up to 1 MiB on A"));
    }
}
