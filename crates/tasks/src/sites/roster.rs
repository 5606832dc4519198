//! The list of its VMs that a cluster sends to its second site, and the records that the second site keeps of it. Nothing here does I/O.

use super::recover_vm::RecoverVm;
use super::{map, requests};
use crate::Result;
use crate::config::custody::{lost, site_failovers, taking_over};
use crate::config::edits::{is_active, is_wanted};
use crate::config::guards;
use crate::config::order::Unmet;
use crate::config::site_records::{Lost, Origin, TestVm, VmRecord};
use crate::node::names;
use crate::node::names::uuid;
use crate::runner::kind::Kind as _;
use csv_api_client::model::{RosterVm, SiteRoster, TakenVms};
use csv_cluster::db::record::{Key, Table};
use csv_cluster::db::{Claim, ClusterDb, Command, Resource};
use csv_cluster::groups::site_watch;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

pub const VMS: Table<Record> = Table::new("site-vm.");
/// By the ID of a cluster: when it last reported, by this cluster's clock.
pub const REPORTS: Table<u64> = Table::new("site-report.");
/// The record of a removed VM stays at least this long, because its first replica may still be in transit.
const REMOVED_MS_MIN: u64 = 7 * 24 * 3_600_000;

/// A VM of another cluster, as that cluster last reported it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub cluster: Uuid,
    pub id: Uuid,
    pub vm: RosterVm,
    /// When a report first lacked it.
    pub removed_unix_ms: Option<u64>,
}

/// A cluster that reports here.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    pub takes_requests: bool,
}

/// By the ID of a cluster.
pub const PEERS: Table<Peer> = Table::new("site-peer.");

impl Peer {
    #[must_use]
    pub fn of(db: &ClusterDb, cluster: Uuid) -> Option<Peer> {
        PEERS.key(cluster).get(db)
    }
}

/// This cluster's VMs. One that is being rebooted counts as running.
#[must_use]
pub fn of(db: &ClusterDb, now_unix_ms: u64) -> SiteRoster {
    let scheduled = guards::scheduled(db);
    let is_shutting_down = db.nodes.values().any(|node| node.stops_with_all && node.stands());
    let claims = db.operations.running.values().flat_map(|task| &task.stage.claims);
    let restarting = Vec::from_iter(claims.filter(|claim| matches!(claim, Claim::Restart(_))));
    let mut by_group = BTreeMap::<&str, Vec<&String>>::new();
    names::machines(db).for_each(|vm| by_group.entry(&vm.group).or_default().push(&vm.name));
    let entry = |vm: &Resource| {
        let group = db.groups.get(&vm.group).filter(|_| TestVm::of(db, db.vm_id(vm)).is_none())?;
        let earlier = group.policy.start_after.iter().filter_map(|name| by_group.get(name.as_str()));
        let online = is_wanted(db, vm) || restarting.contains(&&Claim::Restart(vm.name.clone()));
        let unmet = Unmet::of(db, db.vm_id(vm)).unwrap_or_default().0;
        let stopped_unix_ms = if is_active(db, vm) { now_unix_ms } else { vm.status.since_unix_ms };
        Some(RosterVm {
            id: db.vm_id(vm).to_string(),
            name: vm.name.clone(),
            online,
            priority: group.policy.priority,
            start_after: earlier.flatten().map(|name| (*name).clone()).chain(unmet).collect(),
            start_after_delay_ms: Some(group.policy.start_after_delay_ms).filter(|ms| *ms > 0),
            start_after_agent_ms: Some(group.policy.start_after_agent_ms).filter(|ms| *ms > 0),
            site_failovers: site_failovers(db, db.vm_id(vm)),
            stopped_unix_ms: (!online || is_shutting_down).then_some(stopped_unix_ms),
            is_saved: false,
            is_unguarded: !scheduled.contains(&db.vm_id(vm))
                && site_watch::guards(db, db.vm_id(vm)).is_empty(),
        })
    };
    SiteRoster {
        cluster: db.id.to_string(),
        name: db.name.clone(),
        vms: names::machines(db).filter_map(entry).collect(),
        takes_requests: true,
    }
}

/// A failover has this from before its last look at the reports. So it either sees a report, or the reply shows the failover.
#[must_use]
pub fn taking_over_claim(task: &str) -> Claim {
    Claim::activity(&format!("the takeovers of the failover {task}"))
}

