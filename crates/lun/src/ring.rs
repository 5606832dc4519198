//! Asynchronous I/O on a LUN through io_uring, for the one thread that owns the [`Ring`].
//!
//! Invariants:
//! * A buffer that the kernel may touch belongs to the ring's slot table until its completion was reaped, and the
//!   ring waits for every I/O in flight before it frees its slots (`Drop`).
//! * Never more I/Os in flight than the ring has entries: [`Ring::has_room`] says so, and a push without room is
//!   refused with the buffer handed back.
//! * A large I/O that is alone goes out in pieces, which the device does side by side; it is one I/O all the same: it
//!   ends with its last piece, and with the first error of any.
//! * A read can have a [`Forward`], which the kernel performs after it and only if it is complete.
//! * Faults injected into the [`Lun`] apply before and after each I/O, as for the blocking calls.
//!
//! No file descriptor is registered: the ring would keep the LUN open for writing while it has to be mounted.
//! `DEFER_TASKRUN` is not used: with it (kernel 6.18) a completion does not wake whoever polls the ring's
//! descriptor, and the owner would sleep on.

use crate::place::Through;
use crate::{AlignedBuf, IoOp, Lun, LunError, Place};
use csv_types::LunOffset;
use io_uring::{IoUring, opcode, squeue, types};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;

/// A finished I/O with the buffer it used.
#[derive(Debug)]
pub struct RingIo {
    /// What the caller gave to [`Ring::read`] or [`Ring::write`].
    pub token: u64,
    /// The caller's buffer.
    pub buf: AlignedBuf,
    /// How it ended.
    pub result: Result<(), LunError>,
    /// Its [`Forward`] has written everything.
    pub is_forwarded: bool,
}

/// Writes a header and a part of what was read to a descriptor, inside the ring. That saves a system call per read.
#[derive(Debug)]
pub struct Forward<'a> {
    pub to: &'a Arc<OwnedFd>,
    pub header: [u8; 16],
    pub part: std::ops::Range<usize>,
}

/// What the kernel reads for a [`Forward`]. It is boxed, so that its address stays.
#[derive(Debug)]
struct Forwarding {
    to: Arc<OwnedFd>,
    header: [u8; 16],
    /// Two `struct iovec`.
    vectors: [[usize; 2]; 2],
}

/// An I/O that was not started, with its buffer.
#[derive(Debug)]
pub struct Refused {
    /// The caller's buffer.
    pub buf: AlignedBuf,
    /// Why.
    pub error: LunError,
}

/// From this length on a lone I/O is cut into pieces, and how many those are. They are whole blocks of every device.
const CUT_FROM: u32 = 512 << 10;
const PIECES: u32 = 4;
const PIECE_ALIGN: u32 = 64 << 10;

/// Marks entries that are no I/O of a slot.
const NO_SLOT: u64 = u64::MAX;
/// Marks the entry of a slot's [`Forward`].
const FORWARD: u64 = 1 << 32;
/// `POLLIN`, as io_uring takes it.
const POLL_IN: u32 = 1;

#[derive(Debug)]
struct Slot {
    token: u64,
    buf: AlignedBuf,
    len: u32,
    pieces_left: u32,
    /// Bytes of the finished pieces, or the first error (negative).
    result: i32,
    op: IoOp,
    offset: LunOffset,
    /// Open until the I/O is over.
    through: Through,
    /// An injected fault lets the I/O wait until this is readable.
    _hangs: Option<Arc<OwnedFd>>,
    forwarding: Option<Box<Forwarding>>,
    is_forwarded: bool,
}

impl Slot {
    fn piece_done(&mut self, result: i32) {
        self.pieces_left = self.pieces_left.saturating_sub(1);
        if self.result >= 0 {
            self.result = if result < 0 { result } else { self.result.saturating_add(result) };
        }
    }

    fn forward_done(&mut self, result: i32) {
        self.pieces_left = self.pieces_left.saturating_sub(1);
        let bytes =
            self.forwarding.as_ref().map(|forwarding| forwarding.vectors[0][1] + forwarding.vectors[1][1]);
        self.is_forwarded = usize::try_from(result).is_ok_and(|written| Some(written) == bytes);
    }

