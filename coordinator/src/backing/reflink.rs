//! Files that share blocks, on XFS (decision 060).
//!
//! The locks and guards that each call needs are the caller's business; see `crate::snapshots`.

use super::attr::keep_mtime;
use super::data::read_only_fd;
use super::private_blocks::PrivateBlocks;
use super::{BackingFs, FsKind, Result, errno, id_in, or_by_path, proc_path};
use csv_layout::Extent;
use csv_lun::sys::{self, RawExtent};
use csv_types::deduplication::Pair;
use csv_types::{ByteRange, FileId};
use parking_lot::Mutex;
use prost::Message;
use rustix::fs::{Advice, FallocateFlags, OFlags, Timespec, XattrFlags};
use rustix::io::Errno;
use std::collections::HashSet;
use std::os::fd::OwnedFd;

/// With a larger unit, XFS reserves the neighbours of a block that it copies. FIEMAP does not show that, and the next write
/// through the file would move blocks that are granted to other nodes.
const COW_EXTENT_BYTES: u32 = 4096;
pub(super) const HISTORY_NAME: &str = "trusted.csv.shared";
const SNAPSHOT_NAME: &str = "trusted.csv.snapshot";
const VALUE_BYTES_MAX: usize = 64 << 10;
/// A first write moves at most this many snapshots, because each takes time.
const HOLDERS_MAX: usize = 8;
/// One more entry shows whether older snapshots share a block too.
const HISTORY_MAX: usize = HOLDERS_MAX + 1;

/// Stored with every file that has ever shared blocks.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct History {
    /// Its latest copies in snapshots, oldest first. Only a hint: they may be deleted, or share nothing with it any more.
    #[prost(message, repeated, tag = "1")]
    snapshots: Vec<csv_proto::FileId>,
}

impl History {
    /// Earlier releases stored more than [`HISTORY_MAX`] entries.
    pub(crate) fn snapshots(&self) -> impl Iterator<Item = FileId> {
        self.snapshots[self.snapshots.len().saturating_sub(HISTORY_MAX)..]
            .iter()
            .filter_map(|file| id_in(Some(*file)).ok())
    }

    pub(crate) fn add_snapshot(&mut self, copy: FileId) {
        if !self.snapshots.contains(&copy.into()) {
            self.snapshots.push(copy.into());
        }
    }
}

/// What is known about sharing on one mount.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The file system has reflink, so the kernel's `copy_file_range` would clone.
    has_reflink: bool,
    /// csvfs formatted it for snapshots. The root's copy-on-write extent size is the mark of that.
    is_enabled: bool,
    /// Files in which a copy-on-write has failed, and may have left reservations. None survives a mount.
    unclean: Mutex<HashSet<FileId>>,
    private: Mutex<PrivateBlocks>,
}

impl State {
    pub(super) fn probe(root: &OwnedFd, kind: FsKind) -> Result<State> {
        let has_reflink = kind == FsKind::Xfs && sys::xfs_has_reflink(root)?;
        let is_enabled = has_reflink && sys::cow_extent_bytes(root)? == Some(COW_EXTENT_BYTES);
        Ok(State { has_reflink, is_enabled, ..State::default() })
    }

    pub(super) fn forget(&self, file: FileId) {
        self.unclean.lock().remove(&file);
        self.private.lock().forget(file);
    }
}

/// The sharing calls of a [`BackingFs`].
#[derive(Clone, Copy)]
pub(crate) struct Reflinks<'a>(&'a BackingFs);

impl BackingFs {
    pub(crate) fn reflinks(&self) -> Reflinks<'_> {
        Reflinks(self)
    }
}

