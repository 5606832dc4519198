//! Returns a stopped or removed VM to a snapshot: its files, wherever they are now, and its properties.

use super::restore_files::InPlace;
use super::undo;
use super::undo_snapshot::UndoSnapshot;
use super::usage;
use super::vm_snapshots;
use super::vm_snapshots::Policies;
use crate::config::edits;
use crate::config::edits::{check_stopped, has_neighbour, is_active, named_group};
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::node::{names, paths};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots::store::Store;
use crate::snapshots::{sets, stamp};
use crate::volumes::blocks::Shared;
use crate::volumes::room;
use crate::volumes::room::Need;
use crate::volumes::sharing;
use crate::volumes::staged;
use crate::watch::pursuit::Pursuit;
use crate::{Backend, Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::Remedy;
use csv_cluster::db::{Claim, ClusterDb, Command, ResourceState};
use csv_file_helper::files::{Intent, Operation, Placement, RestoreQuery, Staged, User, VmFilesJob};
use csv_types::snapshot::{DIRECTORY, VmLabel};
use csv_vm::qemu::IDENTITY;
use csv_vm::vm_copy::{self, Renames};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Debug, Serialize, Deserialize)]
pub struct RestoreVm {
    name: String,
    /// As the user has typed it.
    snapshot: String,
    label: VmLabel,
    volumes: Vec<String>,
    in_place: InPlace,
    /// The other files. They are built beside their destinations.
    copies: Vec<Relocated>,
    renames: Renames,
    #[serde(default)]
    undo: Option<UndoSnapshot>,
    /// Of the copies on other volumes than the snapshot; see [`room`].
    #[serde(default)]
    needs: Vec<Need>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Relocated {
    /// A volume, and the path in the snapshot.
    source: (String, String),
    file: Staged,
    backing: Option<std::path::PathBuf>,
    is_definition: bool,
}

impl RestoreVm {
    pub fn new(node: &dyn Backend, db: &ClusterDb, name: &str, snapshot: String) -> Result<RestoreVm> {
        let (parts, label) = vm_snapshots::find(node, db, name, &snapshot)?;
        crate::config::templates::check_restorable(db, name, &label)?;
        let (volumes, key) = (parts.iter().map(|part| part.volume.clone()).collect(), parts[0].key());
        let (in_place, renames) = (InPlace { key, paths: BTreeMap::new(), is_exact: true }, Renames::new());
        let restore = RestoreVm {
            name: name.to_owned(),
            snapshot,
            label,
            volumes,
            in_place,
            copies: Vec::new(),
            renames,
            undo: None,
            needs: Vec::new(),
        };
        db.resources
            .get(name)
            .filter(|vm| vm.status.state != ResourceState::Failed)
            .map_or(Ok(()), |vm| check_stopped(db, vm))?;
        edits::rehearse(db, &restore.definition(db)?).map(|()| restore)
    }

    fn definition(&self, db: &ClusterDb) -> Result<Vec<Command>> {
        let advice = format!("To get its contents as a new VM, {}.", self.cloning());
        let properties =
            vm_copy::restored_properties(&self.label.kind, &self.label.properties, &self.renames);
        definition(db, &self.name, &self.label, properties, &advice)
            .map_err(|problem| problem.recognizing([self.cloning()]))
    }

    fn cloning(&self) -> Remedy {
        Remedy::CloneSnapshot { vm: self.name.clone(), snapshot: self.snapshot.clone() }
    }

