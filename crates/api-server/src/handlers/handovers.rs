//! Hands VMs over to another site, for a failback or for that site's failover. Each chain of VMs moves independently:
//!
//! 1. Its changes are sent while it runs, and the other site checks that it can take it.
//! 2. It stops, and its last changes are sent. One commit for each VM records that, and that only the other site may start it.
//! 3. The other site takes it over ([`super::takeovers`]).

use super::batches::{self, Batch, Selection};
use super::sites::WIDTH;
use super::vms;
use crate::call::{Api, Call};
use crate::{Result, names};
use csv_api_client::model::{
    BatchOutcome, Change, Problem, ProblemKind, Remedy, RequestedVm, ReturnedVm, RosterVm, SiteFailback,
    SiteRequest, SiteReturn, VmStop,
};
use csv_cluster::db::{Claim, ClusterDb, Resource};
use csv_tasks::Backend;
use csv_tasks::config::edits;
use csv_tasks::config::site_records;
use csv_tasks::config::site_records::{Arrival, Lost, Origin, VmRecord};
use csv_tasks::config::{custody, guards, order};
use csv_tasks::node::names::uuid;
use csv_tasks::removed::remove_vm::RemoveVm;
use csv_tasks::runner::Job;
use csv_tasks::sites;
use csv_tasks::sites::give;
use csv_tasks::sites::give::{Destination, Sent};
use csv_tasks::sites::state::FAILBACK_TO;
use csv_tasks::sites::{map, passes, roster};
use csv_tasks::snapshots::prefix;
use csv_vm::verb::Verb;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

const CHAINS_AT_A_TIME: usize = 4;
const TRANSFERS_PER_CHAIN: usize = 4;
/// A longer pass is followed by another while the VM still runs, so that the last one is short.
const LONG_PASS: Duration = Duration::from_secs(5);
const RUNNING_PASSES_MAX: usize = 4;
/// Keeps a request within its size limit.
const VMS_PER_REQUEST: usize = 25;
const TAKEOVER_LIMIT_S: u32 = 24 * 3600;

struct Handover {
    to: Destination,
    trust: bool,
    /// The failover that has requested it, if any.
    request: Option<SiteRequest>,
    /// The latest pass of each VM.
    sent: Mutex<BTreeMap<Uuid, Sent>>,
}

/// The VM that a request is about.
fn vm_of(call: &Call) -> Result<(Arc<ClusterDb>, Resource, Uuid)> {
    let db = call.fresh_db()?;
    let vm = vms::named(&db, call)?.clone();
    let id = db.vm_id(&vm);
    Ok((db, vm, id))
}

/// Held after the last VM has moved. Its holder never waits for the other site, so that site can wait for it.
pub(super) fn clean_up_claim() -> Claim {
    Claim::activity("the clean-up after a move between sites")
}

fn job(title: String, claims: Vec<Claim>) -> Job {
    Job { title, claims, can_cancel: true, ..Job::default() }
}

/// That it was running is recorded first, for a handover that is repeated.
fn stop(call: &Call) -> Result<Change> {
    let (db, vm, id) = vm_of(call)?;
    if edits::is_wanted(&db, &vm) {
        call.node().order(site_records::Handover { was_online: true, ..Default::default() }.stored(id))?;
    }
    // The memory of a saved guest would not be sent.
    if vm.kind == names::MACHINE && edits::is_active(&db, &vm) {
        call.node().control(&vm.name, Verb::Shutdown)?;
    }
    vms::stop(call, VmStop::default())
}

/// Starts a VM again whose chain stays here.
fn resume(call: &Call) -> Result<Change> {
    let (db, _, id) = vm_of(call)?;
    let was_online = site_records::Handover::of(&db, id).is_some_and(|handover| handover.was_online);
    if custody::lost(&db, id).is_some_and(|lost| !lost.is_confirmed) {
        call.node().order_unless_changed(&db, &[Lost::key(id).name()], custody::unreleasing(&db, id))?;
    }
    if was_online { vms::start(call) } else { Ok(false.into()) }
}

impl Handover {
    fn requested(&self, vm: Uuid) -> Option<&RequestedVm> {
        self.request.as_ref()?.vms.get(&vm.to_string())
    }

