//! Which nodes may cache a file's attributes, or a directory's names.
//!
//! A lease is recorded with a number before the attributes are read, and is confirmed when the reply leaves if the number is
//! unchanged. A change in between therefore causes a reply without a lease, never a stale cache. A change is first made, then the
//! leases of other nodes are broken and acknowledged, and then it is answered.

use csv_types::{FileId, NodeId};
use std::collections::{BTreeMap, HashMap, HashSet};

/// When there is no room for leases, this part of them is taken back at once.
const ROOM_SHARE: usize = 16;

/// What of a file a lease is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Attr,
    Names,
}

/// A lease that was noted for a reply under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    file: FileId,
    node: NodeId,
    subject: Subject,
    number: u64,
}

/// What a call changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) file: FileId,
    pub(crate) attr: bool,
    pub(crate) names: bool,
    /// The caller learns the new attributes from the reply, so its own lease on them may stay.
    pub(crate) told: bool,
}

impl Change {
    /// Attributes changed; the reply carries the new ones.
    pub(crate) fn attr(file: FileId) -> Change {
        Change { file, attr: true, names: false, told: true }
    }

    /// Attributes changed and the reply does not say how.
    pub(crate) fn attr_untold(file: FileId) -> Change {
        Change { file, attr: true, names: false, told: false }
    }

    /// A directory's names changed, and its times with them.
    pub(crate) fn directory(dir: FileId) -> Change {
        Change { file: dir, attr: true, names: true, told: false }
    }

    /// The same, and the reply carries the directory's new attributes.
    pub(crate) fn directory_told(dir: FileId) -> Change {
        Change { told: true, ..Change::directory(dir) }
    }
}

/// The holders of a file's leases by [`Subject`], each with the number of its lease.
type Leases = [Vec<(NodeId, u64)>; 2];

#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    files: HashMap<FileId, Leases>,
    last_number: u64,
    /// Some leases are being broken, because the table is full.
    pub(crate) is_evicting: bool,
    /// These files are losing their last name. A node that got a lease could open one before it learns that.
    pub(crate) dying: HashSet<FileId>,
}

impl LeaseTable {
    /// Returns `None` if `files_max` other files have leases.
    pub(super) fn grant(
        &mut self,
        node: NodeId,
        file: FileId,
        subject: Subject,
        files_max: usize,
    ) -> Option<Note> {
        if self.files.len() >= files_max && !self.files.contains_key(&file) {
            return None;
        }
        let leases = &mut self.files.entry(file).or_default()[subject as usize];
        let number =
            leases.iter().find(|(holder, _)| *holder == node).map(|(_, number)| *number).unwrap_or_else(
                || {
                    self.last_number += 1;
                    leases.push((node, self.last_number));
                    self.last_number
                },
            );
        Some(Note { file, node, subject, number })
    }

    /// True if there are leases, and none has changed since it was granted.
    pub(crate) fn confirms(&self, notes: &[Note]) -> bool {
        let stands = |note: &Note| {
            self.files
                .get(&note.file)
                .is_some_and(|leases| leases[note.subject as usize].contains(&(note.node, note.number)))
        };
        !notes.is_empty() && notes.iter().all(stands)
    }

    pub(crate) fn has_other_holder(&self, file: FileId, node: NodeId) -> bool {
        self.files.get(&file).is_some_and(|[attr, _]| attr.iter().any(|(holder, _)| *holder != node))
    }

    pub(super) fn has_other_holder_of_names(&self, dir: FileId, node: NodeId) -> bool {
        self.files.get(&dir).is_some_and(|[_, names]| names.iter().any(|(holder, _)| *holder != node))
    }

    /// The changes that would make room, unless an eviction is running.
    pub(super) fn begin_eviction(&mut self) -> Option<Vec<Change>> {
        let some = self.files.keys().take((self.files.len() / ROOM_SHARE).max(1));
        (!std::mem::replace(&mut self.is_evicting, true))
            .then(|| some.copied().map(Change::directory).collect())
    }

    /// Removes the leases that a change breaks, and returns which subjects each node must drop. The leases that remain get new
    /// numbers, so that a reply that was read before the change confirms nothing.
    pub(super) fn break_for(&mut self, by: NodeId, change: Change) -> BTreeMap<NodeId, [bool; 2]> {
        self.last_number += 1;
        let (number, mut broken) = (self.last_number, BTreeMap::<NodeId, [bool; 2]>::new());
        for (subject, is_changed, is_told) in
            [(Subject::Attr, change.attr, change.told), (Subject::Names, change.names, true)]
        {
            if is_changed {
                for node in self.take(change.file, subject, |node| node != by || !is_told) {
                    broken.entry(node).or_default()[subject as usize] = true;
                }
                let kept = self
                    .files
                    .get_mut(&change.file)
                    .into_iter()
                    .flat_map(|leases| &mut leases[subject as usize]);
                kept.for_each(|lease| lease.1 = number);
            }
        }
        broken
    }

    /// Removes the leases of the nodes that `is_taken` accepts, and returns those nodes.
    pub(super) fn take(
        &mut self,
        file: FileId,
        subject: Subject,
        is_taken: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let Some(leases) = self.files.get_mut(&file) else { return Vec::new() };
        let taken = leases[subject as usize]
            .extract_if(.., |(node, _)| is_taken(*node))
            .map(|(node, _)| node)
            .collect();
        if leases.iter().all(Vec::is_empty) {
            self.files.remove(&file);
        }
        taken
    }

    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.files.retain(|_, leases| {
            leases.iter_mut().for_each(|holders| holders.retain(|(holder, _)| *holder != node));
            !leases.iter().all(Vec::is_empty)
        });
    }
}
