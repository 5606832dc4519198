//! Adds up the blocks of files, counting shared ones once, and finds the VMs that use the files.

use crate::node::worker::{SHORT_LIMIT_S, in_helper};
use crate::node::{names, paths};
use crate::snapshots::store::{Store, unexpected};
use crate::{Backend, Result};
use csv_api_client::model::Problem;
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::{Operation, VmFilesJob};
use csv_types::snapshot::{Blocks, Reply, Request, SpaceCursor};
use rangemap::RangeSet;
use std::collections::BTreeMap;

const PATHS_PER_REQUEST: usize = 256;
/// About 200 MiB of memory.
const RANGES_MAX: usize = 1 << 22;

/// The shared blocks that have been seen.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) ranges: RangeSet<u64>,
    pub(crate) bytes: u64,
}

impl Shared {
    fn add(&mut self, range: std::ops::Range<u64>) {
        self.bytes += self.ranges.gaps(&range).map(|gap| gap.end - gap.start).sum::<u64>();
        self.ranges.insert(range);
    }

    /// The space of these paths that has not been seen yet.
    pub(crate) fn more(&mut self, store: Store<'_>, paths: &[String]) -> Result<u64> {
        let before = self.bytes;
        Ok(self.measure(store, paths)?.iter().map(|blocks| blocks.own_bytes).sum::<u64>() + self.bytes
            - before)
    }

    /// The blocks of each path.
    pub(crate) fn measure(&mut self, store: Store<'_>, paths: &[String]) -> Result<Vec<Blocks>> {
        let mut all = vec![Blocks::default(); paths.len()];
        for (paths, sums) in paths.chunks(PATHS_PER_REQUEST).zip(all.chunks_mut(PATHS_PER_REQUEST)) {
            let mut position = Some(SpaceCursor::default());
            while let Some(from) = position {
                let Reply::Space { blocks, shared, next } =
                    store.ask(Request::Space { paths: paths.to_vec(), from })?
                else {
                    return Ok(unexpected()?);
                };
                for (sum, more) in sums.iter_mut().zip(blocks) {
                    sum.own_bytes += more.own_bytes;
                    sum.shared_bytes += more.shared_bytes;
                }
                shared.into_iter().for_each(|(start, end)| self.add(start..end));
                check_ranges(store.volume, self.ranges.len())?;
                position = next;
            }
        }
        Ok(all)
    }
}

pub(crate) fn check_ranges(volume: &str, count: usize) -> Result<()> {
    if count <= RANGES_MAX {
        return Ok(());
    }
    Err(Problem::conflict(format!(
        "{volume} has more than {RANGES_MAX} shared ranges, too many to add up; `csvctl snapshot list` shows the space of each snapshot"
    )))
}

/// The VMs that use each file on the volume.
pub(crate) fn users(
    node: &dyn Backend,
    db: &ClusterDb,
    volume: &str,
) -> Result<BTreeMap<String, Vec<String>>> {
    users_among(node, db, volume, paths::readable(db))
}

/// As [`users`], without what only other volumes could tell, so that one that stalls delays nothing.
pub(crate) fn local_users(
    node: &dyn Backend,
    db: &ClusterDb,
    volume: &str,
) -> Result<BTreeMap<String, Vec<String>>> {
    users_among(node, db, volume, db.volumes.keys().map(|name| (name.clone(), name == volume)).collect())
}

fn users_among(
    node: &dyn Backend,
    db: &ClusterDb,
    volume: &str,
    volumes: BTreeMap<String, bool>,
) -> Result<BTreeMap<String, Vec<String>>> {
    let job = VmFilesJob::Captured { vms: names::machines(db).cloned().collect(), volumes };
    let files: BTreeMap<String, Vec<String>> =
        in_helper(node, "", Operation::Vm(Box::new(job)), SHORT_LIMIT_S)?;
    let here = |(file, vms): (String, Vec<String>)| {
        paths::locate(node, db, &file).ok().filter(|(own, _)| own == volume).map(|(_, path)| (path, vms))
    };
    Ok(files.into_iter().filter_map(here).collect())
}
