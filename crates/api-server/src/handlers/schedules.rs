//! Schedules for snapshots and their replication.

use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Patch, Problem, Retention, Schedule, ScheduleSpec};
use csv_cluster::db::ClusterDb;
use csv_file_helper::replication::Destination;
use csv_tasks::backups::back_up_vm::check_full_every;
use csv_tasks::config::custody;
use csv_tasks::config::schedule;
use csv_tasks::config::schedule::{DEFINITIONS, Definition, IN_USE, Plan, RUNS};
use csv_tasks::node::paths::by_volume;
use csv_tasks::runner::Job;
use csv_tasks::sites::replicas;
use csv_tasks::snapshots::retention;
use csv_tasks::snapshots::sets::Inventory;
use csv_tasks::vms::vm_snapshots;
use csv_tasks::{backups, volumes};
use csv_types::snapshot::{SNAPSHOTS_MAX, check_name};
use std::collections::BTreeSet;

/// A schedule has one of these fields.
const SOURCES: [&str; 5] = ["paths", "vm", "vms", "all_vms", "proxmox_guests"];
const SCHEDULES_MAX: usize = 256;
const EVERY_S_MIN: u32 = 10;
const DAY_S: u32 = 86_400;
const LISTED_VMS_MAX: usize = 500;
/// Leaves room for the time in the names of its snapshots.
const NAME_BYTES_MAX: usize = 100;

pub(crate) fn list(call: &Call) -> Result<Vec<Schedule>> {
    let db = call.node().db()?;
    Ok(Plan::all(&db).into_iter().map(|plan| plan.view(&db)).collect())
}

fn check_settings(name: &str, spec: &ScheduleSpec) -> Result<()> {
    check_name(name).map_err(Problem::invalid)?;
    let is_bounded = |rules: &Retention| rules.total() < SNAPSHOTS_MAX as u64;
    let is_kept = spec.keep > 0 && is_bounded(&spec.retention());
    let own = || [&spec.keep_replicas, &spec.keep_backups].into_iter().flatten();
    own().try_for_each(|rules| retention::time_zone(rules.time_zone.as_deref()).map(drop))?;
    let sources = [
        !spec.paths.is_empty(),
        spec.vm.is_some(),
        !spec.vms.is_empty(),
        spec.all_vms == Some(true),
        !spec.proxmox_guests.is_empty(),
    ];
    let has_copies = spec.replicate_to.is_some() || spec.backup_to.is_some();
    spec.at.as_deref().map(retention::time_of_day).transpose()?;
    retention::time_zone(spec.time_zone.as_deref())?;
    check_full_every(spec.full_every)?;
    for (is_wrong, why) in [
        (name.len() > NAME_BYTES_MAX, format!("the name of a schedule is limited to {NAME_BYTES_MAX} bytes")),
        (
            sources.iter().filter(|is_given| **is_given).count() != 1,
            "a schedule needs either paths, or a VM, or a list of VMs, or all, or guests of Proxmox VE"
                .to_owned(),
        ),
        (
            spec.vms.len().max(spec.proxmox_guests.len()) > LISTED_VMS_MAX,
            format!("a schedule lists at most {LISTED_VMS_MAX} VMs; select all, or use several schedules"),
        ),
        (
            spec.at.is_some() && spec.every_s != DAY_S,
            "a schedule runs either at an interval or at a time of day".to_owned(),
        ),
        (spec.backup_to.is_some() && sources[0], "only VMs can be backed up, not paths".to_owned()),
        (
            spec.backup_to.is_some() && sources[4],
            "guests of Proxmox VE can only be replicated; back them up with vzdump".to_owned(),
        ),
        (
            spec.verify_every_s.is_some() && !has_copies,
            "only replicas and backups can be verified".to_owned(),
        ),
        (
            spec.keep_replicas.is_some() && spec.replicate_to.is_none(),
            "counts for replicas need a destination".to_owned(),
        ),
        (
            spec.keep_backups.is_some() && spec.backup_to.is_none(),
            "counts for backups need a directory".to_owned(),
        ),
        (
            !own().all(|rules| rules.total() > 0 && is_bounded(rules)),
            format!("a schedule keeps 1 to {} replicas or backups", SNAPSHOTS_MAX - 1),
        ),
        (spec.every_s < EVERY_S_MIN, format!("the interval must be at least {EVERY_S_MIN} s")),
        (!is_kept, format!("a schedule keeps 1 to {} snapshots", SNAPSHOTS_MAX - 1)),
    ] {
        if is_wrong {
            return Err(Problem::invalid(why));
        }
    }
    Ok(())
}

