//! Write delegations: which handle may gather appends to a file, because no other call can see the file meanwhile (decision 083).

use csv_types::{FileId, NodeId};
use std::collections::HashMap;
use std::collections::hash_map::Entry;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Delegation {
    pub(crate) node: NodeId,
    handle: u64,
    /// Tells it from a later delegation of the same handle.
    number: u64,
    is_recalled: bool,
}

#[derive(Debug, Default)]
pub(crate) struct DelegationTable {
    held: HashMap<FileId, Delegation>,
    /// How many running calls rely on each file not being delegated. `None` stands for all files.
    blocked: HashMap<Option<FileId>, usize>,
    last_number: u64,
}

impl DelegationTable {
    /// Grants or confirms a delegation, unless a call is waiting for the file or using it.
    pub(super) fn grant(&mut self, file: FileId, node: NodeId, handle: u64) -> bool {
        ![Some(file), None].iter().any(|files| self.blocked.contains_key(files))
            && self.reclaim(file, node, handle)
            && self.held.get(&file).is_some_and(|held| !held.is_recalled)
    }

    /// During the grace period, no call has seen the file yet.
    pub(crate) fn reclaim(&mut self, file: FileId, node: NodeId, handle: u64) -> bool {
        self.last_number += 1;
        let new = Delegation { node, handle, number: self.last_number, is_recalled: false };
        let held = self.held.entry(file).or_insert(new);
        (held.node, held.handle) == (node, handle)
    }

    pub(crate) fn holder(&self, file: FileId) -> Option<NodeId> {
        self.held.get(&file).map(|held| held.node)
    }

    pub(crate) fn files(&self) -> Vec<FileId> {
        self.held.keys().copied().collect()
    }

    /// The delegation that a caller must wait for, unless `except` holds it. It is not confirmed again.
    pub(crate) fn begin_recall(&mut self, file: FileId, except: NodeId) -> Option<Delegation> {
        let held = self.held.get_mut(&file).filter(|held| held.node != except)?;
        held.is_recalled = true;
        Some(*held)
    }

    pub(crate) fn returned(&mut self, file: FileId, recalled: Delegation) {
        self.remove_if(file, |held| held.number == recalled.number);
    }

    pub(super) fn closed(&mut self, file: FileId, node: NodeId, handle: u64) {
        self.remove_if(file, |held| (held.node, held.handle) == (node, handle));
    }

    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.held.retain(|_, held| held.node != node);
    }

    pub(crate) fn block(&mut self, files: Option<FileId>) {
        *self.blocked.entry(files).or_default() += 1;
    }

    pub(crate) fn unblock(&mut self, files: Option<FileId>) {
        if let Entry::Occupied(mut count) = self.blocked.entry(files) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn remove_if(&mut self, file: FileId, is_meant: impl FnOnce(&Delegation) -> bool) {
        if self.held.get(&file).is_some_and(is_meant) {
            self.held.remove(&file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId { ino: 12, generation: 1 };
    const NODE: NodeId = NodeId(2);

    #[test]
    fn a_late_return_does_not_end_the_next_delegation() {
        let mut table = DelegationTable::default();
        assert!(table.grant(FILE, NODE, 7) && table.grant(FILE, NODE, 7) && !table.grant(FILE, NodeId(3), 7));
        assert_eq!(table.begin_recall(FILE, NODE), None);
        let [first, second] = [1, 3].map(|by| table.begin_recall(FILE, NodeId(by)).unwrap());
        assert!(!table.grant(FILE, NODE, 7) && table.reclaim(FILE, NODE, 7));
        table.returned(FILE, first);
        assert!(table.grant(FILE, NODE, 7));
        table.returned(FILE, second);
        table.closed(FILE, NODE, 8);
        assert_eq!(table.holder(FILE), Some(NODE));
        table.closed(FILE, NODE, 7);
        assert_eq!(table.holder(FILE), None);
    }

    #[test]
    fn nothing_is_granted_while_a_call_uses_the_file() {
        for files in [Some(FILE), None] {
            let mut table = DelegationTable::default();
            (0..2).for_each(|_| table.block(files));
            table.unblock(files);
            assert!(!table.grant(FILE, NODE, 7));
            table.unblock(files);
            assert!(table.grant(FILE, NODE, 7));
        }
    }
}
