//! Where a file's bytes lie on the LUN, and making space there that may be granted for writing.
//!
//! A direct write of another node into unwritten space would read back as zeros here, because only the file system
//! can mark an extent as written. So space is filled with zeros by the file system first, and its allocation is
//! in the journal before it is granted (safety rule 3).

use super::data::{DIRECT_ALIGN, pwrite_full, read_only_fd};
use super::{BackingFs, FsKind, Result, errno};
use csv_layout::Extent;
use csv_lun::AlignedBuf;
use csv_lun::sys::{self, RawExtent};
use csv_types::{ByteRange, FileId, LunOffset};
use rustix::fs::{FallocateFlags, IFlags};
use rustix::io::Errno;
use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

/// Why a range was not mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    /// The file system keeps this file in a way that nobody else may touch; go through the coordinator.
    #[error("cannot grant a layout for the file: {0}")]
    NotGrantable(&'static str),
    /// The file system failed.
    #[error("mapping failed: {0}")]
    Errno(#[from] Errno),
}

impl MapError {
    pub(crate) const SHARED: MapError = MapError::NotGrantable("it shares blocks with another file");
}

/// Aligned zeros for O_DIRECT, shared by all: a huge page, which the block layer takes as one piece.
const ZEROS_BYTES: usize = 2 << 20;
static ZEROS: LazyLock<AlignedBuf> = LazyLock::new(|| AlignedBuf::new(ZEROS_BYTES));
const _: () = assert!(ZEROS_BYTES.is_multiple_of(DIRECT_ALIGN));

/// Larger holes are filled faster with a direct write each.
const CACHED_ZEROS_BYTES_MAX: usize = 128 << 10;

/// One call writes the zeros this often, so that the device has a queue of requests instead of one.
const ZEROS_PER_CALL: u64 = 16;

/// Inode flags that rustix does not name.
const ENCRYPTED: IFlags = IFlags::from_bits_retain(0x0000_0800);
const VERITY: IFlags = IFlags::from_bits_retain(0x0010_0000);

/// A piece of a range that is not written yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Gap {
    range: ByteRange,
    /// Not even allocated.
    hole: bool,
}

/// The allocation of files and of the volume.
#[derive(Debug, Clone, Copy)]
pub struct Space<'a> {
    pub(super) fs: &'a BackingFs,
}

impl BackingFs {
    /// See [`Space`].
    #[must_use]
    pub fn space(&self) -> Space<'_> {
        Space { fs: self }
    }

    /// What I/O here is rounded out to: the page cache works in pages, the file system in blocks.
    #[must_use]
    pub fn align(&self) -> u64 {
        u64::from(self.block_bytes).max(DIRECT_ALIGN as u64)
    }

    pub(crate) fn block_floor(&self, offset: u64) -> u64 {
        offset & !(self.align() - 1)
    }

    pub(crate) fn block_ceil(&self, offset: u64) -> u64 {
        offset.checked_next_multiple_of(self.align()).unwrap_or(u64::MAX)
    }
}

