//! What the coordinator sends: replies, recalls, queries, orders; and what happens when it changed.
//!
//! Everything here runs in the one thread that receives, so nothing here waits. The reclaim after a change of
//! coordinator makes calls and therefore runs in a thread of its own; if its link breaks meanwhile it ends and the
//! next Welcome starts another.
//!
//! After a Welcome:
//! * `resumed`: the coordinator knows this session. Nothing was lost but messages: calls are sent again under
//!   their ids, recalls come again from the coordinator.
//! * not resumed, `grace`: a new coordinator. Opens, locks and layouts are reclaimed; layouts only if this node's
//!   lease never ran out, because only then is it certain that nobody else was given them.
//! * not resumed, no grace: this node's session was expired. Its layouts are gone; opens are made again, and locks if
//!   nobody else has had them since. Programs whose locks are lost are kept from writing ([`super::lost_locks`]).

use super::VolumeClient;
use super::channel::{Caller, Link};
use super::guest_claims::GuestClaims;
use super::lock_rows::{Holder, holder};
use super::lost_locks::Lost;
use super::now_ms;
use crate::programs;
use csv_proto as proto;
use csv_types::admin::{ControlWay, VolumeState};
use csv_types::{ByteRange, Epoch, FileId};
use proto::call::Op;
use proto::client_message::Body as Out;
use proto::server_message::Body as In;
use rustix::io::Errno;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Nothing tells when the last I/O ends, so it is looked for this often.
const QUIET_LOOK: std::time::Duration = std::time::Duration::from_millis(10);

/// All nodes wait for a reclaim, so a node with many files has up to this many calls outstanding.
const RECLAIM_THREADS_MAX: usize = 16;

/// Why nobody reaches a coordinator while the administrator has the volume offline.
pub(crate) const IS_OFFLINE: &str = "the volume was taken offline";

impl VolumeClient {
    /// A link is up and the coordinator has accepted the Hello that was sent at `hello_ms`.
    pub(crate) fn welcomed(
        self: &Arc<Self>,
        link: Arc<dyn Link>,
        welcome: &proto::Welcome,
        hello_ms: u64,
    ) -> Result<(), proto::Malformed> {
        let root = proto::file_id(welcome.root)?;
        let link_number = self.links.fetch_add(1, Ordering::AcqRel) + 1;
        let lease_was_alive = self.lease_lasts();
        self.inodes.set_root(root);
        let resumed = welcome.resumed && !self.is_reclaiming();
        if !resumed {
            // Before anything of the new session can be used.
            self.reclaiming.store(true, Ordering::Release);
            self.note_lease();
        }
        self.set_lease_ms(welcome.lease_ms);
        self.fenced_first.store(welcome.fences_first, Ordering::Release);
        if let Some(order) = &welcome.order {
            self.modes.ordered(order.fs_redirected, order.maintenance);
        }
        let epoch = Epoch(welcome.epoch);
        let first = self.chan.epoch() == Epoch::default();
        // A node that was cut off for a whole ownership cannot know how the one before it ended.
        let has_missed = !first && !lease_was_alive && self.chan.epoch().0 + 1 < welcome.epoch;
        if !welcome.unsynced_lost {
            // The Welcome speaks of the last ownership only, which need not be the last one that
            // this node has known.
            self.written_back(Epoch(welcome.epoch.saturating_sub(1)));
        }
        // Before other threads can use the link: a later return would end the right without its size.
        for message in self.returned_sizes.welcomed(welcome, |file| self.lose_returned_size(file)) {
            link.send(proto::ClientMessage { epoch: epoch.0, body: Some(Out::LayoutReturn(message)) });
        }
        self.chan.linked(link, epoch);
        self.smb_session(String::from_utf8_lossy(&welcome.smb_token).into_owned());
        if welcome.unsynced_lost || has_missed {
            self.unsynced_lost(epoch);
        }
        self.look_for_logged(welcome);
        if resumed {
            self.give_up_sizes();
            self.renew_lease(hello_ms);
            self.chan.open(true);
            self.events.report("session-resumed", format!("session resumed in epoch {epoch}"));
            return Ok(());
        }
        // A session that is resumed in the middle of its reclaim has to begin that again: what the coordinator was
        // not told yet it would give to others.
        self.meta.clear();
        let keep_layouts = (welcome.grace || welcome.resumed) && lease_was_alive;
        if !keep_layouts {
            self.chan.guests.session_lost();
            self.drop_layouts();
        }
        self.renew_lease(hello_ms);
        if !first {
            let what = if keep_layouts { "layouts are reclaimed" } else { "layouts are lost" };
            self.events.report("session-new", format!("new session in epoch {epoch}; {what}"));
        }
        let client = self.clone();
        let thread = std::thread::Builder::new().name("reclaim".into());
        let may_be_writing = welcome.grace && !keep_layouts;
        let reclaim = move || {
            if !may_be_writing || client.wait_off_lun(link_number, || client.is_quiet()) {
                client.reclaim(keep_layouts);
            }
        };
        if let Err(error) = thread.spawn(reclaim) {
            tracing::error!(%error, "cannot start the reclaim thread");
        }
        Ok(())
    }

