//! OPEN, CREATE, FLUSH and RELEASE.
//!
//! flock and OFD locks end with the last descriptor of their open file. close(2) does not wait for the RELEASE that tells of that,
//! but the kernel has queued it by then. So the unlock is sent right here, before any later request is looked at: whoever
//! asks for the lock after the close, on this node, comes second. Another node is asked whether it has taken all requests
//! before it stands in somebody's way (`CommitQuery.after_closes`).

use super::abi::{self, Caching, CloseIn, CreateIn, InHeader, OpenIn};
use super::aside::HelperThread;
use super::attr_replies::{AttrReply, Form};
use super::hidden::Hidden;
use super::locks;
use super::meta::{Meta, NOT_KEPT, caller};
use crate::client::cache::attrs::{attr_of, knows_better, with_own_writes};
use crate::client::cache::delegations::allows_gathering;
use crate::client::channel::unanswered::SENT_AGAIN;
use crate::client::channel::{Caller, check, guest_disks};
use crate::client::inode::Inode;
use crate::client::inode::page_cache::{is_buffered_reader, is_direct_reader};
use crate::client::open::OpenHandle;
use crate::client::open::leased_opens::OF_REQUEST;
use crate::programs;
use csv_proto::{self as proto, call::Op, reply::Body};
use csv_types::ByteRange;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A direct writer's layout of this many extents outlives its close. The next open would need tens of milliseconds to fetch it.
const KEPT_EXTENTS_MIN: usize = 4096;

const O_TRUNC: u32 = libc::O_TRUNC.cast_unsigned();

impl Meta {
    pub(super) fn open(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        if Hidden::owns(header.nodeid) {
            self.device.reply(header.unique, &abi::open_out(0, Caching::Parallel, false));
            return Ok(());
        }
        let inode = self.inode(header.nodeid)?;
        // No handle has the number 0.
        if header.uid == 0
            && inode.pages.lock().may_write_back()
            && self.aside.thread(header.pid) == Some(HelperThread::WriteBack)
        {
            self.device.reply(header.unique, &abi::open_out(0, Caching::Unflushed, true));
            return Ok(());
        }
        let OpenIn { flags, kill_suidgid } = OpenIn::parse(body).ok_or(Errno::INVAL)?;
        let who = caller(header, 0);
        if flags & O_TRUNC != 0 && self.client.files.lost.bars_write(who, inode.file) {
            return Err(Errno::IO);
        }
        if kill_suidgid && inode.setid.load(Ordering::Relaxed) {
            let (meta, request) = (self.clone(), OpenIn { flags, kill_suidgid });
            self.pool.run(move || match meta.client.writer.kill_setid(who, &inode) {
                Ok(()) => meta.start_open(who, inode, request),
                Err(errno) => meta.device.error(who.request, errno),
            });
        } else {
            self.start_open(who, inode, OpenIn { flags, kill_suidgid });
        }
        Ok(())
    }

    fn start_open(&self, who: Caller, inode: Arc<Inode>, OpenIn { flags, kill_suidgid }: OpenIn) {
        self.client.meta.opens(inode.nodeid);
        let is_reader = is_buffered_reader(flags) && flags & O_TRUNC == 0;
        let of_request = is_reader.then_some(who.request & !SENT_AGAIN | OF_REQUEST);
        let handle = self
            .client
            .chan
            .unanswered
            .handle(who.request)
            .or(of_request)
            .unwrap_or_else(|| self.client.files.new_handle(who.request));
        // A previous csvfs may have sent a call for a resent request.
        if is_reader && who.request & SENT_AGAIN == 0 && self.open_under_lease(who, &inode, handle, flags) {
            return self.reply_open(who, &inode, handle, flags);
        }
        let guest_disk = guest_disks::is_candidate(flags) && programs::opens_guest_disks(who.pid);
        let file = Some(inode.file.into());
        let op = proto::Open { file, flags, handle, kill_suidgid, guest_disk, ..proto::Open::default() };
        let meta = self.clone();
        let done = move |outcome: Result<proto::Reply, Errno>| {
            let outcome = outcome.and_then(check);
            // After ESTALE the kernel looks the name up again, and must not be given the same file.
            if flags & O_TRUNC != 0 || matches!(outcome, Err(Errno::STALE)) {
                meta.client.meta.changed(inode.file);
            }
            match outcome {
                Ok(proto::Reply { body: Some(Body::Attr(attr)), .. }) => {
                    _ = meta.client.attrs.note(&inode, &attr)
                }
                Ok(_) => {}
                Err(errno) => return meta.device.error(who.request, errno),
            }
            meta.opened(&inode, handle, flags, who.pid);
            meta.client.chan.guests.update(handle, |candidate| candidate.is_guest = guest_disk);
            meta.reply_open(who, &inode, handle, flags);
        };
        self.start(who, Op::Open(op), Box::new(done));
    }

