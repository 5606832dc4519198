//! The steps that all restores share: they reserve the files that they replace, and keep them in a snapshot (decision 077).

use super::undo_snapshot::{KEPT_DAYS, UndoSnapshot};
use super::vm_snapshots;
use crate::node::paths;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Wanted};
use crate::snapshots::store::{NO_NAME, Store, retrying};
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::Remedy;
use csv_cluster::db::{ClusterDb, Resource};
use csv_file_helper::files::{Operation, Placement, Staged, VmFiles, VmFilesJob};
use csv_types::snapshot::{Label, Owner, Request, Selection};
use csv_vm::vm_copy;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Those files of a VM that are on readable volumes. They get its mark, so that the undo of a restore finds those that it detaches.
pub(crate) fn files_of(task: &Running, vm: &Resource, volumes: BTreeMap<String, bool>) -> Result<VmFiles> {
    let job = VmFilesJob::Reachable { vm: vm.clone(), mark: Some(task.node().db()?.vm_id(vm)), volumes };
    in_helper(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)
}

/// What the volumes can do now.
pub(crate) struct Survey {
    /// Whether each may be read. One that has stalled may not.
    pub(crate) readable: BTreeMap<String, bool>,
    pub(super) with_snapshots: BTreeSet<String>,
}

impl Survey {
    pub(crate) fn take(task: &Running, db: &ClusterDb) -> Survey {
        let (Inventory { capable, unavailable, .. }, mut readable) =
            (Inventory::read(task, db, None, NO_NAME, false), paths::readable(db));
        readable.extend(unavailable.into_keys().map(|volume| (volume, false)));
        Survey { readable, with_snapshots: capable.into_iter().collect() }
    }

    /// The mount points of the volumes that cannot keep a replaced file.
    pub(crate) fn without_snapshots(&self, task: &Running) -> Vec<PathBuf> {
        let volumes = self.readable.keys().filter(|volume| !self.with_snapshots.contains(*volume));
        volumes.map(|volume| paths::absolute(task, volume, "")).collect()
    }

    /// The present files of a VM that a snapshot can hold.
    fn kept_files_of(&self, task: &Running, db: &ClusterDb, vm: &Resource) -> Result<VmFiles> {
        let mut own = files_of(task, vm, self.readable.clone())?;
        let can_keep = |file: &String| {
            paths::locate(task, db, file).is_ok_and(|(volume, _)| self.with_snapshots.contains(&volume))
        };
        own.files.retain(|_, file| can_keep(file));
        own.backing.retain(|image, chain| own.files.contains_key(image) && chain.iter().all(can_keep));
        Ok(own)
    }

    /// Plans the undo snapshot of a VM's restore, and notes the files that the VM will no longer have. `written` are the volumes that
    /// get its files.
    pub(crate) fn plan<'a>(
        &self,
        task: &Running,
        (db, name): (&ClusterDb, &str),
        placements: impl Iterator<Item = &'a Placement>,
        written: impl Iterator<Item = &'a String>,
    ) -> Result<Option<UndoSnapshot>> {
        let (placements, written) = (
            Vec::from_iter(placements),
            written.filter(|volume| self.with_snapshots.contains(*volume)).cloned(),
        );
        let Some(vm) = db.resources.get(name) else {
            let volumes = Vec::from_iter(BTreeSet::from_iter(written));
            return placements
                .iter()
                .any(|new| new.replaces)
                .then(|| UndoSnapshot::new(task, None, volumes))
                .transpose();
        };
        let (VmFiles { files, unavailable, .. }, restored) = (
            files_of(task, vm, self.readable.clone())?,
            BTreeSet::from_iter(placements.iter().map(|new| &new.real)),
        );
        let detached =
            files.values().filter(|file| !restored.contains(file)).map(PathBuf::from).chain(unavailable);
        task.note(detached.map(|file| {
            format!("{} is no longer a file of {}; it was left as it is", file.display(), vm.name)
        }));
        let VmFiles { files, backing, .. } = self.kept_files_of(task, db, vm)?;
        let present =
            paths::by_volume(task, db, files.values().chain(backing.values().flatten()))?.into_keys();
        let volumes = BTreeSet::from_iter(present.chain(written));
        let mut undo = (!volumes.is_empty())
            .then(|| UndoSnapshot::new(task, Some(&vm.name), volumes.into_iter().collect()))
            .transpose()?;
        let others =
            placements.iter().filter(|new| new.replaces && !files.values().any(|file| *file == new.real));
        undo.iter_mut().for_each(|undo| undo.detached = others.clone().map(|new| new.real.clone()).collect());
        Ok(undo)
    }
}

