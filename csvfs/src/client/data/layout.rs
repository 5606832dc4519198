//! Asking for layouts, and what a grant looks like on the wire.

use crate::client::channel::Caller;
use crate::client::inode::{FileIo, Inode};
use crate::client::preallocation::Ahead;
use crate::client::{VolumeClient, count};
use csv_layout::{Access, Extent};
use csv_proto as proto;
use csv_types::{ByteRange, LunOffset};
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a file that cannot be lent is left alone before the next try.
const REDIRECT_HOLD: Duration = Duration::from_secs(5);
/// Pause before a layout is asked for again when the coordinator has too many such requests for the file.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// An early request names this much of a hole, so that large writes do not span two allocations. The coordinator adds the rest.
const HOLE_BYTES: u64 = 1 << 20;

impl VolumeClient {
    /// Asks for a layout. The grant is taken into the cache by the receiving thread, in order with recalls.
    pub(crate) fn get_layout(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        range: ByteRange,
        access: Access,
        extend: bool,
    ) -> Result<(), Errno> {
        self.request_layout(caller, inode, layout_get(inode, range, access, extend))
    }

    /// As [`VolumeClient::get_layout`] for writing, but blocks that the file shares stay shared, and so cannot be written.
    pub(crate) fn get_layout_as_is(&self, inode: &Arc<Inode>, range: ByteRange) -> Result<(), Errno> {
        let get = layout_get(inode, range, Access::Write, false);
        self.request_layout(
            Caller::default(),
            inode,
            proto::LayoutGet { shared: proto::SharedBlocks::Keep.into(), ..get },
        )
    }

    /// Returns a hole that is about to be filled. Otherwise the coordinator would have to recall it first. Mapped pages need no
    /// invalidation, because the kernel drops those of the write that follows.
    pub(super) fn return_hole(&self, inode: &Inode, range: ByteRange) {
        let (mut io, mut returns) = (inode.io.lock(), Vec::new());
        if !io.cache.holds_hole(range) {
            return;
        }
        io.cache.give_back(range, &mut returns);
        // Nothing was written in a hole, so the time of the last write goes with a later return.
        returns.iter().for_each(|back| self.send_return(inode.file, back, None));
    }