    /// The cluster could restart a failed VM, and a node may not have finished stopping one.
    fn stop(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        let Some(vm) = db.resources.get(&self.name) else { return Ok(Flow::Next) };
        if vm.status.state != ResourceState::Failed || is_active(&db, vm) {
            check_stopped(&db, vm)?;
        }
        let group = named_group(&db, &vm.group)?;
        if edits::is_wanted(&db, vm) || !group.want_online && group.owner.is_some() {
            let only = (group.want_online && has_neighbour(&db, vm)).then_some(vm.name.as_str());
            Pursuit::switch(task, &db, group, only, false, "it is being restored".to_owned())?
                .follow(task, task)?;
        }
        Ok(Flow::Next)
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let (node, db) = (task.node(), task.node().fresh_db()?);
        let label = vm_snapshots::after_renames(node, &db, self.label.clone());
        let survey = undo::Survey::take(task, &db);
        let query = RestoreQuery {
            copies: vm_snapshots::copies(node, &db, &label, &self.in_place.key.name),
            label: label.clone(),
            vm: db.resources.get(&self.name).cloned(),
            volumes: survey.readable.clone(),
            without_snapshots: survey.without_snapshots(task),
            suffix: format!("restored-{}", stamp(node.view()?.now_unix_ms)),
        };
        let placements: BTreeMap<String, Placement> = in_helper(
            node,
            "",
            Operation::Vm(Box::new(VmFilesJob::PlanRestore(Box::new(query)))),
            SHORT_LIMIT_S,
        )?;
        self.renames = placements.iter().map(|(old, new)| (old.clone(), new.configured.clone())).collect();
        vm_snapshots::check_backing(task, &db, &label, &self.in_place.key.name)?;
        let is_unchecked =
            label.backing.is_none() && placements.values().any(|placement| placement.backing.is_some());
        task.note(is_unchecked.then(|| "warning: an earlier release took this snapshot without its backing files; the disks are right only if those are unchanged".to_owned()));
        for (configured, Placement { real, backing, is_displaced, .. }) in &placements {
            let old = &label.files[configured];
            let is_definition =
                label.kind == names::DOMAIN && label.properties.get("definition") == Some(configured);
            let (volume, path) = paths::locate_file(node, &db, old)?;
            // A definition gets a new generation ID.
            if real == old && !is_definition {
                self.in_place.paths.entry(volume).or_default().push(path);
                continue;
            }
            task.note(is_displaced.then(|| format!("the file that {old} would replace was left alone, because it is not this VM's or cannot be kept in a snapshot; the VM uses {real}")));
            let file = Staged::new(paths::locate_file(node, &db, real)?, task.id(), self.copies.len());
            let source = (volume, format!("{DIRECTORY}/{}/{path}", self.in_place.key.name));
            self.copies.push(Relocated {
                source,
                file: Staged { replaces: !is_displaced, ..file },
                backing: backing.clone(),
                is_definition,
            });
        }
        task.note(label.properties.values().filter(|path| !self.renames.contains_key(*path)).filter_map(
            |path| {
                let is_lost = paths::locate(node, &db, path)
                    .is_err_and(|problem| problem.kind == ProblemKind::NotFound);
                is_lost.then(|| {
                    format!(
                        "warning: {} cannot start while it needs {path}, whose volume was removed",
                        self.name
                    )
                })
            },
        ));
        self.label = label;
        for Relocated { source: (volume, path), file, .. } in
            self.copies.iter().filter(|copy| copy.source.0 != copy.file.volume)
        {
            let bytes = Shared::default().more(Store { node: task, volume }, std::slice::from_ref(path))?;
            self.needs.push(Need { volume: file.volume.clone(), path: file.temporary.clone(), bytes });
        }
        self.check_space(task)?;
        let written = Vec::from_iter(
            self.in_place.paths.keys().chain(self.copies.iter().map(|copy| &copy.file.volume)),
        );
        self.undo = survey.plan(task, (&db, &self.name), placements.values(), written.into_iter())?;
        self.copies.iter().try_for_each(|copy| staged::check(task, &copy.file))?;
        edits::rehearse(&db, &self.definition(&db)?).map(|()| Flow::Next)
    }

    fn check_space(&self, task: &Running) -> Result<()> {
        room::check_all(task, &format!("the restore of {}", self.name), &self.needs, None)
    }

    /// The reservation refuses open files.
    fn check_users(&self, task: &Running) -> Result<()> {
        let in_place = self
            .in_place
            .paths
            .iter()
            .flat_map(|(volume, paths)| paths.iter().map(move |path| (volume, path)));
        let files = in_place.chain(self.copies.iter().map(|copy| (&copy.file.volume, &copy.file.path)));
        let files = files.map(|(volume, path)| paths::absolute(task, volume, path)).collect();
        let usage = usage::others_of(task, &self.name, files, Intent::Overwrite, &[])?;
        let mut usage = usage.without(|user| *user == User::Backing(self.name.clone()));
        // Nothing can be damaged by putting a lost backing file back.
        usage.users.retain(|file, users| {
            !usage.missing.contains(file)
                || users.iter().any(|user| matches!(user, User::Vm(_) | User::Proxmox(_)))
        });
        let next = "Free the file first, or {}.";
        usage.check().map_err(|problem| {
            Problem::refusal(problem.kind, format!("cannot restore {}: {}", self.name, problem.detail), next)
                .with_remedy(self.cloning())
        })
    }

    fn copy(&mut self, task: &Running) -> Result<Flow> {
        self.check_users(task)?;
        self.check_space(task)?;
        undo::reserve(task, self.in_place.selections(), self.copies.iter().map(|copy| &copy.file))?;
        for Relocated { source, file, backing, is_definition } in &mut self.copies {
            let job = if *is_definition {
                let (name, renames) = (Some(self.name.clone()), self.renames.clone());
                Some(VmFilesJob::Definition {
                    source: source.clone(),
                    target: file.clone(),
                    name,
                    renames,
                    is_clone: false,
                })
            } else {
                if !staged::fill_from(task, (&source.0, &source.1), file)? {
                    let (volume, path, earlier) = (&file.volume, &file.temporary, self.label.id);
                    sharing::Copy { volume, path, earlier, is_restored: true }.share(task, &file.path)?;
                }
                backing.clone().map(|backing| VmFilesJob::PinBacking {
                    image: staged::temporary_path(task, file),
                    backing,
                })
            };
            job.map_or(Ok(()), |job| in_helper(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S))?;
            let directories = staged::directories(task, (&source.0, &source.1))?;
            staged::adopt(task, file, directories, self.label.id, false)?;
            staged::seal(task, file)?;
        }
        // A copy to another volume takes long.
        if self.copies.is_empty() { Ok(Flow::Next) } else { self.check_users(task).map(|()| Flow::Next) }
    }

