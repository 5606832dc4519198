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
//!   nobody else has had them since. Programs whose locks are lost are kept from writing ([`crate::client::open::lost_locks`]).

use super::VolumeClient;
use super::channel::Link;
use super::inode::Inode;
use super::io::data_port::Offer;
use crate::clock::now_ms;
use csv_proto as proto;
use csv_types::admin::{ControlWay, VolumeState};
use csv_types::{Epoch, FileId};
use proto::client_message::Body as Out;
use proto::server_message::Body as In;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Why nobody reaches a coordinator while the administrator has the volume offline.
pub(crate) const IS_OFFLINE: &str = "the volume was taken offline";

impl VolumeClient {
    pub(crate) fn hello(&self) -> proto::Hello {
        proto::Hello {
            protocol_version: proto::PROTOCOL_VERSION,
            node: self.node.0,
            volume: self.volume.clone(),
            session: bytes::Bytes::copy_from_slice(self.session.name.as_bytes()),
            history: Some(self.chan.history()),
            ..proto::previous_release::hello()
        }
    }

    /// A link is up and the coordinator has accepted the Hello that was sent at `hello_ms`.
    pub(crate) fn welcomed(
        self: &Arc<Self>,
        link: Arc<dyn Link>,
        welcome: &proto::Welcome,
        hello_ms: u64,
    ) -> Result<(), proto::Malformed> {
        let root = proto::file_id(welcome.root)?;
        let link_number = self.links.fetch_add(1, Ordering::AcqRel) + 1;
        let lease_was_alive = self.lease.lasts();
        self.inodes.set_root(root);
        let resumed = welcome.resumed && !self.lease.is_reclaiming();
        if !resumed {
            // Before anything of the new session can be used.
            self.lease.set_reclaiming(true);
        }
        self.lease.set_terms(welcome);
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
            self.syncer.written_back(Epoch(welcome.epoch.saturating_sub(1)));
        }
        // Before other threads can use the link: a later return would end the right without its size.
        for message in self.layouts.returned_sizes.welcomed(welcome, |file| self.lose_returned_size(file)) {
            link.send(proto::ClientMessage { epoch: epoch.0, body: Some(Out::LayoutReturn(message)) });
        }
        self.chan.linked(link, epoch);
        self.redirector.set_token(String::from_utf8_lossy(&welcome.redirect_token).into());
        if welcome.unsynced_lost || has_missed {
            self.syncer.unsynced_lost(epoch);
        }
        self.syncer.look_for_logged(welcome);
        if resumed {
            self.give_up_sizes();
            self.lease.renew(hello_ms);
            self.chan.open(true);
            self.directories.connected();
            self.events.report("session-resumed", format!("session resumed in epoch {epoch}"));
            return Ok(());
        }
        // A session that is resumed in the middle of its reclaim has to begin that again: what the coordinator was
        // not told yet it would give to others.
        self.meta.clear();
        self.cached_pages.leases_lost();
        self.files.leased.reclaim_begins();
        let keep_layouts = (welcome.grace || welcome.resumed) && lease_was_alive;
        if !keep_layouts {
            self.chan.guests.session_lost();
            self.chan.end_tenure();
            self.drop_layouts();
        }
        self.gatherer.end_all();
        self.lease.renew(hello_ms);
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
            return self.files.has_lost(file, &mut inode.io.lock());
        }
        let text = format!(
            "data appended to file {file} may be lost, because the coordinator did not confirm its size; the file was \
             closed without fsync, so check its contents"
        );
        self.events.report("data-lost", text);
    }

    pub(super) fn drop_layout(&self, inode: &Inode) {
        let mut io = inode.io.lock();
        if let Some(size) = io.cache.uncommitted_size()
            && !self.guests.strand_size(inode.file, &mut io, size)
        {
            self.files.has_lost(inode.file, &mut io);
        }
        io.cache.revoke();
        io.note(&self.restart_file, inode.file);
        self.attached.ring(Some(inode.file));
    }

    /// Call this when the connection to the coordinator is lost.
    pub(crate) fn disconnected(&self) {
        self.chan.unlinked();
        self.directories.disconnected();
        self.redirector.port.set_offer(Offer::NoSession);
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
            In::Recall(recall) => self.layouts.recalled(&recall),
            In::CommitQuery(query) if query.after_closes => {
                let client = self.clone();
                self.turns.after_requests(Box::new(move || client.layouts.answer_query(&query)));
            }
            In::CommitQuery(query) if query.after_stores => {
                let (chan, epoch) = (self.chan.clone(), self.chan.epoch());
                let answer =
                    proto::CommitAnswer { query_id: query.query_id, file: query.file, ..Default::default() };
                self.page_rights.after_stores(move || chan.post_in(epoch, Out::CommitAnswer(answer)));
            }
            In::CommitQuery(query) => self.layouts.answer_query(&query),
            In::Pong(pong) => {
                self.lease.renew(pong.ping);
                self.layouts.returned_sizes.arrived_before(pong.ping);
            }
            In::Invalidate(recall) if recall.data => {
                proto::file_id(recall.file).into_iter().for_each(|file| self.page_rights.recalled(file));
            }
            In::Invalidate(invalidate) => {
                proto::file_id(invalidate.file)
                    .into_iter()
                    .for_each(|file| self.lease_broken(file, &invalidate));
                self.chan.post(Out::InvalidateAck(proto::InvalidateAck { id: invalidate.id }));
            }
            In::DelegationRecall(proto::DelegationRecall { id, file }) => {
                let (chan, epoch) = (self.chan.clone(), self.chan.epoch());
                // The next coordinator uses the same IDs for other callbacks.
                let acknowledge =
                    move || chan.post_in(epoch, Out::InvalidateAck(proto::InvalidateAck { id }));
                self.gatherer.recalled(proto::file_id(file).unwrap_or_default(), acknowledge);
            }
            In::DirectoryRecall(recall) => {
                self.directories.recalled(&recall);
                self.chan.post(Out::InvalidateAck(proto::InvalidateAck { id: recall.id }));
            }
            In::ModeOrder(order) => {
                self.modes.ordered(order.fs_redirected, order.maintenance);
                self.report_status();
            }
            In::Revoked(revoked) => {
                self.lease.end();
                self.chan.end_tenure();
                self.directories.disconnected();
                self.gatherer.end_all();
                self.meta.clear();
                self.drop_layouts();
                self.events.report(
                    "revoked",
                    format!("the coordinator revoked all state of this node: {}", revoked.reason),
                );
            }
            In::SizeWritten(written) => {
                if let Ok(file) = proto::file_id(written.file) {
                    self.layouts.returned_sizes.confirm(file, written.up_to_seq);
                }
            }
            In::Welcome(_) => tracing::warn!("ignoring a duplicate Welcome"),
        }
    }

    fn lease_broken(&self, file: FileId, invalidate: &proto::Invalidate) {
        self.meta.invalidate(file, invalidate.names);
        self.files.leased.lease_broken(file);
        // Another call has changed its attributes, as an unlink does.
        self.gatherer.recalled(file, || ());
        if let Some(inode) = self.inodes.by_file(file).filter(|_| invalidate.attr) {
            self.kernel.size_stale(&inode);
            self.cached_pages.lease_broken(&inode);
        }
    }

    /// Tells the coordinator how this node is, and asks for a longer lease.
    pub(crate) fn report_status(&self) {
        let state_json = serde_json::to_string(&self.state()).unwrap_or_default();
        self.chan.post(Out::Status(proto::StatusReport { ping: now_ms(), state_json }));
    }

    /// This node's row of `csvctl volume state`.
    pub(crate) fn state(&self) -> VolumeState {
        let (mut mode, mut since_unix_s) = self.modes.current();
        if let Some(hang) = self.modes.hang() {
            mode.kind = csv_types::ModeKind::Paused;
            mode.reason = csv_types::Reason::Hung(hang.what);
            since_unix_s = hang.since_unix_s;
        }
        if !self.chan.is_open() && !self.lease.is_alive() {
            mode.kind = csv_types::ModeKind::Paused;
            mode.reason = csv_types::Reason::CoordinatorUnreachable("no session".into());
        }
        if self.chan.is_offline() {
            mode.kind = csv_types::ModeKind::Unavailable;
            mode.reason = csv_types::Reason::CoordinatorUnreachable(IS_OFFLINE.into());
        }
        let (control, control_reason) = match (self.path.is_coordinator(), self.chan.is_open()) {
            (true, _) => (ControlWay::Local, String::new()),
            (false, true) => self.control.now(),
            (false, false) => (ControlWay::None, String::new()),
        };
        VolumeState {
            node: self.node_name.clone(),
            volume: self.volume.clone(),
            role: if self.path.is_coordinator() { "coordinator" } else { "data-server" }.to_owned(),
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