impl Space<'_> {
    /// Tells the LUN which blocks of this range of the file system are free. Nothing that is granted is among
    /// them (safety rule 2), and the file system allocates none of them meanwhile.
    ///
    /// # Errors
    /// EOPNOTSUPP when the LUN takes no discards; EIO.
    pub fn trim(&self, range: ByteRange, min_len: u64) -> Result<u64> {
        if range.start == 0 {
            // What was removed is free when its removal is in the journal.
            self.fs.commit()?;
        }
        sys::trim(&self.fs.fds.root_dir, range.start, range.len(), min_len)
    }

    /// Lets the file system reach up to there, for its LUN has grown. What it has already is not an error. Everybody goes on meanwhile.
    ///
    /// # Errors
    /// EPERM for an ext4 that has noted errors, or without CAP_SYS_RESOURCE; EINVAL when the LUN is smaller; EIO.
    pub fn grow(&self, end: LunOffset) -> Result<()> {
        let blocks = end.0 / u64::from(self.fs.block_bytes);
        match self.fs.kind {
            FsKind::Ext4 => sys::grow_ext4(&self.fs.fds.root_dir, blocks),
            FsKind::Xfs => sys::grow_xfs(&self.fs.fds.root_dir, blocks),
        }
    }

    /// Where `range` lies, without a gap from its start to its end: holes and unwritten pieces have no place and
    /// read as zeros. Dirty pages are written first.
    ///
    /// # Errors
    /// [`MapError::NotGrantable`] with the reason; an errno.
    pub fn map(&self, file: FileId, range: ByteRange) -> std::result::Result<Vec<Extent>, MapError> {
        self.map_first(file, range, usize::MAX)
    }

    /// As [`BackingFs::map`], but only the first `count` extents and holes.
    pub(crate) fn map_first(
        &self,
        file: FileId,
        range: ByteRange,
        count: usize,
    ) -> std::result::Result<Vec<Extent>, MapError> {
        let fd = self.fs.fds.data_fd(file)?;
        let flags = rustix::fs::ioctl_getflags(&fd)?;
        for (flag, reason) in [
            (IFlags::JOURNALING, "its data is journaled"),
            (IFlags::COMPRESSED, "it is compressed"),
            (ENCRYPTED, "it is encrypted"),
            (VERITY, "it is under fs-verity"),
        ] {
            if flags.contains(flag) {
                return Err(MapError::NotGrantable(reason));
            }
        }
        let (mut extents, mut left) = (Vec::new(), range);
        while !left.is_empty() && extents.len() < count {
            // A hole can precede each extent.
            let wanted = (count - extents.len()).div_ceil(2);
            let raw = sys::fiemap_first(&fd, left.start, left.len(), true, wanted).map_err(errno)?;
            let end = raw.get(wanted - 1).map_or(left.end, |last| left.end.min(last.file_offset + last.len));
            grantable(&raw, ByteRange::new(left.start, end))?
                .into_iter()
                .for_each(|extent| extent.append_to(&mut extents));
            left.start = end;
        }
        extents.truncate(count);
        // Blocks that were shared on a mount without csvfs lack the precautions of `Reflinks::prepare`.
        if extents.iter().any(|extent| extent.is_shared) && self.fs.reflinks().history(file)?.is_none() {
            return Err(MapError::SHARED);
        }
        Ok(extents)
    }

    /// Makes every byte of `range` (rounded out to blocks) allocated and written: holes and unwritten pieces become
    /// zeros, what is written is not touched. Then the allocation is made durable. The size on disk grows to
    /// the end of the range (never shrinks); note the logical size before. The file's times stay. Pages of
    /// the old last block may be in the cache afterwards: [`BackingFs::make_grantable`] before granting.
    ///
    /// # Errors
    /// ENOSPC, EFBIG, EDQUOT: data is intact, what was allocated is given back. EIO: the LUN failed.
    pub fn make_written(&self, file: FileId, range: ByteRange) -> Result<()> {
        let fd = self.fs.changing_fd(file)?;
        let range = range.align_out(self.fs.align());
        if range.end > i64::MAX.cast_unsigned() {
            return Err(Errno::FBIG);
        }
        let mut raw = extents_of(&fd, range, true)?;
        if raw.iter().any(|extent| extent.flags & sys::EXTENT_DATA_INLINE != 0) {
            // Data inside the inode moves out when the file gets blocks; only then are there gaps to see.
            self.fs.fallocate(file, FallocateFlags::KEEP_SIZE.bits(), range.start, range.len())?;
            raw = extents_of(&fd, range, true)?;
        }
        let gaps = gaps_of(&raw, range);
        let size = u64::try_from(rustix::fs::fstat(&fd)?.st_size).map_err(|_| Errno::IO)?;
        if !gaps.is_empty() || size < range.end {
            // The size moves also where the last block is there already: what a node writes behind a size that
            // stayed would be zeroed by the file system when the size moves later.
            self.fs.change_times.keeping_mtime(file, &fd, || {
                let filled = self.fill(file, &fd, &gaps).and_then(|()| grow(&fd, range.end));
                if filled.is_err() {
                    give_back(&fd, &gaps, size);
                }
                filled
            })?;
        }
        self.fs.latch.pass(sys::write_back(&fd, sys::WriteBack::Finish).map_err(errno))?;
        self.commit_allocation(&fd)?;
        self.fs.is_journaled(file);
        Ok(())
    }

    /// Makes the allocation of a file durable, whose pages are written.
    fn commit_allocation(&self, fd: &OwnedFd) -> Result<()> {
        match self.fs.alive {
            Some(_) => self.fs.allocation_commit.join(|| self.fs.commit()),
            // Without that file, a commit would write the data of all files.
            None => self.fs.latch.pass(rustix::fs::fsync(fd)),
        }
    }

    /// As [`BackingFs::make_written`], for several disjoint ranges of whole blocks inside the file, with one commit.
    ///
    /// The zeros of small holes go through the page cache, because its writeback sends them to the LUN concurrently. The caller guards the
    /// ranges, holds the file's lock, and has called [`BackingFs::make_grantable`].
    ///
    /// # Errors
    /// As [`BackingFs::make_written`]. Any of the ranges may then still have holes.
    pub(crate) fn make_all_written(&self, file: FileId, ranges: &[ByteRange]) -> Result<()> {
        let fd = self.fs.changing_fd(file)?;
        let mut gaps = Vec::new();
        for range in ranges {
            let raw = extents_of(&fd, *range, true)?;
            if raw.iter().any(|extent| reason_not_grantable(extent.flags).is_some()) {
                return Err(Errno::OPNOTSUPP);
            }
            gaps.extend(gaps_of(&raw, *range));
        }
        self.fs.change_times.keeping_mtime(file, &fd, || {
            let filled = gaps.iter().try_for_each(|gap| match usize::try_from(gap.range.len()) {
                Ok(len) if len <= CACHED_ZEROS_BYTES_MAX => pwrite_full(&fd, &ZEROS[..len], gap.range.start),
                Ok(_) | Err(_) => self.fill(file, &fd, &[*gap]),
            });
            if filled.is_err() {
                give_back(&fd, &gaps, u64::MAX);
            }
            filled
        })?;
        match sys::write_back(&fd, sys::WriteBack::Finish).map_err(errno) {
            // A thin LUN is full. Only these zeros were dirty, so no data is lost.
            Err(Errno::NOSPC) => return Err(Errno::NOSPC),
            other => self.fs.latch.pass(other)?,
        }
        self.commit_allocation(&fd)?;
        rustix::fs::fadvise(&fd, 0, None, rustix::fs::Advice::DontNeed)?;
        self.fs.is_journaled(file);
        self.fs.make_grantable(file)
    }

    /// Allocates the holes in ranges inside the file as unwritten space. They still read as zeros and no block moves, so this needs
    /// the file's lock but no guard. Not durable on return.
    pub(crate) fn reserve_ranges(
        &self,
        file: FileId,
        mut ranges: impl Iterator<Item = ByteRange>,
    ) -> Result<()> {
        let fd = self.fs.changing_fd(file)?;
        let reserve = |range: ByteRange| {
            rustix::fs::fallocate(&fd, FallocateFlags::KEEP_SIZE, range.start, range.len())
        };
        self.fs.change_times.keeping_mtime(file, &fd, || ranges.try_for_each(reserve))
    }

    fn fill(&self, file: FileId, fd: &OwnedFd, gaps: &[Gap]) -> Result<()> {
        for gap in gaps {
            if !self.fs.no_write_zeroes.load(Ordering::Relaxed) {
                match sys::fallocate_write_zeroes(fd, gap.range.start, gap.range.len()).map_err(errno) {
                    Ok(()) => continue,
                    Err(Errno::OPNOTSUPP) => self.fs.no_write_zeroes.store(true, Ordering::Relaxed),
                    Err(errno) => return Err(read_only_fd(errno)),
                }
            }
            // Space that a program has allocated stays where it lies.
            let left = if gap.hole { self.take_zeroed(fd, gap.range)? } else { gap.range };
            if left.is_empty() {
                continue;
            }
            // Allocated as one piece and with the size moved first, so that the writes extend nothing and run in
            // parallel below.
            self.fs.fallocate(file, FallocateFlags::empty().bits(), left.start, left.len())?;
            write_zeros(&*self.fs.fds.direct_fd(file)?, left)?;
        }
        Ok(())
    }
}

