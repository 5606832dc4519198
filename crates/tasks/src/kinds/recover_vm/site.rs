//! What a recovery from a replica adds to one from a backup: the other site's names and policies, and the way back.

use super::{Mode, RecoverVm, Source};
use crate::sites::records::{Home, Origin, Returned, TestVm, VmRecord};
use crate::sites::{custody, isolation, map};
use crate::snapshots::replica_set::{ReplicaSet, place_of};
use crate::snapshots::sets::Part;
use crate::snapshots::store::Store;
use crate::snapshots::vm::Policies;
use crate::{Backend, Result, Running, names, paths, templates};
use csv_api_client::model::{Problem, ProblemKind, ReturnedVm, RosterVm, SiteMap};
use csv_cluster::db::{ClusterDb, Command, FLEET_LEVEL, GroupPolicy, POLICY_LIST_MAX};
use csv_file_helper::backup::SavedFile;
use csv_types::snapshot::{Key, Request};
use csv_vm::fit::{self, Need};
use csv_vm::references::{Network, References};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// The default is what the previous release has done.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Site {
    /// For each file by [`SavedFile::original`], the replica that has it, and its volume at the first site.
    parts: BTreeMap<String, (Key, Option<String>)>,
    map: SiteMap,
    /// Reverses what has been mapped.
    back: SiteMap,
    pub(super) network: Option<Network>,
    /// The VM is only created.
    stays_stopped: bool,
    /// The ID for the copy of a test.
    test_id: Option<Uuid>,
    /// The set of replicas that a failback has sent.
    returned_set: Option<Uuid>,
    /// For a failback, the original paths of the files that the failover has renamed.
    first_paths: BTreeMap<String, String>,
    /// The count that the other site has last reported. It can be ahead of the replica's.
    reported_failovers: Option<u32>,
}

impl RecoverVm {
    pub fn from_replica(db: &ClusterDb, (name, mode): (String, Mode), set: &ReplicaSet) -> Result<RecoverVm> {
        let (mut label, snapshot) = (set.vm().cloned().unwrap_or_default(), &set.label().name);
        label.is_trusted = set
            .parts
            .iter()
            .map(Part::label)
            .all(|of| !of.is_received || of.vm.iter().all(|vm| vm.is_trusted));
        let (mut saved, mut site) = (Vec::new(), Site { map: map::of(db), ..Site::default() });
        if !set.label().is_received {
            site.map = SiteMap::default();
        }
        for original in label.captured() {
            let found = set.find(original).filter(|_| label.backing.is_some() && label.id.is_some());
            let (part, path) = found.ok_or_else(|| {
                let detail =
                    format!("the replica {snapshot} is from an earlier release, or lacks files of its VM");
                Problem::new(
                    ProblemKind::Conflict,
                    detail,
                    "Restore its files with `csvctl snapshot restore`, and add the VM.",
                )
            })?;
            site.parts.insert(
                original.clone(),
                (part.key(), place_of(part.label()).map(|place| place.volume.clone())),
            );
            saved.push(SavedFile {
                original: original.clone(),
                volume: part.volume.clone(),
                path: path.clone(),
                ..SavedFile::default()
            });
        }
        let existing = label.id.filter(|id| mode == Mode::Original && db.vm_by_id(*id).is_some());
        if existing.is_some_and(|id| label.site_failovers <= custody::site_failovers(db, id)) {
            existing.and_then(|id| db.vm_by_id(id)).map_or(Ok(()), |vm| custody::check_held(db, vm))?;
            let detail = format!(
                "{name} belongs to this cluster, and may have newer data than its replica {snapshot}"
            );
            return Err(Problem::new(
                ProblemKind::Conflict,
                detail,
                "Start it, or remove it first to go back to the replica.",
            ));
        }
        site.test_id = (mode == Mode::Isolated && db.feature_level >= FLEET_LEVEL).then(Uuid::new_v4);
        let source = Source::Replica { volume: set.parts[0].volume.clone(), key: set.parts[0].key() };
        Ok(RecoverVm { site, ..RecoverVm::new(name, mode, source, label, saved) })
    }

