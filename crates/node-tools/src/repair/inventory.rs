//! The files of an unmounted volume, recorded so that two states can be compared.
//!
//! A repair tool changes metadata only. A file that keeps its name, inode, size, extents and extended attributes therefore
//! keeps its contents.

use anyhow::{Result, ensure};
use csv_lun::sys::{EXTENT_UNWRITTEN, RawExtent, fiemap};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// Bounds the memory of an inventory to a few hundred MiB.
const ENTRIES_MAX: usize = 1_000_000;
/// `XATTR_LIST_MAX` in linux/limits.h.
const XATTR_LIST_BYTES_MAX: usize = 64 << 10;
/// The coordinator's own directory, which users do not see.
const INTERNAL_DIR: &str = ".csvfs";

/// What a repair did to a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// Its inode, size, extents or extended attributes differ.
    Modified,
    /// It was removed, or moved to `lost+found`.
    Removed,
    /// It is in `lost+found`, or in a directory that was damaged.
    Appeared,
    /// It exists, but could not be read before or after the repair, so it cannot be compared.
    Unreadable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Entry {
    Directory,
    /// Anything else, with a hash of its metadata.
    File(u64),
    Unreadable,
}

/// Entries by their path from the root of the volume, which is the empty path.
#[derive(Debug)]
pub(super) struct Inventory(BTreeMap<PathBuf, Entry>);

impl Inventory {
    /// Reads every directory and inode below `root`. Damage is recorded, and is not an error.
    pub(super) fn take(root: &OwnedFd) -> Result<Inventory> {
        let (mut entries, mut pending) = (BTreeMap::new(), vec![PathBuf::new()]);
        let mut buffer = vec![0; XATTR_LIST_BYTES_MAX];
        while let Some(path) = pending.pop() {
            let entry = read_entry(root, &path, &mut pending, &mut buffer).unwrap_or(Entry::Unreadable);
            entries.insert(path, entry);
            ensure!(
                entries.len() + pending.len() <= ENTRIES_MAX,
                "the volume has more than {ENTRIES_MAX} files"
            );
        }
        Ok(Inventory(entries))
    }

    /// What differs in `after`. A directory is not modified by a change of its entries.
    pub(super) fn changes(&self, after: &Inventory) -> BTreeMap<PathBuf, Change> {
        let change = |path: &PathBuf| match (self.0.get(path), after.0.get(path)) {
            (_, None) => Some(Change::Removed),
            (Some(Entry::Unreadable), _) | (_, Some(Entry::Unreadable)) => Some(Change::Unreadable),
            (None, _) => Some(Change::Appeared),
            (before, after) => (before != after).then_some(Change::Modified),
        };
        self.0.keys().chain(after.0.keys()).filter_map(|path| Some((path.clone(), change(path)?))).collect()
    }

    /// True if the path certainly does not exist. It may if it leads through a symbolic link or an unreadable directory.
    pub(super) fn lacks(&self, path: &Path) -> bool {
        path.components().all(|part| matches!(part, Component::Normal(_)))
            && !self.0.contains_key(path)
            && path.ancestors().find_map(|dir| self.0.get(dir)) == Some(&Entry::Directory)
    }
}

