//! Lets the copy that a move or a restore has written share blocks with its relatives again. Blocks cannot be shared across volumes,
//! so the files that share some are first recorded as a family. The coordinator compares the data, so no choice here can change it.

use super::blocks;
use super::blocks::Shared;
use crate::node::worker::in_helper;
use crate::node::{names, paths};
use crate::snapshots::sets::Inventory;
use crate::snapshots::store::Store;
use crate::{Result, Running};
use csv_api_client::model::Problem;
use csv_cluster::db::ClusterDb;
use csv_file_helper::files::{FamilyJob, Operation};
use csv_types::deduplication::{Pair, Step};
use csv_types::groups::TEMPLATE;
use csv_types::snapshot::{DIRECTORY, RefusalKind, Request};
use rangemap::{RangeMap, RangeSet};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::path::PathBuf;
use uuid::Uuid;

/// The search may read from a thousand files.
const HELPER_LIMIT_S: u32 = 600;

fn helper<T: DeserializeOwned>(task: &Running, job: FamilyJob) -> Result<T> {
    in_helper(task, "", Operation::Family(job), HELPER_LIMIT_S)
}

/// False for ext4, and while the coordinator runs an earlier release.
pub(crate) fn is_possible(task: &Running, volume: &str) -> bool {
    Store { node: task, volume }.ask(Request::Deduplicate(Step::default())).is_ok()
}

/// Finds which files are connected by shared blocks.
#[derive(Default)]
struct Families {
    /// The first file with each block.
    holders: RangeMap<u64, usize>,
    /// For each file, the first of its family.
    firsts: Vec<usize>,
}

impl Families {
    fn add(&mut self, blocks: &RangeSet<u64>) {
        let own = self.firsts.len();
        let met = blocks
            .iter()
            .flat_map(|range| self.holders.overlapping(range))
            .map(|(_, file)| self.firsts[*file]);
        let met = std::collections::BTreeSet::from_iter(met);
        let first = met.first().copied().unwrap_or(own);
        self.firsts.iter_mut().filter(|other| met.contains(other)).for_each(|other| *other = first);
        self.firsts.push(first);
        for gap in Vec::from_iter(blocks.iter().flat_map(|range| self.holders.gaps(range))) {
            self.holders.insert(gap, own);
        }
    }

    /// The families of several among `files`, which are in the order in which they were added.
    fn of<T>(&self, files: impl Iterator<Item = T>) -> Vec<Vec<T>> {
        let mut all = BTreeMap::<usize, Vec<T>>::new();
        self.firsts.iter().zip(files).for_each(|(first, file)| all.entry(*first).or_default().push(file));
        all.into_values().filter(|members| members.len() > 1).collect()
    }
}

/// Records which files of the VMs on a volume share blocks with each other. Sharing with snapshots does not count.
pub(crate) fn record_families(task: &Running, db: &ClusterDb, volume: &str) -> Result<()> {
    let (files, mut families) =
        (Vec::from_iter(blocks::local_users(task, db, volume)?.into_keys()), Families::default());
    for file in &files {
        let mut shared = Shared::default();
        shared.measure(Store { node: task, volume }, std::slice::from_ref(file))?;
        families.add(&shared.ranges);
        blocks::check_ranges(volume, families.holders.len())?;
        task.check_wanted()?;
    }
    helper(task, FamilyJob::Found(families.of(files.iter().map(|file| paths::absolute(task, volume, file)))))
}

pub(crate) fn has_family(task: &Running, file: &std::path::Path) -> Result<bool> {
    helper(task, FamilyJob::Has(file.to_owned()))
}

/// A file that has just been written.
pub(crate) struct Copy<'a> {
    pub(crate) volume: &'a str,
    pub(crate) path: &'a str,
    /// The VM whose files and newest snapshot on the volume have earlier states of it.
    pub(crate) earlier: Option<Uuid>,
    /// It is from a backup, which may be older than the record of its family. So any template may be its relative.
    pub(crate) is_restored: bool,
}

impl Copy<'_> {
    /// The copy is complete without this, so a failure is only noted.
    pub(crate) fn share(&self, task: &Running, title: &str) -> Result<()> {
        let failure = is_possible(task, self.volume).then(|| self.deduplicate(task, title).err()).flatten();
        task.check_wanted()?;
        task.note(
            failure.map(|problem| {
                format!("warning: {title} may take more space than before: {}", problem.detail)
            }),
        );
        Ok(())
    }

    fn candidates(&self, task: &Running, db: &ClusterDb) -> Result<FamilyJob> {
        let (users, absolute) = (blocks::local_users(task, db, self.volume)?, |path: &str| {
            paths::absolute(task, self.volume, path)
        });
        let files_of = |name: &String| {
            Vec::from_iter(users.iter().filter(|(_, vms)| vms.contains(name)).map(|(path, _)| absolute(path)))
        };
        let own = self.earlier.and_then(|id| db.vm_by_id(id)).filter(|_| self.is_restored);
        let mut likely = own.map(|vm| files_of(&vm.name)).unwrap_or_default();
        if let Some(id) = self.earlier {
            let parts = Inventory::read(task, db, Some(self.volume), "", false).parts;
            let mut labels = parts.iter().map(|part| part.label()).filter(|label| !label.is_received);
            let newest = labels.rfind(|label| label.vm.as_ref().is_some_and(|vm| vm.id == Some(id)));
            likely.extend(newest.iter().flat_map(|label| {
                label.paths.iter().map(|path| absolute(&format!("{DIRECTORY}/{}/{path}", label.name)))
            }));
        }
        let is_likely = |vm: &&csv_cluster::db::Resource| {
            self.is_restored && vm.properties.get(TEMPLATE).is_some_and(|value| value == "true")
        };
        likely.extend(names::machines(db).filter(is_likely).flat_map(|vm| files_of(&vm.name)));
        Ok(FamilyJob::Relatives {
            file: absolute(self.path),
            likely,
            others: users.keys().map(|path| absolute(path)).collect(),
        })
    }

    fn deduplicate(&self, task: &Running, title: &str) -> Result<()> {
        let db = task.node().fresh_db()?;
        let relatives: Vec<(PathBuf, Vec<Pair>)> = helper(task, self.candidates(task, &db)?)?;
        let (all, mut done) =
            (relatives.iter().flat_map(|(_, pairs)| pairs).map(|pair| pair.len).sum::<u64>(), 0);
        for (relative, pairs) in relatives {
            let (_, source) = paths::locate(task, &db, &relative.to_string_lossy())?;
            for step in Step::split(&source, self.path, pairs) {
                task.check_wanted()?;
                task.show(
                    format!("sharing the blocks of {title}"),
                    u8::try_from(done / all.div_ceil(100)).ok(),
                );
                done += step.pairs.iter().map(|pair| pair.len).sum::<u64>();
                match (Store { node: task, volume: self.volume }).ask(Request::Deduplicate(step)) {
                    // The relative was deleted or moved meanwhile.
                    Err(failure)
                        if failure.is(RefusalKind::NotFound) || failure.is(RefusalKind::Interrupted) =>
                    {
                        break;
                    }
                    other => drop(other.map_err(Problem::from)?),
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_is_all_files_that_shared_blocks_connect() {
        let mut families = Families::default();
        for blocks in [
            [0..10, 10..11],
            [20..30, 31..32],
            [40..50, 90..91],
            [5..6, 29..30],
            [60..70, 75..76],
            [69..70, 80..81],
        ] {
            families.add(&blocks.into_iter().collect());
        }
        assert_eq!(families.of("abcdef".chars()), [vec!['a', 'b', 'd'], vec!['e', 'f']]);
    }
}