fn check(call: &Call, db: &ClusterDb, spec: &mut ScheduleSpec) -> Result<()> {
    if spec.at.is_some() && spec.every_s == 0 {
        spec.every_s = DAY_S;
    }
    check_settings(call.name(), spec)?;
    spec.all_vms.take_if(|all| !*all);
    spec.backup_to = spec.backup_to.as_ref().map(|typed| backups::directory(typed)).transpose()?;
    spec.proxmox_guests.sort_unstable();
    spec.proxmox_guests.dedup();
    let paths = match &spec.vm {
        Some(name) => {
            vm_snapshots::paths(call.node(), db, names::machine(db, name).map_err(Problem::invalid)?)?
        }
        None if !spec.proxmox_guests.is_empty() => {
            csv_tasks::vms::proxmox::replica_paths(call.node(), &spec.proxmox_guests, false)?
        }
        None => spec.paths.clone(),
    };
    let mut needed: Vec<String> = by_volume(call.node(), db, &paths)?.into_keys().collect();
    check_destinations(db, spec, &mut needed)?;
    let Inventory { capable, unavailable, .. } = Inventory::read(call.node(), db, None, call.name(), false);
    match needed.iter().find(|volume| !capable.contains(volume) && !unavailable.contains_key(*volume)) {
        Some(volume) => Err(Problem::new(
            ProblemKind::Conflict,
            format!("{volume} cannot have snapshots"),
            "Move the files to a new volume.",
        )),
        None => Ok(()),
    }
}

/// Gives the volumes their stored names. `needed` has those of the originals, and gets the destinations in this cluster.
fn check_destinations(db: &ClusterDb, spec: &mut ScheduleSpec, needed: &mut Vec<String>) -> Result<()> {
    let is_of_vms = spec.vm.is_some() || spec.has_members();
    if !spec.map_volumes.is_empty() && (!is_of_vms || spec.replicate_to.is_none()) {
        return Err(Problem::invalid("only a schedule that replicates VMs can map volumes"));
    }
    let Some(typed) = &mut spec.replicate_to else { return Ok(()) };
    if needed.len() > 1 && !is_of_vms {
        return Err(Problem::invalid(
            "only the paths of one volume can be replicated; use a schedule for each",
        ));
    }
    let Destination { host, .. } = typed.parse().map_err(Problem::invalid)?;
    let stored = |to: &String| match &host {
        Some(_) => Ok(to.clone()),
        None => Ok::<_, Problem>(volumes::named(db, to)?.name.clone()),
    };
    *typed = stored(typed)?;
    for (from, to) in std::mem::take(&mut spec.map_volumes) {
        if to.parse::<Destination>().map_err(Problem::invalid)?.host.is_some() {
            return Err(Problem::invalid(format!("map {from} to the name of a volume, without a host")));
        }
        spec.map_volumes.insert(volumes::named(db, &from)?.name.clone(), stored(&to)?);
    }
    let local = spec.replicate_to.iter().chain(spec.map_volumes.values()).filter(|_| host.is_none());
    if let Some(volume) = local.clone().find(|to| needed.contains(to)).or(spec
        .map_volumes
        .iter()
        .find(|(from, to)| host.is_none() && from == to)
        .map(|(from, _)| from))
    {
        return Err(Problem::invalid(format!("{volume} holds the originals; replicate to another volume")));
    }
    needed.extend(local.cloned());
    Ok(())
}

fn check_room(schedules: usize) -> Result<()> {
    if schedules < SCHEDULES_MAX {
        return Ok(());
    }
    Err(Problem::conflict(format!("the cluster already has {SCHEDULES_MAX} schedules")))
}

pub(crate) fn put(call: &Call, spec: ScheduleSpec) -> Result<Change> {
    save(call, &*call.fresh_db()?, spec, false)
}

pub(crate) fn patch(call: &Call, patch: Patch) -> Result<Change> {
    let db = call.fresh_db()?;
    let before = Plan::named(&db, call.name()).map(|plan| plan.definition.spec);
    let keeps_source = before.is_some() && !SOURCES.iter().any(|field| patch.0.contains_key(*field));
    save(call, &db, patched(before, patch)?, keeps_source)
}

