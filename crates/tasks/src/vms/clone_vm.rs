//! Creates a stopped copy of a VM, of one of its snapshots, or of a template.

use super::new_copy;
use super::new_copy::{Original, helper};
use super::restore_vm;
use super::vm_snapshots;
use crate::config::addresses;
use crate::config::addresses::Candidate;
use crate::config::deployment::{Lineage, Settings};
use crate::config::edits;
use crate::config::edits::named_vm;
use crate::config::site_records::VmRecord;
use crate::config::templates;
use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::node::{names, paths};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots;
use crate::snapshots::sets;
use crate::snapshots::sets::Inventory;
use crate::volumes::staged;
use crate::{Backend, Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{Access, Claim, ClusterDb, Command, Volume};
use csv_file_helper::files::{ImageJob, Operation, Staged, VmFilesJob, as_own_directory};
use csv_types::groups::TEMPLATE;
use csv_types::snapshot::{DIRECTORY, RefusalKind, VmLabel};
use csv_vm::qemu::{self, cloud_init};
use csv_vm::vm_copy::{self, Renames};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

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
    /// With the keys of `files`. Empty in a stored record of feature level 10, which clones within a volume.
    #[serde(default)]
    source_volumes: BTreeMap<String, String>,
    /// The copy is a template.
    #[serde(default)]
    is_template: bool,
    #[serde(default)]
    deployed: Option<Deployed>,
    /// The keys of the `files` that get a directory of their own.
    #[serde(default)]
    with_directory: BTreeSet<String>,
    /// The empty disks that a deployed VM gets, with their sizes in bytes.
    #[serde(default)]
    new_disks: Vec<(u64, Staged)>,
}

/// What a VM from a template gets.
#[derive(Debug, Serialize, Deserialize)]
pub struct Deployed {
    /// The absolute path of the directory for its files, if that is free.
    pub directory: String,
    /// They replace all of the source's cloud-init settings, and those of its other properties that they name.
    pub settings: Settings,
    /// The sizes of further, empty disks.
    #[serde(default)]
    pub disks_mib: Vec<u32>,
    #[serde(default)]
    pub lineage: Option<Lineage>,
    /// Otherwise the source is the first VM of the deployment, which has copied the template to their volume.
    pub is_from_template: bool,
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
                let (parts, label) = vm_snapshots::find(node, db, source, &typed)?;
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

    #[must_use]
    pub fn as_template(self, is_template: bool) -> CloneVm {
        CloneVm { is_template, ..self }
    }

    /// The source's own files are cloned, since nothing changes them.
    #[must_use]
    pub fn deployed(self, deployed: Deployed) -> CloneVm {
        CloneVm { is_temporary: false, deployed: Some(deployed), ..self }
    }

    fn is_from_template(&self) -> bool {
        self.deployed.as_ref().is_some_and(|deployed| deployed.is_from_template)
    }

    /// Fails unless the source of a deployment is still what it was planned as.
    fn check_source(&self, db: &ClusterDb) -> Result<()> {
        let Some(deployed) = &self.deployed else { return Ok(()) };
        let source = named_vm(db, &self.source)?;
        let is_unchanged = match deployed.is_from_template {
            true => source.is_template(),
            false => {
                db.groups.get(&source.group).is_some_and(|group| group.owner.or(group.last_owner).is_none())
            }
        };
        let detail =
            format!("{}, which it is cloned from, has been started or is no longer a template", self.source);
        if is_unchanged { Ok(()) } else { Err(Problem::conflict(detail)) }
    }

    /// The properties of the new VM, and a note if it cannot have the original's address.
    fn properties(
        &self,
        task: &Running,
        db: &ClusterDb,
    ) -> Result<(BTreeMap<String, String>, Option<String>)> {
        let mut properties =
            vm_copy::clone_properties(&self.label.kind, &self.label.properties, &self.renames);
        properties.extend(self.is_template.then(|| (TEMPLATE.to_owned(), "true".to_owned())));
        let Some(deployed) = &self.deployed else {
            let note = addresses::make_unique(db, &self.name, &mut properties);
            return Ok((properties, note));
        };
        properties.retain(|key, _| !key.starts_with(cloud_init::PREFIX));
        properties.extend(deployed.settings.clone());
        for (_, file) in &self.new_disks {
            let path = paths::absolute(task, &file.volume, &file.path);
            properties = qemu::with_data_disk(&properties, path).map_err(Problem::invalid)?;
        }
        Ok((properties, None))
    }

