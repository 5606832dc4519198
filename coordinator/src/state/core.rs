//! The tables together, and the decisions about files that span them.

use super::callbacks::{Callbacks, Wait};
use super::delegations::DelegationTable;
use super::directories::DirectoryTable;
use super::grace::Grace;
use super::layouts::LayoutServer;
use super::leases::{Change, LeaseTable, Note, Subject};
use super::liveness::FenceFor;
use super::locks::LockServer;
use super::opens::OpenTable;
use super::phases::Phases;
use super::redirect::RedirectGate;
use super::sessions::{CallRef, SessionTable, Waits};
use crate::options::{Options, Order, Outbox};
use crate::runtime::Events;
use csv_layout::table::Input;
use csv_proto::{Invalidate, LayoutReturn, ModeOrder, server_message};
use csv_types::{FileId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Work that needs the file system or the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// Truncate a file to its logical size.
    Settle(FileId),
    /// Write a file's pending size and time.
    Flush(FileId),
    FreeOrphan(FileId),
    /// Break these leases, to make room for others.
    EvictLeases(Vec<Change>),
    /// Remove a node from the session list, and then free the locks of this session of it.
    Delist(NodeId, Option<u64>),
    Fence(NodeId, FenceFor),
    RecallEverything,
    /// Apply what a node has left in its change log, and close that.
    ReplayChanges(NodeId),
}

pub(crate) struct Core {
    pub(crate) sessions: SessionTable,
    pub(crate) callbacks: Callbacks,
    pub(crate) opens: OpenTable,
    pub(crate) leases: LeaseTable,
    pub(crate) delegations: DelegationTable,
    pub(crate) directories: DirectoryTable,
    pub(crate) layouts: LayoutServer,
    pub(crate) locks: LockServer,
    pub(crate) redirect: RedirectGate,
    pub(crate) grace: Option<Grace>,
    /// No more calls are accepted.
    pub(crate) is_stopping: bool,
    pub(crate) is_stopped: bool,
    /// The nodes for which a fence has been requested.
    pub(super) fencing: BTreeSet<NodeId>,
    /// The nodes whose csvd reports that their csvfs hangs.
    pub(super) hung: BTreeSet<NodeId>,
    redirect_all: bool,
    redirect_nodes: BTreeSet<NodeId>,
    pub(super) options: Arc<Options>,
    pub(super) events: Arc<Events>,
    pub(super) phases: Arc<Phases>,
    /// Starts a job in the background. It must not take the lock.
    jobs: Box<dyn Fn(Job) + Send>,
}

impl Core {
    pub(crate) fn new(options: Options, jobs: impl Fn(Job) + Send + 'static) -> Core {
        let phases = Arc::new(Phases::default());
        phases.maintenance.send_replace(options.maintenance);
        Core {
            sessions: SessionTable::new(options.epoch, Arc::clone(&phases)),
            callbacks: Callbacks::default(),
            opens: OpenTable::default(),
            leases: LeaseTable::default(),
            delegations: DelegationTable::default(),
            directories: DirectoryTable::default(),
            layouts: LayoutServer::new(options.epoch, options.recall_ms),
            locks: LockServer::new(),
            redirect: RedirectGate::default(),
            grace: None,
            is_stopping: false,
            is_stopped: false,
            fencing: BTreeSet::new(),
            hung: BTreeSet::new(),
            redirect_all: options.redirect_all,
            redirect_nodes: options.redirect_nodes.iter().copied().collect(),
            events: Arc::new(Events::new(&options)),
            options: Arc::new(options),
            phases,
            jobs: Box::new(jobs),
        }
    }

    pub(super) fn start(&self, job: Job) {
        if !self.is_stopped {
            (self.jobs)(job);
        }
    }

    pub(super) fn end(&mut self) -> Vec<Arc<dyn Outbox>> {
        (self.is_stopping, self.is_stopped) = (true, true);
        self.callbacks = Callbacks::default();
        self.layouts.end();
        self.redirect.end();
        self.sessions.remove_all()
    }

