//! Lets the copies of a removed VM expire as if its schedules still made new ones. Each whole interval and period takes one from
//! the counts. They are counted as they are seen, so a clock that jumps or a cluster that was off costs only one.

use super::copies::{Copies, Search, is_own};
use super::remote;
use crate::backups;
use crate::config::backup_state::SNAPSHOT_MARK;
use crate::config::guards::second_site;
use crate::config::removal::Elapsed;
use crate::config::removal::Removal;
use crate::config::schedule::Plan;
use crate::config::site_records::VmRecord;
use crate::runner::Job;
use crate::snapshots::replica_set::{ReplicaSet, set_of};
use crate::snapshots::retention;
use crate::snapshots::retention::Dated;
use crate::snapshots::sets;
use crate::snapshots::sets::Part;
use crate::{Result, Running};
use csv_api_client::model::{Retention, ScheduleRetention};
use csv_cluster::db::{Claim, ClusterDb};
use csv_file_helper::backup::Listed;
use csv_types::snapshot::Owner;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

impl Elapsed {
    fn advanced(&self, plan: &Plan, now_unix_ms: u64) -> Result<Elapsed> {
        let (slot_unix_ms, zone) =
            (plan.slot(now_unix_ms), retention::time_zone(plan.definition.spec.time_zone.as_deref())?);
        let [before, now] = [self.slot_unix_ms, slot_unix_ms].map(|at| retention::periods_of(at, &zone));
        Ok(Elapsed {
            slot_unix_ms,
            intervals: self.intervals.saturating_add((slot_unix_ms > self.slot_unix_ms).into()),
            periods: std::array::from_fn(|at| self.periods[at].saturating_add((now[at] > before[at]).into())),
        })
    }

    /// What is left of `rules`. The interval and the periods of the removal are not whole, and do not count.
    fn remaining(&self, rules: Retention) -> Retention {
        let less = |count: u32, begun: u32| count.saturating_sub(begun.saturating_sub(1));
        let [keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly] =
            std::array::from_fn(|at| less(rules.periods()[at].1, self.periods[at]));
        let keep = less(rules.keep.max(1), self.intervals);
        Retention { keep, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly, ..rules }
    }
}

/// True if the record of a removal needs [`run`].
pub(crate) fn is_due(db: &ClusterDb, now_unix_ms: u64) -> bool {
    let slots = std::cell::LazyCell::new(|| {
        BTreeMap::from_iter(Plan::all(db).into_iter().map(|plan| (plan.name.clone(), plan.slot(now_unix_ms))))
    });
    let has_advanced = |(name, elapsed): (&String, &Elapsed)| slots.get(name) != Some(&elapsed.slot_unix_ms);
    Removal::all(db)
        .into_iter()
        .any(|(_, removal)| removal.schedules.is_none_or(|all| all.iter().any(has_advanced)))
}

pub(crate) fn job() -> Job {
    let claims = vec![Claim::activity("the expiry of the copies of removed VMs")];
    Job {
        title: "Expire the copies of removed VMs".to_owned(),
        can_cancel: true,
        claims,
        is_routine: true,
        ..Job::default()
    }
}

/// The sets among the snapshots or the replicas of one series that `rules` do not keep.
pub(super) fn expired<'a>(
    series: impl Iterator<Item = &'a Part>,
    rules: &Retention,
) -> Result<BTreeSet<Uuid>> {
    let mut all = ReplicaSet::all(series.cloned().collect());
    all.retain(|set| !set.parts.iter().any(|part| part.snapshot.is_held));
    let dated = |set: &ReplicaSet| Dated {
        unix_ms: set.label().created_unix_ms,
        is_good: if set.label().is_received {
            set.is_complete()
        } else {
            sets::check_complete(&set.parts).is_ok()
        } && !set.parts.iter().any(|part| part.snapshot.has_lost_files),
    };
    let kept = retention::kept_exactly(rules, &Vec::from_iter(all.iter().map(dated)))?;
    Ok(all.iter().zip(kept).filter(|(_, is_kept)| !is_kept).map(|(set, _)| set_of(set.label())).collect())
}

fn is_by(plan: &Plan, owner: Option<&Owner>) -> bool {
    owner.is_some_and(|owner| owner.is(&plan.owner))
}

fn is_base(plan: &Plan, part: &Part) -> bool {
    let label = part.label();
    label.schedule.as_ref().is_some_and(|name| name.starts_with(SNAPSHOT_MARK))
        && is_by(plan, label.owner.as_ref())
}

