//! Data that goes through the coordinator, and what frees, moves or allocates blocks.
//!
//! Whatever changes a range first makes it its own with a guard, in whole blocks; whatever can move the end of the file
//! takes everything from the block of the end on. Pages that buffered I/O leaves go before anything of the file is granted.
//! While anything of a file is granted it is read around the page cache.

use super::answers::Answers;
use crate::backing::BackingFs;
use crate::backing::{self, Applied, SET_ID_BITS, State};
use crate::coherence::{Coherence, Guard, Guards, Holders, Sizes};
use crate::journal::Durability;
use crate::request::{Answer, Call, Done, Fail, count};
use crate::snapshots::{RangeClone, Snapshots};
use crate::state::{Change, Exclusive, Shared, Subject};
use csv_proto::{
    ChangeRanges, CopyRange, Data, Fallocate, Fsync, Read, Seek, SetAttr, Write, file_id, reply,
};
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;
use std::sync::Arc;

/// An operation looks at the size again this often when it changed before the guard was held.
const TRIES_MAX: usize = 16;
/// One call copies no more than this; the caller goes on from there.
const COPY_BYTES_MAX: u64 = 64 << 20;

/// Which bytes an operation changes, given the size.
#[derive(Debug, Clone, Copy)]
enum Span {
    /// These; behind the end of the file it moves the end.
    Bytes(ByteRange),
    /// What follows the end.
    Append,
    /// Everything from an offset on: the end moves there, or what is there moves.
    From(u64),
}

/// A span that is the coordinator's own, with the file's lock.
struct Own {
    size: u64,
    // Fields are dropped in this order: first the locks, then the guards.
    _locks: (Option<Shared>, Exclusive, Option<Shared>),
    _guards: (Option<Guard>, Guard, Option<Guard>),
}

/// Bytes of another file that are read meanwhile.
type Source = (FileId, ByteRange);

fn logged_span(file: FileId, offset: u64, len: u64) -> backing::Span {
    backing::Span { file: file.into(), offset, len, mode: 0 }
}

#[derive(Clone)]
pub(crate) struct FileData {
    state: Arc<crate::state::State>,
    fs: Arc<BackingFs>,
    guards: Guards,
    holders: Holders,
    sizes: Sizes,
    durability: Arc<Durability>,
    snapshots: Arc<Snapshots>,
    answers: Answers,
}

impl FileData {
    pub(crate) fn new(
        parts: &Coherence,
        durability: &Arc<Durability>,
        snapshots: &Arc<Snapshots>,
        answers: &Answers,
    ) -> FileData {
        FileData {
            state: parts.state.clone(),
            fs: parts.fs.clone(),
            guards: parts.guards.clone(),
            holders: parts.holders.clone(),
            sizes: parts.sizes.clone(),
            durability: durability.clone(),
            snapshots: snapshots.clone(),
            answers: answers.clone(),
        }
    }

    fn range_of(&self, span: Span, size: u64) -> ByteRange {
        match span {
            Span::Bytes(range) if range.end <= size => range.align_out(self.fs.align()),
            Span::Bytes(ByteRange { start, .. }) | Span::From(start) => {
                ByteRange::new(self.fs.block_floor(start.min(size)), u64::MAX)
            }
            Span::Append => ByteRange::new(self.fs.block_floor(size), u64::MAX),
        }
    }

    /// Makes a span the coordinator's own, and tells the size that then stands.
    async fn own(&self, file: FileId, span: Span) -> Result<Own, Fail> {
        self.own_with(file, span, None).await
    }

