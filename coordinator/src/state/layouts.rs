//! Drives the layout table, and tracks the end of each file: who may move it, and which size and time its holder has reported.
//! See docs/internals/architecture.md, "Layout rules".

use super::sessions::{CallRef, SessionTable, Waits};
use csv_layout::table::{Effect, Input, LayoutTable, RequestId, TableConfig, Tick};
use csv_layout::{Access, Extent};
use csv_proto::{
    LayoutExtent, LayoutGrant, LayoutReturn, Recall, Reply, SizeWritten, Time, reply, server_message,
};
use csv_types::{ByteRange, Epoch, FileId, NodeId};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Instant;
use tokio::sync::oneshot;

/// Byte that only the holder of the end-of-file right has.
const LAST_BYTE: ByteRange = ByteRange { start: u64::MAX - 1, end: u64::MAX };

/// The end-of-file right of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Eof {
    pub(crate) node: NodeId,
    /// Where the exclusive grant begins that it stands on.
    pub(crate) start: u64,
    pub(crate) alloc_end: u64,
    /// The grant with which the node got it.
    pub(crate) since_seq: u64,
}

/// What a holder told about a file and what is not yet in the file system.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Pending {
    pub(crate) size: Option<u64>,
    pub(crate) mtime: Option<Time>,
}

impl Pending {
    pub(crate) fn is_empty(&self) -> bool {
        self.size.is_none() && self.mtime.is_none()
    }
}

#[derive(Debug, Default)]
pub(crate) struct FileLayout {
    pub(crate) eof: Option<Eof>,
    /// The IDs of outstanding recalls that may include the end-of-file right.
    eof_recalls: BTreeSet<u64>,
    pub(crate) pending: Pending,
    /// The nodes to notify when the pending size is written, each with the `up_to_seq` of its return.
    size_waiters: BTreeMap<NodeId, u64>,
    /// The end-of-file right was returned, so the file must be truncated to its logical size.
    pub(crate) needs_settling: bool,
    /// This coordinator has zeroed the space past the logical size for a right that no node has got yet. Otherwise a node may
    /// have written there.
    pub(crate) is_tail_zeroed: bool,
    /// The requests that are being mapped, each with its node if it is for writing.
    pub(crate) mapping: Vec<Option<NodeId>>,
}

impl FileLayout {
    /// True if a return with the file's size may be in transit.
    pub(crate) fn awaits_size(&self) -> bool {
        self.eof.is_some() && !self.eof_recalls.is_empty()
    }

    /// True if a node could take `size` for the file's, although it has written past it. A node keeps its own size only while it
    /// `holds` the end-of-file right.
    fn outdates(&self, size: u64, holds: bool) -> bool {
        self.awaits_size() || !holds && self.pending.size > Some(size)
    }

    pub(crate) fn owes_confirmation(&self) -> bool {
        !self.size_waiters.is_empty()
    }

    fn is_idle(&self) -> bool {
        self.eof.is_none()
            && self.pending.is_empty()
            && !self.needs_settling
            && !self.is_tail_zeroed
            && self.mapping.is_empty()
    }
}

/// How a get will be answered once the table grants it.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) extents: Vec<Extent>,
    pub(crate) size: u64,
    pub(crate) eof: Option<Eof>,
    /// The file has set-id bits.
    pub(crate) set_id: bool,
    pub(crate) is_never_shared: bool,
    /// The node may use the extents through the block service.
    pub(crate) is_indexed: bool,
}

/// A get that the table has not granted yet.
#[derive(Debug)]
struct PendingGet {
    call: CallRef,
    file: FileId,
    map: Option<oneshot::Sender<ByteRange>>,
    plan: Option<Plan>,
}

#[derive(Debug)]
pub(crate) struct LayoutServer {
    pub(crate) table: LayoutTable,
    files: HashMap<FileId, FileLayout>,
    /// Stands for each file that has no entry.
    idle: FileLayout,
    gets: HashMap<RequestId, PendingGet>,
    guards: HashMap<RequestId, oneshot::Sender<()>>,
    last_request: u64,
    recall_ms: u64,
    started: Instant,
}

