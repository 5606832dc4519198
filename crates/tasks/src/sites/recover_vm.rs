//! Builds a VM from a copy that has come from outside the cluster: a backup or a replica. Neither is trusted, so the files go only
//! where the VM's own are or where none is, and they are made to refer only to each other.

mod networks;
mod replaced;
mod site;
mod space;

pub use replaced::held_writes;

use super::map;
use crate::backups;
use crate::backups::at_length;
use crate::config::edits;
use crate::config::edits::{check_stopped, has_neighbour, named_group, named_vm};
use crate::config::templates;
use crate::config::{custody, order};
use crate::node::{names, paths};
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::snapshots::sets;
use crate::snapshots::sets::Part;
use crate::snapshots::stamp;
use crate::snapshots::store::Store;
use crate::vms::new_copy;
use crate::vms::new_copy::{Original, helper};
use crate::vms::undo_snapshot::UndoSnapshot;
use crate::vms::usage;
use crate::vms::{restore_vm, undo};
use crate::volumes::staged;
use crate::watch::pursuit::Pursuit;
use crate::{Backend, Result, Running, volumes};
use csv_api_client::model::{Problem, ProblemKind, Remedy};
use csv_cluster::db::{Access, Claim, ClusterDb, Command};
use csv_file_helper::backup::{BackupJob, Listed, SavedFile};
use csv_file_helper::files::{Intent, Placement, RestoreQuery, Staged, User, VmFilesJob, as_own_directory};
use csv_types::snapshot::{DIRECTORY, Key, VmLabel};
use csv_vm::qemu::IDENTITY;
use csv_vm::references::References;
use csv_vm::vm_copy::{self, Renames};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;