    /// As `own`, and nobody else writes the source. Guards and then locks, both in the order of the files, so that two
    /// copies cannot wait for each other.
    async fn own_with(&self, file: FileId, span: Span, source: Option<Source>) -> Result<Own, Fail> {
        let before = source.filter(|(other, _)| *other < file);
        let behind = source.filter(|(other, _)| *other > file);
        for _ in 0..TRIES_MAX {
            let range = self.range_of(span, self.sizes.size(file).await?);
            let guard_before = self.source_guard(before).await?;
            let guard = self.guards.guard(file, range, None, false).await?;
            let guards = (guard_before, guard, self.source_guard(behind).await?);
            let lock_before = self.source_lock(before).await;
            let lock = self.state.locks.exclusive(file).await;
            let lock_behind = self.source_lock(behind).await;
            if range.end == u64::MAX {
                self.sizes.settle_locked(&lock, file)?;
            } else {
                self.sizes.flush_locked(&lock, file)?;
            }
            let size = self.fs.attr(file)?.size;
            // Whoever held the end may have moved it while it was recalled.
            if range.contains(&self.range_of(span, size)) {
                return Ok(Own { size, _locks: (lock_before, lock, lock_behind), _guards: guards });
            }
        }
        Err(Fail::new(Errno::AGAIN, "the size of the file kept changing; try again"))
    }

    async fn source_guard(&self, source: Option<Source>) -> Result<Option<Guard>, Errno> {
        let Some((file, range)) = source else { return Ok(None) };
        self.guards.guard(file, range.align_out(self.fs.align()), None, true).await.map(Some)
    }

    async fn source_lock(&self, source: Option<Source>) -> Option<Shared> {
        match source {
            Some((file, _)) => Some(self.state.locks.shared(file).await),
            None => None,
        }
    }

    /// Somebody who may not keep set-id bits is about to change the file's data. The file system itself takes
    /// capabilities away.
    pub(crate) fn kill_set_id(&self, file: FileId, wanted: bool) -> Result<(), Errno> {
        if wanted && self.fs.attr(file)?.mode & SET_ID_BITS != 0 {
            self.fs.setattr(file, &SetAttr { kill_suidgid: true, ..SetAttr::default() })?;
        }
        Ok(())
    }

    /// Cuts or extends a file. The caller tells those who may cache its attributes.
    pub(crate) async fn truncate(&self, call: &Call, file: FileId, size: u64) -> Result<(), Fail> {
        // A create with O_TRUNC names only the directory, so its file is not registered yet.
        call.will_overwrite(&[file]);
        let _own = self.own(file, Span::From(size)).await?;
        let once =
            self.durability.once(call, Some(State::Truncating(logged_span(file, size, 0)))).of_data(file);
        once.run(|| {
            self.fs.sizes().truncate(file, size).map(|()| Applied { file: Some(file.into()), count: 0 })
        })?;
        Ok(())
    }

    pub(crate) async fn read(&self, read: Read) -> Result<Done, Fail> {
        let file = file_id(read.file)?;
        if self.sizes.eof(file).is_some() {
            self.holders.query_writers(file, |_| true).await;
        }
        let size = self.sizes.size(file).await?;
        // The size on disk may run ahead.
        let left = u32::try_from(size.saturating_sub(read.offset)).unwrap_or(u32::MAX);
        let len =
            read.len.min(left).min(u32::try_from(csv_proto::MESSAGE_BYTES_MAX - (64 << 10)).unwrap_or(0));
        let data = if len == 0 { Vec::new() } else { self.read_some(file, read.offset, len).await? };
        Ok(reply::Body::Data(Data { data: data.into() }).into())
    }

    async fn read_some(&self, file: FileId, offset: u64, len: u32) -> Result<Vec<u8>, Errno> {
        let _lock = self.state.locks.shared(file).await;
        if self.cacheable(file) {
            self.fs.read(file, offset, len)
        } else {
            self.fs.read_direct(file, offset, len)
        }
    }

    /// With the file's lock held: may it be read through the page cache? Readahead takes more than what is asked for, so
    /// not while anything of it is granted.
    fn cacheable(&self, file: FileId) -> bool {
        let layouts = &self.state.lock().layouts;
        !layouts.table.has_grants(file) && layouts.file(file).mapping.is_empty()
    }

