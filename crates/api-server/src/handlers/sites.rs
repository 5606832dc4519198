//! The failover to this site, and what the other site reports for it.

use super::batches::{self, Selection};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{
    Change, FailoverAction, FailoverStep, Problem, ProblemKind, SiteFailover, SiteRoster,
};
use csv_cluster::db::ClusterDb;
use csv_tasks::kinds::recover_vm::{Mode, RecoverVm};
use csv_tasks::names::told;
use csv_tasks::snapshots::failover_plan::{Candidate, candidates};
use csv_tasks::snapshots::replicas;
use csv_tasks::snapshots::roster::{self, Record};
use csv_tasks::snapshots::sets::Part;
use csv_tasks::volumes;
use std::collections::BTreeMap;

/// The VMs whose disks are cloned at a time. The cluster has its own limit on concurrent starts.
const FAILOVER_WIDTH: usize = 16;
const RECORDS_PER_COMMIT: usize = 64;

pub(crate) fn accept_roster(call: &Call, roster: SiteRoster) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let (volume, now_unix_ms) = (&volumes::named(&db, call.name())?.name, node.view()?.now_unix_ms);
    // While the replicas cannot be listed, every record stays.
    let received = std::cell::LazyCell::new(|| replicas::received(node, &db, volume));
    let has_replica = |id| {
        let is_its = |part: &Part| part.label().vm.as_ref().is_some_and(|vm| vm.id == Some(id));
        received.as_ref().map_or(true, |parts| parts.iter().any(is_its))
    };
    let commands = roster::accept(&db, volume, roster, now_unix_ms, has_replica)?;
    for commands in commands.chunks(RECORDS_PER_COMMIT) {
        node.order_all(&db, commands.to_vec())?;
    }
    // The time of the report alone is no change.
    Ok((commands.len() > 1).into())
}

fn candidates_on(call: &Call, db: &ClusterDb, volume: &str) -> Result<Vec<Candidate>> {
    Ok(candidates(replicas::received(call.node(), db, volume)?, Record::all(db, volume)))
}

pub(crate) fn plan(call: &Call) -> Result<Vec<FailoverStep>> {
    let db = call.node().db()?;
    let all = candidates_on(call, &db, &volumes::named(&db, call.name())?.name)?;
    Ok(all.iter().map(|of| of.view(&db)).collect())
}

/// The replica of one VM to start from. `parts` are in the order of their arrival.
fn newest<'a>(parts: &'a [Part], named: Option<&str>, now_unix_ms: u64) -> Result<&'a Part> {
    if let Some(name) = named {
        return parts.iter().find(|part| part.label().name == name).ok_or_else(|| {
            Problem::not_found(format!("it has no replica {name:?}; see `csvctl snapshot list`"))
        });
    }
    let last = &parts[parts.len() - 1];
    match replicas::latest_by_date(parts, now_unix_ms) {
        Some(other) if other.label().created_unix_ms > last.label().created_unix_ms => {
            let detail = format!(
                "its replica {} has arrived last, but {} has a later date",
                last.label().name,
                other.label().name
            );
            Err(Problem::new(ProblemKind::Conflict, detail, "Choose one with --snapshot."))
        }
        Some(_) | None => Ok(last),
    }
}

/// The VMs to fail over, and notes about those that are left out.
fn select(
    mut all: Vec<Candidate>,
    volume: &str,
    named: &[String],
    is_test: bool,
) -> Result<(Vec<Candidate>, Vec<String>)> {
    let skipped = [
        (FailoverAction::Removed, "removed at the other site"),
        (FailoverAction::NoReplica, "without a replica"),
        (FailoverAction::Create, "stopped at the other site"),
    ];
    let skipped = &skipped[..if !named.is_empty() {
        0
    } else if is_test {
        3
    } else {
        2
    }];
    let note = |(action, why): &(FailoverAction, &str)| {
        let names = Vec::from_iter(all.iter().filter(|of| of.action() == *action).map(|of| of.name.as_str()));
        (!names.is_empty()).then(|| format!("skipped, {why}: {}", told(names.into_iter())))
    };
    let notes = Vec::from_iter(skipped.iter().filter_map(note));
    all.retain(|of| !of.replicas.is_empty());
    let missing = named.iter().find(|name| all.iter().all(|of| of.name != **name));
    if let Some(of) = missing.map(String::as_str).or(all.is_empty().then_some("any VM")) {
        return Err(Problem::not_found(format!(
            "{volume} has no replica of {of}; see `csvctl snapshot list --volume {volume}`"
        )));
    }
    all.retain(|of| {
        skipped.iter().all(|(action, _)| of.action() != *action)
            && (named.is_empty() || named.contains(&of.name))
    });
    // The administrator may have stopped them all for this failover.
    if named.is_empty() && all.iter().all(|of| of.action() != FailoverAction::Start) {
        let detail = format!(
            "none of the VMs on {volume} was running when its site last reported; see `csvctl site plan`"
        );
        return Err(Problem::new(ProblemKind::Conflict, detail, "Name the VMs to start."));
    }
    Ok((all, notes))
}

pub(crate) fn fail_over(
    call: &Call,
    SiteFailover { volume, vms, snapshot, test, trust }: SiteFailover,
) -> Result<Change> {
    let (db, is_test) = (call.node().fresh_db()?, test == Some(true));
    let volume = &volumes::named(&db, &volume)?.name;
    let (chosen, notes) = select(candidates_on(call, &db, volume)?, volume, &vms, is_test)?;
    if snapshot.is_some() && chosen.len() > 1 {
        return Err(Problem::invalid("a snapshot can be chosen for only one VM"));
    }
    let verb = if is_test { "Test the failover of" } else { "Fail over" };
    let title = format!("{verb} {} VMs on {volume}", chosen.len());
    let selection = Selection {
        vms: chosen.iter().map(|of| of.name.clone()).collect(),
        width: FAILOVER_WIDTH,
        after: chosen.iter().map(|of| (of.name.clone(), of.start_after().to_vec())).collect(),
        notes,
    };
    let chosen = BTreeMap::from_iter(chosen.into_iter().map(|of| (of.name.clone(), of)));
    batches::for_each(call, title, selection, move |call| {
        let (db, name) = (call.node().fresh_db()?, call.name());
        let vm = &chosen[name];
        let part = newest(&vm.replicas, snapshot.as_deref(), call.node().view()?.now_unix_ms)?;
        let target = if is_test {
            (format!("{name}-test"), Mode::Isolated)
        } else {
            (name.to_owned(), Mode::Original)
        };
        let recovery = RecoverVm::from_replica(&db, target, part)?
            .as_reported(vm.reported(), vms.is_empty() && vm.action() == FailoverAction::Create);
        call.begin(&recovery.checked(call.node(), &db, trust == Some(true))?)
    })
}
