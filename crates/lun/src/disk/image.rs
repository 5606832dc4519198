//! An image that is to be attached: whether it can be, and the locks that keep others from writing it meanwhile.

use super::devices::{Disk, is_loop};
use crate::Lun;
use crate::sys::{mapper, raw};
use csv_types::FS_BLOCK_BYTES;
use csv_types::mount_point;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, opcode};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// An ioctl for root on a file of a volume. csvfs answers with an [`Offer`]. A first word other than 0 says that the file has a
/// disk now, which csvfs is to look after.
pub const OPCODE: Opcode = opcode::read_write::<[u32; 2]>(0xc5, 1);
/// An ioctl on a file of a volume, see [`has_lost_data`]. csvfs answers with one word, 0 for no.
pub const LOSS_OPCODE: Opcode = opcode::read::<u32>(0xc5, 2);

/// QEMU locks these bytes of an image to say what it does, and what others must not do (block/file-posix.c). By the first one csvfs
/// knows a guest's disk among open files.
pub const WRITES: i64 = 101;
/// See [`WRITES`].
pub const NO_OTHER_WRITES: i64 = 201;
const NO_OTHER_RESIZES: i64 = 203;
/// Every disk has a shared lock on this byte. Who wants to be alone has it exclusively for a moment, by which a node that is away loses
/// its own (decision 033).
const ATTACHED: i64 = 300;

/// The kernel removes the disk of a guest a moment after its end, and tells nobody.
const GOING_LIMIT: Duration = Duration::from_secs(3);
const GOING_LOOK: Duration = Duration::from_millis(50);

/// What a csvfs can do for disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// The smallest I/O of the LUN, in bytes.
    pub block_bytes: u32,
    /// The LUN is one on which disks get direct tables.
    pub can_be_direct: bool,
}

impl Offer {
    /// `fences_first`: the coordinator frees nothing by the clock.
    #[must_use]
    pub fn new(lun: Option<&Lun>, fences_first: bool) -> Offer {
        let can_be_direct = fences_first && lun.and_then(Offer::device_of).is_some();
        Offer { block_bytes: lun.map_or(512, Lun::logical_block_bytes), can_be_direct }
    }

    /// The number of a LUN for direct tables. That of a lab has none: its nodes share one kernel.
    #[must_use]
    pub fn device_of(lun: &Lun) -> Option<u64> {
        let device = lun.path().metadata().ok()?.rdev();
        (lun.is_block_device() && !is_loop(device)).then_some(device)
    }

    /// The answer to [`OPCODE`].
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        [self.block_bytes, self.can_be_direct.into()].map(u32::to_ne_bytes).concat()
    }
}

/// May others have the image at the same time?
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// No QEMU may have it open, and it may be attached on no other node.
    Alone,
    /// Nobody is asked, as at the destination of a live migration.
    Shared,
}

/// Why an image was not attached. Each reads as the end of a sentence that names it.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error(
        "it is not a file on a cluster volume, or this node runs csvfs from an earlier release (run `csvctl volume renew`)"
    )]
    NotOnVolume,
    #[error("this kernel has no device-mapper support; use the file directly")]
    NoMapper,
    #[error("its size ({0} bytes) must be a multiple of 4096; round it up with `truncate -s %4096`")]
    Size(u64),
    #[error(
        "it is sparse, but an attached disk must be fully allocated; allocate it with `fallocate -l {0}`"
    )]
    Sparse(u64),
    #[error("it is in use or attached on another node; run `csvctl volume locks` to see where")]
    InUse,
    #[error(
        "its block device is stale: the mount or size has changed, or another node has had it attached \
         since; remove the device with `csvctl disk detach`"
    )]
    Stale,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(
        "the kernel cannot create its block devices ({0}); check `dmesg` and that the modules loop, \
         dm-multipath and dm-round-robin are available"
    )]
    Devices(io::Error),
}

/// An image that is fit to be a disk. Everything here waits while its volume does.
#[derive(Debug)]
pub struct Image {
    file: File,
    meta: Metadata,
    volume: String,
    /// What the volume's csvfs says.
    pub offer: Offer,
}

