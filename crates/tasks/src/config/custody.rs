//! Whether this cluster has a VM, or another site does. Nothing here does I/O.

use super::edits::{has_neighbour, is_wanted};
use super::schedule::Plan;
use super::site_records::{Handover, Lost, Origin, VmRecord};
use crate::Result;
use csv_api_client::model::{Problem, ProblemKind, SitePlace};
use csv_cluster::db::record::Table;
use csv_cluster::db::{ClusterDb, Command, Resource};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::groups::site_watch;
use csv_types::snapshot::VmLabel;
use uuid::Uuid;

/// By a VM's ID: how often it had failed over when this cluster took it over.
pub const FAILOVER_COUNTS: Table<u32> = Table::new("vm-site.");
pub(crate) const START: &str =
    "Restore the SSH connection. If you are sure that no VM has failed over, run `csvctl site start`.";

#[must_use]
pub fn site_failovers(db: &ClusterDb, vm: Uuid) -> Option<u32> {
    FAILOVER_COUNTS.key(vm).get(db)
}

pub(crate) fn set_site_failovers(vm: Uuid, count: u32) -> Command {
    FAILOVER_COUNTS.key(vm).set(&count)
}

/// Set while another site has the VM.
#[must_use]
pub fn lost(db: &ClusterDb, vm: Uuid) -> Option<Lost> {
    Lost::of(db, vm).filter(|lost| Some(lost.site_failovers) > site_failovers(db, vm))
}

/// The commands that take a VM over from whichever site has it. `known` is the count that its replica has.
#[must_use]
pub fn taking_over(db: &ClusterDb, vm: Uuid, known: Option<u32>) -> Vec<Command> {
    let highest = known.max(site_failovers(db, vm)).max(lost(db, vm).map(|lost| lost.site_failovers));
    vec![set_site_failovers(vm, highest.unwrap_or(0).saturating_add(1)), Handover::default().stored(vm)]
}

/// The commands that give a stopped VM up, once `site` has its last state. From then on only that site can start it.
#[must_use]
pub fn releasing(db: &ClusterDb, vm: Uuid, site: &str, (set, is_failover): (Uuid, bool)) -> Vec<Command> {
    let count = site_failovers(db, vm).unwrap_or(0).saturating_add(1);
    let handover = Handover { sent: Some(set), is_failover, ..Handover::of(db, vm).unwrap_or_default() };
    vec![handover.stored(vm), Lost { is_confirmed: false, ..Lost::to(site, count) }.stored(vm)]
}

/// The commands that undo [`releasing`], if the other site has not been asked to take the VM over. The count stays, so a failover from
/// its last state still wins.
#[must_use]
pub fn unreleasing(db: &ClusterDb, vm: Uuid) -> Vec<Command> {
    vec![Lost::removed(vm), Handover { sent: None, ..Handover::of(db, vm).unwrap_or_default() }.stored(vm)]
}

/// Whether a move has stopped the VM, and has not given it up.
#[must_use]
pub fn is_stopped_for_move(db: &ClusterDb, vm: Uuid) -> bool {
    lost(db, vm).is_none() && Handover::of(db, vm).is_some_and(|handover| handover.was_online)
}

/// The command for a start of such a VM. A later move must not take it for one that is to run.
#[must_use]
pub fn restarting(db: &ClusterDb, vm: Uuid) -> Option<Command> {
    is_stopped_for_move(db, vm).then(|| Handover::default().stored(vm))
}

/// The set with the last state of a VM that was released, and has not been taken over here since.
#[must_use]
pub fn released(db: &ClusterDb, vm: Uuid) -> Option<Uuid> {
    lost(db, vm).and(Handover::of(db, vm)?.sent)
}

/// Refuses a VM that a site with this count hands over, if this cluster has taken it over since. The request may be a late one.
pub fn check_offer(db: &ClusterDb, vm: Uuid, count: Option<u32>) -> Result<()> {
    let own = site_failovers(db, vm);
    if own < count || own == count && db.vm_by_id(vm).is_none() {
        return Ok(());
    }
    let detail = format!("{} has the VM already, or has reclaimed it", db.name);
    Err(Problem::new(ProblemKind::Conflict, detail, "Remove one of the two copies."))
}

/// Whether this cluster has taken the VM over since the snapshot was taken.
#[must_use]
pub fn is_stale(db: &ClusterDb, snapshot: &VmLabel) -> bool {
    snapshot.id.and_then(|id| site_failovers(db, id)) > snapshot.site_failovers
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
    let rank = |lost: &Lost| (lost.site_failovers, lost.is_confirmed, lost.is_removed);
    let is_news = lost(db, id).is_none_or(|old| rank(&old) < rank(new));
    let stop = match has_neighbour(db, vm) {
        true => Command::ResourceOffline { name: vm.name.clone() },
        false => Command::GroupOffline {
            name: vm.group.clone(),
            reason: format!("it has failed over to {}", new.site),
        },
    };
    is_news.then(|| new.stored(id)).into_iter().chain(is_wanted(db, vm).then_some(stop)).collect()
}