/// One removed VM during a run.
struct Expiring {
    id: Uuid,
    copies: Copies,
    /// What is recorded afterwards.
    next: Removal,
    /// Of each schedule, by its name.
    elapsed: BTreeMap<String, Elapsed>,
    /// The schedules that have copies, or may have.
    open: BTreeSet<String>,
}

impl Expiring {
    fn new(id: Uuid, copies: Copies, plans: &[Plan], now_unix_ms: u64) -> Option<Expiring> {
        let next = copies.removal.clone()?;
        let of = |plan: &Plan| {
            let first = Elapsed { slot_unix_ms: plan.slot(now_unix_ms), ..Elapsed::default() };
            let elapsed = next.schedules.as_ref().and_then(|all| all.get(&plan.name)).unwrap_or(&first);
            // Without its time zone, the schedule's own runs raise an alert.
            let unchanged = |_| Elapsed { slot_unix_ms: first.slot_unix_ms, ..elapsed.clone() };
            (plan.name.clone(), elapsed.advanced(plan, now_unix_ms).unwrap_or_else(unchanged))
        };
        Some(Expiring { id, elapsed: plans.iter().map(of).collect(), next, copies, open: BTreeSet::new() })
    }

    /// After a failure, every schedule looks again in its next interval.
    fn leave_open(&mut self) {
        self.open.extend(self.elapsed.keys().cloned());
    }

    fn expire_parts(&mut self, task: &Running, plan: &Plan, search: &Search) -> Result<()> {
        let (spec, elapsed) = (&plan.definition.spec, &self.elapsed[&plan.name]);
        let is_in =
            |part: &Part, is_received| plan.has_made(part.label()) && part.label().is_received == is_received;
        for (is_received, rules) in [(false, spec.retention()), (true, spec.replica_retention())] {
            let series = || self.copies.parts.iter().filter(|part| is_in(part, is_received));
            // A set with a part on an unavailable volume would count as incomplete.
            let is_partly_listed =
                |part: &Part| part.label().volumes.iter().any(|of| search.unlisted.contains_key(of));
            if series().any(is_partly_listed) {
                continue;
            }
            let gone = expired(series(), &elapsed.remaining(rules))?;
            let goes = |part: &Part| is_in(part, is_received) && gone.contains(&set_of(part.label()));
            self.copies.delete_parts(task, self.id, goes)?;
        }
        // The base of its backups counts as its newest snapshot.
        if elapsed.remaining(spec.retention()).total() == 0 {
            self.copies
                .delete_parts(task, self.id, |part| is_base(plan, part) && !part.label().is_received)?;
        }
        let is_left = self.copies.parts.iter().any(|part| plan.has_made(part.label()) || is_base(plan, part));
        self.open.extend(is_left.then(|| plan.name.clone()));
        Ok(())
    }

    fn expire_backups(&mut self, task: &Running, db: &ClusterDb, plan: &Plan) -> Result<()> {
        let rules = self.elapsed[&plan.name].remaining(plan.definition.spec.backup_retention());
        let is_in =
            |listed: &&Listed| is_own(db, listed) && is_by(plan, backups::view(listed).owner.as_ref());
        let mut gone = BTreeSet::new();
        for shelf in self.copies.shelves.values() {
            let series = Vec::from_iter(shelf.iter().filter(is_in).filter(|listed| !listed.is_held));
            let dropped = crate::backups::backup_retention::dropped(&series, |dated| {
                retention::kept_exactly(&rules, dated)
            })?;
            gone.extend(dropped.into_iter().cloned());
        }
        self.copies.delete_backups(task, self.id, |listed| gone.contains(&listed.name))?;
        self.open.extend(self.copies.shelves.values().flatten().find(is_in).map(|_| plan.name.clone()));
        Ok(())
    }

    fn expire_here(&mut self, task: &Running, db: &ClusterDb, plans: &[Plan], search: &Search) -> Result<()> {
        for plan in plans {
            self.expire_parts(task, plan, search)?;
            self.expire_backups(task, db, plan)?;
        }
        let read = self.next.directories.iter().filter(|directory| !search.unread.contains_key(*directory));
        let clear = self.copies.remove_shelves(task, self.id, read)?;
        self.next.directories.retain(|directory| !clear.contains(directory));
        Ok(())
    }

    /// What the schedules still keep at another site.
    fn retention_at(&self, host: &String, plans: &[Plan]) -> Vec<ScheduleRetention> {
        let of = |plan: &Plan| ScheduleRetention {
            owner: plan.owner.clone(),
            retention: self.elapsed[&plan.name].remaining(plan.definition.spec.replica_retention()),
        };
        let is_meant = |plan: &&Plan| {
            second_site(plan).as_ref() == Some(host)
                || self.next.schedules.as_ref().is_some_and(|all| all.contains_key(&plan.name))
        };
        plans.iter().filter(is_meant).map(of).collect()
    }