pub(super) fn grow(fd: &OwnedFd, size: u64) -> Result<()> {
    let now = u64::try_from(rustix::fs::fstat(fd)?.st_size).map_err(|_| Errno::IO)?;
    if now < size { rustix::fs::ftruncate(fd, size).map_err(read_only_fd) } else { Ok(()) }
}

pub(super) fn write_zeros(fd: &OwnedFd, range: ByteRange) -> Result<()> {
    let mut at = range.start;
    while at < range.end {
        let whole = ZEROS_BYTES as u64;
        let left = (range.end - at).min(whole * ZEROS_PER_CALL);
        let slices: Vec<IoSlice<'_>> = (0..left.div_ceil(whole))
            .map(|i| {
                let len = usize::try_from((left - i * whole).min(whole)).unwrap_or(ZEROS_BYTES);
                IoSlice::new(&ZEROS[..len])
            })
            .collect();
        match rustix::io::pwritev(fd, &slices, at) {
            Ok(0) => return Err(Errno::IO),
            Ok(written) => at += written as u64,
            Err(Errno::INTR) => {}
            Err(errno) => return Err(read_only_fd(errno)),
        }
    }
    Ok(())
}

/// Best effort after a failure: frees what the failed call allocated. The caller reports the failure itself.
fn give_back(fd: &OwnedFd, gaps: &[Gap], size: u64) {
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    for gap in gaps.iter().filter(|gap| gap.hole) {
        let inside = gap.range.intersect(&ByteRange::new(0, size));
        if !inside.is_empty()
            && let Err(error) = rustix::fs::fallocate(fd, punch, inside.start, inside.len())
        {
            tracing::warn!(%error, range = %inside, "cannot free the space of a failed allocation");
        }
    }
    // Cutting a file, also to the size that it has, reads its last block into the page cache and writes it from there
    // later: only where that block was to be filled too, which nobody else then writes.
    if gaps.iter().any(|gap| gap.range.end > size)
        && let Err(error) = rustix::fs::ftruncate(fd, size)
    {
        tracing::warn!(%error, size, "cannot free the space past the end of a file");
    }
}

