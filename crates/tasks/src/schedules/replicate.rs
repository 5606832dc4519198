//! Sends the newest snapshot of a schedule to its destination, and verifies the replica when that is due.

use super::take_snapshot::snapshots_of;
use crate::config::custody;
use crate::config::schedule::{Plan, PlanRef, Replica};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::sites::passes;
use crate::sites::{replicas, transfer};
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::Store;
use crate::{Backend, Result, Running};
use csv_api_client::model::{Problem, Role};
use csv_cluster::db::Claim;
use csv_file_helper::replication::Status;
use csv_types::snapshot::Key;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use uuid::Uuid;

pub(crate) const WORK: &str = "replication";

#[derive(Debug, Serialize, Deserialize)]
pub struct Replicate {
    plan: PlanRef,
    /// The snapshot that has arrived, and its first volume.
    sent: Option<(String, Key)>,
}

impl Replicate {
    #[must_use]
    pub fn new(plan: &Plan) -> Replicate {
        Replicate { plan: plan.reference(), sent: None }
    }

    /// Runs a step, and records its outcome for the alert. After a failure, the schedule begins another task.
    fn step(
        &mut self,
        task: &Running,
        work: fn(&mut Self, &Running, &Plan, &mut Replica) -> Result<()>,
    ) -> Result<Flow> {
        let plan = self
            .plan
            .find(&*task.node().fresh_db()?)
            .filter(|plan| plan.definition.spec.replicate_to.is_some());
        let Some(plan) = plan else { return Ok(Flow::Done) };
        let mut replica = Replica { tried_unix_ms: task.view()?.now_unix_ms, ..plan.replica.clone() };
        let outcome = work(self, task, &plan, &mut replica);
        replica.error = plan.report(task, plan.replica.error.as_ref(), &outcome);
        task.commit_with(plan.recording(task, &plan.keys.replica, &replica));
        let verifies = self.sent.is_some()
            && plan.due_verification(replica.verified_unix_ms, task.view()?.now_unix_ms).is_some();
        Ok(outcome.map_or_else(Flow::Fail, |()| if verifies { Flow::Next } else { Flow::Done }))
    }

    fn send(&mut self, task: &Running, plan: &Plan, replica: &mut Replica) -> Result<()> {
        if !plan.needs_replication() {
            return Ok(());
        }
        let (own, mut statuses) = (snapshots_of(task, &*task.db()?, plan)?, Statuses::default());
        let db = task.node().db()?;
        let is_stale = |part: &Part| part.label().vm.as_ref().is_some_and(|vm| custody::is_stale(&db, vm));
        if plan.latest(&own).is_some_and(is_stale) {
            (replica.stale_unix_ms, replica.sending) = (plan.progress.taken_unix_ms, None);
            return Ok(());
        }
        let mut resumed = set_of(&own, replica.sending);
        resumed.retain(|part| !is_stale(part));
        // It is only worth continuing if some of it has arrived.
        if !statuses.of_set(task, plan, &resumed)?.iter().zip(&resumed).any(|((_, status), part)| {
            let view = part.view(task, Role::Read);
            status.has(&view) || status.has_begun(&view)
        }) {
            resumed.clear();
        }
        let set = if resumed.is_empty() { newest_to_send(plan, &own)? } else { resumed };
        sets::check_complete(&set)?;
        for part in &set {
            // A newer snapshot has displaced it, and gets its own task.
            if !transfer::pin(task, part)? {
                return Ok(());
            }
        }
        let (destinations, label) = (statuses.of_set(task, plan, &set)?, set[0].label());
        replica.sending = Some(label.id);
        task.node().order_all(&db, Vec::from_iter(plan.recording(task, &plan.keys.replica, replica)))?;
        for (part, (to, status)) in set.iter().zip(destinations) {
            let bases = bases(task, plan, (part, &own), &status)?;
            let keep = Some(plan.definition.spec.replica_retention());
            transfer::push(task, (part, bases), (replicas::link(task, &to)?, status), keep)?;
        }
        (replica.base, replica.sending) = (Some((label.id, label.created_unix_ms)), None);
        self.sent = Some((set[0].volume.clone(), set[0].key()));
        task.note(passes::delete_superseded(task, label).err().map(|problem| {
            format!("the snapshots of its last move between the sites were not deleted: {}", problem.detail)
        }));
        Ok(())
    }

