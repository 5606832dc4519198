//! The alerts about schedules, replicas and backups.

use crate::config::backup_state;
use crate::config::schedule::Plan;
use crate::node::names;
use crate::sites::replicas;
use csv_api_client::model::{Alert, AlertKind, Severity};
use csv_api_client::text::rfc3339;
use csv_cluster::db::ClusterDb;

/// A replica lags when it is older than two intervals and this, and a backup is missed after one and a half.
const MARGIN_MS: u64 = 5 * 60_000;
/// How long a new VM may lack its files without an alert.
const FILES_MARGIN_MS: u64 = 60 * 60_000;
const RETRIES: &str = "Fix the cause; the schedule retries automatically.";

fn alert(kind: AlertKind, subject: &str, text: String, next: &str) -> Alert {
    let severity = if kind == AlertKind::CopyDamaged { Severity::Error } else { Severity::Warning };
    Alert { kind, subject: subject.to_owned(), severity, text, next: next.to_owned(), pending: false }
}

/// Why the schedule's snapshots or replicas fail, and what to do about it.
fn failure(db: &ClusterDb, plan: &Plan) -> Option<(String, &'static str)> {
    let (name, spec) = (&plan.name, &plan.definition.spec);
    let wanted = [true, spec.replicate_to.is_some(), spec.backup_to.is_some()];
    if !db.has_room_for_property()
        && plan
            .keys
            .names()
            .into_iter()
            .zip(wanted)
            .any(|(key, is_wanted)| is_wanted && !db.properties.contains_key(key))
    {
        let text = format!(
            "Schedule {name} cannot record its work, because the cluster database has too many properties"
        );
        Some((text, "Remove some schedules."))
    } else if let Some(why) = &plan.progress.error {
        Some((format!("Schedule {name} cannot take or prune its snapshots: {}", plan.about(why)), RETRIES))
    } else if plan.progress.has_emptied {
        let next = "If the files have moved, give the schedule their new paths. Otherwise delete its earlier snapshots, which are kept until then.";
        Some((format!("The newest snapshot of schedule {name} has next to none of its earlier data"), next))
    } else {
        let why = plan.about(plan.replica.error.as_ref()?);
        Some((format!("Schedule {name} cannot replicate to {}: {why}", plan.replica.target), RETRIES))
    }
}

fn of_member(db: &ClusterDb, plan: &Plan, now_unix_ms: u64) -> Vec<Alert> {
    let (name, spec, mut alerts) = (&plan.name, &plan.definition.spec, Vec::new());
    let is_awaited = plan.progress.lacks_files
        && plan.progress.first_unix_ms.is_some_and(|at| at.abs_diff(now_unix_ms) < FILES_MARGIN_MS);
    let mut raise = |kind, text: String, next: &str| alerts.push(alert(kind, name, text, next));
    if is_awaited || crate::config::custody::suspension(db, plan).is_some() {
        return alerts;
    }
    if let Some((text, next)) = failure(db, plan) {
        raise(AlertKind::SnapshotFailed, text, next);
    }
    let unfrozen_backup = plan
        .backups
        .as_ref()
        .filter(|_| spec.backup_to.is_some())
        .and_then(|own| own.state.unfrozen.as_ref());
    if let Some(note) = plan.progress.unfrozen.as_ref().or(unfrozen_backup) {
        let text = format!("The newest copy of schedule {name} is not frozen: {}", plan.about(note));
        let next = "Check the guest agent and its freeze hooks. For a guest without an agent, set guest_agent=false.";
        raise(AlertKind::CopyNotFrozen, text, next);
    }
    // A new VM is due from its first snapshot on.
    let joined = plan.progress.first_unix_ms.or(spec.has_members().then_some(now_unix_ms));
    let age_ms = |last: Option<u64>| {
        now_unix_ms.saturating_sub(last.unwrap_or(plan.definition.since_unix_ms.max(joined.unwrap_or(0))))
    };
    let state = |last: Option<u64>, none: &str, error: Option<&String>| {
        let of = spec
            .vm
            .as_ref()
            .filter(|_| spec.has_members())
            .map(|vm| format!(" for {vm}"))
            .unwrap_or_default();
        let when = last.map_or(none.to_owned(), |at| format!("is from {}", rfc3339(at / 1000 * 1000)));
        format!("{when}{of}{}", error.map(|why| format!(": {why}")).unwrap_or_default())
    };
    let arrived = plan.replica.base.map(|(_, at)| at);
    if let Some(target) =
        spec.replicate_to.as_ref().filter(|_| age_ms(arrived) > 2 * plan.every_ms() + MARGIN_MS)
    {
        let text = format!(
            "The replica of schedule {name} on {target} {}",
            state(arrived, "has no snapshot yet", plan.replica.error.as_ref())
        );
        raise(
            AlertKind::ReplicationLagging,
            text,
            "Check the target and the link to it, or lengthen the interval.",
        );
    }
    if let Some((directory, last)) = spec.backup_to.as_ref().zip(plan.backup_state(db))
        && (last.error.is_some() || age_ms(last.last_unix_ms) > plan.every_ms() * 3 / 2 + MARGIN_MS)
    {
        let text = format!(
            "The newest backup of schedule {name} in {directory} {}",
            state(last.last_unix_ms, "is missing", last.error.as_ref())
        );
        raise(
            AlertKind::BackupMissed,
            text,
            "See `csvctl task list`, and check that every node can write to the directory.",
        );
    }
    alerts
}