    fn lose_returned_size(&self, file: FileId) {
        if let Some(inode) = self.inodes.by_file(file) {
            return self.has_lost(file, &mut inode.io.lock());
        }
        let text = format!(
            "data appended to file {file} may be lost, because the coordinator did not confirm its size; the file was \
             closed without fsync, so check its contents"
        );
        self.events.report("data-lost", text);
    }

    /// The blocks of layouts that are not reclaimed are free, so I/O on them has to be over first. The coordinator has it
    /// fenced when that takes too long. False when another link has come meanwhile.
    fn wait_off_lun(&self, link_number: u64, is_quiet: impl Fn() -> bool) -> bool {
        while self.links.load(Ordering::Acquire) == link_number {
            if self.modes.lun().is_none() || is_quiet() {
                return true;
            }
            std::thread::sleep(QUIET_LOOK);
        }
        false
    }

    fn reclaim(self: &Arc<Self>, layouts: bool) {
        match self.reclaim_all(layouts) {
            Ok(()) => {
                self.reclaiming.store(false, Ordering::Release);
                self.note_lease();
                self.modes.wake();
                self.chan.post(Out::ReclaimDone(proto::ReclaimDone {}));
                self.chan.open(false);
            }
            Err(error) => {
                tracing::warn!(%error, "the reclaim was interrupted; the next session will restart it")
            }
        }
    }

    fn reclaim_all(self: &Arc<Self>, layouts: bool) -> Result<(), Errno> {
        let handles: Vec<_> = self.handles.lock().iter().map(|(id, open)| (*id, *open)).collect();
        concurrently(&handles, |&(handle, open)| {
            if self.chan.guests.is_displaced(handle) {
                return Ok(());
            }
            let op = proto::Open { reclaim: true, ..GuestClaims(self).request(handle, open) };
            let reply = self.gone_is_fine(self.chan.call_reclaim(Op::Open(op)))?;
            if op.guest_disk {
                GuestClaims(self).answered(&op, open.file, reply.as_ref().map_err(|errno| *errno));
            }
            if let Err(error) = reply {
                let text = format!("an open file ({}) could not be reclaimed: {error}", open.file);
                self.events.report("reclaim-refused", text);
            }
            Ok(())
        })?;
        self.give_up_sizes();
        self.reclaim_locks()?;
        if layouts {
            self.reclaim_layouts(&handles.iter().map(|(_, open)| open.file).collect())?;
        }
        Ok(())
    }

    fn give_up_sizes(&self) {
        self.inodes.all().iter().for_each(|inode| GuestClaims(self).give_up_size(inode));
    }

    fn reclaim_locks(&self) -> Result<(), Errno> {
        let (lost, locks) = (AtomicBool::new(false), self.locks.replay());
        // The requests of one file keep their order.
        let by_file: Vec<_> = locks.chunk_by(|a, b| a.file == b.file).collect();
        concurrently(&by_file, |locks| {
            for &lock in *locks {
                let Ok(file) = proto::file_id(lock.file) else { continue };
                if self.locks.holds(file, lock.flock, lock.owner)
                    && self.gone_is_fine(self.chan.call_reclaim(Op::Setlk(lock)))?.is_err()
                {
                    self.lose_lock(file, lock.flock, lock.owner);
                    lost.store(true, Ordering::Relaxed);
                }
            }
            Ok(())
        })?;
        if lost.into_inner() {
            let barred = |call: &proto::Call| match &call.op {
                Some(Op::Write(op)) => self.bars_call(call, op.file),
                Some(Op::Fallocate(op)) => self.bars_call(call, op.file),
                Some(Op::CopyRange(op)) => self.bars_call(call, op.dst),
                Some(Op::Setattr(op)) if op.size.is_some() => self.bars_call(call, op.file),
                _ => false,
            };
            self.chan.refuse(barred);
        }
        Ok(())
    }

    fn bars_call(&self, call: &proto::Call, file: Option<proto::FileId>) -> bool {
        let pid = call.cred.map_or(0, |cred| cred.pid);
        proto::file_id(file).is_ok_and(|file| self.lost.bars_write(Caller { pid, ..Caller::default() }, file))
    }