impl Reflinks<'_> {
    /// True if the volume supports snapshots and clones.
    pub(crate) fn is_enabled(self) -> bool {
        self.0.reflink.is_enabled
    }

    /// True if `copy_file_range` in the kernel would share blocks without the precautions of this module.
    pub(crate) fn kernel_would_clone(self) -> bool {
        self.0.reflink.has_reflink
    }

    /// `None` if the file has never shared blocks.
    pub(crate) fn history(self, file: FileId) -> Result<Option<History>> {
        if !self.is_enabled() {
            return Ok(None);
        }
        let value = read_value(&*self.0.fds.any_fd(file)?, HISTORY_NAME)?;
        value.map(|value| History::decode(&value[..]).map_err(|_| Errno::UCLEAN)).transpose()
    }

    /// Makes it durable that other files have left this one's blocks. Data that reaches such a block before that would be in
    /// those files after a crash. This covers the maps of [`Reflinks::note_map`]. The caller holds the file's lock.
    pub(crate) fn commit_sharing(self, file: FileId) -> Result<()> {
        let is_committed = self.0.reflink.private.lock().is_committed(file);
        if !is_committed && self.history(file)?.is_some() {
            self.0.commit()?;
            self.0.reflink.private.lock().set_committed(file);
        }
        Ok(())
    }

    /// Must see every map before it is granted. The caller holds the file's lock.
    pub(crate) fn note_map(self, file: FileId, extents: &[Extent]) {
        let private = extents.iter().filter(|extent| !extent.is_shared);
        let blocks = private.filter_map(|extent| Some(ByteRange::at(extent.lun_offset?.0, extent.len)));
        self.0.reflink.private.lock().mapped(file, blocks);
    }

    /// Commits a change of `range`, so that its grant need not. The caller guards the range, and should hold no lock.
    pub(crate) fn commit_private(self, file: FileId, range: ByteRange) -> Result<()> {
        let pieces = self.written(file, range).and_then(|pieces| self.0.commit().map(|()| pieces));
        let mut private = self.0.reflink.private.lock();
        for piece in pieces.inspect_err(|_| private.forget(file))?.iter().filter(|piece| !piece.is_shared) {
            private
                .record(file, ByteRange::at(piece.range.start.wrapping_add(piece.shift), piece.range.len()));
        }
        Ok(())
    }

    /// Makes the blocks of `range` durably private before the coordinator changes their contents (rule 3). XFS would overwrite a
    /// block in place as soon as its other holder has left, and writeback does not wait for the journal.
    pub(super) fn before_overwrite(self, file: FileId, range: ByteRange) -> Result<()> {
        if range.is_empty() || self.history(file)?.is_none() {
            return Ok(());
        }
        self.unshare(file, range.align_out(self.0.align()))?;
        self.0.commit()
    }

    /// As [`Reflinks::before_overwrite`], for a change that starts or ends at `offset` and zeroes a part of its block.
    pub(super) fn before_cut(self, file: FileId, offset: u64) -> Result<()> {
        self.before_overwrite(file, ByteRange::new(offset - offset % self.0.align(), offset))
    }

    /// Prepares a file for sharing blocks, and changes its history. The caller holds the file's lock.
    pub(crate) fn prepare(self, file: FileId, change: impl FnOnce(&mut History)) -> Result<()> {
        let fs = self.0;
        fs.intents().leave_log(file)?;
        let (fd, before) = (fs.fds.data_fd(file)?, self.history(file)?);
        let mut history = before.clone().unwrap_or_default();
        change(&mut history);
        let exists = |copy: &csv_proto::FileId| {
            id_in(Some(*copy)).and_then(|copy| fs.fds.open_path(copy)).err() != Some(Errno::STALE)
        };
        history.snapshots = history.snapshots.into_iter().rev().filter(exists).take(HISTORY_MAX).collect();
        history.snapshots.reverse();
        if before.as_ref() == Some(&history) {
            return Ok(());
        }
        fs.change_times.unseen(file, &fd, || {
            sys::set_cow_extent_bytes(&fd, COW_EXTENT_BYTES)?;
            rustix::fs::fsetxattr(&fd, HISTORY_NAME, &history.encode_to_vec(), XattrFlags::empty())
        })
    }

    /// The record of a file or directory that is part of a snapshot. It is empty except on the snapshot's own directory, and on
    /// a file whose blocks have moved, which has its modification time there.
    pub(crate) fn snapshot_record(self, file: FileId) -> Result<Option<Vec<u8>>> {
        read_value(&*self.0.fds.any_fd(file)?, SNAPSHOT_NAME)
    }

    pub(crate) fn is_template(self, file: FileId) -> Result<bool> {
        Ok(read_value(&*self.0.fds.any_fd(file)?, csv_types::snapshot::TEMPLATE_ATTRIBUTE)?.is_some())
    }

    pub(crate) fn set_snapshot_record(self, file: FileId, record: &[u8]) -> Result<()> {
        let fd = self.0.fds.open_path(file)?;
        rustix::fs::setxattr(proc_path(&fd), SNAPSHOT_NAME, record, XattrFlags::empty())
    }

    /// Makes `target` share a range of `source`, from the offset `at` on. Both are prepared.
    pub(crate) fn clone_range(self, source: FileId, range: ByteRange, target: FileId, at: u64) -> Result<()> {
        let (from, to) = (self.0.fds.data_fd(source)?, self.0.changing_fd(target)?);
        [source, target].into_iter().for_each(|file| self.0.reflink.private.lock().forget(file));
        let clone = || sys::clone_range((&from, range.start), (&to, at), range.len()).map_err(read_only_fd);
        self.watch(target, self.with_room(clone))
    }

    /// As [`Self::clone_range`], for ranges with equal contents, so the target keeps its times. Not durable on return.
    pub(crate) fn share_equal(self, source: FileId, target: FileId, pairs: &[Pair]) -> Result<()> {
        let clone =
            |pair: &Pair| self.clone_range(source, ByteRange::at(pair.source, pair.len), target, pair.target);
        self.keeping_times(target, &*self.0.changing_fd(target)?, || pairs.iter().try_for_each(clone))
    }

    /// The start of `range`, up to the end of its first few hundred extents. That bounds the time of a call on it.
    pub(crate) fn window(self, file: FileId, range: ByteRange) -> Result<ByteRange> {
        let end =
            sys::fiemap_batch_end(self.0.fds.data_fd(file)?, range.start, range.len()).map_err(errno)?;
        Ok(ByteRange::new(range.start, end))
    }

    /// Gives the file its own copy of the shared blocks in `range`. Not durable on return.
    pub(crate) fn unshare(self, file: FileId, range: ByteRange) -> Result<()> {
        let pieces = self.shared(file, range)?;
        if pieces.is_empty() {
            return Ok(());
        }
        let fd = self.0.changing_fd(file)?;
        self.keeping_times(file, &fd, || {
            pieces.iter().try_for_each(|piece| self.copy_out(file, &fd, piece.range))
        })
    }

    /// The shared parts of `range`.
    pub(crate) fn shared(self, file: FileId, range: ByteRange) -> Result<Vec<Piece>> {
        shared_pieces(&*self.0.fds.data_fd(file)?, range)
    }

    /// The parts of `range` that hold data.
    pub(crate) fn written(self, file: FileId, range: ByteRange) -> Result<Vec<Piece>> {
        written_pieces(&*self.0.fds.data_fd(file)?, range)
    }

    /// The snapshots that map some of the file's `pieces`, in the order of their IDs. Empty if there may be too many to move.
    pub(crate) fn holders(self, file: FileId, pieces: &[Piece]) -> Result<Vec<Holder>> {
        let (history, mut holders) = (self.history(file)?.unwrap_or_default(), Vec::new());
        for (at, copy) in history.snapshots().enumerate() {
            let Some(fd) = self.open_copy(copy)? else { continue };
            let ranges = overlap(&fd, pieces)?;
            if ranges.is_empty() {
                continue;
            }
            if at == 0 && history.snapshots.len() > HOLDERS_MAX {
                break;
            }
            holders.push(Holder { file: copy, fd, ranges });
        }
        holders.sort_by_key(|holder| holder.file);
        Ok(holders)
    }

    /// Opens a file of a snapshot. `None` if it has been deleted.
    fn open_copy(self, file: FileId) -> Result<Option<OwnedFd>> {
        // Not through the cache of descriptors, which would keep the blocks of a file that is deleted meanwhile.
        let fd = match self.0.fds.open_path(file) {
            Err(Errno::STALE) => return Ok(None),
            other => other?,
        };
        if super::descriptors::require_regular(&fd).is_err() || read_value(&fd, SNAPSHOT_NAME)?.is_none() {
            return Ok(None);
        }
        match self.0.fds.open_handle(file, OFlags::RDWR) {
            Err(Errno::STALE) => Ok(None),
            other => other.map(Some),
        }
    }

    /// As [`Self::keeping_times`], for a file of a snapshot. Its time is recorded first, so that it is also shown during the change,
    /// and after a crash in the middle of it.
    pub(super) fn keeping_snapshot_times(
        self,
        file: FileId,
        fd: &OwnedFd,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut times = keep_mtime(fd)?;
        let recorded = recorded_mtime(fd)?;
        let Timespec { tv_sec, tv_nsec } = *recorded.as_ref().unwrap_or(&times.last_modification);
        times.last_modification = Timespec { tv_sec, tv_nsec };
        self.0.change_times.unseen(file, fd, || {
            if recorded.is_none() {
                let record = [tv_sec.to_le_bytes(), tv_nsec.to_le_bytes()].concat();
                rustix::fs::fsetxattr(fd, SNAPSHOT_NAME, &record, XattrFlags::REPLACE)?;
            }
            change().and(rustix::fs::futimens(fd, &times))
        })
    }

    pub(super) fn keeping_times(
        self,
        file: FileId,
        fd: &OwnedFd,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.0.change_times.keeping_mtime(file, fd, change)
    }

    /// XFS copies through the page cache and waits for the writeback. After an error, pages may still be dirty.
    fn copy_out(self, file: FileId, fd: &OwnedFd, range: ByteRange) -> Result<()> {
        let mode = FallocateFlags::UNSHARE_RANGE | FallocateFlags::KEEP_SIZE;
        let copied = self.with_room(|| rustix::fs::fallocate(fd, mode, range.start, range.len()));
        let copied = self.watch(file, copied.map_err(read_only_fd));
        if copied.is_err() {
            self.0.latch.pass(rustix::fs::fdatasync(fd))?;
        }
        copied.and(rustix::fs::fadvise(fd, 0, None, Advice::DontNeed))
    }

    pub(super) fn with_room<T>(self, change: impl Fn() -> Result<T>) -> Result<T> {
        match change() {
            Err(Errno::NOSPC) if self.0.space().empty_store() => change(),
            other => other,
        }
    }

    /// Passes on the result of a change that may have copied shared blocks, and remembers a failure.
    pub(super) fn watch<T>(self, file: FileId, result: Result<T>) -> Result<T> {
        if result.is_err() && self.history(file).is_ok_and(|history| history.is_some()) {
            self.0.reflink.unclean.lock().insert(file);
        }
        result
    }

    /// True if the file may have reservations that would move a block at the next write through the file.
    pub(crate) fn is_unclean(self, file: FileId) -> bool {
        self.is_enabled() && self.0.reflink.unclean.lock().contains(&file)
    }

    /// Frees such reservations. The caller guards the whole file, because the kernel skips a file with I/O in flight.
    pub(crate) fn clean(self, file: FileId) -> Result<()> {
        self.0.drop_cache(file)?;
        sys::free_cow_reservations(&self.0.fds.root_dir)?;
        self.0.reflink.forget(file);
        Ok(())
    }
}

