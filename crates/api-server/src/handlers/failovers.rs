//! A failover to this site, its plan and its tests. It requests the VMs from a site that responds, and otherwise uses their replicas.

use super::batches::{self, Batch, Selection};
use super::sites::{RECORDS_PER_COMMIT, WIDTH};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{
    Change, FailoverAction, FailoverStep, PlanFilter, Problem, ProblemKind, Remedy, RequestedVm, SiteFailover,
};
use csv_cluster::db::{ClusterDb, Command};
use csv_cluster::groups::manager::GroupView;
use csv_tasks::config::edits;
use csv_tasks::config::site_records::VmRecord;
use csv_tasks::config::{custody, order};
use csv_tasks::node::names::told;
use csv_tasks::sites::plan;
use csv_tasks::sites::plan::{Candidate, Contact};
use csv_tasks::sites::recover_vm::{Mode, RecoverVm};
use csv_tasks::sites::replicas;
use csv_tasks::sites::requests;
use csv_tasks::sites::requests::Request;
use csv_tasks::sites::roster;
use csv_tasks::sites::roster::{Peer, Record};
use csv_tasks::sites::{isolation, map};
use csv_tasks::snapshots::replica_set::{ReplicaSet, order_by_paths};
use csv_tasks::{Backend, LOOK_EVERY, volumes};
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

/// The replica of one VM to start from. `sets` are oldest first.
fn newest<'a>(sets: &'a [ReplicaSet], named: Option<&str>, now_unix_ms: u64) -> Result<&'a ReplicaSet> {
    if let Some(name) = named {
        let is_named = |set: &&ReplicaSet| set.parts.iter().any(|part| part.label().name == name);
        let missing =
            || Problem::not_found(format!("it has no complete replica {name:?}; see `csvctl snapshot list`"));
        return sets.iter().find(is_named).ok_or_else(missing);
    }
    let last = &sets[sets.len() - 1];
    match replicas::latest_by_date(sets, now_unix_ms) {
        Some(other) if other.label().created_unix_ms > last.label().created_unix_ms => {
            let detail = format!(
                "its replica {} has arrived last, but {} has a later date",
                last.label().name,
                other.label().name
            );
            Err(Problem::new(ProblemKind::Conflict, detail, "To choose one, {}.")
                .with_remedy(Remedy::ChooseReplica))
        }
        Some(_) | None => Ok(last),
    }
}

/// Why a failover without names leaves a VM out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Skip {
    Present,
    HandedAway,
    Removed,
    Stopped,
    NoReplica,
}

impl Skip {
    fn note(self, vms: &[String]) -> String {
        let why = match self {
            Skip::Present => "skipped, belongs to this cluster",
            Skip::HandedAway => "skipped, handed to the other site (see `csvctl site reclaim`)",
            Skip::Removed => "skipped, removed at the other site",
            Skip::Stopped => "skipped, stopped at the other site",
            Skip::NoReplica => "warning: skipped, without a replica",
        };
        format!("{why}: {}", told(vms.iter().map(String::as_str)))
    }
}

/// A failover as it would be at one moment.
struct Failover {
    order: SiteFailover,
    db: Arc<ClusterDb>,
    view: GroupView,
    /// In start order.
    vms: Vec<Candidate>,
}

impl Failover {
    fn of_all(node: &dyn Backend, db: Arc<ClusterDb>, order: SiteFailover) -> Result<Failover> {
        let volume = order
            .volume
            .as_ref()
            .map(|typed| volumes::named(&db, typed))
            .transpose()?
            .map(|volume| volume.name.as_str());
        let vms = plan::candidates(plan::replicas(node, &db, volume)?, &Record::all(&db), volume);
        Ok(Failover { order, db, view: node.view()?, vms })
    }

    fn is_test(&self) -> bool {
        self.order.test == Some(true)
    }

    fn contact(&self, vm: &Candidate) -> Contact {
        match self.is_test() || self.order.force == Some(true) {
            true => Contact::Needless,
            false => vm.contact(&self.db, &self.view),
        }
    }

    /// The cluster from which the VM is requested, and its ID.
    fn holder(&self, vm: &Candidate) -> Option<(Uuid, Uuid)> {
        let contact @ Contact::Heard(cluster) = self.contact(vm) else { return None };
        Some((cluster, vm.id().filter(|_| vm.action(&self.db, contact) != FailoverAction::Present)?))
    }

    fn starts(&self, vm: &Candidate) -> bool {
        !self.order.vms.is_empty()
            || [vm.reported_action(), vm.action(&self.db, self.contact(vm))].contains(&FailoverAction::Start)
    }