pub fn alerts(db: &ClusterDb, now_unix_ms: u64) -> Vec<Alert> {
    let mut all = crate::sites::state::alerts(db);
    for plan in Plan::all(db) {
        let mut own = Vec::from_iter(
            plan.members(db, None).iter().flat_map(|member| of_member(db, member, now_unix_ms)),
        );
        own.sort_by_key(|alert| alert.kind);
        all.extend(own.chunk_by(|a, b| a.kind == b.kind).map(|same| match same.len() - 1 {
            0 => same[0].clone(),
            more => Alert { text: format!("{} (and {more} more VMs)", same[0].text), ..same[0].clone() },
        }));
    }
    for (_, difference) in replicas::DIFFERENCES.all(db) {
        let next =
            "Delete the replicas of that series, so that the next transfer is a full one, and verify again.";
        all.push(alert(AlertKind::CopyDamaged, &difference.subject, difference.text, next));
    }
    for vm in names::machines(db) {
        let damage = backup_state::states(db, db.vm_id(vm))
            .into_iter()
            .find_map(|(directory, state)| Some((directory, state.damage?)));
        let next = "Check that storage. Make a new backup, and then prune the damaged ones.";
        all.extend(damage.map(|(directory, why)| {
            alert(
                AlertKind::CopyDamaged,
                &vm.name,
                format!("A backup of {} in {directory} is damaged: {why}", vm.name),
                next,
            )
        }));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::schedule::tests::hourly;

    const HOUR_MS: u64 = 3_600_000;

    fn kinds(plan: &Plan, now: u64) -> Vec<AlertKind> {
        of_member(&csv_requests::testbed::Bed::nodes(1).db, plan, now)
            .iter()
            .map(|alert| alert.kind)
            .collect()
    }

    #[test]
    fn a_failure_and_an_old_replica_raise_alerts() {
        let mut plan = hourly();
        assert_eq!(kinds(&plan, 2 * HOUR_MS), []);
        assert_eq!(kinds(&plan, 3 * HOUR_MS), [AlertKind::ReplicationLagging]);
        (plan.replica.base, plan.progress.error) =
            (Some((uuid::Uuid::nil(), 2 * HOUR_MS)), Some("full".into()));
        assert_eq!(kinds(&plan, 3 * HOUR_MS), [AlertKind::SnapshotFailed]);
    }

    #[test]
    fn a_missed_backup_and_an_emptied_snapshot_raise_alerts() {
        let mut plan = hourly();
        let definition = &mut plan.definition;
        (definition.spec.replicate_to, definition.spec.backup_to, definition.vm_id) =
            (None, Some("/b".into()), Some(uuid::Uuid::nil()));
        plan.backups = Some(Default::default());
        assert_eq!(
            [kinds(&plan, HOUR_MS), kinds(&plan, 2 * HOUR_MS)],
            [vec![], vec![AlertKind::BackupMissed]]
        );
        plan.progress.has_emptied = true;
        assert_eq!(kinds(&plan, 0), [AlertKind::SnapshotFailed]);
        plan.backups.as_mut().unwrap().state.unfrozen = Some("no answer".into());
        assert_eq!(kinds(&plan, 0), [AlertKind::SnapshotFailed, AlertKind::CopyNotFrozen]);
    }
}
