//! Writing.

use super::{
    COLLISION_CHECK, IO_BYTES_MAX, ROUNDS_MAX, SMALL_WRITE_MAX, Services, WRITTEN_ONCE_BYTES_MIN, WriteAt,
};
use crate::client::cache::attrs::{Attributes, attr_of, knows_better, leased_attr};
use crate::client::cache::delegations::{Delegations, Ticket, allows_gathering, is_small};
use crate::client::cache::kernel::KernelCache;
use crate::client::cache::meta::MetaCache;
use crate::client::channel::unanswered::SENT_AGAIN;
use crate::client::channel::{Caller, Channel};
use crate::client::inode::requests::Need;
use crate::client::inode::{FileIo, Inode};
use crate::client::io::blocks::BlockIo;
use crate::client::io::path::LunPath;
use crate::client::io::redirector::Redirector;
use crate::client::io::{Moved, Step, Way};
use crate::client::layouts::LayoutClient;
use crate::client::open::OpenFiles;
use crate::client::state::attached::Attached;
use crate::client::state::lease::SessionLease;
use crate::client::state::{Base, Counts, count};
use crate::programs;
use csv_layout::Access;
use csv_layout::cache::{IoToken, Outcome, Segment};
use csv_proto as proto;
use csv_smb::jobs::NotDone;
use csv_types::{ByteRange, FS_BLOCK_BYTES};
use parking_lot::MutexGuard;
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// After so many small bytes written, a layout is asked for.
const SMALL_WRITTEN_MAX: u64 = 256 << 10;
/// A small write to another node's coordinator counts as so many bytes, however short it is: it waits for the
/// LUN there (decisions 014 and 056), and a layout costs as much as some of them.
const COMMIT_AS_BYTES: u64 = SMALL_WRITTEN_MAX / 4;

#[derive(Debug)]
pub(crate) struct Writer {
    chan: Arc<Channel>,
    attached: Arc<Attached>,
    counts: Arc<Counts>,
    lease: Arc<SessionLease>,
    meta: Arc<MetaCache>,
    kernel: Arc<KernelCache>,
    attrs: Arc<Attributes>,
    delegations: Arc<Delegations>,
    files: Arc<OpenFiles>,
    path: Arc<LunPath>,
    redirector: Arc<Redirector>,
    blocks: Arc<BlockIo>,
    layouts: Arc<LayoutClient>,
}

impl Writer {
    pub(crate) fn new(base: &Base, lower: &Services) -> Arc<Writer> {
        Arc::new(Writer {
            chan: base.chan.clone(),
            attached: base.attached.clone(),
            counts: base.counts.clone(),
            lease: base.lease.clone(),
            meta: lower.meta.clone(),
            kernel: lower.kernel.clone(),
            attrs: lower.attrs.clone(),
            delegations: lower.delegations.clone(),
            files: lower.files.clone(),
            path: lower.path.clone(),
            redirector: lower.redirector.clone(),
            blocks: lower.blocks.clone(),
            layouts: lower.layouts.clone(),
        })
    }

    /// Writes all of the data.
    ///
    /// # Errors
    /// The errno for the application; nothing is known about what was written then, as after a failed write(2).
    pub(crate) fn write(&self, caller: Caller, inode: &Arc<Inode>, write: WriteAt<'_>) -> Result<(), Errno> {
        if write.append && caller.request & SENT_AGAIN != 0 && inode.io.lock().has_appended(caller.request) {
            return Ok(());
        }
        if !caller.bound {
            self.chan.settle(caller, inode.file)?;
        }
        if write.append && self.chan.unanswered.has_sent_write(caller.request) {
            return self.write_by_call(caller, inode, write);
        }
        let mut deadline = Instant::now() + self.chan.timeout(caller);
        let (mut failed, mut rounds) = (0, 0);
        while rounds < ROUNDS_MAX {
            // The grant of the last round may have told of them.
            if write.kill_setid && inode.setid.load(Ordering::Relaxed) {
                self.kill_setid(caller, inode)?;
            }
            let way = self.blocks.next_route(caller, &mut deadline)?;
            // A lock may have been lost while this waited.
            if self.files.lost.bars_write(caller, inode.file) {
                return Err(Errno::IO);
            }
            match way {
                Way::Blocks => {}
                Way::Fs => return self.write_through_fs(caller, inode, write),
                Way::Call => break,
            }
            match self.write_round(caller, inode, write)? {
                Step::Done(()) => return Ok(()),
                Step::Again => rounds += 1,
                Step::Waited => deadline = Instant::now() + self.chan.timeout(caller),
                Step::Failed => self.blocks.failed_again(inode, &mut failed)?,
                Step::Overdue => return self.write_through_fs(caller, inode, write),
            }
        }
        self.write_by_call(caller, inode, write)
    }

