//! Snapshots across volumes, snapshots of VMs, and schedules. Each volume's coordinator does the work and holds the records.

pub(crate) mod diff;
#[cfg(test)]
mod limit_tests;
pub(crate) mod schedule;
pub(crate) mod scheduler;
pub(crate) mod sets;
pub(crate) mod store;
pub(crate) mod vm;

use crate::{Backend, Result, programs};
use csv_admin::model::Problem;
use csv_cluster::db::{ClusterDb, VolumeState};
use csv_host::files::{Job, Operation};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Component, Path};

/// From this level on, every node that can become a coordinator handles shared blocks.
pub(crate) const SNAPSHOTS_LEVEL: u32 = 6;

pub(crate) fn check_level(db: &ClusterDb) -> Result<()> {
    if db.feature_level >= SNAPSHOTS_LEVEL {
        return Ok(());
    }
    let detail =
        format!("snapshots need feature level {SNAPSHOTS_LEVEL}, but the cluster is at {}", db.feature_level);
    Err(Problem::new(409, detail, "Upgrade all nodes, then run `csvctl cluster update-level`."))
}

/// Splits an absolute path into its volume and the path on it.
pub(crate) fn locate(node: &dyn Backend, db: &ClusterDb, path: &str) -> Result<(String, String)> {
    let mount_dir = &node.config().mount_dir;
    let outside = || Problem::invalid(format!("{path:?} is not a path below {}", mount_dir.display()));
    let below = Path::new(path).strip_prefix(mount_dir).map_err(|_| outside())?;
    if below.components().any(|part| part == Component::ParentDir) {
        return Err(Problem::invalid(format!("{path:?} contains \"..\"; give the real path")));
    }
    let mut names = below.iter().filter_map(|name| name.to_str());
    let typed = names.next().ok_or_else(outside)?;
    let (volume, subvolume) = db
        .find_directory(typed)
        .ok_or_else(|| Problem::not_found(format!("{path:?} is on no volume; see `csvctl volume list`")))?;
    Ok((
        volume.name.clone(),
        subvolume.map(String::as_str).into_iter().chain(names).collect::<Vec<_>>().join("/"),
    ))
}

/// The paths on each volume.
pub(crate) fn by_volume<'a>(
    node: &dyn Backend,
    db: &ClusterDb,
    paths: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeMap<String, Vec<String>>> {
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in paths {
        let (volume, below) = locate(node, db, path)?;
        found.entry(volume).or_default().push(below);
    }
    Ok(found)
}

/// For each volume, whether it can be read without waiting for an administrator.
pub(crate) fn readable(db: &ClusterDb) -> BTreeMap<String, bool> {
    let is_down =
        |state: &VolumeState| matches!(state, VolumeState::Offline { .. } | VolumeState::Failed { .. });
    db.volumes.values().map(|volume| (volume.name.clone(), !is_down(&volume.state))).collect()
}

/// Runs an operation that reads or writes a volume, which csvd must not do itself.
pub(crate) fn in_helper<T: serde::de::DeserializeOwned>(
    node: &dyn Backend,
    volume: &str,
    operation: Operation,
    limit_s: u32,
) -> Result<T> {
    let job = Job { mount_dir: node.config().mount_dir.clone(), volume: volume.to_owned(), operation };
    let reply = programs::run(programs::csvctl(node, limit_s).arg("file-helper"), &job)?;
    serde_json::from_slice::<Result<T>>(&reply).map_err(Problem::internal)?
}

/// As [`in_helper`], for an operation that prints its progress in percent. It stops when `show` fails.
pub(crate) fn follow_helper(
    node: &dyn Backend,
    volume: &str,
    operation: Operation,
    limit_s: u32,
    show: impl Fn(u8) -> Result<()>,
) -> Result<()> {
    let job = Job { mount_dir: node.config().mount_dir.clone(), volume: volume.to_owned(), operation };
    let mut child = programs::start(programs::csvctl(node, limit_s).arg("file-helper"), &job)?;
    let lines = child.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).lines());
    let reply = lines.map_while(std::io::Result::ok).find_map(|line| match line.parse() {
        Ok(percent) => show(percent).err().map(Err),
        Err(_) => Some(serde_json::from_str(&line).unwrap_or_else(|error| Err(Problem::internal(error)))),
    });
    let ended = programs::finish(child);
    reply.unwrap_or_else(|| ended.and(Err(Problem::internal("csvctl file-helper exited without a reply"))))
}

/// A time as part of a name, such as `20261228T050000Z`.
pub(crate) fn stamp(unix_ms: u64) -> String {
    let time = csv_admin::text::rfc3339(unix_ms);
    format!("{}Z", time.chars().filter(|c| !"-:".contains(*c)).take(15).collect::<String>())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_stamp_is_a_valid_name() {
        assert_eq!(super::stamp(1_798_434_000_999), "20261228T050000Z");
    }
}