/// The modification time in the record of a regular file of a snapshot.
pub(super) fn recorded_mtime(fd: &OwnedFd) -> Result<Option<Timespec>> {
    let record = read_value(fd, SNAPSHOT_NAME)?.unwrap_or_default();
    let (&[seconds, nanoseconds], []) = record.as_chunks::<8>() else { return Ok(None) };
    Ok(Some(Timespec { tv_sec: i64::from_le_bytes(seconds), tv_nsec: i64::from_le_bytes(nanoseconds) }))
}

/// A range of a file that is contiguous on the LUN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) range: ByteRange,
    pub(crate) is_shared: bool,
    /// The LUN offset minus the file offset, modulo 2^64. Files with the same value in the same range map the same blocks.
    shift: u64,
}

impl Piece {
    fn of(extent: &RawExtent, within: ByteRange) -> Piece {
        let range = ByteRange::at(extent.file_offset, extent.len).intersect(&within);
        let is_shared = extent.flags & sys::EXTENT_SHARED != 0;
        Piece { range, is_shared, shift: extent.lun_offset.wrapping_sub(extent.file_offset) }
    }

    /// Groups pieces that follow each other in the file without a gap.
    pub(crate) fn runs(pieces: &[Piece]) -> impl Iterator<Item = &[Piece]> {
        pieces.chunk_by(|a, b| a.range.end == b.range.start)
    }

