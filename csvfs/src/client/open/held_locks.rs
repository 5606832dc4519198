//! Locks that processes of this node hold, so that they can be taken again at a new coordinator.
//!
//! Per owner the granted requests are kept in order; replaying them gives the same locks. A request that covers an
//! older one of the same owner makes it superfluous, so that a program that locks and unlocks the same range for
//! ever does not make the list grow.
//!
//! Besides, for every open file the owners that hold locks taken through it: the kernel tells the end of an open file, but
//! not which owner its OFD locks had.

use crate::restart_file::{self, Kind, RestartFile};
use csv_proto as proto;
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// `F_UNLCK`.
const UNLOCK: u32 = 2;

/// File, flock, owner.
type Key = (FileId, bool, u64);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct HeldLocks {
    granted: Mutex<BTreeMap<Key, Vec<proto::Lock>>>,
    /// Each with the handle of an open file.
    through: Mutex<BTreeSet<(u64, Key)>>,
    restart_file: Arc<RestartFile>,
}

/// In a restart state file, what belongs to an owner; `more` tells the records of one owner apart.
fn of_owner((file, flock, owner): Key, more: u64) -> [u64; 4] {
    [file.ino, u64::from(file.generation) | u64::from(flock) << 32, owner, more]
}

fn owner_of([ino, generation, owner, _]: [u64; 4]) -> Key {
    let file = FileId { ino, generation: low(generation) };
    (file, generation >> 32 != 0, owner)
}

fn low(word: u64) -> u32 {
    u32::try_from(word & u64::from(u32::MAX)).unwrap_or(0)
}

