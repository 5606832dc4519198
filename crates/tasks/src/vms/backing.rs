//! The cluster's memory of the files that only other files show to be in use, above all backing files (decision 073).
//!
//! A file that was never seen behind an image is no backing file of any snapshot, nor of an image that cannot be read now. So most
//! questions need no list of snapshots, and a lost volume makes only the answers about recorded files unknown.

use super::usage;
use crate::node::names;
use crate::{Backend, Result};
use csv_cluster::db::record::{Key, Table};
use csv_cluster::db::{ClusterDb, Resource, Volume};
use csv_file_helper::files::Recorded;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// By a digest of the record.
pub const FILE_USES: Table<Recorded> = Table::new("file-use.");
/// The IDs of the volumes whose earlier snapshots have been searched for backing files.
pub const SEARCHED: Key<BTreeSet<String>> = Key::new("searched-volumes");
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// For images that could not be read.
const RETRY: Duration = Duration::from_secs(60);

/// By their IDs. The paths are as the volumes are mounted now.
pub(crate) fn recorded(node: &dyn Backend, db: &ClusterDb) -> BTreeMap<String, Recorded> {
    let current = |(id, Recorded { path, resource }): (&str, Recorded)| {
        let path = db.respell(
            &node.config().mount_dir.to_string_lossy(),
            &path.to_string_lossy(),
            Volume::mount_name,
        );
        (id.to_owned(), Recorded { path: path.into(), resource })
    };
    FILE_USES.all(db).into_iter().map(current).collect()
}

pub(crate) fn record(node: &dyn Backend, db: &ClusterDb, seen: &BTreeSet<Recorded>) -> Result<()> {
    let known = if seen.is_empty() { BTreeSet::new() } else { recorded(node, db).into_values().collect() };
    let command = |new: &Recorded| node.to_store(&FILE_USES.key(db.adopted_id(&format!("{new:?}"))), new);
    node.order_all(db, seen.difference(&known).filter_map(command).collect()).map(drop)
}

/// Records backing files by their real paths.
pub(crate) fn record_files<'a>(
    node: &dyn Backend,
    db: &ClusterDb,
    files: impl Iterator<Item = &'a String>,
) -> Result<()> {
    record(node, db, &files.map(|file| Recorded { path: file.into(), resource: None }).collect())
}

/// Forgets the records for which `is_over` is true.
pub(crate) fn forget(node: &dyn Backend, db: &ClusterDb, is_over: impl Fn(&Recorded) -> bool) -> Result<()> {
    let keys = recorded(node, db).into_iter().filter(|(_, known)| is_over(known));
    node.order_all(db, keys.map(|(id, _)| FILE_USES.key(id).remove()).collect()).map(drop)
}

/// The volumes whose snapshots may have backing files that are not recorded.
pub(crate) fn unsearched(db: &ClusterDb) -> BTreeSet<String> {
    let searched = SEARCHED.get(db).unwrap_or_default();
    let volumes =
        db.volumes.values().filter(|volume| volume.fs == "xfs" && !searched.contains(&volume.id.to_string()));
    volumes.map(|volume| volume.name.clone()).collect()
}

pub(crate) fn note_searched(node: &dyn Backend, db: &ClusterDb, listed: &[String]) -> Result<()> {
    let open = unsearched(db);
    if !listed.iter().any(|volume| open.contains(volume)) {
        return Ok(());
    }
    let done = db.volumes.values().filter(|volume| {
        volume.fs == "xfs" && (!open.contains(&volume.name) || listed.contains(&volume.name))
    });
    node.store(&SEARCHED, &BTreeSet::from_iter(done.map(|volume| volume.id.to_string()))).map(drop)
}

/// The VMs that may have backing files.
pub fn with_images(db: &ClusterDb) -> impl Iterator<Item = &Resource> {
    names::machines(db).filter(|vm| csv_vm::files::may_have_backing_files(&vm.kind, &vm.properties))
}

/// On the leader, records the backing files of each VM that is new or was edited, by whatever route.
pub fn watch(node: &dyn Backend) -> ! {
    let (mut reviewed, mut failed_at) = (BTreeSet::new(), None::<Instant>);
    loop {
        std::thread::sleep(WATCH_EVERY);
        let leads = node
            .status()
            .is_ok_and(|status| status.cut_off.is_none() && status.leader.as_ref() == Some(&status.node));
        let Some(db) = leads.then(|| node.db().ok()).flatten() else { continue };
        // An image on a volume that was offline is read when that has a new epoch.
        let epochs = db.volumes.values().map(|volume| volume.epoch.0).fold(0, u64::wrapping_add);
        let version = |vm: &Resource| (vm.name.clone(), vm.revision, epochs);
        let images = || with_images(&db);
        let (all, new) = (
            BTreeSet::from_iter(images().map(version)),
            Vec::from_iter(images().filter(|vm| !reviewed.contains(&version(vm))).cloned()),
        );
        if !new.is_empty() && usage::review(node, new) != Ok(true) {
            failed_at.get_or_insert_with(Instant::now);
        }
        reviewed = if failed_at.take_if(|at| at.elapsed() > RETRY).is_some() { BTreeSet::new() } else { all };
    }
}
