//! Keeps other nodes from acting on a change that a crash could still undo (decision 025).
//!
//! After a crash the next coordinator runs such a call again, in no particular order with other unanswered calls. A node that had
//! seen a file truncated and then written to it would lose that write. So a reply that shows the change waits until it is durable.

use super::answer::Answer;
use super::rules::{Changes, is_idempotent};
use csv_proto::call::Op;
use csv_proto::reply::Body;
use csv_types::{FileId, NodeId};
use parking_lot::Mutex;
use std::collections::HashMap;

/// The files and directories that running calls create or overwrite, with the node of each call. The calls of all sessions bound its size.
#[derive(Debug, Default)]
pub(crate) struct Uncommitted(Mutex<HashMap<FileId, Vec<NodeId>>>);

impl Uncommitted {
    pub(crate) fn begin(&self, node: NodeId, objects: &[FileId]) {
        for object in objects {
            self.0.lock().entry(*object).or_default().push(node);
        }
    }

    /// Undoes one [`Uncommitted::begin`].
    pub(crate) fn end(&self, node: NodeId, objects: &[FileId]) {
        for object in objects {
            let mut all = self.0.lock();
            let Some(nodes) = all.get_mut(object) else { continue };
            if let Some(at) = nodes.iter().position(|other| *other == node) {
                nodes.swap_remove(at);
            }
            if nodes.is_empty() {
                all.remove(object);
            }
        }
    }

    pub(crate) fn contains(&self, object: FileId) -> bool {
        self.0.lock().contains_key(&object)
    }

    /// What must be durable before `node` gets `answer` to a call that has read `seen`. A node's kernel orders its own calls.
    pub(crate) fn shown_by(&self, node: NodeId, mut seen: Changes, answer: &Answer) -> Option<Changes> {
        let all = self.0.lock();
        if all.is_empty() || seen.dirs.is_empty() && seen.files.is_empty() {
            return None;
        }
        let attrs = match &answer.body {
            Some(Body::Attr(attr)) => vec![attr],
            Some(Body::Dir(page)) => page.entries.iter().filter_map(|entry| entry.attr.as_ref()).collect(),
            _ => Vec::new(),
        };
        seen.files.extend(attrs.into_iter().filter_map(|attr| csv_proto::file_id(attr.file).ok()));
        seen.files.dedup();
        let is_changing =
            |object: &FileId| all.get(object).is_some_and(|nodes| nodes.iter().any(|other| *other != node));
        seen.dirs.retain(is_changing);
        seen.files.retain(is_changing);
        (!seen.dirs.is_empty() || !seen.files.is_empty()).then_some(seen)
    }
}

/// What an operation may remove or replace. A new name replaces nothing, so `add_name` registers its file instead.
///
/// The coordinator's own node resends calls too, after a fence. Its writes and allocations are exempt, because each reader would
/// sync the whole file for nothing: an append destroys no data, and the others are repeated even if they were committed.
pub(crate) fn overwritten(op: &Op, changes: &Changes, is_own_node: bool) -> Vec<FileId> {
    let writes_or_allocates = matches!(op, Op::Write(_))
        || matches!(op, Op::Fallocate(_) | Op::ChangeRanges(_)) && is_idempotent(op);
    if is_own_node && writes_or_allocates {
        return Vec::new();
    }
    if matches!(
        op,
        Op::Mknod(_) | Op::Mkdir(_) | Op::Symlink(_) | Op::Link(_) | Op::Create(_) | Op::LayoutCommit(_)
    ) {
        return Vec::new();
    }
    [&changes.dirs[..], &changes.files].concat()
}
