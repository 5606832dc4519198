//! The request loop: one thread that reads every FUSE request, answers the data path itself, and hands the rest on.
//!
//! For each READ or WRITE that a held layout allows, in direct mode, on one extent:
//! * while nothing else waits and the last one was alone too, the I/O is done in line (a blocking
//!   pread costs less than anything asynchronous), and another thread takes the request loop over when
//!   that takes long ([`super::standby`]);
//! * as soon as something else waits or is in flight, it goes to io_uring, and the reply goes out on completion;
//! * when much is in flight, other threads do that ([`super::workers`]).
//!
//! What smbd does with blocks of the LUN for another node goes the same way, if that node has the right now.
//! What it does with a control connection is answered by a network thread, in which nothing waits.
//!
//! Everything else: data that needs more thought goes to a pool of threads that may block; a lock that waits needs no thread,
//! since it does so for as long as it likes; FORGET and INTERRUPT are done on the spot; all other requests go to fuser over a
//! socket pair. So nothing that waits for the coordinator ever stands in the way of direct I/O.
//!
//! One outstanding invariant: a request has exactly one reply. It is owned by the request loop (`Hot`), by a pool job, or
//! by fuser, never by two of them.

mod rescue;

use super::aside::Aside;
use super::device::{Device, IO_BYTES_MAX};
use super::ends::Ends;
use super::flight::{Flight, LARGE_BYTES};
use super::forward::Forwarder;
use super::gathering::{Gathering, HELD_CHECK, Held, Verdict};
use super::hidden::{Content, Hidden};
use super::hot::{Holds, Hot, caller};
use super::mapped_buffers::MappedBuffers;
use super::meta::Meta;
use super::page_io::PageIo;
use super::prefault::Prefault;
use super::redirect::Redirect;
use super::signals::Signals;
use super::slow::{Slow, Sync, WriteWhat};
use super::sparse::cached_reply;
use super::spin::Spin;
use super::standby::Standby;
use super::waiting::Waiting;
use super::watchdog::Watchdog;
use super::workers::Workers;
use super::{abi, handshake, locks};
use crate::client::VolumeClient;
use crate::client::channel::unanswered::SENT_AGAIN;
use crate::client::channel::{Caller, Signal};
use crate::client::inode::Inode;
use crate::client::prepared::{Prepared, Preparer};
use crate::client::turns::Turn;
use crate::redirected::Target;
use abi::{InHeader, IoIn, LkIn};
use csv_layout::cache::IoToken;
use csv_lun::{AlignedBuf, Lun, LunError};
use csv_sys::pool::{IDLE_LIMIT, Pool};
use csv_types::ByteRange;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::time::Timespec;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use uuid::Uuid;

/// Requests taken before they are submitted and completions are looked at again. With more, a whole queue
/// travels as one: program, request loop and LUN then work by turns instead of side by side (decision 004).
const BATCH: usize = 8;
/// Up to this size the data of a write is copied once more, in bytes.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// How often the request loop looks after redirected I/O that may be too late.
const REPLIES_LOOK: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// What the request loop works with; see the module.
#[derive(Debug)]
pub(crate) struct RequestLoop {
    device: Arc<Device>,
    client: Arc<VolumeClient>,
    hidden: Arc<Hidden>,
    fuser: Arc<Forwarder>,
    /// For metadata: nothing that waits for the LUN.
    meta_pool: Pool,
    slow: Slow,
    pages: PageIo,
    buffers: Arc<MappedBuffers>,
    ends: Arc<Ends>,
    redirect: Redirect,
    meta: Meta,
    gathering: Gathering,
    lun: Option<Arc<Lun>>,
    flight: Flight,
    workers: Workers,
    /// The second thread of the request loop.
    second: Pool,
    /// Readable when somebody waits for the request loop: see [`crate::client::turns`].
    asked: Option<OwnedFd>,
    /// Who has asked, until no request is found any more.
    turn: Turn,
    preparer: Preparer,
    /// The inode of the last request: most I/O comes in runs.
    last: Option<Arc<Inode>>,
    /// `InodeTable::replaced` when it was remembered.
    last_replaced: u64,
    deferred: Option<Hot>,
    /// The request loop has just woken up from waiting: whatever comes first is most likely alone.
    woken: bool,
    /// The last I/O had others beside it, so the next one is the first of many even if nothing
    /// else is there yet.
    is_crowded: bool,
    signals: Signals,
    prefault: Prefault,
    /// A previous csvfs has left requests.
    goes_on: bool,
    /// A request of this node has just been answered: the next request is near. When one has just been sent elsewhere, or was done
    /// for another node, it is other processes that have to run first.
    spins: bool,
}

