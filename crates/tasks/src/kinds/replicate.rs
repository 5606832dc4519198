//! Sends the newest snapshot of a schedule to its destination, and verifies the replica when that is due.

use super::take_snapshot::snapshots_of;
use super::{Kind, Step};
use crate::machine::Flow;
use crate::snapshots::diff::Diff;
use crate::snapshots::replicas;
use crate::snapshots::schedule::{Plan, PlanRef, Replica};
use crate::snapshots::sets::{self, Inventory, Part};
use crate::snapshots::store::Store;
use crate::worker::{COPY_LIMIT_S, SHORT_LIMIT_S, follow_helper, in_helper};
use crate::{Backend, Result, Running};
use csv_api_client::model::{Problem, Role};
use csv_cluster::db::Claim;
use csv_file_helper::files::Operation;
use csv_file_helper::replication::{LinkJob, Status, Transfer};
use csv_types::snapshot::Key;
use serde::{Deserialize, Serialize};

pub(crate) const WORK: &str = "replication";

#[derive(Debug, Serialize, Deserialize)]
pub struct Replicate {
    plan: PlanRef,
    /// The snapshot that has arrived, and its volume.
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
        let mut replica = plan.replica.clone();
        let outcome = work(self, task, &plan, &mut replica);
        replica.error = plan.report(task, plan.replica.error.as_ref(), &outcome);
        task.commit_with(plan.recording(task, &plan.keys[1], &replica));
        let verifies = self.sent.is_some()
            && plan.due_verification(replica.verified_unix_ms, task.view()?.now_unix_ms).is_some();
        Ok(outcome.map_or_else(Flow::Fail, |()| if verifies { Flow::Next } else { Flow::Done }))
    }

    fn send(&mut self, task: &Running, plan: &Plan, replica: &mut Replica) -> Result<()> {
        if !plan.needs_replication() {
            return Ok(());
        }
        let (parts, link) = (snapshots_of(task, &*task.db()?, plan)?, replicas::link(task, &replica.target)?);
        let status: Status =
            in_helper(task, "", Operation::Replication(Box::new(LinkJob::Status(link))), SHORT_LIMIT_S)
                .map_err(|problem| Problem {
                    detail: problem.detail.replace("the volume did not", "the destination did not"),
                    ..problem
                })?;
        let is_resumable = |part: &&Part| {
            let view = part.view(task, Role::Read);
            Some(part.label().id) == replica.sending && (status.has(&view) || status.has_begun(&view))
        };
        let part = parts.iter().find(is_resumable).map_or_else(|| newest_to_send(plan, &parts), Ok)?;
        replica.sending = Some(part.label().id);
        plan.recording(task, &plan.keys[1], replica).map(|command| task.node().order(command)).transpose()?;
        transfer(task, plan, (part, &parts), status)?;
        (replica.base, replica.sending) = (Some((part.label().id, part.label().created_unix_ms)), None);
        self.sent = Some((part.volume.clone(), part.key()));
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
        let part =
            Part { volume: volume.clone(), snapshot: Store { node: task, volume }.finish(key, &drop)? };
        let _alerted = replicas::verify(task, &part, &replica.target, Some(mibps))?;
        replica.verified_unix_ms = Some(now_unix_ms);
        Ok(())
    }
}

fn newest_to_send<'a>(plan: &Plan, parts: &'a [Part]) -> Result<&'a Part> {
    let part = plan.latest(parts).or(parts.last());
    let part = part.filter(|part| plan.replica.base.is_none_or(|(id, _)| id != part.label().id));
    match part.ok_or_else(|| Problem::conflict("its newest snapshot is deleted or unavailable"))? {
        part if part.label().volumes.len() > 1 => {
            Err(Problem::conflict("a snapshot of several volumes cannot be replicated"))
        }
        part => Ok(part),
    }
}

/// `own` are the plan's snapshots.
fn transfer(task: &Running, plan: &Plan, (part, own): (&Part, &[Part]), status: Status) -> Result<()> {
    let (snapshot, volume) = (part.view(task, Role::Administer), &part.volume);
    if status.has(&snapshot) {
        return Ok(());
    }
    let views = |parts: &[Part]| {
        Vec::from_iter(
            parts.iter().filter(|other| other.volume == *volume).map(|other| other.view(task, Role::Read)),
        )
    };
    let mut neighbours = views(own);
    // After a failback, the newest snapshot that both sides have is not the schedule's. A volume may have thousands of other VMs.
    let has_base = neighbours.iter().any(|other| status.has(other));
    let prefix = plan
        .definition
        .spec
        .vm
        .as_deref()
        .filter(|_| has_base)
        .map(crate::snapshots::vm::prefix)
        .unwrap_or_default();
    neighbours.extend(views(&Inventory::read(task, &*task.db()?, Some(volume), &prefix, false).parts));
    neighbours.sort_by_key(|other| other.origin.created_unix_ms);
    let (token, base) = status.start(&snapshot, &neighbours);
    let old = base
        .map(|base| Key { name: base.origin.name.clone(), id: base.origin.id.parse().unwrap_or_default() });
    task.claim(old.iter().chain([&part.key()]).map(|key| sets::reading(volume, &key.name)))?;
    let (diff, mut files, mut cursor) =
        (Diff { store: Store { node: task, volume }, old, new: part.key() }, Vec::new(), None);
    while let Some(next) = diff.page(cursor.as_deref())?.append_to(&mut files) {
        cursor = Some(next);
    }
    let (link, keep) =
        (replicas::link(task, &plan.replica.target)?, plan.definition.spec.replica_retention());
    let job = LinkJob::Push { link, transfer: Transfer { snapshot, token, diff: files }, status, keep };
    let show = |_: &str, percent| task.show(format!("sending {}", part.label().name), percent);
    show("", None);
    follow_helper(task, "", Operation::Replication(Box::new(job)), COPY_LIMIT_S, &show)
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