/// The reply to a roster. `db` must have recorded that already.
#[must_use]
pub fn reply(db: &ClusterDb, roster: &SiteRoster) -> TakenVms {
    let count =
        |vm: &RosterVm| site_failovers(db, vm.id.parse().ok()?).filter(|own| Some(*own) > vm.site_failovers);
    let taken = BTreeMap::from_iter(roster.vms.iter().filter_map(|vm| Some((vm.id.clone(), count(vm)?))));
    let present = names::vms_by_id(db);
    // A VM that was handed on is not lost to its owner.
    let is_removed =
        |id: &&String| !present.contains_key(*id) && id.parse().is_ok_and(|id| lost(db, id).is_none());
    TakenVms {
        removed: taken.keys().filter(is_removed).cloned().collect(),
        site_failovers: taken,
        cluster: db.id.to_string(),
        map: map::of(db),
        is_taking_over: db.operations.running.values().any(|task| {
            task.kind == RecoverVm::NAME || task.stage.claims.contains(&taking_over_claim(&task.id))
        }),
        requests: roster.cluster.parse().map(|cluster| requests::pending(db, cluster)).unwrap_or_default(),
    }
}

/// The VMs that the cluster at `host` has taken over, according to its reply.
#[must_use]
pub fn taken(reply: &TakenVms, host: &str) -> Vec<(Uuid, Lost)> {
    let news = |(id, count): (&String, &u32)| {
        Some((id.parse().ok()?, Lost { is_removed: reply.removed.contains(id), ..Lost::to(host, *count) }))
    };
    reply.site_failovers.iter().filter_map(news).collect()
}

/// The VMs that the roster's cluster has taken over since this one did.
#[must_use]
pub fn reclaimed(db: &ClusterDb, roster: &SiteRoster) -> Vec<(Uuid, Lost)> {
    let news = |vm: &RosterVm| {
        let id = vm.id.parse().ok()?;
        let count = vm.site_failovers.filter(|count| Some(*count) > site_failovers(db, id))?;
        Some((id, Lost::to(&roster.name, count)))
    };
    roster.vms.iter().filter_map(news).collect()
}

/// Where both sites have taken a VM over without hearing of each other, their counts are equal. These commands let the failover win.
#[must_use]
pub fn tie_breaks(db: &ClusterDb, roster: &SiteRoster) -> Vec<Command> {
    let tied = |vm: &RosterVm| {
        let id = vm.id.parse().ok().filter(|id| Origin::of(db, *id).is_some())?;
        let is_held = vm.site_failovers == site_failovers(db, id)
            && db.vm_by_id(id).is_some()
            && lost(db, id).is_none();
        is_held.then(|| taking_over(db, id, None))
    };
    roster.vms.iter().filter_map(tied).flatten().collect()
}

/// When a cluster last reported, by this cluster's clock.
#[must_use]
pub fn reported_unix_ms(db: &ClusterDb, cluster: Uuid) -> Option<u64> {
    REPORTS.key(cluster).get(db)
}

impl Record {
    fn key(db: &ClusterDb, cluster: Uuid, id: Uuid) -> Key<Record> {
        VMS.key(db.adopted_id(&format!("{cluster}/{id}")))
    }

    #[must_use]
    pub fn all(db: &ClusterDb) -> Vec<Record> {
        VMS.all(db).into_iter().map(|(_, record)| record).collect()
    }

    /// True if it is kept only for as long as its VM has a replica.
    #[must_use]
    pub fn is_expired(&self, now_unix_ms: u64) -> bool {
        self.removed_unix_ms.is_some_and(|at| now_unix_ms.saturating_sub(at) > REMOVED_MS_MIN)
    }
}