/// A request's header and its fixed part.
type Head = [u8; abi::WRITE_HEAD_BYTES];

/// What stands behind a request's header, in one piece.
fn whole_body(head: &[u8], payload: &[u8], size: usize) -> Vec<u8> {
    let in_head = size.clamp(abi::IN_HEADER_BYTES, head.len());
    [&head[abi::IN_HEADER_BYTES..in_head], &payload[..size.saturating_sub(head.len())]].concat()
}

/// A request with its header, in one piece.
fn whole_request(head: &[u8], payload: &[u8], size: usize) -> Vec<u8> {
    [&head[..size.min(head.len())], &payload[..size.saturating_sub(head.len())]].concat()
}

fn range_of(io: IoIn) -> ByteRange {
    ByteRange::at(io.offset, io.size.into())
}

fn own(prepared: Prepared<IoToken>, inode: Arc<Inode>) -> Prepared<Holds> {
    prepared.map(|token| Holds::Layout { inode, token })
}

impl RequestLoop {
    pub(super) fn new(
        device: Arc<Device>,
        client: Arc<VolumeClient>,
        hidden: Arc<Hidden>,
        aside: Arc<Aside>,
        fuser: Arc<Forwarder>,
    ) -> RequestLoop {
        let meta_pool = Pool::new("csvfs-meta", 128);
        let waiting = Waiting::new(client.clone());
        let prefault = Prefault::new(!client.files.handles.lock().is_empty());
        let meta = Meta::new(
            device.clone(),
            client.clone(),
            hidden.clone(),
            meta_pool.clone(),
            hidden.server.pool.clone(),
            waiting.clone(),
            aside.clone(),
        );
        let buffers = MappedBuffers::new(device.clone(), client.clone(), waiting.clone(), aside);
        let slow = Slow::new(device.clone(), client.clone(), waiting);
        let goes_on = device.goes_on();
        RequestLoop {
            lun: client.modes.lun(),
            gathering: Gathering::new(device.clone(), client.clone()),
            redirect: Redirect::new(slow.clone()),
            ends: Arc::new(Ends { slow: slow.clone(), server: hidden.server.clone() }),
            preparer: Preparer::new(client.clone()),
            pages: PageIo::new(device.clone(), client.clone(), buffers.clone()),
            buffers,
            slow,
            device,
            client,
            hidden,
            fuser,
            meta_pool,
            meta,
            flight: Flight::default(),
            workers: Workers::default(),
            second: Pool::new("fuse-pump-2", 1),
            asked: None,
            turn: Turn::default(),
            last: None,
            last_replaced: 0,
            deferred: None,
            woken: false,
            is_crowded: false,
            signals: Signals::default(),
            prefault,
            goes_on,
            spins: true,
        }
    }

    /// Runs until the connection is over.
    pub(crate) fn run(mut self, watchdog: &Watchdog) {
        let client = self.client.clone();
        match client.turns.begin() {
            Ok(asked) => self.asked = Some(asked),
            Err(error) => tracing::warn!(%error, "locks of closed files may be held for a moment longer"),
        }
        if let Some(lun) = &self.lun {
            self.workers = Workers::new(lun, &self.ends);
            watchdog.add_workers(self.workers.watched());
        }
        let (standby, second) = (Arc::default(), self.second.clone());
        RequestLoop::work(&standby, Some(Box::new(self)));
        second.drain();
        client.turns.end();
    }