    /// A VM that had failed over to this cluster returns, whichever site has begun the move.
    fn destination(&self, db: &ClusterDb, vm: Uuid) -> Destination {
        let volumes = self.requested(vm).map(|own| own.volumes.clone()).unwrap_or_default();
        Destination {
            volumes,
            is_failover: self.request.is_some() && Origin::of(db, vm).is_none(),
            ..self.to.clone()
        }
    }

    fn pass(&self, task: &csv_tasks::Running, name: &str) -> Result<(Destination, Sent)> {
        let db = task.node().fresh_db()?;
        let vm = edits::named_vm(&db, name)?;
        let (id, to) = (db.vm_id(vm), self.destination(&db, db.vm_id(vm)));
        let earlier = self.sent.lock().get(&id).cloned();
        let sent = give::send(task, vm, &to, earlier.as_ref())?;
        self.sent.lock().insert(id, sent.clone());
        Ok((to, sent))
    }

    fn first_passes(self: &Arc<Self>, call: &Call) -> Result<Change> {
        let (own, name) = (self.clone(), call.name().to_owned());
        call.job(job(format!("Send the changes of {name}"), Vec::new()), move |_, task| {
            for _ in 0..RUNNING_PASSES_MAX {
                let began = Instant::now();
                own.pass(task, &name)?;
                if began.elapsed() < LONG_PASS {
                    break;
                }
            }
            Ok(())
        })
    }

    /// A VM that was stopped all along is sent only once, and checked afterwards.
    fn last_pass(self: &Arc<Self>, call: &Call, unchecked: Option<&RosterVm>) -> Result<Change> {
        let (own, name, unchecked) = (self.clone(), call.name().to_owned(), unchecked.cloned());
        call.job(
            job(format!("Send the last changes of {name}"), vec![Claim::Vm(name.clone())]),
            move |_, task| {
                let db = task.node().fresh_db()?;
                edits::check_stopped(&db, edits::named_vm(&db, &name)?)?;
                let (to, sent) = own.pass(task, &name)?;
                let checked = unchecked.map(|vm| own.offer(task, &[&vm], true)).transpose()?;
                checked
                    .into_iter()
                    .flatten()
                    .find_map(|outcome| outcome.error)
                    .map_or(Ok(()), |why| Err(batches::relayed(why)))?;
                give::release(task, &name, &to, &sent)
            },
        )
    }

    fn offered(&self, db: &ClusterDb, vm: &RosterVm, check: bool) -> Result<ReturnedVm> {
        let id = uuid(&vm.id)?;
        let set =
            if check { self.sent.lock().get(&id).map(|sent| sent.set) } else { custody::released(db, id) };
        let set = set.ok_or_else(|| {
            Problem::conflict(format!(
                "the last state of {} was not sent, or it was reclaimed since",
                vm.name
            ))
        })?;
        let (origin, arrival) = (Origin::of(db, id).unwrap_or_default(), Arrival::of(db, id));
        let was_online = site_records::Handover::of(db, id).is_some_and(|handover| handover.was_online);
        let is_to_start = self.requested(id).is_some_and(|own| own.start);
        let back = if self.destination(db, id).is_failover {
            Default::default()
        } else {
            map::inverted(map::of(db))
        };
        Ok(ReturnedVm {
            vm: RosterVm { online: was_online || is_to_start || check && vm.online, ..vm.clone() },
            set: set.to_string(),
            map: map::merged(back, origin.back),
            first_paths: origin
                .files
                .into_iter()
                .filter_map(|file| Some((file.path, file.first_path?)))
                .collect(),
            from_set: arrival.as_ref().map(|arrival| arrival.set.to_string()),
            is_renamed: arrival.and_then(|arrival| arrival.name).is_some_and(|name| name != vm.name),
        })
    }

    fn post(&self, node: &dyn Backend, step: SiteReturn) -> Result<Change> {
        let (from, request) =
            (node.db()?.name.clone(), self.request.as_ref().map(|request| request.id.clone()));
        let step = SiteReturn { from, request, trust: self.trust, ..step };
        sites::post(node, (&self.to.host, "/v1/site-returns"), &step, TAKEOVER_LIMIT_S)
    }

