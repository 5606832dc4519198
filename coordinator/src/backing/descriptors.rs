//! Opens files by their IDs, and caches the descriptors of regular files.

use super::fdcache::FdCache;
use super::{Result, errno};
use csv_lun::sys;
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::fs::{FileType, OFlags};
use rustix::io::Errno;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Open descriptors kept for data operations; never more than half of what the process may have.
const FD_CACHE_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Descriptors {
    /// The anchor of `open_by_handle_at`, and of calls that act on the whole file system.
    pub(super) root_dir: OwnedFd,
    handle_type: i32,
    read_only: bool,
    cache: Mutex<FdCache>,
}

impl Descriptors {
    /// Also returns the ID of the root.
    pub(super) fn new(root_dir: OwnedFd, read_only: bool) -> Result<(Descriptors, FileId)> {
        let (handle_type, bytes) = sys::name_to_handle(&root_dir, c"").map_err(errno)?;
        let cache = Mutex::new(FdCache::new(fd_cache_max()));
        Ok((Descriptors { root_dir, handle_type, read_only, cache }, decode_handle(handle_type, &bytes)?))
    }

    /// Never waits for the disk.
    pub(super) fn cached(&self, file: FileId, direct: bool) -> Option<Arc<OwnedFd>> {
        self.cache.lock().get(file, direct)
    }

    /// As in the next two methods, descriptors are closed after the lock is free: a last close can take long.
    pub(super) fn keep(&self, file: FileId, direct: bool, fd: &Arc<OwnedFd>) {
        let _evicted = self.cache.lock().insert(file, direct, Arc::clone(fd));
    }

    pub(super) fn close(&self, file: FileId) {
        let _removed = self.cache.lock().remove(file);
    }

    pub(super) fn close_all(&self) {
        let _removed = self.cache.lock().take();
    }

    /// Anything, as a path: no permission needed, no side effect, symbolic links themselves.
    pub(super) fn open_path(&self, file: FileId) -> Result<OwnedFd> {
        self.open_handle(file, OFlags::PATH | OFlags::NOFOLLOW)
    }

    /// A directory, for reading; ENOTDIR for anything else, which is not opened.
    pub(super) fn open_dir(&self, dir: FileId) -> Result<OwnedFd> {
        match self.open_handle(dir, OFlags::RDONLY | OFlags::DIRECTORY) {
            // The kernel says this of a symbolic link.
            Err(Errno::LOOP) => Err(Errno::NOTDIR),
            other => other,
        }
    }

    /// As `open_path`, but a file that is open here is not opened again. One without a name is, for the file system to say whether it is gone.
    pub(super) fn any_fd(&self, file: FileId) -> Result<Arc<OwnedFd>> {
        let cached = self.cache.lock().get(file, false);
        match cached {
            Some(fd) if rustix::fs::fstat(&fd)?.st_nlink > 0 => Ok(fd),
            Some(_) | None => self.open_path(file).map(Arc::new),
        }
    }

    pub(super) fn open_handle(&self, file: FileId, flags: OFlags) -> Result<OwnedFd> {
        let (bytes, len) = encode_handle(self.handle_type, file)?;
        let bytes = bytes.get(..len).ok_or(Errno::STALE)?;
        match sys::open_by_handle(&self.root_dir, self.handle_type, bytes, flags).map_err(errno) {
            // An inode number outside the file system; no other argument of ours can be invalid.
            Err(Errno::INVAL) => Err(Errno::STALE),
            other => other,
        }
    }

    /// A regular file's descriptor from the cache, read-write (read-only on read-only mounts and for files with
    /// the immutable or append-only flag). EISDIR for directories, EINVAL for whatever else is not regular.
    pub(super) fn data_fd(&self, file: FileId) -> Result<Arc<OwnedFd>> {
        self.cached_fd(file, false)
    }

    /// As `data_fd`, with `O_DIRECT`.
    pub(super) fn direct_fd(&self, file: FileId) -> Result<Arc<OwnedFd>> {
        self.cached_fd(file, true)
    }