    /// One of the two threads: one has the request loop, the other stands by.
    fn work(standby: &Arc<Standby<Box<RequestLoop>>>, first: Option<Box<RequestLoop>>) {
        let idle_limit = first.is_none().then_some(IDLE_LIMIT);
        let (mut next, mut late) = (first, false);
        while let Some(mut request_loop) = next.take().or_else(|| standby.take(late, idle_limit)) {
            // A ring belongs to the thread that made it. The one before has nothing in flight.
            request_loop.flight = request_loop.lun.clone().map(Flight::new).unwrap_or_default();
            if request_loop.take_requests(standby) {
                return standby.end();
            }
            late = true;
        }
    }

    /// Until the connection is over: true; or until another thread has taken the request loop.
    fn take_requests(mut self: Box<Self>, standby: &Arc<Standby<Box<RequestLoop>>>) -> bool {
        let mut head = [0; abi::WRITE_HEAD_BYTES];
        // The first large write replaces it. A huge page would cost every idle volume 2 MiB.
        let mut payload = AlignedBuf::sparse(IO_BYTES_MAX);
        let mut spin = Spin::default();
        if std::mem::take(&mut self.goes_on) {
            self.requests_again(&mut head, &mut payload);
        }
        loop {
            self.device.pulse.beat();
            self.turn.add(&self.client.turns);
            self.take_released();
            let mut drained = false;
            for _ in 0..BATCH {
                match self.device.receive(&mut head, self.prefault.prepare(&mut payload)) {
                    Ok(size) => {
                        spin.found();
                        self.start_deferred_async();
                        self.request(&head, &mut payload, size);
                        if self.deferred.as_ref().is_some_and(|hot| hot.block_len >= LARGE_BYTES) {
                            self.start_deferred_async();
                            self.flight.submit();
                            break;
                        }
                        // The first after a sleep is most likely alone, and asking first would cost as much as it
                        // saves; at a greater depth the next one is found right behind it.
                        if std::mem::take(&mut self.woken) && self.is_idle() {
                            let Some(request_loop) = self.do_deferred(standby) else { return false };
                            self = request_loop;
                        }
                    }
                    Err(Errno::AGAIN) => {
                        drained = true;
                        break;
                    }
                    // The request was taken back before we had it.
                    Err(Errno::INTR | Errno::NOENT) => {}
                    Err(error) => {
                        self.over(error);
                        return true;
                    }
                }
            }
            self.redirect.flush();
            if drained {
                self.turn.over();
            }
            if drained && self.deferred.is_some() && self.is_idle() {
                let Some(request_loop) = self.do_deferred(standby) else { return false };
                self = request_loop;
                continue;
            }
            self.start_deferred_async();
            self.signals.look(&self.device);
            let received = self.redirect.receive();
            self.spins |= received;
            if self.complete() || received || !drained {
                spin.found();
                continue;
            }
            self.woken = self.is_idle();
            if !self.spins || !spin.goes_on(Instant::now()) {
                self.sleep();
            }
        }
    }

    /// Takes the requests that a previous csvfs has not answered, in the order in which they were made, which the kernel does not keep:
    /// of appends each belongs behind the one before.
    fn requests_again(&mut self, head: &mut Head, payload: &mut AlignedBuf) {
        self.device.resend();
        let mut again: Vec<(u64, Head, AlignedBuf, usize)> = Vec::new();
        loop {
            match self.device.receive(head, self.prefault.prepare(payload)) {
                Ok(size) => {
                    let Some(header) = InHeader::parse(head) else { continue };
                    let data = self.payload_of(payload, size.saturating_sub(head.len()));
                    // What is new comes behind them.
                    let order = header.unique ^ SENT_AGAIN;
                    again.push((order, *head, data, size));
                    let comes_between = !abi::is_answered(header.opcode);
                    if header.unique & SENT_AGAIN == 0 && !comes_between {
                        break;
                    }
                }
                Err(Errno::INTR | Errno::NOENT) => {}
                // Whatever it is, it is seen to in a moment.
                Err(_) => break,
            }
        }
        again.sort_by_key(|(order, ..)| *order);
        tracing::info!(requests = again.len(), "resuming with the files that applications have open");
        for (_, head, mut data, size) in again {
            self.start_deferred_async();
            self.request(&head, &mut data, size);
            self.client.blocks.bufs.put(data);
        }
        self.client.requests_are_back();
    }

