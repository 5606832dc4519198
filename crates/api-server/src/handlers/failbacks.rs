//! A failback. The second site drives it, and calls the first twice: for a check while the VMs still run, and for the takeover.

use super::batches::{self, Batch, Selection};
use super::sites::{self, WIDTH};
use super::vms;
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{
    BatchOutcome, Change, Problem, ProblemKind, ReturnedVm, RosterVm, SiteFailback, SiteReturn, VmStop,
};
use csv_cluster::db::{Claim, ClusterDb, FLEET_LEVEL, Resource};
use csv_tasks::edits;
use csv_tasks::kinds::recover_vm::{Mode, RecoverVm};
use csv_tasks::names::uuid;
use csv_tasks::runner::Job;
use csv_tasks::sites::give_back::{self, FirstSite};
use csv_tasks::sites::records::{Lost, Origin, Returned, VmRecord};
use csv_tasks::sites::{custody, give_up, plan, roster, take_back};
use csv_tasks::snapshots::replica_set::{ReplicaSet, order_by_paths, set_of};
use csv_tasks::snapshots::sets::Part;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

const TRANSFERS_AT_A_TIME: usize = 4;
/// Keeps a request within its size limit.
const VMS_PER_REQUEST: usize = 100;
const RETURN_LIMIT_S: u32 = 24 * 3600;

/// The VMs that are to return, in start order.
fn chosen(db: &ClusterDb, named: &[String]) -> Result<Vec<RosterVm>> {
    for name in named {
        if custody::site_failovers(db, db.vm_id(edits::named_vm(db, name)?)).is_none() {
            return Err(Problem::conflict(format!("{name} has not failed over to this cluster")));
        }
    }
    let is_chosen = |vm: &RosterVm| match named.is_empty() {
        true => vm.id.parse().is_ok_and(|id| {
            Origin::of(db, id).is_some_and(|origin| origin.sent.is_some() || custody::lost(db, id).is_none())
        }),
        false => named.contains(&vm.name),
    };
    let all = Vec::from_iter(roster::of(db).vms.into_iter().filter(is_chosen));
    if all.is_empty() {
        let detail = "no VM has failed over to this cluster, or an earlier release has done that";
        return Err(Problem::new(
            ProblemKind::NotFound,
            detail,
            "In that case, name the VMs, and use --to HOST:VOLUME.",
        ));
    }
    Ok(plan::in_start_order(all, |vm| (&vm.name, vm.priority, &vm.start_after)))
}

struct Failback {
    to: FirstSite,
    trust: bool,
    vms: Vec<RosterVm>,
    /// The sets of the first pass, by VM.
    sets: Arc<Mutex<BTreeMap<String, Uuid>>>,
}

fn vm_of(call: &Call) -> Result<(Arc<ClusterDb>, Resource, Uuid)> {
    let db = call.fresh_db()?;
    let vm = vms::named(&db, call)?.clone();
    let id = db.vm_id(&vm);
    Ok((db, vm, id))
}

fn job(title: String, claims: Vec<Claim>) -> Job {
    Job { title, claims, can_cancel: true, ..Job::default() }
}

impl Failback {
    /// Sends most of the changes while the VM still runs.
    fn first_pass(&self, call: &Call) -> Result<Change> {
        let ((db, vm, _), to, sets) = (vm_of(call)?, self.to.clone(), self.sets.clone());
        custody::check_held(&db, &vm)?;
        call.job(job(format!("Send the changes of {}", vm.name), Vec::new()), move |_, task| {
            let set = give_back::send(task, &vm, &to)?;
            sets.lock().insert(vm.name, set);
            Ok(())
        })
    }

    /// That it was running is recorded first, for a failback that is repeated.
    fn stop(call: &Call) -> Result<Change> {
        let (db, vm, id) = vm_of(call)?;
        if edits::is_wanted(&db, &vm) {
            call.node()
                .order(Origin { was_online: true, ..Origin::of(&db, id).unwrap_or_default() }.stored(id))?;
        }
        // The memory of a saved guest would not be sent.
        if vm.kind == names::MACHINE && edits::is_active(&db, &vm) {
            call.node().control(&vm.name, "shutdown")?;
        }
        vms::stop(call, VmStop::default())
    }

    fn last_pass(&self, call: &Call) -> Result<Change> {
        let (name, to) = (call.name().to_owned(), self.to.clone());
        let job = job(format!("Send the last changes of {name}"), vec![Claim::Vm(name.clone())]);
        call.job(job, move |_, task| give_back::release(task, &name, &to))
    }

    /// Starts a VM again that was stopped, and could not be sent.
    fn resume(call: &Call) -> Result<Change> {
        let (db, _, id) = vm_of(call)?;
        let stopped =
            Origin::of(&db, id).filter(|origin| origin.was_online && custody::lost(&db, id).is_none());
        let Some(origin) = stopped else { return Ok(false.into()) };
        let started = vms::start(call)?;
        call.node().order(Origin { was_online: false, ..origin }.stored(id)).map(|_| started)
    }

