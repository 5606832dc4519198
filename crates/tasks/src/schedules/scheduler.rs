//! Begins the tasks of schedules when they are due. Every node runs this for its share of the backups, and the leader
//! for everything else. All progress is in the database, so another node continues from there.

use super::due::{Situation, Work};
use super::prune_snapshots::PruneSnapshots;
use super::replicate::Replicate;
use super::take_snapshot::TakeSnapshot;
use crate::backups::back_up_vm::BackUpVm;
use crate::config::custody;
use crate::config::schedule;
use crate::config::schedule::Plan;
use crate::removed::expiry;
use crate::runner;
use crate::runner::Requester;
use crate::vms::undo_snapshot;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Role;
use csv_cluster::db::ClusterDb;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_secs(2);
const QUEUE_POLL: Duration = Duration::from_millis(10);
/// The pause before the same work is attempted again.
const RETRY: Duration = Duration::from_secs(30);
const EXPIRY_PAUSE: Duration = Duration::from_secs(5);
/// The rest of a node's tasks is left to users.
const TASKS_MAX: usize = 96;

struct Scheduler<'a> {
    node: &'a Arc<dyn Backend>,
    /// The occasion and the time of each plan's last attempt.
    attempts: BTreeMap<(String, Work), (u64, Instant)>,
    /// When each pruning was last begun, by its title.
    prunings: BTreeMap<String, Instant>,
    /// When the copies of removed VMs may be examined again.
    expiry_at: Instant,
}

/// `full_volumes` returns the names and sizes of the volumes that are short of space, and have snapshots.
pub fn run(node: &Arc<dyn Backend>, full_volumes: impl Fn() -> Vec<(String, u64)>) -> ! {
    let mut scheduler =
        Scheduler { node, attempts: BTreeMap::new(), prunings: BTreeMap::new(), expiry_at: Instant::now() };
    let (mut has_queue, mut pruned_at) = (false, Instant::now());
    loop {
        let (began, tasks) = (Instant::now(), scheduler.tasks());
        // A queue moves on as soon as a task has ended.
        while began.elapsed() < POLL && !(has_queue && scheduler.tasks() < tasks.max(1)) {
            std::thread::sleep(if has_queue { QUEUE_POLL } else { POLL });
        }
        has_queue = false;
        let Ok(Some(leads)) = role(&**node) else { continue };
        has_queue = scheduler.begin_due(leads).unwrap_or(false);
        if leads && pruned_at.elapsed() >= POLL {
            let _retried = scheduler.begin_prunings(&full_volumes());
            pruned_at = Instant::now();
        }
    }
}

/// Whether this node leads, unless there is nothing to do. Until then, polling needs no copy of the database.
fn role(node: &dyn Backend) -> Result<Option<bool>> {
    if node.load(&schedule::IN_USE).is_none() {
        return Ok(None);
    }
    node.check_records(&*node.db()?)?;
    let status = node.status()?;
    Ok(status.cut_off.is_none().then(|| status.leader.as_ref() == Some(&status.node)))
}

fn requester(user: String) -> Requester {
    Requester { user, needs: Role::Administer, expect: BTreeMap::new(), has_effects: false }
}