    /// Takes the requests that have waited for gathered appends.
    fn take_released(&mut self) {
        if !self.gathering.is_holding() {
            return;
        }
        for Held { head, mut payload, size, .. } in self.gathering.released() {
            self.start_deferred_async();
            self.request(&head, &mut payload, size);
            self.client.blocks.bufs.put(payload);
        }
    }

    /// Returns true if the request is about a delegated file, and has been answered or is held.
    fn gather(&mut self, header: &InHeader, head: &Head, payload: &mut AlignedBuf, size: usize) -> bool {
        let is_concerned = |inode: &Arc<Inode>, gathering: &Gathering| {
            inode.is_delegated.load(Ordering::Acquire) || gathering.holds(inode.nodeid)
        };
        let Some(inode) = self.inode(header.nodeid).filter(|inode| is_concerned(inode, &self.gathering))
        else {
            return false;
        };
        let len = size.saturating_sub(head.len());
        let verdict = match header.opcode {
            abi::WRITE => {
                self.gathering.examine(header, &inode, &head[abi::IN_HEADER_BYTES..], &payload[..len])
            }
            _ => self.gathering.examine(header, &inode, &whole_body(head, payload, size), &[]),
        };
        if verdict == Verdict::Hold {
            let payload = self.payload_of(payload, len);
            self.gathering.hold(Held { header: *header, head: *head, payload, size, since: Instant::now() });
        }
        self.spins = verdict == Verdict::Answered;
        verdict != Verdict::Pass
    }

    /// Is nothing in flight?
    fn is_idle(&self) -> bool {
        self.flight.len() == 0 && self.workers.are_idle()
    }

    fn over(&mut self, error: Errno) {
        if error != Errno::NODEV {
            tracing::error!(%error, "reading /dev/fuse failed; the mount is shutting down");
        }
        self.start_deferred_async();
        self.flight.drain(&self.ends);
    }

    fn new_payload(&self) -> AlignedBuf {
        self.client.blocks.bufs.take(IO_BYTES_MAX)
    }

    /// What was received, to be kept: little data is copied, so that the place to receive stays in the cache.
    fn payload_of(&self, payload: &mut AlignedBuf, len: usize) -> AlignedBuf {
        if len > COPIED_BYTES_MAX {
            return std::mem::replace(payload, self.new_payload());
        }
        let mut buf = self.client.blocks.bufs.take(len);
        buf.copy_from_slice(&payload[..len]);
        buf
    }

    fn sleep(&self) {
        let mut fds = vec![PollFd::new(&self.device, PollFlags::IN)];
        fds.extend(self.asked.as_ref().map(|asked| PollFd::new(asked, PollFlags::IN)));
        fds.extend(self.flight.waits_for().map(|ring| PollFd::from_borrowed_fd(ring, PollFlags::IN)));
        let mut timeout = self.signals.due_in();
        if let Some(replies) = self.redirect.waits_for() {
            fds.push(PollFd::from_borrowed_fd(replies.as_fd(), PollFlags::IN));
            timeout.get_or_insert(REPLIES_LOOK);
        }
        if self.gathering.is_holding() {
            timeout.get_or_insert(Timespec { tv_sec: 0, tv_nsec: HELD_CHECK.subsec_nanos().into() });
        }
        // Whatever woke us up, the loop looks at everything.
        let _ = poll(&mut fds, timeout.as_ref());
    }

