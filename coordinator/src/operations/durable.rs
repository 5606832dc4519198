//! What another node was told is done stays done, whatever becomes of this node: names and attributes that a call of another
//! node changed are on the disk before it is answered. Else that node would go on with files that a power cut here has
//! undone, and its next call would fail. So it is with sizes that are committed: what lies in front of them is on
//! the LUN already, and the node that wrote it may have given up its right to tell them again.
//!
//! Calls from this node's own applications are made durable only if they create a file or directory, truncate a file, or change a
//! guest disk. For the other calls, fsync(2) commits the change or reports its loss.
//!
//! Changes of names are committed in groups. The first call commits the journal; those that end meanwhile leave their answers
//! here, give their threads back, and are answered after the next commit.
//!
//! While other nodes make many files, those need no commit: they go into the intent log (decision 056).

use crate::calls::{Call, Done, Fail};
use crate::coordinator::Coordinator;
use crate::hidden::{HiddenFs, Kind, SET_ID_BITS};
use csv_proto::{Attr, SetAttr};
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::atomic::Ordering;

/// What a call changes, as far as its success has to outlive this node.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Directories whose names change.
    pub(super) dirs: Vec<FileId>,
    /// Files whose attributes or data change.
    pub(super) files: Vec<FileId>,
}

impl Changes {
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.files.iter().copied()
    }
}

/// Those who wait for the next commit of the journal. The calls of all sessions bound their number.
pub(crate) struct GroupCommit<T> {
    waiting: Mutex<Vec<T>>,
    committing: Mutex<()>,
}

impl<T> Default for GroupCommit<T> {
    fn default() -> GroupCommit<T> {
        GroupCommit { waiting: Mutex::default(), committing: Mutex::default() }
    }
}

impl<T> GroupCommit<T> {
    /// Has `commit` run with a group that includes `waiter`: in this thread, or later in the one that commits now.
    fn join(&self, waiter: T, commit: impl Fn(Vec<T>)) {
        self.waiting.lock().push(waiter);
        while let Some(turn) = self.committing.try_lock() {
            let group = std::mem::take(&mut *self.waiting.lock());
            if !group.is_empty() {
                commit(group);
            }
            // Who has come during this turn has not got one, so the queue is looked at after its end.
            drop(turn);
            if self.waiting.lock().is_empty() {
                return;
            }
        }
    }
}

/// Answers a call, given what became of the commit that it has waited for.
pub(crate) type AfterCommit = Box<dyn FnOnce(&Coordinator, Result<(), Errno>) + Send>;

impl Coordinator {
    /// Has `change` make all that a call changes by way of the intent log. False when it has not, or
    /// was not asked to.
    pub(crate) fn try_logged(&self, call: &Call, change: impl FnOnce(&HiddenFs) -> bool) -> bool {
        let is_logged = call.at.node != self.options.own_node && !self.options.read_only && change(&self.fs);
        call.is_logged.store(is_logged, Ordering::Relaxed);
        is_logged
    }

    /// Makes a file or directory by way of the intent log, if that can be done now.
    pub(crate) fn make_logged(
        &self,
        call: &Call,
        kind: Kind,
        at: (FileId, &[u8]),
        mode: u32,
    ) -> Option<Attr> {
        // The file system has rules of its own for set-id bits. And chown(2) takes the greatest id for
        // "unchanged", which would leave root as the owner.
        if mode & SET_ID_BITS != 0 || [call.cred.uid, call.cred.gid].contains(&u32::MAX) {
            return None;
        }
        let attr = SetAttr {
            mode: Some(mode & !(call.cred.umask & 0o777)),
            uid: Some(call.cred.uid),
            gid: Some(call.cred.gid),
            atime_now: true,
            mtime_now: true,
            ..SetAttr::default()
        };
        let mut made = None;
        self.try_logged(call, |fs| {
            made = fs.make_logged((self.options.epoch, call.key), kind, at, &attr);
            made.is_some()
        });
        if made.as_ref()?.wants_restock {
            self.spawn(move |co| async move { co.fs.restock(kind) });
        }
        made.map(|made| made.attr)
    }

    /// A guest on this node outlives a fence of the coordinator, so its changes must be durable too.
    pub(crate) fn changes_guest_disk(&self, changes: &Changes) -> bool {
        changes.files().any(|file| self.core.lock().files.get(&file).is_some_and(|state| state.is_guest_disk))
    }

    /// Makes what a call has changed durable, and then gives `done` to `answer`; or EIO, when the LUN failed and
    /// what became of the changes is not known. May block.
    pub(crate) fn when_durable(
        &self,
        changes: &Changes,
        done: Done,
        answer: impl FnOnce(&Coordinator, Result<Done, Fail>) + Send + 'static,
    ) {
        if self.options.read_only {
            return answer(self, Ok(done));
        }
        let mut needs_commit = !changes.dirs.is_empty();
        for file in &changes.files {
            match self.fs.fsync(*file, false) {
                // Somebody may have removed it meanwhile.
                Ok(()) | Err(Errno::STALE | Errno::NOENT) => {}
                // Of what is no regular file, everything is in the journal.
                Err(Errno::ISDIR | Errno::INVAL | Errno::LOOP) => needs_commit = true,
                Err(errno) => return answer(self, Err(errno.into())),
            }
        }
        if !needs_commit {
            return answer(self, Ok(done));
        }
        if self.fs.alive_at().is_none() && changes.files.is_empty() {
            // On a volume that had no room for that file, a commit would write everybody's data.
            let mut errors = changes.dirs.iter().filter_map(|dir| self.fs.fsync_dir(*dir).err());
            let failed = errors.find(|errno| !matches!(*errno, Errno::STALE | Errno::NOENT));
            return answer(self, failed.map_or(Ok(done), |errno| Err(errno.into())));
        }
        let waiter: AfterCommit =
            Box::new(|co, committed| answer(co, committed.map(|()| done).map_err(Fail::from)));
        self.group_commit.join(waiter, |group| {
            let committed = self.fs.commit();
            group.into_iter().for_each(|waiter| waiter(self, committed));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_during_a_commit_gets_the_next_one() {
        let (commits, groups) = (GroupCommit::default(), Mutex::new(Vec::new()));
        commits.join(1, |group| {
            if group == [1] {
                [2, 3].into_iter().for_each(|late| commits.join(late, |_| panic!("two commit at once")));
            }
            groups.lock().push(group);
        });
        assert_eq!(*groups.lock(), [vec![1], vec![2, 3]]);
    }

    #[test]
    fn nobody_is_left_waiting() {
        const THREADS: usize = 4;
        let (commits, answered) = (GroupCommit::default(), Mutex::new(0));
        for round in 1..=500 {
            std::thread::scope(|threads| {
                for _ in 0..THREADS {
                    threads.spawn(|| commits.join((), |group| *answered.lock() += group.len()));
                }
            });
            assert_eq!(*answered.lock(), round * THREADS);
        }
    }
}
