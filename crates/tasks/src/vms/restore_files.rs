//! Replaces files with their versions in a snapshot, volume by volume.

use super::undo;
use super::undo_snapshot::UndoSnapshot;
use super::usage;
use crate::config::edits;
use crate::config::edits::{is_active, is_wanted};
use crate::node::names;
use crate::node::paths;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots::sets;
use crate::snapshots::sets::Part;
use crate::snapshots::store::{Failure, Store, retrying};
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use csv_cluster::db::{Access, Claim};
use csv_file_helper::files::{Intent, Operation, Subject, User, VmFiles, VmFilesJob};
use csv_types::snapshot::{Key, Label, RefusalKind, Request, Selection};
use csv_vm::vm_copy;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Files that their coordinators put back at the paths that they have in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct InPlace {
    /// Stored records of feature level 10 have the other name.
    #[serde(rename = "snapshot", alias = "key")]
    pub(crate) key: Key,
    /// By volume.
    pub(crate) paths: BTreeMap<String, Vec<String>>,
    /// Directories become equal to their copies.
    #[serde(default)]
    pub(crate) is_exact: bool,
}

impl InPlace {
    pub(crate) fn claims(&self) -> Vec<Claim> {
        let of_volume = |(volume, paths): (&String, &Vec<String>)| {
            let replaced = paths.iter().map(|path| Claim::path(volume, path, Access::Replace));
            Vec::from_iter(replaced.chain([sets::reading(volume, &self.key.name)]))
        };
        self.paths.iter().flat_map(of_volume).collect()
    }

    pub(super) fn selections(&self) -> BTreeMap<String, Selection> {
        let selection = |paths: &Vec<String>| Selection {
            key: self.key.clone(),
            paths: paths.clone(),
            merges: !self.is_exact,
        };
        self.paths.iter().map(|(volume, paths)| (volume.clone(), selection(paths))).collect()
    }