    fn request(&mut self, head: &Head, payload: &mut AlignedBuf, size: usize) {
        let Some(header) = InHeader::parse(head) else { return };
        let body = &head[abi::IN_HEADER_BYTES..];
        if header.opcode == abi::NOTIFY_REPLY {
            return self.buffers.retrieved(header.unique, &payload[..size.saturating_sub(head.len())]);
        }
        self.client.chan.unanswered.came(header.unique);
        self.prefault.note(header.opcode);
        if abi::is_awaited(header.opcode) {
            self.client.meta.heard(header.pid);
            self.buffers.heard(header.pid, false);
        }
        if self.gather(&header, head, payload, size) {
            return;
        }
        match header.opcode {
            abi::READ => match IoIn::parse(body) {
                Some(io) => self.read(&header, io),
                None => self.device.error(header.unique, Errno::INVAL),
            },
            abi::WRITE => match IoIn::parse(body) {
                Some(io) => self.write(&header, io, payload),
                None => self.device.error(header.unique, Errno::INVAL),
            },
            abi::GETLK | abi::SETLK | abi::SETLKW => match LkIn::parse(&whole_body(head, payload, size)) {
                Some(lock) => self.lock(&header, lock),
                None => self.device.error(header.unique, Errno::INVAL),
            },
            abi::INTERRUPT => {
                if abi::interrupted(body).is_some_and(|victim| !self.client.interrupt(victim, Signal::Any)) {
                    self.signals.add(header.unique);
                }
            }
            abi::FORGET => {
                if let Some(references) = abi::forget_count(body) {
                    self.forget(header.nodeid, references);
                }
            }
            abi::BATCH_FORGET => {
                for (nodeid, references) in abi::batch_forget(&whole_body(head, payload, size)) {
                    self.forget(nodeid, references);
                }
            }
            abi::SYNCFS => self.slow.syncfs(caller(&header)),
            // The last thing that is asked of a mount; whoever unmounts it waits.
            abi::DESTROY => self.device.reply(header.unique, &[]),
            abi::INIT => {
                handshake::began(&self.client.restart_file, &whole_body(head, payload, size));
                if let Err(error) = self.fuser.initialize(whole_request(head, payload, size)) {
                    tracing::error!(
                        "the volume cannot be mounted, so csvfs exits and will be restarted: {error:#}"
                    );
                    self.device.error(header.unique, Errno::PROTO);
                    self.device.unmount();
                }
            }
            // A value may have 64 KiB.
            abi::SETXATTR => self.meta.take(&header, &whole_body(head, payload, size)),
            opcode if Meta::takes(opcode) => {
                let mut whole = [0; abi::META_BODY_BYTES_MAX];
                let len = size.saturating_sub(abi::IN_HEADER_BYTES).min(whole.len());
                let in_head = len.min(body.len());
                whole[..in_head].copy_from_slice(&body[..in_head]);
                whole[in_head..len].copy_from_slice(&payload[..len - in_head]);
                let calls = self.client.chan.calls.load(Ordering::Relaxed);
                self.meta.take(&header, &whole[..len]);
                self.spins = calls == self.client.chan.calls.load(Ordering::Relaxed);
            }
            abi::LSEEK | abi::FALLOCATE if self.answer_from_map(&header, body) => {}
            _ => self.fuser.forward(header.unique, whole_request(head, payload, size)),
        }
    }

    fn answer_from_map(&mut self, header: &InHeader, body: &[u8]) -> bool {
        let reply =
            self.inode(header.nodeid).and_then(|inode| cached_reply(&self.client, &inode, header, body));
        self.spins = reply.inspect(|reply| self.device.reply(header.unique, reply)).is_some();
        self.spins
    }

    fn forget(&mut self, nodeid: u64, references: u64) {
        if Hidden::owns(nodeid) {
            return self.hidden.forget(nodeid, references);
        }
        if let Some(inode) = self.client.inodes.forget(nodeid, references) {
            self.client.layouts.forgotten(&inode);
            if self.last.as_ref().is_some_and(|last| last.nodeid == nodeid) {
                self.last = None;
            }
        }
    }

    fn inode(&mut self, nodeid: u64) -> Option<Arc<Inode>> {
        let replaced = self.client.inodes.replaced();
        if let Some(last) = &self.last
            && last.nodeid == nodeid
            && self.last_replaced == replaced
        {
            return Some(last.clone());
        }
        self.last_replaced = replaced;
        let inode = self.client.inodes.get(nodeid)?;
        self.last = Some(inode.clone());
        Some(inode)
    }

    /// A read into a new buffer.
    fn hot_read(&self, header: &InHeader, io: IoIn, prepared: Prepared<Holds>) -> Hot {
        let buf = self.client.blocks.bufs.take(prepared.span.block_len);
        Hot::new(header, io, prepared, buf)
    }

    fn prepare_hidden(&mut self, target: &Target, io: IoIn, is_write: bool) -> Option<Prepared<Holds>> {
        let prepared = self.hidden.server.prepare(&mut self.preparer, target, range_of(io), is_write)?;
        Some(prepared.map(|permit| Holds::Redirected(Box::new((target.clone(), permit)))))
    }

