//! Which of the cluster's events this node marks in the history of which VMs and volumes. Nothing here does I/O.

use crate::names;
use csv_api_client::model::MarkKind;
use csv_cluster::db::{ClusterDb, Event, EventKind, Resource};
use csv_types::NodeId;
use std::path::Path;
use uuid::Uuid;

const KINDS: [(EventKind, MarkKind); 6] = [
    (EventKind::GroupMigrated, MarkKind::Migration),
    (EventKind::GroupAssigned, MarkKind::Start),
    (EventKind::ResourceRestarted, MarkKind::Start),
    (EventKind::GroupResumed, MarkKind::Pause),
    (EventKind::VolumeOnline, MarkKind::Migration),
    (EventKind::VolumeModeChanged, MarkKind::IoMode),
];

/// The event's node marks it, and so does the present owner, in case that node has failed. A mark can be repeated.
pub(super) fn of(db: &ClusterDb, event: &Event, me: NodeId, mount_dir: &Path) -> Vec<(Uuid, MarkKind)> {
    let Some((kind, mark)) = KINDS.into_iter().find(|(kind, _)| kind.id() == event.id) else {
        return Vec::new();
    };
    let is_own = event.node == Some(me);
    let is_here = |vm: &Resource| db.groups.get(&vm.group).is_some_and(|group| group.owner == Some(me));
    if ![EventKind::VolumeOnline, EventKind::VolumeModeChanged].contains(&kind) {
        let subject = |vm: &Resource| {
            *if kind == EventKind::ResourceRestarted { &vm.name } else { &vm.group } == event.subject
        };
        let vms = names::machines(db).filter(|vm| subject(vm) && (is_own || is_here(vm)));
        return vms.map(|vm| (db.vm_id(vm), mark)).collect();
    }
    let Some(volume) = db.find_volume(&event.subject).filter(|_| is_own) else { return Vec::new() };
    let uses_it = |vm: &Resource| {
        csv_vm::files::named_paths(&vm.kind, &vm.properties, mount_dir).iter().any(|path| {
            let first = path.strip_prefix(mount_dir).ok().and_then(|below| below.iter().next()?.to_str());
            first.and_then(|name| db.find_directory(name)).is_some_and(|(own, _)| own.id == volume.id)
        })
    };
    let vms = names::machines(db).filter(|vm| mark == MarkKind::IoMode && is_here(vm) && uses_it(vm));
    vms.map(|vm| db.vm_id(vm)).chain([volume.id.0]).map(|id| (id, mark)).collect()
}
