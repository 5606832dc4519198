//! Which files are open, on which nodes, and which of them have lost their last name.

use super::lingering::Lingering;
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::collections::HashMap;
use std::time::Instant;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OpenFile {
    /// The handles of all nodes, and the coordinator's own holds.
    pub(crate) count: usize,
    /// A node has claimed it for a guest, which can outlive this coordinator on any node.
    pub(crate) is_guest_disk: bool,
    /// It stays in the orphan directory until it is closed.
    pub(crate) is_orphan: bool,
    pub(crate) is_freeing: bool,
}

#[derive(Debug, Default)]
pub(crate) struct OpenTable {
    handles: HashMap<NodeId, HashMap<u64, FileId>>,
    files: HashMap<FileId, OpenFile>,
    lingering: Lingering,
}

impl OpenTable {
    pub(crate) fn file(&self, file: FileId) -> OpenFile {
        self.files.get(&file).copied().unwrap_or_default()
    }

    /// [`super::Core::review`] removes the entry once it is unused.
    pub(crate) fn file_mut(&mut self, file: FileId) -> &mut OpenFile {
        self.files.entry(file).or_default()
    }

    /// A repetition has no effect.
    pub(crate) fn open(
        &mut self,
        node: NodeId,
        handle: u64,
        file: FileId,
        max: usize,
    ) -> Result<(), (Errno, &'static str)> {
        let handles = self.handles.entry(node).or_default();
        if handles.len() >= max {
            return Err((Errno::NFILE, "too many open files for one node"));
        }
        match handles.get(&handle) {
            Some(known) if *known == file => {}
            Some(_) => return Err((Errno::INVAL, "the handle refers to another file")),
            None => {
                handles.insert(handle, file);
                self.hold(file);
            }
        }
        Ok(())
    }

    pub(crate) fn is_open_by(&self, node: NodeId, file: FileId) -> bool {
        self.handles.get(&node).is_some_and(|handles| handles.values().any(|open| *open == file))
    }

    /// A repetition returns `None`, because a node never reuses a handle.
    pub(super) fn close(&mut self, node: NodeId, handle: u64) -> Option<FileId> {
        self.handles.get_mut(&node)?.remove(&handle).inspect(|file| self.release(*file))
    }

    pub(super) fn close_all(&mut self, node: NodeId) {
        self.handles.remove(&node).unwrap_or_default().into_values().for_each(|file| self.release(file));
    }

    pub(crate) fn is_open_on(&self, node: NodeId, file: FileId) -> bool {
        self.handles.get(&node).is_some_and(|handles| handles.values().any(|open| *open == file))
    }

    /// True if this handle is all that has the file open.
    pub(super) fn is_only_handle(&self, node: NodeId, handle: u64, file: FileId) -> bool {
        self.file(file).count == 1
            && self.handles.get(&node).and_then(|handles| handles.get(&handle)) == Some(&file)
    }

    pub(super) fn files_on(&self, node: NodeId) -> impl Iterator<Item = FileId> {
        self.handles.get(&node).into_iter().flat_map(|handles| handles.values().copied())
    }

    /// Counts the file as open until [`OpenTable::release`].
    pub(crate) fn hold(&mut self, file: FileId) {
        self.file_mut(file).count += 1;
    }

    pub(crate) fn release(&mut self, file: FileId) {
        let open = self.file_mut(file);
        open.count = open.count.saturating_sub(1);
    }

    /// Holds a file of this size for a moment, if it is small ([`super::lingering`]).
    pub(crate) fn linger(&mut self, now: Instant, file: FileId, bytes: u64) {
        if self.lingering.add(now, file, bytes) {
            self.hold(file);
        }
    }

    pub(super) fn release_lingering(&mut self, now: Instant) -> Option<FileId> {
        self.lingering.take_expired(now).inspect(|file| self.release(*file))
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (FileId, OpenFile)> {
        self.files.iter().map(|(file, open)| (*file, *open))
    }

    /// A guest disk remains one while it `has_layouts`.
    pub(crate) fn tidy(&mut self, file: FileId, has_layouts: bool) {
        let open = self.file(file);
        if open.count == 0 && !open.is_orphan && !(open.is_guest_disk && has_layouts) {
            self.files.remove(&file);
        }
    }
}
