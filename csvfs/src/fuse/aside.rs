//! A process beside csvfs for the things that wait for csvfs's own mount: dropping pages, which the
//! kernel may have to write back first, dropping a name, and asking for attributes.
//!
//! A thread that waits so cannot be killed before it is answered. In csvfs itself it would keep a killed
//! process alive, with the LUN and the file system that it has open, and the next csvfs could not begin,
//! whose answer it waits for.
//!
//! One request at a time goes over a socket, which is the process's standard input; /dev/fuse is its standard
//! output. It ends with the socket.

use super::abi;
use anyhow::{Context, Result};
use csv_lun::sys;
use csv_types::mount_point::MountPoint;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, OFlags, StatxFlags, fdatasync, fstat, statx};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// First argument of such a process; the mount point follows.
pub(crate) const ARGUMENT: &str = "--aside";
/// `FILEID_INO64_GEN`: node number (high half first) and generation, as FUSE names its inodes
/// (fs/fuse/inode.c in Linux).
const HANDLE_TYPE: i32 = 0x81;
const LOOK_BYTES: usize = 16;
/// A look, and one of the next three bytes.
const JOB_BYTES: usize = 17;
const HOLD: u8 = 0;
const REFRESH_SIZE: u8 = 1;
const REFRESH_PAGES: u8 = 2;
/// One-byte messages about the file that is held open.
const SYNC: u8 = 0;
const RELEASE: u8 = 1;
/// The kernel discards every size while a local truncation runs, which may wait for the coordinator.
const SIZE_LIMIT: Duration = Duration::from_secs(120);
const MESSAGE_BYTES_MAX: usize = 512;

/// See the module.
#[derive(Debug)]
pub(super) struct Aside {
    socket: Mutex<OwnedFd>,
    process: Child,
}

impl Aside {
    /// Starts the process.
    ///
    /// # Errors
    /// When there can be none.
    pub(super) fn start(mount_point: &MountPoint, device: impl AsFd) -> Result<Aside> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let process = Command::new("/proc/self/exe")
            .arg(ARGUMENT)
            .arg(mount_point.original())
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::from(device.as_fd().try_clone_to_owned()?))
            .spawn()
            .context("cannot start a csvfs helper process")?;
        Ok(Aside { socket: Mutex::new(ours), process })
    }

    /// Makes the kernel drop what it caches of a file for mmap(2), after writing back what is dirty; waits
    /// for that.
    pub(super) fn drop_pages(&self, nodeid: u64, range: ByteRange) -> Option<bool> {
        self.ask(&abi::inval_inode(nodeid, range))
    }

    /// Makes the kernel drop a name, for which it takes the directory's lock.
    pub(super) fn drop_name(&self, parent: u64, name: &[u8]) {
        self.ask(&abi::inval_entry(parent, name));
    }

    /// Asks for a file's attributes through the mount; the kernel takes its size from the answer.
    pub(super) fn look(&self, nodeid: u64, file: FileId) {
        self.ask(&name(nodeid, file));
    }

    /// Opens a file until [`Aside::release`]. The open also drops its pages.
    pub(super) fn hold(&self, nodeid: u64, file: FileId) -> Option<bool> {
        self.ask(&[&name(nodeid, file)[..], &[HOLD]].concat())
    }

    /// Waits for the held file's writeback that was in flight during a drop, which Linux 6.12 does only in a sync.
    pub(super) fn sync(&self) -> Option<bool> {
        self.ask(&[SYNC])
    }

    pub(super) fn release(&self) -> Option<bool> {
        self.ask(&[RELEASE])
    }

    /// Makes the kernel drop a file's attributes, and its pages if `drops_pages`, and fetch its size.
    pub(super) fn refresh(&self, nodeid: u64, file: FileId, drops_pages: bool) -> Option<bool> {
        self.ask(
            &[&name(nodeid, file)[..], &[if drops_pages { REFRESH_PAGES } else { REFRESH_SIZE }]].concat(),
        )
    }

    /// Whether the request succeeded, or `None` if the process is gone.
    fn ask(&self, message: &[u8]) -> Option<bool> {
        let (socket, mut reply) = (self.socket.lock(), [0_u8; 1]);
        let asked = send(&*socket, message, SendFlags::NOSIGNAL);
        let done = asked.and_then(|_| recv(&*socket, &mut reply[..], RecvFlags::empty()));
        let (len, _) = done
            .inspect_err(|error| tracing::debug!(%error, "the helper process of csvfs has exited"))
            .ok()?;
        (len == 1).then_some(reply == [1])
    }
}

