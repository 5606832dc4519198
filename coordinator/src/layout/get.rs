//! `LayoutGet`: allocating, mapping and granting.
//!
//! What is granted for writing is written space: holes and unwritten pieces are filled with zeros first, under a guard, so
//! that nobody goes on reading zeros from an older map. That goes for the node that asks too: its grant may turn out
//! smaller than what was filled, and then another node may write where its map still says zeros. Before a grant the page
//! cache of the file is proven empty. A file that changes under a get is looked at again, a bounded number of times.

use super::Granter;
use super::allocator::{Allocator, Hint};
use super::map_window::{MapWindow, hull};
use super::mapping::Mapping;
use crate::backing::{MapError, SET_ID_BITS};
use crate::request::{Answer, Call, Done, Fail};
use crate::snapshots::Unsharer;
use crate::state::{Eof, Exclusive, Plan, access_of};
use csv_layout::table::LayoutTable;
use csv_layout::{Access, Extent, UNIT_BYTES};
use csv_proto::{Attr, LayoutGet, Redirect, SharedBlocks, reply};
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;

/// A get looks at its file again this often when the file changed meanwhile.
const TRIES_MAX: usize = 16;
/// The largest request, and the aligned region that a reader or an exclusive writer is granted around its request.
const GRANT_BYTES_MAX: u64 = 1 << 30;
const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;

/// What is asked for.
#[derive(Debug, Clone, Copy)]
struct Want {
    file: FileId,
    offset: u64,
    end: u64,
    access: Access,
    extend: bool,
    hint: Hint,
    shared: SharedBlocks,
    window: MapWindow,
    /// The node uses the grant through the block service.
    is_redirected: bool,
}

impl Want {
    fn allocator(self, granter: &Granter, node: NodeId) -> Allocator<'_> {
        Allocator::new(granter, self.file, node, self.hint)
    }

    /// A node whose size is out of date asks to extend a file that it only overwrites. Extending allocates everything from the
    /// write to the end of the file, which in a thin image could fill the volume.
    fn extends(self, size: u64) -> bool {
        self.extend && self.end.saturating_add(UNIT_BYTES) > size
    }

    /// The part of the request that must be private before it is granted.
    fn private(self, size: u64) -> ByteRange {
        let is_written = self.access != Access::Read && self.shared != SharedBlocks::Keep;
        ByteRange::new(self.offset, self.end).intersect(&ByteRange::new(0, if is_written { size } else { 0 }))
    }

    /// Makes the requested range writable. Returns the range that has changed for this, if any.
    async fn allocate(
        self,
        granter: &Granter,
        node: NodeId,
        asked: ByteRange,
        size: u64,
    ) -> Result<Option<ByteRange>, MapError> {
        if self.access == Access::Read {
            return Ok(None);
        }
        let unshared = Unsharer::new(&granter.snapshots, self.file).unshare(self.private(size)).await?;
        let allocator = self.allocator(granter, node);
        if self.extend {
            return allocator.prepare_tail().await.map(|()| None);
        }
        let changed = [unshared, allocator.fill(asked).await?].into_iter().flatten();
        Ok(changed.reduce(hull))
    }

    fn map(self, granter: &Granter, asked: ByteRange, limit: ByteRange) -> Result<Vec<Extent>, MapError> {
        let unsharer = Unsharer::new(&granter.snapshots, self.file);
        self.window.map(asked, limit, |range, count| unsharer.map_first(range, count))
    }

    /// The range to grant with these extents. A writer gets all that it can, so that it holds one range however the file is fragmented.
    /// Readers and exclusive writers get less, because their ranges cause recalls when another node writes.
    fn range(self, extents: &[Extent], asked: ByteRange, limit: ByteRange) -> ByteRange {
        let described = Extent::hull(extents);
        match self.access {
            Access::Write => hull(described, limit),
            Access::Read | Access::Exclusive => hull(described, around(asked, limit)),
        }
    }

    /// True if the node holds the byte before `range`. It then needs no wide grant, which would include the holes that it has just
    /// returned for its other first writes. An isolated grant is still wide, because the table limits their number.
    fn adjoins(self, table: &LayoutTable, node: NodeId, range: ByteRange) -> bool {
        let before = ByteRange::new(range.start.saturating_sub(1), range.start);
        !before.is_empty() && table.holds(node, self.file, before, self.access)
    }
}

