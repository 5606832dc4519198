//! LUN blocks: straight to the device, or redirected to the coordinator's block service.

use super::path::LunPath;
use super::reach::{Spot, through_file};
use super::redirector::Redirector;
use super::scattered::Scattered;
use super::{Blocks, Moved, Way};
use crate::client::channel::{Caller, Channel};
use crate::client::inode::Inode;
use crate::client::inode::mapped::merge;
use crate::client::state::modes::Modes;
use crate::client::state::{Base, Counts, count};
use crate::events::Events;
use csv_coordinator::Coordinator;
use csv_layout::cache::Segment;
use csv_lun::{AlignedBuf, BufPool, IoOp, Lun, LunError};
use csv_types::{ByteRange, FS_BLOCK_BYTES, ModeKind};
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

/// An I/O that the LUN fails while the path to it is good is repeated this often, with a pause before each
/// time. Meanwhile a file system that has shut down is given up, and the I/O succeeds at the next owner; what
/// still fails then is a damaged block.
const FAILED_MAX: u32 = 15;

const FAILED_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct BlockIo {
    pub(crate) bufs: Arc<BufPool>,
    chan: Arc<Channel>,
    modes: Arc<Modes>,
    counts: Arc<Counts>,
    events: Arc<Events>,
    path: Arc<LunPath>,
    redirector: Arc<Redirector>,
}

impl BlockIo {
    pub(crate) fn new(base: &Base, path: &Arc<LunPath>, redirector: &Arc<Redirector>) -> Arc<BlockIo> {
        Arc::new(BlockIo {
            bufs: BufPool::new(),
            chan: base.chan.clone(),
            modes: base.modes.clone(),
            counts: base.counts.clone(),
            events: base.events.clone(),
            path: path.clone(),
            redirector: redirector.clone(),
        })
    }

    /// The beginning of each round of a read or write: which way it goes now. Waits out a pause, which does not count
    /// against the deadline, and until no lost write of this node can arrive any more.
    ///
    /// # Errors
    /// EINTR when the program is killed; EIO after the deadline or when the volume is unavailable here; ENOMEDIUM while it is offline by
    /// order.
    pub(crate) fn next_route(&self, caller: Caller, deadline: &mut Instant) -> Result<Way, Errno> {
        loop {
            if self.chan.is_killed(caller) {
                return Err(Errno::INTR);
            }
            if self.chan.is_offline() {
                return Err(Errno::NOMEDIUM);
            }
            if Instant::now() >= *deadline || self.chan.is_outdated(caller) {
                return Err(Errno::IO);
            }
            // The end of this ownership waits for what is done for other nodes; they ask the next owner.
            if caller.bound && self.path.reach.owner().is_none() {
                return Err(Errno::IO);
            }
            let way = match self.modes.kind() {
                ModeKind::Unavailable => return Err(Errno::IO),
                ModeKind::Paused => {
                    self.path.wait_for(caller, ModeKind::Paused, || false)?;
                    *deadline = Instant::now() + self.chan.timeout(caller);
                    continue;
                }
                ModeKind::FsRedirected | ModeKind::BlockRedirected
                    if !self.path.is_coordinator() && self.redirector.transport().is_none() =>
                {
                    Way::Call
                }
                ModeKind::FsRedirected => {
                    self.path.wait_for_reclaim(caller)?;
                    Way::Fs
                }
                // The file system is being mounted or unmounted here.
                ModeKind::Direct if self.path.reach.is_closed() => {
                    self.path.wait_for(caller, ModeKind::Direct, || !self.path.reach.is_closed())?;
                    *deadline = Instant::now() + self.chan.timeout(caller);
                    continue;
                }
                ModeKind::Direct | ModeKind::BlockRedirected => Way::Blocks,
            };
            // What is done for another node waits for that node's doubts, not for this one's.
            if !caller.bound {
                self.redirector.await_right(caller)?;
            }
            return Ok(way);
        }
    }

    /// Which way blocks go now. `None` on a node that has just left direct mode or lost its transport.
    pub(crate) fn blocks(&self) -> Option<Blocks> {
        match (self.modes.kind(), self.modes.lun()) {
            (ModeKind::Direct, Some(lun)) => Some(Blocks::Direct(lun)),
            _ => Some(Blocks::Redirected(self.redirector.transport()?, self.redirector.target(None))),
        }
    }