    /// Another node has had a lock that a program here believes to hold.
    fn lose_lock(&self, file: FileId, flock: bool, owner: u64) {
        let (locks, handles) = self.locks.lose(file, flock, owner);
        let processes: Vec<u32> = locks.iter().map(|lock| lock.pid).chain(self.openers(&handles)).collect();
        let Holder { pid, program, path } =
            holder(&programs::open_files(&self.mount_point.path()), file, &processes);
        let processes = processes.into_iter().collect();
        self.lost.add(Lost { file, flock, owner, handles, processes });
        let text = format!(
            "process {pid} ({program}) has lost its lock on {path}: another node held it while this node was \
             partitioned. Its writes fail with EIO until it closes the file"
        );
        self.events.report("lock-lost", text);
        if let Some(inode) = self.inodes.by_file(file) {
            self.pages_stale(&inode, ByteRange::ALL);
        }
    }

    fn reclaim_layouts(self: &Arc<Self>, open: &HashSet<FileId>) -> Result<(), Errno> {
        let link_number = self.links.load(Ordering::Acquire);
        concurrently(&self.inodes.all(), |inode| {
            let reclaim = inode.io.lock().begin_reclaim(inode.file, open.contains(&inode.file));
            let Some(op) = reclaim else { return Ok(()) };
            if let Err(error) = self.gone_is_fine(self.chan.call_reclaim(Op::LayoutReclaim(op)))? {
                let text = format!("the layout of {} could not be reclaimed: {error}", inode.file);
                self.events.report("reclaim-refused", text);
                self.drop_layout(inode);
                GuestClaims(self).give_up_size(inode);
                if !self.wait_off_lun(link_number, || inode.io.lock().cache.in_flight() == 0) {
                    return Err(Errno::NOTCONN);
                }
            }
            Ok(())
        })
    }

    /// A refusal concerns one object; a broken link ends the reclaim.
    fn gone_is_fine(
        &self,
        outcome: Result<proto::Reply, Errno>,
    ) -> Result<Result<proto::Reply, Errno>, Errno> {
        match outcome {
            Ok(reply) => Ok(Ok(reply)),
            Err(error @ (Errno::NOTCONN | Errno::SHUTDOWN)) => Err(error),
            Err(error) => Ok(Err(error)),
        }
    }

    fn drop_layout(&self, inode: &super::inode::Inode) {
        let mut io = inode.io.lock();
        if let Some(size) = io.cache.uncommitted_size()
            && !GuestClaims(self).strand_size(inode.file, &mut io, size)
        {
            self.has_lost(inode.file, &mut io);
        }
        io.cache.revoke();
        io.note(&self.book, inode.file);
        self.attached.ring(Some(inode.file));
    }

    /// Call this when the connection to the coordinator is lost.
    pub(crate) fn disconnected(&self) {
        self.chan.unlinked();
        self.inodes.all().iter().for_each(|inode| inode.io.lock().cache.disconnected());
    }

    /// Forgets every layout; in-flight I/O ends by itself.
    pub(crate) fn drop_layouts(&self) {
        for inode in self.inodes.all() {
            self.drop_layout(&inode);
        }
    }

    /// A message of the coordinator.
    pub(crate) fn received(self: &Arc<Self>, message: proto::ServerMessage) {
        let Some(body) = message.body else { return };
        let current = self.chan.epoch().0;
        if message.epoch != current {
            tracing::debug!(epoch = message.epoch, current, "message of another epoch is ignored");
            return;
        }
        match body {
            // The coordinator leaves this node its leases on what a reply tells, and nobody reads that of a call that was given up.
            In::Reply(reply) => {
                self.chan.replied(reply).into_iter().for_each(|file| self.meta.invalidate(file, true));
            }
            In::Recall(recall) => self.recalled(&recall),
            In::CommitQuery(query) if query.after_closes => {
                let client = self.clone();
                self.turns.after_requests(Box::new(move || client.answer_query(&query)));
            }
            In::CommitQuery(query) => self.answer_query(&query),
            In::Pong(pong) => {
                self.renew_lease(pong.ping);
                self.returned_sizes.arrived_before(pong.ping);
            }
            In::Invalidate(invalidate) => {
                if let Ok(file) = proto::file_id(invalidate.file) {
                    self.meta.invalidate(file, invalidate.names);
                    if let Some(inode) = self.inodes.by_file(file).filter(|_| invalidate.attr) {
                        self.size_stale(&inode);
                    }
                }
                self.chan.post(Out::InvalidateAck(proto::InvalidateAck { id: invalidate.id }));
            }
            In::ModeOrder(order) => {
                self.modes.ordered(order.fs_redirected, order.maintenance);
                self.report_status();
            }
            In::Revoked(revoked) => {
                self.end_lease();
                self.meta.clear();
                self.drop_layouts();
                self.events.report(
                    "revoked",
                    format!("the coordinator revoked all state of this node: {}", revoked.reason),
                );
            }
            In::SizeWritten(written) => {
                if let Ok(file) = proto::file_id(written.file) {
                    self.returned_sizes.confirm(file, written.up_to_seq);
                }
            }
            In::Welcome(_) => tracing::warn!("ignoring a duplicate Welcome"),
        }
    }