/// From now on, and until the task gives up its claims, no node can change these files. It fails if one is open.
pub(crate) fn reserve<'a>(
    task: &Running,
    in_place: BTreeMap<String, Selection>,
    staged: impl Iterator<Item = &'a Staged>,
) -> Result<()> {
    let mut all = BTreeMap::from_iter(
        in_place.into_iter().map(|(volume, selection)| (volume, (Some(selection), Vec::new()))),
    );
    for file in staged.filter(|file| file.replaces) {
        all.entry(file.volume.clone()).or_default().1.push(file.path.clone());
    }
    for (volume, (selection, files)) in all {
        let request = Request::Reserve { selection, files };
        retrying(|| Store { node: task, volume: &volume }.ask(request.clone()))?;
    }
    Ok(())
}

/// Takes the snapshot of the reserved files. With `vm` it is one of that VM, and with `merged` one of only some files below those paths.
pub(crate) fn keep(
    task: &Running,
    undo: &UndoSnapshot,
    vm: Option<&str>,
    merged: Option<&BTreeMap<String, Vec<String>>>,
) -> Result<()> {
    let (db, owner) = (task.node().fresh_db()?, Some(Owner::Undo { expires_unix_ms: undo.expires_unix_ms }));
    let mut label =
        Label { name: undo.name.clone(), owner, is_partial: merged.is_some(), ..Label::default() };
    let mut paths = BTreeMap::from_iter(undo.volumes.iter().map(|volume| (volume.clone(), Vec::new())));
    paths.extend(merged.cloned().unwrap_or_default());
    if let Some(vm) = vm.and_then(|name| db.resources.get(name)) {
        let survey = Survey {
            readable: db
                .volumes
                .keys()
                .map(|volume| (volume.clone(), undo.volumes.contains(volume)))
                .collect(),
            with_snapshots: undo.volumes.iter().cloned().collect(),
        };
        let (files, properties) =
            (survey.kept_files_of(task, &db, vm)?, vm_copy::without_secrets(vm.properties.clone()));
        let described = label.vm.insert(vm_snapshots::label_of(task, &db, vm, properties, files)?);
        paths.extend(paths::by_volume(task, &db, described.captured())?);
    }
    undo.record(task)?;
    let taken = sets::take(task, &Wanted { label, is_successor: true }, &paths, &mut (), &task.report());
    taken.map(drop).map_err(|failure| {
        let problem = Problem::from(failure);
        Problem {
            detail: format!("cannot keep the files that the restore replaces: {}", problem.detail),
            ..problem
        }
    })
}

/// Notes how to undo the restore, and returns that command.
pub(crate) fn announce(task: &Running, undo: &UndoSnapshot, vm: Option<&str>) -> String {
    let paths = if vm.is_some() { undo.detached.clone() } else { Vec::new() };
    let command = csv_api_client::model::restore_command(&undo.name, vm, &paths);
    let restore = Remedy::Restore { snapshot: undo.name.clone(), vm: vm.map(str::to_owned), paths };
    let release = Remedy::ReleaseSnapshot { snapshot: undo.name.clone() };
    let kept = if undo.is_held { format!("until you {release}") } else { format!("for {KEPT_DAYS} days") };
    task.note([format!("what was replaced is kept {kept}; to undo the restore, {restore}")]);
    task.offer(&Vec::from_iter([restore].into_iter().chain(undo.is_held.then_some(release)).map(Into::into)));
    command
}