    /// No other transfer of the plan runs meanwhile, so the destination does not prune the replica.
    fn verify(&mut self, task: &Running, plan: &Plan, replica: &mut Replica) -> Result<()> {
        let now_unix_ms = task.view()?.now_unix_ms;
        let (Some((volume, key)), Some(mibps)) =
            (&self.sent, plan.due_verification(replica.verified_unix_ms, now_unix_ms))
        else {
            return Ok(());
        };
        let first = Store { node: task, volume }.finish(key, &drop)?;
        for volume in &first.label.volumes {
            task.claim([sets::reading(volume, &key.name)])?;
            let part =
                Part { volume: volume.clone(), snapshot: Store { node: task, volume }.finish(key, &drop)? };
            let _alerted = replicas::verify(task, &part, &destination(plan, &part), Some(mibps))?;
        }
        replica.verified_unix_ms = Some(now_unix_ms);
        Ok(())
    }
}

fn destination(plan: &Plan, part: &Part) -> String {
    plan.definition.spec.destination(&part.volume).unwrap_or_default()
}

/// What each destination has. It is queried once.
#[derive(Default)]
struct Statuses(BTreeMap<String, Status>);

impl Statuses {
    /// The destination of each part, with its status.
    fn of_set(&mut self, task: &Running, plan: &Plan, set: &[Part]) -> Result<Vec<(String, Status)>> {
        let mut of_part = |part: &Part| {
            let to = destination(plan, part);
            if to == part.volume && set.len() > 1 {
                return Err(Problem::conflict(format!(
                    "{to} holds some of the originals; map it to another volume"
                )));
            }
            let status = match self.0.entry(to.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(transfer::status(task, replicas::link(task, &to)?)?),
            };
            Ok((to, status.clone()))
        };
        set.iter().map(&mut of_part).collect()
    }
}

/// The parts of the snapshot with this ID.
fn set_of(parts: &[Part], id: Option<Uuid>) -> Vec<Part> {
    parts.iter().filter(|part| Some(part.label().id) == id).cloned().collect()
}

fn newest_to_send(plan: &Plan, parts: &[Part]) -> Result<Vec<Part>> {
    let newest = plan.latest(parts).or(parts.last()).map(Part::label);
    match newest.filter(|label| plan.replica.base.is_none_or(|(id, _)| id != label.id)) {
        None => Err(Problem::conflict("its newest snapshot is deleted or unavailable")),
        Some(label) if label.volumes.len() > 1 && label.vm.is_none() => {
            Err(Problem::conflict("a snapshot of paths on several volumes cannot be replicated"))
        }
        Some(label) => Ok(set_of(parts, Some(label.id))),
    }
}

/// The snapshots that a transfer can build on. `own` are the plan's.
fn bases(task: &Running, plan: &Plan, (part, own): (&Part, &[Part]), status: &Status) -> Result<Vec<Part>> {
    let mut bases = Vec::from_iter(own.iter().filter(|other| other.volume == part.volume).cloned());
    // After a failback, the newest snapshot that both sides have is not the schedule's. A volume may have thousands of other VMs.
    let has_base = bases.iter().any(|other| status.has(&other.view(task, Role::Read)));
    let vm = plan.definition.spec.vm.as_deref().filter(|_| has_base);
    let prefix = vm.map(crate::snapshots::prefix).unwrap_or_default();
    bases.extend(Inventory::read(task, &*task.db()?, Some(&part.volume), &prefix, false).parts);
    Ok(bases)
}

impl Kind for Replicate {
    const NAME: &'static str = "replicate";
    // The destination keeps an interrupted transfer, and the next task resumes it.
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("send", |kind, task| kind.step(task, Self::send)),
        Step::undoable("verify", |kind, task| kind.step(task, Self::verify)),
    ];

    fn is_routine(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Replicate the snapshot of {}", self.plan.title)
    }

    fn claims(&self) -> Vec<Claim> {
        let read = self.sent.iter().map(|(volume, key)| sets::reading(volume, &key.name));
        read.chain([self.plan.claim(WORK)]).collect()
    }
}
