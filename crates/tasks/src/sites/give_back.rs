//! The second site's part of a failback. Each function can be repeated, and so can the whole failback.
//!
//! A VM is marked as lost in the same step that records its last state as sent. From then on only the first site can start it.

use super::custody;
use super::records::{Lost, Origin, VmRecord};
use crate::snapshots::replica_set::{place_of, set_of};
use crate::snapshots::sets::{self, Inventory, Part, Wanted};
use crate::snapshots::store::Store;
use crate::snapshots::{replicas, stamp, transfer, vm};
use crate::vm_disks::Guest;
use crate::{Backend, Result, Running, edits, paths};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::{ClusterDb, Resource};
use csv_types::snapshot::{Label, Request, VmLabel, VmPart};
use std::collections::BTreeMap;
use uuid::Uuid;

/// Where VMs return to.
#[derive(Debug, Clone)]
pub struct FirstSite {
    pub host: String,
    /// Takes the place of the original volumes.
    pub volume: Option<String>,
}

impl FirstSite {
    pub fn parse(to: &str) -> Result<FirstSite> {
        let has_volume = to.contains(':') && !to.ends_with(']');
        let typed = if has_volume { to.to_owned() } else { format!("{to}:Volume") };
        let destination: csv_file_helper::replication::Destination = typed.parse().map_err(|_| {
            Problem::invalid(format!("{to:?} is not a site; write HOST, USER@HOST or HOST:VOLUME"))
        })?;
        Ok(FirstSite {
            host: destination.host.unwrap_or_default(),
            volume: has_volume.then_some(destination.volume),
        })
    }
}

/// The snapshots that failbacks of the VM have taken here, or have sent here.
pub(super) fn snapshots(task: &Running, db: &ClusterDb, vm: Uuid, is_received: bool) -> Result<Vec<Part>> {
    let prefix = db.vm_by_id(vm).filter(|_| !is_received).map(|vm| vm::prefix(&vm.name)).unwrap_or_default();
    let mut inventory = Inventory::read(task, db, None, &prefix, false);
    inventory.check_online_listed(db, |_| true)?;
    inventory.parts.retain(|part| {
        let label = part.label();
        label.is_received == is_received
            && place_of(label).is_some_and(|place| place.is_failback)
            && label.vm.as_ref().is_some_and(|own| own.id == Some(vm))
    });
    Ok(inventory.parts)
}

/// The names of those that were taken here, if the VM has failed over to this cluster.
pub(crate) fn snapshot_names(task: &Running, db: &ClusterDb, vm: Uuid) -> Result<Vec<String>> {
    let parts = Origin::of(db, vm).map(|_| snapshots(task, db, vm, false)).transpose()?;
    Ok(parts.iter().flatten().map(|part| part.label().name.clone()).collect())
}

/// The VM's paths, by their volume here and at the first site.
fn parts_of(
    task: &Running,
    db: &ClusterDb,
    label: &VmLabel,
    to: &FirstSite,
) -> Result<BTreeMap<(String, String), Vec<String>>> {
    let (origin, mut parts) =
        (label.id.and_then(|id| Origin::of(db, id)).unwrap_or_default(), BTreeMap::<_, Vec<_>>::new());
    for file in label.captured() {
        let (volume, path) = paths::locate(task, db, file)?;
        let first = to.volume.as_ref().or(origin.first_volume(&volume, &path)).ok_or_else(|| {
            let detail = format!(
                "the original volume of {} is not known, because an earlier release has replicated it",
                label.name
            );
            Problem::new(ProblemKind::Conflict, detail, "Give it with --to HOST:VOLUME.")
        })?;
        parts.entry((volume, first.clone())).or_default().push(path);
    }
    Ok(parts)
}