    fn read(&mut self, header: &InHeader, io: IoIn) {
        if Hidden::owns(header.nodeid) {
            return match self.hidden.content(header.nodeid) {
                Ok(Content::Data(target)) => match self.prepare_hidden(&target, io, false) {
                    Some(prepared) => self.deferred = Some(self.hot_read(header, io, prepared)),
                    None => self.ends.hidden_read(header.unique, target, io.offset, io.size as usize),
                },
                Ok(Content::Wire(wire)) => self.wire_read(header.unique, wire, io),
                Err(errno) => self.device.error(header.unique, errno),
            };
        }
        let Some(inode) = self.inode(header.nodeid) else {
            return self.device.error(header.unique, Errno::STALE);
        };
        if self.client.files.lost.bars(io.handle) {
            return self.device.error(header.unique, Errno::IO);
        }
        if io.is_less_than_a_sector() && !io.reads_pages() {
            return self.slow.read_less_than_a_sector(
                Caller { handle: io.handle, ..caller(header) },
                inode,
                io,
            );
        }
        if io.reads_pages() {
            self.client.cached_pages.page_read(&inode, range_of(io));
            if inode.may_be_mapped() || self.pages.bypasses_gate(io) {
                return self.pages.read(header, io, &inode);
            }
        } else if self.buffers.mappers.may_have_any(header.pid) {
            self.spins = false;
            return self.buffers.read(Caller { handle: io.handle, ..caller(header) }, inode, io);
        } else if self.slow.read_ahead(header, io, &inode) {
            return;
        }
        match self.preparer.read(&inode, range_of(io)) {
            Some(prepared) => self.deferred = Some(self.hot_read(header, io, own(prepared, inode))),
            None if self.read_hole(header, io, &inode) => self.spins = true,
            None => {
                let (caller, len) = (Caller { handle: io.handle, ..caller(header) }, io.size as usize);
                self.spins = false;
                self.redirect.read(caller, inode, io.offset, len);
            }
        }
    }

    /// Answers a read that the cached map shows to be all zeros.
    fn read_hole(&self, header: &InHeader, io: IoIn, inode: &Inode) -> bool {
        if self.preparer.direct_lun().is_none() || !inode.io.lock().cache.holds_hole(range_of(io)) {
            return false;
        }
        let mut zeros = self.client.blocks.bufs.get(io.size as usize);
        zeros.fill(0);
        self.device.reply(header.unique, &zeros);
        crate::client::state::count(&self.client.counts.direct_reads, 1);
        true
    }

    fn write(&mut self, header: &InHeader, io: IoIn, payload: &mut AlignedBuf) {
        let len = io.size as usize;
        if len > IO_BYTES_MAX {
            return self.device.error(header.unique, Errno::INVAL);
        }
        if Hidden::owns(header.nodeid) {
            return match self.hidden.content(header.nodeid) {
                Ok(Content::Data(target)) => {
                    let buf = self.payload_of(payload, len);
                    match self.prepare_hidden(&target, io, true) {
                        Some(prepared) => self.deferred = Some(Hot::new(header, io, prepared, buf)),
                        None => self.ends.hidden_write(header.unique, target, io.offset, len, buf),
                    }
                }
                Ok(Content::Wire(wire)) => {
                    self.wire_write(header.unique, wire, io.offset, payload[..len].to_vec())
                }
                Err(errno) => self.device.error(header.unique, errno),
            };
        }
        let Some(inode) = self.inode(header.nodeid) else {
            return self.device.error(header.unique, Errno::STALE);
        };
        let caller = Caller { handle: io.handle, ..caller(header) };
        if self.client.files.lost.bars_write(caller, inode.file) {
            return self.device.error(header.unique, Errno::IO);
        }
        if io.io_flags & abi::WRITE_CACHE != 0 {
            return self.pages.write(caller, inode, io.offset, payload[..len].to_vec());
        }
        let append = io.open_flags.cast_signed() & libc::O_APPEND != 0;
        let kill_setid = io.io_flags & abi::WRITE_KILL_SUIDGID != 0;
        let kills = kill_setid && inode.setid.load(Ordering::Relaxed);
        let sync = Sync::of(io);
        if !append
            && !kills
            && sync == Sync::No
            && let Some(prepared) = self.preparer.write(&inode, range_of(io))
        {
            self.deferred = Some(Hot::new(header, io, own(prepared, inode), self.payload_of(payload, len)));
            return;
        }
        let buf = self.payload_of(payload, len);
        self.spins = false;
        let what = WriteWhat { offset: io.offset, len, append, kill_setid, sync };
        self.redirect.write(caller, inode, buf, what);
    }