    /// Lets `transfer` move several segments of a direct I/O together, and adds its bytes to `counter`. Returns true if it has.
    pub(crate) fn scatter(
        &self,
        inode: &Inode,
        segments: &[Segment],
        counter: &AtomicU64,
        transfer: impl FnOnce(Scattered<'_>) -> Option<u64>,
    ) -> bool {
        let Some(lun) = &self.modes.lun().filter(|_| segments.len() > 1 && self.modes.is_direct()) else {
            return false;
        };
        let io = Scattered { lun, reach: &self.path.reach, bufs: &self.bufs, file: inode.file, segments };
        transfer(io).inspect(|bytes| count(counter, *bytes)).is_some()
    }

    /// Reads any bytes that are granted.
    pub(crate) fn read_blocks(&self, blocks: &Blocks, spot: Spot, out: &mut [u8]) -> Result<Moved, Errno> {
        match blocks {
            Blocks::Direct(lun) => {
                let block = u64::from(lun.logical_block_bytes());
                let wide = ByteRange::at(spot.at.0, out.len() as u64).align_out(block);
                let len = usize::try_from(wide.len()).map_err(|_| Errno::INVAL)?;
                let skip = usize::try_from(spot.at.0 - wide.start).map_err(|_| Errno::INVAL)?;
                let place = match self.path.reach.place(spot.begin_at(wide.start)) {
                    Ok(Some(place)) => place,
                    Ok(None) => return Ok(Moved::Again),
                    // A file that is granted is there: its file system has failed.
                    Err(errno) => {
                        return self.path.direct_failed(&lun.io_error(IoOp::Read, spot.at, errno), true);
                    }
                };
                let (mut buf, by_file) = (self.bufs.get(len), place.is_in_file());
                if let Err(error) = lun.read_at(&mut buf, len, place) {
                    return self.path.direct_failed(&error, by_file);
                }
                out.copy_from_slice(&buf[skip..skip + out.len()]);
                count(&self.counts.direct_read_bytes, out.len() as u64);
                Ok(Moved::Done)
            }
            // The block service reads around what is asked, but gives out only bytes that are granted: the last
            // block of a file is granted up to the end of the file.
            Blocks::Redirected(transport, target) => {
                let read = self.redirector.read(transport, target, spot.at.0, out);
                Ok(Redirector::moved(target, read.map(|len| len == out.len())))
            }
        }
    }

    /// Writes whole blocks; whoever changes a part of one has read the rest of it before.
    pub(crate) fn write_blocks(&self, blocks: &Blocks, spot: Spot, data: &[u8]) -> Result<Moved, Errno> {
        match blocks {
            Blocks::Direct(lun) => {
                let moved = self.write_direct(lun, spot, data)?;
                if moved == Moved::Done {
                    count(&self.counts.direct_write_bytes, data.len() as u64);
                }
                Ok(moved)
            }
            Blocks::Redirected(transport, target) => {
                let written = self.redirector.write(transport, target, spot.at.0, data);
                Ok(Redirector::moved(target, written.map(|()| true)))
            }
        }
    }

    fn write_direct(&self, lun: &Lun, spot: Spot, data: &[u8]) -> Result<Moved, Errno> {
        let mut buf = self.bufs.get(data.len());
        buf[..data.len()].copy_from_slice(data);
        let (written, by_file) = match self.path.reach.owner() {
            Some(owner) => (write_through_file(&owner, lun, spot, &buf, data.len()), true),
            None if self.path.reach.is_device() => (lun.write_at(&buf, data.len(), spot.at), false),
            None => return Ok(Moved::Again),
        };
        written.map_or_else(|error| self.path.direct_failed(&error, by_file), |()| Ok(Moved::Done))
    }

    /// Writes each segment's part of the data by `write`, until one is not done.
    pub(crate) fn write_segments(
        &self,
        inode: &Inode,
        range: ByteRange,
        data: &[u8],
        segments: &[Segment],
        mut write: impl FnMut(&Blocks, Spot, &[u8]) -> Result<Moved, Errno>,
    ) -> Result<Moved, Errno> {
        let Some(blocks) = self.blocks() else { return Ok(Moved::Again) };
        for segment in segments {
            let at = usize::try_from(segment.file_offset - range.start).map_err(|_| Errno::INVAL)?;
            let len = usize::try_from(segment.len).map_err(|_| Errno::INVAL)?;
            // The cache gives no hit for a write without real extents.
            let spot = Spot::of(inode.file, segment).ok_or(Errno::IO)?;
            let moved = write(&blocks, spot, &data[at..at + len])?;
            if moved != Moved::Done {
                return Ok(moved);
            }
        }
        Ok(Moved::Done)
    }

    /// `amend` gets the file offset and the contents of the blocks before they are written.
    pub(crate) fn change_blocks(
        &self,
        blocks: &Blocks,
        spot: Spot,
        data: &[u8],
        amend: impl FnOnce(u64, &mut [u8]),
    ) -> Result<Moved, Errno> {
        let exact = ByteRange::at(spot.at.0, data.len() as u64);
        let wide = exact.align_out(FS_BLOCK_BYTES);
        let edge_len = usize::try_from(FS_BLOCK_BYTES).map_err(|_| Errno::INVAL)?;
        let mut buf = vec![0; usize::try_from(wide.len()).map_err(|_| Errno::INVAL)?];
        let head = usize::try_from(exact.start - wide.start).map_err(|_| Errno::INVAL)?;
        if head > 0 {
            let moved = self.read_blocks(blocks, spot.begin_at(wide.start), &mut buf[..edge_len])?;
            if moved != Moved::Done {
                return Ok(moved);
            }
        }
        let one_block_read = head > 0 && buf.len() == edge_len;
        if exact.end < wide.end && !one_block_read {
            let tail = buf.len() - edge_len;
            let moved =
                self.read_blocks(blocks, spot.begin_at(wide.end - FS_BLOCK_BYTES), &mut buf[tail..])?;
            if moved != Moved::Done {
                return Ok(moved);
            }
        }
        buf[head..head + data.len()].copy_from_slice(data);
        amend(spot.begin_at(wide.start).offset, &mut buf);
        self.write_blocks(blocks, spot.begin_at(wide.start), &buf)
    }

    pub(crate) fn merge_blocks(
        &self,
        blocks: &Blocks,
        spot: Spot,
        shown: &[u8],
        data: &[u8],
    ) -> Result<Moved, Errno> {
        let wide = ByteRange::at(spot.at.0, data.len() as u64).align_out(FS_BLOCK_BYTES);
        let head = usize::try_from(spot.at.0 - wide.start).map_err(|_| Errno::INVAL)?;
        let mut buf = vec![0; usize::try_from(wide.len()).map_err(|_| Errno::INVAL)?];
        let moved = self.read_blocks(blocks, spot.begin_at(wide.start), &mut buf)?;
        if moved != Moved::Done {
            return Ok(moved);
        }
        merge(&mut buf[head..], shown, data);
        self.write_blocks(blocks, spot.begin_at(wide.start), &buf)
    }

    pub(crate) fn count_write(&self) {
        let direct = self.modes.is_direct();
        count(if direct { &self.counts.direct_writes } else { &self.counts.block_writes }, 1);
    }

    /// Before an I/O is repeated that failed while the path is good; `failed` counts.
    ///
    /// # Errors
    /// EIO when it was repeated often enough: told to the application, as a local disk would.
    pub(crate) fn failed_again(&self, inode: &Inode, failed: &mut u32) -> Result<(), Errno> {
        *failed += 1;
        if *failed < FAILED_MAX {
            std::thread::sleep(FAILED_PAUSE);
            return Ok(());
        }
        let text = format!(
            "I/O on file {} fails although the LUN is reachable: a block is damaged, or a thin LUN is full; \
             see the kernel log. The application receives EIO",
            inode.file
        );
        self.events.report("io-error", text);
        Err(Errno::IO)
    }
}

/// Writes whole blocks on the node that has the file system mounted, through their file. The last block of a
/// file may end behind it; then only what lies in front of the end is written, and the file stays as long as
/// it is.
///
/// # Errors
/// As [`Lun::write_at`].
pub(crate) fn write_through_file(
    owner: &Coordinator,
    lun: &Lun,
    spot: Spot,
    buf: &AlignedBuf,
    len: usize,
) -> Result<(), LunError> {
    let failed = |errno| lun.io_error(IoOp::Write, spot.at, errno);
    if owner.fs().ends_before(spot.file, spot.offset + len as u64).map_err(failed)? {
        return owner.write_last_block(spot.file, spot.offset, &buf[..len]).map_err(failed);
    }
    lun.write_at(buf, len, through_file(owner, spot).map_err(failed)?)
}