    /// The entry for a forward of this read. `None` if the part lies outside the read.
    fn forward(&mut self, Forward { to, header, part }: Forward<'_>) -> Option<squeue::Entry> {
        let part = self.buf[..self.len as usize].get(part)?;
        let vectors = [[0, header.len()], [part.as_ptr().expose_provenance(), part.len()]];
        let forwarding = self.forwarding.insert(Box::new(Forwarding { to: to.clone(), header, vectors }));
        forwarding.vectors[0][0] = forwarding.header.as_ptr().expose_provenance();
        self.pieces_left += 1;
        Some(
            opcode::Writev::new(types::Fd(forwarding.to.as_raw_fd()), forwarding.vectors.as_ptr().cast(), 2)
                .build(),
        )
    }
}

/// Submission and completion rings on one LUN.
pub struct Ring {
    uring: IoUring,
    lun: Arc<Lun>,
    slots: Vec<Option<Slot>>,
    free: Vec<u32>,
    unsubmitted: usize,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("lun", &self.lun.path()).field("in_flight", &self.in_flight()).finish()
    }
}

impl Ring {
    /// A ring for at most `entries` I/Os in flight (rounded up to a power of two by the kernel).
    ///
    /// # Errors
    /// Those of io_uring_setup(2).
    pub fn new(lun: Arc<Lun>, entries: u32) -> io::Result<Ring> {
        // With `COOP_TASKRUN` a completion does not interrupt the owner's processor, which costs as
        // much as a reply.
        let tuned = IoUring::builder().setup_single_issuer().setup_coop_taskrun().build(entries);
        let uring = tuned.or_else(|_| IoUring::new(entries))?;
        Ok(Ring {
            uring,
            lun,
            slots: (0..entries).map(|_| None).collect(),
            free: (0..entries).rev().collect(),
            unsubmitted: 0,
        })
    }

    /// I/Os whose completion was not reaped yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// May one more I/O be pushed?
    #[must_use]
    pub fn has_room(&self) -> bool {
        !self.free.is_empty()
    }

    /// Queues a read of `len` bytes (whole LUN blocks) at `place` into the start of `buf`.
    ///
    /// # Errors
    /// [`Refused`] with the buffer, when out of bounds, misaligned, under an injected fault, or without room.
    pub fn read(
        &mut self,
        token: u64,
        buf: AlignedBuf,
        len: usize,
        place: impl Into<Place>,
    ) -> Result<(), Box<Refused>> {
        self.push(token, buf, len, place.into(), IoOp::Read, None)
    }

    /// As [`Ring::read`], with a [`Forward`]. That may not happen; [`RingIo::is_forwarded`] tells.
    ///
    /// # Errors
    /// As [`Ring::read`].
    pub fn read_and_forward(
        &mut self,
        token: u64,
        buf: AlignedBuf,
        len: usize,
        place: Place,
        forward: Forward<'_>,
    ) -> Result<(), Box<Refused>> {
        self.push(token, buf, len, place, IoOp::Read, Some(forward))
    }

    /// Queues a write of the first `len` bytes of `buf` (whole LUN blocks) at `place`.
    ///
    /// # Errors
    /// As [`Ring::read`].
    pub fn write(
        &mut self,
        token: u64,
        buf: AlignedBuf,
        len: usize,
        place: impl Into<Place>,
    ) -> Result<(), Box<Refused>> {
        self.push(token, buf, len, place.into(), IoOp::Write, None)
    }

