//! Pages of mappings that programs have changed and the kernel writes back. Of each page only the bytes that
//! were changed go into the file ([`crate::client::mapped`] says why), and none of them makes it longer.

use super::{Blocks, COLLISION_CHECK, Moved, ROUNDS_MAX, Step, Way, WriteAt};
use crate::client::VolumeClient;
use crate::client::channel::Caller;
use crate::client::inode::Inode;
use crate::client::layouts::Need;
use crate::client::mapped::{changed, merge};
use crate::client::reach::Spot;
use csv_layout::Access;
use csv_layout::cache::Outcome;
use csv_types::{ByteRange, FS_BLOCK_BYTES};
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Memory for pages that the kernel was shown, of all files, in pages; beyond it the kernel is asked to drop
/// a file's pages.
const MAPPED_PAGES_MAX: isize = (512 << 20) / 4096;

/// What a program has changed.
#[derive(Debug, Clone, Copy)]
struct Change<'a> {
    offset: u64,
    shown: &'a [u8],
    data: &'a [u8],
}

impl Change<'_> {
    fn range(&self) -> ByteRange {
        ByteRange::at(self.offset, self.data.len() as u64)
    }
}

impl VolumeClient {
    /// Notes what the kernel is shown of a file that programs may change through a mapping. Before it is
    /// shown: the page may come back at once.
    pub(crate) fn show_pages(&self, inode: &Inode, offset: u64, len: usize, data: &[u8]) {
        let taken = inode.mapped.lock().show(offset, len, data);
        if self.mapped_pages.fetch_add(taken, Ordering::Relaxed) + taken > MAPPED_PAGES_MAX {
            self.pages_stale(inode, ByteRange::ALL);
        }
    }

    /// The kernel was asked to drop what it had of a file at a moment. It keeps a page that a program changes
    /// just then, so what was shown is forgotten only where no program is left, or where it takes too much
    /// memory.
    pub(crate) fn pages_dropped(&self, inode: &Inode, range: ByteRange, before: u64) {
        if range != ByteRange::ALL {
            return;
        }
        if !self.is_open_here(inode) || self.mapped_pages.load(Ordering::Relaxed) > MAPPED_PAGES_MAX {
            self.forget_pages(inode, before);
        }
    }

    /// Forgets what the kernel was shown of a file before a moment.
    pub(crate) fn forget_pages(&self, inode: &Inode, before: u64) {
        let taken = inode.mapped.lock().forget(before);
        self.mapped_pages.fetch_add(taken, Ordering::Relaxed);
    }

    /// The kernel reads pages to keep them. Has anything to be seen to then? A program that opened the file
    /// with `O_DIRECT` and has taken that flag off again reads pages that nobody would drop for it.
    pub(crate) fn pages_matter(&self, inode: &Inode, handle: u64) -> bool {
        inode.may_be_mapped.load(Ordering::Relaxed) || self.reads_directly(handle)
    }

    /// The kernel has been answered such a read.
    pub(crate) fn pages_read(&self, inode: &Inode, handle: u64) {
        if self.reads_directly(handle) {
            self.pages_stale(inode, ByteRange::ALL);
        }
    }

    pub(super) fn reads_directly(&self, handle: u64) -> bool {
        const O_DIRECT: u32 = libc::O_DIRECT.cast_unsigned();
        self.handles.lock().get(&handle).is_some_and(|open| open.flags & O_DIRECT != 0)
    }

    /// Writes what programs have changed in these pages, which the kernel writes back.
    ///
    /// # Errors
    /// The errno for msync(2) or fsync(2).
    pub(crate) fn write_pages(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), Errno> {
        self.write_changes(inode, offset, data, |change| self.merge(caller, inode, change))
    }