/// How a try ended.
enum Tried {
    Granted,
    Again,
    Redirect(&'static str),
    BehindEnd(Attr),
}

/// What mapping came to.
enum Mapped {
    Plan(ByteRange, Plan),
    Again,
    Redirect(&'static str),
}

impl Granter {
    pub(crate) async fn layout_get(&self, call: &Call, get: LayoutGet) -> Result<Done, Fail> {
        let file = csv_proto::file_id(get.file)?;
        let access = if get.extend { Access::Exclusive } else { access_of(get.access)? };
        let end = get.offset.checked_add(get.len.clamp(1, GRANT_BYTES_MAX)).ok_or(Errno::FBIG)?;
        if end > i64::MAX.cast_unsigned() {
            return Err(Errno::FBIG.into());
        }
        let want = Want {
            file,
            offset: get.offset,
            end,
            access,
            extend: get.extend,
            hint: Hint::of(&get),
            shared: get.shared(),
            window: MapWindow::of(&get),
            is_redirected: get.window.is_some_and(|window| window.redirected),
        };
        let done = self.get_until_it_stays(call, want).await;
        if want.extend && !matches!(done, Ok(Done::Sent)) {
            self.settle_ungranted(file);
        }
        done
    }

    async fn get_until_it_stays(&self, call: &Call, want: Want) -> Result<Done, Fail> {
        for _ in 0..TRIES_MAX {
            let order = self.state.lock().mode_order(call.at.node);
            if order.maintenance {
                self.state.phases.maintenance_over().await;
            }
            if order.fs_redirected {
                return Ok(redirect("UserRequest", false));
            }
            if want.is_redirected && self.is_index_full(call.at.node) {
                return Ok(redirect("this node uses too many extents for block-redirected I/O", false));
            }
            match self.try_get(call, want).await? {
                Tried::Granted => return Ok(Done::Sent),
                Tried::Again => {}
                Tried::Redirect(reason) => return Ok(redirect(reason, true)),
                Tried::BehindEnd(attr) => {
                    let reason =
                        format!("the range starts at or past the end of the file ({} bytes)", attr.size);
                    let body = Some(reply::Body::Attr(attr));
                    return Ok(Answer {
                        errno: Errno::NXIO.raw_os_error(),
                        reason,
                        body,
                        ..Answer::default()
                    }
                    .into());
                }
            }
        }
        Err(Fail::new(Errno::AGAIN, "the file kept changing while it was mapped; try again"))
    }

    fn is_index_full(&self, node: NodeId) -> bool {
        let max = self.state.options.limits.indexed_extents_per_session_max;
        self.state.lock().sessions.get(node).is_some_and(|session| session.extents.count() >= max)
    }

