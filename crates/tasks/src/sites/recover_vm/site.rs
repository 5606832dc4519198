//! What a recovery from a replica adds to one from a backup: the other site's names and policies, and the way back.

use super::{Mode, RecoverVm, Source};
use crate::config::custody;
use crate::config::order::Unmet;
use crate::config::site_records::{Arrival, Home, Origin, TestVm, VmRecord};
use crate::config::{edits, templates};
use crate::node::{names, paths};
use crate::sites::map;
use crate::snapshots::replica_set::{ReplicaSet, place_of, set_of};
use crate::snapshots::sets::Part;
use crate::snapshots::store::Store;
use crate::vms::vm_snapshots::Policies;
use crate::{Result, Running};
use csv_api_client::model::{Problem, ProblemKind, ReturnedVm, RosterVm, SiteMap};
use csv_api_client::text::rfc3339;
use csv_cluster::db::{ClusterDb, Command, GroupPolicy, ResourceChange};
use csv_file_helper::backup::SavedFile;
use csv_file_helper::files::{OwnFile, Staged};
use csv_types::snapshot::{Key, Request};
use csv_vm::references::{Bridges, Network};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use uuid::Uuid;

/// The defaults describe a stored record of feature level 10.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Site {
    /// For each file by [`SavedFile::original`], the replica that has it, and its volume at the first site.
    parts: BTreeMap<String, (Key, Option<String>)>,
    pub(super) map: SiteMap,
    /// Reverses what has been mapped.
    pub(super) back: SiteMap,
    pub(super) network: Option<Network>,
    pub(super) vlans: Bridges,
    /// The VM is only created.
    stays_stopped: bool,
    /// The ID for the copy of a test.
    test_id: Option<Uuid>,
    /// The set of the replicas.
    set: Uuid,
    /// The same, if this is the VM's first site.
    returned_set: Option<Uuid>,
    /// For a failback, the original paths of the files that the failover has renamed.
    first_paths: BTreeMap<String, String>,
    /// The count that the other site has last reported. It can be ahead of the replica's.
    reported_failovers: Option<u32>,
    /// The VMs that it starts after, if its policies are known.
    start_after: Option<Unmet>,
    /// The snapshots from which the other site had got the VM.
    pub(super) from_set: Option<Uuid>,
    /// For an image, the file here that takes the place of its last backing file.
    pub(super) kept_backing: BTreeMap<String, String>,
    /// The warning about the writes that the replica lacks.
    pub(super) loss: Option<String>,
}

impl RecoverVm {
    pub fn from_replica(db: &ClusterDb, (name, mode): (String, Mode), set: &ReplicaSet) -> Result<RecoverVm> {
        let (mut label, snapshot) = (set.vm().cloned().unwrap_or_default(), &set.label().name);
        label.is_trusted = set
            .parts
            .iter()
            .map(Part::label)
            .all(|of| !of.is_received || of.vm.iter().all(|vm| vm.is_trusted));
        let map = if set.label().is_received { map::for_copy(db, label.cluster) } else { SiteMap::default() };
        let (mut saved, mut site) = (Vec::new(), Site { map, set: set_of(set.label()), ..Site::default() });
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
        site.test_id = (mode == Mode::Isolated).then(Uuid::new_v4);
        site.returned_set = existing.filter(|id| Origin::of(db, *id).is_none()).map(|_| site.set);
        let taken = rfc3339(set.label().created_unix_ms);
        site.loss =
            (mode == Mode::Original).then(|| format!("warning: its writes and edits after {taken} are lost"));
        let source = Source::Replica { volume: set.parts[0].volume.clone(), key: set.parts[0].key() };
        Ok(RecoverVm { site, ..RecoverVm::new(name, mode, source, label, saved) })
    }

    /// Gives an original the start policies that its site has reported. They may be newer than those of its replica.
    #[must_use]
    pub fn as_reported(mut self, vm: Option<&RosterVm>, stays_stopped: bool) -> RecoverVm {
        self.site.stays_stopped = stays_stopped;
        let known = Policies::in_label(&self.label).or(vm.map(|_| Policies::default()));
        let Some(mut policies) = known.filter(|_| self.mode == Mode::Original) else { return self };
        if let Some(vm) = vm {
            policies.group = GroupPolicy {
                priority: vm.priority,
                start_after: vm.start_after.clone(),
                start_after_delay_ms: vm.start_after_delay_ms.unwrap_or(0),
                start_after_agent_ms: vm.start_after_agent_ms.unwrap_or(0),
                ..policies.group
            };
            self.site.reported_failovers = vm.site_failovers;
        }
        self.site.start_after = Some(Unmet(policies.group.start_after.drain(..).collect()));
        self.label.policies = Some(json!(policies));
        self
    }

