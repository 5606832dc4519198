//! Where each VM is, as the API and the alerts show it. Nothing here does I/O.

use super::plan;
use super::roster::{Peer, Record};
use crate::config::custody;
use crate::config::custody::Absence;
use crate::config::custody::START;
use crate::config::edits::{is_active, is_wanted};
use crate::config::guards;
use crate::config::site_records::{Origin, TestVm, VmRecord};
use crate::node::names;
use csv_api_client::model::{Alert, AlertKind, Severity, Site, SitePeer, SitePlace, SiteVm};
use csv_cluster::db::record::Key;
use csv_cluster::db::{ClusterDb, Resource};
use csv_cluster::groups::manager::GroupView;
use csv_cluster::groups::site_watch::{self, START_UNANSWERED, Watch};
use std::collections::{BTreeMap, BTreeSet};

/// The host of the last failback.
pub const FAILBACK_TO: Key<String> = Key::new("site-failback-to");

fn shown(db: &ClusterDb, view: &GroupView, vm: &Resource) -> Option<SiteVm> {
    let id = db.vm_id(vm);
    // After a crash, the database still has the state from before.
    let runs =
        is_active(db, vm) && db.groups.get(&vm.group).is_some_and(|group| db.group_owner_stands(group));
    let (place, site, advice) = if let Some(absence) = Absence::of(db, id) {
        (absence.place, Some(absence.site.clone()), absence.advice(&vm.name))
    } else if TestVm::of(db, id).is_some() {
        (SitePlace::Test, None, "Run `csvctl site remove-test`, or rename it to keep it.".to_owned())
    } else if let Some(host) = site_watch::awaited(db, view, vm).filter(|_| is_wanted(db, vm) && !runs) {
        (SitePlace::Waiting, Some(host), START.to_owned())
    } else if Origin::of(db, id).is_some() {
        (SitePlace::Guest, None, "Run `csvctl site failback` when its first site is ready.".to_owned())
    } else {
        (SitePlace::Here, Some(site_watch::guards(db, id).into_iter().next()?), String::new())
    };
    let is_stranded = custody::is_stopped_for_move(db, id) && !is_wanted(db, vm);
    let advice = if is_stranded {
        "A move has stopped it. If that has ended, repeat it, or start the VM.".to_owned()
    } else {
        advice
    };
    Some(SiteVm { vm: vm.name.clone(), place, site, advice })
}

#[must_use]
pub fn of(db: &ClusterDb, view: &GroupView) -> Site {
    let records =
        Vec::from_iter(Record::all(db).into_iter().filter(|record| record.removed_unix_ms.is_none()));
    let name = |cluster| Peer::of(db, cluster).map_or_else(|| cluster.to_string(), |peer| peer.name);
    let destinations = guards::watches(db).map(|watch| SitePeer {
        responds: !watch.has_failed && !watch.is_holding,
        name: watch.host,
        is_destination: true,
    });
    let sources =
        BTreeSet::from_iter(records.iter().map(|record| record.cluster)).into_iter().map(|cluster| {
            SitePeer {
                name: name(cluster),
                is_destination: false,
                responds: plan::is_heard(db, view, cluster),
            }
        });
    let homes = BTreeMap::from_iter(records.iter().map(|record| (record.id, record.cluster)));
    let with_home = |vm: &Resource| {
        let own = shown(db, view, vm)?;
        Some(SiteVm { site: own.site.or_else(|| homes.get(&db.vm_id(vm)).copied().map(name)), ..own })
    };
    Site {
        peers: destinations.chain(sources).collect(),
        vms: names::machines(db).filter_map(with_home).collect(),
        start_unanswered: START_UNANSWERED.exists(db),
        failback_to: FAILBACK_TO.get(db),
    }
}

fn alert(kind: AlertKind, (subject, severity): (&str, Severity), text: String, next: &str) -> Alert {
    Alert { kind, subject: subject.to_owned(), severity, text, next: next.to_owned(), pending: false }
}

fn unanswered(db: &ClusterDb, Watch { host, is_holding, .. }: Watch) -> Option<Alert> {
    let guarded = |vm: &&Resource| {
        site_watch::guards(db, db.vm_id(vm)).contains(&host) && Absence::of(db, db.vm_id(vm)).is_none()
    };
    let vms = Some(names::told(names::machines(db).filter(guarded).map(|vm| vm.name.as_str())))
        .filter(|vms| !vms.is_empty())?;
    let (severity, what, next) = match is_holding {
        true => (Severity::Error, "are not started after an outage, because", START),
        false => (
            Severity::Warning,
            "may run here after an outage, although",
            "Restore the SSH connection. VMs that have failed over are stopped here as soon as it works; until then, check that site.",
        ),
    };
    let text = format!("These VMs {what} {host} has not confirmed that they have not failed over: {vms}");
    Some(alert(AlertKind::SiteUnanswered, (&host, severity), text, next))
}

pub(crate) fn alerts(db: &ClusterDb) -> Vec<Alert> {
    let mut away = Vec::from_iter(
        names::machines(db).filter_map(|vm| Some((Absence::of(db, db.vm_id(vm))?, vm.name.as_str()))),
    );
    away.sort_by_key(|(absence, _)| (absence.site.clone(), std::cmp::Reverse(absence.place)));
    // An alert is identified by its site, so it describes the kind of absence that most needs a person.
    let failed_over = away.chunk_by(|a, b| a.0.site == b.0.site).map(|vms| {
        let first @ Absence { site, what, .. } = &vms[0].0;
        let names = names::told(vms.iter().filter(|(of, _)| of.place == first.place).map(|(_, name)| *name));
        let text =
            format!("These VMs have {what} {site}, and are neither started nor backed up here: {names}");
        alert(AlertKind::VmFailedOver, (site, Severity::Warning), text, &first.advice("VM"))
    });
    failed_over
        .chain(
            guards::watches(db).filter(|watch| watch.is_unanswered).filter_map(|watch| unanswered(db, watch)),
        )
        .collect()
}
