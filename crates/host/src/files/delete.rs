//! Deletes a file or an empty directory that is not in use.

use super::volume::{At, Volume, VolumePath, entry_metadata};
use super::{OpenFiles, Result};
use csv_admin::model::Problem;
use csv_cluster::db::Resource;
use csv_resource::types::files::{Location, Locator};
use csv_resource::types::holders;
use csv_types::mount_point;
use rustix::fs::AtFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// What csvd knows about the users of a volume's files.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub open: OpenFiles,
    pub resources: Vec<Resource>,
    /// Every volume, and whether it may be read.
    pub volumes: BTreeMap<String, bool>,
}

pub(super) fn unless_used(
    volume: &Volume,
    path: &VolumePath,
    usage: &Usage,
    mount_dir: &Path,
) -> Result<bool> {
    let (parent, name) = volume.parent(path)?;
    let Some(file) = entry_metadata(&parent, name).at(path)? else { return Ok(false) };
    if !file.is_file() && !file.is_dir() {
        return Err(Problem::invalid(format!("{path} is not a regular file or a directory")));
    }
    check_not_configured(volume, path, &file, usage, mount_dir)?;
    check_not_open(path, &file, &usage.open)?;
    let flags = if file.is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
    rustix::fs::unlinkat(&parent, name, flags).at(path)?;
    parent.sync_all().at(path)?;
    Ok(true)
}

fn check_not_configured(
    volume: &Volume,
    path: &VolumePath,
    file: &Metadata,
    usage: &Usage,
    mount_dir: &Path,
) -> Result<()> {
    let locator = Locator::new(mount_dir, &usage.volumes, &|_| {});
    let absolute = volume.mount_point.join(path.as_str());
    let is_the_file = |used: &PathBuf| {
        // This does not read the volume, so a failed read cannot make a configured file look unused.
        if mount_point::follow(mount_dir, used) == absolute {
            return true;
        }
        let Location::OnVolume(used) = locator.locate(used) else { return false };
        used.metadata().is_ok_and(|used| (used.dev(), used.ino()) == (file.dev(), file.ino()))
    };
    let uses_it = |it: &&Resource| {
        locator.used_paths(&it.name, &it.kind, &it.properties, &it.checkpoints).iter().any(is_the_file)
    };
    let describe = |it: &Resource| format!("{} {}", if it.is_machine() { "VM" } else { "resource" }, it.name);
    let users: Vec<String> = usage.resources.iter().filter(uses_it).map(describe).collect();
    if users.is_empty() {
        return Ok(());
    }
    let detail = format!("{path} is used by {}", holders::list(users));
    Err(Problem::new(409, detail, "Change or remove that VM or resource first; nothing was deleted."))
}

fn check_not_open(path: &VolumePath, file: &Metadata, open: &OpenFiles) -> Result<()> {
    if let Some(by) = open.holders.get(&file.ino()) {
        let detail =
            format!("{path} is held open by {}", holders::list(by.iter().map(ToString::to_string).collect()));
        return Err(Problem::new(409, detail, "Close it there first; nothing was deleted."));
    }
    let Some(unknown) = open.unknown_nodes.first() else { return Ok(()) };
    Err(Problem::new(
        409,
        format!("cannot check whether {path} is open on {}: {}", unknown.node, unknown.reason),
        "Try again when that node reports its open files, or use `rm` on a node; nothing was deleted.",
    ))
}