    /// Gives a new original the start policies that its site has reported.
    #[must_use]
    pub fn as_reported(mut self, vm: Option<&RosterVm>, stays_stopped: bool) -> RecoverVm {
        if let (Some(vm), Mode::Original) = (vm, self.mode) {
            let group = GroupPolicy {
                priority: vm.priority,
                start_after: vm.start_after.iter().take(POLICY_LIST_MAX).cloned().collect(),
                start_after_delay_ms: vm.start_after_delay_ms.unwrap_or(0),
                start_after_agent_ms: vm.start_after_agent_ms.unwrap_or(0),
                ..GroupPolicy::default()
            };
            self.label.policies = Some(json!(Policies { group, ..Policies::default() }));
            self.site.reported_failovers = vm.site_failovers;
        }
        self.site.stays_stopped = stays_stopped;
        self
    }

    /// Connects the copy of a test to an isolated bridge.
    #[must_use]
    pub fn on_network(mut self, bridge: Option<String>) -> RecoverVm {
        self.site.network = bridge.map(Network::Test);
        self
    }

    /// For a failback, which brings its own map.
    #[must_use]
    pub fn returning(mut self, set: Uuid, vm: &ReturnedVm) -> RecoverVm {
        self.site.returned_set = Some(set);
        (self.site.map, self.site.first_paths) = (vm.map.clone(), vm.first_paths.clone());
        self
    }

    /// Refuses a built-in VM that is to start, and needs a bridge that this node lacks.
    pub fn check_bridges(&self) -> Result<()> {
        if !self.starts() || self.label.kind != names::MACHINE {
            return Ok(());
        }
        let mut properties = self.label.properties.clone();
        let bridges = map::bridges(&self.site.map, &References::of_properties(&properties).bridges);
        Network::Mapped(bridges).apply(&mut properties, &[]);
        let mut needs = fit::needs_of_machine(&properties);
        needs.retain(|need| matches!(need, Need::Bridge { .. }));
        fit::Host::default().obstacle(&needs).map_or(Ok(()), |lack| {
            Err(Problem::conflict(format!("this site {lack}; create it here, or give the VM another")))
        })
    }

    /// Where a file belongs on its volume.
    pub(super) fn home_of<'a>(&'a self, file: &'a SavedFile) -> &'a str {
        self.site.first_paths.get(&file.path).unwrap_or(&file.path)
    }

    pub(super) fn highest_count(&self) -> Option<u32> {
        self.label.site_failovers.max(self.site.reported_failovers)
    }

    pub(super) fn starts(&self) -> bool {
        !(self.site.stays_stopped || self.mode == Mode::Original && templates::is_template(&self.label))
    }

    pub(super) fn key_of(&self, file: &SavedFile) -> Option<&Key> {
        let Source::Replica { key, .. } = &self.source else { return None };
        Some(self.site.parts.get(&file.original).map_or(key, |(own, _)| own))
    }

    /// The replicas that are used, with their volumes.
    pub(super) fn parts(&self) -> Vec<(String, Key)> {
        let Source::Replica { volume, key } = &self.source else { return Vec::new() };
        let mut parts = vec![(volume.clone(), key.clone())];
        for part in
            self.saved.iter().filter_map(|file| Some((file.volume.clone(), self.key_of(file)?.clone())))
        {
            parts.extend((!parts.contains(&part)).then_some(part));
        }
        parts
    }

    /// The way back begins with them.
    pub(super) fn hold_replicas(&self, task: &Running) -> Result<()> {
        let is_needed = self.mode == Mode::Original && self.site.returned_set.is_none();
        for (volume, key) in self.parts().into_iter().filter(|_| is_needed) {
            Store { node: task, volume: &volume }.ask(Request::Hold { key, is_held: true })?;
        }
        Ok(())
    }

    /// What a VM has written here while it also ran at the other site exists nowhere else, so it must not expire.
    pub(super) fn hold_diverged_disks(&mut self, task: &Running, db: &ClusterDb) -> Result<()> {
        let has_diverged =
            self.label.id.and_then(|id| custody::lost(db, id)).is_some_and(|lost| lost.has_diverged);
        let Some(undo) = self.undo.as_mut().filter(|_| has_diverged) else { return Ok(()) };
        undo.hold(task, db)?;
        let text = custody::divergence(&self.name, &undo.name);
        task.note([text.clone()]);
        task.event("resource-warning", text);
        Ok(())
    }