/// Sends a snapshot of the VM's files for each of their original volumes, and returns the ID of that set.
pub fn send(task: &Running, vm: &Resource, to: &FirstSite) -> Result<Uuid> {
    let (db, set) = (task.node().fresh_db()?, Uuid::new_v4());
    let (label, is_running) = vm::describe(task, &db, vm)?;
    if !edits::is_active(&db, vm) {
        Guest::fresh(task, &vm.name)?.check_not_saved()?;
    }
    let parts = parts_of(task, &db, &label, to)?;
    let name =
        format!("{}failback-{}-{}", vm::prefix(&vm.name), stamp(task.view()?.now_unix_ms), &task.id()[..4]);
    let is_mixed = is_running && parts.len() > 1;
    for (at, ((volume, first), paths)) in parts.into_iter().enumerate() {
        let link = replicas::link(task, &format!("[{}]:{first}", to.host))?;
        let status = transfer::status(task, link.clone())?;
        let part = Some(VmPart { set, volume: first, root: String::new(), is_failback: true, is_mixed });
        let name = if at == 0 { name.clone() } else { format!("{name}+{}", at + 1) };
        let label = Label {
            name,
            owner: Some(task.person()),
            vm: Some(VmLabel { part, ..label.clone() }),
            ..Label::default()
        };
        let wanted = Wanted { label, is_successor: true };
        let taken = sets::take(task, &wanted, &[(volume.clone(), paths)].into(), &mut (), &task.report())?;
        let mut bases = Inventory::read(task, &db, Some(&volume), "", false).parts;
        bases.retain(|other| other.label().vm.as_ref().is_some_and(|other| other.id == Some(db.vm_id(vm))));
        transfer::push(task, (&taken[0], bases), (link, status), None)?;
    }
    Ok(set)
}

/// Sends the last state of a stopped VM that the task has claimed, and gives the VM up.
pub fn release(task: &Running, name: &str, to: &FirstSite) -> Result<()> {
    let db = task.node().fresh_db()?;
    let vm = edits::named_vm(&db, name)?;
    edits::check_stopped(&db, vm)?;
    let (id, sent) = (db.vm_id(vm), Some(send(task, vm, to)?));
    let db = task.node().fresh_db()?;
    let site_failovers = custody::site_failovers(&db, id).unwrap_or(0).saturating_add(1);
    let origin = Origin { sent, ..Origin::of(&db, id).unwrap_or_default() };
    let lost = Lost::to(&to.host, site_failovers);
    task.node().order_all(&db, vec![origin.stored(id), lost.stored(id)]).map(drop)
}

/// The set with the last state of a VM that was released, and has not been taken over here since.
#[must_use]
pub fn released(db: &ClusterDb, vm: Uuid) -> Option<Uuid> {
    custody::lost(db, vm).and(Origin::of(db, vm)?.sent)
}

pub(super) fn delete_all_but(task: &Running, mut parts: Vec<Part>, kept: Option<Uuid>) -> Result<()> {
    parts.retain(|part| Some(set_of(part.label())) != kept && !part.snapshot.is_held);
    let ids = Vec::from_iter(parts.iter().map(|part| part.label().id));
    if sets::prune(task, &parts, &ids)? < ids.len() {
        return Err(Problem::conflict("another task is reading a snapshot of the failback"));
    }
    Ok(())
}

/// Deletes the snapshots of earlier passes and attempts.
pub fn delete_passes(task: &Running, vm: Uuid) -> Result<()> {
    let db = task.node().fresh_db()?;
    delete_all_but(task, snapshots(task, &db, vm, false)?, released(&db, vm))
}

/// Ends a failback when a complete replica has arrived from the first site. Until then, the VM's last state here was its only
/// copy at this site.
pub fn settle(task: &Running, replica: &VmLabel) -> Result<()> {
    let db = task.node().fresh_db()?;
    let is_back =
        |id: &Uuid| db.vm_by_id(*id).is_none() && replica.site_failovers > custody::site_failovers(&db, *id);
    let Some((id, origin)) = replica.id.filter(is_back).and_then(|id| Some((id, Origin::of(&db, id)?)))
    else {
        return Ok(());
    };
    for (volume, key) in origin.held.into_iter().filter(|(volume, _)| db.volumes.contains_key(volume)) {
        match (Store { node: task, volume: &volume }).ask(Request::Hold { key, is_held: false }) {
            Err(failure) if failure.is(csv_types::snapshot::RefusalKind::NotFound) => {}
            other => drop(other?),
        }
    }
    delete_all_but(task, snapshots(task, &db, id, false)?, None)?;
    task.node().order(Origin::removed(id)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_a_host_with_an_optional_volume() {
        let parse = |text| FirstSite::parse(text).ok().map(|site| format!("{} {:?}", site.host, site.volume));
        let found = ["root@a", "a:V", "[fd00::1]", "[fd00::1]:V", "-oX", "", "a:"].map(parse);
        let expected = ["root@a None", "a Some(\"V\")", "fd00::1 None", "fd00::1 Some(\"V\")"]
            .map(|text| Some(text.to_owned()));
        assert_eq!((&found[..4], &found[4..]), (&expected[..], &[None, None, None][..]));
    }
}
