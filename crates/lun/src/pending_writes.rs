//! Detects writes that outlive their process.
//!
//! A write in an io_uring continues after its process has exited, and may reach the LUN seconds later. It keeps
//! its open file description alive until it completes, and with it any lock on that description. So the
//! [`crate::Ring`] locks one byte of the device node before its first write: while that lock exists, a write
//! may still land.

use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;
use std::os::fd::BorrowedFd;
use std::path::Path;

/// Far from the bytes that QEMU locks.
const LOCKED_BYTE: i64 = 0x0063_7376;

fn lock(kind: i32) -> libc::flock {
    crate::disk::byte_lock(kind, LOCKED_BYTE)
}

/// Marks the open device as one through which asynchronous writes are issued.
pub(crate) fn mark(device: BorrowedFd<'_>) -> Result<(), Errno> {
    let marked = fcntl(device, FcntlArg::F_OFD_SETLK(&lock(libc::F_RDLCK)));
    marked.map(drop).map_err(|errno| Errno::from_raw_os_error(errno as i32))
}

/// May a write of a csvfs on this node still reach the device? Meaningful once that csvfs has exited. A file
/// LUN is shared by the nodes of a lab, so only block devices are checked.
///
/// # Errors
/// The device exists and cannot be queried.
pub fn has_pending_writes(path: &Path) -> std::io::Result<bool> {
    let device =
        match rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
            // The kernel fails all I/O of a device that is removed.
            Err(Errno::NOENT | Errno::NXIO | Errno::NODEV | Errno::NOMEDIUM) => return Ok(false),
            other => other?,
        };
    let stat = rustix::fs::fstat(&device)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::BlockDevice {
        return Ok(false);
    }
    let mut found = lock(libc::F_WRLCK);
    fcntl(&device, FcntlArg::F_OFD_GETLK(&mut found))?;
    Ok(i32::from(found.l_type) != libc::F_UNLCK || has_writes_in_driver(stat.st_rdev))
}

/// Earlier releases take no lock. This covers their writes, except those that still wait in a queue.
fn has_writes_in_driver(device: u64) -> bool {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let counts =
        std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/inflight")).unwrap_or_default();
    counts.split_whitespace().nth(1).is_some_and(|writes| writes != "0")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testutil::LoopDevice;
    use crate::{AlignedBuf, Lun, LunOptions, Ring};
    use csv_types::LunOffset;
    use std::sync::Arc;

    #[test]
    fn writes_are_pending_until_the_ring_and_its_device_are_closed() {
        let device = LoopDevice::new(1 << 20, 512);
        let lun = Arc::new(Lun::open(device.path(), LunOptions::default()).unwrap());
        lun.write_at(&AlignedBuf::new(4096), 4096, LunOffset(0)).unwrap();
        assert!(!has_pending_writes(device.path()).unwrap(), "a blocking write ends before its process");
        let mut ring = Ring::new(lun, 4).unwrap();
        ring.write(1, AlignedBuf::new(4096), 4096, LunOffset(0)).unwrap();
        assert!(has_pending_writes(device.path()).unwrap());
        drop(ring);
        assert!(!has_pending_writes(device.path()).unwrap());
        assert!(!has_pending_writes(Path::new("/dev/no-such-lun")).unwrap());
    }
}
