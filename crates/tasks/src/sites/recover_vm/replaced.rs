//! What becomes of the files that a VM has here when it is taken over from another site.

use super::{Mode, RecoverVm, Source, helper, undo};
use crate::node::paths;
use crate::sites::passes::snapshots_of;
use crate::snapshots::prefix;
use crate::snapshots::replica_set::set_of;
use crate::snapshots::sets::Part;
use crate::snapshots::store::Store;
use crate::vms::vm_snapshots::Policies;
use crate::{Backend, Result, Running};
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::VmFilesJob;
use csv_types::snapshot::DIRECTORY;
use csv_vm::qemu::IDENTITY;

/// The warning about an undo snapshot that was held.
#[must_use]
pub fn held_writes(db: &ClusterDb, snapshot: &str) -> String {
    format!(
        "warning: it has writes or edits at {} that were never replicated; they are in {snapshot}, which is held there until you release it",
        db.name
    )
}

/// True if the files and the definition in `old` are all as in the snapshots `replicated`.
fn is_replicated(task: &Running, old: &Part, replicated: &[Part]) -> Result<bool> {
    let definition = |part: &Part| {
        let mut vm = part.label().vm.clone()?;
        vm.properties.remove(IDENTITY);
        Some((Policies::in_label(&vm), vm.properties))
    };
    let (store, in_snapshot) = (Store { node: task, volume: &old.volume }, |part: &Part, path: &str| {
        format!("{DIRECTORY}/{}/{path}", part.label().name)
    });
    let mut unmatched = store.files(&old.key())?;
    for part in
        replicated.iter().filter(|part| part.volume == old.volume && definition(part) == definition(old))
    {
        for (path, size) in store.files(&part.key())? {
            let is_shared = || {
                store
                    .unshared(&in_snapshot(part, &path), &in_snapshot(old, &path))
                    .is_some_and(|ranges| ranges.is_empty())
            };
            if unmatched.get(&path) == Some(&size) && is_shared() {
                unmatched.remove(&path);
            }
        }
    }
    Ok(unmatched.is_empty())
}

impl RecoverVm {
    /// Holds the undo snapshot, unless it is the same as the snapshots from which the other site had got the VM.
    pub(super) fn hold_unreplicated(&mut self, task: &Running, db: &ClusterDb) -> Result<()> {
        let (Some(undo), Some(id), Source::Replica { .. }) = (&mut self.undo, self.label.id, &self.source)
        else {
            return Ok(());
        };
        // If it cannot be shown, it is held.
        let is_known = |prefix: &str| {
            let all = snapshots_of(task, db, id, prefix).ok()?;
            let (old, mut others): (Vec<Part>, Vec<Part>) =
                all.into_iter().partition(|part| part.label().name == undo.name);
            others.retain(|part| Some(set_of(part.label())) == self.site.from_set);
            Some(
                old.len() == undo.volumes.len()
                    && old.iter().all(|part| is_replicated(task, part, &others).unwrap_or(false)),
            )
        };
        // The VM may have had another name.
        if ![&prefix(&self.name), ""].into_iter().any(|prefix| is_known(prefix) == Some(true)) {
            undo.hold(task, db)?;
            task.note([held_writes(db, &undo.name)]);
            task.event(
                "resource-warning",
                format!("{}: {}", self.name, held_writes(db, &undo.name).trim_start_matches("warning: ")),
            );
        }
        Ok(())
    }

    /// Leaves out the last backing file of each image, if the VM has that here with the same contents.
    pub(super) fn keep_backing_files(&mut self, task: &Running, db: &ClusterDb) -> Result<()> {
        let is_move = self.mode == Mode::Original && matches!(self.source, Source::Replica { .. });
        let Some(vm) =
            db.resources.get(&self.name).filter(|_| is_move && self.label.backing_files().next().is_some())
        else {
            return Ok(());
        };
        let own = undo::files_of(task, vm, paths::readable(db))?.backing;
        for (image, chain) in self.label.backing.clone().into_iter().flatten() {
            let Some(file) = self.saved.iter().find(|file| Some(&file.original) == chain.last()) else {
                continue;
            };
            let copy = format!("{DIRECTORY}/{}/{}", self.key_of(file).map_or("", |key| &key.name), file.path);
            for present in own.values().filter_map(|chain| chain.last()) {
                let (volume, path) = paths::locate_file(task, db, present)?;
                // Two unrelated files would be read while the VM is down.
                let ranges = Store { node: task, volume: &volume }
                    .unshared(&path, &copy)
                    .filter(|ranges| ranges.is_empty());
                let files = [&copy, &path].map(|path| paths::absolute(task, &volume, path));
                if volume == file.volume
                    && ranges.is_some()
                    && !helper(task, VmFilesJob::Differ { files, ranges })?
                {
                    self.site.kept_backing.insert(image.clone(), present.clone());
                }
            }
        }
        for (_, chain) in self
            .label
            .backing
            .iter_mut()
            .flatten()
            .filter(|(image, _)| self.site.kept_backing.contains_key(*image))
        {
            chain.pop();
        }
        let captured = self.label.captured();
        self.saved.retain(|file| captured.contains(&file.original));
        Ok(())
    }
}