fn extents_of(fd: &OwnedFd, range: ByteRange, sync: bool) -> Result<Vec<RawExtent>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    sys::fiemap(fd, range.start, range.len(), sync).map_err(errno)
}

fn reason_not_grantable(flags: u32) -> Option<&'static str> {
    let harmless = sys::EXTENT_LAST | sys::EXTENT_MERGED | sys::EXTENT_UNWRITTEN | sys::EXTENT_SHARED;
    if flags & !harmless == 0 {
        return None;
    }
    Some(match flags {
        flags if flags & sys::EXTENT_DATA_INLINE != 0 => "its data is stored inline in the inode",
        flags if flags & sys::EXTENT_DATA_ENCRYPTED != 0 => "it is encrypted",
        flags if flags & sys::EXTENT_ENCODED != 0 => "it is compressed",
        flags if flags & (sys::EXTENT_DELALLOC | sys::EXTENT_UNKNOWN) != 0 => {
            "its blocks are not allocated yet"
        }
        _ => "the file system stores it in an unsupported format",
    })
}

fn grantable(raw: &[RawExtent], range: ByteRange) -> std::result::Result<Vec<Extent>, MapError> {
    let mut extents: Vec<Extent> = Vec::new();
    let mut next = range.start;
    for extent in raw {
        let piece = ByteRange::at(extent.file_offset, extent.len).intersect(&range);
        if piece.is_empty() {
            continue;
        }
        if let Some(reason) = reason_not_grantable(extent.flags) {
            return Err(MapError::NotGrantable(reason));
        }
        hole(ByteRange::new(next, piece.start)).append_to(&mut extents);
        let written = extent.flags & sys::EXTENT_UNWRITTEN == 0;
        let lun_offset = written.then(|| LunOffset(extent.lun_offset + (piece.start - extent.file_offset)));
        let is_shared = written && extent.flags & sys::EXTENT_SHARED != 0;
        Extent { lun_offset, is_shared, is_reserved: !written, ..hole(piece) }.append_to(&mut extents);
        next = piece.end;
    }
    hole(ByteRange::new(next, range.end)).append_to(&mut extents);
    Ok(extents)
}

