//! The jobs of the helper process ([`super::aside`]). docs/internals/kernel-contract.md lists what each can wait for.

use super::abi;
use crate::client::inode::Inode;
use csv_types::ByteRange;
use rustix::fs::{AtFlags, OFlags, StatxFlags, statx};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// `FILEID_INO64_GEN`: node number (high half first) and generation, as FUSE names its inodes (fs/fuse/inode.c in Linux).
const HANDLE_TYPE: i32 = 0x81;
/// The same on every architecture that csvfs supports.
const SYS_CACHESTAT: libc::c_long = 451;
/// The kernel discards all attributes while a local truncation runs, which may wait for the coordinator.
const FETCH_LIMIT: Duration = Duration::from_secs(120);

/// An inode of the kernel.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Node {
    nodeid: u64,
    generation: u32,
}

impl From<&Inode> for Node {
    fn from(inode: &Inode) -> Node {
        Node { nodeid: inode.nodeid, generation: inode.file.generation }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Job {
    DropName {
        parent: u64,
        name: Vec<u8>,
    },
    DropPages {
        nodeid: u64,
        ranges: Vec<ByteRange>,
    },
    /// Each range has less than 2 GiB.
    WriteBack {
        node: Node,
        ranges: Vec<ByteRange>,
    },
    /// Returns how many pages of the range are dirty, and never waits for one.
    CountDirty {
        node: Node,
        range: ByteRange,
    },
    /// Returns the attributes that the kernel has, and never waits for a page.
    ReadAttr(Node),
    RaiseSize {
        node: Node,
        size: u64,
    },
    /// Makes the kernel request the attributes, until it has taken them. Their size is never larger than its own.
    FetchAttr(Node),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Done,
    Attr(KernelAttr),
    Count(u64),
    /// The file has been removed, or its volume unmounted.
    CannotOpen,
    Failed,
}

/// What the kernel itself uses of a file's attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KernelAttr {
    pub(super) size: u64,
    /// Mode, owner, group and number of links.
    pub(super) access: [u32; 4],
    pub(super) mtime: (i64, u32),
    pub(super) atime_ns: u32,
}

impl From<&csv_proto::Attr> for KernelAttr {
    fn from(attr: &csv_proto::Attr) -> KernelAttr {
        let mtime = attr.mtime.unwrap_or_default();
        KernelAttr {
            size: attr.size,
            access: [attr.mode, attr.uid, attr.gid, attr.nlink],
            mtime: (mtime.s, mtime.ns),
            atime_ns: attr.atime.unwrap_or_default().ns,
        }
    }
}

impl Job {
    pub(super) fn run(&self, mount_point: &Path) -> Outcome {
        // The kernel refuses a notification only if it does not have the inode or the name.
        let notify = |message: &[u8]| _ = rustix::io::write(io::stdout(), message);
        let with = |node: &Node, flags, work: &dyn Fn(&OwnedFd) -> Result<Outcome, Errno>| match node
            .open(mount_point, flags)
            .map(|file| work(&file))
        {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(Errno::STALE)) | Err(_) => Outcome::CannotOpen,
            Ok(Err(_)) => Outcome::Failed,
        };
        match self {
            Job::DropName { parent, name } => notify(&abi::inval_entry(*parent, name)),
            Job::DropPages { nodeid, ranges } => {
                ranges.iter().for_each(|range| notify(&abi::inval_inode(*nodeid, *range)))
            }
            Job::WriteBack { node, ranges } => {
                return with(node, OFlags::RDONLY, &|file| {
                    ranges.iter().for_each(|range| write_back(file, *range));
                    Ok(Outcome::Done)
                });
            }
            Job::CountDirty { node, range } => {
                return with(node, OFlags::RDONLY, &|file| count_dirty(file, *range));
            }
            Job::ReadAttr(node) => {
                return with(node, OFlags::PATH, &|file| {
                    attr(file, AtFlags::STATX_DONT_SYNC).map(Outcome::Attr)
                });
            }
            Job::RaiseSize { node, size } => {
                return with(node, OFlags::PATH, &|_| raise_size(node.nodeid, *size));
            }
            Job::FetchAttr(node) => return with(node, OFlags::PATH, &fetch_attr),
        }
        Outcome::Done
    }
}

