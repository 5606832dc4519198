//! Directory delegations: which node may change which directories and files locally, and the state of its change log (decision 099).
//!
//! A file is delegated only to the holder of its directory. So a call that has excluded a directory can use all files in it.

use super::Core;
use super::core::Job;
use super::leases::Subject;
use csv_proto::change_log::LogId;
use csv_proto::{DirectoryRecall, server_message::Body};
use csv_types::{FileId, NodeId};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A directory that another node has needed is not delegated again for this long.
const SHARED_FOR: Duration = Duration::from_secs(10);
/// Of one node, with its spares.
pub(crate) const OBJECTS_MAX: usize = 65_536;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Open,
    /// It was open at the previous coordinator, so any directory may be delegated under it.
    Inherited,
}

#[derive(Debug)]
struct Log {
    id: LogId,
    stage: Stage,
    /// Its node will send no more changes.
    is_abandoned: bool,
    objects: HashMap<FileId, Held>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Held {
    Directory,
    File,
    /// A spare, or a deleted file. Its holder caches nothing of it.
    Unnamed,
}

/// When a grant began to read its directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading(u64);

#[derive(Debug, Default)]
pub(crate) struct DirectoryTable {
    logs: HashMap<NodeId, Log>,
    /// The last change of each node that is applied. It outlasts the log.
    applied: HashMap<NodeId, u64>,
    /// How many running calls rely on each object not being delegated. `None` stands for all.
    blocked: HashMap<Option<FileId>, usize>,
    /// While grants are reading, when the last such call has ended.
    unblocked_at: HashMap<Option<FileId>, u64>,
    readers: usize,
    clock: u64,
    recalled_at: HashMap<FileId, Instant>,
    progress: watch::Sender<()>,
}

impl DirectoryTable {
    /// Wakes when a change is applied, or a delegation ends.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.progress.subscribe()
    }

    pub(crate) fn opened(&mut self, node: NodeId, id: LogId, stage: Stage) {
        self.logs.insert(node, Log { id, stage, is_abandoned: false, objects: HashMap::new() });
    }

    pub(crate) fn set_applied(&mut self, node: NodeId, number: u64) {
        self.applied.insert(node, number);
        self.progress.send_replace(());
    }

    /// `None` while it may still be applied.
    pub(crate) fn is_applied(&self, node: NodeId, number: u64) -> Option<bool> {
        let is_applied = self.applied.get(&node).is_some_and(|applied| *applied >= number);
        (is_applied || !self.logs.contains_key(&node)).then_some(is_applied)
    }

    pub(crate) fn has_log(&self, node: NodeId) -> bool {
        self.logs.contains_key(&node)
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.logs.keys().copied().collect()
    }

    /// True if the node may continue this log.
    pub(crate) fn is_current(&self, node: NodeId, id: LogId) -> bool {
        self.logs.get(&node).is_some_and(|log| log.id == id && !log.is_abandoned)
    }

    pub(crate) fn is_abandoned(&self, node: NodeId) -> bool {
        self.logs.get(&node).is_some_and(|log| log.is_abandoned)
    }

    pub(crate) fn has_inherited(&self) -> bool {
        self.logs.values().any(|log| log.stage == Stage::Inherited)
    }

    pub(crate) fn holder(&self, file: FileId) -> Option<NodeId> {
        self.logs.iter().find(|(_, log)| log.objects.contains_key(&file)).map(|(node, _)| *node)
    }

    /// How many more objects the node can get under this log.
    pub(crate) fn room(&self, node: NodeId, id: LogId) -> usize {
        let log =
            self.logs.get(&node).filter(|log| log.id == id && log.stage == Stage::Open && !log.is_abandoned);
        log.map_or(0, |log| OBJECTS_MAX.saturating_sub(log.objects.len()))
    }

    pub(crate) fn insert(&mut self, node: NodeId, file: FileId, held: Held) {
        self.logs.entry(node).and_modify(|log| _ = log.objects.insert(file, held));
    }

    pub(crate) fn block(&mut self, file: Option<FileId>) {
        *self.blocked.entry(file).or_default() += 1;
    }

    pub(crate) fn unblock(&mut self, file: Option<FileId>) {
        if let Entry::Occupied(mut count) = self.blocked.entry(file) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if self.readers > 0 {
            self.clock += 1;
            self.unblocked_at.insert(file, self.clock);
        }
    }

    pub(crate) fn begin_reading(&mut self) -> Reading {
        self.readers += 1;
        Reading(self.clock)
    }

    pub(crate) fn end_reading(&mut self) {
        self.readers -= 1;
        if self.readers == 0 {
            self.unblocked_at.clear();
        }
    }

    /// True if the object is not delegated, and no call has used it since `reading` began.
    fn is_free(&self, file: FileId, Reading(since): Reading) -> bool {
        let is_used = |key| self.blocked.contains_key(&key) || self.unblocked_at.get(&key) > Some(&since);
        !is_used(Some(file)) && !is_used(None) && self.holder(file).is_none()
    }
}

