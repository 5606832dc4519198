//! The marks on the disks of a template, and on the directories of the VMs that are made from it. Copies keep both.

use super::volume::At;
use csv_types::snapshot::TEMPLATE_ATTRIBUTE;
use csv_vm::attributes::Attributes;
use rustix::io::Errno;
use std::io;
use std::path::{Path, PathBuf};

const DIRECTORY_ATTRIBUTE: &str = "user.csv-vm-directory.1";

pub(super) fn is_protected(file: &Path) -> bool {
    rustix::fs::getxattr(file, TEMPLATE_ATTRIBUTE, &mut [0; 8][..]).is_ok()
}

pub(super) fn protect(file: &Path, is_on: bool) -> io::Result<()> {
    let changed = if is_on {
        // The VMs that are made from it inherit the family, and so do their backups.
        super::families::found(&[file.to_owned()])?;
        rustix::fs::setxattr(file, TEMPLATE_ATTRIBUTE, b"1", rustix::fs::XattrFlags::empty())
    } else {
        rustix::fs::removexattr(file, TEMPLATE_ATTRIBUTE)
    };
    match changed {
        Err(Errno::NODATA | Errno::NOENT) if !is_on => Ok(()),
        other => other.map_err(io::Error::from).and_then(|()| std::fs::File::open(file)?.sync_all()),
    }
}

/// The attributes for a directory that goes away with its VM.
#[must_use]
pub fn as_own_directory(mut like: Attributes) -> Attributes {
    // The value is hexadecimal.
    like.xattrs.insert(DIRECTORY_ATTRIBUTE.to_owned(), "31".to_owned());
    like
}

pub(super) fn are_free(files: &[(PathBuf, bool)]) -> super::Result<bool> {
    files.iter().try_fold(true, |all, (file, needs_directory)| {
        Ok(all && is_free(file, *needs_directory).at(file.display())?)
    })
}

/// True if nothing has that path. With `needs_directory`, its directory must not be another VM's either.
fn is_free(file: &Path, needs_directory: bool) -> io::Result<bool> {
    match file.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) if error.kind() != io::ErrorKind::NotADirectory => return Err(error),
        Ok(_) | Err(_) => return Ok(false),
    }
    let is_own =
        |directory: &&Path| rustix::fs::getxattr(*directory, DIRECTORY_ATTRIBUTE, &mut [0; 8][..]).is_ok();
    let directory = file.parent().filter(|_| needs_directory).filter(is_own);
    directory.map_or(Ok(true), |directory| Ok(directory.read_dir()?.next().is_none()))
}

/// Removes it and those above it, as far as they are empty and have the mark.
pub(super) fn remove_directory(path: &Path) -> io::Result<()> {
    for directory in path.ancestors() {
        match rustix::fs::getxattr(directory, DIRECTORY_ATTRIBUTE, &mut [0; 8][..])
            .and_then(|_| rustix::fs::rmdir(directory))
        {
            // An earlier attempt may have removed it.
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::NODATA | Errno::NOTEMPTY) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
