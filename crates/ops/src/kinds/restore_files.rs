//! Replaces files with their versions in a snapshot, volume by volume.

use super::{Kind, Step};
use crate::edits::{is_active, is_wanted};
use crate::machine::Flow;
use crate::snapshots::sets::{self, Part};
use crate::snapshots::store::{Failure, Store, retrying};
use crate::{Result, Running, paths, usage};
use csv_admin::model::Problem;
use csv_cluster::db::{Access, Claim};
use csv_host::files::{Intent, Subject, User};
use csv_types::snapshot::{Key, Label, RefusalKind, Request};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Files that their coordinators put back at the paths that they have in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct InPlace {
    pub(super) key: Key,
    /// By volume.
    pub(super) paths: BTreeMap<String, Vec<String>>,
}

impl InPlace {
    pub(super) fn claims(&self) -> Vec<Claim> {
        let of_volume = |(volume, paths): (&String, &Vec<String>)| {
            let replaced = paths.iter().map(|path| Claim::path(volume, path, Access::Replace));
            Vec::from_iter(replaced.chain([sets::reading(volume, &self.key.name)]))
        };
        self.paths.iter().flat_map(of_volume).collect()
    }

    pub(super) fn check(&self, task: &Running) -> Result<()> {
        for (volume, paths) in &self.paths {
            Store { node: task, volume }
                .ask(Request::CheckRestore { key: self.key.clone(), paths: paths.clone() })?;
        }
        Ok(())
    }

    /// A repetition restores every volume again. Nothing was written meanwhile, because the files are claimed.
    pub(super) fn replace(&self, task: &Running) -> Result<Flow> {
        for (at, (volume, paths)) in self.paths.iter().enumerate() {
            let request = Request::Restore { key: self.key.clone(), paths: paths.clone() };
            match retrying(|| Store { node: task, volume }.follow(&request, &task.report())) {
                Err(Failure::Refused(refusal))
                    if at == 0 && !task.is_repetition() && refusal.kind != RefusalKind::Incomplete =>
                {
                    return Ok(Flow::Undo(Failure::Refused(refusal).into()));
                }
                restored => drop(restored?),
            }
        }
        Ok(Flow::Next)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreFiles {
    files: InPlace,
    /// The stopped VMs that use the files. None may start with only some of them restored.
    vms: BTreeSet<String>,
}

impl RestoreFiles {
    /// Restores what `paths` selects, or everything if it is empty.
    pub fn new(parts: &[Part], mut paths: BTreeMap<String, Vec<String>>) -> Result<RestoreFiles> {
        if let Some(volume) = paths.keys().find(|volume| !parts.iter().any(|part| part.volume == **volume)) {
            return Err(Problem::invalid(format!("the snapshot has no part on {volume}")));
        }
        if paths.is_empty() {
            // The label of a received snapshot is not trusted, so it could be anywhere on the volume.
            let all = |part: &Part| {
                if part.label().is_received { vec![String::new()] } else { without_backing(part.label()) }
            };
            paths = parts
                .iter()
                .map(|part| (part.volume.clone(), all(part)))
                .filter(|(_, all)| !all.is_empty())
                .collect();
        }
        Ok(RestoreFiles { files: InPlace { key: parts[0].key(), paths }, vms: BTreeSet::new() })
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let mut replaced = Vec::new();
        for (volume, selected) in &self.files.paths {
            let held = Store { node: task, volume }.files(&self.files.key)?.into_keys();
            let held =
                held.filter(|file| selected.iter().any(|path| std::path::Path::new(file).starts_with(path)));
            replaced.extend(held.map(|file| paths::absolute(task, volume, &file)));
        }
        let (db, usage) =
            (task.node().db()?, usage::users_of(task, Subject::Paths(replaced), Intent::Overwrite, &[])?);
        let vm_of = |user: &User| if let User::Vm(name) = user { db.resources.get(name) } else { None };
        let vms = usage.users.values().flatten().filter_map(vm_of);
        self.vms = vms
            .clone()
            .filter(|vm| !is_active(&db, vm) && !is_wanted(&db, vm))
            .map(|vm| vm.name.clone())
            .collect();
        // A backing file may be restored together with the images on it, and when it is lost.
        let restored: BTreeSet<String> = vms.map(|vm| vm.name.clone()).collect();
        let mut usage = usage.without(|user| match user {
            User::Backing(vm) => restored.contains(vm),
            User::Snapshot(_) => !restored.is_empty(),
            User::Vm(_)
            | User::Resource(_)
            | User::Proxmox(_)
            | User::Schedule(_)
            | User::Task(_)
            | User::Open(_) => true,
        });
        usage.users.retain(|file, _| !usage.missing.contains(file));
        usage.check().map(|()| Flow::Next)
    }

    fn check(&mut self, task: &Running) -> Result<Flow> {
        self.files.check(task).map(|()| Flow::Next)
    }

    fn replace(&mut self, task: &Running) -> Result<Flow> {
        self.files.replace(task)
    }
}

/// Other VMs may share a backing file, so it is restored only by its path.
fn without_backing(label: &Label) -> Vec<String> {
    let is_own = |path: &&String| {
        label.vm.as_ref().is_none_or(|vm| {
            vm.backing_files().next().is_none()
                || vm.files.values().any(|file| std::path::Path::new(file).ends_with(path))
        })
    };
    label.paths.iter().filter(is_own).cloned().collect()
}

impl Kind for RestoreFiles {
    const NAME: &'static str = "restore-files";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("plan", Self::plan),
        Step::undoable("check", Self::check),
        Step::required("replace", Self::replace),
    ];

    fn title(&self) -> String {
        format!("Restore snapshot {}", self.files.key.name)
    }

    fn claims(&self) -> Vec<Claim> {
        self.files.claims().into_iter().chain(self.vms.iter().cloned().map(Claim::Vm)).collect()
    }
}
