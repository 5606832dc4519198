//! A small block device in memory, for those who have to show one and keep nothing on it.

use super::raw;
use rustix::fs::{MemfdFlags, Mode, OFlags};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

const LEN_BYTES: u64 = 1 << 20;
/// Others may take the free device first; that often it is tried again.
const TRIES: u32 = 16;

/// Makes one. It is gone when it is neither open nor mounted any more.
///
/// # Errors
/// The errno: `ENOENT` when the kernel has no loop devices.
pub fn memory_disk(name: &str) -> io::Result<(OwnedFd, PathBuf)> {
    let memory = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC)?;
    rustix::fs::ftruncate(&memory, LEN_BYTES)?;
    let open = |path: &str| rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    let control = open("/dev/loop-control")?;
    let mut tries = 1;
    loop {
        let path = format!("/dev/loop{}", raw::free_loop(control.as_fd())?);
        let device = open(&path)?;
        match raw::attach_loop(device.as_fd(), memory.as_fd(), None) {
            Ok(()) => return Ok((device, path.into())),
            Err(error) if error.raw_os_error() != Some(libc::EBUSY) || tries == TRIES => return Err(error),
            Err(_) => tries += 1,
        }
    }
}
