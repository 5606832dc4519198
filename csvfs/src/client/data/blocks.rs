//! LUN blocks: straight to the device, or over SMB to the coordinator's block service.

use super::scattered::Scattered;
use super::{Blocks, Moved, SMB_BYTES_MAX};
use crate::client::channel::Caller;
use crate::client::inode::Inode;
use crate::client::reach::{Spot, through_file};
use crate::client::{VolumeClient, count, now_ms};
use csv_coordinator::Coordinator;
use csv_layout::cache::Segment;
use csv_lun::{AlignedBuf, IoOp, Lun, LunError};
use csv_types::{ByteRange, ModeKind};
use rustix::io::Errno;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Pause before redirected blocks are tried again.
const SMB_RETRY_PAUSE: Duration = Duration::from_millis(20);
/// So long SMB is not tried again after an error that a repetition does not mend, in milliseconds.
const SMB_HOLD_MS: u64 = 5_000;

impl VolumeClient {
    /// Which way blocks go now. `None` on a node that has just left direct mode and has never had another coordinator.
    pub(super) fn blocks(&self) -> Option<Blocks> {
        match (self.modes.kind(), self.modes.lun()) {
            (ModeKind::Direct, Some(lun)) => Some(Blocks::Direct(lun)),
            _ => Some(Blocks::Redirected(self.smb_pool().ok()?, self.smb_blocks())),
        }
    }