    fn returned(&self, db: &ClusterDb, vm: &RosterVm, check: bool) -> Option<ReturnedVm> {
        let id = vm.id.parse().ok()?;
        let set = if check { self.sets.lock().get(&vm.name).copied() } else { give_back::released(db, id) }?;
        let Origin { was_online, back, files, .. } = Origin::of(db, id).unwrap_or_default();
        Some(ReturnedVm {
            vm: RosterVm { online: was_online || check && vm.online, ..vm.clone() },
            first_paths: files.into_iter().filter_map(|file| Some((file.path, file.first_path?))).collect(),
            set: set.to_string(),
            map: back,
        })
    }

    /// Requests the check or the takeover.
    fn call_first_site(&self, batch: &mut Batch<'_>, check: bool) -> Result<()> {
        let (task, host) = (batch.task, self.to.host.as_str());
        let db = task.node().fresh_db()?;
        let mut all = Vec::new();
        for vm in &self.vms {
            match self.returned(&db, vm, check) {
                _ if batch.has_failed(&vm.name) => {}
                Some(returned) => all.push(returned),
                // An earlier attempt has passed the check.
                None if check => {}
                None => batch.fail(
                    vm.name.clone(),
                    Problem::conflict("its last state was not sent, or it was reclaimed since"),
                ),
            }
        }
        task.show(format!("{} at {host}", if check { "checking" } else { "starting" }), None);
        for vms in all.chunks(VMS_PER_REQUEST) {
            let order = SiteReturn { from: db.name.clone(), vms: vms.to_vec(), check, trust: self.trust };
            let reply: Result<Change> =
                csv_tasks::sites::post(task, (host, "/v1/site-returns"), &order, RETURN_LIMIT_S);
            let outcomes: Vec<BatchOutcome> = reply
                .iter()
                .find_map(|change| serde_json::from_value(change.result()).ok())
                .unwrap_or_default();
            task.note(
                reply
                    .iter()
                    .flat_map(|change| &change.task)
                    .flat_map(|own| &own.notes)
                    .map(|note| format!("{host}: {note}")),
            );
            let unknown = reply.map_or_else(
                |problem| problem.detail,
                |change| change.check().err().map(|error| error.to_string()).unwrap_or_default(),
            );
            for name in vms.iter().map(|of| &of.vm.name) {
                let outcome = outcomes.iter().find(|of| of.vm == *name);
                let Some(why) = outcome.map_or(Some(&unknown), |of| of.error.as_ref()) else { continue };
                let next =
                    if check { "It was left as it is." } else { "It is stopped here; repeat the failback." };
                batch.fail(
                    name.clone(),
                    Problem::new(
                        ProblemKind::Conflict,
                        format!("{host}: {}", why.trim_end_matches(['.', ' '])),
                        next,
                    ),
                );
            }
        }
        Ok(())
    }

    fn run(&self, batch: &mut Batch<'_>) -> Result<()> {
        let (db, all) =
            (batch.task.node().fresh_db()?, Vec::from_iter(self.vms.iter().map(|vm| vm.name.clone())));
        // The others were released by an earlier attempt.
        let is_here = |vm: &&RosterVm| vm.id.parse().is_ok_and(|id| give_back::released(&db, id).is_none());
        let here = Vec::from_iter(self.vms.iter().filter(is_here).map(|vm| vm.name.clone()));
        let after = self.vms.iter().map(|vm| (vm.name.clone(), vm.start_after.clone())).collect();
        let in_order = Selection { after, ..Selection::of(&here, 2 * WIDTH, "restarting") };
        batch.phase(&Selection::of(&here, TRANSFERS_AT_A_TIME, "sending the changes of"), &|call| {
            self.first_pass(call)
        });
        self.call_first_site(batch, true)?;
        batch.phase(&in_order.reversed("stopping"), &Failback::stop);
        batch.phase(&Selection::of(&here, TRANSFERS_AT_A_TIME, "sending the last changes of"), &|call| {
            self.last_pass(call)
        });
        batch.clean_up(&in_order, &Failback::resume);
        self.call_first_site(batch, false)?;
        // A VM that has failed keeps its snapshots, so that the next attempt continues from them.
        // A failback that this one has waited for may have removed it already.
        let is_left = |name: &String| !batch.has_failed(name) && db.resources.contains_key(name);
        let returned = Vec::from_iter(all.into_iter().filter(is_left));
        batch.clean_up(&Selection::of(&returned, WIDTH, "deleting the snapshots of"), &|call| {
            let (_, vm, id) = vm_of(call)?;
            call.task(format!("Delete the snapshots of the failback of {}", vm.name), move |_, task| {
                give_back::delete_passes(task, id)
            })
        });
        batch.clean_up(&Selection::of(&returned, WIDTH, "removing"), &sites::remove);
        Ok(())
    }
}

