//! Checksums by which two copies of a snapshot are compared. Both clusters compute them, so the method is a format.

use crate::files::next_data;
use crate::pace::Pace;
use anyhow::{Context as _, Result};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Blocks of this size that are all zeros are left out, so it does not matter whether they are holes.
const BLOCK_BYTES: u64 = 1 << 20;

/// Of the contents, and optionally the attributes, of each directory, regular file and symbolic link, by its path with escapes.
pub type Digests = BTreeMap<String, String>;

/// Reads the snapshot in `root`.
pub fn digests(root: &Path, with_attributes: bool, pace: &mut Pace) -> Result<Digests> {
    let (mut all, mut directories) = (Digests::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in root.join(&directory).read_dir()? {
            let entry = entry?;
            let (path, whole) = (directory.join(entry.file_name()), entry.path());
            let mut digest = match entry.file_type()? {
                kind if kind.is_file() => {
                    of_file(&whole, pace).with_context(|| format!("cannot read {}", whole.display()))?
                }
                kind if kind.is_symlink() => {
                    format!("link {}", blake3::hash(whole.read_link()?.as_os_str().as_bytes()))
                }
                kind if kind.is_dir() => {
                    directories.push(path.clone());
                    "directory".to_owned()
                }
                _ => continue,
            };
            if with_attributes {
                digest += &of_attributes(&whole)
                    .with_context(|| format!("cannot read the attributes of {}", whole.display()))?;
            }
            all.insert(
                path.to_str()
                    .map_or_else(|| path.as_os_str().as_bytes().escape_ascii().to_string(), str::to_owned),
                digest,
            );
        }
    }
    Ok(all)
}

fn of_attributes(path: &Path) -> Result<String> {
    let (metadata, mut hasher) = (path.symlink_metadata()?, blake3::Hasher::new());
    let xattrs =
        if metadata.is_symlink() { Vec::new() } else { csv_vm::attributes::xattrs_of(&File::open(path)?)? };
    for part in xattrs.iter().flat_map(|(name, value)| [name, value]) {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    Ok(format!(" {:o} {}:{} {}", metadata.mode(), metadata.uid(), metadata.gid(), hasher.finalize()))
}

fn of_file(path: &Path, pace: &mut Pace) -> Result<String> {
    let (file, mut hasher) = (File::open(path)?, blake3::Hasher::new());
    let (size, mut at) = (file.metadata()?.len(), 0);
    let mut buffer = vec![0; usize::try_from(BLOCK_BYTES.min(size))?];
    // The comparison must read the storage, not the page cache.
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    while let Some(data) = next_data(&file, at)?.filter(|data| *data < size) {
        let start = data / BLOCK_BYTES * BLOCK_BYTES;
        at = size.min(start + BLOCK_BYTES);
        let block = &mut buffer[..usize::try_from(at - start)?];
        file.read_exact_at(block, start)?;
        if block[0] != 0 || block[1..] != block[..block.len() - 1] {
            hasher.update(&start.to_le_bytes()).update(block);
        }
        pace.spend(at - start);
    }
    Ok(format!("{size} {}", hasher.finalize()))
}