    pub(crate) fn write_round(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        write: WriteAt<'_>,
    ) -> Result<Step<()>, Errno> {
        let mut segments = Vec::new();
        let len = write.data.len() as u64;
        let is_attached = self.attached.has(inode.file);
        let (range, outcome) = {
            let mut io = self.layouts.lock_for_io(inode);
            if io.is_redirected() {
                drop(io);
                return self.write_through_fs(caller, inode, write).map(Step::Done);
            }
            let alive = self.lease.is_alive();
            let offset = match io.cache.eof() {
                Some(eof) if write.append && alive => eof.size,
                Some(_) | None if write.append => {
                    drop(io);
                    return self.write_by_call(caller, inode, write).map(Step::Done);
                }
                Some(_) | None => write.offset,
            };
            let range = ByteRange::at(offset, len);
            if write.for_other && !io.overwrites(range, FS_BLOCK_BYTES) {
                drop(io);
                return self.write_by_call(caller, inode, write).map(Step::Done);
            }
            let outcome = match alive {
                true => io.cache.begin_write(range, FS_BLOCK_BYTES, &mut segments),
                false => Outcome::Miss,
            };
            if outcome == Outcome::Busy && !is_attached {
                return Ok(self.wait_for_blocks(inode, &mut io, write));
            }
            (range, outcome)
        };
        let append = write.append.then_some(caller.request);
        match outcome {
            Outcome::Hit(token) => self.write_held(inode, token, range, write.data, &segments, append),
            Outcome::HitRmw(token) => {
                self.write_unaligned(inode, token, range, write.data, &segments, append)
            }
            // A direct table counts as a write that lasts until it is recalled.
            Outcome::Busy => self.write_by_call(caller, inode, write).map(Step::Done),
            Outcome::Miss => self.write_missed(caller, inode, range, write),
        }
    }

    /// Waits for a write that has some of the same blocks, and that may write these bytes too.
    fn wait_for_blocks(
        &self,
        inode: &Inode,
        io: &mut MutexGuard<'_, FileIo>,
        write: WriteAt<'_>,
    ) -> Step<()> {
        let is_partial = !write.append && (write.data.len() as u64) < FS_BLOCK_BYTES;
        let queued = is_partial.then(|| io.sectors.add(write.offset, write.data));
        inode.io_ended.wait_for(io, COLLISION_CHECK);
        if let Some(id) = queued {
            inode.io_ended.wait_while(io, |io| io.sectors.is_in_flight(id));
            if io.sectors.remove(id) {
                self.blocks.count_write();
                return Step::Done(());
            }
        }
        // Going through the coordinator would recall the block, and get this node fenced if the LUN is only slow.
        Step::Waited
    }

    pub(crate) fn write_missed(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        range: ByteRange,
        write: WriteAt<'_>,
    ) -> Result<Step<()>, Errno> {
        let whole = range.is_aligned(FS_BLOCK_BYTES);
        if self.is_written_once(inode, range, write) {
            self.layouts.return_early(inode, range);
            return self.send_write(caller, inode, write, true).map(Step::Done);
        }
        let (small, extend, is_in_run) = {
            let mut io = inode.io.lock();
            let extend = range.end > io.known_size;
            let small = !write.for_other
                && write.data.len() <= SMALL_WRITE_MAX
                && io.small_written < SMALL_WRITTEN_MAX
                && (extend || io.cache.is_empty() && !whole);
            if small {
                io.small_written +=
                    if self.path.is_coordinator() { write.data.len() as u64 } else { COMMIT_AS_BYTES };
            }
            io.prealloc.missed(range);
            (small, extend, io.prealloc.is_in_run(range))
        };
        if small {
            return self.write_by_call(caller, inode, write).map(Step::Done);
        }
        let is_guest_disk = self.writes_guest_disk(caller);
        inode.io.lock().requests.is_guest_disk = is_guest_disk;
        let access = if whole && !extend { Access::Write } else { Access::Exclusive };
        let request = || self.layouts.get_layout(caller, inode, Need { extend, ..Need::new(range, access) });
        if extend || is_in_run { self.layouts.get_space(caller, inode, request) } else { request() }?;
        Ok(Step::Again)
    }

