//! Whether this cluster has a VM, or another site does. Nothing here does I/O.

use super::records::{Lost, Origin, VmRecord};
use crate::edits::{has_neighbour, is_active, is_wanted};
use crate::snapshots::schedule::{Plan, load};
use crate::{Result, names};
use csv_api_client::model::{Alert, AlertKind, Problem, ProblemKind, Severity};
use csv_cluster::db::{ClusterDb, Command, Resource};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::groups::site_watch::{self, WATCH_KEY, Watch};
use uuid::Uuid;

/// With a VM's ID: how often it had failed over when this cluster took it over.
const SITE_KEY: &str = "vm-site.";

#[must_use]
pub fn count_key(vm: Uuid) -> String {
    format!("{SITE_KEY}{vm}")
}

#[must_use]
pub fn site_failovers(db: &ClusterDb, vm: Uuid) -> Option<u32> {
    load(db, &count_key(vm))
}

pub(crate) fn set_site_failovers(vm: Uuid, count: u32) -> Command {
    Command::Property { key: count_key(vm), value: Some(count.to_string()) }
}

/// Set while another site has the VM.
#[must_use]
pub fn lost(db: &ClusterDb, vm: Uuid) -> Option<Lost> {
    Lost::of(db, vm).filter(|lost| Some(lost.site_failovers) > site_failovers(db, vm))
}

/// The command that takes a VM over from whichever site has it. `known` is the count that its replica has.
pub fn taking_over(db: &ClusterDb, vm: Uuid, known: Option<u32>) -> Command {
    let highest = known.max(site_failovers(db, vm)).max(lost(db, vm).map(|lost| lost.site_failovers));
    set_site_failovers(vm, highest.unwrap_or(0).saturating_add(1))
}

/// The command for a restore of a backup with that count. It takes no VM from another site.
#[must_use]
pub fn restoring(db: &ClusterDb, vm: Uuid, known: Option<u32>) -> Option<Command> {
    let count = known.max(site_failovers(db, vm)).filter(|_| lost(db, vm).is_none())?;
    Some(set_site_failovers(vm, count))
}

/// The commands that stop a VM and keep it stopped, because another site has it. None if this cluster has taken it over since.
#[must_use]
pub fn surrender(db: &ClusterDb, id: Uuid, new: &Lost) -> Vec<Command> {
    let Some(vm) = db.vm_by_id(id).filter(|_| Some(new.site_failovers) > site_failovers(db, id)) else {
        return Vec::new();
    };
    let old = lost(db, id);
    let is_news = old.as_ref().is_none_or(|old| old.site_failovers < new.site_failovers);
    let has_diverged =
        new.has_diverged || old.map_or_else(|| has_run_unreported(db, vm), |old| old.has_diverged);
    let new = Lost { has_diverged, ..new.clone() };
    let stop = match has_neighbour(db, vm) {
        true => Command::ResourceOffline { name: vm.name.clone() },
        false => Command::GroupOffline {
            name: vm.group.clone(),
            reason: format!("it has failed over to {}", new.site),
        },
    };
    is_news.then(|| new.stored(id)).into_iter().chain(is_wanted(db, vm).then_some(stop)).collect()
}

fn watches(db: &ClusterDb) -> impl Iterator<Item = Watch> {
    db.properties_with(WATCH_KEY).filter_map(|(key, _)| load(db, key))
}

/// Whether the VM may have run since a second site stopped responding.
fn has_run_unreported(db: &ClusterDb, vm: &Resource) -> bool {
    let has_changed = |since| db.groups.get(&vm.group).is_some_and(|group| group.since_unix_ms >= since);
    watches(db)
        .filter_map(|watch| watch.silent_since_unix_ms)
        .any(|since| is_active(db, vm) || has_changed(since))
}

#[must_use]
pub fn divergence(vm: &str, snapshot: &str) -> String {
    format!(
        "{vm} may have run at both sites, so a hold was put on the snapshot {snapshot} with what it wrote here"
    )
}

/// How another site has come to have a VM.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Departure {
    Failover,
    Failback,
    Reclaim,
}

impl Departure {
    fn of(db: &ClusterDb, vm: Uuid) -> Option<(String, Departure)> {
        let site = lost(db, vm)?.site;
        Some(match Origin::of(db, vm) {
            None => (site, Departure::Failover),
            Some(Origin { sent: Some(_), .. }) => (site, Departure::Failback),
            Some(_) => (site, Departure::Reclaim),
        })
    }

    /// What follows "has" and comes before the site, and what to do about `vm`.
    fn words(self, vm: &str) -> (&'static str, String) {
        let (what, next) = match self {
            Departure::Failover => ("failed over to", "Run `csvctl site failback` at that site."),
            Departure::Failback => ("been handed back to", "Repeat `csvctl site failback` here."),
            Departure::Reclaim => ("been reclaimed by", "Remove the copy here."),
        };
        (
            what,
            format!("{next} If that site's copy is lost or unwanted, run `csvctl site reclaim {vm}` here."),
        )
    }
}