pub(crate) fn fail_back(call: &Call, SiteFailback { to, vms, trust }: SiteFailback) -> Result<Change> {
    let (db, to) = (call.fresh_db()?, FirstSite::parse(&to)?);
    call.node().check_level(FLEET_LEVEL)?;
    let failback = Failback { to, trust: trust == Some(true), vms: chosen(&db, &vms)?, sets: Arc::default() };
    let names = Vec::from_iter(failback.vms.iter().map(|vm| vm.name.clone()));
    let title = format!("Fail back {} VMs to {}", names.len(), failback.to.host);
    batches::in_phases(call, title, names, move |batch| {
        batch.task.with_claims(&[Claim::activity("the failback")], || failback.run(batch))
    })
}

/// A VM that the other site gives back.
struct Return {
    order: ReturnedVm,
    id: Uuid,
    set: Uuid,
    replicas: Vec<Part>,
}

impl Return {
    fn is_done(&self, db: &ClusterDb) -> bool {
        Returned::of(db, self.id).is_some_and(|returned| returned.set == self.set)
    }

    /// The request about the VM under its name here.
    fn local(&self, call: &Call, db: &ClusterDb) -> Call {
        call.about(db.vm_by_id(self.id).map_or(&self.order.vm.name, |vm| &vm.name))
    }

    /// This cluster may not have heard of the failover.
    fn stop(&self, call: &Call, site: &str) -> Result<Change> {
        let (db, site_failovers) = (call.fresh_db()?, self.order.vm.site_failovers.unwrap_or(0));
        if self.is_done(&db) || db.vm_by_id(self.id).is_none() {
            return Ok(false.into());
        }
        if custody::site_failovers(&db, self.id) >= Some(site_failovers) {
            let detail = "this site has reclaimed the VM, or has taken it back already";
            return Err(Problem::new(ProblemKind::Conflict, detail, "Remove one of the two copies."));
        }
        give_up(call.node(), self.id, &Lost::to(site, site_failovers))?;
        vms::stop(&self.local(call, &db), VmStop::default())
    }

    fn take_over(&self, call: &Call, check: bool, trust: bool) -> Result<Change> {
        let db = call.fresh_db()?;
        let call = &self.local(call, &db);
        if self.is_done(&db) {
            let mut change = if self.order.vm.online && !check { vms::start(call)? } else { false.into() };
            // The reply that first said so may have been lost.
            let held = Returned::of(&db, self.id).and_then(|returned| returned.held);
            change.notes.extend(held.map(|snapshot| custody::divergence(call.name(), &snapshot)));
            return Ok(change);
        }
        let set = ReplicaSet::all(self.replicas.clone()).pop().filter(ReplicaSet::is_complete);
        let set =
            set.ok_or_else(|| Problem::conflict("the snapshots that were sent for it are missing here; to send them again, first run `csvctl site reclaim` at the other site"))?;
        let recovery = RecoverVm::from_replica(&db, (call.name().to_owned(), Mode::Original), &set)?
            .as_reported(Some(&self.order.vm), !self.order.vm.online)
            .returning(self.set, &self.order)
            .checked(call.node(), &db, trust)?;
        if check { recovery.check_bridges().map(|()| false.into()) } else { call.begin(&recovery) }
    }
}

pub(crate) fn take_back(call: &Call, SiteReturn { from, vms, check, trust }: SiteReturn) -> Result<Change> {
    let db = call.fresh_db()?;
    call.node().check_level(FLEET_LEVEL)?;
    let (names, received) =
        (Vec::from_iter(vms.iter().map(|of| of.vm.name.clone())), plan::replicas(call.node(), &db, None)?);
    let mut after = vms.iter().map(|of| (of.vm.name.clone(), of.vm.start_after.clone())).collect();
    let prepare = |order: ReturnedVm| {
        let (id, set) = (uuid(&order.vm.id)?, uuid(&order.set)?);
        let replicas = received.iter().filter(|part| set_of(part.label()) == set).cloned().collect();
        Ok((order.vm.name.clone(), Return { order, id, set, replicas }))
    };
    let all = vms.into_iter().map(prepare).collect::<Result<BTreeMap<_, _>>>()?;
    order_by_paths(names.iter().map(|name| (name, all[name].replicas.as_slice())), &mut after);
    let in_order = Selection { after, ..Selection::of(&names, WIDTH, "") };
    let title = format!(
        "{} {} VMs from {from}",
        if check { "Prepare the return of" } else { "Take back" },
        names.len()
    );
    batches::in_phases(call, title, names.clone(), move |batch| {
        batch.phase(&in_order.reversed("stopping"), &|call| all[call.name()].stop(call, &from));
        batch.phase(&in_order, &|call| all[call.name()].take_over(call, check, trust));
        let returned = Vec::from_iter(names.into_iter().filter(|name| !check && !batch.has_failed(name)));
        batch.clean_up(&Selection::of(&returned, WIDTH, "deleting the snapshots of"), &|call| {
            let id = all[call.name()].id;
            call.task(format!("Delete the snapshots of the failback of {}", call.name()), move |_, task| {
                take_back::delete_passes(task, id)
            })
        });
        Ok(())
    })
}