    fn push(
        &mut self,
        token: u64,
        mut buf: AlignedBuf,
        len: usize,
        place: Place,
        op: IoOp,
        forward: Option<Forward<'_>>,
    ) -> Result<(), Box<Refused>> {
        let offset = place.at;
        let checked = self.check(op, &buf, len, offset).and_then(|len32| {
            let through = self.lun.through(op, &place)?;
            through.0.mark_asynchronous().map_err(|errno| self.lun.io_error(op, offset, errno))?;
            Ok((len32, through))
        });
        let (len32, (through, from)) = match checked {
            Ok(checked) => checked,
            Err(error) => return Err(Box::new(Refused { buf, error })),
        };
        let Some(slot) = self.free.pop() else {
            let error = self.lun.io_error(op, offset, Errno::AGAIN);
            return Err(Box::new(Refused { buf, error }));
        };
        let alone = self.in_flight() == 1;
        let piece_len = match alone && len32 >= CUT_FROM {
            true => len32.div_ceil(PIECES).next_multiple_of(PIECE_ALIGN),
            false => len32.max(1),
        };
        let pieces = len32.div_ceil(piece_len).max(1);
        let start = buf.as_mut_ptr();
        let fd = types::Fd(through.as_fd().as_raw_fd());
        let hangs = self.lun.hangs(offset, len);
        let healed = hangs.as_ref().map(|healed| types::Fd(healed.as_raw_fd()));
        let under_way = self.slots[slot as usize].insert(Slot {
            token,
            buf,
            len: len32,
            pieces_left: pieces,
            result: 0,
            op,
            offset,
            through,
            _hangs: hangs,
            forwarding: None,
            is_forwarded: false,
        });
        let forward = forward
            .filter(|_| pieces == 1 && healed.is_none())
            .and_then(|forward| under_way.forward(forward));
        for piece in 0..pieces {
            let at = piece * piece_len;
            let len = piece_len.min(len32 - at);
            let place = from + u64::from(at);
            let pointer = start.wrapping_add(at as usize);
            let entry = if op == IoOp::Write {
                opcode::Write::new(fd, pointer.cast_const(), len).offset(place).build()
            } else {
                opcode::Read::new(fd, pointer, len).offset(place).build()
            };
            let entry = entry.user_data(u64::from(slot));
            match (healed, forward.clone()) {
                (None, None) => self.push_entries(&[entry]),
                (None, Some(forward)) => {
                    self.push_entries(&[
                        entry.flags(squeue::Flags::IO_LINK),
                        forward.user_data(u64::from(slot) | FORWARD),
                    ]);
                }
                (Some(healed), _) => {
                    let wait = opcode::PollAdd::new(healed, POLL_IN).build().user_data(NO_SLOT);
                    self.push_entries(&[wait.flags(squeue::Flags::IO_LINK), entry]);
                }
            }
        }
        Ok(())
    }

    fn check(&self, op: IoOp, buf: &AlignedBuf, len: usize, offset: LunOffset) -> Result<u32, LunError> {
        self.lun.check_range(op, len, offset)?;
        if buf.len() < len {
            return Err(LunError::BufferTooSmall { op, have_bytes: buf.len(), need_bytes: len });
        }
        // The owner of a ring must not sleep: an injected delay is for the blocking calls, which it turns to.
        if self.lun.admit_io(op, offset, len)?.is_some() {
            return Err(self.lun.io_error(op, offset, Errno::AGAIN));
        }
        u32::try_from(len).map_err(|_| self.lun.io_error(op, offset, Errno::INVAL))
    }

    /// Entries that are linked have to be submitted together.
    fn push_entries(&mut self, entries: &[squeue::Entry]) {
        loop {
            // SAFETY: the entry's buffers and vectors are heap memory owned by a slot, which stays until the completion is
            // reaped (`completions`, `Drop`); its length was checked by `Lun::check_io`.
            let pushed = unsafe { self.uring.submission().push_multiple(entries) };
            if pushed.is_ok() {
                self.unsubmitted += entries.len();
                return;
            }
            // The submission ring has as many entries as there are slots, so it is full only with unsubmitted
            // entries; submitting makes room.
            let _ = self.submit();
        }
    }

    /// Hands everything queued to the kernel.
    ///
    /// # Errors
    /// Those of io_uring_enter(2); entries that were not taken stay queued.
    pub fn submit(&mut self) -> io::Result<()> {
        if self.unsubmitted == 0 {
            return Ok(());
        }
        let taken = self.uring.submit()?;
        self.unsubmitted = self.unsubmitted.saturating_sub(taken);
        Ok(())
    }

    /// Submits and waits until at least one I/O has finished (if any is in flight).
    ///
    /// # Errors
    /// Those of io_uring_enter(2).
    pub fn wait(&mut self) -> io::Result<()> {
        if self.in_flight() == 0 {
            return Ok(());
        }
        match self.uring.submit_and_wait(1) {
            Ok(taken) => {
                self.unsubmitted = self.unsubmitted.saturating_sub(taken);
                Ok(())
            }
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Submits what is queued and moves what finished to `out`.
    ///
    /// # Errors
    /// Those of io_uring_enter(2).
    pub fn completions(&mut self, out: &mut VecDeque<RingIo>) -> io::Result<()> {
        if self.in_flight() == 0 {
            return Ok(());
        }
        // With nothing to submit no system call: completions are posted whenever this thread comes out of any.
        match self.submit() {
            Ok(()) => {}
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::EBUSY | libc::EAGAIN)) => {}
            Err(error) => return Err(error),
        }
        self.reap(out);
        Ok(())
    }

