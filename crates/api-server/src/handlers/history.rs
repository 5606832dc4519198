//! The history of VMs and volumes, added up from what each node has recorded.

use super::vms;
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::{
    LoadMetric, Mark, Period, Problem, RankedVm, Ranking, RankingQuery, Sample, Timeline, VmHistory,
    VmSample, VolumeHistory, VolumeSpace,
};
use csv_cluster::db::{ClusterDb, Node, Resource};
use csv_history::{DAYS_MAX, Query, Record, Reply, combine, minute_of};
use csv_requests::request;
use csv_tasks::volumes;
use std::ops::RangeInclusive;
use uuid::Uuid;

const SAMPLES_MAX: u32 = 360;
const HOUR_S: u32 = 3600;

fn minutes(call: &Call, Period { last_s, until_unix_ms }: Period) -> Result<RangeInclusive<u32>> {
    let last_s = last_s.unwrap_or(HOUR_S);
    if !(1..=DAYS_MAX * 24 * HOUR_S).contains(&last_s) {
        return Err(Problem::invalid(format!(
            "the history covers up to {DAYS_MAX} days, so it has no period of {last_s} s"
        )));
    }
    let end = until_unix_ms.unwrap_or(call.node().view()?.now_unix_ms);
    Ok(minute_of(end.saturating_sub(u64::from(last_s) * 1000))..=minute_of(end))
}

/// Also returns the nodes that have not responded.
fn gather(call: &Call, db: &ClusterDb, query: &Query) -> Result<(Reply, Vec<String>)> {
    let me = call.node().view()?.me;
    let ask = |node: &Node| {
        if node.id == me {
            call.node().ledger().history.answer(query).ok()
        } else {
            call.node().ask(request::History { node: node.id, query: query.clone() }).ok()
        }
    };
    let (mut all, mut silent) = (Vec::new(), Vec::new());
    std::thread::scope(|scope| {
        for (node, thread) in Vec::from_iter(db.nodes.values().map(|node| (node, scope.spawn(|| ask(node)))))
        {
            match thread.join().ok().flatten() {
                Some(reply) => all.push(reply),
                None => silent.push(node.name.clone()),
            }
        }
    });
    Ok((combine(all), silent))
}

fn of(call: &Call, db: &ClusterDb, id: Uuid, period: Period) -> Result<(Timeline, Vec<Record>)> {
    let minutes = minutes(call, period)?;
    let step_minutes = (minutes.end() - minutes.start()).div_ceil(SAMPLES_MAX).max(1);
    // The steps stay the same from one request to the next.
    let (first, last) = (minutes.start() - minutes.start() % step_minutes, *minutes.end());
    let query = Query { ids: vec![id], minutes: Some(first..=last), step_minutes, peak_of: LoadMetric::Cpu };
    let (mut reply, silent_nodes) = gather(call, db, &query)?;
    let records = Vec::from_iter(reply.remove(&id).unwrap_or_default().steps.into_values());
    let marks = records
        .iter()
        .flat_map(|record| record.marks().map(|kind| Mark { at_unix_ms: record.unix_ms(), kind }))
        .collect();
    let (from_unix_ms, until_unix_ms) = (u64::from(first) * 60_000, (u64::from(last) + 1) * 60_000);
    Ok((Timeline { from_unix_ms, until_unix_ms, step_s: step_minutes * 60, marks, silent_nodes }, records))
}

pub(crate) fn of_vm(call: &Call) -> Result<VmHistory> {
    let db = call.node().db()?;
    let (timeline, records) = of(call, &db, db.vm_id(vms::named(&db, call)?), call.query()?)?;
    let sample = |record: &Record| Some(VmSample { at_unix_ms: record.unix_ms(), rates: record.rates()? });
    Ok(VmHistory { timeline, samples: records.iter().filter_map(sample).collect() })
}

fn volume_during(call: &Call, period: Period) -> Result<VolumeHistory> {
    let db = call.node().db()?;
    let (timeline, records) = of(call, &db, volumes::named(&db, call.name())?.id.0, period)?;
    Ok(VolumeHistory { timeline, samples: records.iter().filter_map(Record::sample).collect() })
}

pub(crate) fn of_volume(call: &Call) -> Result<VolumeHistory> {
    volume_during(call, call.query()?)
}

pub(crate) fn last_hour(call: &Call) -> Result<Vec<Sample>> {
    Ok(volume_during(call, Period::default())?.samples)
}

pub(crate) fn ranking(call: &Call) -> Result<Ranking> {
    let (db, RankingQuery { sort, last_s, until_unix_ms }) = (call.node().db()?, call.query()?);
    let is_past = last_s.is_some() || until_unix_ms.is_some();
    let minutes = is_past.then(|| minutes(call, Period { last_s, until_unix_ms })).transpose()?;
    let (ids, peak_of) = (names::machines(&db).map(|vm| db.vm_id(vm)).collect(), sort.unwrap_or_default());
    let (reply, silent_nodes) = gather(call, &db, &Query { ids, minutes, step_minutes: u32::MAX, peak_of })?;
    let ranked = |vm: &Resource| {
        let series = reply.get(&db.vm_id(vm))?;
        let node = db.groups.get(&vm.group)?.owner.map(|owner| db.node_name(owner));
        let (rates, (peak, peak_unix_ms)) = (series.steps.values().next()?.rates()?, series.peak);
        Some(RankedVm { vm: vm.name.clone(), node, rates, peak, peak_unix_ms })
    };
    let mut vms = Vec::from_iter(names::machines(&db).filter_map(ranked));
    vms.sort_by(|a, b| b.rates.of(peak_of).total_cmp(&a.rates.of(peak_of)));
    Ok(Ranking { vms, silent_nodes })
}

pub(crate) fn space(call: &Call) -> Result<VolumeSpace> {
    let db = call.node().db()?;
    csv_tasks::space::of_volume(call.node(), &db, volumes::named(&db, call.name())?)
}
