//! One action for a selection of VMs. Each VM gets the request, and the task, that it would get alone.

use super::{moves, snapshots, vms};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    BatchAction, BatchOutcome, Change, Move, NewVmSnapshot, Problem, Remedy, TaskState, VmBatch, VmStop,
};
use csv_api_client::text::word;
use csv_tasks::config::edits;
use csv_tasks::node::names;
use csv_tasks::runner::Job;
use csv_tasks::runner::tasks;
use csv_tasks::{LOOK_EVERY, Running};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Keeps the result within the record of a task.
pub(super) const VMS_MAX: usize = 500;
const TEXT_CHARS_MAX: usize = 300;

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
    /// For a VM, those whose failure holds it back.
    pub(super) needs: BTreeMap<String, Vec<String>>,
    /// What the progress starts with.
    pub(super) doing: &'static str,
}

impl Selection {
    pub(super) fn of(vms: &[String], width: usize, doing: &'static str) -> Selection {
        Selection { vms: vms.to_vec(), width, doing, ..Selection::default() }
    }

    /// Each VM waits for those that have waited for it.
    pub(super) fn reversed(&self, doing: &'static str) -> Selection {
        let mut after = BTreeMap::<String, Vec<String>>::new();
        for (vm, earlier) in
            self.after.iter().flat_map(|(vm, all)| all.iter().map(move |earlier| (vm, earlier)))
        {
            after.entry(earlier.clone()).or_default().push(vm.clone());
        }
        Selection {
            vms: self.vms.iter().rev().cloned().collect(),
            width: self.width,
            after,
            doing,
            ..Selection::default()
        }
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

const WARNING: &str = "warning: ";

/// For a VM that does not move or start because another has failed.
pub(super) fn held_back(cause: &str) -> Problem {
    Problem::new(
        ProblemKind::Conflict,
        format!("its start order connects it with {cause}, which has failed"),
        "Fix that, or name the VMs to move without it.",
    )
}

/// The error in another task's outcome.
pub(super) fn relayed(error: String) -> Problem {
    Problem::new(ProblemKind::Conflict, error, "").recognizing([Remedy::Trust])
}

/// The work of one task on several VMs. A VM for which a phase has failed is left out of the later ones.
pub(super) struct Batch<'a> {
    pub(super) call: Call,
    pub(super) task: &'a Running,
    /// False for one of several that work in parallel.
    shows_progress: bool,
    failed: BTreeMap<String, Problem>,
    warnings: BTreeMap<String, Vec<String>>,
}

impl<'a> Batch<'a> {
    fn new(call: Call, task: &'a Running, shows_progress: bool) -> Batch<'a> {
        Batch { call, task, shows_progress, failed: BTreeMap::new(), warnings: BTreeMap::new() }
    }

    pub(super) fn has_failed(&self, vm: &String) -> bool {
        self.failed.contains_key(vm)
    }

    pub(super) fn fail(&mut self, vm: String, problem: Problem) {
        self.failed.entry(vm).or_insert(problem);
    }

    /// If one of `vms` has failed, so have all. Returns true then.
    pub(super) fn fail_together(&mut self, vms: &[String]) -> bool {
        let Some(cause) = vms.iter().find(|vm| self.has_failed(vm)) else { return false };
        vms.iter().for_each(|vm| self.fail(vm.clone(), held_back(cause)));
        true
    }

    /// Takes the outcome of another task for a VM.
    pub(super) fn adopt(&mut self, vm: &str, BatchOutcome { error, warning, .. }: BatchOutcome) {
        self.warnings.entry(vm.to_owned()).or_default().extend(warning);
        error.into_iter().for_each(|error| self.fail(vm.to_owned(), relayed(error)));
    }

    pub(super) fn error(&self, vm: &str) -> Option<String> {
        let Problem { detail, next, remedies, .. } = self.failed.get(vm)?;
        self.task.offer(remedies);
        let line = format!("{}. {next}", detail.lines().next().unwrap_or_default().trim_end_matches('.'));
        Some(line.trim_end().chars().take(TEXT_CHARS_MAX).collect())
    }

    pub(super) fn outcome(&self, vm: &str) -> BatchOutcome {
        let (error, warnings) = (self.error(vm), self.warnings.get(vm).filter(|all| !all.is_empty()));
        let room = TEXT_CHARS_MAX.saturating_sub(error.as_ref().map_or(0, |error| error.chars().count()));
        let warning = warnings.filter(|_| room > 0).map(|all| all.join("; ").chars().take(room).collect());
        BatchOutcome { vm: vm.to_owned(), error, warning }
    }

    /// A warning goes into the VM's outcome, where the notes of other VMs cannot displace it.
    fn note(&mut self, vm: &str, notes: Vec<String>) {
        for note in notes {
            match note.strip_prefix(WARNING) {
                Some(warning) => self.warnings.entry(vm.to_owned()).or_default().push(warning.to_owned()),
                None => self.task.note([format!("{vm}: {note}")]),
            }
        }
    }

    /// Makes `request` about each selected VM. After a cancellation, the VMs that have had their request are still awaited.
    pub(super) fn phase(&mut self, selection: &Selection, request: Request<'_>) {
        let (vms, task) =
            (selection.vms.iter().filter(|vm| !self.has_failed(vm)).cloned().collect(), self.task);
        let failed = self.carry_out(&Selection { vms, ..selection.clone() }, &|call| {
            task.node().check_wanted().and_then(|()| request(call))
        });
        self.failed.extend(failed);
    }

    /// As `phase`, for work that also follows a failure or a cancellation. Its own failures are only warnings.
    pub(super) fn clean_up(&mut self, selection: &Selection, request: Request<'_>) {
        for (vm, problem) in self.carry_out(selection, request) {
            self.note(&vm, vec![format!("{WARNING}{} it has failed: {}", selection.doing, problem.detail)]);
        }
    }

    /// Runs `work` for each of `parts`, with a batch of its own, and `width` at a time. Returns the first error after all have ended.
    pub(super) fn in_parallel<T: Sync>(
        &mut self,
        parts: &[Vec<T>],
        (width, what): (usize, &str),
        work: &(dyn Fn(&mut Batch<'_>, &[T]) -> Result<()> + Sync),
    ) -> Result<()> {
        let (queue, all) = (Mutex::new((parts.iter(), 0)), parts.iter().map(Vec::len).sum::<usize>());
        let next = |ended: usize| {
            let (waiting, done) = &mut *queue.lock();
            *done += ended;
            self.task.show(format!("{done} of {all} {what}"), u8::try_from(*done * 100 / all.max(1)).ok());
            waiting.next()
        };
        let worker = || {
            let (mut own, mut outcome, mut ended) =
                (Batch::new(self.call.clone(), self.task, false), Ok(()), 0);
            while let Some(part) = next(ended) {
                (outcome, ended) = (outcome.and(work(&mut own, part)), part.len());
            }
            (own, outcome)
        };
        let ended = std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..width.min(parts.len())).map(|_| scope.spawn(worker)));
            Vec::from_iter(
                workers
                    .into_iter()
                    .map(|worker| worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
            )
        });
        let mut first = Ok(());
        for (own, outcome) in ended {
            self.failed.extend(own.failed);
            self.warnings.extend(own.warnings);
            first = first.and(outcome);
        }
        first
    }