/// The commands that store a roster. `has_replica` is asked about the VMs of expired records.
pub fn accept(
    db: &ClusterDb,
    roster: SiteRoster,
    now_unix_ms: u64,
    has_replica: impl Fn(Uuid) -> bool,
) -> Result<Vec<Command>> {
    let (cluster, peer) =
        (uuid(&roster.cluster)?, Peer { name: roster.name, takes_requests: roster.takes_requests });
    let listed = |vm: RosterVm| Ok(Record { cluster, id: uuid(&vm.id)?, vm, removed_unix_ms: None });
    let listed = roster.vms.into_iter().map(listed).collect::<Result<Vec<Record>>>()?;
    let ids = BTreeSet::from_iter(listed.iter().map(|record| record.id));
    // A cluster that has stopped reporting is treated like one that has removed its VMs then.
    let removed = Record::all(db).into_iter().filter_map(|record| {
        let last =
            if record.cluster == cluster { Some(now_unix_ms) } else { reported_unix_ms(db, record.cluster) };
        let gone = Record { removed_unix_ms: record.removed_unix_ms.or(last), ..record };
        let is_over = gone.is_expired(now_unix_ms) && !has_replica(gone.id);
        (if gone.cluster == cluster { !ids.contains(&gone.id) } else { is_over }).then_some(gone)
    });
    let values = listed.into_iter().chain(removed).map(|record| {
        let is_kept = !record.is_expired(now_unix_ms) || has_replica(record.id);
        Record::key(db, record.cluster, record.id).update(db, is_kept.then_some(&record))
    });
    Ok(values
        .chain([
            PEERS.key(cluster).update(db, Some(&peer)),
            REPORTS.key(cluster).update(db, Some(&now_unix_ms)),
        ])
        .flatten()
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    #[test]
    fn only_one_site_keeps_a_vm_whatever_the_counts_are() {
        let mut bed = Bed::nodes(1);
        bed.machine("web", 1);
        let id = bed.db.vm_id(&bed.db.resources["web"]);
        bed.ok(Origin::default().stored(id));
        taking_over(&bed.db, id, Some(1)).into_iter().for_each(|command| _ = bed.ok(command));
        for (reported, expected) in [(1, (1, 0)), (2, (1, 0)), (4, (0, 1))] {
            let mut roster = of(&bed.db, 0);
            roster.vms[0].site_failovers = Some(reported);
            tie_breaks(&bed.db, &roster).into_iter().for_each(|command| _ = bed.ok(command));
            let found = (reply(&bed.db, &roster).site_failovers.len(), reclaimed(&bed.db, &roster).len());
            assert_eq!(found, expected, "{reported}");
        }
    }

    #[test]
    fn a_roster_of_20000_vms_fits_into_a_request() {
        let vm = |number: u128| RosterVm {
            id: Uuid::from_u128(number).to_string(),
            name: format!("application-server-{number}"),
            start_after: vec!["database-server-1".into()],
            site_failovers: Some(2),
            ..RosterVm::default()
        };
        let roster = SiteRoster {
            name: "a".into(),
            cluster: Uuid::nil().to_string(),
            vms: (0..20_000).map(vm).collect(),
            takes_requests: true,
        };
        assert!(serde_json::to_vec(&roster).unwrap().len() < csv_api_client::model::SITE_BODY_BYTES_MAX);
    }

    #[test]
    fn a_removal_is_remembered_while_the_vm_has_a_replica() {
        let mut bed = Bed::nodes(1);
        let mut report = |cluster: u128, ids: &[u128], now_unix_ms, has_replica: bool| {
            let vm = |id: &u128| RosterVm { id: Uuid::from_u128(*id).to_string(), ..RosterVm::default() };
            let roster = SiteRoster {
                name: "a".into(),
                cluster: Uuid::from_u128(cluster).to_string(),
                vms: ids.iter().map(vm).collect(),
                takes_requests: true,
            };
            for command in accept(&bed.db, roster, now_unix_ms, |_| has_replica).unwrap() {
                bed.ok(command);
            }
            BTreeMap::from_iter(Record::all(&bed.db).iter().map(|of| (of.id.as_u128(), of.removed_unix_ms)))
        };
        report(100, &[1, 2], 1, false);
        assert_eq!(
            report(200, &[3], 2, false),
            [(1, None), (2, None), (3, None)].into(),
            "another cluster's"
        );
        assert_eq!(report(100, &[], 3, false), [(1, Some(3)), (2, Some(3)), (3, None)].into());
        let later = 4 + REMOVED_MS_MIN;
        assert_eq!(report(100, &[1], later, true), [(1, None), (2, Some(3)), (3, None)].into());
        assert_eq!(
            report(100, &[1], later, false),
            [(1, None)].into(),
            "the other cluster has been silent for a week"
        );
    }
}