    fn record(mut self, task: &Running, db: &ClusterDb, search: &Search) -> Result<()> {
        self.elapsed.retain(|name, _| self.open.contains(name));
        let Removal { hosts, directories, .. } = &self.next;
        let has_copies = !(self.copies.parts.is_empty() && hosts.is_empty() && directories.is_empty());
        let next = Removal { schedules: Some(self.elapsed), ..self.next };
        let next = Some(next).filter(|_| has_copies || !search.unlisted.is_empty());
        // A purge, or a restore and another removal, may have come between.
        if Removal::of(db, self.id) == self.copies.removal && next != self.copies.removal {
            let command = next.map_or(Removal::removed(self.id), |next| next.stored(self.id));
            task.node().order_unless_changed(db, &[Removal::key(self.id).name()], vec![command])?;
        }
        Ok(())
    }
}

/// What fails for one VM or site is noted, and tried again in the next interval.
pub(crate) fn run(task: &Running) -> Result<()> {
    let (mut search, db, now_unix_ms) =
        (Search::run(task, Vec::new())?, task.node().fresh_db()?, task.node().view()?.now_unix_ms);
    for (id, _) in Removal::all(&db).into_iter().filter(|(id, _)| db.vm_by_id(*id).is_some()) {
        task.node().order_unless_changed(&db, &[Removal::key(id).name()], vec![Removal::removed(id)])?;
    }
    let mut plans = Plan::all(&db);
    plans.retain(|plan| plan.definition.spec.vm.is_some() || plan.definition.spec.has_members());
    let found = std::mem::take(&mut search.vms).into_iter();
    let mut vms =
        Vec::from_iter(found.filter_map(|(id, copies)| Expiring::new(id, copies, &plans, now_unix_ms)));
    for vm in &mut vms {
        let failure = vm.expire_here(task, &db, &plans, &search).err().map(|problem| problem.detail);
        task.check_wanted()?;
        for why in failure.into_iter().chain(search.unknown(&vm.copies)) {
            task.note([format!("warning: copies of {} may not have expired: {why}", vm.copies.name)]);
            vm.leave_open();
        }
    }
    for host in BTreeSet::from_iter(vms.iter().flat_map(|vm| vm.next.hosts.clone())) {
        expire_at(task, &host, &plans, &mut vms);
    }
    let db = task.node().fresh_db()?;
    vms.into_iter().try_for_each(|vm| vm.record(task, &db, &search))
}

fn expire_at(task: &Running, host: &String, plans: &[Plan], vms: &mut [Expiring]) {
    let mut there = Vec::from_iter(vms.iter_mut().filter(|vm| vm.next.hosts.contains(host)));
    let reply = remote::request(
        task,
        host,
        there.iter().map(|vm| (vm.id, Some(vm.retention_at(host, plans)))).collect(),
    );
    task.note(
        reply
            .as_ref()
            .err()
            .map(|problem| format!("warning: no replicas have expired at {host}: {}", problem.detail)),
    );
    for vm in &mut there {
        match reply.as_ref().ok().and_then(|all| all.get(&vm.id)) {
            Some(left) if left.remaining == 0 => vm.next.hosts.retain(|other| other != host),
            Some(left) => vm.open.extend(left.schedules.iter().cloned()),
            None => vm.leave_open(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::schedule::tests::hourly;

    const HOUR_MS: u64 = 3_600_000;

    /// The counts that are left of 2 and 3 daily ones, after looks at these hours.
    fn left_after(hours: impl IntoIterator<Item = u64>) -> (u32, u32) {
        let look = |elapsed: Elapsed, hour| elapsed.advanced(&hourly(), hour * HOUR_MS).unwrap();
        let elapsed =
            hours.into_iter().fold(Elapsed { slot_unix_ms: 5 * HOUR_MS, ..Elapsed::default() }, look);
        let left = elapsed.remaining(Retention { keep_daily: 3, ..Retention::newest(2) });
        (left.keep, left.keep_daily)
    }

    #[test]
    fn only_whole_intervals_and_periods_count() {
        assert_eq!([5, 6, 7, 8].map(|last| left_after(5..=last)), [(2, 3), (2, 3), (1, 3), (0, 3)]);
        assert_eq!([47, 48, 95, 96].map(|last| left_after(5..=last).1), [3, 2, 1, 0]);
    }

    #[test]
    fn a_wrong_clock_expires_nothing() {
        assert_eq!(left_after([100_000, 100_000, 5, 5]), (2, 3));
    }
}