impl LayoutServer {
    pub(super) fn new(epoch: Epoch, recall_ms: u64) -> LayoutServer {
        LayoutServer {
            table: LayoutTable::new(TableConfig::for_epoch(epoch, recall_ms)),
            files: HashMap::new(),
            idle: FileLayout::default(),
            gets: HashMap::new(),
            guards: HashMap::new(),
            last_request: 0,
            recall_ms,
            started: Instant::now(),
        }
    }

    pub(crate) fn file(&self, file: FileId) -> &FileLayout {
        self.files.get(&file).unwrap_or(&self.idle)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (FileId, &FileLayout)> {
        self.files.iter().map(|(file, layout)| (*file, layout))
    }

    pub(crate) fn update<T>(&mut self, file: FileId, change: impl FnOnce(&mut FileLayout) -> T) -> T {
        let layout = self.files.entry(file).or_default();
        let changed = change(layout);
        if layout.is_idle() {
            self.files.remove(&file);
        }
        changed
    }

    /// False if the file system has everything that there is to know of the file.
    pub(crate) fn is_active(&self, file: FileId) -> bool {
        self.files.contains_key(&file) || self.table.has_grants(file)
    }

    /// The nodes that may write the file or move its end, with repetitions.
    pub(crate) fn writers(&self, file: FileId) -> impl Iterator<Item = NodeId> {
        let writing = self.table.grants(file).filter(|(_, _, access, _)| *access != Access::Read);
        writing.map(|(node, ..)| node).chain(self.file(file).eof.map(|eof| eof.node))
    }

    /// Queues a guard. The receiver gets a message once the range is recalled.
    pub(crate) fn begin_guard(
        &mut self,
        sessions: &mut SessionTable,
        (file, range): (FileId, ByteRange),
        except: Option<NodeId>,
        keep_read: bool,
    ) -> (RequestId, oneshot::Receiver<()>) {
        self.last_request += 1;
        let (request, (sender, held)) = (RequestId(self.last_request), oneshot::channel());
        self.guards.insert(request, sender);
        self.step(sessions, Input::Guard { request, file, range, except, keep_read });
        (request, held)
    }

    pub(crate) fn release_guard(&mut self, sessions: &mut SessionTable, request: RequestId) {
        self.guards.remove(&request);
        self.step(sessions, Input::Release { request });
    }

    /// Queues a request for a layout. The receiver gets the most that may be granted, once the request may be mapped.
    pub(crate) fn begin_get(
        &mut self,
        sessions: &mut SessionTable,
        call: CallRef,
        (file, range): (FileId, ByteRange),
        access: Access,
    ) -> Result<(RequestId, oneshot::Receiver<ByteRange>), Errno> {
        // Nothing would end the request of a session that has ended.
        sessions.of_call(call).ok_or(Errno::STALE)?;
        self.last_request += 1;
        let (request, (sender, limit)) = (RequestId(self.last_request), oneshot::channel());
        if !sessions.begin_wait(call, Waits::Get(request)) {
            return Err(Errno::INTR);
        }
        self.gets.insert(request, PendingGet { call, file, map: Some(sender), plan: None });
        self.step(sessions, Input::Get { request, node: call.node, file, range, access });
        Ok((request, limit))
    }

    /// Ends the mapping of a request, and returns whether it was granted. The reply is sent from here, so that no recall of the
    /// grant can overtake it.
    pub(crate) fn end_get(
        &mut self,
        sessions: &mut SessionTable,
        request: RequestId,
        mapped: Option<(ByteRange, Plan)>,
    ) -> bool {
        // The end-of-file right may have been recalled while its extension was mapped.
        let is_outdated = |plan: &Plan| {
            plan.eof.zip(self.gets.get(&request)).is_some_and(|(eof, &PendingGet { file, .. })| {
                let holds = self.table.holds(eof.node, file, LAST_BYTE, Access::Exclusive);
                self.file(file).outdates(plan.size, holds)
            })
        };
        let mapped = mapped.filter(|(_, plan)| !is_outdated(plan));
        let (Some(get), Some((range, plan))) = (self.gets.get_mut(&request), mapped) else {
            self.gets.remove(&request);
            self.step(sessions, Input::MapFailed { request });
            return false;
        };
        get.plan = Some(plan);
        self.step(sessions, Input::Mapped { request, range });
        self.gets.remove(&request).is_none()
    }

    /// Records the size and time that a node has reported. A size counts only if the node read it under its present end-of-file
    /// right, and it only grows under one right. A late message therefore neither shortens the file nor undoes a truncation.
    pub(crate) fn note_commit(
        &mut self,
        node: NodeId,
        file: FileId,
        size: Option<u64>,
        seen_seq: u64,
        mtime: Option<Time>,
    ) {
        self.update(file, |FileLayout { eof, pending, .. }| {
            let counts = |size: &u64| {
                eof.is_some_and(|eof| eof.node == node && *size <= eof.alloc_end && seen_seq >= eof.since_seq)
            };
            pending.size = pending.size.max(size.filter(counts));
            pending.mtime = mtime.into_iter().chain(pending.mtime).max_by_key(|time| (time.s, time.ns));
        });
    }

    /// The file system has `written`. Notifies the nodes that have returned the size, unless a newer one is pending.
    pub(crate) fn note_written(&mut self, sessions: &SessionTable, file: FileId, written: Pending) {
        self.update(file, |layout| {
            layout.pending.size.take_if(|size| Some(*size) == written.size);
            layout.pending.mtime.take_if(|mtime| Some(*mtime) == written.mtime);
            confirm_size(sessions, file, layout);
        });
    }

    pub(super) fn returned(
        &mut self,
        sessions: &mut SessionTable,
        node: NodeId,
        (file, range): (FileId, ByteRange),
        message: LayoutReturn,
    ) {
        let LayoutReturn { up_to_seq, recall_id, .. } = message;
        self.note_commit(node, file, message.size, up_to_seq, message.mtime);
        // An odd ID belongs to a recall that leaves the right to read. The table decides what may be read.
        if let Some(session) = sessions.get_mut(node).filter(|_| recall_id % 2 == 0) {
            session.extents.removed(file, range, up_to_seq);
        }
        self.update(file, |layout| {
            layout.eof_recalls.remove(&recall_id);
            if message.confirm_size {
                layout.size_waiters.insert(node, up_to_seq);
                confirm_size(sessions, file, layout);
            }
        });
        self.step(sessions, Input::Returned { node, file, range, up_to_seq, recall_id });
    }

    /// Ends the end-of-file right if its holder no longer has the layout.
    pub(super) fn check_eof(&mut self, file: FileId) {
        if let Some(layout) = self.files.get_mut(&file) {
            let is_lost = |eof: &mut Eof| !self.table.holds(eof.node, file, LAST_BYTE, Access::Exclusive);
            layout.needs_settling |= layout.eof.take_if(is_lost).is_some();
        }
    }

    /// Ends all waits.
    pub(super) fn end(&mut self) {
        self.guards.clear();
        self.gets.clear();
    }

    pub(crate) fn step(&mut self, sessions: &mut SessionTable, input: Input) {
        let (mut effects, mut abandoned) = (Vec::new(), Vec::new());
        self.table.step(
            Tick::try_from(self.started.elapsed().as_millis()).unwrap_or(Tick::MAX),
            input,
            &mut effects,
        );
        for effect in effects {
            match effect {
                Effect::Map { request, limit } => {
                    let map = self.gets.get_mut(&request).and_then(|get| get.map.take());
                    abandoned.extend(map.is_none_or(|map| map.send(limit).is_err()).then_some(request));
                }
                Effect::Granted { request, file, range, access, seq, .. } => {
                    if let Some(PendingGet { call, plan: Some(plan), .. }) = self.gets.remove(&request) {
                        self.granted(sessions, call, (file, range, access, seq), &plan);
                    }
                }
                // `end_get` removes a request that is mapped, and so learns that it was not granted.
                Effect::GetEnded { request } => {
                    if self.gets.get(&request).is_some_and(|get| get.plan.is_none()) {
                        self.gets.remove(&request);
                    }
                }
                Effect::Held { request } => {
                    let _released_by_its_waiter = self.guards.remove(&request).map(|held| held.send(()));
                }
                Effect::Recall { node, file, range, up_to_seq, recall_id, keep_read } => {
                    if let Some(layout) = self.files.get_mut(&file)
                        && layout.eof.is_some_and(|eof| eof.node == node && range.end > eof.start)
                    {
                        layout.eof_recalls.insert(recall_id);
                    }
                    let (file, offset, end) = (Some(file.into()), range.start, range.end);
                    sessions.send(
                        node,
                        server_message::Body::Recall(Recall {
                            recall_id,
                            file,
                            offset,
                            end,
                            up_to_seq,
                            keep_read,
                        }),
                    );
                }
                Effect::Fence { node, file } => {
                    sessions.mark_failed(
                        node,
                        format!("it did not return a layout of file {file} within {} ms", self.recall_ms),
                    );
                }
                Effect::ReclaimRefused { node, file } => {
                    let why = format!("its reclaim of file {file} conflicts with state held by another node");
                    sessions.send_revoked(node, &why);
                    sessions.mark_failed(node, why);
                }
            }
        }
        abandoned.into_iter().for_each(|request| self.step(sessions, Input::MapFailed { request }));
    }

    fn granted(
        &mut self,
        sessions: &mut SessionTable,
        call: CallRef,
        (file, range, access, seq): (FileId, ByteRange, Access, u64),
        plan: &Plan,
    ) {
        if let Some(eof) = plan.eof {
            self.update(file, |layout| {
                // What was exclusive stays so when the right is granted again.
                let (start, since_seq) =
                    layout.eof.map_or((eof.start, seq), |old| (old.start.min(eof.start), old.since_seq));
                if layout.eof.replace(Eof { start, since_seq, ..eof }).is_none() {
                    layout.eof_recalls.clear();
                }
                (layout.needs_settling, layout.is_tail_zeroed) = (false, false);
            });
        }
        if let Some(session) = sessions.of_call(call) {
            let indexed = if plan.is_indexed { &plan.extents[..] } else { &[] };
            session.extents.granted(file, Extent::hull(&plan.extents), seq, indexed);
        }
        let grant = LayoutGrant {
            seq,
            offset: range.start,
            end: range.end,
            access: wire_access(access),
            eof: plan.eof.is_some(),
            size: plan.size,
            alloc_end: plan.eof.map_or(0, |eof| eof.alloc_end),
            extents: plan.extents.iter().map(wire_extent).collect(),
            set_id: plan.set_id,
            never_shared: plan.is_never_shared,
        };
        sessions.reply(call, Reply { body: Some(reply::Body::Grant(grant)), ..Reply::default() }, false);
    }
}

fn confirm_size(sessions: &SessionTable, file: FileId, layout: &mut FileLayout) {
    if layout.pending.size.is_none() {
        for (node, up_to_seq) in std::mem::take(&mut layout.size_waiters) {
            sessions.send(
                node,
                server_message::Body::SizeWritten(SizeWritten { file: Some(file.into()), up_to_seq }),
            );
        }
    }
}

fn wire_access(access: Access) -> i32 {
    let wire = match access {
        Access::Read => csv_proto::Access::Read,
        Access::Write => csv_proto::Access::Write,
        Access::Exclusive => csv_proto::Access::Exclusive,
    };
    wire.into()
}

pub(crate) fn access_of(wire: i32) -> Result<Access, csv_proto::Malformed> {
    match csv_proto::Access::try_from(wire) {
        Ok(csv_proto::Access::Read) => Ok(Access::Read),
        Ok(csv_proto::Access::Write) => Ok(Access::Write),
        Ok(csv_proto::Access::Exclusive) => Ok(Access::Exclusive),
        Err(_) => Err(csv_proto::Malformed("access")),
    }
}

pub(crate) fn wire_extent(extent: &Extent) -> LayoutExtent {
    LayoutExtent {
        file_offset: extent.file_offset,
        len: extent.len,
        zeros: extent.lun_offset.is_none(),
        lun_offset: extent.lun_offset.map_or(0, |place| place.0),
        shared: extent.is_shared,
        hole: extent.lun_offset.is_none() && !extent.is_reserved,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapped_size_is_outdated_by_a_recall_or_a_return() {
        let eof = Some(Eof { node: NodeId(1), start: 0, alloc_end: 4096, since_seq: 1 });
        let pending = Pending { size: Some(200), mtime: None };
        let mut layout = FileLayout { eof, pending, ..FileLayout::default() };
        assert!(!layout.outdates(100, true), "the holder keeps its own size");
        layout.eof_recalls.insert(2);
        assert!(layout.outdates(200, true), "a larger size may be in transit");
        layout.eof = None;
        assert!(layout.outdates(100, false));
        assert!(!layout.outdates(200, false));
    }
}