impl HeldLocks {
    /// With the locks that a previous csvfs has noted, if there are any.
    pub(crate) fn of(restart_file: Arc<RestartFile>) -> HeldLocks {
        let mut noted = restart_file.all(Kind::Lock);
        noted.sort_unstable();
        let mut granted: BTreeMap<Key, Vec<proto::Lock>> = BTreeMap::new();
        for (of, [start, end, kind, pid, ..]) in noted {
            let lock = proto::Lock { start, end, r#type: low(kind), pid: low(pid) };
            granted.entry(owner_of(of)).or_default().push(lock);
        }
        let through =
            restart_file.all(Kind::LockedThrough).into_iter().map(|(of, _)| (of[3], owner_of(of))).collect();
        HeldLocks { granted: Mutex::new(granted), through: Mutex::new(through), restart_file }
    }

    /// The list of an owner has changed, which had `before` entries.
    fn note(&self, key: Key, list: &[proto::Lock], before: usize) {
        for (at, lock) in (0..).zip(list) {
            let words = [lock.start, lock.end, lock.r#type.into(), lock.pid.into()];
            self.restart_file
                .put(restart_file::Key(Kind::Lock, of_owner(key, at)), restart_file::value(words));
        }
        for at in list.len()..before {
            self.restart_file.remove(restart_file::Key(Kind::Lock, of_owner(key, at as u64)));
        }
    }

    /// Locks of open files that have come to their end, which the coordinator may not have been told yet.
    pub(crate) fn unlocking(&self) -> Vec<proto::SetLock> {
        let all = |pid| proto::Lock { start: 0, end: u64::MAX >> 1, r#type: UNLOCK, pid };
        let noted = self.restart_file.all(Kind::Unlocking).into_iter();
        noted.map(|(of, [pid, ..])| request(owner_of(of), all(low(pid)), false)).collect()
    }

    /// The coordinator has taken a lock back.
    pub(crate) fn unlocked(&self, unlock: &proto::SetLock) {
        if let Ok(file) = proto::file_id(unlock.file) {
            self.restart_file
                .remove(restart_file::Key(Kind::Unlocking, of_owner((file, unlock.flock, unlock.owner), 0)));
        }
    }

    fn forget_through(&self, through: &mut BTreeSet<(u64, Key)>, of: Key) {
        through.retain(|(handle, key)| {
            if *key == of {
                self.restart_file.remove(restart_file::Key(Kind::LockedThrough, of_owner(of, *handle)));
            }
            *key != of
        });
    }

    /// A lock request was granted.
    pub(crate) fn granted(&self, file: FileId, flock: bool, owner: u64, lock: proto::Lock) {
        let key = (file, flock, owner);
        let mut all = self.granted.lock();
        let list = all.entry(key).or_default();
        let before = list.len();
        // flock has one lock for the whole file.
        list.retain(|old| !flock && (old.start < lock.start || old.end > lock.end));
        let unlock = lock.r#type == UNLOCK;
        let overlaps = list.iter().any(|old| old.start <= lock.end && lock.start <= old.end);
        if !unlock || overlaps {
            list.push(lock);
        }
        if !unlock {
            // Whatever the owner gave back before has come to the coordinator before this.
            self.restart_file.remove(restart_file::Key(Kind::Unlocking, of_owner(key, 0)));
        }
        self.note(key, list, before);
        if list.is_empty() {
            all.remove(&key);
            drop(all);
            self.forget_through(&mut self.through.lock(), key);
        }
    }

    /// The owner has taken a lock through this open file.
    pub(crate) fn taken_through(&self, handle: u64, file: FileId, flock: bool, owner: u64) {
        self.through.lock().insert((handle, (file, flock, owner)));
        self.restart_file.put(
            restart_file::Key(Kind::LockedThrough, of_owner((file, flock, owner), handle)),
            restart_file::value([1]),
        );
    }

    /// An open file has come to its end: requests that give back what is still held of what was taken through it. It counts
    /// as given back at once: a new coordinator must not be told of it, and the next open file may have the same owner.
    pub(crate) fn end_through(&self, handle: u64, pid: u32) -> Vec<proto::SetLock> {
        let keys = self.owners_through(handle);
        let all = proto::Lock { start: 0, end: u64::MAX >> 1, r#type: UNLOCK, pid };
        keys.into_iter()
            .map(|key| {
                self.restart_file.put(
                    restart_file::Key(Kind::Unlocking, of_owner(key, 0)),
                    restart_file::value([pid.into()]),
                );
                self.granted(key.0, key.1, key.2, all);
                request(key, all, false)
            })
            .collect()
    }

    /// The locks of an open file will not be reclaimed. Returns the processes that took them.
    pub(crate) fn lose_through(&self, handle: u64) -> Vec<u32> {
        let lose = |(file, flock, owner)| self.lose(file, flock, owner).0;
        self.owners_through(handle).into_iter().flat_map(lose).map(|lock| lock.pid).collect()
    }

    /// Whether exactly this byte is locked through an open file.
    pub(crate) fn holds_byte(&self, handle: u64, byte: i64) -> bool {
        let byte = byte.cast_unsigned();
        let is_mark = |lock: &proto::Lock| (lock.start, lock.end) == (byte, byte) && lock.r#type != UNLOCK;
        let owners = self.owners_through(handle);
        let granted = self.granted.lock();
        owners.iter().filter_map(|owner| granted.get(owner)).flatten().any(is_mark)
    }

    fn owners_through(&self, handle: u64) -> Vec<Key> {
        let through = self.through.lock();
        let entries = through.range((handle, Key::default())..).take_while(|entry| entry.0 == handle);
        entries.map(|entry| entry.1).collect()
    }

    /// Open files through which an owner has taken locks.
    pub(crate) fn handles(&self, file: FileId, flock: bool, owner: u64) -> BTreeSet<u64> {
        self.through
            .lock()
            .iter()
            .filter(|entry| entry.1 == (file, flock, owner))
            .map(|entry| entry.0)
            .collect()
    }

    /// What an owner held is lost: it is not taken again. Who locked it, and through which open files.
    pub(crate) fn lose(&self, file: FileId, flock: bool, owner: u64) -> (Vec<proto::Lock>, BTreeSet<u64>) {
        let key = (file, flock, owner);
        let locks = self.granted.lock().remove(&key).unwrap_or_default();
        self.note(key, &[], locks.len());
        let handles = self.handles(file, flock, owner);
        self.forget_through(&mut self.through.lock(), key);
        (locks, handles)
    }

    /// Does this owner hold anything?
    pub(crate) fn holds(&self, file: FileId, flock: bool, owner: u64) -> bool {
        self.granted.lock().contains_key(&(file, flock, owner))
    }

    /// Requests that take everything again.
    pub(crate) fn replay(&self) -> Vec<proto::SetLock> {
        let all = self.granted.lock();
        all.iter().flat_map(|(key, list)| list.iter().map(|lock| request(*key, *lock, true))).collect()
    }
}

fn request((file, flock, owner): Key, lock: proto::Lock, reclaim: bool) -> proto::SetLock {
    proto::SetLock { file: Some(file.into()), owner, lock: Some(lock), wait: false, flock, reclaim }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_holds_what_this_one_held() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "v");
        let file = FileId { ino: 9, generation: 1 };
        let held = HeldLocks::of(Arc::new(RestartFile::begin(&path).unwrap()));
        for (start, end) in [(0, 9), (20, 29), (0, 99), (200, 299)] {
            held.granted(file, false, 7, lock(start, end, 1));
        }
        held.granted(file, true, 8, lock(0, 99, 1));
        held.taken_through(3, file, true, 8);
        held.granted(file, true, 9, lock(0, 99, 1));
        held.taken_through(4, file, true, 9);
        assert_eq!(held.end_through(4, 1).len(), 1);
        let next = HeldLocks::of(Arc::new(RestartFile::go_on(&path).unwrap()));
        assert_eq!(next.replay(), held.replay());
        assert_eq!(next.handles(file, true, 8), [3].into());
        let back = next.unlocking();
        assert_eq!(back.iter().map(|back| (back.flock, back.owner)).collect::<Vec<_>>(), [(true, 9)]);
        next.unlocked(&back[0]);
        assert!(next.unlocking().is_empty());
    }

    fn lock(start: u64, end: u64, kind: u32) -> proto::Lock {
        proto::Lock { start, end, r#type: kind, pid: 1 }
    }

    #[test]
    fn covered_requests_vanish_and_unlock_empties() {
        let held = HeldLocks::default();
        let file = FileId { ino: 9, generation: 1 };
        for _ in 0..100 {
            held.granted(file, false, 7, lock(0, 99, 1));
            held.granted(file, false, 7, lock(10, 19, UNLOCK));
        }
        assert_eq!(held.replay().len(), 2);
        held.granted(file, false, 7, lock(0, u64::MAX, UNLOCK));
        assert!(held.replay().is_empty());
        assert!(!held.holds(file, false, 7));
    }

    #[test]
    fn an_open_file_ends_with_the_locks_taken_through_it() {
        let held = HeldLocks::default();
        let file = FileId { ino: 9, generation: 1 };
        for (handle, flock, owner) in [(1, false, 7), (1, true, 8), (2, false, 7), (3, false, 9)] {
            held.granted(file, flock, owner, lock(0, 99, 1));
            held.taken_through(handle, file, flock, owner);
        }
        // As at a close by owner 7: nothing of it may be released later through another handle.
        held.granted(file, false, 7, lock(0, u64::MAX, UNLOCK));
        let ended = |handle| -> Vec<(bool, u64)> {
            held.end_through(handle, 1).into_iter().map(|unlock| (unlock.flock, unlock.owner)).collect()
        };
        assert_eq!(ended(1), [(true, 8)]);
        assert!(!held.holds(file, true, 8) && ended(1).is_empty() && ended(2).is_empty());
        let (lost, handles) = held.lose(file, false, 9);
        assert_eq!((lost.len(), handles), (1, [3].into()));
        assert!(held.replay().is_empty() && ended(3).is_empty());
    }

    #[test]
    fn flock_keeps_only_the_last() {
        let held = HeldLocks::default();
        let file = FileId { ino: 9, generation: 1 };
        held.granted(file, true, 7, lock(0, u64::MAX, 0));
        held.granted(file, true, 7, lock(0, u64::MAX, 1));
        assert_eq!(held.replay().len(), 1);
        assert_eq!(held.replay()[0].lock.unwrap().r#type, 1);
    }
}