    pub(crate) async fn write(&self, call: &Call, write: Write) -> Result<Done, Fail> {
        let file = file_id(write.file)?;
        let len = write.data.len() as u64;
        let end = write.offset.checked_add(len).ok_or(Errno::FBIG)?;
        let span = if write.append || len == 0 {
            Span::Append
        } else {
            Span::Bytes(ByteRange::new(write.offset, end))
        };
        if call.applied.is_none() {
            let own = self.own(file, span).await?;
            self.kill_set_id(file, write.kill_suidgid)?;
            if write.append {
                let once =
                    self.durability.once(call, Some(State::Appending(logged_span(file, own.size, len))));
                once.of_data(file).run_plain(|| self.fs.write(file, own.size, &write.data))?;
            } else if write.direct {
                self.fs.write_direct(file, write.offset, &write.data)?;
            } else if write.sync
                || !self.durability.try_logged(call, |fs| {
                    fs.intents().write_logged(file, write.offset, &write.data, write.attr)
                })
            {
                self.fs.write(file, write.offset, &write.data)?;
                write.attr.map(|set| self.fs.setattr(file, &set)).transpose()?;
            }
            if write.sync {
                self.fs.fsync(file, true)?;
            }
        }
        self.holders.changed(call.at.node, &[Change::attr(file)]).await;
        let delegate = self.answers.delegation(write.delegate_to, file);
        Ok(Answer { delegate, ..self.counted(call, file, len).await? }.into())
    }

    /// A count, with the file's attributes as they are now.
    async fn counted(&self, call: &Call, file: FileId, value: u64) -> Result<Answer, Fail> {
        let note = self.holders.lease(call.at.node, file, Subject::Attr);
        let attr = self.answers.with_xattrs(file, self.sizes.fresh_attr(file, Some(call.at.node)).await?);
        let leases = note.into_iter().collect();
        Ok(Answer { body: Some(count(value, Some(attr))), leases, ..Answer::default() })
    }