    async fn try_get(&self, call: &Call, want: Want) -> Result<Tried, Fail> {
        let node = call.at.node;
        let (mine, tail) = match self.sizes.eof(want.file) {
            Some(eof) => (eof.node == node, Some(eof)),
            None => (false, None),
        };
        if tail.is_some_and(|eof| !mine && (want.extend || want.end > eof.start)) {
            self.sizes.quiet_tail(want.file, node).await?;
        }
        // A pending time does not matter yet, and writing it would wait for the commit of other first writes.
        if self.sizes.pending(want.file).size.is_some() {
            self.sizes.flush(want.file).await?;
        }
        let attr = self.fs.attr(want.file)?;
        if attr.mode & S_IFMT != S_IFREG {
            return Err(Fail::new(Errno::INVAL, "only regular files have layouts"));
        }
        let want = Want { extend: want.extends(attr.size), ..want };
        let asked = if want.extend {
            ByteRange::new(self.fs.block_floor(want.offset).min(self.fs.block_floor(attr.size)), u64::MAX)
        } else {
            let end = self.end_for(want.file, node, attr.size);
            if want.offset >= end {
                return Ok(Tried::BehindEnd(attr));
            }
            self.rounded(ByteRange::new(want.offset, want.end.min(end)), want.access, end)
        };
        let filled = match want.allocate(self, node, asked, attr.size).await {
            Err(MapError::NotGrantable(reason)) => return Ok(Tried::Redirect(reason)),
            other => other?,
        };
        let get = match Mapping::begin(&self.state, call.at, want.file, asked, want.access).await {
            // Discards and unaligned writes fragment a node's layouts, and nothing else would ever join them again.
            Err(Errno::AGAIN) if self.state.lock().layouts.table.is_full(node, want.file) => {
                drop(self.guards.recall(want.file, ByteRange::ALL, None, false).await?);
                return Ok(Tried::Again);
            }
            other => other?,
        };
        if want.access != Access::Read {
            self.holders.take_attr_leases(want.file, node).await;
        }
        let lock = self.state.locks.exclusive(want.file).await;
        let want = Want { window: want.window.including(filled.unwrap_or(asked)), ..want };
        let is_adjoining =
            filled.is_some_and(|filled| want.adjoins(&self.state.lock().layouts.table, node, filled));
        let limit = if is_adjoining { want.window.range.intersect(&get.limit) } else { get.limit };
        match self.map_get(&lock, want, asked, limit, node)? {
            Mapped::Again => Ok(Tried::Again),
            Mapped::Redirect(reason) => Ok(Tried::Redirect(reason)),
            Mapped::Plan(range, plan) => {
                self.guards.block_idle(want.file, range, node).await;
                if get.grant(range, plan) {
                    return Ok(Tried::Granted);
                }
                drop(lock);
                self.await_size(want.file).await.map(|()| Tried::Again)
            }
        }
    }

    /// Waits for an end-of-file right that was recalled. The recall is repeated, because its cause may have been withdrawn.
    async fn await_size(&self, file: FileId) -> Result<(), Fail> {
        let is_recalled = self.state.lock().layouts.file(file).awaits_size();
        if let Some(eof) = self.sizes.eof(file).filter(|_| is_recalled) {
            drop(self.guards.recall(file, ByteRange::new(eof.start, u64::MAX), None, false).await?);
        }
        Ok(())
    }

    /// Where grants to a node end: the one with the end-of-file right may have written behind the size that is known.
    pub(super) fn end_for(&self, file: FileId, node: NodeId, size: u64) -> u64 {
        let eof = self.sizes.eof(file);
        eof.filter(|eof| eof.node == node).map_or(size, |eof| eof.alloc_end.max(size))
    }

    /// An exclusive range is made of whole blocks, because it is for writes that are not; others end with the file.
    fn rounded(&self, range: ByteRange, access: Access, size: u64) -> ByteRange {
        let whole = range.align_out(self.fs.align());
        if access == Access::Exclusive { whole } else { ByteRange::new(whole.start, whole.end.min(size)) }
    }

    /// A get of the end of a file failed: what was made ready for it goes, unless somebody has the right.
    fn settle_ungranted(&self, file: FileId) {
        let core = &mut *self.state.lock();
        core.layouts.update(file, |layout| layout.needs_settling |= layout.eof.is_none());
        core.review(file);
    }

    /// The get has the range; what of it, and around it, is granted.
    fn map_get(
        &self,
        lock: &Exclusive,
        want: Want,
        asked: ByteRange,
        limit: ByteRange,
        node: NodeId,
    ) -> Result<Mapped, Fail> {
        want.allocator(self, node).check_still_writing()?;
        self.sizes.flush_locked(lock, want.file)?;
        self.fs.make_grantable(want.file)?;
        if want.access != Access::Read {
            self.fs.xattrs().drop_capability(want.file)?;
        }
        let Attr { size, nlink, mode, .. } = self.fs.attr(want.file)?;
        let orphan = self.state.lock().opens.file(want.file).is_orphan;
        if nlink == 0 && !orphan {
            return Err(Fail::new(Errno::STALE, "the file was removed in the meantime"));
        }
        let (unsharer, is_written) = (Unsharer::new(&self.snapshots, want.file), want.access != Access::Read);
        let mapped = if is_written && !unsharer.is_private(want.private(size))? {
            Ok(Mapped::Again)
        } else if want.extend {
            self.map_tail(want, asked, limit, size, node)
        } else {
            self.map_inside(want, asked, limit, size, node)
        };
        match mapped {
            Ok(Mapped::Plan(range, plan)) => {
                // Also for reading: the node may hold an older right to write in this range, and the new map applies to it.
                if want.extend
                    || plan.extents.iter().any(|extent| extent.lun_offset.is_some() && !extent.is_shared)
                {
                    self.fs.reflinks().commit_sharing(want.file)?;
                }
                let plan = Plan {
                    set_id: mode & SET_ID_BITS != 0,
                    is_never_shared: self.fs.reflinks().history(want.file)?.is_none(),
                    is_indexed: want.is_redirected,
                    ..plan
                };
                Ok(Mapped::Plan(range, plan))
            }
            Ok(mapped) => Ok(mapped),
            Err(MapError::NotGrantable(reason)) => Ok(Mapped::Redirect(reason)),
            Err(MapError::Errno(errno)) => Err(errno.into()),
        }
    }