    /// The commands that create the VM, with the original's policies.
    fn definition(&self, task: &Running, db: &ClusterDb) -> Result<(Vec<Command>, Option<String>)> {
        if db.resources.contains_key(&self.name) {
            return Err(Problem::conflict(format!("{} was created meanwhile", self.name)));
        }
        let ((properties, note), id) = (self.properties(task, db)?, uuid::Uuid::new_v4());
        let label = VmLabel { id: Some(id), ..self.label.clone() };
        let mut commands = restore_vm::definition(db, &self.name, &label, properties, "")?;
        commands.extend(self.deployed.iter().flat_map(|own| &own.lineage).map(|lineage| lineage.stored(id)));
        edits::rehearse(db, &commands).map(|()| (commands, note))
    }

    fn temporary_name(&self, task: &Running) -> String {
        format!("{}clone-{}", snapshots::prefix(&self.source), &task.id()[..8])
    }

    fn take_snapshot(&mut self, task: &Running) -> Result<Flow> {
        if !self.is_temporary {
            return Ok(Flow::Next);
        }
        let wanted = sets::Wanted::manual(task, self.temporary_name(task));
        match vm_snapshots::take(task, &self.source, wanted, true, &task.report()) {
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
            self.label = vm_snapshots::describe(node, &db, source)?.0;
        }
        if let Some(name) = self.snapshot.as_ref().filter(|_| !self.is_temporary) {
            vm_snapshots::check_backing(task, &db, &self.label, name)?;
        }
        let (mut sources, mut originals) = (Vec::new(), Vec::new());
        for (configured, real) in &self.label.files {
            let (volume, path) = paths::locate(node, &db, real)?;
            let source =
                self.snapshot.as_ref().map_or(path.clone(), |name| format!("{DIRECTORY}/{name}/{path}"));
            originals.push(Original {
                path: db.respell(&node.config().mount_dir.to_string_lossy(), real, Volume::directory),
                directory: staged::directories(task, (&volume, &source))?.into_iter().next(),
            });
            self.source_volumes.insert(configured.clone(), volume);
            sources.push((configured.clone(), source));
        }
        let sizes = self.deployed.as_ref().map(|own| own.disks_mib.clone()).unwrap_or_default();
        let data =
            |number| Original { path: format!("/{}-data{number}.img", self.label.name), directory: None };
        originals.extend((1..=sizes.len()).map(data));
        let parent = self.deployed.as_ref().and_then(|own| Some(own.directory.rsplit_once('/')?.0));
        let places = new_copy::choose(task, &db, &originals, (&self.label.name, &self.name), parent)?;
        let (mut sources, mut sizes) = (sources.into_iter(), sizes.into_iter());
        for (number, place) in places.into_iter().enumerate() {
            let file = Staged::new(paths::locate_new(node, &db, &place.path)?, task.id(), number);
            let Some((configured, source)) = sources.next() else {
                self.new_disks.extend(sizes.next().map(|mib| (u64::from(mib) << 20, file)));
                continue;
            };
            self.with_directory.extend(place.has_own_directory.then(|| configured.clone()));
            self.files.insert(configured.clone(), (source, file));
            self.renames.insert(configured, place.path);
        }
        self.definition(task, &db).map(|_| Flow::Next)
    }

    fn staged(&self) -> impl Iterator<Item = &Staged> {
        self.files.values().map(|(_, file)| file).chain(self.new_disks.iter().map(|(_, file)| file))
    }

    fn source_volume<'a>(&'a self, configured: &String, file: &'a Staged) -> &'a str {
        self.source_volumes.get(configured).unwrap_or(&file.volume)
    }

