//! The one check of the paths that requests name, and their place on a volume.

use crate::{Backend, Result};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{ClusterDb, VolumeState};
use csv_file_helper::files::VolumePath;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// Splits an absolute path into its volume and the path on it.
pub fn locate(node: &dyn Backend, db: &ClusterDb, path: &str) -> Result<(String, String)> {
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
    let below = subvolume.map(String::as_str).into_iter().chain(names).collect::<Vec<_>>().join("/");
    Ok((volume.name.clone(), VolumePath::parse(&below)?.as_str().to_owned()))
}

/// The paths on each volume.
pub fn by_volume<'a>(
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
pub fn readable(db: &ClusterDb) -> BTreeMap<String, bool> {
    let is_down =
        |state: &VolumeState| matches!(state, VolumeState::Offline { .. } | VolumeState::Failed { .. });
    db.volumes.values().map(|volume| (volume.name.clone(), !is_down(&volume.state))).collect()
}

/// As [`locate`], for a file that is to be used now.
pub fn locate_file(node: &dyn Backend, db: &ClusterDb, path: &str) -> Result<(String, String)> {
    let (volume, below) = locate(node, db, path)?;
    if !db.volumes[&volume].want_online {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("{volume} is offline"),
            "Bring it online to use its files.",
        ));
    }
    Ok((volume, below))
}

/// As [`locate_file`], for a path that is to be created.
pub fn locate_new(node: &dyn Backend, db: &ClusterDb, path: &str) -> Result<(String, String)> {
    let (volume, below) = locate_file(node, db, path)?;
    VolumePath::parse(&below)?.check_new()?;
    if below.is_empty() {
        return Err(Problem::invalid(format!("{path:?} is a volume; give the path of a file on it")));
    }
    Ok((volume, below))
}

/// Checks the path of an existing image, which may be on a node's own disk, or on a volume that is yet to be added.
pub fn check_image(node: &dyn Backend, path: &str) -> Result<()> {
    if !path.starts_with('/') || path.contains(char::is_control) {
        return Err(Problem::invalid(format!("{path:?} is not the absolute path of an image")));
    }
    let below = Path::new(path)
        .strip_prefix(&node.config().mount_dir)
        .map(|below| PathBuf::from_iter(below.iter().skip(1)));
    below.map_or(Ok(()), |below| VolumePath::parse(&below.to_string_lossy()).map(drop))
}

/// The reverse of [`locate`]: the path through the volume's mount point.
#[must_use]
pub fn absolute(node: &dyn Backend, volume: &str, below: &str) -> PathBuf {
    csv_types::mount_point::of(&node.config().mount_dir, volume).iter().chain(Path::new(below)).collect()
}