    fn reap(&mut self, out: &mut VecDeque<RingIo>) {
        let mut finished = self.uring.completion();
        finished.sync();
        for entry in finished {
            let Ok(index) = usize::try_from(entry.user_data() & !FORWARD) else { continue };
            let Some(slot) = self.slots.get_mut(index) else { continue };
            let Some(under_way) = slot else { continue };
            match entry.user_data() & FORWARD {
                0 => under_way.piece_done(entry.result()),
                _ => under_way.forward_done(entry.result()),
            }
            if under_way.pieces_left > 0 {
                continue;
            }
            let Some(mut slot) = slot.take() else { continue };
            if let Ok(index) = u32::try_from(index) {
                self.free.push(index);
            }
            let result = outcome(&self.lun, &mut slot);
            out.push_back(RingIo {
                token: slot.token,
                buf: slot.buf,
                result,
                is_forwarded: slot.is_forwarded,
            });
        }
    }
}

fn outcome(lun: &Lun, slot: &mut Slot) -> Result<(), LunError> {
    match u32::try_from(slot.result) {
        Ok(done) if done == slot.len => lun.check_fault_completed(slot.op, slot.offset),
        // The last block of a file ends with the file.
        Ok(done) if slot.op == IoOp::Read && slot.through.is_file() => {
            slot.buf[done as usize..slot.len as usize].fill(0);
            lun.check_fault_completed(slot.op, slot.offset)
        }
        // A block device is short only at its end: the LUN shrank.
        Ok(_) => Err(lun.ended_early(slot.op, slot.offset)),
        Err(_) => Err(lun.io_error(slot.op, slot.offset, Errno::from_raw_os_error(-slot.result))),
    }
}

impl AsRawFd for Ring {
    /// Readable when a completion can be reaped.
    fn as_raw_fd(&self) -> RawFd {
        self.uring.as_raw_fd()
    }
}

