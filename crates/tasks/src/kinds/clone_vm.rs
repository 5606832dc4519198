//! Creates a stopped copy of a VM, or of one of its snapshots.

use super::{Kind, Step, staged};
use crate::edits::{self, named_vm};
use crate::machine::Flow;
use crate::snapshots::sets::{self, Inventory};
use crate::snapshots::vm;
use crate::worker::{SHORT_LIMIT_S, in_helper};
use crate::{Backend, Result, Running, names, paths};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{Claim, ClusterDb, Volume};
use csv_file_helper::files::{Operation, Staged, VmFilesJob};
use csv_types::snapshot::{DIRECTORY, RefusalKind, VmLabel};
use csv_vm::vm_copy::{self, Renames};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CloneVm {
    source: String,
    name: String,
    /// The snapshot to copy. Without one, the source is kept stopped and its own files are copied.
    snapshot: Option<String>,
    /// This operation takes the snapshot, and deletes it again.
    is_temporary: bool,
    label: VmLabel,
    /// Each with the path of its source on its volume, by the path in the original's configuration.
    files: BTreeMap<String, (String, Staged)>,
    renames: Renames,
}

impl CloneVm {
    pub fn new(
        node: &dyn Backend,
        db: &ClusterDb,
        source: &str,
        name: String,
        snapshot: Option<String>,
    ) -> Result<CloneVm> {
        let mut clone = CloneVm {
            source: source.to_owned(),
            name,
            is_temporary: snapshot.is_none(),
            ..CloneVm::default()
        };
        match snapshot {
            Some(typed) => {
                let (parts, label) = vm::find(node, db, source, &typed)?;
                (clone.snapshot, clone.label) = (Some(parts[0].label().name.clone()), label);
            }
            None => drop(named_vm(db, source)?),
        }
        if db.resources.contains_key(&clone.name) {
            return Err(Problem::conflict(format!("{} already exists; choose another name", clone.name)));
        }
        edits::rehearse(db, &edits::definition(db, &clone.name, names::MACHINE, BTreeMap::new())?)
            .map(|()| clone)
    }

    fn temporary_name(&self, task: &Running) -> String {
        format!("{}clone-{}", vm::prefix(&self.source), &task.id()[..8])
    }

    fn take_snapshot(&mut self, task: &Running) -> Result<Flow> {
        if !self.is_temporary {
            return Ok(Flow::Next);
        }
        let wanted = sets::Wanted::manual(task, self.temporary_name(task));
        match vm::take(task, &self.source, wanted, true, &task.report()) {
            Ok((parts, note)) => {
                task.note(note);
                (self.snapshot, self.label) =
                    (Some(parts[0].label().name.clone()), parts[0].label().vm.clone().unwrap_or_default());
            }
            Err(failure) if !failure.is(RefusalKind::Unsupported) => return Err(failure.into()),
            Err(_) => self.is_temporary = false,
        }
        Ok(Flow::Next)
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let (node, db) = (task.node(), task.node().fresh_db()?);
        if self.snapshot.is_none() {
            let source = named_vm(&db, &self.source)?;
            let detail =
                format!("{} is running, and its volume has no snapshots to clone it from", self.source);
            edits::check_stopped(&db, source).map_err(|_| {
                Problem::new(ProblemKind::Conflict, detail, "Stop the VM, or move its disks to a new volume.")
            })?;
            self.label = vm::describe(node, &db, source)?.0;
            task.note(["the disks were copied, because their volume cannot share blocks".to_owned()]);
        }
        if let Some(name) = self.snapshot.as_ref().filter(|_| !self.is_temporary) {
            vm::check_backing(task, &db, &self.label, name)?;
        }
        for (configured, real) in &self.label.files {
            let current = db.respell(&node.config().mount_dir.to_string_lossy(), real, Volume::directory);
            let target = vm_copy::clone_path(&current, &self.label.name, &self.name);
            let (file, (_, source)) = (
                Staged::new(paths::locate_new(node, &db, &target)?, task.id(), self.files.len()),
                paths::locate(node, &db, real)?,
            );
            staged::check(task, &file)?;
            let source =
                self.snapshot.as_ref().map_or(source.clone(), |name| format!("{DIRECTORY}/{name}/{source}"));
            self.files.insert(configured.clone(), (source, file));
            self.renames.insert(configured.clone(), target);
        }
        Ok(Flow::Next)
    }