    /// The commands that give a VM that is here already the policies from the other site. What names nodes or services stays, and so
    /// does the policy of a shared group.
    pub(super) fn policies(&self, db: &ClusterDb) -> Vec<Command> {
        let known = Policies::in_label(&self.label).filter(|_| self.site.start_after.is_some());
        let Some((vm, Policies { group, resource, .. })) = db.resources.get(&self.name).zip(known) else {
            return Vec::new();
        };
        let mut own = Policies::of(db, vm).group;
        own.start_after.retain(|name| {
            db.groups.contains_key(name) && !names::resources_of(db, name).any(|of| of.is_machine())
        });
        let policy = GroupPolicy { preferred: own.preferred, start_after: own.start_after, ..group };
        let change = ResourceChange { policy: Some(resource), ..ResourceChange::default() };
        let of_group =
            (!edits::has_neighbour(db, vm)).then(|| Command::GroupPolicy { name: vm.group.clone(), policy });
        of_group.into_iter().chain([Command::ResourceSet { name: vm.name.clone(), change }]).collect()
    }

    /// Connects the copy of a test to an isolated bridge.
    #[must_use]
    pub fn on_network(mut self, bridge: Option<String>) -> RecoverVm {
        self.site.network = bridge.map(Network::Test);
        self
    }

    /// For the last state of a VM, which the other site hands over. A failback brings its own map.
    #[must_use]
    pub fn handed_over(mut self, vm: &ReturnedVm, is_failover: bool) -> RecoverVm {
        let site = &mut self.site;
        site.returned_set = site.returned_set.or((!is_failover).then_some(site.set));
        (site.map, site.first_paths) =
            (map::merged(std::mem::take(&mut site.map), vm.map.clone()), vm.first_paths.clone());
        (site.from_set, site.loss) = (vm.from_set.as_ref().and_then(|set| set.parse().ok()), None);
        self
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

    /// The way back begins with the replicas. No schedule prunes those of a move.
    fn needs_holds(&self) -> bool {
        self.mode == Mode::Original
            && self.site.returned_set.is_none()
            && !self.label.part.as_ref().is_some_and(|place| place.is_failback)
    }

    pub(super) fn hold_replicas(&self, task: &Running) -> Result<()> {
        let is_needed = self.needs_holds();
        for (volume, key) in self.parts().into_iter().filter(|_| is_needed) {
            Store { node: task, volume: &volume }.ask(Request::Hold { key, is_held: true })?;
        }
        Ok(())
    }

    /// The commands that record a test, a failback or a failover.
    pub(super) fn site_records(&self, task: &Running, db: &ClusterDb) -> Vec<Command> {
        let path = |file: &Staged| paths::absolute(task, &file.volume, &file.path);
        let backing_files = Vec::from_iter(self.label.backing_files().map(|file| path(&self.files[file])));
        if let Some(id) = self.site.test_id {
            let files = self
                .files
                .values()
                .filter_map(|file| Some(OwnFile { path: path(file), inode: file.inode? }))
                .collect();
            return vec![
                Command::VmIdentify { name: self.name.clone(), id },
                TestVm { backing_files, files }.stored(id),
            ];
        }
        let (Some(id), Source::Replica { .. }) = (self.label.id, &self.source) else { return Vec::new() };
        let held = self.undo.as_ref().filter(|undo| undo.is_held).map(|undo| undo.name.clone());
        let arrival = Arrival { set: self.site.set, name: Some(self.name.clone()), held };
        let mut commands = vec![arrival.stored(id)];
        commands.extend(self.site.start_after.iter().map(|unmet| unmet.replacing(id)));
        if self.site.returned_set.is_some() {
            commands.push(Origin::removed(id));
            return commands;
        }
        let home = |(original, file): (&String, &Staged)| {
            let first_volume = self.site.parts.get(original)?.1.clone()?;
            let saved = self.saved.iter().find(|saved| saved.original == *original)?;
            let first_path = Some(saved.path.clone()).filter(|path| *path != file.path);
            Some(Home { volume: file.volume.clone(), path: file.path.clone(), first_volume, first_path })
        };
        let mut origin = Origin::of(db, id).unwrap_or_default();
        let new = Vec::from_iter(
            self.parts().into_iter().filter(|part| self.needs_holds() && !origin.held.contains(part)),
        );
        origin.held.extend(new);
        origin
            .backing_files
            .retain(|file| self.site.kept_backing.values().any(|kept| file == std::path::Path::new(kept)));
        origin.backing_files.extend(backing_files);
        // The last state of an earlier failback has been mapped already.
        if self.label.cluster != Some(db.id) || origin.files.is_empty() {
            (origin.back, origin.files) =
                (self.site.back.clone(), self.files.iter().filter_map(home).collect());
        }
        commands.push(origin.stored(id));
        commands
    }
}