/// Adds the contents of a directory to `pending`.
fn read_entry(
    root: &OwnedFd,
    path: &Path,
    pending: &mut Vec<PathBuf>,
    buffer: &mut [u8],
) -> io::Result<Entry> {
    let at = Path::new(".").join(path);
    let stat = rustix::fs::statat(root, &at, AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = || rustix::fs::openat(root, &at, flags, Mode::empty());
    if kind == FileType::Directory {
        for child in Dir::new(open()?)? {
            let child = child?;
            let name = OsStr::from_bytes(child.file_name().to_bytes());
            let child = path.join(name);
            if name != "." && name != ".." && child != Path::new(INTERNAL_DIR) {
                pending.push(child);
            }
            if pending.len() > ENTRIES_MAX {
                break;
            }
        }
        return Ok(Entry::Directory);
    }
    let mut hasher = DefaultHasher::new();
    (stat.st_ino, stat.st_mode, stat.st_size).hash(&mut hasher);
    if kind == FileType::RegularFile {
        let file = open()?;
        merged(fiemap(&file, 0, u64::MAX, false)?).hash(&mut hasher);
        // One of them holds the logical size. A repair drops attributes, and does not edit them.
        let len = rustix::fs::flistxattr(&file, &mut *buffer)?;
        buffer[..len].split(|byte| *byte == 0).collect::<BTreeSet<_>>().hash(&mut hasher);
    }
    Ok(Entry::File(hasher.finish()))
}

/// A contiguous part of a file.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Run {
    file_offset: u64,
    lun_offset: u64,
    len: u64,
    is_unwritten: bool,
}

/// Joins adjacent extents, as e2fsck does when it optimizes an undamaged extent tree.
fn merged(extents: Vec<RawExtent>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for RawExtent { file_offset, lun_offset, len, flags } in extents {
        let is_unwritten = flags & EXTENT_UNWRITTEN != 0;
        if let Some(last) = runs.last_mut()
            && last.file_offset.checked_add(last.len) == Some(file_offset)
            && last.lun_offset.checked_add(last.len) == Some(lun_offset)
            && last.is_unwritten == is_unwritten
        {
            last.len = last.len.saturating_add(len);
        } else {
            runs.push(Run { file_offset, lun_offset, len, is_unwritten });
        }
    }
    runs
}

#[cfg(test)]
impl Inventory {
    /// Files with the given hash, or unreadable ones, and the directories above them.
    pub(super) fn of(files: &[(&str, Option<u64>)]) -> Inventory {
        let mut entries = BTreeMap::new();
        for (path, hash) in files {
            entries.extend(Path::new(path).ancestors().skip(1).map(|dir| (dir.to_owned(), Entry::Directory)));
            entries.insert(PathBuf::from(path), hash.map_or(Entry::Unreadable, Entry::File));
        }
        Inventory(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_differ_or_cannot_be_compared_are_changes() {
        let before = Inventory::of(&[("d/same", Some(1)), ("d/cut", Some(2)), ("lost", None), ("bad", None)]);
        let after =
            Inventory::of(&[("d/same", Some(1)), ("d/cut", Some(3)), ("d/new", Some(4)), ("bad", Some(5))]);
        let expected = [
            ("bad", Change::Unreadable),
            ("d/cut", Change::Modified),
            ("d/new", Change::Appeared),
            ("lost", Change::Removed),
        ];
        assert_eq!(
            before.changes(&after),
            BTreeMap::from(expected.map(|(path, change)| (PathBuf::from(path), change)))
        );
    }

    #[test]
    fn a_path_through_a_link_or_a_damaged_directory_may_exist() {
        let inventory = Inventory::of(&[("d/link", Some(1)), ("bad", None)]);
        for path in ["d/a", "e/a"] {
            assert!(inventory.lacks(Path::new(path)), "{path}");
        }
        for path in ["d/link", "d/link/a", "bad/a", "d/../d/link"] {
            assert!(!inventory.lacks(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn splitting_an_extent_is_no_change_but_moving_a_part_is() {
        let extent = |file_offset, lun_offset, len, flags| RawExtent { file_offset, lun_offset, len, flags };
        let whole = merged(vec![extent(0, 64, 16, 0)]);
        assert_eq!(merged(vec![extent(0, 64, 8, 0), extent(8, 72, 8, 0)]), whole);
        assert_ne!(merged(vec![extent(0, 64, 8, 0), extent(8, 96, 8, 0)]), whole);
        assert_ne!(merged(vec![extent(0, 64, 8, 0), extent(8, 72, 8, EXTENT_UNWRITTEN)]), whole);
    }
}