fn name(nodeid: u64, file: FileId) -> Vec<u8> {
    [nodeid, file.generation.into()].map(u64::to_ne_bytes).concat()
}

impl Drop for Aside {
    fn drop(&mut self) {
        let _ = rustix::net::shutdown(&*self.socket.lock(), rustix::net::Shutdown::Both);
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// What the process does.
///
/// # Errors
/// Its socket fails.
pub(crate) fn run(original: &Path) -> Result<()> {
    let mount_point = MountPoint::from_original(original.to_owned());
    let (socket, device) = (std::io::stdin(), std::io::stdout());
    let (mut message, mut held) = ([0; MESSAGE_BYTES_MAX], None);
    loop {
        let (len, _) = recv(&socket, &mut message[..], RecvFlags::empty())?;
        let is_done = match len {
            0 => return Ok(()),
            LOOK_BYTES => {
                open(&mount_point.path(), &message, OFlags::PATH).is_ok_and(|file| fstat(file).is_ok())
            }
            // A failed sync has waited all the same, and the application's own sync reports the error.
            1 if message[0] == SYNC => held.as_ref().map(fdatasync).is_some(),
            1 => held.take().is_some(),
            JOB_BYTES if message[LOOK_BYTES] == HOLD => {
                held = open(&mount_point.path(), &message, OFlags::RDONLY).ok();
                held.is_some()
            }
            JOB_BYTES => {
                let nodeid = u64::from_ne_bytes(message[..8].try_into()?);
                let is_dropped = match message[LOOK_BYTES] {
                    REFRESH_PAGES => rustix::io::write(&device, &abi::inval_inode(nodeid, ByteRange::ALL)),
                    _ => rustix::io::write(&device, &abi::inval_attr(nodeid)),
                };
                // A file that has been removed, or whose volume has been unmounted, may no longer open.
                is_dropped.is_ok()
                    && open(&mount_point.path(), &message, OFlags::PATH)
                        .map_or(true, |file| fetch_size(&file) == Ok(true))
            }
            _ => rustix::io::write(&device, &message[..len]).is_ok(),
        };
        send(&socket, &[is_done.into()], SendFlags::NOSIGNAL)?;
    }
}

/// Asks for the file's size until the kernel has taken it. It discards a reply that another one has overtaken.
fn fetch_size(file: &OwnedFd) -> rustix::io::Result<bool> {
    let size = |how| statx(file, c"", AtFlags::EMPTY_PATH | how, StatxFlags::SIZE).map(|stat| stat.stx_size);
    let (before, mut first) = (size(AtFlags::STATX_DONT_SYNC)?, None);
    let began = Instant::now();
    while began.elapsed() < SIZE_LIMIT {
        let (replied, taken) = (size(AtFlags::STATX_FORCE_SYNC)?, size(AtFlags::STATX_DONT_SYNC)?);
        let first = *first.get_or_insert(replied);
        if taken == replied || before < first && first <= taken {
            return Ok(true);
        }
        std::thread::sleep(began.elapsed() / 8);
    }
    Ok(false)
}

fn open(mount_point: &Path, message: &[u8], flags: OFlags) -> Result<OwnedFd> {
    let number = u64::from_ne_bytes(message[..8].try_into()?);
    let generation = u64::from_ne_bytes(message[8..16].try_into()?);
    let words = [number >> 32, number & u64::from(u32::MAX), generation];
    let handle: Vec<u8> =
        words.iter().flat_map(|word| u32::try_from(*word).unwrap_or(u32::MAX).to_ne_bytes()).collect();
    let mount = File::open(mount_point)?;
    Ok(sys::open_by_handle(&mount, HANDLE_TYPE, &handle, flags)?)
}