    pub(super) fn map_references(
        &mut self,
        task: &Running,
        db: &ClusterDb,
        found: &References,
    ) -> Result<()> {
        let bridges = map::bridges(&self.site.map, &found.bridges);
        if let Some(Network::Test(bridge)) = &self.site.network {
            isolation::check(bridge, bridges.into_values())?;
        } else if self.mode != Mode::Isolated {
            self.site.back.bridges = map::reversed(&found.bridges, &bridges);
            self.site.network = Some(Network::Mapped(bridges));
        }
        for path in &found.read_only_disks {
            let mapped = map::path(&self.site.map, path.as_ref());
            let wanted = mapped.as_ref().map_or(path.clone(), |mapped| mapped.display().to_string());
            let Some(mapped) = self.stand_in(task, db, &wanted).or(mapped) else { continue };
            self.site.back.paths.insert(mapped.display().to_string(), path.clone());
            self.renames.entry(path.clone()).or_insert(mapped.display().to_string());
        }
        Ok(())
    }

    /// A copy has no read-only disks, such as ISO images. One whose volume does not exist here gets the same path on the VM's volume,
    /// or on the one where the VM has it already.
    fn stand_in(&self, task: &Running, db: &ClusterDb, path: &str) -> Option<PathBuf> {
        let mut below = Path::new(path).strip_prefix(&task.node().config().mount_dir).ok()?.iter();
        below.next().filter(|name| db.find_directory(&name.to_string_lossy()).is_none())?;
        let own = db.resources.get(&self.name).filter(|vm| vm.kind == names::MACHINE);
        let mut own = own
            .into_iter()
            .flat_map(|vm| References::of_properties(&vm.properties).read_only_disks)
            .map(PathBuf::from);
        let default =
            paths::absolute(task, &self.files.values().next()?.volume, &below.as_path().to_string_lossy());
        let mapped = own.find(|own| own.ends_with(below.as_path())).unwrap_or(default);
        task.note([format!("the volume of {path} does not exist here, so the VM uses {}", mapped.display())]);
        Some(mapped)
    }

    /// The commands that record a test, a failback or a failover.
    pub(super) fn site_records(&self, task: &Running, db: &ClusterDb) -> Vec<Command> {
        let files = self.label.backing_files().map(|file| &self.files[file]);
        let backing_files = Vec::from_iter(files.map(|file| paths::absolute(task, &file.volume, &file.path)));
        if let Some(id) = self.site.test_id {
            return vec![
                Command::VmIdentify { name: self.name.clone(), id },
                TestVm { backing_files }.stored(id),
            ];
        }
        let (Some(id), Source::Replica { .. }) = (self.label.id, &self.source) else { return Vec::new() };
        if let Some(set) = self.site.returned_set {
            let held = self.undo.as_ref().filter(|undo| undo.is_held).map(|undo| undo.name.clone());
            return vec![Returned { set, has_replicas: true, held }.stored(id)];
        }
        let home = |(original, file): (&String, &csv_file_helper::files::Staged)| {
            let first_volume = self.site.parts.get(original)?.1.clone()?;
            let saved = self.saved.iter().find(|saved| saved.original == *original)?;
            let first_path = Some(saved.path.clone()).filter(|path| *path != file.path);
            Some(Home { volume: file.volume.clone(), path: file.path.clone(), first_volume, first_path })
        };
        let Origin { mut held, mut back, sent, .. } = Origin::of(db, id).unwrap_or_default();
        held.extend(Vec::from_iter(self.parts().into_iter().filter(|part| !held.contains(part))));
        // The last state of an earlier failback has been mapped already.
        if sent.is_none() || sent != self.label.part.as_ref().map(|place| place.set) {
            back = self.site.back.clone();
        }
        vec![
            Origin {
                files: self.files.iter().filter_map(home).collect(),
                back,
                held,
                backing_files,
                was_online: false,
                sent: None,
            }
            .stored(id),
        ]
    }
}
