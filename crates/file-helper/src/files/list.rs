//! Directory listings.

use super::Result;
use super::volume::{
    At, UPLOADS_DIR, Volume, VolumePath, if_exists, modified_unix_ms, open_beneath, path_of,
};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Directory, DirectoryQuery, FileEntry, FileKind, Problem};
use rustix::fs::{Mode, OFlags};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;

/// Each entry can cost a request to the coordinator.
pub(super) const ENTRIES_MAX: usize = 2000;

pub(super) fn directory(volume: &Volume, query: &DirectoryQuery, public_only: bool) -> Result<Directory> {
    let path = VolumePath::parse(query.path.as_deref().unwrap_or_default())?;
    let directory = if public_only { open_public(volume, &path)? } else { volume.directory(&path)? };
    let wanted = query.contains.as_deref().unwrap_or_default().to_lowercase();
    let (mut entries, mut truncated) = (Vec::new(), false);
    for found in path_of(&directory).read_dir().at(&path)? {
        let found = found.at(&path)?;
        let name = found.file_name();
        let is_hidden = path.as_str().is_empty() && name == UPLOADS_DIR;
        if is_hidden || !name.to_string_lossy().to_lowercase().contains(&wanted) {
            continue;
        }
        truncated = entries.len() == ENTRIES_MAX;
        if truncated {
            break;
        }
        entries.extend(if_exists(found.metadata()).at(&path)?.map(|metadata| entry(&name, &metadata)));
    }
    entries.sort_by_cached_key(|entry| (entry.kind != FileKind::Directory, entry.name.to_lowercase()));
    let absolute_path =
        volume.mount_point.join(path.as_str()).to_string_lossy().trim_end_matches('/').to_owned();
    Ok(Directory { absolute_path, entries, truncated, unknown_nodes: Vec::new() })
}

/// Checks each directory before looking into it, so that an error reveals no name in a private one.
fn open_public(volume: &Volume, path: &VolumePath) -> Result<File> {
    let public = |parent: &File, name| {
        let directory = open_beneath(parent, name, OFlags::DIRECTORY).at(path)?;
        if Mode::from(directory.metadata().at(path)?.mode()).contains(Mode::ROTH | Mode::XOTH) {
            return Ok(directory);
        }
        let detail = format!("{path} is not readable by all users, so listing it needs the role administer");
        Err(Problem::new(ProblemKind::Forbidden, detail, "Ask a user who has that role."))
    };
    path.as_str().split('/').try_fold(public(&volume.root, "")?, |parent, name| public(&parent, name))
}

fn entry(name: &OsStr, metadata: &Metadata) -> FileEntry {
    let kind = match name.to_str() {
        Some(_) if metadata.is_dir() => FileKind::Directory,
        Some(_) if metadata.is_file() => FileKind::File,
        Some(_) if metadata.is_symlink() => FileKind::Link,
        Some(_) | None => FileKind::Other,
    };
    FileEntry {
        name: name.to_string_lossy().into_owned(),
        kind,
        inode: metadata.ino(),
        size_bytes: metadata.len(),
        allocated_bytes: metadata.blocks() * 512,
        modified_unix_ms: modified_unix_ms(metadata),
        open_by: Vec::new(),
        used_by: Vec::new(),
    }
}