    /// On the coordinator, data goes through its file anyway. A large first write therefore needs no zeros before it.
    fn is_written_once(&self, inode: &Inode, range: ByteRange, write: WriteAt<'_>) -> bool {
        let has_hole = |owner: Arc<csv_coordinator::Coordinator>| {
            let map = owner.fs().space().map(inode.file, range);
            map.is_ok_and(|extents| extents.iter().any(|extent| extent.lun_offset.is_none()))
        };
        range.len() >= WRITTEN_ONCE_BYTES_MIN
            && range.is_aligned(FS_BLOCK_BYTES)
            && !write.append
            && self.path.reach.owner().is_some_and(has_hole)
    }

    /// Decides only how space is allocated, so a wrong answer costs some space or some fragmentation. Proxmox VE turns QEMU's locks
    /// off, and `cache=writeback` does not use `O_DIRECT`, so any one sign is enough.
    fn writes_guest_disk(&self, caller: Caller) -> bool {
        self.files.reads_directly(caller.handle)
            || self.chan.guests.contains(caller.handle)
            || programs::is_qemu(caller.pid)
    }

    pub(crate) fn write_held(
        &self,
        inode: &Arc<Inode>,
        token: IoToken,
        range: ByteRange,
        data: &[u8],
        segments: &[Segment],
        append: Option<u64>,
    ) -> Result<Step<()>, Errno> {
        if self.blocks.scatter(inode, segments, &self.counts.direct_write_bytes, |io| io.write(data)) {
            return self.written(inode, token, range, Ok(Moved::Done), append);
        }
        let done = self.blocks.write_segments(inode, range, data, segments, |blocks, spot, piece| {
            self.blocks.write_blocks(blocks, spot, piece)
        });
        self.written(inode, token, range, done, append)
    }

    /// Ends a write under a layout; `done` tells what became of it, `append` is as for `LayoutClient::end_io_of`.
    pub(crate) fn written(
        &self,
        inode: &Arc<Inode>,
        token: IoToken,
        range: ByteRange,
        done: Result<Moved, Errno>,
        append: Option<u64>,
    ) -> Result<Step<()>, Errno> {
        let is_on_lun = done == Ok(Moved::Done);
        if self.layouts.end_io_of(inode, token, is_on_lun, append) {
            self.blocks.count_write();
            inode.io.lock().prealloc.wrote(range.end);
        } else if is_on_lun {
            return Ok(Step::Again);
        }
        Ok(done?.step(()))
    }

    /// Read-modify-write under an exclusive grant. The segments name the exact bytes; extents are whole file-system
    /// blocks, so the blocks around a segment belong to the same extent.
    pub(crate) fn write_unaligned(
        &self,
        inode: &Arc<Inode>,
        token: IoToken,
        range: ByteRange,
        data: &[u8],
        segments: &[Segment],
        append: Option<u64>,
    ) -> Result<Step<()>, Errno> {
        let mut combined = Vec::new();
        let done = self.blocks.write_segments(inode, range, data, segments, |blocks, spot, piece| {
            self.blocks.change_blocks(blocks, spot, piece, |offset, buf| {
                let mut io = inode.io.lock();
                let size = io.size();
                combined.extend(io.sectors.apply(offset, buf, size));
            })
        });
        if !combined.is_empty() {
            let (mut io, is_written) = (inode.io.lock(), done == Ok(Moved::Done));
            if is_written {
                // A flush may follow their replies before this write has ended.
                self.layouts.note_written(inode, &mut io);
            }
            io.sectors.finish(&combined, is_written);
        }
        self.written(inode, token, range, done, append)
    }

    /// Through the control protocol, in pieces that fit a message. A short append is one piece or none.
    pub(crate) fn write_by_call(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        write: WriteAt<'_>,
    ) -> Result<(), Errno> {
        self.send_write(caller, inode, write, false)
    }

