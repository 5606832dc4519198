//! Keeps the delegations in step with the calls that go to the coordinator.
//!
//! A call waits there for the earlier changes of its objects. What it changes is returned first, except for a directory in which it
//! changes a name: this node keeps that, and enters the outcome.

use super::tree::Tree;
use super::{Directories, State};
use crate::client::cache::attrs::attr_of;
use crate::client::cache::meta::InDir;
use crate::client::channel::unanswered::LocalChange;
use crate::client::channel::{Passage, Route};
use csv_coordinator::{Objects, objects};
use csv_proto::{self as proto, Reply, call::Op, file_id};
use csv_types::FileId;

impl Directories {
    pub(super) fn forward(&self, state: &mut State, op: &mut Op) -> Passage {
        let Some(log) = &mut state.log else { return Passage::default() };
        let Objects { renamed, changed, read } = objects(op);
        let is_of_all = matches!(op, Op::Syncfs(_) | Op::Statfs(_));
        let after_change = if is_of_all {
            log.backlog.changes().last().map_or(0, |change| change.number)
        } else {
            log.backlog.last_of(renamed.iter().chain(&changed).chain(&read).copied())
        };
        if log.backlog.hurry(after_change) {
            self.to_send.notify_one();
        }
        changed.into_iter().for_each(|file| self.give_back(log, file));
        let is_held = |file: &FileId| log.tree.as_ref().is_some_and(|tree| tree.get(*file).is_some());
        let kept = Vec::from_iter(renamed.into_iter().filter(is_held));
        let held = read.into_iter().filter(is_held).chain(kept.iter().copied()).map(Into::into).collect();
        // Without the log, gathering gains nothing on this node.
        if let Op::Create(create) = op {
            create.delegate &= !self.path.is_coordinator();
        }
        let passage = Passage { after_change, held, on_end: None };
        if kept.is_empty() {
            return passage;
        }
        kept.iter().for_each(|dir| *state.busy.entry(*dir).or_default() += 1);
        let (me, op) = (self.me.clone(), op.clone());
        let on_end = move |reply: Option<&mut Reply>| {
            me.upgrade().into_iter().for_each(|me| me.forwarded(&kept, &op, reply.as_deref()))
        };
        Passage { on_end: Some(Box::new(on_end)), ..passage }
    }

    fn forwarded(&self, kept: &[FileId], op: &Op, reply: Option<&Reply>) {
        let state = &mut *self.state.lock();
        for dir in kept {
            state.busy.entry(*dir).and_modify(|count| *count -= 1);
        }
        state.busy.retain(|_, count| *count > 0);
        let Some(log) = &mut state.log else { return };
        let is_entered = log
            .tree
            .as_mut()
            .zip(reply)
            .and_then(|(tree, reply)| enter_outcome(tree, kept, op, reply))
            .is_some();
        if !is_entered {
            kept.iter().for_each(|dir| self.give_back(log, *dir));
        }
    }

    /// A previous csvfs has made the change of this request. Only the reply is missing, so a harmless call takes its place.
    pub(super) fn repeat(&self, change: LocalChange, op: &mut Op) -> Route {
        let file = Some(change.file.into());
        if change.handle != 0 {
            self.register(change.file, change.handle, false);
        }
        *op = if matches!(op, Op::Create(_) | Op::Mkdir(_) | Op::Link(_) | Op::Setattr(_)) {
            Op::Getattr(proto::GetAttr { file, ..proto::GetAttr::default() })
        } else {
            Op::Statfs(proto::StatFs::default())
        };
        let on_end = |reply: Option<&mut Reply>| reply.into_iter().for_each(|reply| reply.lease = false);
        Route::Send(Passage { after_change: change.number, held: Vec::new(), on_end: Some(Box::new(on_end)) })
    }
}

/// `None` if the state of the `kept` directories is not known after this reply.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other operation changes names")]
fn enter_outcome(tree: &mut Tree, kept: &[FileId], op: &Op, reply: &Reply) -> Option<()> {
    // These refuse a call before its first change.
    if reply.errno != 0 {
        return matches!(reply.errno, libc::EEXIST | libc::ENOTEMPTY | libc::ENOENT).then_some(());
    }
    let place = |dir, name| Some(InDir { dir: file_id(dir).ok()?, name });
    let dirs = match op {
        Op::Create(proto::Create { parent, name, .. })
        | Op::Mkdir(proto::MkDir { parent, name, .. })
        | Op::Mknod(proto::MkNod { parent, name, .. })
        | Op::Symlink(proto::Symlink { parent, name, .. })
        | Op::Link(proto::Link { new_parent: parent, new_name: name, .. }) => {
            tree.put_entry(place(*parent, name)?, Some(file_id(attr_of(reply).ok()?.file).ok()?));
            [*parent, None]
        }
        Op::Unlink(proto::Unlink { parent, name, .. }) | Op::Rmdir(proto::RmDir { parent, name, .. }) => {
            tree.remove_entry(place(*parent, name)?);
            [*parent, None]
        }
        Op::Rename(rename) if rename.flags & !libc::RENAME_NOREPLACE == 0 => {
            let (from, to) =
                (place(rename.parent, &rename.name)?, place(rename.new_parent, &rename.new_name)?);
            let entry = |at: InDir<'_>| Some(tree.directory(at.dir)?.entries.get(at.name).copied());
            // Between two names of one file, a rename changes nothing.
            let (moved, is_gone) = match (entry(from).flatten().flatten(), entry(to)) {
                (moved, Some(None)) => (moved, true),
                (Some(moved), Some(Some(Some(replaced)))) => (Some(moved), moved != replaced),
                (moved, _) => (moved, false),
            };
            tree.put_entry(from, None);
            if is_gone {
                tree.remove_entry(from);
            }
            tree.put_entry(to, moved);
            [rename.parent, rename.new_parent]
        }
        _ => return None,
    };
    for (dir, attr) in dirs.into_iter().zip([reply.dir_attr, reply.new_dir_attr]) {
        if let Some(object) =
            file_id(dir).ok().filter(|dir| kept.contains(dir)).and_then(|dir| tree.get_mut(dir))
        {
            // The class has not changed, and neither have the extended attributes.
            object.attr = proto::Attr { xattr_bits: object.attr.xattr_bits, ..attr? };
        }
    }
    Some(())
}
