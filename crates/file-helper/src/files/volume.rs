//! Resolves paths so that they cannot leave a volume, even while its users rename and replace directories.

use super::Result;
use crate::replication::INBOX_DIR;
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_types::input::one_line;
use csv_types::snapshot::DIRECTORY as SNAPSHOTS_DIR;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use std::fmt::{self, Display};
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// Holds the unfinished uploads, in the root of the volume.
pub(super) const UPLOADS_DIR: &str = ".csv-uploads";
/// On the coordinator this is a virtual directory in the root, which holds the LUN for redirected I/O.
const INTERNAL_DIR: &str = ".csvfs";
/// The record of an upload contains its path and must fit into one extended attribute.
const PATH_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 255;
/// Starts the names of the temporary files of tasks, in any directory.
const OWN_PREFIX: &str = ".csv-";

/// A relative path without empty, `.` or `..` components. The root is the empty path.
#[derive(Debug, Clone, PartialEq)]
pub struct VolumePath(String);

impl VolumePath {
    pub fn parse(text: &str) -> Result<VolumePath> {
        let names: Vec<&str> = text.split('/').filter(|name| !["", "."].contains(name)).collect();
        let reason = if text.len() > PATH_BYTES_MAX || names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            format!("a path is limited to {PATH_BYTES_MAX} bytes, and each name in it to {NAME_BYTES_MAX}")
        } else if names.contains(&"..") || text.contains('\0') {
            "a path cannot contain \"..\" or a null character".to_owned()
        } else if names.first() == Some(&UPLOADS_DIR) {
            format!("{UPLOADS_DIR} is reserved for unfinished uploads")
        } else if names.first() == Some(&INBOX_DIR) {
            format!("{INBOX_DIR} is reserved for snapshots that are being received")
        } else if names.first() == Some(&INTERNAL_DIR) {
            format!("{INTERNAL_DIR} is reserved for the cluster")
        } else {
            return Ok(VolumePath(names.join("/")));
        };
        Err(Problem::invalid(reason))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The parent directory and the last name. `None` for the root.
    pub(super) fn split(&self) -> Option<(VolumePath, &str)> {
        let (parent, name) = self.0.rsplit_once('/').unwrap_or(("", &self.0));
        (!name.is_empty()).then(|| (VolumePath(parent.to_owned()), name))
    }

    /// Checks a path that a user wants to create. Existing files with such names can still be downloaded and deleted.
    pub fn check_new(&self) -> Result<()> {
        let reason = if self.0.contains(char::is_control) {
            "a new name cannot contain control characters".to_owned()
        } else if self.0.split('/').any(|name| name.starts_with(OWN_PREFIX)) {
            format!("names that start with {OWN_PREFIX} are reserved for the cluster")
        } else if Path::new(&self.0).starts_with(SNAPSHOTS_DIR) {
            format!("{SNAPSHOTS_DIR} is reserved for snapshots, and is not a writable directory")
        } else {
            return Ok(());
        };
        Err(Problem::invalid(reason))
    }
}

impl Display for VolumePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", if self.0.is_empty() { "/".to_owned() } else { one_line(&self.0) })
    }
}

/// The open root directory of a volume.
#[derive(Debug)]
pub(super) struct Volume {
    pub(super) root: File,
    pub(super) mount_point: PathBuf,
}

impl Volume {
    /// Refuses a bare mount point, whose files would be on the node's own disk.
    pub(super) fn mounted(mount_point: &Path) -> Result<Volume> {
        let unavailable = |reason: &dyn Display| {
            Problem::new(
                ProblemKind::Unavailable,
                format!("{} is unavailable on this node: {reason}", mount_point.display()),
                "Try again, or use another node. `csvctl volume list` shows the volume's state.",
            )
        };
        let root = File::open(mount_point).map_err(|error| unavailable(&error))?;
        mounted_device(&root, Path::new(""))
            .map_err(|error| unavailable(&error))?
            .ok_or_else(|| unavailable(&"it is not mounted"))?;
        Ok(Volume { root, mount_point: mount_point.to_owned() })
    }

    pub(super) fn directory(&self, path: &VolumePath) -> Result<File> {
        open_beneath(&self.root, path.as_str(), OFlags::DIRECTORY).at(path)
    }