    fn send_write(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        write: WriteAt<'_>,
        direct: bool,
    ) -> Result<(), Errno> {
        let mut done = 0;
        for piece in write.data.chunks(IO_BYTES_MAX) {
            let ticket = self.delegation_ticket(caller, inode, write);
            let data = if direct {
                let mut aligned = self.blocks.bufs.get(piece.len());
                aligned.copy_from_slice(piece);
                bytes::Bytes::from_owner(aligned)
            } else {
                bytes::Bytes::copy_from_slice(piece)
            };
            let op = Op::Write(proto::Write {
                file: Some(inode.file.into()),
                offset: write.offset + done,
                data,
                direct,
                append: write.append,
                kill_suidgid: write.kill_setid,
                delegate_to: ticket.map_or(0, |_| caller.handle),
                ..proto::Write::default()
            });
            let asked = self.meta.ask();
            let reply = self.layouts.change_data(caller, inode, op)?;
            self.attrs.got_written(inode, asked, &reply);
            done += piece.len() as u64;
            count(&self.counts.control_writes, 1);
            let mut io = inode.io.lock();
            match reply.body {
                Some(Body::Count(proto::Count { attr: Some(attr), .. })) => {
                    io.known_size = attr.size;
                    // The kernel took this write to end elsewhere.
                    if write.append && attr.size != write.offset + done {
                        self.kernel.size_stale(inode);
                    }
                }
                Some(_) | None => io.known_size = io.known_size.max(write.offset + done),
            }
            io.prealloc.wrote(write.offset + done);
            drop(io);
            if let Some((ticket, attr)) =
                ticket.zip(leased_attr(&reply)).filter(|_| reply.is_delegated && !knows_better(inode))
            {
                self.delegations.granted(ticket, inode, caller.handle, attr);
            }
        }
        Ok(())
    }

    /// A small append through a file's only handle requests a write delegation for those that follow.
    fn delegation_ticket(&self, caller: Caller, inode: &Inode, write: WriteAt<'_>) -> Option<Ticket> {
        let size = inode.io.lock().size();
        let is_wanted = (write.append || write.offset == size)
            && is_small(size, write.data.len() as u64)
            && !self.path.is_coordinator()
            && self.files.flags(caller.handle).is_some_and(allows_gathering)
            && inode.pages.lock().handles().all == 1;
        self.delegations.ticket().filter(|_| is_wanted)
    }

    pub(crate) fn write_through_fs(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        write: WriteAt<'_>,
    ) -> Result<(), Errno> {
        // Only a call can append. Gathered data would arrive as the coordinator's own write, and wait for its own delegation.
        if self.path.is_coordinator() || write.append || caller.tenure != 0 {
            return self.write_by_call(caller, inode, write);
        }
        let deadline = Instant::now() + self.chan.timeout(caller);
        loop {
            self.redirector.await_right(caller)?;
            // The target may belong to a new session, whose reclaim decides whether the caller may still write.
            let target = self.redirector.target(Some(inode.file));
            self.path.wait_for_reclaim(caller)?;
            if self.files.lost.bars_write(caller, inode.file) {
                return Err(Errno::IO);
            }
            let send = |transport| self.redirector.write(&transport, &target, write.offset, write.data);
            match self.redirector.transport().map(send) {
                Some(Ok(())) => break,
                // A refusal can have many causes, such as a full volume. The call returns the exact error.
                Some(Err(NotDone::Rejected)) | None => return self.write_by_call(caller, inode, write),
                Some(Err(NotDone::Unknown)) => self.redirector.pause_before_retry(caller, deadline)?,
            }
        }
        self.layouts.redirected(inode, false, Some(write.offset + write.data.len() as u64));
        Ok(())
    }

    /// Clears set-id bits because of a write by someone who may not keep them. As in Linux, set-group-id without
    /// group execute stays if the writer is in the file's group.
    pub(crate) fn kill_setid(&self, caller: Caller, inode: &Inode) -> Result<(), Errno> {
        let kill = |kill_sgid| {
            let file = Some(inode.file.into());
            let op = proto::SetAttr { file, kill_suidgid: true, kill_sgid, ..proto::SetAttr::default() };
            attr_of(&self.chan.call(caller, Op::Setattr(op))?)
        };
        let has_sgid = |attr: &proto::Attr| attr.mode & libc::S_ISGID != 0;
        let is_member =
            |attr: &proto::Attr| attr.gid == caller.gid || programs::is_in_group(caller.pid, attr.gid);
        // Before the call: bits that are set after it come back with the next grant.
        inode.setid.store(false, Ordering::Relaxed);
        let left = kill(false)
            .and_then(|attr| if has_sgid(&attr) && !is_member(&attr) { kill(true) } else { Ok(attr) });
        inode.setid.fetch_or(left.as_ref().map_or(true, has_sgid), Ordering::Relaxed);
        self.meta.changed(inode.file);
        left.map(drop)
    }
}