/// Why another site has a VM.
#[derive(Debug)]
pub(crate) struct Absence {
    pub(crate) site: String,
    pub(crate) place: SitePlace,
    /// What follows "has" and comes before the site.
    pub(crate) what: &'static str,
    next: &'static str,
}

impl Absence {
    pub(crate) fn of(db: &ClusterDb, vm: Uuid) -> Option<Absence> {
        let (lost, handover) = (lost(db, vm)?, Handover::of(db, vm).unwrap_or_default());
        let (place, what, next) = match handover.sent {
            _ if lost.is_removed => {
                (SitePlace::Abandoned, "been removed after a move to", "Remove the copy here.")
            }
            Some(_) if !handover.is_failover => {
                (SitePlace::Returning, "been handed back to", "Repeat `csvctl site failback` here.")
            }
            Some(_) if !lost.is_confirmed => {
                (SitePlace::Sent, "been handed to", "Repeat `csvctl site failover` at that site.")
            }
            None if Origin::of(db, vm).is_some() => {
                (SitePlace::Reclaimed, "been reclaimed by", "Remove the copy here.")
            }
            Some(_) | None => (SitePlace::Away, "failed over to", "Run `csvctl site failback` at that site."),
        };
        Some(Absence { site: lost.site, place, what, next })
    }

    pub(crate) fn advice(&self, vm: &str) -> String {
        format!("{} If that site's copy is lost or unwanted, run `csvctl site reclaim {vm}` here.", self.next)
    }
}

/// Refuses a VM that another site has.
pub fn check_held(db: &ClusterDb, vm: &Resource) -> Result<()> {
    let Some(absence) = Absence::of(db, db.vm_id(vm)) else { return Ok(()) };
    let detail = format!("{} has {} {}", vm.name, absence.what, absence.site);
    Err(Problem::new(ProblemKind::Conflict, detail, &absence.advice(&vm.name)))
}

/// Refuses a start that would wait for a site which does not respond.
pub(crate) fn check_answered(db: &ClusterDb, vm: &Resource) -> Result<()> {
    let is_awaited = |host: &String| {
        site_watch::Watch::of(db, host).is_some_and(|watch| watch.is_holding && watch.is_unanswered)
    };
    let Some(host) = site_watch::guards(db, db.vm_id(vm)).into_iter().find(is_awaited) else { return Ok(()) };
    let detail = format!(
        "cannot start {}: since an outage, {host} has not confirmed that it has not failed over",
        vm.name
    );
    Err(Problem::new(ProblemKind::Conflict, detail, START))
}

pub(crate) fn check_backup(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Result<()> {
    check_held(db, vm)?;
    let Some(why) = site_watch::wait_reason(db, view, vm) else { return Ok(()) };
    Err(Problem::new(
        ProblemKind::Conflict,
        format!("cannot back up {} yet: {why}", vm.name),
        "Try again when that site has responded.",
    ))
}

/// Why a plan does not run. New snapshots of stale disks would only displace older ones.
#[must_use]
pub fn suspension(db: &ClusterDb, plan: &Plan) -> Option<String> {
    Some(format!("its VM is at {}", lost(db, plan.definition.vm_id?)?.site))
}

pub(crate) fn is_plan_awaiting(db: &ClusterDb, view: &GroupView, plan: &Plan) -> bool {
    let vm = plan.definition.spec.vm.as_ref().and_then(|name| db.resources.get(name));
    vm.is_some_and(|vm| site_watch::wait_reason(db, view, vm).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::state::alerts;
    use csv_requests::testbed::Bed;

    #[test]
    fn a_released_vm_is_shown_as_far_as_the_other_site_has_confirmed() {
        let mut bed = Bed::nodes(1);
        bed.machine("web", 1);
        let (id, set) = (bed.db.vm_id(&bed.db.resources["web"]), Uuid::from_u128(7));
        let mut place = |step: &dyn Fn(&ClusterDb) -> Vec<Command>| {
            step(&bed.db).into_iter().for_each(|command| _ = bed.ok(command));
            (Absence::of(&bed.db, id).map(|absence| absence.place), released(&bed.db, id))
        };
        assert_eq!(place(&|db| releasing(db, id, "b", (set, true))), (Some(SitePlace::Sent), Some(set)));
        assert_eq!(place(&|db| surrender(db, id, &Lost::to("b", 1))).0, Some(SitePlace::Away));
        let removed = Lost { is_removed: true, ..Lost::to("b", 1) };
        assert_eq!(place(&|db| surrender(db, id, &removed)).0, Some(SitePlace::Abandoned));
        assert_eq!(place(&|db| taking_over(db, id, None)), (None, None));
        assert_eq!(
            place(&|db| surrender(db, id, &Lost::to("b", 3))),
            (Some(SitePlace::Away), None),
            "that state is outdated"
        );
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
        taking_over(&bed.db, id, None).into_iter().for_each(|command| _ = bed.ok(command));
        assert_eq!((site_failovers(&bed.db, id), hear(&mut bed, 1)), (Some(2), (0, true)));
        assert!(alerts(&bed.db).is_empty());
        assert_eq!(hear(&mut bed, 3), (1, false));
    }
}