    fn recalled(&self, recall: &proto::Recall) {
        let Ok(file) = proto::file_id(recall.file) else { return };
        let range = ByteRange::new(recall.offset, recall.end);
        let Some(inode) = self.inodes.by_file(file) else {
            self.chan.post(Out::LayoutReturn(proto::LayoutReturn {
                file: Some(file.into()),
                offset: range.start,
                end: range.end,
                up_to_seq: recall.up_to_seq,
                recall_id: recall.recall_id,
                ..proto::LayoutReturn::default()
            }));
            return;
        };
        let mut returns = Vec::new();
        let mut io = inode.io.lock();
        // The task of an abandoned link can still deliver a message. The return would go to the next coordinator, or nowhere.
        if self.chan.broken_for_ms().is_some() {
            return;
        }
        let range = io.yielding.recalled(range);
        io.cache.recalled(recall.recall_id, range, recall.up_to_seq, recall.keep_read, &mut returns);
        self.send_returns(file, &mut io, &returns);
        drop(io);
        self.attached.ring(Some(file));
        self.pages_stale(&inode, range);
        self.size_stale(&inode);
    }

    fn answer_query(&self, query: &proto::CommitQuery) {
        let mut answer =
            proto::CommitAnswer { query_id: query.query_id, file: query.file, ..Default::default() };
        let Some(inode) = proto::file_id(query.file).ok().and_then(|file| self.inodes.by_file(file)) else {
            return self.chan.post(Out::CommitAnswer(answer));
        };
        let mut io = inode.io.lock();
        answer.size = io.cache.own_size();
        answer.seen_seq = io.cache.seen_seq();
        answer.mtime = io.last_write();
        io.wrote_at = None;
        io.note(&self.book, inode.file);
        self.tell_change(inode.file, Out::CommitAnswer(answer));
        io.told.note(self.meta.ask(), None, answer.mtime);
    }

    /// Tells the coordinator how this node is, and asks for a longer lease.
    pub(crate) fn report_status(&self) {
        let state_json = serde_json::to_string(&self.state()).unwrap_or_default();
        self.chan.post(Out::Status(proto::StatusReport { ping: now_ms(), state_json }));
    }

    /// This node's row of `csvctl volume state`.
    pub(crate) fn state(&self) -> VolumeState {
        let (mut mode, since_unix_s) = self.modes.current();
        if !self.chan.is_open() && !self.lease_alive() {
            mode.kind = csv_types::ModeKind::Paused;
            mode.reason = csv_types::Reason::CoordinatorUnreachable("no session".into());
        }
        if self.chan.is_offline() {
            mode.kind = csv_types::ModeKind::Unavailable;
            mode.reason = csv_types::Reason::CoordinatorUnreachable(IS_OFFLINE.into());
        }
        let (control, control_reason) = match (self.is_coordinator(), self.chan.is_open()) {
            (true, _) => (ControlWay::Local, String::new()),
            (false, true) => self.control.now(),
            (false, false) => (ControlWay::None, String::new()),
        };
        VolumeState {
            node: self.node_name.clone(),
            volume: self.volume.clone(),
            role: if self.is_coordinator() { "coordinator" } else { "data-server" }.to_owned(),
            mode,
            since_unix_s,
            epoch: self.chan.epoch(),
            control,
            control_reason,
            io: self.io_counts(),
            load: self.meter.load(),
        }
    }
}

/// Calls `reclaim` for each item, in several threads if there are many, until one fails.
fn concurrently<T: Sync>(items: &[T], reclaim: impl Fn(&T) -> Result<(), Errno> + Sync) -> Result<(), Errno> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut taken = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        taken.try_for_each(&reclaim).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))
    };
    std::thread::scope(|scope| {
        let spawn = |_| std::thread::Builder::new().name("reclaim".into()).spawn_scoped(scope, work).ok();
        let threads: Vec<_> = (1..RECLAIM_THREADS_MAX.min(items.len() / 8)).filter_map(spawn).collect();
        work().and(threads.into_iter().try_for_each(|thread| thread.join().unwrap_or(Err(Errno::IO))))
    })
}