/// A setting that the patch replaces or makes pointless is cleared with it.
fn patched(before: Option<ScheduleSpec>, mut patch: Patch) -> Result<ScheduleSpec> {
    let is_new = before.is_none();
    let mut base = before.unwrap_or_default();
    if SOURCES.iter().any(|field| patch.sets(field)) {
        (base.paths, base.vm, base.vms, base.all_vms, base.proxmox_guests) = Default::default();
    }
    if patch.sets("at") || patch.sets("every_s") {
        (base.at, base.every_s) = (None, 0);
    }
    let apply = |patch: &Patch| crate::body::read::<ScheduleSpec>(patch.apply(&base));
    let spec = apply(&patch)?;
    let (has_replicas, has_backups) = (spec.replicate_to.is_some(), spec.backup_to.is_some());
    for (field, has_use, needs) in [
        ("keep_replicas", has_replicas, "a destination for replicas"),
        ("map_volumes", has_replicas, "a destination for replicas"),
        ("keep_backups", has_backups, "a directory for backups"),
        ("full_every", has_backups, "a directory for backups"),
        ("verify_every_s", has_replicas || has_backups, "replicas or backups"),
        (
            "verify_mibps",
            (has_replicas || has_backups) && spec.verify_every_s.is_some(),
            "an interval for verification",
        ),
    ] {
        match (has_use, patch.sets(field)) {
            (true, _) => {}
            (false, true) => {
                return Err(Problem::invalid(format!("{} needs {needs}", field.replace('_', " "))));
            }
            (false, false) => patch.clear(field),
        }
    }
    let mut spec = apply(&patch)?;
    if is_new && !patch.sets("keep") {
        // With counts for all its other copies, a schedule needs only its newest snapshot.
        let is_counted =
            (has_replicas, has_backups) == (spec.keep_replicas.is_some(), spec.keep_backups.is_some());
        if spec.retention().total() == 0 && !(is_counted && (has_replicas || has_backups)) {
            return Err(Problem::invalid(
                "a new schedule needs the number of snapshots to keep, or a count for periods such as days",
            ));
        }
        spec.keep = 1;
    }
    if is_new && spec.every_s == 0 && spec.at.is_none() {
        return Err(Problem::invalid("a new schedule needs an interval or a time of day"));
    }
    Ok(spec)
}

/// With `keeps_source`, it stays with the same VMs, also if one was removed or another has taken its name.
fn save(call: &Call, db: &ClusterDb, mut spec: ScheduleSpec, keeps_source: bool) -> Result<Change> {
    let (node, name) = (call.node(), call.name());
    check(call, db, &mut spec)?;
    let before = Plan::named(db, name).map(|plan| plan.definition);
    let (vm_id, vm_ids) = match before.as_ref().filter(|_| keeps_source) {
        Some(before) => (before.vm_id, before.vm_ids.clone()),
        None => {
            let named = |name: &String| Ok(names::machine(db, name).map_err(Problem::invalid)?.name.clone());
            spec.vms = Vec::from_iter(spec.vms.iter().map(named).collect::<Result<BTreeSet<_>>>()?);
            let vm_id = spec.vm.as_ref().and_then(|name| db.resources.get(name)).and_then(|vm| vm.id);
            (vm_id, spec.vms.iter().map(|name| db.vm_id(&db.resources[name])).collect())
        }
    };
    match (call.exists()?, &before) {
        (Some(false), Some(_)) => return Err(Problem::conflict(format!("schedule {name} already exists"))),
        (Some(true), None) => return Err(Problem::not_found(format!("there is no schedule {name:?}"))),
        (_, None) => check_room(Plan::all(db).len())?,
        _ => {}
    }
    let id = before.as_ref().map_or_else(|| Some(uuid::Uuid::new_v4()), |before| before.id);
    let since = before
        .filter(|before| {
            (&before.spec.replicate_to, &before.spec.backup_to) == (&spec.replicate_to, &spec.backup_to)
        })
        .map(|before| before.since_unix_ms);
    let definition =
        Definition { id, vm_id, vm_ids, spec, since_unix_ms: since.unwrap_or(node.view()?.now_unix_ms) };
    node.store(&IN_USE, &true)?;
    Ok(node.replace(db, &DEFINITIONS.key(name), &definition)?.into())
}

