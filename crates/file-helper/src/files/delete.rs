//! Deletes a file or an empty directory that is not in use.

use super::Result;
use super::usage::{Intent, Known, Subject, users_of};
use super::volume::{At, Volume, VolumePath, entry_metadata};
use csv_api_client::model::Problem;
use rustix::fs::AtFlags;
use std::path::Path;

pub(super) fn unless_used(
    volume: &Volume,
    path: &VolumePath,
    known: &Known,
    mount_dir: &Path,
) -> Result<bool> {
    let (parent, name) = volume.parent(path)?;
    let Some(file) = entry_metadata(&parent, name).at(path)? else { return Ok(false) };
    if !file.is_file() && !file.is_dir() {
        return Err(Problem::invalid(format!("{path} is not a regular file or a directory")));
    }
    users_of(mount_dir, known, &Subject::Paths(vec![volume.mount_point.join(path.as_str())]), Intent::Delete)
        .check()?;
    let flags = if file.is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
    rustix::fs::unlinkat(&parent, name, flags).at(path)?;
    parent.sync_all().at(path)?;
    Ok(true)
}