    /// From the start of the first piece to the end of the last.
    pub(crate) fn hull(pieces: &[Piece]) -> ByteRange {
        let start = pieces.first().map_or(0, |first| first.range.start);
        ByteRange::new(start, pieces.last().map_or(start, |last| last.range.end))
    }

    /// The number of extents. FIEMAP splits an extent of which only a part is shared.
    pub(crate) fn extents(pieces: &[Piece]) -> u64 {
        pieces.chunk_by(|a, b| a.range.end == b.range.start && a.shift == b.shift).count() as u64
    }
}

/// An open file of a snapshot that shares blocks with a writable file.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(crate) file: FileId,
    pub(super) fd: OwnedFd,
    /// Where both map the same blocks.
    pub(super) ranges: Vec<ByteRange>,
}

/// The ranges in which a file maps the same blocks as `pieces`, which are in order. A partial last block is left out, because
/// cloning a whole block there would extend the file.
fn overlap(fd: &OwnedFd, pieces: &[Piece]) -> Result<Vec<ByteRange>> {
    let size = rustix::fs::fstat(fd)?.st_size.cast_unsigned();
    let whole_blocks = ByteRange::new(0, size - size % csv_types::FS_BLOCK_BYTES);
    let mut ranges = common_blocks(&shared_pieces(fd, Piece::hull(pieces).intersect(&whole_blocks))?, pieces);
    ranges.dedup_by(|next, last| {
        let is_adjacent = last.end == next.start;
        last.end = if is_adjacent { next.end } else { last.end };
        is_adjacent
    });
    Ok(ranges)
}