    /// Requests the check or the takeover, and returns the outcome for each VM.
    fn offer(&self, node: &dyn Backend, vms: &[&RosterVm], check: bool) -> Result<Vec<BatchOutcome>> {
        let db = node.fresh_db()?;
        // The policies may have been edited since the VMs were chosen.
        let present = roster::of(&db, 0).vms;
        let offered = vms
            .iter()
            .map(|vm| self.offered(&db, present.iter().find(|now| now.id == vm.id).unwrap_or(vm), check));
        let is_failover =
            vms.iter().all(|vm| uuid(&vm.id).is_ok_and(|id| self.destination(&db, id).is_failover));
        let reply = self.post(
            node,
            SiteReturn { vms: offered.collect::<Result<_>>()?, check, is_failover, ..SiteReturn::default() },
        )?;
        let mut outcomes: Vec<BatchOutcome> = match serde_json::from_value(reply.result()) {
            Ok(outcomes) => outcomes,
            Err(error) => {
                return Err(Problem::conflict(
                    reply.check().err().map_or(error.to_string(), |failure| failure.to_string()),
                ));
            }
        };
        let next =
            if check { "It stays where it is." } else { "It is stopped at both sites; repeat the command." };
        for why in outcomes.iter_mut().filter_map(|outcome| outcome.error.as_mut()) {
            *why = format!("{}: {}. {next}", self.to.host, why.trim_end_matches(['.', ' ']));
        }
        Ok(outcomes)
    }

    /// A cancellation must not interrupt a takeover.
    fn offer_chain(&self, batch: &mut Batch<'_>, vms: &[&RosterVm], check: bool) {
        let (api, vms) = (
            batch.call.api.clone(),
            Vec::from_iter(vms.iter().copied().filter(|vm| !batch.has_failed(&vm.name))),
        );
        for some in vms.chunks(VMS_PER_REQUEST) {
            let outcomes = self.offer(&*api.node, some, check);
            for (at, vm) in some.iter().enumerate() {
                match outcomes.as_ref().map(|all| all.get(at)) {
                    Ok(Some(outcome)) => batch.adopt(&vm.name, outcome.clone()),
                    Ok(None) => {
                        batch.fail(vm.name.clone(), Problem::conflict("the other site's reply is incomplete"))
                    }
                    Err(problem) => batch.fail(
                        vm.name.clone(),
                        Problem::new(problem.kind, &problem.detail, "Repeat the command."),
                    ),
                }
            }
        }
    }

    /// Steps 1 and 2, for those of a chain that an earlier attempt has not released. If one fails, all stay here.
    fn release(self: &Arc<Self>, batch: &mut Batch<'_>, vms: &[&RosterVm]) {
        let names = Vec::from_iter(vms.iter().map(|vm| vm.name.clone()));
        let after = vms.iter().map(|vm| (vm.name.clone(), vm.start_after.clone())).collect();
        let in_order = Selection { after, ..Selection::of(&names, 2 * WIDTH, "restarting") };
        let (transfers, unchecked) = (
            Selection::of(&names, TRANSFERS_PER_CHAIN, ""),
            vms.first().filter(|vm| vms.len() == 1 && !vm.online),
        );
        if unchecked.is_none() {
            batch.phase(&transfers, &|call| self.first_passes(call));
            if !batch.fail_together(&names) {
                self.offer_chain(batch, vms, true);
            }
            if batch.fail_together(&names) {
                return;
            }
            batch.phase(&in_order.reversed("stopping"), &stop);
            batch.fail_together(&names);
        }
        batch.phase(&transfers, &|call| self.last_pass(call, unchecked.copied()));
        if batch.fail_together(&names) {
            batch.clean_up(&in_order, &resume);
        }
    }