    pub(crate) async fn fallocate(&self, call: &Call, op: Fallocate) -> Result<Done, Fail> {
        let file = file_id(op.file)?;
        let end = op.offset.checked_add(op.len).ok_or(Errno::FBIG)?;
        let has = |flag: libc::c_int| op.mode & flag.cast_unsigned() != 0;
        let moves = has(libc::FALLOC_FL_COLLAPSE_RANGE) || has(libc::FALLOC_FL_INSERT_RANGE);
        let span = if moves { Span::From(op.offset) } else { Span::Bytes(ByteRange::new(op.offset, end)) };
        if call.applied.is_none() {
            let _own = self.own(file, span).await?;
            self.kill_set_id(file, op.kill_suidgid)?;
            let change = || self.fs.fallocate(file, op.mode, op.offset, op.len);
            if op.mode & !libc::FALLOC_FL_KEEP_SIZE.cast_unsigned() == 0 {
                change()?;
            } else {
                // Extents move one transaction at a time, so nothing tells how far an interrupted move has come.
                let clearing =
                    State::Clearing(backing::Span { mode: op.mode, ..logged_span(file, op.offset, op.len) });
                self.durability
                    .once(call, Some(if moves { State::UNKNOWN } else { clearing }))
                    .of_data(file)
                    .run_plain(change)?;
            }
        }
        self.holders.changed(call.at.node, &[Change::attr(file)]).await;
        Ok(self.answers.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    pub(crate) async fn change_ranges(&self, call: &Call, op: ChangeRanges) -> Result<Done, Fail> {
        let file = file_id(op.file)?;
        let ranges: Vec<_> =
            op.ranges.iter().map(|range| ByteRange { start: range.start, end: range.end }).collect();
        if !csv_lun::ranges::are_valid(&ranges) {
            return Err(Errno::INVAL.into());
        }
        let hull = ByteRange::new(ranges[0].start, ranges[ranges.len() - 1].end);
        if call.applied.is_none() {
            let own = self.own(file, Span::Bytes(hull)).await?;
            let inside = ByteRange::new(0, self.fs.block_floor(own.size));
            let ranges =
                ranges.iter().map(|range| range.intersect(&inside)).filter(|range| !range.is_empty());
            if op.discard {
                let mode = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE).cast_unsigned();
                let punch = |range: ByteRange| self.fs.fallocate(file, mode, range.start, range.len());
                let once = self.durability.once(call, Some(State::UNKNOWN)).of_data(file);
                once.run_plain(|| ranges.into_iter().try_for_each(punch))?;
            } else {
                self.fs.make_grantable(file)?;
                self.fs.space().make_all_written(file, &ranges.collect::<Vec<_>>())?;
                call.is_committed.store(true, std::sync::atomic::Ordering::Relaxed);
            }
        }
        self.holders.changed(call.at.node, &[Change::attr(file)]).await;
        Ok(self.answers.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    pub(crate) async fn seek(&self, op: Seek) -> Result<Done, Fail> {
        let file = file_id(op.file)?;
        self.sizes.freshen(file, None).await?;
        let size = self.sizes.size(file).await?;
        if op.offset >= size {
            return Err(Errno::NXIO.into());
        }
        let found = {
            let _lock = self.state.locks.shared(file).await;
            self.fs.seek(file, op.offset, op.whence)?
        };
        // Space behind the logical size is nobody's business.
        if found < size {
            return Ok(count(found, None).into());
        }
        if op.whence == libc::SEEK_HOLE.cast_unsigned() {
            Ok(count(size, None).into())
        } else {
            Err(Errno::NXIO.into())
        }
    }

    pub(crate) async fn copy_range(&self, call: &Call, op: CopyRange) -> Result<Done, Fail> {
        let (src, dst) = (file_id(op.src)?, file_id(op.dst)?);
        if let Some(applied) = call.applied {
            return self.counted(call, dst, applied.count).await.map(Done::from);
        }
        self.sizes.freshen(src, None).await?;
        let len = op.len.min(self.sizes.size(src).await?.saturating_sub(op.src_offset));
        if len == 0 {
            return Ok(count(0, None).into());
        }
        let clone = RangeClone::prepare(
            &self.snapshots,
            (src, ByteRange::at(op.src_offset, len)),
            (dst, op.dst_offset),
        )
        .await?;
        let len = clone.map_or(len.min(COPY_BYTES_MAX), RangeClone::len);
        let from = ByteRange::at(op.src_offset, len);
        let to = ByteRange::at(op.dst_offset, len);
        let copied = {
            let _own = if src == dst {
                let hull = ByteRange::new(from.start.min(to.start), from.end.max(to.end));
                self.own(dst, Span::Bytes(hull)).await?
            } else {
                self.own_with(dst, Span::Bytes(to), Some((src, from))).await?
            };
            // It may have been cut meanwhile, and the size on disk may run ahead.
            let len = len.min(COPY_BYTES_MAX).min(self.fs.attr(src)?.size.saturating_sub(from.start));
            self.kill_set_id(dst, op.kill_suidgid)?;
            let copy = || {
                let count = if let Some(cloned) =
                    clone.map(|clone| clone.run(&self.snapshots)).transpose()?.flatten()
                {
                    cloned
                } else if self.cacheable(src) && !self.fs.reflinks().kernel_would_clone() {
                    self.fs.copy_range(src, from.start, dst, to.start, len)?
                } else {
                    self.fs.copy_direct(src, from.start, dst, to.start, len)?
                };
                Ok(Applied { file: None, count })
            };
            self.durability.once(call, None).of_data(dst).run(copy)?.count
        };
        self.holders.changed(call.at.node, &[Change::attr(dst)]).await;
        self.counted(call, dst, copied).await.map(Done::from)
    }

    pub(crate) async fn fsync(&self, call: &Call, op: Fsync) -> Result<Done, Fail> {
        let file = file_id(op.file)?;
        if op.dir {
            self.fs.fsync_dir(file)?;
        } else {
            // What other nodes write through this one, its own csvfs writes, and knows the time.
            let own = self.state.options.own_node;
            if call.at.node != own && !op.datasync {
                self.holders.query_writers(file, |node| node == own).await;
            }
            self.sizes.flush(file).await?;
            self.fs.fsync(file, op.datasync)?;
        }
        Ok(Done::nothing())
    }
}