    /// Starts whatever a file needs after its opens or layouts have changed.
    pub(crate) fn review(&mut self, file: FileId) {
        self.layouts.check_eof(file);
        let (layout, open, is_in_grace) =
            (self.layouts.file(file), self.opens.file(file), self.grace.is_some());
        if layout.needs_settling && !is_in_grace {
            self.start(Job::Settle(file));
        } else if open.is_orphan && open.count == 0 && !open.is_freeing && !is_in_grace {
            self.opens.file_mut(file).is_freeing = true;
            self.start(Job::FreeOrphan(file));
        } else if !layout.pending.is_empty() {
            self.start(Job::Flush(file));
        }
        self.opens.tidy(file, self.layouts.is_active(file));
    }

    pub(crate) fn close(&mut self, at: CallRef, handle: u64) {
        if self.sessions.of_call(at).is_some()
            && let Some(file) = self.opens.close(at.node, handle)
        {
            self.delegations.closed(file, at.node, handle);
            self.review(file);
        }
    }

    pub(crate) fn returned(&mut self, node: NodeId, message: LayoutReturn) {
        let Ok(file) = csv_proto::file_id(message.file) else { return };
        let Ok(range) = csv_proto::byte_range(message.offset, message.end) else { return };
        self.layouts.returned(&mut self.sessions, node, (file, range), message);
        self.review(file);
        self.phases.progress.notify_all();
    }

    /// Ends the wait of a call, or keeps it from beginning.
    pub(crate) fn cancel(&mut self, at: CallRef) {
        let Some(waits) = self.sessions.of_call(at).and_then(|session| session.running.get_mut(&at.id))
        else {
            return;
        };
        if let Waits::Lock(req) = *waits {
            self.locks.step(&mut self.sessions, csv_locks::Input::Cancel { req });
        } else if let Waits::Get(request) = std::mem::replace(waits, Waits::Cancelled) {
            self.layouts.step(&mut self.sessions, Input::CancelGet { request });
        }
    }

    pub(crate) fn begin_handover(&mut self) {
        self.phases.moving.send_replace(true);
        let calls = self.sessions.iter().flat_map(|(node, session)| {
            session.running.keys().map(move |id| CallRef { node, session: session.id, id: *id })
        });
        Vec::from_iter(calls).into_iter().for_each(|at| self.cancel(at));
    }

    /// Lets the node cache what a reply is going to show, if that is safe.
    pub(crate) fn lease(&mut self, node: NodeId, file: FileId, subject: Subject) -> Option<Note> {
        let is_written = self.layouts.writers(file).any(|writer| writer != node);
        if subject == Subject::Attr && is_written {
            None
        } else {
            self.lease_beside_writers(node, file, subject)
        }
    }

    /// A lease on the attributes except the times. Writers do not rule it out unless they can move the end of the file, which needs a
    /// grant or a call that breaks the lease.
    pub(crate) fn size_lease(&mut self, node: NodeId, file: FileId) -> Option<Note> {
        let can_grow = self.layouts.file(file).eof.is_some_and(|eof| eof.node != node);
        if can_grow { None } else { self.lease_beside_writers(node, file, Subject::Attr) }
    }

    fn lease_beside_writers(&mut self, node: NodeId, file: FileId, subject: Subject) -> Option<Note> {
        let mapping = self.layouts.file(file).mapping.iter().flatten().copied();
        let mut writers = mapping.chain(self.delegations.holder(file));
        let is_dying = self.leases.dying.contains(&file) || self.opens.file(file).is_freeing;
        // During the grace period the writers are not known, and a reclaim breaks no lease.
        if subject == Subject::Attr
            && (self.grace.is_some() || is_dying || writers.any(|writer| writer != node))
        {
            return None;
        }
        let note = self.leases.grant(node, file, subject, self.options.limits.leased_files_max);
        if note.is_none()
            && let Some(changes) = self.leases.begin_eviction()
        {
            self.start(Job::EvictLeases(changes));
        }
        note
    }