    /// After a failure, the latest pass stays, so that the next attempt continues from it.
    fn tidy(&self, call: &Call, has_moved: bool) -> Result<Change> {
        let (db, vm, id) = vm_of(call)?;
        let Some(set) = custody::released(&db, id).or(self.sent.lock().get(&id).map(|sent| sent.set)) else {
            return Ok(false.into());
        };
        let (title, to) =
            (format!("Delete the earlier snapshots of the move of {}", vm.name), self.to.host.clone());
        call.job(Job { title, is_routine: true, ..Job::default() }, move |_, task| {
            if !has_moved {
                return passes::delete_attempts(
                    task,
                    passes::snapshots_of(task, &db, id, &prefix(&vm.name))?,
                    set,
                );
            }
            custody::lost(&db, id)
                .map(|lost| sites::give_up(task, id, &Lost::to(&to, lost.site_failovers)))
                .transpose()?;
            passes::delete_earlier(task, id, set)
        })
    }

    fn move_chain(self: &Arc<Self>, batch: &mut Batch<'_>, chain: &[RosterVm]) -> Result<()> {
        let db = batch.task.node().fresh_db()?;
        let is_released = |vm: &&RosterVm| vm.id.parse().is_ok_and(|id| custody::released(&db, id).is_some());
        self.release(batch, &Vec::from_iter(chain.iter().filter(|vm| !is_released(vm))));
        self.offer_chain(batch, &Vec::from_iter(chain), false);
        let failures =
            BTreeMap::from_iter(chain.iter().filter_map(|vm| Some((vm.id.clone(), batch.error(&vm.name)?))));
        self.report(&batch.call, failures)
    }

    fn report(&self, call: &Call, failures: BTreeMap<String, String>) -> Result<()> {
        for some in Vec::from_iter(failures).chunks(VMS_PER_REQUEST).filter(|_| self.request.is_some()) {
            self.post(
                &*call.api.node,
                SiteReturn { failures: some.iter().cloned().collect(), ..SiteReturn::default() },
            )?;
        }
        Ok(())
    }

    /// The VMs that run move first, so that nothing else uses the link or the volumes while they are down.
    fn run(self: &Arc<Self>, batch: &mut Batch<'_>, ids: &[String]) -> Result<()> {
        let db = batch.task.node().fresh_db()?;
        let mut all = roster::of(&db, 0).vms;
        // A handover that this one has waited for may have removed some.
        all.retain(|vm| ids.contains(&vm.id));
        for (vm, id) in all.iter_mut().filter_map(|vm| vm.id.parse().ok().map(|id| (vm, id))) {
            vm.online |= self.requested(id).is_some_and(|own| own.start)
                || site_records::Handover::of(&db, id).is_some_and(|own| own.was_online);
        }
        let names = Vec::from_iter(all.iter().map(|vm| vm.name.clone()));
        let (running, stopped): (Vec<_>, Vec<_>) =
            order::chains(all).into_iter().partition(|chain| chain[0].online);
        for (chains, doing) in [(running, "running VMs"), (stopped, "stopped VMs")] {
            batch.in_parallel(&chains, (CHAINS_AT_A_TIME, doing), &|batch, chain| {
                self.move_chain(batch, chain)
            })?;
        }
        batch.task.with_claims(&[clean_up_claim()], || {
            self.clean_up(batch, &names);
            Ok(())
        })
    }

    fn clean_up(&self, batch: &mut Batch<'_>, names: &[String]) {
        let moved = Vec::from_iter(names.iter().filter(|name| !batch.has_failed(name)).cloned());
        let tidying = Selection::of(names, CHAINS_AT_A_TIME, "deleting the snapshots of");
        batch.clean_up(&tidying, &|call| self.tidy(call, moved.iter().any(|name| name == call.name())));
        batch.clean_up(&Selection::of(&moved, WIDTH, "removing"), &|call| {
            let (db, _, id) = vm_of(call)?;
            if custody::released(&db, id).is_none()
                || site_records::Handover::of(&db, id).is_none_or(|own| own.is_failover)
            {
                return Ok(false.into());
            }
            edits::apply(call.node(), |db| Ok(order::leaving(db, vms::named(db, call)?)))?;
            call.begin(&RemoveVm::new(&*call.fresh_db()?, call.name())?)
        });
    }

    /// One handover runs at a time.
    fn begin(self, call: &Call, job: Job, vms: &[&Resource]) -> Result<Change> {
        let (db, own) = (call.node().db()?, Arc::new(self));
        let (names, ids): (Vec<_>, Vec<_>) =
            vms.iter().map(|vm| (vm.name.clone(), db.vm_id(vm).to_string())).unzip();
        batches::in_job(call, job, names, move |batch| {
            batch.task.with_claims(&[Claim::activity("the move between sites")], || own.run(batch, &ids))
        })
    }
}

