//! One action for a selection of VMs. Each VM gets the request, and the task, that it would get alone.

use super::{moves, snapshots, vms};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    BatchAction, BatchOutcome, Change, Move, NewVmSnapshot, Problem, TaskState, VmBatch, VmStop,
};
use csv_api_client::text::word;
use csv_tasks::runner::Job;
use csv_tasks::{LOOK_EVERY, Running, edits, names, tasks};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Keeps the result within the record of a task.
const VMS_MAX: usize = 500;
const ERROR_CHARS_MAX: usize = 280;

/// The VMs that are worked on at a time. The cluster limits its starts and moves by itself, but a snapshot freezes its guest.
fn width(action: BatchAction) -> usize {
    if action == BatchAction::Snapshot { 2 } else { 32 }
}

pub(crate) fn run(call: &Call, mut batch: VmBatch) -> Result<Change> {
    let (db, mut seen) = (call.fresh_db()?, BTreeSet::new());
    batch.vms.retain(|name| seen.insert(name.clone()));

    if batch.to.is_some() && batch.action != BatchAction::Move
        || batch.snapshot.is_some() && batch.action != BatchAction::Snapshot
    {
        return Err(Problem::invalid("only a move takes a destination, and only a snapshot takes a name"));
    }
    batch.vms.iter().try_for_each(|name| edits::named_vm(&db, name).map(drop))?;
    batch.to.iter().try_for_each(|to| names::node_id(&db, to).map(drop)).map_err(Problem::invalid)?;
    let verb = word(batch.action);
    let title = format!("{}{} {} VMs", verb[..1].to_uppercase(), &verb[1..], batch.vms.len());
    let selection = Selection { vms: batch.vms.clone(), width: width(batch.action), ..Selection::default() };
    for_each(call, title, selection, move |call| request(call, &batch))
}

#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) vms: Vec<String>,
    /// The tasks that run at a time.
    pub(super) width: usize,
    /// For a VM, the earlier ones of `vms` whose tasks must have ended before its own begins.
    pub(super) after: BTreeMap<String, Vec<String>>,
    pub(super) notes: Vec<String>,
}

impl Selection {
    /// Takes the first of `waiting` that can begin beside `begun`.
    fn next(&self, waiting: &mut VecDeque<String>, begun: &[(String, String)]) -> Option<String> {
        let mut pending = BTreeSet::from_iter(begun.iter().map(|(vm, _)| vm));
        let at = waiting.iter().take_while(|_| begun.len() < self.width).position(|vm| {
            let is_ready = !self.after.get(vm).into_iter().flatten().any(|other| pending.contains(other));
            pending.insert(vm);
            is_ready
        })?;
        waiting.remove(at)
    }
}

/// Makes `request` about each VM.
pub(super) fn for_each(
    call: &Call,
    title: String,
    selection: Selection,
    request: impl Fn(&Call) -> Result<Change> + Send + 'static,
) -> Result<Change> {
    if !(1..=VMS_MAX).contains(&selection.vms.len()) {
        return Err(Problem::invalid(format!("select 1 to {VMS_MAX} VMs, not {}", selection.vms.len())));
    }
    let each = Call { uri: Default::default(), ..call.clone() };
    call.job(Job { title, can_cancel: true, ..Job::default() }, move |_, task| {
        task.note(selection.notes.clone());
        report(task, &carry_out(&each, &selection, task, &request))
    })
}

fn request(call: &Call, batch: &VmBatch) -> Result<Change> {
    match batch.action {
        BatchAction::Start => vms::start(call),
        BatchAction::Stop => vms::stop(call, VmStop::default()),
        BatchAction::Reboot => vms::reboot(call),
        BatchAction::Move => moves::vm(call, Move { to: batch.to.clone(), how: None }),
        BatchAction::Snapshot => {
            snapshots::of_vm(call, NewVmSnapshot { name: batch.snapshot.clone(), freeze: None })
        }
    }
}

/// After a cancellation, the VMs that have had their request are still awaited.
fn carry_out(
    call: &Call,
    selection @ Selection { vms, .. }: &Selection,
    task: &Running,
    request: &dyn Fn(&Call) -> Result<Change>,
) -> Vec<(String, Result<()>)> {
    let (mut waiting, mut begun, mut outcomes) = (VecDeque::from(vms.clone()), Vec::new(), Vec::new());
    while !waiting.is_empty() || !begun.is_empty() {
        while let Some(vm) = selection.next(&mut waiting, &begun) {
            let change = task.node().check_wanted().and_then(|()| request(&call.about(&vm)));
            match change.inspect(|change| task.note(change.notes.clone())).map(|change| change.task) {
                Ok(Some(own)) => begun.push((vm, own.id)),
                ended => outcomes.push((vm, ended.map(drop))),
            }
        }
        std::thread::sleep(LOOK_EVERY / 4);
        begun.retain(|(vm, id)| match tasks::get(call.node(), id) {
            Ok(own) if own.state == TaskState::Running => true,
            ended => {
                let ended =
                    ended.inspect(|own| task.note(own.notes.iter().map(|note| format!("{vm}: {note}"))));
                outcomes.push((vm.clone(), ended.and_then(|own| own.problem.map_or(Ok(()), Err))));
                false
            }
        });
        let (done, all) = (outcomes.len(), vms.len());
        task.show(format!("{done} of {all} VMs"), u8::try_from(done * 100 / all).ok());
    }
    outcomes.sort_by_key(|(vm, _)| vms.iter().position(|name| name == vm));
    outcomes
}

fn report(task: &Running, outcomes: &[(String, Result<()>)]) -> Result<()> {
    let shown = |(vm, outcome): &(String, Result<()>)| {
        let error = outcome.as_ref().err().map(|problem| {
            format!("{}. {}", problem.detail.lines().next().unwrap_or_default(), problem.next)
        });
        BatchOutcome { vm: vm.clone(), error: error.map(|line| line.chars().take(ERROR_CHARS_MAX).collect()) }
    };
    let outcomes = Vec::from_iter(outcomes.iter().map(shown));
    task.set_result(&outcomes);
    let failed =
        Vec::from_iter(outcomes.iter().filter_map(|of| Some(format!("{}: {}", of.vm, of.error.as_ref()?))));
    let detail =
        format!("the action failed for {} of {} VMs:\n{}", failed.len(), outcomes.len(), failed.join("\n"));
    if failed.is_empty() {
        Ok(())
    } else {
        Err(Problem::new(ProblemKind::Conflict, detail, "Fix the causes, and repeat it for those VMs."))
    }
}
