//! The file operations that the directory storage needs, behind a trait so that tests can let them fail.

use super::reserve::{RESERVE, Reserve};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A flat directory of append-only files.
///
/// Nothing is durable before [`Disk::sync`] (the bytes of a file) or [`Disk::sync_dir`] (creations, renames and
/// removals) returned.
pub trait Disk: Send + 'static {
    /// What to call the place in messages.
    fn place(&self) -> String;
    /// Names of the files.
    ///
    /// # Errors
    /// Of the operating system.
    fn list(&self) -> io::Result<Vec<String>>;
    /// The whole of a file.
    ///
    /// # Errors
    /// Of the operating system; `NotFound`.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Adds bytes at the end of a file, which is created when it is not there.
    ///
    /// # Errors
    /// Of the operating system; some of the bytes may be there.
    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Makes a file's bytes durable.
    ///
    /// # Errors
    /// Of the operating system; what is durable is not known then.
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Cuts a file.
    ///
    /// # Errors
    /// Of the operating system.
    fn truncate(&mut self, name: &str, len: u64) -> io::Result<()>;
    /// Gives a file another name, in place of what had it.
    ///
    /// # Errors
    /// Of the operating system.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    ///
    /// # Errors
    /// Of the operating system.
    fn remove(&mut self, name: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable.
    ///
    /// # Errors
    /// Of the operating system.
    fn sync_dir(&mut self) -> io::Result<()>;
}

/// A real directory, locked against a second process for as long as this lives.
#[derive(Debug)]
pub struct LocalDisk {
    path: PathBuf,
    dir: File,
    /// Files being appended to; two at most (log, and a file being written).
    open: Mutex<HashMap<String, File>>,
    reserve: Reserve,
    _lock: DirectoryLock,
}

/// Releases its lock explicitly. Closing the file is not enough: a child that another thread has forked shares the lock until it
/// executes its program, and the directory could not be opened again in that time.
#[derive(Debug)]
struct DirectoryLock(File);

impl DirectoryLock {
    fn take(directory: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(directory.join(LOCK))?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
        Ok(DirectoryLock(file))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        let _closing_releases_it_too = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

/// Name of the lock file; not part of the format.
const LOCK: &str = "LOCK";

impl LocalDisk {
    /// Takes the directory, which is created with mode 0700 when it is not there.
    ///
    /// # Errors
    /// `WouldBlock` when another process has it, else of the operating system.
    pub fn open(path: &Path) -> io::Result<Self> {
        use std::os::unix::fs::DirBuilderExt;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let lock = DirectoryLock::take(path)?;
        // The directory's own entry must survive a crash too.
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            File::open(parent)?.sync_all()?;
        }
        let (dir, reserve) = (File::open(path)?, Reserve::open(path));
        Ok(LocalDisk { path: path.to_owned(), dir, open: Mutex::default(), reserve, _lock: lock })
    }

    fn forget(&mut self, name: &str) {
        self.open.get_mut().remove(name);
    }
}

impl Disk for LocalDisk {
    fn place(&self) -> String {
        self.path.display().to_string()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != LOCK && name != RESERVE {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path.join(name))
    }

    fn append(&mut self, name: &str, mut bytes: &[u8]) -> io::Result<()> {
        let open = self.open.get_mut();
        if !open.contains_key(name) {
            let path = self.path.join(name);
            let file = self
                .reserve
                .retry(None, || OpenOptions::new().create(true).append(true).mode(0o600).open(&path))?;
            open.insert(name.to_owned(), file);
        }
        let mut file: &File = open.get(name).ok_or(io::ErrorKind::NotFound)?;
        self.reserve.refill(0);
        while !bytes.is_empty() {
            match self.reserve.retry(Some(file), || file.write(bytes)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        match self.open.get_mut().get(name) {
            Some(file) => file.sync_data(),
            None => OpenOptions::new().append(true).open(self.path.join(name))?.sync_data(),
        }
    }

    fn truncate(&mut self, name: &str, len: u64) -> io::Result<()> {
        self.forget(name);
        OpenOptions::new().write(true).open(self.path.join(name))?.set_len(len)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.forget(from);
        self.forget(to);
        self.reserve.retry(None, || fs::rename(self.path.join(from), self.path.join(to)))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.forget(name);
        let path = self.path.join(name);
        let freed_bytes = fs::symlink_metadata(&path)?.blocks() * 512;
        fs::remove_file(path)?;
        self.reserve.refill(freed_bytes);
        Ok(())
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.dir.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_ends_although_a_child_still_has_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::take(dir.path()).unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        assert_eq!(DirectoryLock::take(dir.path()).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        DirectoryLock::take(dir.path()).unwrap();
    }
}