    fn runs_here(&self, vm: &Candidate) -> bool {
        vm.id().and_then(|id| self.db.vm_by_id(id)).is_some_and(|own| edits::is_wanted(&self.db, own))
    }

    fn skip(&self, vm: &Candidate) -> Option<Skip> {
        match if self.is_test() { vm.reported_action() } else { vm.action(&self.db, self.contact(vm)) } {
            FailoverAction::Removed => Some(Skip::Removed),
            FailoverAction::NoReplica => Some(Skip::NoReplica),
            FailoverAction::Present if vm.id().and_then(|id| custody::lost(&self.db, id)).is_some() => {
                Some(Skip::HandedAway)
            }
            FailoverAction::Present => Some(Skip::Present),
            FailoverAction::Create => self.is_test().then_some(Skip::Stopped),
            FailoverAction::Start | FailoverAction::Refused => None,
        }
    }

    /// Keeps the VMs to fail over, and returns notes about the others.
    fn select(&mut self) -> Result<Vec<String>> {
        let (all, named) = (std::mem::take(&mut self.vms), &self.order.vms);
        let is_at_hand = |vm: &Candidate| !vm.replicas.is_empty() || self.holder(vm).is_some();
        let has = |name: Option<&String>| {
            all.iter().any(|vm| is_at_hand(vm) && name.is_none_or(|name| vm.name == *name))
        };
        if let Some(name) = named.iter().map(Some).chain([None]).find(|name| !has(*name)) {
            let (place, of) = (
                self.order.volume.as_deref().unwrap_or("this cluster"),
                name.map_or("any VM", String::as_str),
            );
            return Err(Problem::not_found(format!(
                "{place} has no replica of {of}; see `csvctl site plan`"
            )));
        }
        let mut left_out = BTreeMap::<Skip, Vec<String>>::new();
        let is_chosen = |vm: &Candidate| match named.is_empty() {
            true => {
                self.skip(vm).inspect(|why| left_out.entry(*why).or_default().push(vm.name.clone())).is_none()
            }
            false if !is_at_hand(vm) || !named.contains(&vm.name) => false,
            // An earlier attempt has started it.
            false if self.skip(vm) == Some(Skip::Present) && self.runs_here(vm) => {
                left_out.entry(Skip::Present).or_default().push(vm.name.clone());
                false
            }
            false => true,
        };
        self.vms = all.into_iter().filter(is_chosen).collect();
        let notes = Vec::from_iter(left_out.iter().rev().map(|(why, names)| why.note(names)));
        // An earlier failover may have started all that were running.
        if left_out.contains_key(&Skip::Present)
            || self.vms.iter().any(|vm| self.starts(vm) || self.holder(vm).is_some())
        {
            return Ok(notes);
        }
        let detail = [vec!["no VM is left that was running when its site last reported".to_owned()], notes]
            .concat()
            .join("; ");
        Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Check `csvctl site plan`, and name the VMs to start.",
        ))
    }

    /// Makes every check that needs no file to be written.
    fn recovery(&self, node: &dyn Backend, db: &ClusterDb, vm: &Candidate) -> Result<RecoverVm> {
        let (order, name) = (&self.order, &vm.name);
        let set = match vm.replicas.last() {
            Some(last) if self.holder(vm).is_some() => last,
            Some(_) => newest(&vm.replicas, order.snapshot.as_deref(), self.view.now_unix_ms)?,
            None => return Err(Problem::not_found("it has no replica, and its site does not respond")),
        };
        let target = if self.is_test() {
            (format!("{name}-test"), Mode::Isolated)
        } else {
            (name.clone(), Mode::Original)
        };
        let recovery = RecoverVm::from_replica(db, target, set)?
            .as_reported(vm.reported(), !self.starts(vm))
            .on_network(order.network.clone())
            .checked(node, db, order.trust == Some(true))?;
        if let Some(part) =
            set.parts.iter().find(|part| part.snapshot.has_lost_files && self.holder(vm).is_none())
        {
            part.check_whole(node)?;
        }
        if order.force != Some(true) {
            recovery.check_bridges(node, db)?;
        }
        vm.check_consent(set, self.contact(vm), order).map(|()| recovery)
    }

    /// For each VM that is to start, those of them that it starts after.
    fn needs(&self) -> BTreeMap<String, Vec<String>> {
        let starting =
            BTreeMap::from_iter(self.vms.iter().filter(|vm| self.starts(vm)).map(|vm| (&vm.name, vm)));
        let earlier = |vm: &Candidate| {
            vm.start_after().iter().filter(|name| starting.contains_key(name)).cloned().collect()
        };
        starting.iter().map(|(name, vm)| ((*name).clone(), earlier(vm))).collect()
    }

    /// The VMs that would be refused.
    fn rehearse(&self, node: &dyn Backend) -> BTreeMap<String, Problem> {
        let (mut refused, needs) = (BTreeMap::new(), self.needs());
        for vm in &self.vms {
            let awaited =
                needs.get(&vm.name).into_iter().flatten().find(|other| refused.contains_key(*other));
            let problem =
                self.recovery(node, &self.db, vm).err().or(awaited.map(|other| batches::held_back(other)));
            refused.extend(problem.map(|problem| (vm.name.clone(), problem)));
        }
        let requested =
            self.vms.iter().filter(|vm| self.holder(vm).is_some()).filter_map(Candidate::reported);
        for chain in order::chains(requested.cloned().collect()) {
            let Some(cause) = chain.iter().find(|vm| refused.contains_key(&vm.name)) else { continue };
            chain.iter().for_each(|vm| {
                _ = refused.entry(vm.name.clone()).or_insert_with(|| batches::held_back(&cause.name))
            });
        }
        refused
    }

    /// Requests the VMs whose site is not silent, and waits for them. Returns the others, and those whose site turns out to be.
    fn request(&self, batch: &mut Batch<'_>) -> Result<Vec<String>> {
        let (task, node) = (batch.task, batch.task.node());
        let (mut awaited, mut left, mut commands) = (Vec::new(), Vec::new(), Vec::new());
        for vm in &self.vms {
            let Some((cluster, id)) = self.holder(vm) else {
                left.push(vm.name.clone());
                continue;
            };
            let wanted = RequestedVm { start: !self.order.vms.is_empty(), volumes: vm.volumes() };
            let request = Request {
                task: task.id().to_owned(),
                cluster,
                trust: self.order.trust == Some(true),
                vm: wanted,
                outcome: None,
            };
            commands.extend(
                (self.order.snapshot.is_none() && Request::open(&self.db, id).is_none())
                    .then(|| request.stored(id)),
            );
            awaited.push((&vm.name, cluster, id));
        }
        store(node, &commands).and_then(|()| node.fresh_db())?;
        let all = awaited.len();
        while !awaited.is_empty() {
            std::thread::sleep(LOOK_EVERY);
            node.check_wanted()?;
            let (db, view) = (node.db()?, node.view()?);
            let has_answered = |cluster| {
                roster::reported_unix_ms(&db, cluster) != roster::reported_unix_ms(&self.db, cluster)
            };
            awaited.retain(|&(name, cluster, id)| {
                let own = Request::of(&db, id).filter(|own| own.task == task.id());
                if own.is_none() && self.order.snapshot.is_none() {
                    batch.fail(
                        name.clone(),
                        Problem::new(
                            ProblemKind::Conflict,
                            "another failover has requested it",
                            "See `csvctl task list`.",
                        ),
                    );
                    return false;
                }
                let outcome = own.and_then(|own| own.outcome);
                match (outcome, has_answered(cluster), plan::is_heard(&db, &view, cluster)) {
                    (Some(outcome), ..) => batch.adopt(name, outcome),
                    (None, false, false) => left.push(name.clone()),
                    (None, false, true) => return true,
                    (None, true, is_heard) => match self.obstacle(&db, cluster, is_heard) {
                        Some(problem) => batch.fail(name.clone(), problem),
                        None => return true,
                    },
                }
                false
            });
            match awaited.iter().any(|(_, cluster, _)| has_answered(*cluster)) {
                true => task.show(
                    format!("the other site has handed over {} of {all} VMs", all - awaited.len()),
                    u8::try_from(100 - awaited.len() * 100 / all).ok(),
                ),
                false => task.show("waiting for the other site's next report".to_owned(), None),
            }
        }
        Ok(left)
    }

    /// Why a site that has responded to this failover will not hand its VMs over.
    fn obstacle(&self, db: &ClusterDb, cluster: Uuid, is_heard: bool) -> Option<Problem> {
        let (detail, next) = if self.order.snapshot.is_some() {
            (
                "the other site is up, and has its present state",
                format!("Either {}, or stop it there and {}.", Remedy::OmitReplica, Remedy::ForceFailover),
            )
        } else if Peer::of(db, cluster).is_none_or(|peer| !peer.takes_requests) {
            (
                "the other site is up, and its release cannot hand VMs over",
                format!(
                    "Upgrade it, or stop the VM there, wait for a replica and {}.",
                    Remedy::ForceFailover
                ),
            )
        } else if !is_heard {
            (
                "the other site has stopped responding during the move",
                "Repeat the command. If that site stays silent, it uses the newest replica.".to_owned(),
            )
        } else {
            return None;
        };
        Some(
            Problem::new(ProblemKind::Conflict, detail, &next)
                .recognizing([Remedy::OmitReplica, Remedy::ForceFailover]),
        )
    }

    fn run(&self, batch: &mut Batch<'_>) -> Result<()> {
        let node = batch.task.node();
        let left = self.request(batch);
        let withdrawn =
            node.fresh_db().and_then(|db| store(node, &requests::withdrawing(&db, batch.task.id())));
        let left = left.and_then(|left| withdrawn.map(|()| left))?;
        if left.is_empty() {
            return Ok(());
        }
        let task = batch.task;
        task.with_claims(&[roster::taking_over_claim(task.id())], || self.use_replicas(batch, &left))
    }

    fn use_replicas(&self, batch: &mut Batch<'_>, left: &[String]) -> Result<()> {
        let node = batch.task.node();
        // A transfer may have completed meanwhile, and its retention may have deleted the older replicas.
        let mut now = Failover::of_all(node, node.fresh_db()?, self.order.clone())?;
        now.vms.retain(|vm| {
            left.contains(&vm.name)
                && self.vms.iter().any(|chosen| chosen.name == vm.name && chosen.id() == vm.id())
        });
        let mut after = now.vms.iter().map(|vm| (vm.name.clone(), vm.start_after().to_vec())).collect();
        order_by_paths(
            now.vms.iter().filter_map(|vm| Some((&vm.name, vm.replicas.last()?.parts.as_slice()))),
            &mut after,
        );
        let names =
            Vec::from_iter(self.vms.iter().map(|vm| vm.name.clone()).filter(|name| left.contains(name)));
        batch.phase(&Selection { after, needs: self.needs(), ..Selection::of(&names, WIDTH, "") }, &|call| {
            let vm = now.vms.iter().find(|vm| vm.name == call.name()).filter(|vm| now.holder(vm).is_none());
            let changed = || {
                Problem::new(
                    ProblemKind::Conflict,
                    "its site or its replicas have changed meanwhile",
                    "Repeat the command.",
                )
            };
            call.begin(&now.recovery(call.node(), &*call.fresh_db()?, vm.ok_or_else(changed)?)?)
        });
        Ok(())
    }
}