const TRUST: &str = "If you trust everyone who could have changed the copy, {}.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// The VM itself, with its ID, UUID and MAC addresses.
    Original,
    Copy,
    /// A copy for a test failover.
    Isolated,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Source {
    /// `chain` has the backups that it needs.
    Backup { directory: String, listed: Box<Listed>, chain: Vec<String> },
    /// The VM is started, and an original is taken over from the other site. This is the first part of its set.
    Replica { volume: String, key: Key },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RecoverVm {
    name: String,
    mode: Mode,
    source: Source,
    label: VmLabel,
    /// With the volumes that they are to be on.
    saved: Vec<SavedFile>,
    /// By [`SavedFile::original`].
    files: BTreeMap<String, Staged>,
    /// The new paths, by the configured ones and those of the backing files.
    renames: Renames,
    #[serde(default)]
    undo: Option<UndoSnapshot>,
    /// The most space that each file of a backup needs, by [`SavedFile::original`].
    #[serde(default)]
    bytes: BTreeMap<String, u64>,
    /// See [`crate::volumes::room`].
    #[serde(default)]
    needs: Vec<crate::volumes::room::Need>,
    #[serde(default)]
    site: site::Site,
}

impl RecoverVm {
    /// `volume` takes the place of those that the files were on.
    pub fn from_backup(
        node: &dyn Backend,
        db: &ClusterDb,
        (name, mode): (String, Mode),
        directory: String,
        (listed, chain): (Listed, Vec<String>),
        volume: Option<&str>,
    ) -> Result<RecoverVm> {
        let (Some(manifest), None) = (listed.manifest.clone(), &listed.damage) else {
            return Err(damaged(&listed));
        };
        let mut saved = manifest.files;
        let readable = paths::readable(db);
        let is_online = |volume: &String| readable.get(volume) == Some(&true);
        // After an evacuation, the VM's files are on another volume.
        let own = db.resources.get(&name).filter(|_| mode == Mode::Original).into_iter();
        let own =
            own.flat_map(|vm| csv_vm::files::named_paths(&vm.kind, &vm.properties, &node.config().mount_dir));
        let mut present = own.filter_map(|path| Some(paths::locate(node, db, path.to_str()?).ok()?.0));
        let fallback = present
            .find(is_online)
            .or_else(|| db.volumes.keys().next().filter(|_| db.volumes.len() == 1).cloned());
        for file in &mut saved {
            let original =
                volumes::named(db, &file.volume).ok().map(|volume| volume.name.clone()).filter(is_online);
            let ask = || {
                Problem::new(
                    ProblemKind::Conflict,
                    format!("the backup is from the volume {}, which is not online here", file.volume),
                    "To choose another, {}.",
                )
                .with_remedy(Remedy::ChooseVolume)
            };
            file.volume = match volume {
                Some(typed) => volumes::named(db, typed)?.name.clone(),
                None => original.or(fallback.clone()).ok_or_else(ask)?,
            };
        }
        let cluster = manifest.vm.cluster.filter(|cluster| *cluster != db.id);
        let source = Source::Backup { directory, listed: Box::new(listed), chain };
        let mut recovery = RecoverVm::new(name, mode, source, manifest.vm, saved);
        recovery.site.map = cluster.map(|_| map::for_copy(db, cluster)).unwrap_or_default();
        Ok(recovery)
    }

    fn new(name: String, mode: Mode, source: Source, label: VmLabel, saved: Vec<SavedFile>) -> RecoverVm {
        let label = match mode {
            Mode::Original => label,
            Mode::Copy => VmLabel { id: None, ..label },
            Mode::Isolated => VmLabel { id: None, policies: None, ..label },
        };
        RecoverVm {
            name,
            mode,
            source,
            label,
            saved,
            files: BTreeMap::new(),
            renames: Renames::new(),
            undo: None,
            bytes: BTreeMap::new(),
            needs: Vec::new(),
            site: site::Site::default(),
        }
    }

    /// Checks what needs no file. Without `is_trusted`, a privileged property must be one that the VM has already.
    pub fn checked(mut self, node: &dyn Backend, db: &ClusterDb, is_trusted: bool) -> Result<RecoverVm> {
        if self.label.kind == names::MACHINE {
            self.map_networks(&References::of_properties(&self.label.properties))?;
        }
        let (VmLabel { kind, properties, files, .. }, existing) = (&self.label, db.resources.get(&self.name));
        // Whoever can write a backup can write its label too.
        let is_trusted = is_trusted || self.label.is_trusted && matches!(self.source, Source::Replica { .. });
        if ![names::MACHINE, names::DOMAIN].contains(&kind.as_str()) {
            return Err(Problem::invalid(format!("the copy is of a resource of type {kind:?}, not of a VM")));
        }
        if self.mode != Mode::Original && existing.is_some() {
            return Err(Problem::conflict(format!(
                "{} already exists; remove it, or choose another name",
                self.name
            )));
        }
        if let Source::Backup { .. } = self.source {
            templates::check_restorable(db, &self.name, &self.label)?;
        }
        edits::rehearse(db, &self.definition(db)?)?;
        existing.map_or(Ok(()), |vm| check_stopped(db, vm))?;
        let mut privileged = vm_copy::privileged(kind, properties, files, &node.config().mount_dir);
        privileged.retain(|key| {
            kind == names::DOMAIN || existing.is_none_or(|vm| vm.properties.get(key) != properties.get(key))
        });
        if let Some(file) = self.saved.iter().find(|file| !is_trusted && file.is_privileged()) {
            let detail = format!(
                "the copy of {} is set-user-ID or set-group-ID, or has a privileged attribute",
                file.original
            );
            return Err(Problem::new(ProblemKind::Conflict, detail, TRUST).with_remedy(Remedy::Trust));
        }
        if is_trusted || privileged.is_empty() {
            return Ok(self);
        }
        // Their values may be secrets, and readers see the failures of tasks.
        let detail = format!(
            "the copy of {} has properties that can run programs on a node or reach other files: {}",
            self.label.name,
            Vec::from_iter(privileged.iter().map(|key| format!("{key:?}"))).join(", ")
        );
        Err(Problem::new(ProblemKind::Conflict, detail, TRUST).with_remedy(Remedy::Trust))
    }

    /// The properties that the VM gets here.
    fn properties(&self, db: &ClusterDb) -> BTreeMap<String, String> {
        self.properties_with_note(db).0
    }

    /// The note tells that a copy cannot have its original's address.
    fn properties_with_note(&self, db: &ClusterDb) -> (BTreeMap<String, String>, Option<String>) {
        let label = &self.label;
        let convert = if self.mode == Mode::Original {
            vm_copy::restored_properties
        } else {
            vm_copy::clone_properties
        };
        let mut properties = convert(&label.kind, &label.properties, &self.renames);
        vm_copy::without_history(&mut properties);
        if label.kind != names::MACHINE {
            return (properties, None);
        }
        self.connect_cards(db, &mut properties);
        if self.mode != Mode::Copy {
            let mut identity = label.properties.get(IDENTITY).unwrap_or(&label.name).clone();
            // csvd gives a VM a random identity if another has the same, as the original of a test does.
            let is_qualified =
                |cluster: &_| (*cluster != db.id || self.mode == Mode::Isolated) && !identity.contains('/');
            if let Some(cluster) = label.cluster.filter(is_qualified) {
                identity = format!("{cluster}/{identity}");
            }
            properties.extend((identity != self.name).then(|| (IDENTITY.to_owned(), identity)));
        }
        let note = (self.mode == Mode::Copy)
            .then(|| crate::config::addresses::make_unique(db, &self.name, &mut properties));
        (properties, note.flatten())
    }

    fn definition(&self, db: &ClusterDb) -> Result<Vec<Command>> {
        let rename = Remedy::RenameVm { vm: self.name.clone() };
        let advice = match self.source {
            Source::Backup { .. } => {
                format!("Name the VM that it belongs to. To restore it as a new VM, {}.", Remedy::NewName)
            }
            Source::Replica { .. } => format!("Remove the VM of that name at this site, or {rename}."),
        };
        let commands = restore_vm::definition(db, &self.name, &self.label, self.properties(db), &advice)
            .map_err(|problem| problem.recognizing([Remedy::NewName, rename]))?;
        Ok(commands.into_iter().chain(self.policies(db)).collect())
    }

    fn verify(&mut self, task: &Running) -> Result<Flow> {
        match &self.source {
            Source::Backup { directory, listed, chain } => {
                let verified = backups::verify(task, directory, listed, chain.clone(), None)?;
                let own = verified.iter().find(|other| other.manifest == listed.manifest);
                let own = own.ok_or_else(|| {
                    Problem::conflict(format!("backup {} was deleted or changed meanwhile", listed.name))
                })?;
                own.damage.as_ref().map_or(Ok(()), |_| Err(damaged(own)))?;
                let files = verified
                    .into_iter()
                    .filter_map(|other| other.manifest)
                    .flat_map(|manifest| manifest.files);
                self.measure(task, &Vec::from_iter(files)).map(|()| Flow::Next)
            }
            Source::Replica { .. } => {
                for (volume, key) in self.parts() {
                    let snapshot = Store { node: task, volume: &volume }.finish(&key, &drop)?;
                    Part { volume, snapshot }.check_whole(task)?;
                }
                for at in 0..self.saved.len() {
                    let (file, key) = (&self.saved[at], self.key_of(&self.saved[at]));
                    let copy = format!("{DIRECTORY}/{}/{}", key.map_or("", |key| &key.name), file.path);
                    // The directories that are created for the VM go away with it, after a test or a failback.
                    let directories = staged::directories(task, (&file.volume, &copy))?;
                    self.saved[at].directories = directories.into_iter().map(as_own_directory).collect();
                }
                Ok(Flow::Next)
            }
        }
    }

    /// The path that each file gets if it is free, by [`SavedFile::original`].
    fn homes(&self, task: &Running, db: &ClusterDb) -> Result<Renames> {
        let mut homes = Renames::new();
        let path =
            |file: &SavedFile| paths::absolute(task, &file.volume, self.home_of(file)).display().to_string();
        let original = |file: &SavedFile| Original {
            path: without_restore_suffix(&path(file)),
            directory: file.directories.first().cloned(),
        };
        let mut copies = Vec::new().into_iter();
        if self.mode != Mode::Original {
            let originals = Vec::from_iter(self.saved.iter().map(original));
            copies =
                new_copy::choose(task, db, &originals, (&self.label.name, &self.name), None)?.into_iter();
        }
        for file in &self.saved {
            let mut home = match copies.next() {
                Some(place) => place.path,
                // Linked clones may be restored at the same time, so each names its backing files after itself.
                None if self.label.backing_files().any(|backing| *backing == file.original) => {
                    vm_copy::clone_path(&original(file).path, &self.label.name, &self.name)
                }
                None => path(file),
            };
            // Files of several volumes may have one path.
            while homes.values().any(|other| *other == home) {
                home = vm_copy::clone_path(&home, "/", &homes.len().to_string());
            }
            if paths::locate_new(task, db, &home)?.0 != file.volume {
                return Err(Problem::invalid(format!(
                    "the copy has a file at the invalid path {:?}",
                    file.path
                )));
            }
            homes.insert(file.original.clone(), home);
        }
        Ok(homes)
    }

    fn plan(&mut self, task: &Running) -> Result<Flow> {
        let db = task.node().fresh_db()?;
        db.resources.get(&self.name).map_or(Ok(()), |vm| check_stopped(&db, vm))?;
        self.keep_backing_files(task, &db)?;
        let (homes, suffix) = (
            self.homes(task, &db)?,
            format!("restored-{}-{}", stamp(task.view()?.now_unix_ms), &task.id()[..4]),
        );
        let backing = Renames::from_iter(self.label.backing_files().map(|file| (file.clone(), file.clone())));
        let (survey, mut placed) = (undo::Survey::take(task, &db), Vec::new());
        // Other VMs may share a backing file, so none is replaced.
        let own = self.label.files.clone();
        for (originals, id) in [(&own, self.label.id), (&backing, None)] {
            let files = originals
                .iter()
                .map(|(configured, original)| (configured.clone(), homes[original].clone()))
                .collect();
            let (label, vm) =
                (VmLabel { files, id, ..VmLabel::default() }, id.and_then(|id| db.vm_by_id(id)).cloned());
            let query = RestoreQuery {
                label,
                copies: Renames::new(),
                vm,
                volumes: survey.readable.clone(),
                without_snapshots: survey.without_snapshots(task),
                suffix: suffix.clone(),
            };
            let placements: BTreeMap<String, Placement> =
                helper(task, VmFilesJob::PlanRestore(Box::new(query)))?;
            for (configured, placement) in placements {
                self.place(task, &db, (&originals[&configured], &homes), &placement, id.is_some())?;
                self.renames.insert(configured, placement.configured.clone());
                placed.push(placement);
            }
        }
        if self.label.kind == names::MACHINE {
            self.map_disks(task, &db, &References::of_properties(&self.label.properties));
            self.note_networks(task, &db);
        }
        self.plan_space(task)?;
        self.undo = survey.plan(
            task,
            (&db, &self.name),
            placed.iter(),
            self.files.values().map(|file| &file.volume),
        )?;
        edits::rehearse(&db, &self.definition(&db)?).map(|()| Flow::Next)
    }

    /// Plans the new file for `original`, and creates its directories.
    fn place(
        &mut self,
        task: &Running,
        db: &ClusterDb,
        (original, homes): (&String, &Renames),
        at: &Placement,
        is_own: bool,
    ) -> Result<()> {
        let (Placement { real, is_displaced, .. }, home) = (at, &homes[original]);
        let file = Staged::new(paths::locate_file(task, db, real)?, task.id(), self.files.len());
        let file = Staged { replaces: is_own && !is_displaced, ..file };
        let like = self
            .saved
            .iter()
            .find(|saved| saved.original == *original)
            .map(|saved| saved.directories.clone());
        let (volume, path) = (file.volume.clone(), file.path.clone());
        helper::<()>(task, VmFilesJob::CreateDirectories { volume, path, like: like.unwrap_or_default() })?;
        staged::check(task, &file)?;
        task.note((real != home).then(|| match is_displaced {
            true => format!("the file that {home} would replace was left alone; the VM uses {real}"),
            false => format!("{original} is restored to {real}, where the VM has it now"),
        }));
        self.files.entry(original.clone()).or_insert(file);
        Ok(())
    }

    /// The reservation refuses open files.
    fn check_users(&self, task: &Running) -> Result<()> {
        let files =
            Vec::from_iter(self.files.values().map(|file| paths::absolute(task, &file.volume, &file.path)));
        // In a move, nothing is overwritten, and the VM is down meanwhile.
        let mut usage = match usage::namers_of_missing(task, &files)? {
            Some(usage) => usage.without(|user| *user == User::Vm(self.name.clone())),
            None => usage::others_of(task, &self.name, files, Intent::Overwrite, &[])?,
        };
        // Nothing can be damaged by putting a lost backing file back.
        usage.users.retain(|file, users| {
            !usage.missing.contains(file)
                || users.iter().any(|user| matches!(user, User::Vm(_) | User::Resource(_) | User::Proxmox(_)))
        });
        usage.without(|user| *user == User::Backing(self.name.clone())).check()
    }

    fn copy(&mut self, task: &Running) -> Result<Flow> {
        // The check at the end decides. This one only spares a long copy, and a replica is cloned at once.
        if matches!(self.source, Source::Backup { .. }) {
            self.check_users(task)?;
        }
        undo::reserve(task, BTreeMap::new(), self.files.values())?;
        self.check_space(task)?;
        for saved in &self.saved {
            let file = &self.files[&saved.original];
            match &self.source {
                Source::Backup { listed, .. } => {
                    let job = BackupJob::Extract {
                        shelf: listed.shelf.clone(),
                        file: saved.clone(),
                        target: staged::temporary_path(task, file),
                    };
                    at_length::<()>(task, &format!("restoring {}", file.path), job)
                        .map_err(|problem| staged::explain(file, problem))?;
                    self.share(task, &saved.original)?;
                }
                Source::Replica { key, .. } => {
                    let (volume, key) = (&saved.volume, self.key_of(saved).unwrap_or(key));
                    if !(Store { node: task, volume }).files(key)?.contains_key(&saved.path) {
                        return Err(Problem::conflict(format!(
                            "the replica {} has no regular file {:?}",
                            key.name, saved.path
                        )));
                    }
                    staged::fill_from(
                        task,
                        (volume, &format!("{DIRECTORY}/{}/{}", key.name, saved.path)),
                        file,
                    )?;
                }
            }
            let is_backing = self.label.backing_files().any(|backing| *backing == saved.original);
            staged::adopt(task, file, saved.directories.clone(), self.label.id, is_backing)?;
        }
        let copies = |originals: Vec<&String>| {
            Vec::from_iter(originals.iter().map(|of| staged::temporary_path(task, &self.files[*of])))
        };
        let (all, disks) = (copies(self.files.keys().collect()), copies(templates::disks(&self.label)));
        templates::protect(task, all, false)?;
        self.connect(task)?;
        if self.mode != Mode::Original {
            new_copy::make_private(task, self.files.values())?;
        }
        if self.mode == Mode::Original && templates::is_template(&self.label) {
            templates::protect(task, disks, true)?;
        }
        self.files.values_mut().try_for_each(|file| staged::seal(task, file))?;
        self.check_users(task).map(|()| Flow::Next)
    }

    fn keep(&mut self, task: &Running) -> Result<Flow> {
        // Another VM may have got its address during the copy.
        let db = task.node().fresh_db()?;
        edits::rehearse(&db, &self.definition(&db)?)?;
        self.undo.iter().try_for_each(|own| undo::keep(task, own, Some(&self.name), None))?;
        self.hold_replicas(task)?;
        Ok(Flow::Next)
    }

    /// Makes the headers of the images and the definition name the new files.
    fn connect(&mut self, task: &Running) -> Result<()> {
        let definition = self.label.properties.get("definition").filter(|_| self.label.kind == names::DOMAIN);
        if let Some(original) = definition.and_then(|configured| self.label.files.get(configured)) {
            let found =
                helper(task, VmFilesJob::References(staged::temporary_path(task, &self.files[original])))?;
            self.map_networks(&found)?;
            self.map_disks(task, &*task.node().db()?, &found);
        }
        let VmLabel { kind, properties, files, backing, .. } = &self.label;
        let restored = vm_copy::restored_properties(kind, properties, &self.renames);
        for (configured, original) in files {
            let chain =
                backing.as_ref().and_then(|chains| chains.get(configured)).map_or(&[][..], Vec::as_slice);
            // The new name decides the format, unless the properties state it.
            let kept = self.site.kept_backing.get(configured);
            let mut is_qcow2 = !chain.is_empty()
                || kept.is_some()
                || csv_vm::chain::is_qcow2(kind, &restored, &self.renames[configured]);
            for (at, file) in
                [original].into_iter().chain(chain).map(|original| &self.files[original]).enumerate()
            {
                let backing = chain
                    .get(at)
                    .map(|next| paths::absolute(task, &self.files[next].volume, &self.files[next].path))
                    .or(kept.map(Into::into));
                let relink = || {
                    helper(task, VmFilesJob::Relink { image: staged::temporary_path(task, file), backing })
                };
                is_qcow2 = is_qcow2 && relink().map_err(|problem| staged::explain(file, problem))?;
            }
            if kind == names::DOMAIN && properties.get("definition") == Some(configured) {
                let (file, name, renames) = (
                    staged::temporary_path(task, &self.files[original]),
                    self.name.clone(),
                    self.renames.clone(),
                );
                helper::<()>(
                    task,
                    VmFilesJob::Redefine {
                        file,
                        name,
                        renames,
                        is_clone: self.mode != Mode::Original,
                        network: self.network(),
                        vlans: self.site.vlans.clone(),
                    },
                )?;
            }
        }
        Ok(())
    }

    fn publish(&mut self, task: &Running) -> Result<Flow> {
        restore_vm::discard_saved(task, &self.name)?;
        self.hold_unreplicated(task, &*task.node().db()?)?;
        self.files.values().try_for_each(|file| staged::publish(task, file))?;
        let db = task.node().fresh_db()?;
        task.commit_with(self.definition(&db)?);
        task.note(self.properties_with_note(&db).1);
        let (from, is_failover) = match &self.source {
            Source::Backup { listed, .. } => (&listed.name, false),
            Source::Replica { key, .. } => (&key.name, true),
        };
        task.commit_with(self.label.id.into_iter().flat_map(|id| match is_failover {
            true => custody::taking_over(&db, id, self.highest_count()),
            false => Vec::from_iter(custody::restoring(&db, id, self.label.site_failovers)),
        }));
        task.commit_with(self.site_records(task, &db));
        let vm = db.resources.get(&self.name).map(|vm| vm.name.as_str());
        // After a move, it has nothing that the other site did not have, unless it is held.
        let command = self.undo.as_ref().filter(|_| !is_failover).map(|own| undo::announce(task, own, vm));
        task.set_result(json!({ "name": self.name, "from": from, "undo": command }));
        let backing = self.label.backing_files().map(|file| &self.files[file]);
        let backing =
            backing.map(|file| paths::absolute(task, &file.volume, &file.path).display().to_string());
        let backing = Vec::from_iter(backing.chain(self.site.kept_backing.values().cloned()));
        crate::vms::backing::record_files(task, &db, backing.iter())?;
        // Ends the reservation, so that the VM can start.
        self.files.clear();
        self.needs.clear();
        task.note(self.site.loss.clone());
        Ok(if is_failover { Flow::Next } else { Flow::Done })
    }

    fn start(&mut self, task: &Running) -> Result<Flow> {
        order::restore(task)?;
        if !self.starts() {
            return Ok(Flow::Done);
        }
        let db = task.node().fresh_db()?;
        let start = || {
            let vm = named_vm(&db, &self.name)?;
            let only = has_neighbour(&db, vm).then_some(vm.name.as_str());
            Pursuit::switch(
                task,
                &db,
                named_group(&db, &vm.group)?,
                only,
                true,
                "its site has failed over".to_owned(),
            )?
            .follow(task, task)
        };
        Ok(match start() {
            Ok(()) => Flow::Done,
            Err(problem) => Flow::Fail(Problem {
                detail: format!("{} was created, but has not started: {}", self.name, problem.detail),
                ..problem
            }),
        })
    }
}

/// Keeps the name of a copy from growing with each restore.
fn without_restore_suffix(path: &str) -> String {
    let (directory, name) = path.rsplit_once('/').unwrap_or_default();
    let Some((stem, suffix)) = name.split_once("-restored-20") else { return path.to_owned() };
    format!("{directory}/{stem}{}", suffix.rfind('.').map_or("", |at| &suffix[at..]))
}

fn damaged(listed: &Listed) -> Problem {
    let detail = format!(
        "backup {} cannot be restored: {}",
        listed.name,
        listed.damage.as_deref().unwrap_or_default()
    );
    Problem::refusal(ProblemKind::Conflict, detail, "Choose another one from `csvctl backup list`.")
}

impl Kind for RecoverVm {
    const NAME: &'static str = "recover-vm";
    const STEPS: &'static [Step<Self>] = &[
        Step::undoable("verify", Self::verify),
        Step::undoable("plan", Self::plan),
        Step::undoable("copy", Self::copy),
        Step::undoable("keep", Self::keep),
        Step::required("publish", Self::publish),
        Step::required("start", Self::start),
    ];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        match &self.source {
            Source::Backup { listed, .. } => format!("Restore {} from backup {}", self.name, listed.name),
            Source::Replica { key, .. } => format!("Start {} from replica {}", self.name, key.name),
        }
    }

    fn claims(&self) -> Vec<Claim> {
        let mut claims = vec![Claim::Vm(self.name.clone())];
        match &self.source {
            Source::Replica { .. } => {
                claims.extend(self.parts().iter().map(|(volume, key)| sets::reading(volume, &key.name)))
            }
            Source::Backup { listed, chain, .. } => {
                claims.extend(backups::claims(&listed.shelf, chain, Access::Read))
            }
        }
        claims.extend(self.undo.iter().flat_map(UndoSnapshot::claims));
        claims.into_iter().chain(self.files.values().map(staged::claim)).collect()
    }

    fn undo(&mut self, task: &Running) -> Result<Flow> {
        new_copy::discard(task, self.files.values())?;
        self.undo.iter().try_for_each(|undo| undo.delete(task)).map(|()| Flow::Next)
    }
}