    fn cached_fd(&self, file: FileId, direct: bool) -> Result<Arc<OwnedFd>> {
        if let Some(fd) = self.cache.lock().get(file, direct) {
            return Ok(fd);
        }
        // Look before opening: opening a FIFO or a device has effects.
        require_regular(&self.open_path(file)?)?;
        let base = if direct { OFlags::DIRECT } else { OFlags::empty() };
        let fd = if self.read_only {
            self.open_handle(file, base | OFlags::RDONLY)?
        } else {
            match self.open_handle(file, base | OFlags::RDWR) {
                Err(Errno::PERM | Errno::ROFS | Errno::TXTBSY) => {
                    self.open_handle(file, base | OFlags::RDONLY)?
                }
                other => other?,
            }
        };
        let fd = Arc::new(fd);
        self.keep(file, direct, &fd);
        Ok(fd)
    }

    /// The id of what a descriptor (`O_PATH` too) is open on.
    pub(super) fn id_of(&self, fd: impl AsFd) -> Result<FileId> {
        self.id_at(fd, c"")
    }

    /// The ID of a directory's entry. A symbolic link is not followed.
    pub(super) fn id_at(&self, dir: impl AsFd, name: &std::ffi::CStr) -> Result<FileId> {
        let (kind, bytes) = sys::name_to_handle(dir, name).map_err(errno)?;
        decode_handle(kind, &bytes)
    }
}

/// The sessions, the LUN and the requests in flight need descriptors as well.
fn fd_cache_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let half = limit.map_or(usize::MAX, |limit| usize::try_from(limit / 2).unwrap_or(usize::MAX));
    half.min(FD_CACHE_MAX)
}

/// EISDIR for directories, EINVAL for everything else that is not a regular file: as read, write and
/// ftruncate say.
pub(super) fn require_regular(fd: impl AsFd) -> Result<()> {
    let stat = rustix::fs::fstat(fd)?;
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Ok(()),
        FileType::Directory => Err(Errno::ISDIR),
        FileType::Symlink
        | FileType::Fifo
        | FileType::Socket
        | FileType::CharacterDevice
        | FileType::BlockDevice
        | FileType::Unknown => Err(Errno::INVAL),
    }
}

/// `FILEID_INO32_GEN`: ext4, and XFS mounted with small inode numbers.
const HANDLE_INO32: i32 = 0x01;
/// `FILEID_INO32_GEN | XFS_FILEID_TYPE_64FLAG`.
const HANDLE_XFS_INO64: i32 = 0x81;

fn encode_handle(kind: i32, file: FileId) -> Result<([u8; 12], usize)> {
    let mut bytes = [0_u8; 12];
    if kind == HANDLE_INO32 {
        let ino = u32::try_from(file.ino).map_err(|_| Errno::STALE)?;
        bytes[..4].copy_from_slice(&ino.to_ne_bytes());
        bytes[4..8].copy_from_slice(&file.generation.to_ne_bytes());
        Ok((bytes, 8))
    } else {
        bytes[..8].copy_from_slice(&file.ino.to_ne_bytes());
        bytes[8..].copy_from_slice(&file.generation.to_ne_bytes());
        Ok((bytes, 12))
    }
}

fn decode_handle(kind: i32, bytes: &[u8]) -> Result<FileId> {
    let word = |at: usize| -> Result<u32> {
        let bytes = bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).ok_or(Errno::OPNOTSUPP)?;
        Ok(u32::from_ne_bytes(bytes))
    };
    match kind {
        HANDLE_INO32 => Ok(FileId { ino: word(0)?.into(), generation: word(4)? }),
        HANDLE_XFS_INO64 => {
            let ino = bytes.get(..8).and_then(|b| b.try_into().ok()).ok_or(Errno::OPNOTSUPP)?;
            Ok(FileId { ino: u64::from_ne_bytes(ino), generation: word(8)? })
        }
        _ => Err(Errno::OPNOTSUPP),
    }
}
