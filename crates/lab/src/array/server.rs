//! A FUSE file that is mounted over the LUN's image and passes all I/O on to it, unless a fault is in force.

use anyhow::{Context as _, Result};
use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyWrite, Request, Session, SessionACL,
    TimeOrNow, WriteFlags,
};
use rustix::mount::MountFlags;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// The write to hold starts with these bytes.
const MARK: &[u8; 16] = b"a write to hold.";
const HOLD: Duration = Duration::from_secs(5);
/// The size changes only through the mount, so the kernel may keep it.
const ATTRIBUTE_TTL: Duration = Duration::from_secs(3600);
const REQUESTS_MAX: u16 = 256;

/// Progress of the held write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hold {
    /// The next write that starts with [`MARK`] is held.
    Armed,
    Holding,
    /// No write is held or awaited.
    Idle,
}

/// What the LUN does with the commands of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    Normal,
    Stalled,
    Failing,
}

#[derive(Debug)]
pub(super) struct Backing {
    service: Mutex<Service>,
    changed: std::sync::Condvar,
    image: File,
    hold: Mutex<Hold>,
}

impl Backing {
    pub(super) fn set_service(&self, service: Service) {
        *self.service.lock().unwrap_or_else(PoisonError::into_inner) = service;
        self.changed.notify_all();
    }

    fn admit(&self) -> io::Result<()> {
        let service =
            self.service.lock().and_then(|now| self.changed.wait_while(now, |now| *now == Service::Stalled));
        if service.is_ok_and(|now| *now == Service::Normal) {
            Ok(())
        } else {
            Err(rustix::io::Errno::IO.into())
        }
    }

    pub(super) fn hold(&self) -> MutexGuard<'_, Hold> {
        self.hold.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, offset: u64, data: &[u8], reply: ReplyWrite) {
        let write = || {
            self.admit()?;
            // A fenced loop device points far past the end of the image.
            if offset + data.len() as u64 > self.image.metadata()?.len() {
                return Err(rustix::io::Errno::FBIG.into());
            }
            self.image.write_all_at(data, offset)?;
            u32::try_from(data.len()).map_err(io::Error::other)
        };
        match write() {
            Ok(bytes) => reply.written(bytes),
            Err(error) => reply.error(Errno::from(error)),
        }
    }

    fn attributes(&self, new_size: Option<u64>, reply: ReplyAttr) {
        let resized = new_size.map_or(Ok(()), |size| self.image.set_len(size));
        let size = match resized.and_then(|()| self.image.metadata()) {
            Ok(metadata) => metadata.len(),
            Err(error) => return reply.error(Errno::from(error)),
        };
        let time = SystemTime::UNIX_EPOCH;
        let attributes = FileAttr {
            ino: INodeNo::ROOT,
            size,
            blocks: size / 512,
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&ATTRIBUTE_TTL, &attributes);
    }
}

struct Server(Arc<Backing>);

impl Filesystem for Server {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without asynchronous direct I/O, the held write would block all other writes.
        let refused = |what| io::Error::other(format!("the kernel's FUSE refuses {what}"));
        config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).map_err(|_| refused("asynchronous direct I/O"))?;
        config.set_max_write(1 << 20).map_err(|_| refused("writes of 1 MiB"))?;
        config.set_max_background(REQUESTS_MAX).map_err(|_| refused("the queue depth"))?;
        Ok(())
    }

    fn getattr(&self, _: &Request, _: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        self.0.attributes(None, reply);
    }

    fn setattr(
        &self,
        _: &Request,
        _: INodeNo,
        _mode: Option<u32>,
        _uid: Option<u32>,
        _gid: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        self.0.attributes(size, reply);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut data = vec![0; size as usize];
        match self.0.admit().and_then(|()| self.0.image.read_at(&mut data, offset)) {
            Ok(bytes) => reply.data(&data[..bytes]),
            Err(error) => reply.error(Errno::from(error)),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if !data.starts_with(MARK) || *self.0.hold() != Hold::Armed {
            return self.0.write(offset, data, reply);
        }
        *self.0.hold() = Hold::Holding;
        let (backing, data) = (Arc::clone(&self.0), data.to_vec());
        std::thread::spawn(move || {
            std::thread::sleep(HOLD);
            backing.write(offset, &data, reply);
            *backing.hold() = Hold::Idle;
        });
    }

    /// The LUN has no volatile cache: the host's page cache survives every fault of the test.
    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.0.admit() {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(Errno::from(error)),
        }
    }
}

/// Mounts the server over `path`. It runs until the last user of the mount is gone.
pub(super) fn mount(path: &Path) -> Result<Arc<Backing>> {
    let open = |path: &Path| {
        File::options()
            .read(true)
            .write(true)
            .open(path)
            .with_context(|| format!("opening {}", path.display()))
    };
    let backing = Arc::new(Backing {
        image: open(path)?,
        hold: Mutex::new(Hold::Idle),
        service: Mutex::new(Service::Normal),
        changed: std::sync::Condvar::new(),
    });
    let device = open(Path::new("/dev/fuse"))?;
    let options = format!("fd={},rootmode=100000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
    rustix::mount::mount("slow-lun", path, "fuse", MountFlags::empty(), CString::new(options)?.as_c_str())
        .with_context(|| format!("mounting FUSE over {}", path.display()))?;
    let server = Server(Arc::clone(&backing));
    let session = Session::from_fd(server, device.into(), SessionACL::All, fuser::Config::default())
        .context("starting the FUSE server of the LUN")?;
    std::thread::spawn(move || {
        if let Err(error) = session.run() {
            eprintln!("the FUSE server of the LUN failed: {error}");
        }
    });
    Ok(backing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::mount::UnmountFlags;
    use std::os::unix::fs::OpenOptionsExt as _;

    #[test]
    fn writes_are_held_failed_and_stalled() {
        csv_test_support::unless_privileged();
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let backing = mount(file.path()).unwrap();
        let lun = File::options()
            .read(true)
            .write(true)
            .custom_flags(nix::libc::O_DIRECT)
            .open(file.path())
            .unwrap();
        rustix::mount::unmount(file.path(), UnmountFlags::DETACH).unwrap();
        let first_bytes = || std::fs::read(file.path()).unwrap()[8192..8208].to_vec();
        *backing.hold() = Hold::Armed;
        std::thread::scope(|scope| {
            scope.spawn(|| lun.write_all_at(&MARK.repeat(256), 8192).unwrap());
            assert!(crate::sys::wait_until(10 * HOLD, || *backing.hold() != Hold::Armed));
            assert_eq!(first_bytes(), [0; 16]);
        });
        assert_eq!(first_bytes(), MARK);
        assert!(lun.write_at(&[1; 4096], 1 << 62).is_err());
        backing.set_service(Service::Failing);
        assert!(lun.write_at(&[1; 4096], 8192).is_err() && lun.sync_data().is_err());
        backing.set_service(Service::Stalled);
        std::thread::scope(|scope| {
            let write = scope.spawn(|| lun.write_all_at(&[2; 4096], 8192).unwrap());
            std::thread::sleep(Duration::from_millis(100));
            assert!(!write.is_finished());
            backing.set_service(Service::Normal);
        });
        assert_eq!(first_bytes(), [2; 16]);
    }
}