fn common_blocks(ours: &[Piece], theirs: &[Piece]) -> Vec<ByteRange> {
    let mut common = Vec::new();
    for own in ours {
        let from = theirs.partition_point(|other| other.range.end <= own.range.start);
        let near = theirs[from..].iter().take_while(|other| other.range.start < own.range.end);
        common.extend(
            near.filter(|other| other.shift == own.shift).map(|other| other.range.intersect(&own.range)),
        );
    }
    common
}

/// XFS never shares unwritten extents: a clone has holes there.
fn shared_pieces(fd: &OwnedFd, range: ByteRange) -> Result<Vec<Piece>> {
    Ok(written_pieces(fd, range)?.into_iter().filter(|piece| piece.is_shared).collect())
}

fn written_pieces(fd: &OwnedFd, range: ByteRange) -> Result<Vec<Piece>> {
    let extents = sys::fiemap(fd, range.start, range.len(), true).map_err(errno)?;
    let written = extents.iter().filter(|extent| extent.flags & sys::EXTENT_UNWRITTEN == 0);
    Ok(written.map(|extent| Piece::of(extent, range)).filter(|piece| !piece.range.is_empty()).collect())
}

pub(super) fn read_value(fd: &OwnedFd, name: &str) -> Result<Option<Vec<u8>>> {
    for capacity in [1024, VALUE_BYTES_MAX] {
        let mut value = vec![0; capacity];
        let read = rustix::fs::fgetxattr(fd, name, &mut value[..]);
        match or_by_path(read, fd, |path| rustix::fs::getxattr(path, name, &mut value[..])) {
            Ok(len) => {
                value.truncate(len);
                return Ok(Some(value));
            }
            Err(Errno::NODATA) => return Ok(None),
            Err(Errno::RANGE) => {}
            Err(errno) => return Err(errno),
        }
    }
    Err(Errno::RANGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_addresses_at_equal_offsets_are_common() {
        let piece = |start, end, shift| Piece { range: ByteRange::new(start, end), is_shared: true, shift };
        let ours = [piece(0, 40, 100), piece(40, 60, 500)];
        let theirs = [piece(10, 20, 100), piece(20, 30, 900), piece(30, 50, 100), piece(50, 90, 500)];
        let common = [(10, 20), (30, 40), (50, 60)].map(|(start, end)| ByteRange::new(start, end));
        assert_eq!(common_blocks(&ours, &theirs), common);
    }
}