impl AsFd for Ring {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        // SAFETY: the descriptor is owned by `self.uring` and lives as long as the borrow of `self`.
        unsafe { std::os::fd::BorrowedFd::borrow_raw(self.uring.as_raw_fd()) }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        let mut out = VecDeque::new();
        while self.in_flight() > 0 {
            if self.wait().is_err() {
                // The kernel still owns the buffers: leaking them is the only sound way out.
                std::mem::forget(std::mem::take(&mut self.slots));
                return;
            }
            self.reap(&mut out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LunOptions;
    use csv_types::admin::PathFault;

    fn lun(bytes: u64) -> (tempfile::NamedTempFile, Arc<Lun>) {
        let file = tempfile::Builder::new().tempfile_in("/var/tmp").unwrap();
        file.as_file().set_len(bytes).unwrap();
        let lun = Lun::open(file.path(), LunOptions::default()).unwrap();
        (file, Arc::new(lun))
    }

    fn finish(ring: &mut Ring) -> RingIo {
        let [one] = finish_all(ring);
        one
    }

    /// What is in flight, in the order in which it ends.
    fn finish_all<const COUNT: usize>(ring: &mut Ring) -> [RingIo; COUNT] {
        let mut out = VecDeque::new();
        while out.len() < COUNT {
            ring.wait().unwrap();
            ring.completions(&mut out).unwrap();
        }
        Vec::from(out).try_into().unwrap()
    }

    #[test]
    fn a_large_io_that_is_alone_is_cut_and_ends_once() {
        let (file, lun) = lun(4 << 20);
        let mut ring = Ring::new(lun, 4).unwrap();
        let len = (1 << 20) + 4096;
        let mut buf = AlignedBuf::new(len);
        let bytes: Vec<u8> = (0..len).map(|at| u8::try_from(at / 4096 % 251).unwrap()).collect();
        buf.copy_from_slice(&bytes);
        ring.write(1, buf, len, LunOffset(8192)).unwrap();
        assert_eq!(ring.slots.iter().flatten().map(|slot| slot.pieces_left).collect::<Vec<_>>(), [4]);
        // Beside another one it is not cut.
        ring.read(2, AlignedBuf::new(1 << 20), 1 << 20, LunOffset(2 << 20)).unwrap();
        let [first, second] = finish_all(&mut ring);
        assert_eq!(first.token + second.token, 3);
        first.result.unwrap();
        second.result.unwrap();
        ring.read(3, AlignedBuf::new(len), len, LunOffset(8192)).unwrap();
        let done = finish(&mut ring);
        done.result.unwrap();
        assert!(done.buf[..len] == bytes[..]);

        // The device is shorter than the last piece reaches: the I/O fails as a whole.
        file.as_file().set_len(3 << 20).unwrap();
        ring.read(4, AlignedBuf::new(1 << 20), 1 << 20, LunOffset((2 << 20) + (512 << 10))).unwrap();
        assert!(matches!(finish(&mut ring).result, Err(LunError::Shrunk { .. })));
        assert_eq!(ring.in_flight(), 0);
    }

    #[test]
    fn what_is_written_is_read_back() {
        let (_file, lun) = lun(1 << 20);
        let mut ring = Ring::new(lun, 8).unwrap();
        let mut buf = AlignedBuf::new(8192);
        buf[..8192].fill(0xa5);
        ring.write(7, buf, 8192, LunOffset(4096)).unwrap();
        let done = finish(&mut ring);
        assert_eq!(done.token, 7);
        done.result.unwrap();
        ring.read(8, AlignedBuf::new(4096), 4096, LunOffset(8192)).unwrap();
        let done = finish(&mut ring);
        done.result.unwrap();
        assert!(done.buf[..4096].iter().all(|&b| b == 0xa5));
        assert_eq!(ring.in_flight(), 0);
    }

    #[test]
    fn only_a_complete_read_is_forwarded() {
        use std::io::Read;
        use std::os::unix::fs::FileExt;
        let (file, lun) = lun(1 << 20);
        file.as_file().write_all_at(b"data", 4100).unwrap();
        let (mut ring, (mut output, input)) = (Ring::new(lun, 2).unwrap(), io::pipe().unwrap());
        let to = Arc::new(OwnedFd::from(input));
        let mut read = |at| {
            let forward = Forward { to: &to, header: [b'h'; 16], part: 4..8 };
            ring.read_and_forward(1, AlignedBuf::new(4096), 4096, LunOffset(at).into(), forward).unwrap();
            let done = finish(&mut ring);
            (done.result.is_ok(), done.is_forwarded)
        };
        assert_eq!(read(4096), (true, true));
        file.as_file().set_len(8192 + 512).unwrap();
        assert_eq!(read(8192), (false, false));
        drop(to);
        let mut forwarded = String::new();
        output.read_to_string(&mut forwarded).unwrap();
        assert_eq!(forwarded, "hhhhhhhhhhhhhhhhdata");
    }

    #[test]
    fn bounds_and_room_are_checked() {
        let (_file, lun) = lun(1 << 20);
        let mut ring = Ring::new(lun, 1).unwrap();
        assert!(ring.read(1, AlignedBuf::new(4096), 4096, LunOffset(1 << 20)).is_err());
        assert!(ring.read(1, AlignedBuf::new(4096), 8192, LunOffset(0)).is_err());
        assert!(ring.read(1, AlignedBuf::new(4096), 4096, LunOffset(1)).is_err());
        ring.read(1, AlignedBuf::new(4096), 4096, LunOffset(0)).unwrap();
        assert!(!ring.has_room());
        assert!(ring.read(2, AlignedBuf::new(4096), 4096, LunOffset(0)).is_err());
        finish(&mut ring).result.unwrap();
        assert!(ring.has_room());
    }

    #[test]
    fn injected_faults_reach_the_ring() {
        let (_file, lun) = lun(1 << 20);
        let mut ring = Ring::new(lun.clone(), 4).unwrap();
        ring.read(1, AlignedBuf::new(4096), 4096, LunOffset(0)).unwrap();
        lun.set_fault(PathFault::Fail);
        assert!(finish(&mut ring).result.is_err());
        assert!(ring.read(2, AlignedBuf::new(4096), 4096, LunOffset(0)).is_err());
        lun.set_fault(PathFault::Heal);
        ring.read(3, AlignedBuf::new(4096), 4096, LunOffset(0)).unwrap();
        finish(&mut ring).result.unwrap();
    }
}
