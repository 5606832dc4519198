//! The system calls that move bytes. Each function makes one attempt, which may be short.

use super::memory::Span;
use super::program::{Interface, PAGE_BYTES};
use crate::aio;
use io_uring::{IoUring, opcode, types};
use nix::fcntl::{SpliceFFlags, splice};
use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::{AsFd as _, RawFd};

const RING_ENTRIES: u32 = 4;
/// The default capacity of a pipe, less a page for an unaligned start.
const PIPE_BYTES: usize = 15 * PAGE_BYTES;

/// A read or write between a descriptor and memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) writes: bool,
    pub(super) descriptor: RawFd,
    pub(super) offset: usize,
    pub(super) memory: Span<'a>,
    /// An asynchronous request is split into up to four pieces, each a multiple of this.
    pub(super) piece_bytes: usize,
}

/// An actor's queues for asynchronous I/O, which are created at their first use.
#[derive(Default)]
pub(super) struct Queues {
    aio: Option<aio::Context>,
    ring: Option<IoUring>,
}

impl Queues {
    /// Calls `submitted` when the descriptor is no longer needed, which is before an asynchronous request has completed.
    pub(super) fn run(
        &mut self,
        interface: Interface,
        request: Request<'_>,
        submitted: impl FnOnce(),
    ) -> io::Result<usize> {
        let Request { writes, descriptor, offset, memory, piece_bytes } = request;
        match interface {
            Interface::Sync => {
                let (address, offset) =
                    (memory.address().cast(), i64::try_from(offset).map_err(io::Error::other)?);
                // SAFETY: the span is mapped, and no reference points into it.
                let count = unsafe {
                    match writes {
                        true => libc::pwrite(descriptor, address, memory.len(), offset),
                        false => libc::pread(descriptor, address, memory.len(), offset),
                    }
                };
                usize::try_from(count).map_err(|_| io::Error::last_os_error())
            }
            Interface::Aio => {
                let context = self.aio.take().map_or_else(aio::Context::new, Ok)?;
                let opcode = if writes { aio::PWRITE } else { aio::PREAD };
                let buffer = (memory.address().cast_const(), memory.len());
                // After an error the context is dropped, which waits for the requests in flight.
                let count =
                    context.transfer(descriptor, opcode, buffer, offset as u64, piece_bytes, submitted)?;
                self.aio = Some(context);
                Ok(count)
            }
            Interface::Uring => {
                let ring = self.ring.take().map_or_else(|| IoUring::new(RING_ENTRIES), Ok)?;
                through_ring(self.ring.insert(ring), request, submitted)
            }
        }
    }
}

/// Returns the number of bytes up to the first gap.
fn through_ring(ring: &mut IoUring, request: Request<'_>, submitted: impl FnOnce()) -> io::Result<usize> {
    let (len, descriptor) = (request.memory.len(), types::Fd(request.descriptor));
    let piece = len.div_ceil(RING_ENTRIES as usize).next_multiple_of(request.piece_bytes);
    let pieces = len.div_ceil(piece);
    for at in (0..len).step_by(piece) {
        let (address, offset) = (request.memory.address().wrapping_add(at), (request.offset + at) as u64);
        let bytes = u32::try_from(piece.min(len - at)).unwrap_or(u32::MAX);
        let entry = match request.writes {
            true => opcode::Write::new(descriptor, address, bytes).offset(offset).build(),
            false => opcode::Read::new(descriptor, address, bytes).offset(offset).build(),
        };
        // SAFETY: the span outlives this function, which waits for all completions or panics.
        unsafe { ring.submission().push(&entry.user_data(at as u64)) }
            .expect("the ring has room for all pieces");
    }
    assert_eq!(ring.submit().expect("io_uring_enter(2) failed"), pieces);
    submitted();
    while ring.completion().len() < pieces {
        if let Err(error) = ring.submit_and_wait(pieces) {
            assert_eq!(error.kind(), io::ErrorKind::Interrupted, "io_uring_enter(2) failed");
        }
    }
    let mut results = Vec::from_iter(ring.completion().map(|entry| (entry.user_data(), entry.result())));
    results.sort_unstable();
    let mut done = 0;
    for (_, result) in results {
        // The caller continues from a refused piece.
        let result = if done > 0 && result == -libc::EAGAIN { 0 } else { result };
        let count = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))?;
        done += count;
        if count < piece {
            break;
        }
    }
    Ok(done)
}

/// A descriptor and an offset.
pub(super) type Position<'a> = (&'a File, usize);

pub(super) fn sendfile(from: Position<'_>, (mut to, offset): Position<'_>, len: usize) -> io::Result<usize> {
    to.seek(SeekFrom::Start(offset as u64))?;
    Ok(rustix::fs::sendfile(to, from.0, Some(&mut (from.1 as u64)), len)?)
}

pub(super) fn splice_through_pipe(from: Position<'_>, to: Position<'_>, len: usize) -> io::Result<usize> {
    let (output, input) = io::pipe()?;
    let signed = |offset: usize| i64::try_from(offset).map_err(io::Error::other);
    let (mut source, mut target, flags) = (signed(from.1)?, signed(to.1)?, SpliceFFlags::empty());
    let count = splice(from.0.as_fd(), Some(&mut source), &input, None, len.min(PIPE_BYTES), flags)?;
    let mut left = count;
    while left > 0 {
        match splice(&output, None, to.0.as_fd(), Some(&mut target), left, flags)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => left -= written,
        }
    }
    Ok(count)
}

pub(super) fn copy_file_range(from: Position<'_>, to: Position<'_>, len: usize) -> io::Result<usize> {
    Ok(rustix::fs::copy_file_range(from.0, Some(&mut (from.1 as u64)), to.0, Some(&mut (to.1 as u64)), len)?)
}