    fn map_inside(
        &self,
        want: Want,
        asked: ByteRange,
        limit: ByteRange,
        size: u64,
        node: NodeId,
    ) -> Result<Mapped, MapError> {
        let end = self.end_for(want.file, node, size);
        if want.offset >= end {
            return Ok(Mapped::Again);
        }
        let end = if want.access == Access::Exclusive { self.fs.block_ceil(end) } else { end };
        let inside = ByteRange::new(0, end);
        let asked = asked.intersect(&inside);
        if want.access != Access::Read && want.allocator(self, node).has_holes(asked)? {
            return Ok(Mapped::Again);
        }
        let limit = limit.intersect(&inside);
        let extents = match want.map(self, asked, limit) {
            Err(MapError::NotGrantable(_)) if limit != asked => want.map(self, asked, asked)?,
            other => other?,
        };
        Ok(Mapped::Plan(want.range(&extents, asked, limit), Plan { extents, size, ..Plan::default() }))
    }

    /// The end-of-file right: the size is journaled, then space behind it is made, then it is granted.
    fn map_tail(
        &self,
        want: Want,
        asked: ByteRange,
        limit: ByteRange,
        size: u64,
        node: NodeId,
    ) -> Result<Mapped, MapError> {
        let allocator = want.allocator(self, node);
        if asked.start > self.fs.block_floor(size) || !want.extends(size) || !allocator.is_tail_prepared()? {
            return Ok(Mapped::Again);
        }
        self.writers.note_tail(want.file, node)?;
        let from = self.fs.block_floor(want.offset);
        let alloc_end = allocator.extend(ByteRange::new(from, want.end), size)?;
        let tail = ByteRange::new(from, alloc_end);
        let limit =
            around(ByteRange::new(asked.start, alloc_end), limit.intersect(&ByteRange::new(0, alloc_end)));
        let extents = want.map(self, tail, limit)?;
        let start = want.range(&extents, tail, limit).start.min(asked.start);
        // The grant's own number is known when it is made.
        let eof = Eof { node, start: asked.start, alloc_end, since_seq: 0 };
        Ok(Mapped::Plan(
            ByteRange::new(start, u64::MAX),
            Plan { extents, size, eof: Some(eof), ..Plan::default() },
        ))
    }
}

/// `asked` and what lies around it in `limit`: all of that when it is not too much, else a part of it.
fn around(asked: ByteRange, limit: ByteRange) -> ByteRange {
    hull(
        asked,
        if limit.len() <= GRANT_BYTES_MAX {
            limit
        } else {
            asked.align_out(GRANT_BYTES_MAX).intersect(&limit)
        },
    )
}

fn redirect(reason: &str, permanent: bool) -> Done {
    let body = Some(reply::Body::Redirect(Redirect { reason: reason.to_owned(), permanent }));
    Answer { reason: reason.to_owned(), body, ..Answer::default() }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_of_a_huge_range_stays_near_the_request() {
        let limit = ByteRange::new(0, 10 << 30);
        let got = around(ByteRange::new(5 << 30, (5 << 30) + 4096), limit);
        assert_eq!(got, ByteRange::new(5 << 30, 6 << 30));
        assert_eq!(around(ByteRange::new(0, 1), ByteRange::new(0, 1 << 20)), ByteRange::new(0, 1 << 20));
    }
}