    fn request_layout(&self, caller: Caller, inode: &Arc<Inode>, get: proto::LayoutGet) -> Result<(), Errno> {
        let (access, op) = (access_of(get.access), Op::LayoutGet(get));
        let (receiver, book) = (inode.clone(), self.book.clone());
        let on_reply = Box::new(move |reply: &proto::Reply, _| {
            let mut io = receiver.io.lock();
            receiver.take_layout_reply(&mut io, reply);
            io.note(&book, receiver.file);
        });
        inode.io.lock().yielding.asks();
        let outcome = self.chan.call_with(caller, op, Some(on_reply), self.op_timeout);
        inode.io.lock().yielding.answered();
        match outcome {
            Ok(_) => {
                count(&self.counts.layouts_granted, 1);
                if access != Access::Read {
                    self.meta.changed(inode.file);
                }
                Ok(())
            }
            // The range lies behind the end of the file now; the caller looks at the new size.
            Err(Errno::NXIO) => Ok(()),
            // Too many ask for this file at once: the caller looks again.
            Err(Errno::AGAIN) => {
                std::thread::sleep(BUSY_PAUSE);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Requests space with `request`, or waits for the reply to an outstanding request. Several writes of one sequential writer
    /// arrive here together, and each would otherwise get an allocation and a commit of its own.
    ///
    /// # Errors
    /// As [`VolumeClient::get_layout`]; EINTR.
    pub(super) fn get_space(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        request: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let others = inode.io.lock().prealloc.begin_request();
        if let Some(seen) = others {
            return self.wait_asked(caller, inode, seen);
        }
        let outcome = request();
        self.asked(inode);
        self.closed(inode);
        outcome
    }

    /// No program has the file open here any more: space that was made ahead of its writer goes back.
    ///
    /// Not while more is asked for: the answer could put the right back with the size of before. And not with a size that
    /// the coordinator was not told, which would be lost with a broken link; the commit comes here again.
    pub(crate) fn closed(&self, inode: &Inode) {
        let mut io = inode.io.lock();
        let Some(eof) = io.cache.eof().filter(|eof| !eof.dirty && !io.prealloc.is_requested()) else {
            return;
        };
        if !self.chan.is_open() || self.is_open_here(inode) {
            return;
        }
        let mut returns = Vec::new();
        io.cache.give_back(ByteRange::new(eof.size, u64::MAX), &mut returns);
        io.prealloc.reset();
        self.send_returns(inode.file, &mut io, &returns);
    }

    /// The request for space is answered, and so far nobody else asks: the next one may.
    fn asked(&self, inode: &Inode) {
        inode.io.lock().prealloc.end_request();
        self.modes.wake();
    }

    /// Waits for the next answer after `seen`; ends at the latest with the time-out of the request that is under way.
    fn wait_asked(&self, caller: Caller, inode: &Inode, seen: u64) -> Result<(), Errno> {
        let killed = std::cell::Cell::new(false);
        self.modes.wait_change(self.modes.kind(), || {
            killed.set(killed.get() || self.chan.is_killed(caller));
            killed.get() || inode.io.lock().prealloc.requests_ended() != seen
        });
        if killed.get() { Err(Errno::INTR) } else { Ok(()) }
    }

    /// Called before a write up to `end`: requests more space early if little is left after it.
    pub(crate) fn keep_ahead(self: &Arc<Self>, inode: &Arc<Inode>, end: u64) {
        let mut io = inode.io.lock();
        let eof = io.cache.eof();
        let from = io.prealloc.begin_early_request(eof, end);
        drop(io);
        from.into_iter().for_each(|from| self.ask_ahead(inode, Ahead::End(from)));
    }

    /// Requests space that a writer will soon need, without waiting for the reply.
    pub(crate) fn ask_ahead(self: &Arc<Self>, inode: &Arc<Inode>, ahead: Ahead) {
        let get = match ahead {
            Ahead::End(from) => layout_get(inode, ByteRange::at(from, 1), Access::Exclusive, true),
            Ahead::Hole(from) => layout_get(inode, ByteRange::at(from, HOLE_BYTES), Access::Write, false),
        };
        let get = proto::LayoutGet { ahead: true, ..get };
        let want_ahead_bytes = get.want_ahead_bytes;
        let (client, receiver) = (self.clone(), inode.clone());
        let done = Box::new(move |outcome: Result<proto::Reply, Errno>| {
            {
                let mut io = receiver.io.lock();
                if let Ok(reply) = &outcome {
                    receiver.take_layout_reply(&mut io, reply);
                    io.note(&client.book, receiver.file);
                }
                // What went wrong the writer finds out when it asks itself.
                let got_little = match ahead {
                    Ahead::End(from) => {
                        io.cache.eof().map_or(0, |eof| eof.alloc_end.saturating_sub(from))
                            < want_ahead_bytes / 2
                    }
                    Ahead::Hole(from) => io.cache.first_hole(ByteRange::at(from, 1)).is_some(),
                };
                io.prealloc.set_refused(outcome.is_err() || got_little);
                io.yielding.answered();
            }
            if outcome.is_ok_and(|reply| reply.errno == 0) {
                count(&client.counts.layouts_granted, 1);
                client.meta.changed(receiver.file);
            }
            client.asked(&receiver);
            client.closed(&receiver);
        });
        inode.io.lock().yielding.asks();
        if self.chan.start(Caller::default(), Op::LayoutGet(get), done).is_err() {
            inode.io.lock().yielding.answered();
            self.asked(inode);
        }
    }
}

fn layout_get(inode: &Inode, range: ByteRange, access: Access, extend: bool) -> proto::LayoutGet {
    proto::LayoutGet {
        file: Some(inode.file.into()),
        offset: range.start,
        len: range.len(),
        access: wire_access(access).into(),
        extend,
        want_ahead_bytes: inode.io.lock().prealloc.ahead_bytes(),
        ahead: false,
        shared: proto::SharedBlocks::Unshare.into(),
    }
}

fn wire_access(access: Access) -> proto::Access {
    match access {
        Access::Read => proto::Access::Read,
        Access::Write => proto::Access::Write,
        Access::Exclusive => proto::Access::Exclusive,
    }
}

fn access_of(wire: i32) -> Access {
    match proto::Access::try_from(wire) {
        Ok(proto::Access::Exclusive) => Access::Exclusive,
        Ok(proto::Access::Write) => Access::Write,
        // A coordinator that knows more kinds than this node gives at least the right to read.
        Ok(proto::Access::Read) | Err(_) => Access::Read,
    }
}

impl Inode {
    /// What the answer to a request for a layout says.
    fn take_layout_reply(&self, io: &mut FileIo, reply: &proto::Reply) {
        match &reply.body {
            Some(Body::Grant(grant)) => {
                self.setid.fetch_or(grant.set_id, Ordering::Relaxed);
                io.take_grant(grant);
            }
            Some(Body::Redirect(_)) => io.redirected_until = Some(Instant::now() + REDIRECT_HOLD),
            Some(Body::Attr(attr)) => io.known_size = attr.size,
            Some(_) | None => {}
        }
    }
}

impl FileIo {
    /// Is a write of this range one of whole blocks that does not move the end of the file?
    pub(crate) fn overwrites(&self, range: ByteRange, block: u64) -> bool {
        let size = self.cache.eof().map_or(self.known_size, |eof| eof.size);
        range.end <= size && range.is_aligned(block)
    }

    /// Has the coordinator refused to lend this file a moment ago?
    pub(super) fn is_redirected(&self) -> bool {
        self.redirected_until.is_some_and(|until| Instant::now() < until)
    }

    /// Takes a grant into the cache.
    pub(crate) fn take_grant(&mut self, grant: &proto::LayoutGrant) {
        let extents: Vec<Extent> = grant
            .extents
            .iter()
            .filter(|extent| extent.len > 0)
            .map(|extent| Extent {
                file_offset: extent.file_offset,
                len: extent.len,
                lun_offset: (!extent.zeros).then_some(LunOffset(extent.lun_offset)),
                is_shared: extent.shared,
            })
            .collect();
        let eof = grant.eof.then_some(csv_layout::cache::EofRight {
            size: grant.size,
            alloc_end: grant.alloc_end,
            dirty: false,
        });
        if eof.is_none() {
            self.cache.set_size_limit(grant.size);
        }
        self.cache.granted(grant.seq, grant.range(), access_of(grant.access), &extents, eof);
        self.known_size = grant.size;
        // Small writes need the end of the file or exclusive blocks. qcow2 alternates them with writes that need neither.
        if access_of(grant.access) != Access::Write {
            self.small_written = 0;
        }
        self.small_reads = 0;
    }

    /// The grants held, as the protocol writes them (for reclaim).
    pub(crate) fn held_grants(&self) -> Vec<proto::LayoutGrant> {
        self.cache
            .held()
            .into_iter()
            .map(|held| proto::LayoutGrant {
                seq: held.seq,
                offset: held.range.start,
                end: held.range.end,
                access: wire_access(held.access).into(),
                eof: held.eof.is_some(),
                size: held.eof.as_ref().map_or(self.known_size, |eof| eof.size),
                alloc_end: held.eof.as_ref().map_or(0, |eof| eof.alloc_end),
                set_id: false,
                extents: held
                    .extents
                    .iter()
                    .map(|extent| proto::LayoutExtent {
                        file_offset: extent.file_offset,
                        len: extent.len,
                        zeros: extent.lun_offset.is_none(),
                        lun_offset: extent.lun_offset.map_or(0, |place| place.0),
                        shared: extent.is_shared,
                    })
                    .collect(),
            })
            .collect()
    }
}