    fn open_under_lease(&self, who: Caller, inode: &Inode, handle: u64, flags: u32) -> bool {
        let client = &self.client;
        client.files.leased.open(handle, inode.file, || {
            let is_leased = client.attrs.known_attr(inode).is_some_and(|attr| attr.nlink > 0);
            if is_leased {
                self.opened(inode, handle, flags, who.pid);
            }
            is_leased
        })
    }

    /// True if read-only opens may use the page cache.
    pub(super) fn caches(&self) -> bool {
        self.device.validates_reads.load(Ordering::Acquire)
    }

    fn reply_open(&self, who: Caller, inode: &Arc<Inode>, handle: u64, flags: u32) {
        // A cached handle would make the kernel serialize the direct writes of others.
        let has_writers = inode.pages.lock().handles().writers > 0;
        if !self.caches()
            || !is_buffered_reader(flags)
            || has_writers
            || self.client.attrs.generation(inode).is_none()
        {
            return self.device.reply(who.request, &self.uncached_open(inode, handle, flags, who.pid));
        }
        let (meta, opened) = (self.clone(), inode.clone());
        self.gate.before_open(inode, move |passed| {
            if opened.pages.lock().has_pages() {
                meta.client.cached_pages.watch(&opened);
            }
            meta.device.reply(
                who.request,
                &abi::open_out(handle, passed.map_or(Caching::Direct, |()| Caching::Cached), passed.is_ok()),
            );
        });
    }

    fn uncached_open(&self, inode: &Inode, handle: u64, flags: u32, thread: u32) -> [u8; 16] {
        abi::open_out(handle, uncached(flags, thread), self.attr_replies.has_current_mapping(inode))
    }

    fn opened(&self, inode: &Inode, handle: u64, flags: u32, pid: u32) {
        self.client.files.opened(handle, OpenHandle { file: inode.file, flags, pid });
        let mut io = inode.io.lock();
        io.losses.opened(handle);
        io.is_finished &= flags.cast_signed() & libc::O_ACCMODE == libc::O_RDONLY;
        io.unflushed_opens.made(csv_types::Epoch::default());
    }

    pub(super) fn create(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let (CreateIn { flags, mode, umask }, name) = CreateIn::parse(body).ok_or(Errno::INVAL)?;
        let (dir, name) = self.place(header, abi::name(name))?;
        let handle = self.client.files.new_handle(header.unique);
        let name = bytes::Bytes::copy_from_slice(name);
        let ticket = self.client.delegations.ticket().filter(|_| {
            allows_gathering(flags)
                && (!self.client.path.is_coordinator() || self.client.directories.holds(dir))
        });
        let op = proto::Create {
            parent: Some(dir.into()),
            name: name.clone(),
            mode,
            flags,
            handle,
            delegate: ticket.is_some(),
        };
        let asked = self.client.meta.ask();
        let pid = header.pid;
        let created = move |meta: &Meta, outcome: Result<proto::Reply, Errno>| {
            let reply = outcome.as_ref().ok();
            let found = reply.and_then(|reply| attr_of(reply).ok());
            let file = found.and_then(|attr| Some((proto::file_id(attr.file).ok()?, attr)));
            // What is held of a file that was there before is newer than any attributes.
            let held = file
                .and_then(|(file, _)| meta.client.inodes.by_file(file))
                .is_some_and(|inode| knows_better(&inode));
            let kept = reply.filter(|_| !held);
            meta.client.meta.named(asked, dir, &name, kept, file.as_ref().map(|(file, attr)| (*file, attr)));
            let ticket = ticket.filter(|_| kept.is_some_and(|reply| reply.is_delegated));
            let attr = attr_of(&outcome?)?;
            let inode = meta.client.attrs.enter(&attr)?;
            meta.opened(&inode, handle, flags, pid);
            ticket
                .into_iter()
                .for_each(|ticket| meta.client.delegations.granted(ticket, &inode, handle, attr));
            let shown = meta.shown(&inode, &with_own_writes(&inode, asked, attr));
            Ok((inode, shown))
        };
        let (meta, who, began) = (self.clone(), caller(header, umask), std::time::Instant::now());
        let done = move |outcome| match created(&meta, outcome) {
            Ok((inode, shown)) => {
                let out =
                    [&abi::entry_out(&shown, NOT_KEPT)[..], &meta.uncached_open(&inode, handle, flags, pid)]
                        .concat();
                meta.attr_replies
                    .send(&inode, AttrReply { who, asked: began, shown, form: Form::Other(out) });
            }
            Err(errno) => meta.device.error(who.request, errno),
        };
        self.start(who, Op::Create(op), Box::new(done));
        Ok(())
    }

