//! The lock that shows that a repair of a volume runs on this node.
//!
//! It belongs to an open file description, so a tool that inherits the file holds it even after csvctl is killed. Unlike
//! flock(2), it can be tested without taking it.

use crate::disk::byte_lock;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

fn path(run_dir: &Path, volume: &str) -> PathBuf {
    run_dir.join(format!("{volume}.repair-lock"))
}

/// Takes the lock, which lasts until every copy of the file is closed. `None` if it is already held.
///
/// # Errors
/// The file cannot be created or locked.
pub fn take(run_dir: &Path, volume: &str) -> io::Result<Option<File>> {
    let file =
        File::options().read(true).write(true).create(true).truncate(true).open(path(run_dir, volume))?;
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&byte_lock(libc::F_WRLCK, 0))) {
        Ok(_) => Ok(Some(file)),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Whether a repair, or a tool that it started, is running.
///
/// # Errors
/// The file exists and cannot be queried.
pub fn is_held(run_dir: &Path, volume: &str) -> io::Result<bool> {
    let file = match File::open(path(run_dir, volume)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other?,
    };
    let mut found = byte_lock(libc::F_WRLCK, 0);
    fcntl(&file, FcntlArg::F_OFD_GETLK(&mut found))?;
    Ok(i32::from(found.l_type) != libc::F_UNLCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_file_keeps_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_held(dir.path(), "V").unwrap());
        let lock = take(dir.path(), "V").unwrap().unwrap();
        let _inherited = lock.try_clone().unwrap();
        drop(lock);
        assert!(is_held(dir.path(), "V").unwrap());
        assert!(take(dir.path(), "V").unwrap().is_none());
        File::create(path(dir.path(), "W")).unwrap();
        assert!(!is_held(dir.path(), "W").unwrap());
    }
}