    fn keep(&mut self, task: &Running) -> Result<Flow> {
        self.undo
            .iter()
            .try_for_each(|own| undo::keep(task, own, Some(&self.name), None))
            .map(|()| Flow::Next)
    }

    fn replace(&mut self, task: &Running) -> Result<Flow> {
        let flow = self.in_place.replace(task, self.undo.as_ref())?;
        if let Flow::Fail(_) = flow {
            self.copies.iter().try_for_each(|copy| staged::discard(task, &copy.file))?;
        }
        Ok(flow)
    }

    fn publish(&mut self, task: &Running) -> Result<Flow> {
        discard_saved(task, &self.name)?;
        self.copies.iter().try_for_each(|copy| staged::publish(task, &copy.file))?;
        let db = task.node().fresh_db()?;
        task.commit_with(self.definition(&db)?);
        let vm = db.resources.get(&self.name).map(|vm| vm.name.as_str());
        let command = self.undo.as_ref().map(|own| undo::announce(task, own, vm));
        task.set_result(serde_json::json!({ "name": self.name, "undo": command }));
        Ok(Flow::Next)
    }
}

/// A guest that was saved before a restore cannot continue with the restored disks.
pub(crate) fn discard_saved(task: &Running, name: &str) -> Result<()> {
    let Ok(guest) = super::vm_disks::Guest::of(task, task.node().fresh_db()?, name) else { return Ok(()) };
    if guest.is_built_in() && guest.on_volumes(csv_file_helper::files::DiskStep::IsSaved)? {
        task.note([format!(
            "the saved state of {name} was discarded, so its next start boots from the restored disks"
        )]);
        guest.on_volumes::<bool>(csv_file_helper::files::DiskStep::DiscardSaved)?;
    }
    Ok(())
}

/// The commands that give the VM its properties, and a recreated one its ID and policies too.
pub(crate) fn definition(
    db: &ClusterDb,
    name: &str,
    label: &VmLabel,
    mut properties: BTreeMap<String, String>,
    advice: &str,
) -> Result<Vec<Command>> {
    let existing = db.resources.get(name);
    match label.id.and_then(|id| db.vm_by_id(id)) {
        Some(owner) if owner.name != name => {
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("the copy belongs to the VM that is now named {}", owner.name),
                advice,
            ));
        }
        None if existing.is_some() => {
            return Err(Problem::new(
                ProblemKind::Conflict,
                format!("the copy belongs to an earlier VM named {name}"),
                advice,
            ));
        }
        Some(_) | None => {}
    }
    properties.retain(|key, _| existing.is_none() || key != IDENTITY);
    let mut commands = edits::definition(db, name, &label.kind, properties)?;
    let policies = Policies::in_label(label);
    let Policies { mut group, resource: policy, mut possible } = policies.unwrap_or_default();
    let is_known = |node: &_| db.nodes.contains_key(node) && label.cluster.is_none_or(|id| id == db.id);
    group.preferred.retain(|node| is_known(node));
    group.start_after.retain(|other| db.groups.contains_key(other));
    possible.retain(|node| is_known(node));
    if let [Command::GroupAdd { policy: of_group, .. }, .., Command::ResourceAdd { resource }] =
        commands.as_mut_slice()
    {
        (*of_group, resource.policy, resource.possible) = (group, policy, possible);
    }
    let id = label.id.filter(|_| existing.is_none());
    Ok(commands.into_iter().chain(id.map(|id| Command::VmIdentify { name: name.to_owned(), id })).collect())
}

impl Kind for RestoreVm {
    const NAME: &'static str = "restore-vm";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("stop", Self::stop),
        Step::undoable("plan", Self::plan),
        Step::undoable("copy", Self::copy),
        Step::undoable("keep", Self::keep),
        Step::required("replace", Self::replace),
        Step::required("publish", Self::publish),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Restore {} to {}", self.name, self.snapshot)
    }

    fn claims(&self) -> Vec<Claim> {
        let read = self.volumes.iter().map(|volume| sets::reading(volume, &self.in_place.key.name));
        let copied = self.copies.iter().map(|copy| staged::claim(&copy.file));
        [Claim::Vm(self.name.clone())]
            .into_iter()
            .chain(read)
            .chain(copied)
            .chain(self.in_place.claims())
            .chain(self.undo.iter().flat_map(UndoSnapshot::claims))
            .collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        self.copies.iter().try_for_each(|copy| staged::discard(task, &copy.file))?;
        self.undo.iter().try_for_each(|undo| undo.delete(task)).map(|()| Flow::Next)
    }
}