pub(crate) fn fail_back(call: &Call, SiteFailback { to, vms, trust }: SiteFailback) -> Result<Change> {
    let (node, db) = (call.node(), call.fresh_db()?);
    let remembered = || Some(format!("[{}]", node.load(&FAILBACK_TO)?));
    let to = to.or_else(remembered).ok_or_else(|| {
        Problem::refusal(
            ProblemKind::Invalid,
            "the first failback needs the other site's host",
            "To name it, {}.",
        )
        .with_remedy(Remedy::ChooseHost)
    })?;
    let to = Destination::parse(&to)?;
    let is_due = |vm: &&Resource| match custody::lost(&db, db.vm_id(vm)) {
        Some(_) => site_records::Handover::of(&db, db.vm_id(vm))
            .is_some_and(|own| own.sent.is_some() && !own.is_failover),
        None => Origin::of(&db, db.vm_id(vm)).is_some(),
    };
    let mut chosen = vms.iter().map(|name| edits::named_vm(&db, name)).collect::<Result<Vec<_>>>()?;
    chosen.sort_by_key(|vm| &vm.name);
    chosen.dedup_by_key(|vm| &vm.name);
    chosen.iter().filter(|vm| !is_due(vm)).try_for_each(|vm| custody::check_held(&db, vm))?;
    if let Some(test) = chosen.iter().find(|vm| site_records::TestVm::of(&db, db.vm_id(vm)).is_some()) {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("{} is the copy of a test", test.name),
            "Rename it first to keep it.",
        ));
    }
    chosen.extend(names::machines(&db).filter(|vm| vms.is_empty() && is_due(vm)));
    if chosen.is_empty() {
        return Err(Problem::new(
            ProblemKind::NotFound,
            "no VM has failed over to this cluster",
            "To move other VMs to that site, name them.",
        ));
    }
    node.store(&FAILBACK_TO, &to.host)?;
    let job = job(format!("Fail back {} VMs to {}", chosen.len(), to.host), Vec::new());
    Handover { to, trust: trust == Some(true), request: None, sent: Mutex::default() }
        .begin(call, job, &chosen)
}

/// Begins what the failover at `host` has requested, unless that is running. The next report repeats a request that fails here.
pub(crate) fn serve(api: &Arc<Api>, host: &str, request: SiteRequest) -> Result<()> {
    let (call, claim) = (
        Call::internal(api, format!("site {host}")),
        Claim::activity(&format!("the failover {}", request.id)),
    );
    let db = call.node().db()?;
    let find = |id: &String| {
        let vm = db
            .vm_by_id(uuid(id)?)
            .ok_or_else(|| Problem::not_found(format!("{} no longer has it", db.name)))?;
        if !guards::is_entrusted(&db, db.vm_id(vm), &host.to_owned()) {
            return Err(Problem::conflict(format!("{} does not replicate it to {host}", db.name)));
        }
        custody::released(&db, db.vm_id(vm)).map_or(custody::check_held(&db, vm), |_| Ok(())).map(|()| vm)
    };
    let found = Vec::from_iter(request.vms.keys().map(|id| (id.clone(), find(id))));
    let failures = BTreeMap::from_iter(
        found.iter().filter_map(|(id, vm)| Some((id.clone(), vm.as_ref().err()?.detail.clone()))),
    );
    let chosen = Vec::from_iter(found.iter().filter_map(|(_, vm)| vm.as_ref().ok().copied()));
    let job =
        Job { joins: true, ..job(format!("Hand {} VMs over to {host}", request.vms.len()), vec![claim]) };
    let to = Destination { host: host.to_owned(), ..Destination::default() };
    let handover = Handover { to, trust: request.trust, request: Some(request), sent: Mutex::default() };
    // The others follow with the next report.
    match failures.is_empty() {
        true => handover.begin(&call, job, &chosen),
        false => call.clone().job(job, move |_, _| handover.report(&call, failures)),
    }
    .map(drop)
}
