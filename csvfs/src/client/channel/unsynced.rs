//! Changes of names and attributes that this node's own coordinator has answered before committing them.
//!
//! If that coordinator ends without writing back while this node keeps running, they may be lost, and the next coordinator
//! has nothing left to sync. fsync must then fail (safety rule 7). Directories have no open handles here, so the error goes
//! to the first thread that syncs the file or directory, and once to each thread that had changed it.

use csv_proto::{self as proto, call::Op};
use csv_types::{Epoch, FileId};
use std::collections::{BTreeSet, HashMap};

/// Files that are tracked one by one. Further changes count as changes of every file.
const FILES_MAX: usize = 65_536;
/// Threads that are remembered for one file.
const THREADS_MAX: usize = 64;

#[derive(Debug, Default)]
struct Changed {
    threads: BTreeSet<u32>,
    /// A sync with this call number or a later one was requested after the last change.
    covered_from: u64,
    /// No thread has been told of the loss.
    is_untold: bool,
}

/// `None` stands for every file.
type Table = HashMap<Option<FileId>, Changed>;

fn entry(table: &mut Table, file: Option<FileId>) -> &mut Changed {
    let has_room = table.len() < FILES_MAX || table.contains_key(&file);
    table.entry(file.filter(|_| has_room)).or_default()
}

impl Changed {
    fn add(&mut self, threads: impl IntoIterator<Item = u32>) {
        for thread in threads {
            if self.threads.len() >= THREADS_MAX {
                // Thread numbers mostly grow, so this one has probably exited.
                self.threads.pop_first();
            }
            self.threads.insert(thread);
        }
    }