impl Core {
    /// True if a log of the previous coordinator may have the object. That never has a file which another node has open.
    pub(crate) fn may_be_inherited(&self, file: FileId) -> bool {
        let mut inherited = self.directories.logs.iter().filter(|(_, log)| log.stage == Stage::Inherited);
        inherited.any(|(node, _)| self.opens.file(file).count == 0 || self.opens.is_open_by(*node, file))
    }

    pub(crate) fn may_delegate_directory(&self, node: NodeId, dir: FileId, reading: Reading) -> bool {
        self.directories.is_free(dir, reading)
            && !self.phases.is_in_maintenance()
            && !self.is_stopping
            && !self.directories.has_inherited()
            && self.directories.recalled_at.get(&dir).is_none_or(|at| at.elapsed() >= SHARED_FOR)
            && !self.is_leased(dir, node)
            && !self.leases.has_other_holder_of_names(dir, node)
    }

    pub(crate) fn may_delegate_file(&self, node: NodeId, file: FileId, reading: Reading) -> bool {
        self.directories.is_free(file, reading)
            && self.opens.file(file).count == 0
            && !self.layouts.is_active(file)
            && !self.is_leased(file, node)
    }

    /// Asks `holder` to return an object, or everything. A node that does not acknowledge that in time is fenced.
    pub(crate) fn recall_directory(
        &mut self,
        holder: NodeId,
        file: Option<FileId>,
        is_shared: bool,
    ) -> Option<super::Wait> {
        let table = &mut self.directories;
        if let Some(file) = file.filter(|_| is_shared) {
            table.recalled_at.retain(|_, at| at.elapsed() < SHARED_FOR);
            table.recalled_at.insert(file, Instant::now());
        }
        let log = table.logs.get(&holder).filter(|log| !log.is_abandoned)?.id.to_vec().into();
        let body = |id| Body::DirectoryRecall(DirectoryRecall { id, log, file: file.map(Into::into) });
        self.callbacks.send(&self.sessions, holder, body)
    }

    /// Ends the delegations of these objects, whose changes are durable. The node keeps what it has cached, under leases.
    pub(crate) fn release_delegated(&mut self, node: NodeId, files: impl IntoIterator<Item = FileId>) {
        for file in files {
            let held = self.directories.logs.get_mut(&node).and_then(|log| log.objects.remove(&file));
            let subjects: &[Subject] = match held.filter(|_| self.sessions.contains(node)) {
                Some(Held::Directory) => &[Subject::Attr, Subject::Names],
                Some(Held::File) => &[Subject::Attr],
                Some(Held::Unnamed) => {
                    for subject in [Subject::Attr, Subject::Names] {
                        self.leases.take(file, subject, |holder| holder == node);
                    }
                    &[]
                }
                None => &[],
            };
            let max = self.options.limits.leased_files_max;
            if subjects.iter().any(|subject| self.leases.grant(node, file, *subject, max).is_none()) {
                self.invalidate(node, file, [true, held == Some(Held::Directory)]);
            }
        }
        self.directories.progress.send_replace(());
    }

    pub(crate) fn log_closed(&mut self, node: NodeId) {
        let all = self.directories.logs.get(&node).map(|log| Vec::from_iter(log.objects.keys().copied()));
        self.release_delegated(node, all.unwrap_or_default());
        self.directories.logs.remove(&node);
    }

    /// Has the node's log replayed from the LUN. Call this only when the node no longer writes it.
    pub(crate) fn abandon_log(&mut self, node: NodeId) {
        if self
            .directories
            .logs
            .get_mut(&node)
            .is_some_and(|log| !std::mem::replace(&mut log.is_abandoned, true))
        {
            self.start(Job::ReplayChanges(node));
        }
    }

    /// A node that has reclaimed everything has closed its inherited log too, unless it no longer knows that.
    pub(super) fn abandon_inherited_log(&mut self, node: NodeId) {
        if self.directories.logs.get(&node).is_some_and(|log| log.stage == Stage::Inherited) {
            self.abandon_log(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: FileId = FileId { ino: 12, generation: 1 };
    const NODE: NodeId = NodeId(2);

    #[test]
    fn what_a_call_has_used_during_a_grant_is_not_free() {
        for used in [Some(DIR), None] {
            let mut table = DirectoryTable::default();
            table.block(used);
            let first = table.begin_reading();
            assert!(!table.is_free(DIR, first));
            table.unblock(used);
            let second = table.begin_reading();
            assert!(!table.is_free(DIR, first) && table.is_free(DIR, second));
            (0..2).for_each(|_| table.end_reading());
            assert!(table.unblocked_at.is_empty() && table.blocked.is_empty());
        }
    }

    #[test]
    fn a_change_is_awaited_only_while_its_log_is_open() {
        let mut table = DirectoryTable::default();
        table.opened(NODE, [1; 16], Stage::Open);
        table.set_applied(NODE, 5);
        assert_eq!([5, 6].map(|number| table.is_applied(NODE, number)), [Some(true), None]);
        assert_eq!([[1; 16], [2; 16]].map(|id| table.room(NODE, id)), [OBJECTS_MAX, 0]);
        table.logs.clear();
        assert_eq!([5, 6].map(|number| table.is_applied(NODE, number)), [Some(true), Some(false)]);
    }
}
