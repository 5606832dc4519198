//! One open change log: applies its changes exactly once and in order, and makes them durable (decision 099).
//!
//! The head of the log is written after each change of names, and so is committed in order with them. File data is not in the journal.
//! After a crash, the changes between the head's two numbers are therefore applied again, but only to data and attributes of files.
//! That overwrites nothing newer, because a checkpoint precedes the end of each delegation.

use crate::backing::{Applier, BackingFs, Head, LogFile, id_in};
use crate::state::{Delegated, State};
use csv_proto::Change;
use csv_proto::change::Kind;
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::collections::HashSet;

#[derive(Debug)]
pub(crate) struct ChangeLog {
    node: NodeId,
    file: LogFile,
    head: Head,
    /// The last change that this coordinator has applied, or found durable.
    pub(crate) applied: u64,
    /// The last change that is committed with its data.
    pub(crate) durable: u64,
    /// The files with data that is not on the LUN yet.
    written: HashSet<FileId>,
    /// No node may learn that these are gone before the next checkpoint.
    deleted: Vec<FileId>,
    pub(crate) has_used_credit: bool,
}

impl ChangeLog {
    pub(crate) fn new(node: NodeId, file: LogFile, head: Head) -> ChangeLog {
        let (applied, durable, written) = (head.durable, head.durable, HashSet::new());
        ChangeLog { node, file, head, applied, durable, written, deleted: Vec::new(), has_used_credit: false }
    }

    /// Skips the changes that it has had before.
    pub(crate) fn apply(&mut self, state: &State, fs: &BackingFs, changes: &[Change]) -> Result<(), Errno> {
        let (mut applier, before) = (Applier::new(fs, self.node), self.applied);
        let mut new = changes.iter().filter(|change| change.number > before);
        let outcome = new.try_for_each(|change| self.apply_one(state, fs, &mut applier, change));
        self.has_used_credit |= applier.has_used_credit;
        outcome.and_then(|()| self.record())
    }

    fn apply_one(
        &mut self,
        state: &State,
        fs: &BackingFs,
        applier: &mut Applier<'_>,
        change: &Change,
    ) -> Result<(), Errno> {
        if change.number != self.applied + 1 {
            return Err(Errno::ILSEQ);
        }
        let (file, victim) = (id_in(change.file)?, change.victim());
        let modified = if let Some(Kind::Modified(modified)) = &change.kind { Some(modified) } else { None };
        // A call may have changed a directory since, and attributes of other files are in the journal.
        let is_due = change.number > self.head.applied
            || modified.is_some_and(|modified| !modified.data.is_empty() || self.written.contains(&file));
        if is_due {
            // The holder may have opened it under a lease, just before the grant arrived.
            let is_open = victim.is_some_and(|victim| state.lock().opens.file(victim).count > 0);
            self.written.extend(modified.filter(|modified| !modified.data.is_empty()).map(|_| file));
            applier.apply(change, is_open)?;
            self.note(state, fs, change, file);
        }
        self.applied = change.number;
        if modified.is_none() { self.record() } else { Ok(()) }
    }

    fn note(&mut self, state: &State, fs: &BackingFs, change: &Change, file: FileId) {
        if let Some(Kind::Created(created)) = &change.kind {
            let is_dir = created
                .attr
                .and_then(|attr| attr.mode)
                .is_some_and(|mode| mode & libc::S_IFMT == libc::S_IFDIR);
            state.lock().directories.insert(
                self.node,
                file,
                if is_dir { Delegated::Directory } else { Delegated::File },
            );
        }
        let Some(victim) = change.victim() else { return };
        let (is_orphan, core) = (fs.orphans().contains(victim), &mut *state.lock());
        core.directories.insert(self.node, victim, Delegated::Unnamed);
        self.deleted.push(victim);
        if is_orphan {
            core.opens.file_mut(victim).is_orphan = true;
            core.review(victim);
        } else {
            self.written.remove(&victim);
        }
    }

    fn record(&mut self) -> Result<(), Errno> {
        if self.applied > self.head.applied {
            let head = Head { applied: self.applied, ..self.head.clone() };
            self.file.set_head(&head)?;
            self.head = head;
        }
        Ok(())
    }

    /// Makes the applied changes durable. With `closes`, no later change will ever be applied.
    pub(crate) fn checkpoint(&mut self, state: &State, fs: &BackingFs, closes: bool) -> Result<(), Errno> {
        if self.durable == self.applied && !closes {
            return Ok(());
        }
        fs.change_logs().write_back(self.written.iter().copied())?;
        self.head = Head { durable: self.applied, is_open: !closes, ..self.head.clone() };
        self.file.set_head(&self.head)?;
        fs.commit()?;
        (self.durable, self.written) = (self.applied, HashSet::new());
        state.lock().release_delegated(self.node, self.deleted.drain(..));
        Ok(())
    }

    /// Applies what the node has written to the LUN, and returns the number of those changes.
    pub(crate) fn replay(&mut self, state: &State, fs: &BackingFs) -> Result<usize, Errno> {
        let changes = fs.change_logs().read(&self.file, self.head.log_id(), self.applied)?;
        self.apply(state, fs, &changes).map(|()| changes.len())
    }
}