impl Scheduler<'_> {
    fn tasks(&self) -> usize {
        self.node.ledger().live().len()
    }

    /// Returns true if some work is waiting for other work.
    fn begin_due(&mut self, leads: bool) -> Result<bool> {
        let (node, db, view) = (&**self.node, self.node.db()?, self.node.view()?);
        let schedules =
            Plan::all(&db).into_iter().filter(|plan| leads || plan.definition.spec.backup_to.is_some());
        let plans = Vec::from_iter(schedules.flat_map(|plan| plan.members(&db, None)));
        if leads {
            let stale = schedule::pruning(&db, &plans).into_iter();
            let _retried = node.order_all(&db, stale.take(TASKS_MAX).collect());
        }
        self.attempts.retain(|_, (_, at)| at.elapsed() < 100 * RETRY);
        let last = |plan: &Plan, work| self.attempts.get(&(plan.id().to_owned(), work));
        // Work that keeps failing goes to the back.
        let mut in_turn =
            Vec::from_iter(plans.iter().filter(|plan| custody::suspension(&db, plan).is_none()));
        in_turn.sort_by_cached_key(|plan| {
            [Work::Backup, Work::Replication, Work::Snapshot].map(|work| last(plan, work).map(|(_, at)| *at))
        });
        let (running, mount_dir) = (node.operations(&db), &node.config().mount_dir);
        let situation = Situation {
            db: &db,
            running: &running,
            mount_dir,
            me: view.me,
            leads,
            now_unix_ms: view.now_unix_ms,
        };
        let due = situation.due(&in_turn, |work, plan, now| {
            last(plan, work).is_some_and(|(then, at)| *then == now && at.elapsed() < RETRY)
                || custody::is_plan_awaiting(&db, &view, plan)
        });
        let (mut is_hindered, has_begun) = (false, !due.start.is_empty() && self.tasks() < TASKS_MAX);
        for (work, plan) in due.start.into_iter().take(TASKS_MAX.saturating_sub(self.tasks())) {
            let occasion = work.occasion(plan, view.now_unix_ms).unwrap_or_default();
            self.attempts.insert((plan.id().to_owned(), work), (occasion, Instant::now()));
            if let Err(problem) = self.begin(&db, work, plan) {
                tracing::debug!(%problem, schedule = plan.name, "scheduled work was not begun");
                // Another task may have been faster with a claim.
                if problem.kind == ProblemKind::Conflict || problem.kind.is_outage() {
                    self.attempts
                        .insert((plan.id().to_owned(), work), (occasion.wrapping_add(1), Instant::now()));
                    is_hindered = true;
                }
            }
        }
        // Without a task of its own, this node would wait for nothing.
        Ok(due.has_queue && !is_hindered && (has_begun || self.tasks() > 0))
    }

    fn begin(&self, db: &ClusterDb, work: Work, plan: &Plan) -> Result<()> {
        let by = requester(format!("schedule {}", plan.name));
        match work {
            Work::Snapshot => runner::begin(self.node, &by, &TakeSnapshot::new(plan)),
            Work::Replication => runner::begin(self.node, &by, &Replicate::new(plan)),
            Work::Backup => {
                runner::begin(self.node, &by, &BackUpVm::scheduled(db, plan, self.node.view()?.now_unix_ms)?)
            }
        }
        .map(drop)
    }

    fn begin_prunings(&mut self, full_volumes: &[(String, u64)]) -> Result<()> {
        let expired = undo_snapshot::expired(&*self.node.db()?, self.node.view()?.now_unix_ms)
            .into_iter()
            .map(PruneSnapshots::Expired);
        let full = full_volumes.iter().cloned().map(|(volume, bytes)| PruneSnapshots::Full { volume, bytes });
        // The pause also lets the freed space show before the next snapshot is deleted.
        self.prunings.retain(|_, at| at.elapsed() < RETRY);
        for pruning in full.chain(expired) {
            let title = crate::runner::kind::Kind::title(&pruning);
            if self.tasks() < TASKS_MAX && !self.prunings.contains_key(&title) {
                self.prunings.insert(title, Instant::now());
                let _retried = runner::begin(self.node, &requester("csvd".to_owned()), &pruning);
            }
        }
        if self.tasks() < TASKS_MAX && self.expiry_at <= Instant::now() {
            self.begin_expiry()?;
        }
        Ok(())
    }

    /// One that has failed is still due, so each waits a little.
    fn begin_expiry(&mut self) -> Result<()> {
        if expiry::is_due(&*self.node.db()?, self.node.view()?.now_unix_ms) {
            self.expiry_at = Instant::now() + EXPIRY_PAUSE;
            runner::spawn(self.node, &requester("csvd".to_owned()), expiry::job(), expiry::run)?;
        }
        Ok(())
    }
}
