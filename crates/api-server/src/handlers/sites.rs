//! This cluster's part in site recovery: its state and settings, the other site's reports, and the end of tests.

use super::batches::{self, Selection};
use super::vms;
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{
    Change, Site, SiteMap, SiteMapEdit, SiteReclaim, SiteRoster, SiteSettings, StopHow, TakenVms, VmStop,
};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::site_watch::{self, START_UNANSWERED};
use csv_tasks::config::edits;
use csv_tasks::config::site_records::{TestVm, VmRecord};
use csv_tasks::config::{custody, guards};
use csv_tasks::removed::remove_vm::RemoveVm;
use csv_tasks::sites;
use csv_tasks::sites::{map, plan, reporter, roster, state};
use csv_tasks::snapshots::sets::Part;
use std::collections::BTreeSet;

/// The VMs whose disks are cloned at a time. The cluster has its own limit on concurrent starts.
pub(super) const WIDTH: usize = 16;
pub(super) const RECORDS_PER_COMMIT: usize = 64;

pub(crate) fn get(call: &Call) -> Result<Site> {
    Ok(state::of(&*call.node().db()?, &call.node().view()?))
}

pub(crate) fn edit(call: &Call, SiteSettings { start_unanswered }: SiteSettings) -> Result<Change> {
    let db = call.fresh_db()?;
    let command = start_unanswered.and_then(|is_on| START_UNANSWERED.update(&db, is_on.then_some(&true)));
    Ok(call.node().order_all(&db, command.into_iter().collect())?.into())
}

pub(crate) fn start(call: &Call) -> Result<Change> {
    let (node, view) = (call.node(), call.node().view()?);
    let has_changed = edits::apply(node, |db| Ok(guards::overriding(db, &view)))?;
    if has_changed {
        node.event(
            "resource-warning",
            format!("the VMs start without a response from the other site, as {}", call.reason()),
        );
    }
    Ok(has_changed.into())
}

pub(crate) fn forget(call: &Call) -> Result<Change> {
    let (db, host) = (call.fresh_db()?, call.name().to_owned());
    let commands = guards::forgetting(&db, &host)?;
    commands
        .chunks(RECORDS_PER_COMMIT)
        .try_for_each(|some| call.node().order_all(&db, some.to_vec()).map(drop))?;
    let untold = commands.first().and_then(|_| reporter::report_unguarded(&*call.api.node, &host).err());
    Ok(Change::from(!commands.is_empty()).with_notes(untold.map(|problem| {
        format!(
            "warning: {host} could not be told ({}), so a failover there would start the VMs a second time",
            problem.detail
        )
    })))
}

pub(crate) fn accept_roster(call: &Call, roster: SiteRoster) -> Result<TakenVms> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let has_changed = node.order_all(&db, roster::tie_breaks(&db, &roster))?;
    let db = if has_changed { node.fresh_db()? } else { db };
    // While the replicas cannot be listed, every record stays.
    let received = std::cell::LazyCell::new(|| plan::replicas(node, &db, None));
    let has_replica = |id| {
        let is_its = |part: &Part| part.label().vm.as_ref().is_some_and(|vm| vm.id == Some(id));
        received.as_ref().map_or(true, |parts| parts.iter().any(is_its))
    };
    roster::reclaimed(&db, &roster).iter().try_for_each(|(id, lost)| sites::give_up(node, *id, lost))?;
    for commands in
        roster::accept(&db, roster.clone(), node.view()?.now_unix_ms, has_replica)?.chunks(RECORDS_PER_COMMIT)
    {
        node.order_all(&db, commands.to_vec())?;
    }
    Ok(roster::reply(&*node.fresh_db()?, &roster))
}

pub(crate) fn get_map(call: &Call) -> Result<SiteMap> {
    Ok(map::of(&*call.node().db()?))
}

pub(crate) fn edit_map(call: &Call, edit: SiteMapEdit) -> Result<Change> {
    let db = call.fresh_db()?;
    let new = map::edited(map::of(&db), edit)?;
    Ok((map::of(&db) != new && call.node().replace(&db, &map::OWN, &new)?).into())
}

/// Tells each of `hosts` how the VMs are in `db`. Returns warnings, which end with `consequence`.
pub(super) fn announce(
    call: &Call,
    db: &ClusterDb,
    hosts: &BTreeSet<String>,
    consequence: &str,
) -> Vec<String> {
    let report = |host: &String| {
        let why = reporter::report_now(&*call.api.node, host, db).err()?.detail;
        Some(format!("warning: {host} could not be told ({why}), so {consequence}"))
    };
    std::thread::scope(|scope| {
        let reports = Vec::from_iter(hosts.iter().map(|host| scope.spawn(|| report(host))));
        reports.into_iter().filter_map(|report| report.join().ok()?).collect()
    })
}

pub(crate) fn remove_tests(call: &Call) -> Result<Change> {
    let db = call.fresh_db()?;
    let tests = names::machines(&db).filter(|vm| TestVm::of(&db, db.vm_id(vm)).is_some());
    let names = Vec::from_iter(tests.map(|vm| vm.name.clone()).take(batches::VMS_MAX));
    if names.is_empty() {
        return Ok(false.into());
    }
    batches::in_phases(call, format!("Remove {} test VMs", names.len()), names.clone(), move |batch| {
        batch.phase(&Selection::of(&names, WIDTH, "stopping"), &|call| {
            vms::stop(call, VmStop { how: Some(StopHow::Kill) })
        });
        batch.phase(&Selection::of(&names, WIDTH, "removing"), &|call| {
            edits::apply(call.node(), |db| Ok(edits::leaving_start_order(db, vms::named(db, call)?)))?;
            call.begin(&RemoveVm::of_test(&*call.fresh_db()?, call.name())?)
        });
        Ok(())
    })
}

/// A takeover without a transfer. The other site turns its copies off before the response, if it can be reached.
pub(crate) fn reclaim(call: &Call, SiteReclaim { vms }: SiteReclaim) -> Result<Change> {
    let db = call.fresh_db()?;
    let mut ids =
        vms.iter().map(|name| Ok(db.vm_id(edits::named_vm(&db, name)?))).collect::<Result<BTreeSet<_>>>()?;
    ids.retain(|id| custody::lost(&db, *id).is_some());
    let has_changed = call
        .node()
        .order_all(&db, ids.iter().flat_map(|id| custody::taking_over(&db, *id, None)).collect())?;
    let hosts = ids.iter().flat_map(|id| site_watch::guards(&db, *id)).collect();
    let consequence = "its copies may still run; stop them there before you start these";
    let mut warnings = announce(call, &*call.fresh_db()?, &hosts, consequence);
    warnings.extend(
        (has_changed && hosts.is_empty())
            .then(|| format!("warning: this cluster does not report to the other site, so {consequence}")),
    );
    Ok(Change::from(has_changed).with_notes(warnings))
}