    /// A repetition restores every volume again. Nothing was written meanwhile, because the files are reserved. `way_back` undoes
    /// what has been replaced.
    pub(crate) fn replace(&self, task: &Running, way_back: Option<&UndoSnapshot>) -> Result<Flow> {
        // A task that was begun at feature level 10 has reserved and kept nothing.
        if way_back.is_none() {
            undo::reserve(task, self.selections(), [].iter())?;
        }
        for (at, (volume, selection)) in self.selections().into_iter().enumerate() {
            let request = Request::Replace(selection);
            let refusal =
                match retrying(|| Store { node: task, volume: &volume }.follow(&request, &task.report())) {
                    Err(Failure::Refused(refusal)) if refusal.kind != RefusalKind::Incomplete => refusal,
                    restored => {
                        restored?;
                        continue;
                    }
                };
            if at == 0 && !task.is_repetition() {
                return Ok(Flow::Undo(Failure::Refused(refusal).into()));
            }
            // A file has changed, or is not reserved. Waiting would only let the restore replace more of someone's work.
            if refusal.kind == RefusalKind::Conflict {
                let kept = way_back
                    .map(|undo| format!(" Snapshot {} has the earlier contents.", undo.name))
                    .unwrap_or_default();
                let next = format!(
                    "Some files may have been restored already; repeat the restore before you use them.{kept}"
                );
                return Ok(Flow::Fail(Problem::new(ProblemKind::Conflict, refusal.message, &next)));
            }
            return Err(Failure::Refused(refusal).into());
        }
        Ok(Flow::Next)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreFiles {
    files: InPlace,
    /// The stopped VMs that use the files. None may start with only some of them restored.
    vms: BTreeSet<String>,
    /// Those of which a disk is replaced.
    #[serde(default)]
    rewound: BTreeSet<String>,
    #[serde(default)]
    undo: Option<UndoSnapshot>,
}

impl RestoreFiles {
    /// Restores what `paths` selects, or everything if it is empty.
    pub fn new(
        parts: &[Part],
        mut paths: BTreeMap<String, Vec<String>>,
        merges: bool,
    ) -> Result<RestoreFiles> {
        if let Some(volume) = paths.keys().find(|volume| !parts.iter().any(|part| part.volume == **volume)) {
            return Err(Problem::invalid(format!("the snapshot has no part on {volume}")));
        }
        if paths.is_empty() {
            let all = |part: &Part| (part.volume.clone(), without_backing(part.label()));
            paths = parts.iter().map(all).filter(|(_, all)| !all.is_empty()).collect();
        }
        let is_exact = !merges && !parts[0].label().is_partial;
        Ok(RestoreFiles {
            files: InPlace { key: parts[0].key(), paths, is_exact },
            vms: BTreeSet::new(),
            rewound: BTreeSet::new(),
            undo: None,
        })
    }

    /// The regular files that are put back, and the paths below which all others are removed.
    fn scope(&self, task: &Running) -> Result<[Vec<PathBuf>; 2]> {
        let (mut replaced, mut emptied) = (Vec::new(), Vec::new());
        for (volume, selected) in &self.files.paths {
            let (store, is_below) = (Store { node: task, volume }, |inner: &str, outer: &str| {
                Path::new(inner).starts_with(outer)
            });
            let held = store
                .files(&self.files.key)?
                .into_keys()
                .filter(|file| selected.iter().any(|path| is_below(file, path)));
            replaced.extend(held.map(|file| paths::absolute(task, volume, &file)));
            let Label { paths: complete, absent, is_received, .. } =
                store.finish(&self.files.key, &drop)?.label;
            let covered = complete.iter().chain(&absent).filter(|_| self.files.is_exact);
            let both = covered.flat_map(|own| {
                selected.iter().filter_map(move |path| {
                    [(own, path), (path, own)].into_iter().find(|(inner, outer)| is_below(inner, outer))
                })
            });
            for (path, _) in both {
                let top = |file: &PathBuf| {
                    Some(paths::absolute(
                        task,
                        volume,
                        file.strip_prefix(paths::absolute(task, volume, "")).ok()?.iter().next()?.to_str()?,
                    ))
                };
                match path.is_empty() && is_received {
                    true => emptied.extend(BTreeSet::from_iter(replaced.iter().filter_map(top))),
                    false => emptied.push(paths::absolute(task, volume, path)),
                }
            }
        }
        Ok([replaced, emptied])
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let [replaced, emptied] = self.scope(task)?;
        let outside = replaced.iter().filter(|file| !emptied.iter().any(|top| file.starts_with(top)));
        let asked = Subject::Paths(outside.chain(&emptied).cloned().collect());
        let (db, usage) = (task.node().db()?, usage::users_of(task, asked, Intent::Overwrite, &[])?);
        let replaced = BTreeSet::from_iter(replaced);
        let needs_it = |user: &&User| {
            matches!(user, User::Vm(_) | User::Proxmox(_) | User::Backing(_) | User::Snapshot(_))
        };
        let mut removed = usage
            .users
            .iter()
            .filter(|(file, _)| !replaced.contains(*file) && !usage.missing.contains(*file));
        if let Some((file, user)) =
            removed.find_map(|(file, users)| Some((file, users.iter().find(needs_it)?)))
        {
            let detail = format!(
                "the restore would remove {}, which is newer than the snapshot and is used by {user}",
                file.display()
            );
            return Err(Problem::refusal(
                ProblemKind::Conflict,
                detail,
                "Move that file away, restore fewer paths, or {}.",
            )
            .with_remedy(Remedy::Merge));
        }
        let volumes = Vec::from_iter(self.files.paths.keys().cloned());
        self.undo = (!volumes.is_empty()).then(|| UndoSnapshot::new(task, None, volumes)).transpose()?;
        let vm_of = |user: &User| if let User::Vm(name) = user { db.resources.get(name) } else { None };
        let vms = usage.users.values().flatten().filter_map(vm_of);
        self.vms = vms
            .clone()
            .filter(|vm| !is_active(&db, vm) && !is_wanted(&db, vm))
            .map(|vm| vm.name.clone())
            .collect();
        // A backing file may be restored together with all the images on it, and when it is lost.
        let (mut restored, is_replaced) =
            (BTreeSet::new(), |file: &String| replaced.contains(Path::new(file)));
        for vm in BTreeMap::from_iter(vms.map(|vm| (&vm.name, vm))).into_values() {
            let VmFiles { files, backing, unavailable } = undo::files_of(task, vm, paths::readable(&db))?;
            let mut on_replaced = backing.iter().filter(|(_, chain)| chain.iter().any(is_replaced));
            if files.values().any(is_replaced) {
                self.rewound.insert(vm.name.clone());
                let is_whole = unavailable.is_empty()
                    && on_replaced.all(|(image, _)| files.get(image).is_some_and(is_replaced));
                restored.extend(is_whole.then(|| vm.name.clone()));
            }
        }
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
        undo::reserve(task, self.files.selections(), [].iter()).map(|()| Flow::Next)
    }

    fn keep(&mut self, task: &Running) -> Result<Flow> {
        let merged = (!self.files.is_exact).then_some(&self.files.paths);
        self.undo.iter().try_for_each(|own| undo::keep(task, own, None, merged)).map(|()| Flow::Next)
    }

    fn replace(&mut self, task: &Running) -> Result<Flow> {
        let flow = self.files.replace(task, self.undo.as_ref())?;
        if flow == Flow::Next {
            let command = self.undo.as_ref().map(|own| undo::announce(task, own, None));
            task.set_result(serde_json::json!({ "name": self.files.key.name, "undo": command }));
        }
        if flow != Flow::Next || self.rewound.is_empty() {
            return Ok(if flow == Flow::Next { Flow::Done } else { flow });
        }
        // A libvirt definition may be among the files, and must be written next.
        self.files.paths.clear();
        Ok(Flow::Next)
    }

    /// Tells the VMs that their disks have gone back in time.
    fn renew_generations(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        for vm in self.rewound.intersection(&self.vms).filter_map(|name| db.resources.get(name)) {
            if let Some(definition) = vm.properties.get("definition").filter(|_| vm.kind == names::DOMAIN) {
                let job = Operation::Vm(Box::new(VmFilesJob::NewGeneration(definition.into())));
                let failure = in_helper::<()>(task, "", job, SHORT_LIMIT_S).err();
                task.note(failure.map(|problem| {
                    format!("warning: {} keeps its generation ID: {}", vm.name, problem.detail)
                }));
            } else {
                task.commit_with(edits::definition(
                    &db,
                    &vm.name,
                    &vm.kind,
                    vm_copy::with_new_generation_id(vm.properties.clone()),
                )?);
            }
        }
        Ok(Flow::Next)
    }
}

/// Other VMs may share a backing file, so it is restored only by its path.
fn without_backing(label: &Label) -> Vec<String> {
    let is_own = |path: &&String| {
        // A replica volume has no other copy of it.
        label.vm.as_ref().filter(|_| !label.is_received).is_none_or(|vm| {
            vm.backing_files().next().is_none()
                || vm.files.values().any(|file| std::path::Path::new(file).ends_with(path))
        })
    };
    label.paths.iter().filter(is_own).chain(&label.absent).cloned().collect()
}

impl Kind for RestoreFiles {
    const NAME: &'static str = "restore-files";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("plan", Self::plan),
        Step::undoable("check", Self::check),
        Step::undoable("keep", Self::keep),
        Step::required("replace", Self::replace),
        Step::required("renew-generations", Self::renew_generations),
    ];

    fn title(&self) -> String {
        format!("Restore snapshot {}", self.files.key.name)
    }

    fn claims(&self) -> Vec<Claim> {
        self.files
            .claims()
            .into_iter()
            .chain(self.vms.iter().cloned().map(Claim::Vm))
            .chain(self.undo.iter().flat_map(UndoSnapshot::claims))
            .collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        self.undo.iter().try_for_each(|undo| undo.delete(task)).map(|()| Flow::Next)
    }
}