    /// close(2): commits, and releases the owner's POSIX locks.
    pub(super) fn flush(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let CloseIn { handle, owner } = CloseIn::parse(body).ok_or(Errno::INVAL)?;
        if Hidden::owns(header.nodeid) {
            self.device.reply(header.unique, &[]);
            return Ok(());
        }
        let inode = self.inode(header.nodeid)?;
        self.client.files.lost.closed(inode.file, owner);
        let who = Caller { handle, ..caller(header, 0) };
        if !inode.locked.load(Ordering::Relaxed) && !self.client.syncer.has_to_flush(who, &inode) {
            self.device.reply(header.unique, &[]);
            return Ok(());
        }
        self.in_pool(&self.sync_pool, header.unique, move |meta| {
            let committed = meta.client.syncer.flush(who, &inode);
            locks::release(&meta.client, who, &inode, owner);
            committed.map(|()| Vec::new())
        });
        Ok(())
    }

    /// The last descriptor of an open file is closed. Nobody waits for the reply.
    pub(super) fn release(&self, header: &InHeader, body: &[u8]) -> Result<(), Errno> {
        let CloseIn { handle, .. } = CloseIn::parse(body).ok_or(Errno::INVAL)?;
        self.client.chan.guests.closed(handle);
        self.client.files.lost.released(handle);
        for unlock in self.client.files.locks.end_through(handle, header.pid) {
            self.unlock(unlock, locks::RELEASE_TRIES);
        }
        self.close(handle);
        self.device.reply(header.unique, &[]);
        Ok(())
    }

    fn unlock(&self, unlock: proto::SetLock, tries: u32) {
        let meta = self.clone();
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome.and_then(check) {
            Ok(_) => meta.client.files.locks.unlocked(&unlock),
            Err(Errno::SHUTDOWN) => {}
            Err(error) => {
                tracing::warn!(%error, file = ?unlock.file, "locks of a closed file are not released yet");
                if tries > 1 {
                    meta.unlock(unlock, tries - 1);
                }
            }
        };
        self.start(Caller::default(), Op::Setlk(unlock), Box::new(done));
    }

    fn close(&self, handle: u64) {
        let Some(open) = self.client.files.closing(handle) else { return };
        // Before the close: an orphan's last close frees it.
        if let Some(inode) = self.client.inodes.by_file(open.file) {
            let was_last_writer = open.flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY
                && inode.pages.lock().handles().writers == 0;
            let mut io = inode.io.lock();
            io.losses.closed(handle);
            let is_image = open.flags.cast_signed() & libc::O_DIRECT != 0
                && io.cache.extents().count() >= KEPT_EXTENTS_MIN;
            io.is_finished |= was_last_writer && !is_image;
            drop(io);
            self.client.layouts.closed(&inode);
            if !inode.mapped.lock().is_empty() && !self.client.files.is_open_here(&inode) {
                let (files, closed, moment) =
                    (self.client.files.clone(), inode.clone(), self.client.kernel.now());
                self.client.kernel.invalidate_then(&inode, ByteRange::ALL, move |kernel| {
                    if !files.is_open_here(&closed) {
                        kernel.forget_pages(&closed, moment);
                    }
                });
            }
        }
        if self.client.files.leased.close(handle) {
            return self.client.files.close_reported(handle);
        }
        let op = Op::Close(proto::Close { handle, file: Some(open.file.into()) });
        let client = self.client.clone();
        let done = move |outcome: Result<proto::Reply, Errno>| match outcome.and_then(check) {
            Ok(_) => client.files.close_reported(handle),
            Err(error) => tracing::debug!(%error, "close"),
        };
        self.start(Caller::default(), op, Box::new(done));
    }
}

fn uncached(flags: u32, thread: u32) -> Caching {
    let has = |flag| flags.cast_signed() & flag != 0;
    // QEMU never expects an image that it only reads to grow, so its reads need not wait for the size.
    if is_direct_reader(flags) && !programs::opens_guest_disks(thread) {
        Caching::SizeChecked
    // The kernel deadlocks if one thread maps a file while another's parallel write to it faults.
    } else if has(libc::O_ACCMODE) && (has(libc::O_DIRECT) || programs::never_maps_files(thread)) {
        Caching::Parallel
    } else {
        Caching::Direct
    }
}
