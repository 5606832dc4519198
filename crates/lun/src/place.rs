//! Where an I/O goes: which bytes of the LUN, and through which descriptor they are reached.
//!
//! A node reaches the blocks that it was lent on the device itself. On the node that has the file system
//! mounted the device belongs to that file system: kernels may refuse to write it, and the page cache of the
//! device would come in between. There the same bytes are read and written through the file that they belong
//! to.
//!
//! The device is open for writing only while something is written ([`Writer`]): a kernel that guards mounted
//! disks does not mount one that somebody has open for writing.

use crate::error::{IoOp, LunError};
use csv_types::LunOffset;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::convert::Infallible;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Bytes of the LUN and the way to them.
#[derive(Debug, Clone)]
pub struct Place {
    /// Where they lie on the LUN.
    pub(crate) at: LunOffset,
    /// The file to go through, open with `O_DIRECT`, and the offset in it; `None` for the device itself.
    pub(crate) file: Option<(Arc<OwnedFd>, u64)>,
}

impl Place {
    /// The bytes at `at` are those at `offset` of this file, which is open with `O_DIRECT`. A read that
    /// reaches past the end of the file gives zeros there.
    #[must_use]
    pub fn in_file(at: LunOffset, file: Arc<OwnedFd>, offset: u64) -> Place {
        Place { at, file: Some((file, offset)) }
    }

    /// Is it reached through a file?
    #[must_use]
    pub fn is_in_file(&self) -> bool {
        self.file.is_some()
    }
}

impl From<LunOffset> for Place {
    fn from(at: LunOffset) -> Place {
        Place { at, file: None }
    }
}

/// The descriptor of an I/O that is under way.
#[derive(Debug, Clone)]
pub(crate) enum Through {
    /// The device, for reading.
    Reader(Arc<OwnedFd>),
    /// The device, for writing.
    Writer(Arc<OpenWriter>),
    /// A file on it.
    File(Arc<OwnedFd>),
}

impl Through {
    pub(crate) fn is_file(&self) -> bool {
        matches!(self, Through::File(_))
    }

    /// Comes before an I/O that may outlive this process ([`crate::pending_writes`]). One that goes through a file
    /// keeps the file system mounted instead.
    pub(crate) fn mark_asynchronous(&self) -> Result<(), Errno> {
        let Through::Writer(writer) = self else { return Ok(()) };
        *writer.marked.get_or_init(|| crate::pending_writes::mark(writer.fd.as_fd()))
    }
}

impl AsFd for Through {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Through::Reader(fd) | Through::File(fd) => fd.as_fd(),
            Through::Writer(writer) => writer.fd.as_fd(),
        }
    }
}

/// The device, open for writing.
#[derive(Debug)]
pub(crate) struct OpenWriter {
    // Fields are dropped in this order: the device is closed when the other end hears of it.
    fd: OwnedFd,
    _closed: Sender<Infallible>,
    marked: OnceLock<Result<(), Errno>>,
}

/// May this node write the device, and is it open for that?
#[derive(Debug, Default)]
pub(crate) enum Writer {
    /// The next write opens it.
    #[default]
    Closed,
    /// It is open. The receiver ends when the last write has let go of it.
    Open(Arc<OpenWriter>, Receiver<Infallible>),
    /// The file system on it is mounted here, or about to be.
    Withheld,
}

impl Writer {
    /// The device for one write.
    ///
    /// # Errors
    /// `MountedHere`, by this type's word or the kernel's; others as open(2).
    pub(crate) fn get(&mut self, path: &Arc<Path>, direct: bool) -> Result<Arc<OpenWriter>, LunError> {
        match self {
            Writer::Open(writer, _) => return Ok(Arc::clone(writer)),
            Writer::Withheld => return Err(mounted_here(path)),
            Writer::Closed => {}
        }
        let direct = if direct { OFlags::DIRECT } else { OFlags::empty() };
        let fd = rustix::fs::open(&**path, OFlags::RDWR | OFlags::CLOEXEC | direct, Mode::empty())
            .map_err(|errno| write_error(path, errno))?;
        let (closed, is_closed) = channel();
        let writer = Arc::new(OpenWriter { fd, _closed: closed, marked: OnceLock::new() });
        *self = Writer::Open(Arc::clone(&writer), is_closed);
        Ok(writer)
    }

    /// Closes the device unless a write is under way, which [`Writer::withhold`] must still be able to wait for.
    pub(crate) fn close_if_idle(&mut self) {
        if matches!(self, Writer::Open(writer, _) if Arc::strong_count(writer) == 1) {
            *self = Writer::Closed;
        }
    }

    /// Nothing is written from now on. What ends with the last write that is under way.
    pub(crate) fn withhold(&mut self) -> Option<Receiver<Infallible>> {
        match std::mem::replace(self, Writer::Withheld) {
            Writer::Open(_, is_closed) => Some(is_closed),
            Writer::Closed | Writer::Withheld => None,
        }
    }
}

/// Waits until the device is closed. False when that takes longer than `limit`.
pub(crate) fn wait_closed(is_closed: &Receiver<Infallible>, limit: Duration) -> bool {
    // Nothing is ever sent: it ends when the sender is dropped.
    matches!(is_closed.recv_timeout(limit), Err(RecvTimeoutError::Disconnected))
}

fn mounted_here(path: &Arc<Path>) -> LunError {
    LunError::MountedHere { path: Arc::clone(path) }
}

fn write_error(path: &Arc<Path>, errno: Errno) -> LunError {
    match errno {
        Errno::BUSY => mounted_here(path),
        errno => crate::device::device_error(path, IoOp::Write, 0, errno),
    }
}