    /// Lets `transfer` move several segments of a direct I/O together, and adds its bytes to `counter`. Returns true if it has.
    pub(super) fn scatter(
        &self,
        inode: &Inode,
        segments: &[Segment],
        counter: &AtomicU64,
        transfer: impl FnOnce(Scattered<'_>) -> Option<u64>,
    ) -> bool {
        let Some(lun) = &self.modes.lun().filter(|_| segments.len() > 1 && self.modes.is_direct()) else {
            return false;
        };
        let io = Scattered { lun, reach: &self.reach, bufs: &self.bufs, file: inode.file, segments };
        transfer(io).inspect(|bytes| count(counter, *bytes)).is_some()
    }

    /// Reads any bytes that are lent.
    pub(super) fn read_blocks(&self, blocks: &Blocks, spot: Spot, out: &mut [u8]) -> Result<Moved, Errno> {
        match blocks {
            Blocks::Direct(lun) => {
                let block = u64::from(lun.logical_block_bytes());
                let wide = ByteRange::at(spot.at.0, out.len() as u64).align_out(block);
                let len = usize::try_from(wide.len()).map_err(|_| Errno::INVAL)?;
                let skip = usize::try_from(spot.at.0 - wide.start).map_err(|_| Errno::INVAL)?;
                let place = match self.reach.place(spot.begin_at(wide.start)) {
                    Ok(Some(place)) => place,
                    Ok(None) => return Ok(Moved::Again),
                    // A file that is lent is there: its file system has failed.
                    Err(errno) => return self.direct_failed(&lun.io_error(IoOp::Read, spot.at, errno), true),
                };
                let (mut buf, by_file) = (self.bufs.get(len), place.is_in_file());
                if let Err(error) = lun.read_at(&mut buf, len, place) {
                    return self.direct_failed(&error, by_file);
                }
                out.copy_from_slice(&buf[skip..skip + out.len()]);
                count(&self.counts.direct_read_bytes, out.len() as u64);
                Ok(Moved::Done)
            }
            // The block service reads around what is asked, but gives out only bytes that are lent: the last
            // block of a file is lent up to the end of the file.
            Blocks::Redirected(pool, path) => self.smb_read(pool, &path.path, spot.at.0, out),
        }
    }

    /// Writes whole blocks; whoever changes a part of one has read the rest of it before.
    pub(super) fn write_blocks(&self, blocks: &Blocks, spot: Spot, data: &[u8]) -> Result<Moved, Errno> {
        match blocks {
            Blocks::Direct(lun) => {
                let moved = self.write_direct(lun, spot, data)?;
                if moved == Moved::Done {
                    count(&self.counts.direct_write_bytes, data.len() as u64);
                }
                Ok(moved)
            }
            Blocks::Redirected(pool, path) => {
                let mut at = spot.at.0;
                for piece in data.chunks(SMB_BYTES_MAX) {
                    let done = pool.write_at(&path.path, at, piece);
                    self.smb_wrote(path, &done);
                    let moved = self.smb_done(done.map(|()| piece.len()), piece.len())?;
                    if moved != Moved::Done {
                        return Ok(moved);
                    }
                    at += piece.len() as u64;
                }
                Ok(Moved::Done)
            }
        }
    }

    fn write_direct(&self, lun: &Lun, spot: Spot, data: &[u8]) -> Result<Moved, Errno> {
        let mut buf = self.bufs.get(data.len());
        buf[..data.len()].copy_from_slice(data);
        let (written, by_file) = match self.reach.owner() {
            Some(owner) => (write_through_file(&owner, lun, spot, &buf, data.len()), true),
            None if self.reach.is_device() => (lun.write_at(&buf, data.len(), spot.at), false),
            None => return Ok(Moved::Again),
        };
        written.map_or_else(|error| self.direct_failed(&error, by_file), |()| Ok(Moved::Done))
    }

    pub(super) fn smb_read(
        &self,
        pool: &csv_smb::pool::SmbPool,
        path: &str,
        place: u64,
        out: &mut [u8],
    ) -> Result<Moved, Errno> {
        let mut at = place;
        for piece in out.chunks_mut(SMB_BYTES_MAX) {
            let len = piece.len();
            let moved = self.smb_done(pool.read_at(path, at, piece), len)?;
            if moved != Moved::Done {
                return Ok(moved);
            }
            at += len as u64;
        }
        Ok(Moved::Done)
    }

    /// What an SMB transfer means for the loop: a refused or unknown outcome is repeated (the same bytes at the same
    /// place), since the layout may have been recalled or the server restarted meanwhile. A server that goes down can
    /// also refuse the password or cut a read short.
    pub(super) fn smb_done(
        &self,
        done: Result<usize, csv_smb::pool::SmbError>,
        want: usize,
    ) -> Result<Moved, Errno> {
        match done {
            Ok(got) if got == want => Ok(Moved::Done),
            Err(error) if error.is_fatal() => {
                self.smb_useless(&error);
                Ok(Moved::Again)
            }
            other => {
                match other {
                    Ok(got) => tracing::debug!(got, want, "a short redirected read is repeated"),
                    Err(error) => tracing::debug!(%error, "redirected I/O is repeated"),
                }
                std::thread::sleep(SMB_RETRY_PAUSE);
                Ok(Moved::Again)
            }
        }
    }

    /// SMB does not work and will not by itself: for a while redirected data goes by the control protocol.
    pub(super) fn smb_useless(&self, error: &csv_smb::pool::SmbError) {
        let (now, until) = (now_ms(), &self.smb_hold_until_ms);
        if until.swap(now + SMB_HOLD_MS, Ordering::AcqRel) < now {
            let text = format!("redirected I/O is using the slower control protocol: {error}");
            self.events.report("smb-error", text);
        }
    }

    pub(crate) fn smb_on_hold(&self) -> bool {
        now_ms() < self.smb_hold_until_ms.load(Ordering::Acquire)
    }

    /// Can redirected data go by SMB at once? Workers are started on the way; nothing waits for that. On the coordinator itself no
    /// data goes by SMB.
    pub(super) fn smb_is_ready(&self) -> bool {
        if self.smb_on_hold() {
            return false;
        }
        let Some(pool) = self.smb_pool().ok().filter(|_| !self.is_coordinator()) else { return true };
        pool.is_ready().unwrap_or_else(|error| {
            self.smb_useless(&error);
            false
        })
    }

    /// A redirected I/O succeeded: by LUN blocks or through the file system; `wrote` is the end of a write.
    pub(crate) fn redirected(&self, inode: &Inode, blocks: bool, wrote: Option<u64>) {
        let counts = &self.counts;
        let counter = match (blocks, wrote.is_some()) {
            (true, true) => &counts.block_writes,
            (true, false) => &counts.block_reads,
            (false, true) => &counts.fs_writes,
            (false, false) => &counts.fs_reads,
        };
        count(counter, 1);
        let Some(end) = wrote else { return };
        let mut io = inode.io.lock();
        if blocks {
            io.prealloc.wrote(end);
            return;
        }
        self.dirty_at_coordinator(inode.file, &mut io);
        io.known_size = io.known_size.max(end);
        drop(io);
        self.meta.changed(inode.file);
    }

    pub(super) fn smb_retry(
        &self,
        caller: Caller,
        error: &csv_smb::pool::SmbError,
        deadline: Instant,
    ) -> Result<(), Errno> {
        if self.chan.is_killed(caller) {
            return Err(Errno::INTR);
        }
        if self.chan.is_offline() {
            return Err(Errno::NOMEDIUM);
        }
        if Instant::now() >= deadline {
            self.events.report("smb-error", format!("file-system redirected I/O failed: {error}"));
            return Err(Errno::IO);
        }
        std::thread::sleep(Duration::from_millis(50));
        // What is repeated in a new session has to know first which locks were lost.
        self.wait_for_reclaim(caller)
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