fn hole(range: ByteRange) -> Extent {
    Extent {
        file_offset: range.start,
        len: range.len(),
        lun_offset: None,
        is_shared: false,
        is_reserved: false,
    }
}

fn gaps_of(raw: &[RawExtent], range: ByteRange) -> Vec<Gap> {
    let mut gaps = Vec::new();
    let mut next = range.start;
    for extent in raw {
        let piece = ByteRange::at(extent.file_offset, extent.len).intersect(&range);
        if piece.is_empty() {
            continue;
        }
        let before = ByteRange::new(next, piece.start);
        if !before.is_empty() {
            gaps.push(Gap { range: before, hole: true });
        }
        if extent.flags & sys::EXTENT_UNWRITTEN != 0 {
            gaps.push(Gap { range: piece, hole: false });
        }
        next = piece.end;
    }
    let behind = ByteRange::new(next, range.end);
    if !behind.is_empty() {
        gaps.push(Gap { range: behind, hole: true });
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(file_offset: u64, lun_offset: u64, len: u64, flags: u32) -> RawExtent {
        RawExtent { file_offset, lun_offset, len, flags }
    }

    #[test]
    fn the_map_has_no_gap_and_no_splinters() {
        let list = [
            raw(0, 1000, 10, 0),
            raw(10, 1010, 10, sys::EXTENT_MERGED),
            raw(30, 5000, 10, sys::EXTENT_UNWRITTEN),
            raw(50, 7000, 50, sys::EXTENT_LAST),
        ];
        let extents = grantable(&list, ByteRange::new(5, 60)).unwrap();
        let want =
            [(5, 15, Some(1005)), (20, 10, None), (30, 10, None), (40, 10, None), (50, 10, Some(7000))];
        let got: Vec<_> =
            extents.iter().map(|e| (e.file_offset, e.len, e.lun_offset.map(|place| place.0))).collect();
        assert_eq!(got, want);
        assert_eq!(
            extents.iter().map(|e| e.is_reserved).collect::<Vec<_>>(),
            [false, false, true, false, false]
        );
    }

    #[test]
    fn shared_and_private_neighbours_stay_apart() {
        let list = [raw(0, 1000, 10, sys::EXTENT_SHARED), raw(10, 1010, 10, 0)];
        let extents = grantable(&list, ByteRange::new(0, 20)).unwrap();
        assert_eq!(extents.iter().map(|extent| extent.is_shared).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn odd_extents_are_not_granted() {
        for flag in [
            sys::EXTENT_DATA_INLINE | sys::EXTENT_NOT_ALIGNED,
            sys::EXTENT_DELALLOC | sys::EXTENT_UNKNOWN,
            sys::EXTENT_ENCODED,
            0x8000_0000,
        ] {
            let list = [raw(0, 0, 10, flag)];
            assert!(
                matches!(grantable(&list, ByteRange::new(0, 10)), Err(MapError::NotGrantable(_))),
                "{flag:#x}"
            );
            // Outside the range it does not matter.
            assert!(grantable(&list, ByteRange::new(10, 20)).is_ok());
        }
    }

    #[test]
    fn gaps_are_holes_and_unwritten_pieces_inside_the_range() {
        let list = [raw(0, 1000, 10, 0), raw(20, 2000, 20, sys::EXTENT_UNWRITTEN), raw(50, 3000, 10, 0)];
        let gaps = gaps_of(&list, ByteRange::new(4, 80));
        let got: Vec<_> = gaps.iter().map(|gap| (gap.range.start, gap.range.end, gap.hole)).collect();
        assert_eq!(got, [(10, 20, true), (20, 40, false), (40, 50, true), (60, 80, true)]);
        assert_eq!(gaps_of(&list, ByteRange::new(0, 10)), []);
    }
}