impl Image {
    /// Opens an image of one of the volumes that are mounted in `mount_dir`.
    ///
    /// # Errors
    /// It cannot be opened, or cannot be a disk on this node.
    pub fn open(mount_dir: &Path, path: &Path) -> Result<Image, AttachError> {
        let path = path.canonicalize()?;
        let volume = volume_of(mount_dir, &path).filter(|_| path.is_file());
        let volume = volume.ok_or(AttachError::NotOnVolume)?;
        let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(&path)?;
        let meta = file.metadata()?;
        if meta.len() == 0 || !meta.len().is_multiple_of(FS_BLOCK_BYTES) {
            return Err(AttachError::Size(meta.len()));
        }
        let offer = ask(&file, false)?;
        if !mapper::is_there() {
            return Err(AttachError::NoMapper);
        }
        Ok(Image { file, meta, volume, offer })
    }

    /// Whether its disk would get a direct table as things are. That depends on this node's role and mode, and on the image's blocks.
    ///
    /// # Errors
    /// csvfs cannot be asked.
    pub fn would_be_direct(&self) -> io::Result<bool> {
        Ok(self.offer.can_be_direct && raw::disk_request(self.file.as_fd(), [0, 1])?[1] != 0)
    }

    /// Its disk on this node, if it has one that stays.
    ///
    /// # Errors
    /// [`AttachError::Stale`]; the device-mapper cannot be asked.
    pub fn attached(&self) -> Result<Option<Disk>, AttachError> {
        let Some(disk) = self.disk()?.filter(|disk| matches!(disk.is_going(), Ok(false))) else {
            return Ok(None);
        };
        if !disk.stands_on(&self.meta) || disk.bytes != self.meta.len() {
            return Err(AttachError::Stale);
        }
        // Whoever attached it may have died before he told csvfs.
        ask(&self.file, true)?;
        Ok(Some(disk))
    }

    /// Makes its disk, which goes through csvfs until that has the image's layout.
    ///
    /// # Errors
    /// [`AttachError::InUse`] also when it has a disk here; nothing is left then, or after any other error.
    pub fn attach(self, sharing: Sharing) -> Result<Disk, AttachError> {
        // A guest that writes zeros may have made holes in one that is attached elsewhere.
        if self.meta.blocks() * 512 < self.meta.len()
            && !(sharing == Sharing::Shared && is_locked(&self.file, ATTACHED)?)
        {
            return Err(AttachError::Sparse(self.meta.len()));
        }
        // Two who attach it at the same time would take each other's devices for unfinished.
        flock(&self.file, FlockOperation::NonBlockingLockExclusive).map_err(|errno| {
            if errno == Errno::AGAIN { AttachError::InUse } else { io::Error::from(errno).into() }
        })?;
        for byte in [WRITES, NO_OTHER_WRITES, NO_OTHER_RESIZES] {
            self.lock(libc::F_RDLCK, byte)?;
        }
        let deadline = Instant::now() + GOING_LIMIT;
        let disk = loop {
            match self.make_disk(sharing) {
                Err(AttachError::InUse) if Instant::now() < deadline => std::thread::sleep(GOING_LOOK),
                other => break other?,
            }
        };
        let unlocked =
            flock(&self.file, FlockOperation::Unlock).map_err(|errno| io::Error::from(errno).into());
        unlocked.and_then(|()| ask(&self.file, true)).inspect_err(|_| drop(disk.detach()))?;
        Ok(disk)
    }

    fn make_disk(&self, sharing: Sharing) -> Result<Disk, AttachError> {
        if self.disk()?.is_some() {
            return Err(AttachError::InUse);
        }
        Disk::remove_unfinished(&self.volume, self.meta.ino())?;
        if sharing == Sharing::Alone {
            if is_locked(&self.file, WRITES)? || is_locked(&self.file, NO_OTHER_WRITES)? {
                return Err(AttachError::InUse);
            }
            self.lock(libc::F_WRLCK, ATTACHED)?;
        }
        self.lock(libc::F_RDLCK, ATTACHED)?;
        Disk::make(&self.volume, &self.file, self.offer.block_bytes).map_err(|error| {
            if error.kind() == io::ErrorKind::ResourceBusy {
                AttachError::InUse
            } else {
                AttachError::Devices(error)
            }
        })
    }