/// Begins an interval now, and follows its work.
pub(crate) fn run(call: &Call) -> Result<Change> {
    let name = call.name().to_owned();
    let find = move |db: &ClusterDb| {
        Plan::named(db, &name).ok_or_else(|| Problem::not_found(format!("there is no schedule {name:?}")))
    };
    // Snapshots are named after the second in which their interval begins.
    let (plan, run_unix_ms) =
        (find(&*call.fresh_db()?)?, (call.node().view()?.now_unix_ms + 1).next_multiple_of(1000));
    call.node().store(&RUNS.key(&plan.name), &run_unix_ms)?;
    let job = Job { title: format!("Run schedule {}", plan.name), can_cancel: true, ..Job::default() };
    call.watch(job, move |_, task| {
        loop {
            let db = task.node().db()?;
            let outcome = |member: &Plan| {
                let outcome =
                    custody::suspension(&db, member).map(Err).or_else(|| member.outcome_of_run(run_unix_ms));
                outcome.map(|outcome| outcome.map_err(|why| member.about(&why)))
            };
            let all = Vec::from_iter(find(&db)?.members(&db, None).iter().map(outcome));
            let (done, count) = (all.iter().flatten().count(), all.len());
            if done == count {
                let failed = Vec::from_iter(all.into_iter().flatten().filter_map(std::result::Result::err));
                let detail = format!("{} of {count} have failed:\n{}", failed.len(), failed.join("\n"));
                let failure = Problem::new(
                    ProblemKind::Conflict,
                    detail,
                    "Fix the causes; the schedule retries automatically.",
                );
                return if failed.is_empty() { Ok(()) } else { Err(failure) };
            }
            task.show(format!("{done} of {count} done"), u8::try_from(done * 100 / count).ok());
            task.node().check_wanted()?;
            std::thread::sleep(csv_tasks::LOOK_EVERY);
        }
    })
}

/// Its snapshots are kept.
pub(crate) fn remove(call: &Call) -> Result<Change> {
    let db = call.fresh_db()?;
    let commands = schedule::removing(&db, call.name())
        .into_iter()
        .chain(replicas::forget_differences(&db, call.name()));
    Ok(call.node().order_all(&db, commands.collect())?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn edit(before: Option<&ScheduleSpec>, patch: Value) -> std::result::Result<ScheduleSpec, String> {
        patched(before.cloned(), serde_json::from_value(patch).unwrap()).map_err(|problem| problem.detail)
    }

    #[test]
    fn an_edit_changes_only_what_it_names() {
        let new = json!({ "all_vms": true, "at": "02:30", "keep": 30, "backup_to": "/b", "full_every": 7, "verify_every_s": 60 });
        let old = edit(None, new).unwrap();
        let after = |patch| edit(Some(&old), patch);
        assert_eq!(after(json!({})), Ok(old.clone()));
        assert_eq!(
            after(json!({ "keep_weekly": 8 })),
            Ok(ScheduleSpec { keep_weekly: Some(8), ..old.clone() })
        );
        let other =
            ScheduleSpec { vm: Some("a".into()), all_vms: None, at: None, every_s: 60, ..old.clone() };
        assert_eq!(after(json!({ "vm": "a", "every_s": 60 })), Ok(other));
        let plain = ScheduleSpec { backup_to: None, full_every: None, verify_every_s: None, ..old.clone() };
        assert_eq!(after(json!({ "backup_to": null })), Ok(plain));
        assert!(after(json!({ "backup_too": null })).unwrap_err().contains("backup_too"));
        assert!(after(json!({ "keep": null })).unwrap_err().contains("keep"));
        assert!(after(json!({ "keep_replicas": { "keep": 2 } })).unwrap_err().contains("destination"));
    }

    #[test]
    fn a_new_schedule_needs_a_time_and_counts_for_all_its_copies() {
        let keep = |patch| edit(None, patch).map(|spec| spec.keep);
        assert_eq!(keep(json!({ "every_s": 60, "keep_daily": 7 })), Ok(1));
        assert_eq!(keep(json!({ "every_s": 60, "backup_to": "/b", "keep_backups": { "keep": 9 } })), Ok(1));
        assert!(keep(json!({ "every_s": 60, "backup_to": "/b" })).unwrap_err().contains("to keep"));
        assert!(keep(json!({ "every_s": 60 })).unwrap_err().contains("to keep"));
        assert!(keep(json!({ "keep": 3 })).unwrap_err().contains("interval"));
    }

    #[test]
    fn settings_beyond_their_limits_are_refused() {
        let check = |name_bytes, every_s, keep| {
            let spec = ScheduleSpec { vm: Some("vm".into()), every_s, keep, ..ScheduleSpec::default() };
            check_settings(&"x".repeat(name_bytes), &spec).map_err(|problem| problem.detail)
        };
        check(100, 10, 16_383).unwrap();
        check_room(255).unwrap();
        assert!(check_room(256).unwrap_err().detail.contains("256 schedules"));
        assert!(check(101, 10, 1).unwrap_err().contains("100 bytes"));
        assert!(check(1, 9, 1).unwrap_err().contains("10 s"));
        assert!(check(1, 10, 16_384).unwrap_err().contains("16383"));
    }
}
