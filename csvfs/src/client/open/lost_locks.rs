//! Locks that this node has lost to another one, while programs here go on as if they had them.
//!
//! Such a program would write beside the new holder. Until it closes the file:
//! * all I/O and all lock requests through the descriptor of the lock fail with EIO, as with NFS;
//! * what it writes to any file of the volume, or a program that it started, fails likewise: a lock file guards other files;
//! * pages of the locked file that were changed by mmap(2) are not written, whoever changed them.
//!
//! Nobody else is concerned. While nothing is lost, asking costs a look at one flag.

use crate::client::channel::Caller;
use crate::programs;
use crate::restart_file::{Key, Kind, RestartFile, value};
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Threads about which it is remembered whether they are concerned, at most.
const THREADS_MAX: usize = 4096;

/// What one owner has lost in one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lost {
    pub(crate) file: FileId,
    pub(crate) flock: bool,
    pub(crate) owner: u64,
    /// Open files through which it was locked.
    pub(crate) handles: BTreeSet<u64>,
    /// Who opened and who locked it.
    pub(crate) processes: BTreeSet<u32>,
}

#[derive(Debug, Default)]
struct State {
    lost: Vec<Lost>,
    /// Looking at a process costs as much as an I/O.
    concerned: HashMap<u32, bool>,
}

#[derive(Debug, Default)]
pub(crate) struct LostLocks {
    any: AtomicBool,
    state: Mutex<State>,
    restart_file: Arc<RestartFile>,
}

/// While this is in the restart state file nobody goes on with it: the next process would let the programs write.
pub(crate) const BARRED: Key = Key(Kind::Barred, [0; 4]);

impl LostLocks {
    pub(crate) fn of(restart_file: Arc<RestartFile>) -> LostLocks {
        LostLocks { restart_file, ..LostLocks::default() }
    }

    pub(crate) fn add(&self, lost: Lost) {
        let mut state = self.state.lock();
        state.lost.push(lost);
        state.concerned.clear();
        self.any.store(true, Ordering::Release);
        self.restart_file.put(BARRED, value([1]));
    }

    fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Must I/O through this descriptor fail?
    pub(crate) fn bars(&self, handle: u64) -> bool {
        self.any() && self.state.lock().lost.iter().any(|lost| lost.handles.contains(&handle))
    }

    /// Must this owner's lock request fail?
    pub(crate) fn bars_lock(&self, file: FileId, owner: u64, handle: u64) -> bool {
        let of = |lost: &Lost| lost.handles.contains(&handle) || (lost.file, lost.owner) == (file, owner);
        self.any() && self.state.lock().lost.iter().any(of)
    }

    /// Must a change of this file's data fail?
    pub(crate) fn bars_write(&self, caller: Caller, file: FileId) -> bool {
        if !self.any() || caller.bound {
            return false;
        }
        let mut state = self.state.lock();
        let state = &mut *state;
        if state.lost.iter().any(|lost| lost.handles.contains(&caller.handle)) {
            return true;
        }
        // The kernel writes pages back in nobody's name.
        if caller.pid == 0 {
            return state.lost.iter().any(|lost| lost.file == file);
        }
        if state.concerned.len() >= THREADS_MAX {
            state.concerned.clear();
        }
        let State { lost, concerned } = state;
        *concerned.entry(caller.pid).or_insert_with(|| {
            programs::with_starters(caller.pid)
                .any(|pid| lost.iter().any(|lost| lost.processes.contains(&pid)))
        })
    }

    /// The last descriptor of an open file is closed.
    pub(crate) fn released(&self, handle: u64) {
        self.end(|lost| lost.handles.remove(&handle) && lost.handles.is_empty());
    }

    /// A process has closed a descriptor of a file, and with that given up its POSIX locks there.
    pub(crate) fn closed(&self, file: FileId, owner: u64) {
        self.end(|lost| !lost.flock && (lost.file, lost.owner) == (file, owner));
    }

    fn end(&self, mut over: impl FnMut(&mut Lost) -> bool) {
        if !self.any() {
            return;
        }
        let mut state = self.state.lock();
        state.lost.retain_mut(|lost| !over(lost));
        state.concerned.clear();
        self.any.store(!state.lost.is_empty(), Ordering::Release);
        if state.lost.is_empty() {
            self.restart_file.remove(BARRED);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_lock_bars_its_descriptor_and_its_program_until_it_is_closed() {
        let locks = LostLocks::default();
        let (file, other) = (FileId { ino: 9, generation: 1 }, FileId { ino: 10, generation: 1 });
        let me = Caller { pid: std::process::id(), handle: 7, ..Caller::default() };
        let through = |handle| Caller { handle, ..me };
        assert!(!locks.bars(3) && !locks.bars_write(me, file));
        let lost = |flock, handle, pid| Lost {
            file,
            flock,
            owner: 5,
            handles: [handle].into(),
            processes: [pid].into(),
        };
        locks.add(lost(true, 3, std::process::id()));
        assert!(locks.bars(3) && !locks.bars(4));
        assert!(locks.bars_write(me, other), "a lock file guards other files");
        assert!(locks.bars_lock(file, 5, 4) && locks.bars_lock(other, 6, 3) && !locks.bars_lock(other, 5, 4));
        assert!(!locks.bars_write(Caller { bound: true, ..through(0) }, file), "done for another node");
        locks.closed(file, 5);
        assert!(locks.bars(3), "a flock belongs to the open file");
        locks.released(3);
        assert!(!locks.bars(3) && !locks.bars_write(me, other));

        locks.add(lost(false, 4, u32::MAX));
        assert!(!locks.bars_write(me, file), "another program of this node");
        assert!(locks.bars_write(through(4), other));
        assert!(
            locks.bars_write(Caller { pid: 0, ..me }, file)
                && !locks.bars_write(Caller { pid: 0, ..me }, other)
        );
        locks.closed(file, 5);
        assert!(!locks.bars(4));
    }
}