    /// Returns the failures.
    fn carry_out(
        &mut self,
        selection @ Selection { vms, doing, .. }: &Selection,
        request: Request<'_>,
    ) -> BTreeMap<String, Problem> {
        let (mut waiting, mut begun, mut failed) = (VecDeque::from(vms.clone()), Vec::new(), BTreeMap::new());
        loop {
            while let Some(vm) = selection.next(&mut waiting, &begun) {
                let cause = selection
                    .needs
                    .get(&vm)
                    .into_iter()
                    .flatten()
                    .find(|other| failed.contains_key(*other) || self.has_failed(other));
                match cause.map_or_else(|| request(&self.call.about(&vm)), |cause| Err(held_back(cause))) {
                    Ok(Change { task, notes, .. }) => {
                        self.note(&vm, notes);
                        begun.extend(task.map(|own| (vm, own.id)));
                    }
                    Err(problem) => drop(failed.insert(vm, problem)),
                }
            }
            if begun.is_empty() {
                return failed;
            }
            if self.shows_progress {
                let (done, all) = (vms.len() - waiting.len() - begun.len(), vms.len());
                self.task.show(
                    format!("{doing} {done} of {all} VMs").trim().to_owned(),
                    u8::try_from(done * 100 / all).ok(),
                );
            }
            std::thread::sleep(LOOK_EVERY / 4);
            begun.retain(|(vm, id)| match tasks::get(self.call.node(), id) {
                Ok(own) if own.state == TaskState::Running => true,
                ended => {
                    let (notes, problem) = ended
                        .inspect(|own| self.task.offer(&own.remedies))
                        .map_or_else(|problem| (Vec::new(), Some(problem)), |own| (own.notes, own.problem));
                    self.note(vm, notes);
                    failed.extend(problem.map(|problem| (vm.clone(), problem)));
                    false
                }
            });
        }
    }

    fn report(&self, vms: &[String]) -> Result<()> {
        let outcomes = Vec::from_iter(vms.iter().map(|vm| self.outcome(vm)));
        self.task.set_result(&outcomes);
        let failed = Vec::from_iter(
            outcomes.iter().filter_map(|of| Some(format!("{}: {}", of.vm, of.error.as_ref()?))),
        );
        if failed.is_empty() {
            return Ok(());
        }
        let detail = format!(
            "the action failed for {} of {} VMs:\n{}",
            failed.len(),
            outcomes.len(),
            failed.join("\n")
        );
        Err(Problem::new(ProblemKind::Conflict, detail, "Fix the causes, and repeat it for those VMs."))
    }
}

/// Runs `work` in a task, whose result is the outcome for each of `vms`.
pub(super) fn in_phases(
    call: &Call,
    title: String,
    vms: Vec<String>,
    work: impl FnOnce(&mut Batch<'_>) -> Result<()> + Send + 'static,
) -> Result<Change> {
    in_job(call, Job { title, can_cancel: true, ..Job::default() }, vms, work)
}

pub(super) fn in_job(
    call: &Call,
    job: Job,
    vms: Vec<String>,
    work: impl FnOnce(&mut Batch<'_>) -> Result<()> + Send + 'static,
) -> Result<Change> {
    if !(1..=VMS_MAX).contains(&vms.len()) {
        return Err(Problem::invalid(format!("select 1 to {VMS_MAX} VMs, not {}", vms.len())));
    }
    let each = Call { uri: Default::default(), ..call.clone() };
    call.job(job, move |_, task| {
        let mut batch = Batch::new(each, task, true);
        work(&mut batch).and_then(|()| batch.report(&vms))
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