impl Node {
    fn open(self, mount_point: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let words = [self.nodeid >> 32, self.nodeid & u64::from(u32::MAX), self.generation.into()];
        let handle: Vec<u8> =
            words.iter().flat_map(|word| u32::try_from(*word).unwrap_or(u32::MAX).to_ne_bytes()).collect();
        csv_lun::sys::open_by_handle(&File::open(mount_point)?, HANDLE_TYPE, &handle, flags)
    }
}

/// fsync(2) would take the inode lock. Before Linux 6.16, sync_file_range(2) does not wait for csvfs's replies. A direct read does, and
/// takes the inode lock there only while some are outstanding.
fn write_back(file: &OwnedFd, range: ByteRange) {
    let sync = || {
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // SAFETY: the call takes no pointer.
        unsafe {
            libc::sync_file_range(
                file.as_raw_fd(),
                range.start.cast_signed(),
                range.len().cast_signed(),
                flags,
            ) == 0
        }
    };
    let read = || {
        let len = usize::try_from(range.len()).unwrap_or(usize::MAX);
        // SAFETY: no page is mapped at address 0, so the read fails with EFAULT before it stores anything.
        unsafe { libc::pread(file.as_raw_fd(), std::ptr::null_mut(), len, range.start.cast_signed()) };
        io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT)
    };
    let has_waited = || if super::linux::keeps_pages_during_writeback() { sync() } else { read() };
    // The error of an earlier writeback ends the call early, once. The application's own sync still reports it.
    if !has_waited() {
        has_waited();
    }
}

fn count_dirty(file: &OwnedFd, range: ByteRange) -> Result<Outcome, Errno> {
    // `struct cachestat_range`, and `struct cachestat`, which counts the cached pages and then the dirty ones.
    let (range, mut counts) = ([range.start, range.len()], [0_u64; 5]);
    // SAFETY: both arrays have the layout that cachestat(2) expects, and outlive the call.
    match unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) } {
        0 => Ok(Outcome::Count(counts[1])),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}

fn attr(file: &OwnedFd, how: AtFlags) -> Result<KernelAttr, Errno> {
    let stat = statx(file, c"", AtFlags::EMPTY_PATH | how, StatxFlags::BASIC_STATS)?;
    Ok(KernelAttr {
        size: stat.stx_size,
        access: [stat.stx_mode.into(), stat.stx_uid, stat.stx_gid, stat.stx_nlink],
        mtime: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
        atime_ns: stat.stx_atime.tv_nsec,
    })
}

/// Offers the kernel the file's last byte at an address that it cannot read. It takes the size before it finds that out.
fn raise_size(nodeid: u64, size: u64) -> Result<Outcome, Errno> {
    let message = abi::store(nodeid, size.saturating_sub(1), 1);
    let parts = [(message.as_ptr(), message.len()), (std::ptr::null(), 1)]
        .map(|(base, iov_len)| libc::iovec { iov_base: base.cast_mut().cast(), iov_len });
    // SAFETY: the call only reads, and no page is mapped at address 0.
    unsafe { libc::writev(libc::STDOUT_FILENO, parts.as_ptr(), 2) };
    match Errno::from_io_error(&io::Error::last_os_error()) {
        Some(Errno::FAULT | Errno::NOENT | Errno::NOMEM) => Ok(Outcome::Done),
        other => Err(other.unwrap_or(Errno::IO)),
    }
}

/// The kernel discards a reply that another one has overtaken.
fn fetch_attr(file: &OwnedFd) -> Result<Outcome, Errno> {
    let (began, before) = (Instant::now(), attr(file, AtFlags::STATX_DONT_SYNC)?);
    while began.elapsed() < FETCH_LIMIT {
        let (replied, taken) =
            (attr(file, AtFlags::STATX_FORCE_SYNC)?, attr(file, AtFlags::STATX_DONT_SYNC)?);
        if taken.access == replied.access && before.size.min(taken.size) <= replied.size {
            return Ok(Outcome::Done);
        }
        std::thread::sleep(began.elapsed() / 8);
    }
    Ok(Outcome::Failed)
}
