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
pub(super) const VMS_MAX: usize = 500;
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
    let selection = Selection::of(&batch.vms, width(batch.action), "");
    in_phases(call, title, batch.vms.clone(), move |all| {
        all.phase(&selection, &|call| request(call, &batch));
        Ok(())
    })
}

#[derive(Debug, Clone, Default)]
pub(super) struct Selection {
    pub(super) vms: Vec<String>,
    /// The tasks that run at a time.
    pub(super) width: usize,
    /// For a VM, the earlier ones of `vms` whose tasks must have ended before its own begins.
    pub(super) after: BTreeMap<String, Vec<String>>,
    /// What the progress starts with.
    pub(super) doing: &'static str,
}

impl Selection {
    pub(super) fn of(vms: &[String], width: usize, doing: &'static str) -> Selection {
        Selection { vms: vms.to_vec(), width, doing, after: BTreeMap::new() }
    }

    /// Each VM waits for those that have waited for it.
    pub(super) fn reversed(&self, doing: &'static str) -> Selection {
        let mut after = BTreeMap::<String, Vec<String>>::new();
        for (vm, earlier) in
            self.after.iter().flat_map(|(vm, all)| all.iter().map(move |earlier| (vm, earlier)))
        {
            after.entry(earlier.clone()).or_default().push(vm.clone());
        }
        Selection { vms: self.vms.iter().rev().cloned().collect(), width: self.width, after, doing }
    }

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

type Request<'a> = &'a dyn Fn(&Call) -> Result<Change>;

/// The work of one task on several VMs. A VM for which a phase has failed is left out of the later ones.
pub(super) struct Batch<'a> {
    pub(super) call: Call,
    pub(super) task: &'a Running,
    failed: BTreeMap<String, Problem>,
}

impl Batch<'_> {
    pub(super) fn has_failed(&self, vm: &String) -> bool {
        self.failed.contains_key(vm)
    }

    pub(super) fn fail(&mut self, vm: String, problem: Problem) {
        self.failed.entry(vm).or_insert(problem);
    }

    /// Makes `request` about each selected VM.
    pub(super) fn phase(&mut self, selection: &Selection, request: Request<'_>) {
        let vms = selection.vms.iter().filter(|vm| !self.has_failed(vm)).cloned().collect();
        let outcomes = carry_out(&self.call, &Selection { vms, ..selection.clone() }, self.task, request);
        self.failed.extend(outcomes.into_iter().filter_map(|(vm, outcome)| Some((vm, outcome.err()?))));
    }

    /// As `phase`, for work that also follows a failure or a cancellation. Its own failures are only noted.
    pub(super) fn clean_up(&self, selection: &Selection, request: Request<'_>) {
        for (vm, outcome) in carry_out_all(&self.call, selection, self.task, request) {
            self.task.note(
                outcome.err().map(|problem| {
                    format!("warning: {} {vm} has failed: {}", selection.doing, problem.detail)
                }),
            );
        }
    }
}

/// Runs `work` in a task, whose result is the outcome for each of `vms`.
pub(super) fn in_phases(
    call: &Call,
    title: String,
    vms: Vec<String>,
    work: impl FnOnce(&mut Batch<'_>) -> Result<()> + Send + 'static,
) -> Result<Change> {
    if !(1..=VMS_MAX).contains(&vms.len()) {
        return Err(Problem::invalid(format!("select 1 to {VMS_MAX} VMs, not {}", vms.len())));
    }
    let each = Call { uri: Default::default(), ..call.clone() };
    call.job(Job { title, can_cancel: true, ..Job::default() }, move |_, task| {
        let mut batch = Batch { call: each, task, failed: BTreeMap::new() };
        work(&mut batch)?;
        report(
            task,
            &Vec::from_iter(
                vms.into_iter().map(|vm| (vm.clone(), batch.failed.remove(&vm).map_or(Ok(()), Err))),
            ),
        )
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
    selection: &Selection,
    task: &Running,
    request: Request<'_>,
) -> Vec<(String, Result<()>)> {
    carry_out_all(call, selection, task, &|call| task.node().check_wanted().and_then(|()| request(call)))
}

fn carry_out_all(
    call: &Call,
    selection @ Selection { vms, doing, .. }: &Selection,
    task: &Running,
    request: Request<'_>,
) -> Vec<(String, Result<()>)> {
    let (mut waiting, mut begun, mut outcomes) = (VecDeque::from(vms.clone()), Vec::new(), Vec::new());
    while !waiting.is_empty() || !begun.is_empty() {
        while let Some(vm) = selection.next(&mut waiting, &begun) {
            match request(&call.about(&vm))
                .inspect(|change| task.note(change.notes.clone()))
                .map(|change| change.task)
            {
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
        task.show(
            format!("{doing} {done} of {all} VMs").trim().to_owned(),
            u8::try_from(done * 100 / all).ok(),
        );
    }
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
