//! Finds the copies of removed VMs, and deletes some of them.

use crate::backups::backup_retention::deletable;
use crate::config::backup_state;
use crate::config::custody;
use crate::config::removal::Removal;
use crate::config::site_records::VmRecord;
use crate::node::names;
use crate::sites::roster;
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part};
use crate::snapshots::store::Filter;
use crate::{Backend, Result, Running, backups};
use csv_api_client::model::{Problem, RemovedVm, VmStanding};
use csv_cluster::db::ClusterDb;
use csv_file_helper::backup::{BackupJob, Listed};
use csv_types::snapshot::Label;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// A directory that hangs must not hold up the rest for long.
const LIST_LIMIT_S: u32 = 20;

/// Tells whose snapshots and replicas are.
#[derive(Debug)]
pub struct Owners<'a> {
    db: &'a ClusterDb,
    present: BTreeMap<String, String>,
    /// What other clusters have reported, by their ID and the VM's.
    reported: BTreeMap<(Uuid, Uuid), roster::Record>,
}

impl<'a> Owners<'a> {
    #[must_use]
    pub fn new(db: &'a ClusterDb) -> Owners<'a> {
        let reported = roster::Record::all(db).into_iter().map(|of| ((of.cluster, of.id), of)).collect();
        Owners { db, present: names::vms_by_id(db), reported }
    }

    /// The last name of the snapshot's VM, and what has become of that. Another cluster's VM counts as removed only if that
    /// cluster has reported it, or if the VM has failed over to this one since.
    #[must_use]
    pub fn of(&self, label: &Label) -> Option<(String, VmStanding)> {
        let vm = label.vm.as_ref()?;
        let Some(id) = vm.id else { return Some((vm.name.clone(), VmStanding::Elsewhere)) };
        if let Some(name) = self.present.get(&id.to_string()) {
            return Some((name.clone(), VmStanding::Present));
        }
        if !label.is_received || vm.cluster == Some(self.db.id) || custody::is_stale(self.db, vm) {
            let name = Removal::of(self.db, id).map_or_else(|| vm.name.clone(), |removal| removal.name);
            return Some((name, VmStanding::Removed));
        }
        let report = vm.cluster.and_then(|cluster| self.reported.get(&(cluster, id)));
        let is_removed = report.is_some_and(|report| report.removed_unix_ms.is_some());
        let name = report.map_or(&vm.name, |report| &report.vm.name).clone();
        Some((name, if is_removed { VmStanding::Removed } else { VmStanding::Elsewhere }))
    }
}

/// What this cluster has of one removed VM.
#[derive(Debug, Default)]
pub(super) struct Copies {
    pub(super) name: String,
    pub(super) removal: Option<Removal>,
    /// Its snapshots and replicas, oldest first.
    pub(super) parts: Vec<Part>,
    /// By directory. They include the backups that other clusters have made of it.
    pub(super) shelves: BTreeMap<String, Vec<Listed>>,
}

#[derive(Debug, Default)]
pub(super) struct Search {
    pub(super) vms: BTreeMap<Uuid, Copies>,
    /// Why each of these volumes could not be listed.
    pub(super) unlisted: BTreeMap<String, String>,
    /// The same for directories.
    pub(super) unread: BTreeMap<String, String>,
}

/// False for a backup that another cluster has made.
pub(super) fn is_own(db: &ClusterDb, listed: &Listed) -> bool {
    cluster_of(listed).is_none_or(|cluster| cluster == db.id)
}

fn cluster_of(listed: &Listed) -> Option<Uuid> {
    listed.manifest.as_ref()?.vm.cluster
}

/// The number of snapshots or replicas that these are parts of.
pub(super) fn count<'a>(parts: impl Iterator<Item = &'a Part>) -> u64 {
    BTreeSet::from_iter(parts.map(|part| crate::snapshots::replica_set::set_of(part.label()))).len() as u64
}

impl Search {
    /// Reads all volumes, the directories in which the removals have recorded backups, and `more`.
    pub(super) fn run(node: &dyn Backend, more: Vec<String>) -> Result<Search> {
        let filter = Filter { with_check: true, ..Filter::default() };
        let Inventory { parts, unavailable, .. } =
            Inventory::query(node, &*node.fresh_db()?, |_| true, filter, &[]);
        // A VM that was created during the listing must not count as removed.
        let db = node.fresh_db()?;
        let (owners, mut search) = (Owners::new(&db), Search { unlisted: unavailable, ..Search::default() });
        let mut directories = BTreeSet::from_iter(more);
        for (id, removal) in
            Removal::all(&db).into_iter().filter(|(id, _)| !owners.present.contains_key(&id.to_string()))
        {
            directories.extend(removal.directories.iter().cloned());
            search.vms.insert(
                id,
                Copies { name: removal.name.clone(), removal: Some(removal), ..Copies::default() },
            );
        }
        for part in parts {
            let id = part.label().vm.as_ref().and_then(|vm| vm.id);
            if let (Some(id), Some((name, VmStanding::Removed))) = (id, owners.of(part.label())) {
                let copies = search.vms.entry(id).or_default();
                copies.name = name;
                copies.parts.push(part);
            }
        }
        for directory in directories {
            let except = names::machines(&db).map(|vm| db.vm_id(vm)).collect();
            let job = BackupJob::ListOthers { directory: directory.clone().into(), except };
            match backups::within::<Vec<Listed>>(node, job, LIST_LIMIT_S) {
                Ok(all) => search.add_backups(&*node.fresh_db()?, &directory, &all),
                Err(problem) => drop(search.unread.insert(directory, problem.detail)),
            }
        }
        Ok(search)
    }