    /// The directory that contains `path`, and the name in it.
    pub(super) fn parent<'a>(&self, path: &'a VolumePath) -> Result<(File, &'a str)> {
        let (parent, name) = path.split().ok_or_else(|| Problem::invalid("the path is empty"))?;
        Ok((self.directory(&parent)?, name))
    }

    pub(super) fn create_directory(&self, path: &VolumePath) -> Result<bool> {
        path.check_new()?;
        let (parent, name) = self.parent(path)?;
        match rustix::fs::mkdirat(&parent, name, Mode::from(0o755)) {
            Err(Errno::EXIST) if self.directory(path).is_ok() => Ok(false),
            created => created.and_then(|()| rustix::fs::fsync(&parent)).map(|()| true).at(path),
        }
    }

    /// Opens a regular file for reading, up to its present size.
    pub(super) fn content(&self, path: &VolumePath) -> Result<io::Take<File>> {
        // Opening a device or a FIFO has effects, so the type is checked first.
        let handle = open_beneath(&self.root, path.as_str(), OFlags::PATH).at(path)?;
        let metadata = handle.metadata().at(path)?;
        if !metadata.is_file() {
            return Err(Problem::invalid(format!("{path} is not a regular file")));
        }
        Ok(File::open(path_of(&handle)).at(path)?.take(metadata.len()))
    }
}

/// Follows no symbolic link and enters no other mount.
pub(super) fn open_beneath(directory: &File, path: &str, flags: OFlags) -> io::Result<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mode = Mode::from(if flags.contains(OFlags::CREATE) { 0o600 } else { 0 });
    let path = if path.is_empty() { "." } else { path };
    Ok(rustix::fs::openat2(directory, path, flags | OFlags::CLOEXEC, mode, resolve)?.into())
}

/// A path to this very file, whatever has happened to its name.
pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The metadata of a directory entry itself, if it exists.
pub(super) fn entry_metadata(directory: &File, name: &str) -> io::Result<Option<Metadata>> {
    if_exists(path_of(directory).join(name).symlink_metadata())
}

pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Major and minor number.
pub(super) type Device = (u32, u32);

/// The device that is mounted exactly there. Sends no request to the file system.
pub(super) fn mounted_device(directory: impl AsFd, path: &Path) -> io::Result<Option<Device>> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = rustix::fs::statx(directory, path, flags, StatxFlags::empty())?;
    let is_mounted = found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    Ok(is_mounted.then_some((found.stx_dev_major, found.stx_dev_minor)))
}

pub(super) fn modified_unix_ms(metadata: &Metadata) -> u64 {
    let age = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    age.and_then(|age| age.as_millis().try_into().ok()).unwrap_or(0)
}

/// Turns the error of a system call into a problem about `what`.
pub(super) trait At<T> {
    fn at(self, what: impl Display) -> Result<T>;
}

impl<T, E: Into<io::Error>> At<T> for std::result::Result<T, E> {
    fn at(self, what: impl Display) -> Result<T> {
        self.map_err(|error| problem(&error.into(), &what))
    }
}

fn problem(error: &io::Error, what: &dyn Display) -> Problem {
    let conflict = |reason, next| Problem::new(ProblemKind::Conflict, format!("{what} {reason}"), next);
    match Errno::from_io_error(error) {
        Some(Errno::NOENT) => Problem::not_found(format!("{what} does not exist")),
        Some(Errno::NOTDIR) => Problem::invalid(format!("a component of {what} is not a directory")),
        Some(Errno::LOOP) => {
            Problem::invalid(format!("{what} contains a symbolic link, which is not followed"))
        }
        Some(Errno::XDEV) => Problem::invalid(format!("{what} is on another file system")),
        Some(Errno::EXIST) => {
            conflict("already exists", "Choose another name, or delete the existing file first.")
        }
        Some(Errno::NOTEMPTY) => conflict("is not empty", "Delete its contents first."),
        Some(Errno::NOSPC) => {
            conflict("does not fit on the volume", "Delete files or unfinished uploads, or grow the volume.")
        }
        Some(Errno::IO | Errno::NOTCONN | Errno::STALE | Errno::TIMEDOUT) => Problem::new(
            ProblemKind::OutcomeUnknown,
            format!("I/O on {what} failed: {error}"),
            "The request may have been applied. Check the volume's state, and try again.",
        ),
        _ => Problem::conflict(format!("cannot access {what}: {error}")),
    }
}