    /// The definition is the commit point. The claim keeps the new VM from starting until its files have their names.
    fn copy(&mut self, task: &Running) -> Result<Flow> {
        let VmLabel { kind, properties, .. } = &self.label;
        for (configured, (source, file)) in &mut self.files {
            if kind == names::DOMAIN && properties.get("definition") == Some(configured) {
                let (source, name, renames) =
                    ((file.volume.clone(), source.clone()), Some(self.name.clone()), self.renames.clone());
                let job =
                    VmFilesJob::Definition { source, target: file.clone(), name, renames, is_clone: true };
                in_helper::<()>(task, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)?;
            } else {
                staged::fill_from(task, (&file.volume, source), file)?;
            }
        }
        self.files.values_mut().try_for_each(|(_, file)| staged::seal(task, file))?;
        let db = task.node().fresh_db()?;
        if db.resources.contains_key(&self.name) {
            return Err(Problem::conflict(format!("{} was created meanwhile", self.name)));
        }
        task.commit_with(edits::definition(
            &db,
            &self.name,
            kind,
            vm_copy::clone_properties(kind, properties, &self.renames),
        )?);
        Ok(Flow::Next)
    }

    fn publish(&mut self, task: &Running) -> Result<Flow> {
        self.files.values().try_for_each(|(_, file)| staged::publish(task, file))?;
        task.set_result(json!({ "name": self.name }));
        self.delete_snapshot(task)
    }

    fn delete_snapshot(&self, task: &Running) -> Result<Flow> {
        if !self.is_temporary {
            return Ok(Flow::Next);
        }
        let (db, name) = (task.node().fresh_db()?, self.temporary_name(task));
        let mut inventory = Inventory::read(task, &db, None, &name, false);
        // Until the snapshot is recorded, it may be on any volume.
        let own = paths::by_volume(task, &db, self.label.captured()).unwrap_or_default();
        inventory.check_online_listed(&db, |volume| own.is_empty() || own.contains_key(volume))?;
        inventory.parts.retain(|part| part.label().name == name && !part.label().is_received);
        match sets::delete(task, &inventory.parts) {
            Err(problem) if inventory.parts.iter().any(|part| part.snapshot.is_held) => {
                task.note([format!("delete the temporary snapshot {name}: {}", problem.detail)]);
            }
            deleted => deleted?,
        }
        Ok(Flow::Next)
    }
}

impl Kind for CloneVm {
    const NAME: &'static str = "clone-vm";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("snapshot", Self::take_snapshot),
        Step::undoable("plan", Self::plan),
        Step::undoable("copy", Self::copy),
        Step::required("publish", Self::publish),
    ];

    /// A running clone of the present state may be older than the request.
    fn joins(&self) -> bool {
        !self.is_temporary
    }

    fn title(&self) -> String {
        format!("Clone {} to {}", self.source, self.name)
    }

    fn claims(&self) -> Vec<Claim> {
        let mut claims = vec![Claim::Vm(self.name.clone())];
        claims
            .extend((self.snapshot.is_none() && !self.is_temporary).then(|| Claim::Vm(self.source.clone())));
        for (_, file) in self.files.values() {
            claims.push(staged::claim(file));
            claims.extend(self.snapshot.iter().map(|name| sets::reading(&file.volume, name)));
        }
        claims
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        self.files.values().try_for_each(|(_, file)| staged::discard(task, file))?;
        self.delete_snapshot(task)
    }
}