    fn add_backups(&mut self, db: &ClusterDb, directory: &str, all: &[Listed]) {
        for shelf in all.chunk_by(|a, b| a.shelf == b.shelf) {
            let (id, newest) = (shelf[0].shelf.vm, shelf.iter().rfind(|of| cluster_of(of) == Some(db.id)));
            if db.vm_by_id(id).is_none() && (newest.is_some() || self.vms.contains_key(&id)) {
                let name = newest.map(|listed| backups::view(listed).vm).unwrap_or_default();
                let copies = self.vms.entry(id).or_insert_with(|| Copies { name, ..Copies::default() });
                copies.shelves.insert(directory.to_owned(), shelf.to_vec());
            }
        }
    }

    /// Why the VM may have more copies here.
    pub(super) fn unknown(&self, copies: &Copies) -> Vec<String> {
        let volumes = self.unlisted.iter().map(|(volume, why)| format!("{volume} cannot be listed: {why}"));
        let directories = copies.removal.iter().flat_map(|removal| &removal.directories);
        let unread = |directory| Some(format!("{directory} cannot be read: {}", self.unread.get(directory)?));
        volumes.chain(directories.filter_map(unread)).collect()
    }
}

impl Copies {
    pub(super) fn backups<'a>(&'a self, db: &'a ClusterDb) -> impl Iterator<Item = &'a Listed> {
        self.shelves.values().flatten().filter(|listed| is_own(db, listed))
    }

    pub(super) fn hosts(&self) -> &[String] {
        self.removal.as_ref().map_or(&[], |removal| &removal.hosts)
    }

    /// Deletes the selected snapshots and replicas, except those that are held or being read. Returns the deleted parts.
    pub(super) fn delete_parts(
        &mut self,
        task: &Running,
        vm: Uuid,
        is_selected: impl Fn(&Part) -> bool,
    ) -> Result<Vec<Part>> {
        let identity = |part: &Part| (part.label().id, part.label().is_received);
        let mut deleted = Vec::new();
        for one in BTreeSet::from_iter(self.parts.iter().filter(|part| is_selected(part)).map(identity)) {
            let own = Vec::from_iter(self.parts.iter().filter(|part| identity(part) == one).cloned());
            check_removed(task, vm)?;
            if own.iter().any(|part| part.snapshot.is_held) || sets::prune(task, &own, &[one.0])? == 0 {
                continue;
            }
            task.amend(|stage| stage.claims.retain(|claim| claim.volume().is_none()))?;
            self.parts.retain(|part| identity(part) != one);
            deleted.extend(own);
        }
        Ok(deleted)
    }

    /// Deletes this cluster's selected backups, except those that are held, being read or needed by others. Returns how many.
    pub(super) fn delete_backups(
        &mut self,
        task: &Running,
        vm: Uuid,
        is_selected: impl Fn(&Listed) -> bool,
    ) -> Result<u64> {
        let (db, mut count) = (task.node().db()?, 0);
        let goes = |listed: &Listed| is_own(&db, listed) && !listed.is_held && is_selected(listed);
        for shelf in self.shelves.values_mut() {
            while shelf.iter().any(goes) {
                check_removed(task, vm)?;
                match backups::delete(task, shelf, |shelf, is_read| Ok(deletable(shelf, goes, is_read)))?
                    .len()
                {
                    0 => break,
                    more => count += more as u64,
                }
            }
        }
        Ok(count)
    }

    /// Removes the VM's own directory from each of `directories` in which it has no backup. Returns those in which it has
    /// nothing of this cluster any more.
    pub(super) fn remove_shelves<'a>(
        &self,
        task: &Running,
        vm: Uuid,
        directories: impl Iterator<Item = &'a String>,
    ) -> Result<Vec<String>> {
        let (db, mut clear) = (task.node().db()?, Vec::new());
        for directory in directories {
            let shelf = self.shelves.get(directory).map_or(&[][..], Vec::as_slice);
            if shelf.is_empty() {
                // An unfinished backup may be that of a site that has the VM now.
                let and_unfinished = self.hosts().is_empty() && custody::site_failovers(&db, vm).is_none();
                check_removed(task, vm)?;
                backups::briefly::<()>(
                    task,
                    BackupJob::RemoveShelf { directory: directory.into(), vm, and_unfinished },
                )?;
            }
            clear.extend((!shelf.iter().any(|listed| is_own(&db, listed))).then(|| directory.clone()));
        }
        Ok(clear)
    }
}

fn check_removed(task: &Running, vm: Uuid) -> Result<()> {
    match task.node().fresh_db()?.vm_by_id(vm) {
        Some(vm) => {
            Err(Problem::conflict(format!("{} was restored meanwhile, and keeps its copies", vm.name)))
        }
        None => Ok(()),
    }
}

/// The removed VMs that have copies, or may have, by name.
pub fn list(node: &dyn Backend) -> Result<Vec<RemovedVm>> {
    let db = node.db()?;
    let search = Search::run(node, backup_state::targets(&db))?;
    let view = |(id, copies): (&Uuid, &Copies)| RemovedVm {
        name: copies.name.clone(),
        id: id.to_string(),
        snapshots: count(copies.parts.iter().filter(|part| !part.label().is_received)),
        replicas: count(copies.parts.iter().filter(|part| part.label().is_received)),
        backups: copies.backups(&db).count() as u64,
        backup_bytes: copies
            .backups(&db)
            .map(|of| backups::view(of).stored_bytes)
            .fold(0, u64::saturating_add),
        sites: copies.hosts().to_vec(),
        unknown: search.unknown(copies),
    };
    let mut all = Vec::from_iter(search.vms.iter().map(view));
    all.retain(|vm| {
        vm.snapshots + vm.replicas + vm.backups > 0 || !vm.sites.is_empty() || !vm.unknown.is_empty()
    });
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}