    /// True if a node other than `except` may still use an attribute lease on the file, and so may have opened it without a call.
    pub(crate) fn is_leased(&self, file: FileId, except: NodeId) -> bool {
        self.leases.has_other_holder(file, except)
            || self.callbacks.invalidations().any(|(node, of)| of == file && node != except)
    }

    /// Grants a write delegation if no other handle or node knows of the file. The reply must leave under the same lock.
    pub(crate) fn delegate(&mut self, node: NodeId, handle: u64, file: FileId) -> bool {
        self.opens.is_only_handle(node, handle, file)
            && !self.opens.file(file).is_guest_disk
            && !self.phases.is_in_maintenance()
            && !self.is_leased(file, node)
            && self.layouts.table.grants(file).all(|(holder, ..)| holder == node)
            && self.delegations.grant(file, node, handle)
    }

    /// Breaks the leases that a node's changes have made stale.
    pub(crate) fn break_leases(&mut self, by: NodeId, changes: &[Change]) -> Vec<Wait> {
        let mut waits = self.repeat_invalidations(by, &changes.iter().map(|change| change.file).collect());
        for change in changes {
            for (node, subjects) in self.leases.break_for(by, *change) {
                // The node's own invalidation precedes the reply on the same stream.
                waits.extend(self.invalidate(node, change.file, subjects).filter(|_| node != by));
            }
        }
        waits
    }

    /// Breaks the attribute leases of all nodes but one that is about to write.
    pub(crate) fn break_attr_leases(&mut self, file: FileId, writer: NodeId) -> Vec<Wait> {
        let mut waits = self.repeat_invalidations(writer, &BTreeSet::from([file]));
        for node in self.leases.take(file, Subject::Attr, |node| node != writer) {
            waits.extend(self.invalidate(node, file, [true, false]));
        }
        waits
    }

    /// A broken lease is in use until its node has acknowledged, so a later change waits for that node too. Nodes acknowledge in
    /// order, so one more invalidation for each is enough.
    fn repeat_invalidations(&mut self, by: NodeId, files: &BTreeSet<FileId>) -> Vec<Wait> {
        let behind =
            self.callbacks.invalidations().filter(|(node, file)| *node != by && files.contains(file));
        BTreeMap::from_iter(behind)
            .into_iter()
            .filter_map(|(node, file)| self.invalidate(node, file, [true, false]))
            .collect()
    }

    pub(super) fn invalidate(
        &mut self,
        node: NodeId,
        file: FileId,
        [attr, names]: [bool; 2],
    ) -> Option<Wait> {
        let body = |id| {
            server_message::Body::Invalidate(Invalidate {
                id,
                file: Some(file.into()),
                attr,
                names,
                data: false,
            })
        };
        self.callbacks.send(&self.sessions, node, body)
    }

    pub(crate) fn mode_order(&self, node: NodeId) -> ModeOrder {
        let fs_redirected = self.redirect_all || self.redirect_nodes.contains(&node);
        ModeOrder { fs_redirected, maintenance: self.phases.is_in_maintenance() }
    }

    /// Applies an administrator's command, and notifies the nodes.
    pub(crate) fn order(&mut self, order: Order) {
        if let Some(on) = order.redirect {
            match order.node {
                None => (self.redirect_all, self.redirect_nodes) = (on, BTreeSet::new()),
                Some(node) if on => _ = self.redirect_nodes.insert(node),
                Some(node) => _ = self.redirect_nodes.remove(&node),
            }
            let whom = order.node.map_or_else(|| "all nodes".to_owned(), |node| self.events.node_name(node));
            let what = if on { "on" } else { "off" };
            self.events.report("redirect", format!("file-system redirection {what} for {whom}, on request"));
        }
        if let Some(on) = order.maintenance {
            self.phases.maintenance.send_replace(on);
            let what = if on { "on: data operations wait" } else { "off" };
            self.events.report("maintenance", format!("maintenance {what}, on request"));
        }
        for (node, _) in self.sessions.iter() {
            self.sessions.send(node, server_message::Body::ModeOrder(self.mode_order(node)));
        }
        if order.redirect == Some(true) || order.maintenance == Some(true) {
            self.start(Job::RecallEverything);
        }
    }
}
