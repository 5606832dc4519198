//! Takes one interval's snapshot for a schedule, and prunes its earlier ones.

use crate::config::schedule::{Plan, PlanRef, Progress};
use crate::node::paths::by_volume;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part, Wanted};
use crate::snapshots::store::Filter;
use crate::vms::proxmox;
use crate::vms::vm_snapshots;
use crate::{Backend, Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{Claim, ClusterDb};
use csv_types::snapshot::Label;
use serde::{Deserialize, Serialize};

pub(crate) const WORK: &str = "snapshots";

#[derive(Debug, Serialize, Deserialize)]
pub struct TakeSnapshot {
    plan: PlanRef,
}

impl TakeSnapshot {
    #[must_use]
    pub fn new(plan: &Plan) -> TakeSnapshot {
        TakeSnapshot { plan: plan.reference() }
    }

    /// A failure is recorded for the alert, and the schedule then begins another task.
    fn run(&mut self, task: &Running) -> Result<Flow> {
        let (plan, now_unix_ms) = (self.plan.find(&*task.node().fresh_db()?), task.view()?.now_unix_ms);
        let Some((slot, plan)) = plan.and_then(|plan| Some((plan.due_slot(now_unix_ms)?, plan))) else {
            return Ok(Flow::Done);
        };
        let first_unix_ms = plan.progress.first_unix_ms.or(Some(now_unix_ms));
        let mut progress = Progress { first_unix_ms, tried_unix_ms: now_unix_ms, ..plan.progress.clone() };
        let outcome = take(task, &plan, slot, &mut progress.unfrozen).and_then(|taken| {
            (progress.slot_unix_ms, progress.taken_unix_ms) =
                (Some(slot), Some(taken[0].label().created_unix_ms));
            progress.volumes = taken.iter().map(|part| part.volume.clone()).collect();
            self.prune(task, &mut progress, &taken)
        });
        let is_new = plan.definition.spec.has_members() && progress.taken_unix_ms.is_none();
        progress.lacks_files =
            is_new && outcome.as_ref().is_err_and(|problem| problem.kind == ProblemKind::NotFound);
        let before = plan
            .progress
            .error
            .clone()
            .filter(|_| !plan.progress.lacks_files)
            .or(progress.lacks_files.then(String::new));
        progress.error = plan.report(task, before.as_ref(), &outcome);
        task.commit_with(plan.recording(task, &plan.keys.progress, &progress));
        Ok(outcome.map_or_else(Flow::Fail, |()| Flow::Done))
    }

    fn prune(&self, task: &Running, progress: &mut Progress, taken: &[Part]) -> Result<()> {
        let db = task.node().fresh_db()?;
        // A transfer may have begun meanwhile.
        let Some(plan) = self.plan.find(&db).map(|plan| Plan { progress: progress.clone(), ..plan }) else {
            return Ok(());
        };
        let (parts, prefix) = (snapshots_of(task, &db, &plan)?, plan.prefix());
        progress.has_emptied =
            parts.iter().any(|part| !part.snapshot.is_held && sets::has_emptied(taken, part.snapshot.bytes));
        progress.prefix = parts.iter().all(|part| part.label().name.starts_with(&prefix)).then_some(prefix);
        sets::prune(task, &parts, &plan.expired(&parts, &plan.definition.spec.retention())?).map(drop)
    }
}

/// The plan's snapshots. All are listed once after a rename of its VM, and until those of the old name are gone.
pub(crate) fn snapshots_of(node: &dyn Backend, db: &ClusterDb, plan: &Plan) -> Result<Vec<Part>> {
    let prefix = Some(plan.prefix()).filter(|prefix| {
        !plan.definition.spec.has_members() || plan.progress.prefix.as_ref() == Some(prefix)
    });
    let filter =
        Filter { prefix: prefix.as_deref().unwrap_or_default(), with_check: true, ..Filter::default() };
    let mut inventory = Inventory::query(node, db, |_| true, filter, &plan.progress.volumes);
    inventory.check_listed(&plan.progress.volumes)?;
    inventory.parts.retain(|part| plan.owns(part));
    Ok(inventory.parts)
}

/// The name of the interval's snapshot, and its parts if an earlier attempt has taken it. Deletes an incomplete one.
fn earlier_attempt(task: &Running, db: &ClusterDb, plan: &Plan, slot: u64) -> Result<(String, Vec<Part>)> {
    let (names, needed) = (plan.snapshot_names(slot), &plan.progress.volumes);
    // Only the pruning is being retried then, and an unlisted snapshot must not be taken again.
    let needed = if plan.progress.slot_unix_ms == Some(slot) { &needed[..] } else { &[] };
    let inventory =
        Inventory::query(task, db, |_| true, Filter { prefix: &names[0], ..Filter::default() }, needed);
    inventory.check_listed(needed)?;
    let (mut parts, others): (Vec<Part>, Vec<Part>) = inventory
        .parts
        .iter()
        .filter(|part| names.contains(&part.label().name))
        .cloned()
        .partition(|part| plan.owns(part));
    if let Err(problem) = sets::check_complete(&parts) {
        if !inventory.unavailable.is_empty()
            || names.iter().any(|name| !inventory.damaged_on(name).is_empty())
        {
            return Err(problem);
        }
        sets::delete(task, &std::mem::take(&mut parts))?;
    }
    let is_taken = others.iter().any(|part| part.label().name == names[0] && !part.label().is_received);
    Ok((names[usize::from(is_taken)].clone(), parts))
}

/// Returns the parts of this interval's snapshot. Sets `unfrozen` to the note about a new one.
fn take(task: &Running, plan: &Plan, slot: u64, unfrozen: &mut Option<String>) -> Result<Vec<Part>> {
    let (db, spec) = (task.db()?, &plan.definition.spec);
    let (name, parts) = earlier_attempt(task, &db, plan, slot)?;
    if !parts.is_empty() {
        return Ok(parts);
    }
    let label = Label {
        name,
        schedule: Some(plan.name.clone()),
        owner: Some(plan.owner.clone()),
        ..Label::default()
    };
    let (wanted, report) =
        (Wanted { label, is_successor: plan.progress.taken_unix_ms.is_some() }, task.report());
    let parts = match &spec.vm {
        Some(name) if plan.definition.vm_id.and_then(|id| db.vm_by_id(id)).is_none() => {
            return Err(Problem::conflict(format!(
                "its virtual machine {name} was removed; remove the schedule, or set it again"
            )));
        }
        Some(name) => {
            let (parts, note) = vm_snapshots::take(task, name, wanted, true, &report)?;
            *unfrozen =
                note.map(|note| note.chars().take(crate::config::backup_state::TEXT_CHARS_MAX).collect());
            parts
        }
        None if !spec.proxmox_guests.is_empty() => {
            take_proxmox_guests(task, &db, &wanted, &spec.proxmox_guests)?
        }
        None => sets::take(task, &wanted, &by_volume(task, &db, &spec.paths)?, &mut (), &report)?,
    };
    Ok(parts)
}

/// Proxmox VE cannot be kept from moving a disk meanwhile, so the snapshot counts only if the guests still have the same files.
fn take_proxmox_guests(task: &Running, db: &ClusterDb, wanted: &Wanted, guests: &[u32]) -> Result<Vec<Part>> {
    let paths = proxmox::replica_paths(task, guests, true)?;
    let parts = sets::take(task, wanted, &by_volume(task, db, &paths)?, &mut (), &task.report())?;
    match proxmox::replica_paths(task, guests, false) {
        Ok(after) if after == paths => Ok(parts),
        after => {
            sets::delete(task, &parts)?;
            after.and(Err(Problem::conflict("the disks of a guest changed during the snapshot")))
        }
    }
}

impl Kind for TakeSnapshot {
    const NAME: &'static str = "take-snapshot";
    // The next task finds by its name what an interrupted one has left, and pruning removes an incomplete snapshot.
    const STEPS: &'static [Step<Self>] = &[Step::undoable("snapshot", Self::run)];

    fn is_routine(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Take the snapshot of {}", self.plan.title)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![self.plan.claim(WORK)]
    }
}