    /// Does the deferred I/O, which is alone, in line, unless a file system would have it wait, nobody
    /// stands by or others are expected. `None`: it was late, and the request loop is another thread's now.
    fn do_deferred(mut self: Box<Self>, standby: &Arc<Standby<Box<RequestLoop>>>) -> Option<Box<Self>> {
        let lun = self.lun.clone().filter(|_| standby.is_ready() && !self.is_crowded);
        let (Some(mut hot), Some(lun)) = (self.deferred.take_if(|_| lun.is_some()), lun) else {
            if self.deferred.is_some() && !standby.is_ready() && standby.needs_second() {
                let standby = standby.clone();
                self.second.run(move || RequestLoop::work(&standby, None));
            }
            self.start_deferred_async();
            return Some(self);
        };
        let ends = self.ends.clone();
        let (request_loop, result) = standby.during(self, || {
            standby
                .is_ready()
                .then(|| lun.try_io(hot.write, &mut hot.buf, hot.block_len, &hot.place))
                .flatten()
        });
        match (request_loop, result) {
            (Some(mut request_loop), result) => {
                match result {
                    Some(result) => request_loop.finish(hot, result),
                    None => request_loop.push(hot),
                }
                Some(request_loop)
            }
            (None, Some(result)) => {
                ends.finish(hot, result);
                None
            }
            (None, None) => {
                ends.redo(hot);
                None
            }
        }
    }

    /// Something else waits: the deferred I/O goes to io_uring.
    fn start_deferred_async(&mut self) {
        if let Some(hot) = self.deferred.take() {
            self.push(hot);
        }
    }

    fn push(&mut self, hot: Hot) {
        self.is_crowded = !self.is_idle();
        if let Some(hot) = self.workers.offer(hot, self.flight.len()) {
            self.flight.push(hot, &self.ends);
        }
    }

    /// Submits what is queued and answers what is finished. True when something was.
    fn complete(&mut self) -> bool {
        self.workers.wake();
        self.flight.complete(|hot, result| {
            let own = hot.is_own();
            if self.ends.finish(hot, result) {
                self.spins = own;
            }
        })
    }

    fn finish(&mut self, hot: Hot, result: Result<(), LunError>) {
        let own = hot.is_own();
        if self.ends.finish(hot, result) {
            self.spins = own;
        }
    }

    fn wire_read(&self, unique: u64, wire: Uuid, io: IoIn) {
        let device = self.device.clone();
        let done = move |answer: Vec<u8>| device.reply(unique, &answer);
        self.hidden.wires.read(wire, io.offset, io.size as usize, done);
    }

    fn wire_write(&self, unique: u64, wire: Uuid, offset: u64, data: Vec<u8>) {
        let (device, len) = (self.device.clone(), data.len());
        self.hidden.wires.write(wire, offset, data, move || device.wrote(unique, len));
    }

    fn lock(&mut self, header: &InHeader, lock: LkIn) {
        let Some(inode) = self.inode(header.nodeid) else {
            return self.device.error(header.unique, Errno::STALE);
        };
        let (client, device) = (self.client.clone(), self.device.clone());
        let (caller, opcode) = (caller(header), header.opcode);
        let answer = move |outcome: Result<Vec<u8>, Errno>| match outcome {
            Ok(reply) => device.reply(caller.request, &reply),
            Err(errno) => device.error(caller.request, errno),
        };
        if locks::waits(opcode, &lock) {
            return locks::wait_for(&client, &self.meta_pool, caller, &inode, lock, answer);
        }
        self.meta_pool.run(move || locks::run(&client, caller, &inode, opcode, lock, answer));
    }
}