    fn tell(&mut self, thread: u32) -> bool {
        self.threads.remove(&thread) | std::mem::take(&mut self.is_untold)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct UnsyncedChanges {
    unsynced: Table,
    lost: Table,
    written_back: Option<Epoch>,
}

impl UnsyncedChanges {
    /// Notes a call that has succeeded. Returns false for a sync that must fail instead.
    ///
    /// `is_uncommitted`: the reply came before the commit. `next_call`: the number that the next call gets.
    #[must_use]
    pub(super) fn answered(&mut self, call: &proto::Call, is_uncommitted: bool, next_call: u64) -> bool {
        let thread = call.cred.map_or(0, |cred| cred.pid);
        match &call.op {
            Some(Op::Fsync(sync)) if sync.dir || !sync.datasync => {
                let file = proto::file_id(sync.file).ok();
                if self.unsynced.get(&file).is_some_and(|changed| changed.covered_from <= call.id) {
                    self.unsynced.remove(&file);
                }
                let mut tell = |file| self.lost.get_mut(&file).is_some_and(|lost| lost.tell(thread));
                // csvfs's own syncs have no thread, and must not use up the error.
                call.cred.is_none_or(|cred| cred == proto::Cred::default()) || !(tell(file) | tell(None))
            }
            Some(Op::Syncfs(_)) => {
                self.committed(call.id);
                !self.lost.values_mut().fold(false, |is_lost, lost| lost.tell(thread) | is_lost)
            }
            Some(op) if is_uncommitted && changes_metadata(op) => {
                for file in csv_coordinator::changed(op) {
                    let changed = entry(&mut self.unsynced, Some(file));
                    changed.add([thread]);
                    changed.covered_from = next_call;
                }
                true
            }
            Some(_) | None => true,
        }
    }

    pub(super) fn any(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// A commit of the whole journal has ended, which was requested under this call number.
    pub(super) fn committed(&mut self, number: u64) {
        self.unsynced.retain(|_, changed| changed.covered_from > number);
    }

    /// The coordinator of `epoch` has committed all its changes.
    pub(super) fn written_back(&mut self, epoch: Epoch) {
        self.written_back = Some(epoch);
    }

    pub(super) fn lose(&mut self, files: impl Iterator<Item = FileId>) {
        files.for_each(|file| entry(&mut self.lost, Some(file)).is_untold = true);
    }

    /// Another coordinator follows that of `epoch`.
    pub(super) fn ended(&mut self, epoch: Epoch) {
        let unsynced = std::mem::take(&mut self.unsynced);
        if self.written_back == Some(epoch) {
            return;
        }
        self.lost.retain(|_, lost| lost.is_untold || !lost.threads.is_empty());
        for (file, changed) in unsynced {
            let lost = entry(&mut self.lost, file);
            lost.add(changed.threads);
            lost.is_untold = true;
        }
    }
}

/// Changes of data are tracked with their inode. A truncation is committed before its reply.
fn changes_metadata(op: &Op) -> bool {
    !matches!(
        op,
        Op::Write(_)
            | Op::Fallocate(_)
            | Op::ChangeRanges(_)
            | Op::CopyRange(_)
            | Op::Open(_)
            | Op::Setattr(proto::SetAttr { size: Some(_), .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(ino: u64) -> Option<proto::FileId> {
        Some(proto::FileId { ino, generation: 1 })
    }

    fn call(id: u64, thread: u32, op: Op) -> proto::Call {
        let cred = Some(proto::Cred { pid: thread, ..proto::Cred::default() });
        proto::Call { id, cred, op: Some(op), ..proto::Call::default() }
    }

    fn change(changes: &mut UnsyncedChanges, id: u64, thread: u32, ino: u64, is_uncommitted: bool) {
        let op = Op::Symlink(proto::Symlink { parent: dir(ino), ..proto::Symlink::default() });
        assert!(changes.answered(&call(id, thread, op), is_uncommitted, id + 1));
    }

    fn sync(changes: &mut UnsyncedChanges, id: u64, thread: u32, ino: u64) -> bool {
        let op = Op::Fsync(proto::Fsync { file: dir(ino), datasync: false, dir: true });
        changes.answered(&call(id, thread, op), true, 1000)
    }

    #[test]
    fn a_loss_is_reported_to_the_first_thread_and_to_each_that_made_a_change() {
        let mut changes = UnsyncedChanges::default();
        change(&mut changes, 1, 7, 100, true);
        change(&mut changes, 2, 8, 100, true);
        changes.ended(Epoch(1));
        assert!(sync(&mut changes, 3, 7, 200), "another directory");
        assert!(sync(&mut changes, 3, 0, 100), "csvfs itself");
        let results = [9, 9, 7, 7, 8, 8, 10].map(|thread| sync(&mut changes, 4, thread, 100));
        assert_eq!(results, [false, true, false, true, false, true, true]);
    }

    #[test]
    fn durable_changes_are_never_reported() {
        let mut changes = UnsyncedChanges::default();
        change(&mut changes, 1, 7, 100, false);
        change(&mut changes, 2, 7, 200, true);
        assert!(sync(&mut changes, 3, 8, 200));
        changes.ended(Epoch(1));
        change(&mut changes, 4, 7, 300, true);
        changes.written_back(Epoch(2));
        changes.ended(Epoch(2));
        change(&mut changes, 5, 7, 400, true);
        assert!(changes.answered(&call(6, 8, Op::Syncfs(proto::SyncFs {})), true, 7));
        changes.ended(Epoch(3));
        assert_eq!([100, 200, 300, 400].map(|ino| sync(&mut changes, 7, 7, ino)), [true; 4]);
    }

    #[test]
    fn a_sync_does_not_cover_a_change_that_was_answered_after_its_request() {
        let mut changes = UnsyncedChanges::default();
        change(&mut changes, 2, 7, 100, true);
        assert!(sync(&mut changes, 1, 8, 100));
        changes.ended(Epoch(1));
        assert!(!sync(&mut changes, 3, 7, 100));
    }

    #[test]
    fn changes_beyond_the_limit_are_still_reported() {
        let mut changes = UnsyncedChanges::default();
        let last = FILES_MAX as u64 + 10;
        (1..=last).for_each(|ino| change(&mut changes, ino, 7, ino, true));
        changes.ended(Epoch(1));
        assert!(changes.lost.len() <= FILES_MAX + 1);
        assert!(!sync(&mut changes, last + 1, 7, last));
    }
}
