//! Takes over the VMs that another site hands to this one ([`super::handovers`]). Each request can be repeated, and may be late.

use super::batches::{self, Batch, Selection};
use super::handovers::clean_up_claim;
use super::sites::WIDTH;
use super::vms;
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{BatchOutcome, Change, Problem, ReturnedVm, SiteReturn, VmStop};
use csv_cluster::db::ClusterDb;
use csv_tasks::config::custody;
use csv_tasks::config::edits;
use csv_tasks::config::site_records::{Arrival, Lost, VmRecord};
use csv_tasks::node::names::uuid;
use csv_tasks::sites;
use csv_tasks::sites::passes;
use csv_tasks::sites::recover_vm::{Mode, RecoverVm, held_writes};
use csv_tasks::sites::requests;
use csv_tasks::sites::requests::Request;
use csv_tasks::snapshots::prefix;
use csv_tasks::snapshots::replica_set::{ReplicaSet, order_by_paths, set_of};
use csv_tasks::snapshots::sets::Part;
use csv_tasks::vms::rename_vm::RenameVm;
use csv_tasks::{LOOK_EVERY, Running};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use uuid::Uuid;

const CLEAN_UP_LIMIT: Duration = Duration::from_secs(120);

/// A VM that the other site offers.
struct Offer {
    order: ReturnedVm,
    id: Uuid,
    set: Uuid,
    /// Those of all its moves.
    passes: Vec<Part>,
    replicas: Vec<Part>,
}

impl Offer {
    fn new(call: &Call, db: &ClusterDb, order: ReturnedVm) -> Result<Offer> {
        let (id, set) = (uuid(&order.vm.id)?, uuid(&order.set)?);
        let passes = passes::snapshots_of(call.node(), db, id, &prefix(&order.vm.name))?;
        let replicas = passes
            .iter()
            .filter(|part| part.label().is_received && set_of(part.label()) == set)
            .cloned()
            .collect();
        Ok(Offer { order, id, set, passes, replicas })
    }

    fn arrival(&self, db: &ClusterDb) -> Option<Arrival> {
        Arrival::of(db, self.id).filter(|arrival| arrival.set == self.set)
    }

    /// The request about the VM under its name here.
    fn local(&self, call: &Call, db: &ClusterDb) -> Call {
        call.about(db.vm_by_id(self.id).map_or(&self.order.vm.name, |vm| &vm.name))
    }

    /// This cluster may not have heard that the other site had taken the VM over.
    fn stop(&self, call: &Call, step: &SiteReturn) -> Result<Change> {
        let (db, count) = (call.fresh_db()?, self.order.vm.site_failovers);
        if step.check
            && step.request.is_some()
            && Request::open(&db, self.id).map(|own| own.task) != step.request
        {
            return Err(Problem::conflict("the failover that has requested it has ended"));
        }
        if self.arrival(&db).is_some() {
            return Ok(false.into());
        }
        custody::check_offer(&db, self.id, count)?;
        if db.vm_by_id(self.id).is_none() {
            return Ok(false.into());
        }
        sites::give_up(call.node(), self.id, &Lost::to(&step.from, count.unwrap_or(0)))?;
        vms::stop(&self.local(call, &db), VmStop::default())
    }

    fn rename(&self, call: &Call) -> Result<Change> {
        let db = call.fresh_db()?;
        match db.vm_by_id(self.id).filter(|vm| vm.name != self.order.vm.name && self.arrival(&db).is_none()) {
            Some(vm) => call.begin(&RenameVm::new(&db, &vm.name, self.order.vm.name.clone())?),
            None => Ok(false.into()),
        }
    }

    fn take_over(&self, call: &Call, step: &SiteReturn) -> Result<Change> {
        let db = call.fresh_db()?;
        let call = &self.local(call, &db);
        if let Some(Arrival { held, .. }) = self.arrival(&db) {
            let change = if self.order.vm.online && !step.check { vms::start(call)? } else { false.into() };
            // The reply that first said so may have been lost.
            return Ok(change.with_notes(held.map(|snapshot| held_writes(&db, &snapshot))));
        }
        let set = ReplicaSet::all(self.replicas.clone()).pop().filter(ReplicaSet::is_complete).ok_or_else(|| {
            Problem::conflict("the snapshots that were sent for it are missing here; to send them again, first run `csvctl site reclaim` at the other site")
        })?;
        let recovery = RecoverVm::from_replica(&db, (call.name().to_owned(), Mode::Original), &set)?
            .as_reported(Some(&self.order.vm), !self.order.vm.online)
            .handed_over(&self.order, step.is_failover)
            .checked(call.node(), &db, step.trust)?;
        if step.check {
            recovery.check_bridges(call.node(), &db).map(|()| false.into())
        } else {
            call.begin(&recovery)
        }
    }