    fn lock(&self, kind: i32, byte: i64) -> Result<(), AttachError> {
        set_lock(&self.file, kind, byte)
    }

    fn disk(&self) -> io::Result<Option<Disk>> {
        Ok(Disk::all(Some(&self.volume))?.into_iter().find(|disk| disk.inode == self.meta.ino()))
    }
}

/// The disk that an image has on this node, if it has one.
///
/// # Errors
/// The image or the device-mapper cannot be read.
pub fn attached_here(mount_dir: &Path, path: &Path) -> io::Result<Option<Disk>> {
    let (path, meta) = (path.canonicalize()?, path.metadata()?);
    let Some(volume) = volume_of(mount_dir, &path) else { return Ok(None) };
    Ok(Disk::all(Some(&volume))?.into_iter().find(|disk| disk.inode == meta.ino() && disk.stands_on(&meta)))
}

fn volume_of(mount_dir: &Path, real: &Path) -> Option<String> {
    mount_point::volume_at(mount_dir, real.strip_prefix(mount_dir.canonicalize().ok()?).ok()?.iter().next()?)
}

/// Keeps every QEMU from writing an image for as long as `file` is open.
///
/// # Errors
/// [`AttachError::InUse`] if one may be writing it, on any node.
pub fn bar_writers(file: &File) -> Result<(), AttachError> {
    set_lock(file, libc::F_RDLCK, NO_OTHER_WRITES)?;
    if is_locked(file, WRITES)? { Err(AttachError::InUse) } else { Ok(()) }
}

/// Whether QEMU or an attached disk takes a shared lock on this byte of an image.
#[must_use]
pub fn is_image_lock(byte: u64) -> bool {
    matches!(byte.cast_signed(), 100..=104 | 200..=204 | ATTACHED)
}

fn set_lock(file: &File, kind: i32, byte: i64) -> Result<(), AttachError> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&lock(kind, byte))) {
        Ok(_) => Ok(()),
        Err(nix::errno::Errno::EAGAIN) => Err(AttachError::InUse),
        Err(errno) => Err(io::Error::from(errno).into()),
    }
}

/// Has a guest of this node written to this image what may be lost? Then each flush of that guest fails, and it has to be started
/// anew (decision 043). False for a file that is on no volume. Waits while its volume does.
///
/// # Errors
/// The image cannot be opened.
pub fn has_lost_data(image: &Path) -> io::Result<bool> {
    match raw::loss_request(File::open(image)?.as_fd()) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTTY) => Ok(false),
        answer => Ok(answer? != 0),
    }
}

fn ask(file: &File, is_attached: bool) -> Result<Offer, AttachError> {
    match raw::disk_request(file.as_fd(), [is_attached.into(), 0]) {
        Ok([block_bytes, can_be_direct]) => Ok(Offer { block_bytes, can_be_direct: can_be_direct != 0 }),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTTY) => Err(AttachError::NotOnVolume),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOLCK) => Err(AttachError::Stale),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn lock(kind: i32, byte: i64) -> libc::flock {
    libc::flock {
        l_type: kind.try_into().unwrap_or_default(),
        l_whence: 0,
        l_start: byte,
        l_len: 1,
        l_pid: 0,
    }
}

/// Has another open file a lock on this byte, on any node?
fn is_locked(file: &File, byte: i64) -> io::Result<bool> {
    let mut found = lock(libc::F_WRLCK, byte);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found))?;
    Ok(i32::from(found.l_type) != libc::F_UNLCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_blocks_on_a_volume_can_be_a_disk() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let path = dir.path().join("image");
        let open = |mount_dir: &str, bytes| {
            File::create(&path).unwrap().set_len(bytes).unwrap();
            Image::open(Path::new(mount_dir), &path).unwrap_err()
        };
        assert!(matches!(open("/usr", 4096), AttachError::NotOnVolume));
        assert!(matches!(open("/var/tmp", 512), AttachError::Size(512)));
        assert!(matches!(open("/var/tmp", 4096), AttachError::NotOnVolume), "no csvfs answers");
    }
}