    fn fill(&self, task: &Running, configured: &String, path: &str, file: &Staged) -> Result<()> {
        let source = (self.source_volume(configured, file), path);
        let directories = staged::directories(task, source)?;
        if self.deployed.is_some() || self.with_directory.contains(configured) {
            let like = Vec::from_iter(directories.first().cloned().map(as_own_directory));
            helper::<()>(
                task,
                VmFilesJob::CreateDirectories { volume: file.volume.clone(), path: file.path.clone(), like },
            )?;
        }
        staged::check(task, file)?;
        if self.label.kind == names::DOMAIN && self.label.properties.get("definition") == Some(configured) {
            let (source, name) = ((source.0.to_owned(), path.to_owned()), Some(self.name.clone()));
            let job = VmFilesJob::Definition {
                source,
                target: file.clone(),
                name,
                renames: self.renames.clone(),
                is_clone: true,
            };
            return helper(task, job);
        }
        let is_copied = !staged::fill_from(task, source, file)? && source.0 == file.volume;
        task.note(
            is_copied.then(|| "the disks were copied, because their volume cannot share blocks".to_owned()),
        );
        if self.is_template != templates::is_template(&self.label) {
            templates::protect(task, vec![staged::temporary_path(task, file)], self.is_template)?;
        }
        staged::adopt(task, file, directories, None, false)?;
        // A relative name of the backing file is valid only in the original's directory.
        let backing = self.label.backing.as_ref().and_then(|chains| chains.get(configured)?.first());
        let is_elsewhere = self.deployed.is_some() || self.with_directory.contains(configured);
        backing.filter(|_| is_elsewhere).map_or(Ok(()), |backing| {
            helper(
                task,
                VmFilesJob::PinBacking { image: staged::temporary_path(task, file), backing: backing.into() },
            )
        })
    }

    /// The definition is the commit point. The claim keeps the new VM from starting until its files have their names.
    fn copy(&mut self, task: &Running) -> Result<Flow> {
        self.check_source(&*task.node().fresh_db()?)?;
        self.files
            .iter()
            .try_for_each(|(configured, (source, file))| self.fill(task, configured, source, file))?;
        for (bytes, file) in &self.new_disks {
            let job =
                ImageJob::Create { path: staged::temporary_path(task, file), bytes: *bytes, sparse: true };
            in_helper::<()>(task, "", Operation::Image(job), SHORT_LIMIT_S)
                .map_err(|problem| staged::explain(file, problem))?;
        }
        new_copy::make_private(task, self.staged())?;
        let mut files = self
            .files
            .values_mut()
            .map(|(_, file)| file)
            .chain(self.new_disks.iter_mut().map(|(_, file)| file));
        files.try_for_each(|file| staged::seal(task, file))?;
        let (commands, note) = self.definition(task, &*task.node().fresh_db()?)?;
        task.note(note);
        task.commit_with(commands);
        Ok(Flow::Next)
    }

    fn publish(&mut self, task: &Running) -> Result<Flow> {
        self.staged().try_for_each(|file| staged::publish(task, file))?;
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
        // Many deployments can read one template.
        let keeps_source = self.snapshot.is_none() && !self.is_temporary && !self.is_from_template();
        claims.extend(keeps_source.then(|| Claim::Vm(self.source.clone())));
        claims.extend(self.staged().map(staged::claim));
        if let Some(deployed) = &self.deployed {
            let properties = self
                .label
                .properties
                .clone()
                .into_iter()
                .filter(|(key, _)| key != TEMPLATE && !key.starts_with(cloud_init::PREFIX));
            let properties = &properties.chain(deployed.settings.clone()).collect();
            claims.extend(Candidate { name: &self.name, kind: &self.label.kind, properties }.claims());
        }
        for (configured, (source, file)) in &self.files {
            claims.extend(self.snapshot.iter().map(|name| sets::reading(&file.volume, name)));
            claims.extend(
                self.is_from_template()
                    .then(|| Claim::path(self.source_volume(configured, file), source, Access::Read)),
            );
        }
        claims
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        new_copy::discard(task, self.staged())?;
        self.delete_snapshot(task)
    }
}