    /// Ends the request of a failover for it.
    fn finish(&self, batch: &Batch<'_>, check: bool) -> Result<()> {
        let (task, name) = (batch.task, &self.order.vm.name);
        let deleted = match check || batch.has_failed(name) {
            true => passes::delete_attempts(task, self.passes.clone(), self.set),
            false => passes::delete_earlier(task, self.id, self.set),
        };
        task.note(deleted.err().map(|problem| {
            format!("the earlier snapshots of the move of {name} were not deleted: {}", problem.detail)
        }));
        edits::apply(task, |db| {
            Ok(Vec::from_iter(requests::resolving(db, self.id, batch.outcome(name)).filter(|_| !check)))
        })
        .map(drop)
    }
}

/// The clean-up after this site's last move would lengthen the downtime of a VM, which still runs during the check.
fn await_clean_up(task: &Running) -> Result<()> {
    let (node, claim, began) = (task.node(), clean_up_claim(), Instant::now());
    while began.elapsed() < CLEAN_UP_LIMIT
        && node.check_unclaimed(&*node.db()?, |held| *held == claim).is_err()
    {
        node.check_wanted()?;
        std::thread::sleep(LOOK_EVERY);
    }
    Ok(())
}

pub(crate) fn take_over(call: &Call, mut step: SiteReturn) -> Result<Change> {
    let db = call.fresh_db()?;
    for (id, why) in &step.failures {
        let (id, outcome) =
            (uuid(id)?, BatchOutcome { vm: String::new(), error: Some(why.clone()), warning: None });
        let is_its = |db: &ClusterDb| Request::open(db, id).map(|own| own.task) == step.request;
        edits::apply(call.node(), |db| {
            Ok(Vec::from_iter(requests::resolving(db, id, outcome.clone()).filter(|_| is_its(db))))
        })?;
    }
    if step.vms.is_empty() {
        return Ok((!step.failures.is_empty()).into());
    }
    let names = Vec::from_iter(step.vms.iter().map(|of| of.vm.name.clone()));
    let needs = BTreeMap::from_iter(
        step.vms.iter().filter(|of| of.vm.online).map(|of| (of.vm.name.clone(), of.vm.start_after.clone())),
    );
    let renamed = Vec::from_iter(
        step.vms.iter().filter(|of| of.is_renamed && !step.check).map(|of| of.vm.name.clone()),
    );
    let offers = step.vms.drain(..).map(|order| Ok((order.vm.name.clone(), Offer::new(call, &db, order)?)));
    let (all, mut after) = (offers.collect::<Result<BTreeMap<_, _>>>()?, needs.clone());
    order_by_paths(names.iter().map(|name| (name, all[name].replicas.as_slice())), &mut after);
    let in_order = Selection { after, needs, ..Selection::of(&names, WIDTH, "") };
    let doing = if step.check { "Check the takeover of" } else { "Take over" };
    let title = format!(
        "{doing} {} from {}",
        csv_tasks::node::names::told(names.iter().map(String::as_str)),
        step.from
    );
    batches::in_phases(call, title, names, move |batch| {
        if step.check {
            await_clean_up(batch.task)?;
        }
        batch.phase(&in_order.reversed("stopping"), &|call| all[call.name()].stop(call, &step));
        let renamed = Vec::from_iter(renamed.into_iter().filter(|name| !batch.has_failed(name)));
        batch.clean_up(&Selection::of(&renamed, 1, "renaming"), &|call| all[call.name()].rename(call));
        batch.phase(&in_order, &|call| all[call.name()].take_over(call, &step));
        all.values().try_for_each(|offer| offer.finish(batch, step.check))
    })
}