fn store(node: &dyn Backend, commands: &[Command]) -> Result<()> {
    commands
        .chunks(RECORDS_PER_COMMIT)
        .try_for_each(|some| node.order_all(&*node.db()?, some.to_vec()).map(drop))
}

pub(crate) fn plan(call: &Call) -> Result<Vec<FailoverStep>> {
    let PlanFilter { volume } = call.query()?;
    let mut failover =
        Failover::of_all(call.node(), call.node().db()?, SiteFailover { volume, ..SiteFailover::default() })?;
    let all = std::mem::take(&mut failover.vms);
    failover.vms = all.iter().filter(|vm| failover.skip(vm).is_none()).cloned().collect();
    let refused = failover.rehearse(call.node());
    let refusal = |vm: &Candidate| refused.get(&vm.name).filter(|_| failover.skip(vm).is_none());
    Ok(all.iter().map(|vm| vm.view(&failover.db, failover.contact(vm), refusal(vm))).collect())
}

pub(crate) fn fail_over(call: &Call, order: SiteFailover) -> Result<Change> {
    let mut failover = Failover::of_all(call.node(), call.fresh_db()?, order)?;
    let notes = failover.select()?;
    let Failover { order, db, vms, .. } = &failover;
    if order.snapshot.is_some() && vms.len() > 1 {
        return Err(Problem::invalid("a snapshot can be chosen for only one VM"));
    }
    if let Some(bridge) = &order.network {
        failover
            .is_test()
            .then_some(())
            .ok_or_else(|| Problem::invalid("only a test takes a network; see `csvctl site map`"))?;
        map::check_bridge(bridge)?;
        // Each libvirt guest is checked when its definition has been copied.
        let planned = vms.iter().flat_map(|of| of.bridges(db));
        isolation::check(bridge, planned.chain(isolation::used_here(call.node(), db)?))?;
    }
    let names = Vec::from_iter(vms.iter().map(|of| of.name.clone()));
    if names.is_empty() {
        return Ok(Change::from(false).with_notes(notes));
    }
    let title = format!(
        "{} {} VMs",
        if failover.is_test() { "Test the failover of" } else { "Fail over" },
        names.len()
    );
    batches::in_phases(call, title, names, move |batch| {
        batch.task.note(notes);
        failover.run(batch)
    })
}
