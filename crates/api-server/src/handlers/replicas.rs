//! Received snapshots, and their verification.

use super::snapshots;
use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    Change, NewTransfer, Problem, ReceivedSnapshot, Remedy, ReplicaVerification, Retention, Role,
    SnapshotOffer, TransferStart,
};
use csv_file_helper::replication::Destination;
use csv_tasks::config::guards;
use csv_tasks::config::schedule::Plan;
use csv_tasks::runner::Job;
use csv_tasks::sites::{give, passes, reporter};
use csv_tasks::sites::{replicas, transfer};
use csv_tasks::snapshots::diff::Diff;
use csv_tasks::snapshots::replica_set::{ReplicaSet, set_of};
use csv_tasks::snapshots::sets;
use csv_tasks::snapshots::sets::{Inventory, Part};
use csv_tasks::snapshots::store::{Store, retrying};
use csv_tasks::volumes;
use csv_types::snapshot::Request;

/// Prunes before the transfer, so that lowering the retention relieves a full volume.
pub(crate) fn offer(call: &Call, SnapshotOffer { origin, base, retention }: SnapshotOffer) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let (volume, label) = (&volumes::named(&db, call.name())?.name, replicas::admit(&db, origin)?);
    let Some(rules) = retention else { return Ok(false.into()) };
    let mut expired = replicas::expired(
        &db,
        replicas::received(node, &db, volume, &label)?,
        &label,
        &rules,
        node.view()?.now_unix_ms,
    )?;
    expired.retain(|part| Some(part.label().id.to_string()) != base);
    if expired.is_empty() {
        return Ok(false.into());
    }
    let job = Job { title: format!("Prune replicas on {volume}"), is_routine: true, ..Job::default() };
    call.job(job, move |_, task| prune(task, &expired))
}

fn prune(task: &csv_tasks::Running, expired: &[Part]) -> Result<()> {
    sets::prune(task, expired, &Vec::from_iter(expired.iter().map(|part| part.label().id))).map(drop)
}

pub(crate) fn adopt(
    call: &Call,
    ReceivedSnapshot { origin, directory, keep, retention }: ReceivedSnapshot,
) -> Result<Change> {
    let db = call.node().fresh_db()?;
    let (volume, mut label) = (volumes::named(&db, call.name())?.name.clone(), replicas::admit(&db, origin)?);
    let job = Job {
        title: format!("Publish snapshot {}", label.name),
        is_routine: label.schedule.is_some(),
        ..Job::default()
    };
    call.job(job, move |_, task| {
        let (node, key) = (task.node(), label.key());
        label.vm.iter().try_for_each(|_| csv_tasks::snapshots::note_vm_snapshot(node))?;
        let mut parts = replicas::received(node, &db, &volume, &label)?;
        label.arrival = Some(
            parts
                .last()
                .filter(|last| last.volume == volume)
                .and_then(|last| last.label().arrival)
                .map_or(1, |last| last.saturating_add(1)),
        );
        let store = Store { node, volume: &volume };
        let begin = Request::Begin {
            label: Box::new(label.clone()),
            from: Some(directory),
            hold: false,
            is_successor: false,
        };
        let snapshot =
            retrying(|| store.ask(begin.clone()).and_then(|_| store.finish(&key, &task.report())))?;
        let part = Part { volume: volume.clone(), snapshot };
        task.set_result(part.view(node, Role::Read));
        let Some(rules) = retention.or(keep.map(Retention::newest)) else { return Ok(()) };
        parts.retain(|other| other.volume != volume || other.key() != key);
        parts.push(part);
        let own = ReplicaSet {
            parts: parts.iter().filter(|other| set_of(other.label()) == set_of(&label)).cloned().collect(),
        };
        let settled = if own.is_complete() { passes::settle(task, &label) } else { Ok(()) };
        task.note(settled.err().map(|problem| {
            format!("the snapshots of its last move between the sites were not deleted: {}", problem.detail)
        }));
        prune(task, &replicas::expired(&*node.fresh_db()?, parts, &label, &rules, node.view()?.now_unix_ms)?)
    })
}

pub(crate) fn begin_transfer(
    call: &Call,
    NewTransfer { host, status }: NewTransfer,
) -> Result<TransferStart> {
    let (node, part) = (call.node(), snapshots::one_part(call)?);
    let status = serde_json::from_value(status)
        .map_err(|error| Problem::invalid(format!("the status is invalid: {error}")))?;
    let mut notes = Vec::new();
    if let Some((host, vm)) = host.zip(part.label().vm.as_ref().and_then(|vm| vm.id)) {
        let host = give::Destination::parse(&format!("[{host}]"))?.host;
        // A failover there must not find the replica before the report.
        if guards::add(node, &host, vm)? {
            notes.extend(reporter::report_now(node, &host, &*node.fresh_db()?).err().map(|problem| {
                format!(
                    "warning: the states of the VMs were not sent to {host}, and will be retried: {}",
                    problem.detail
                )
            }));
        }
    }
    let bases = Inventory::read(node, &*node.db()?, Some(&part.volume), "", false).parts;
    let (token, base, sources) = transfer::start(node, (&part, &bases), &status)?;
    let diff = Diff {
        store: Store { node, volume: &part.volume },
        old: base.map(Part::key),
        new: part.key(),
        sources,
    };
    let changes = (!diff.sources.is_empty()).then(|| diff.whole()).transpose()?;
    Ok(TransferStart { token: token.to_string(), sources: diff.sources, changes, notes })
}

pub(crate) fn verify(call: &Call, ReplicaVerification { to, mibps }: ReplicaVerification) -> Result<Change> {
    let (db, part) = (call.node().fresh_db()?, snapshots::one_part(call)?);
    let plan = part
        .label()
        .schedule
        .as_ref()
        .filter(|_| !part.label().is_received)
        .and_then(|name| Plan::named(&db, name));
    let to = to.or(plan.and_then(|plan| plan.definition.spec.destination(&part.volume)));
    let to = to.ok_or_else(|| {
        Problem::new(
            ProblemKind::Invalid,
            format!("no schedule replicates snapshot {}", call.name()),
            "To name its other copy, {}.",
        )
        .with_remedy(Remedy::ChooseCopy)
    })?;
    let to = match to.parse().map_err(Problem::invalid)? {
        Destination { host: None, volume } => volumes::named(&db, &volume)?.name.clone(),
        Destination { host: Some(_), .. } => to,
    };
    if to == part.volume {
        return Err(Problem::invalid(format!(
            "{to} holds the snapshot itself; name the place of its other copy"
        )));
    }
    let (title, claims) =
        (format!("Verify snapshot {} on {to}", call.name()), vec![sets::reading(&part.volume, call.name())]);
    call.job(Job { title, can_cancel: true, claims, ..Job::default() }, move |_, task| {
        replicas::verify(task, &part, &to, mibps)?
    })
}