/// Refuses a VM that another site has.
pub fn check_held(db: &ClusterDb, vm: &Resource) -> Result<()> {
    let Some((site, departure)) = Departure::of(db, db.vm_id(vm)) else { return Ok(()) };
    let (what, next) = departure.words(&vm.name);
    Err(Problem::new(ProblemKind::Conflict, format!("{} has {what} {site}", vm.name), &next))
}

pub(crate) fn check_backup(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Result<()> {
    check_held(db, vm)?;
    let Some(why) = site_watch::wait_reason(db, view, vm) else { return Ok(()) };
    Err(Problem::new(
        ProblemKind::Conflict,
        format!("cannot back up {} yet: {why}", vm.name),
        "Try again in a minute.",
    ))
}

/// New snapshots of stale disks would only displace older ones.
pub(crate) fn is_plan_suspended(db: &ClusterDb, plan: &Plan) -> bool {
    plan.definition.vm_id.is_some_and(|id| lost(db, id).is_some())
}

pub(crate) fn is_plan_awaiting(db: &ClusterDb, view: &GroupView, plan: &Plan) -> bool {
    let vm = plan.definition.spec.vm.as_ref().and_then(|name| db.resources.get(name));
    vm.is_some_and(|vm| site_watch::wait_reason(db, view, vm).is_some())
}

pub(crate) fn alerts(db: &ClusterDb) -> Vec<Alert> {
    let alert = |kind, subject: &str, text, next: &str| Alert {
        kind,
        subject: subject.to_owned(),
        severity: Severity::Warning,
        text,
        next: next.to_owned(),
        pending: false,
    };
    let mut away = Vec::from_iter(
        names::machines(db).filter_map(|vm| Some((Departure::of(db, db.vm_id(vm))?, vm.name.as_str()))),
    );
    away.sort();
    // An alert is identified by its site, so it describes the first kind of departure.
    let failed_over = away.chunk_by(|a, b| a.0.0 == b.0.0).map(|vms| {
        let (site, departure) = &vms[0].0;
        let same = vms.iter().filter(|(of, _)| of.1 == *departure).map(|(_, name)| *name);
        let ((what, next), names) = (departure.words("VM"), names::told(same));
        let text =
            format!("These VMs have {what} {site}, and are neither started nor backed up here: {names}");
        alert(AlertKind::VmFailedOver, site, text, &next)
    });
    let unanswered = watches(db).filter(|watch| watch.is_unanswered).map(|Watch { host, .. }| {
        let text = format!("This cluster has started its VMs after an outage, although {host} has not confirmed that they have not failed over");
        let next = "Restore the SSH connection. VMs that have failed over are stopped here as soon as it works; until then, check that site.";
        alert(AlertKind::SiteUnanswered, &host, text, next)
    });
    failed_over.chain(unanswered).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_node_tools::testbed::Bed;

    #[test]
    fn a_vm_has_diverged_if_it_ran_while_the_other_site_was_silent() {
        let has_diverged = |is_silent: bool, is_stopped: bool, stopped_ms: u64| {
            let mut bed = Bed::nodes(1);
            bed.machine("web", 1);
            let id = bed.db.vm_id(&bed.db.resources["web"]);
            let watch = Watch { silent_since_unix_ms: is_silent.then_some(100), ..Watch::default() };
            bed.db.properties.insert(format!("{WATCH_KEY}b"), serde_json::json!(watch).to_string());
            let group = bed.db.groups.get_mut("web").unwrap();
            (group.owner, group.since_unix_ms) = (group.owner.filter(|_| !is_stopped), stopped_ms);
            for count in [1, 2] {
                surrender(&bed.db, id, &Lost::to("b", count))
                    .into_iter()
                    .for_each(|command| _ = bed.ok(command));
                bed.db.properties.remove(&format!("{WATCH_KEY}b"));
            }
            lost(&bed.db, id).unwrap().has_diverged
        };
        assert!(has_diverged(true, false, 0) && has_diverged(true, true, 100));
        assert!(!has_diverged(true, true, 99) && !has_diverged(false, false, 100));
    }

    #[test]
    fn the_higher_count_has_the_vm_however_late_a_message_is() {
        let mut bed = Bed::nodes(1);
        bed.machine("web", 1);
        let id = bed.db.vm_id(&bed.db.resources["web"]);
        let hear = |bed: &mut Bed, site_failovers| {
            let commands = surrender(&bed.db, id, &Lost::to("b", site_failovers));
            let count = commands.len();
            commands.into_iter().for_each(|command| _ = bed.ok(command));
            (count, check_held(&bed.db, &bed.db.resources["web"]).is_ok())
        };
        assert_eq!(hear(&mut bed, 1), (2, false));
        assert!(!is_wanted(&bed.db, &bed.db.resources["web"]) && alerts(&bed.db).len() == 1);
        assert_eq!(hear(&mut bed, 1), (0, false));
        assert!(
            restoring(&bed.db, id, Some(1)).is_none(),
            "the other site's backup gives no right to start it"
        );
        bed.ok(taking_over(&bed.db, id, None));
        assert_eq!((site_failovers(&bed.db, id), hear(&mut bed, 1)), (Some(2), (0, true)));
        assert!(alerts(&bed.db).is_empty());
        assert_eq!(hear(&mut bed, 3), (1, false));
    }
}