    /// As [`VolumeClient::write_pages`], where nobody has to be asked for it. False when nothing is done.
    pub(crate) fn write_pages_held(&self, inode: &Arc<Inode>, offset: u64, data: &[u8]) -> bool {
        let is_known = offset + data.len() as u64 <= inode.io.lock().known_size;
        let merge = |change: Change<'_>| match self.merge_held(inode, change.range(), change) {
            Ok(Some(Step::Done(()))) => Ok(()),
            Ok(_) => Err(Errno::AGAIN),
            Err(errno) => Err(errno),
        };
        let may_write = is_known && self.modes.is_direct() && !self.has_doubts();
        may_write && self.write_changes(inode, offset, data, merge).is_ok()
    }

    fn write_changes(
        &self,
        inode: &Inode,
        offset: u64,
        data: &[u8],
        merge: impl FnOnce(Change<'_>) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let shown = inode.mapped.lock().shown(offset, data);
        if let Some(part) = changed(&shown, data) {
            let offset = offset + part.start as u64;
            merge(Change { offset, shown: &shown[part.clone()], data: &data[part] })?;
        }
        self.show_pages(inode, offset, data.len(), data);
        Ok(())
    }

    fn merge(&self, caller: Caller, inode: &Arc<Inode>, change: Change<'_>) -> Result<(), Errno> {
        self.chan.settle(caller, inode.file)?;
        let mut deadline = Instant::now() + self.op_timeout;
        let (mut failed, mut rounds) = (0, 0);
        while rounds < ROUNDS_MAX {
            let way = self.next_way(caller, &mut deadline)?;
            if self.lost.bars_write(caller, inode.file) {
                return Err(Errno::IO);
            }
            if way != Way::Blocks || inode.io.lock().is_redirected() {
                break;
            }
            // Whoever cut the file meanwhile has cut off the rest of the page too.
            let Some(range) = self.readable(caller, inode, change.offset, change.data.len())? else {
                return Ok(());
            };
            match self.merge_held(inode, range, change)? {
                Some(Step::Done(())) => return Ok(()),
                Some(Step::Waited) if self.attached.has(inode.file) => break,
                Some(Step::Waited) => deadline = Instant::now() + self.op_timeout,
                Some(Step::Again) => rounds += 1,
                Some(Step::Failed) => self.failed_again(inode, &mut failed)?,
                None => {
                    rounds += 1;
                    inode.io.lock().prealloc.missed(range);
                    self.get_layout(caller, inode, Need::new(range, Access::Exclusive))?;
                }
            }
        }
        self.merge_through_fs(caller, inode, change)
    }

    /// Merges what lies in `range`; `None` when that is not held.
    fn merge_held(
        &self,
        inode: &Arc<Inode>,
        range: ByteRange,
        change: Change<'_>,
    ) -> Result<Option<Step<()>>, Errno> {
        let mut segments = Vec::new();
        let mut io = self.lock_for_io(inode);
        let outcome = match self.lease_alive() {
            true => io.cache.begin_change(range, FS_BLOCK_BYTES, &mut segments),
            false => Outcome::Miss,
        };
        if outcome == Outcome::Busy {
            inode.io_ended.wait_for(&mut io, COLLISION_CHECK);
        }
        drop(io);
        match outcome {
            Outcome::Hit(token) | Outcome::HitRmw(token) => {
                let done =
                    self.write_segments(inode, range, change.data, &segments, |blocks, spot, piece| {
                        let at = usize::try_from(spot.offset - change.offset).map_err(|_| Errno::INVAL)?;
                        self.merge_blocks(blocks, spot, &change.shown[at..at + piece.len()], piece)
                    });
                self.written(inode, token, range, done, None).map(Some)
            }
            Outcome::Busy => Ok(Some(Step::Waited)),
            Outcome::Miss => Ok(None),
        }
    }

    fn merge_blocks(&self, blocks: &Blocks, spot: Spot, shown: &[u8], data: &[u8]) -> Result<Moved, Errno> {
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

    /// Nobody holds the range for this: what another node changes in the same pages between the read and the
    /// write is lost.
    fn merge_through_fs(&self, caller: Caller, inode: &Arc<Inode>, change: Change<'_>) -> Result<(), Errno> {
        let mut now = self.read_through_fs(caller, inode, change.offset, change.data.len())?;
        merge(&mut now, change.shown, change.data);
        if now.is_empty() {
            return Ok(());
        }
        let write =
            WriteAt { offset: change.offset, data: &now, append: false, kill_setid: false, for_other: false };
        self.write_through_fs(caller, inode, write)
    }
}
