//! Which backups of a VM a pruning deletes. All owners share one chain, and each owner's counts apply to its own backups only.

use super::{chain, view};
use crate::Result;
use crate::config::schedule::Plan;
use crate::snapshots::retention;
use crate::snapshots::retention::Dated;
use csv_api_client::model::Retention;
use csv_cluster::db::ClusterDb;
use csv_file_helper::backup::Listed;
use csv_types::snapshot::Owner;
use std::collections::BTreeSet;
use uuid::Uuid;

/// An owner with its counts.
#[derive(Debug, Clone)]
pub struct Pruner {
    pub owner: Owner,
    pub rules: Retention,
}

fn owner_of(listed: &Listed) -> Option<&Owner> {
    listed.manifest.as_ref()?.owner.as_ref()
}

/// The names of the backups of one series that `kept` does not keep.
pub(crate) fn dropped<'a>(
    series: &[&'a Listed],
    kept: impl Fn(&[Dated]) -> Result<Vec<bool>>,
) -> Result<BTreeSet<&'a String>> {
    let kept_if = |is_good: fn(&Listed) -> bool| {
        let dated =
            |listed: &&Listed| Dated { unix_ms: view(listed).created_unix_ms, is_good: is_good(listed) };
        kept(&Vec::from_iter(series.iter().map(dated)))
    };
    // The damage may be a passing read error, so a damaged backup keeps its place too.
    let kept = kept_if(|listed| listed.damage.is_none())?.into_iter().zip(kept_if(|_| true)?);
    Ok(series
        .iter()
        .zip(kept)
        .filter(|(_, (as_found, if_intact))| !as_found && !if_intact)
        .map(|(listed, _)| &listed.name)
        .collect())
}

impl Pruner {
    /// The schedules that back the VM up to this directory.
    pub(crate) fn covering(db: &ClusterDb, vm: Uuid, directory: &str) -> Vec<Pruner> {
        let plans = Plan::all(db).into_iter().flat_map(|plan| plan.members(db, Some(vm)));
        let plans = plans.filter(|plan| {
            plan.backups.as_ref().is_some_and(|own| own.vm == vm && own.directory == directory)
        });
        plans
            .map(|plan| Pruner { rules: plan.definition.spec.backup_retention(), owner: plan.owner })
            .collect()
    }

    /// The names of its backups that its counts do not keep. With `and_unowned`, those of an earlier release count as its own.
    fn dropped<'a>(&self, shelf: &'a [Listed], and_unowned: bool) -> Result<BTreeSet<&'a String>> {
        let is_own = |listed: &&Listed| owner_of(listed).map_or(and_unowned, |owner| owner.is(&self.owner));
        // One whose manifest cannot be read may be from a newer release.
        let own = Vec::from_iter(
            shelf.iter().filter(|listed| listed.manifest.is_some() && !listed.is_held).filter(is_own),
        );
        dropped(&own, |dated| retention::kept(&self.rules, dated))
    }

    /// A schedule knows nothing of those of another cluster.
    fn may_judge(&self, unowned: &Listed) -> bool {
        let cluster = unowned.manifest.as_ref().and_then(|manifest| manifest.vm.cluster);
        !matches!(self.owner, Owner::Schedule { cluster: own, .. } if Some(own) != cluster)
    }
}

/// The backups that `pruner` deletes, newest first. One without an owner goes only if the `covering` schedules drop it too. Whatever
/// stays keeps those that it needs.
pub(crate) fn expired(
    shelf: &[Listed],
    pruner: &Pruner,
    covering: &[Pruner],
    is_read: impl Fn(&String) -> bool,
) -> Result<Vec<String>> {
    let own = pruner.dropped(shelf, false)?;
    let verdicts = covering
        .iter()
        .chain([pruner])
        .map(|judge| judge.dropped(shelf, true))
        .collect::<Result<Vec<_>>>()?;
    let goes = |listed: &Listed| match owner_of(listed) {
        Some(_) => own.contains(&listed.name),
        None => pruner.may_judge(listed) && verdicts.iter().all(|dropped| dropped.contains(&listed.name)),
    };
    Ok(deletable(shelf, goes, is_read))
}

/// The backups that go, newest first, except those that are being read and those that a remaining one needs.
pub(crate) fn deletable(
    shelf: &[Listed],
    goes: impl Fn(&Listed) -> bool,
    is_read: impl Fn(&String) -> bool,
) -> Vec<String> {
    let stays = shelf.iter().filter(|listed| !goes(listed) || is_read(&listed.name));
    let needed = BTreeSet::from_iter(stays.flat_map(|listed| chain(shelf, &listed.name)));
    shelf.iter().rev().map(|listed| listed.name.clone()).filter(|name| !needed.contains(name)).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use csv_file_helper::backup::{Manifest, Shelf};
    use csv_types::snapshot::Key;

    pub(crate) fn backup(number: u64, base: Option<String>, owner: Option<Owner>) -> Listed {
        let (name, snapshot) = (number.to_string(), Key { name: String::new(), id: Uuid::nil() });
        let manifest = Manifest {
            name: name.clone(),
            sequence: number,
            created_unix_ms: 0,
            base,
            snapshot,
            vm: Default::default(),
            files: Vec::new(),
            owner,
        };
        Listed {
            shelf: Shelf { directory: "/b".into(), vm: Uuid::nil() },
            name,
            manifest: Some(manifest),
            damage: None,
            is_held: false,
        }
    }

    /// A capital is a full backup, and `x` a damaged increment.
    fn expired_of(marks: &str, keep: u32) -> String {
        let owner = Owner::Person { user: "root".into() };
        let listed = |(at, mark): (u64, char)| Listed {
            damage: (mark == 'x').then(String::new),
            ..backup(at, mark.is_lowercase().then(|| (at - 1).to_string()), Some(owner.clone()))
        };
        let shelf = Vec::from_iter((0..).zip(marks.chars()).map(listed));
        expired(&shelf, &Pruner { owner, rules: Retention::newest(keep) }, &[], |_| false).unwrap().concat()
    }

    #[test]
    fn pruning_keeps_whole_chains_and_counts_no_damaged_backup() {
        assert_eq!(
            [expired_of("FiiFi", 2), expired_of("FiiFi", 3), expired_of("FiFxx", 2), expired_of("FxFi", 1)],
            ["210", "", "", "10"]
        );
    }
}
