//! Locks that processes of this node hold, so that they can be taken again at a new coordinator.
//!
//! An owner's ranges are merged and cut as at the coordinator, whose limits therefore also bound the restart state file.
//! That file has a numbered record for each range, and a request writes only those that it changes. Records are read as
//! requests in the order of their numbers, because they may overlap: earlier releases logged the requests themselves,
//! and a process may have been killed during a change.
//!
//! Besides, for every open file the owners that hold locks taken through it: the kernel tells the end of an open file, but
//! not which owner its OFD locks had.

use crate::restart_file::{self, Kind, RestartFile};
use csv_locks::{LockRange, LockType, Piece, Pieces};
use csv_proto as proto;
use csv_types::FileId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const READ: u32 = libc::F_RDLCK.cast_unsigned();
const WRITE: u32 = libc::F_WRLCK.cast_unsigned();
const UNLOCK: u32 = libc::F_UNLCK.cast_unsigned();
/// Up to the kernel's `OFFSET_MAX`.
const WHOLE_FILE: LockRange = LockRange { start: 0, end: u64::MAX >> 1 };

/// File, flock, owner.
type Key = (FileId, bool, u64);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct HeldLocks {
    granted: Mutex<BTreeMap<Key, Owned>>,
    through: Mutex<Through>,
    restart_file: Arc<RestartFile>,
}

/// Which owner has locked through which open file, in both directions.
#[derive(Debug, Default)]
struct Through {
    by_handle: BTreeSet<(u64, Key)>,
    by_owner: BTreeSet<(Key, u64)>,
}

impl Through {
    fn insert(&mut self, handle: u64, key: Key) {
        self.by_handle.insert((handle, key));
        self.by_owner.insert((key, handle));
    }

    fn handles(&self, key: Key) -> BTreeSet<u64> {
        self.by_owner.range((key, 0)..=(key, u64::MAX)).map(|entry| entry.1).collect()
    }
}

/// The locks of one owner. Its methods pass each record that changes to `write`, with `None` to remove it.
#[derive(Debug, Default)]
struct Owned {
    pieces: Pieces,
    /// By number. There are no gaps, because release f544aae6 relies on that after a downgrade.
    records: Vec<Piece>,
    /// The number of each piece's record, by its first byte.
    numbers: BTreeMap<u64, usize>,
}

impl Owned {
    /// From the records of a previous csvfs, in the order of their numbers.
    fn of(recorded: &[(usize, Piece)], mut write: impl FnMut(usize, Option<Piece>)) -> Owned {
        let mut owned = Owned::default();
        for (_, piece) in recorded {
            owned.change(*piece, |_, _| ());
        }
        let wanted = Vec::from_iter(owned.records.iter().copied().enumerate());
        if wanted != recorded {
            // A copy at the end overrides the other records while they are replaced. The oldest go first, so that no lock
            // outlives the unlock that followed it.
            let copy = recorded.last().map_or(0, |(number, _)| number + 1).max(wanted.len());
            wanted.iter().for_each(|(number, piece)| write(copy + number, Some(*piece)));
            recorded.iter().for_each(|(number, _)| write(*number, None));
            wanted.iter().for_each(|(number, piece)| write(*number, Some(*piece)));
            wanted.iter().for_each(|(number, _)| write(copy + number, None));
        }
        owned
    }

    /// New records are written before old ones are removed. A kill in between thus affects only the bytes of the request,
    /// which the kernel sends again.
    fn change(&mut self, request: Piece, mut write: impl FnMut(usize, Option<Piece>)) {
        let change = self.pieces.plan(request, is_image_lock);
        if change.added == change.removed {
            return;
        }
        self.pieces.apply(&change);
        let freed: BTreeSet<usize> =
            change.removed.iter().filter_map(|piece| self.numbers.remove(&piece.range.start)).collect();
        for piece in change.added {
            write(self.records.len(), Some(piece));
            self.numbers.insert(piece.range.start, self.records.len());
            self.records.push(piece);
        }
        for number in freed.into_iter().rev() {
            self.records.swap_remove(number);
            if let Some(moved) = self.records.get(number) {
                write(number, Some(*moved));
                self.numbers.insert(moved.range.start, number);
            }
            write(self.records.len(), None);
        }
    }
}

/// QEMU announces its use of an image with locks on adjacent bytes, which csvfs and the coordinator recognize only one by one.
fn is_image_lock(range: LockRange) -> bool {
    range.start == range.end && csv_lun::disk::is_image_lock(range.start)
}

fn piece_of((_, flock, _): Key, lock: proto::Lock) -> Piece {
    let lock_type = match lock.r#type {
        READ => LockType::Read,
        WRITE => LockType::Write,
        _ => LockType::Unlock,
    };
    let range = if flock { WHOLE_FILE } else { LockRange { start: lock.start, end: lock.end } };
    Piece { range, lock_type, pid: lock.pid }
}

fn lock_of(Piece { range, lock_type, pid }: Piece) -> proto::Lock {
    let r#type = match lock_type {
        LockType::Read => READ,
        LockType::Write => WRITE,
        LockType::Unlock => UNLOCK,
    };
    proto::Lock { start: range.start, end: range.end, r#type, pid }
}

fn unlock_all(pid: u32) -> proto::Lock {
    lock_of(Piece { range: WHOLE_FILE, lock_type: LockType::Unlock, pid })
}

fn write_record(restart_file: &RestartFile, key: Key, number: usize, piece: Option<Piece>) {
    let record = restart_file::Key(Kind::Lock, of_owner(key, number as u64));
    match piece.map(lock_of) {
        Some(lock) => {
            let words = [lock.start, lock.end, lock.r#type.into(), lock.pid.into()];
            restart_file.put(record, restart_file::value(words));
        }
        None => restart_file.remove(record),
    }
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
        let mut recorded: BTreeMap<Key, Vec<(usize, Piece)>> = BTreeMap::new();
        for (of, [start, end, kind, pid, ..]) in noted {
            let (key, lock) = (owner_of(of), proto::Lock { start, end, r#type: low(kind), pid: low(pid) });
            recorded.entry(key).or_default().push((low(of[3]) as usize, piece_of(key, lock)));
        }
        let (mut granted, mut through) = (BTreeMap::new(), Through::default());
        for (key, recorded) in recorded {
            let owned = Owned::of(&recorded, |number, piece| write_record(&restart_file, key, number, piece));
            granted.extend((!owned.pieces.is_empty()).then_some((key, owned)));
        }
        for (of, _) in restart_file.all(Kind::LockedThrough) {
            through.insert(of[3], owner_of(of));
        }
        HeldLocks { granted: Mutex::new(granted), through: Mutex::new(through), restart_file }
    }

    /// Locks of open files that have come to their end, which the coordinator may not have been told yet.
    pub(crate) fn unlocking(&self) -> Vec<proto::SetLock> {
        let noted = self.restart_file.all(Kind::Unlocking).into_iter();
        noted.map(|(of, [pid, ..])| request(owner_of(of), unlock_all(low(pid)), false)).collect()
    }

    /// The coordinator has taken a lock back.
    pub(crate) fn unlocked(&self, unlock: &proto::SetLock) {
        if let Ok(file) = proto::file_id(unlock.file) {
            self.restart_file
                .remove(restart_file::Key(Kind::Unlocking, of_owner((file, unlock.flock, unlock.owner), 0)));
        }
    }

    /// Returns the open files through which the owner had locked.
    fn forget_through(&self, key: Key) -> BTreeSet<u64> {
        let mut through = self.through.lock();
        let handles = through.handles(key);
        for &handle in &handles {
            through.by_handle.remove(&(handle, key));
            through.by_owner.remove(&(key, handle));
            self.restart_file.remove(restart_file::Key(Kind::LockedThrough, of_owner(key, handle)));
        }
        handles
    }

    /// A lock request was granted.
    pub(crate) fn granted(&self, file: FileId, flock: bool, owner: u64, lock: proto::Lock) {
        let key = (file, flock, owner);
        let mut all = self.granted.lock();
        if lock.r#type != UNLOCK {
            // Whatever the owner gave back before has come to the coordinator before this.
            self.restart_file.remove(restart_file::Key(Kind::Unlocking, of_owner(key, 0)));
        }
        let owned = all.entry(key).or_default();
        owned.change(piece_of(key, lock), |number, piece| {
            write_record(&self.restart_file, key, number, piece)
        });
        if owned.pieces.is_empty() {
            all.remove(&key);
            drop(all);
            self.forget_through(key);
        }
    }

    /// The owner has taken a lock through this open file.
    pub(crate) fn taken_through(&self, handle: u64, file: FileId, flock: bool, owner: u64) {
        self.through.lock().insert(handle, (file, flock, owner));
        self.restart_file.put(
            restart_file::Key(Kind::LockedThrough, of_owner((file, flock, owner), handle)),
            restart_file::value([1]),
        );
    }

    /// An open file has come to its end: requests that give back what is still held of what was taken through it. It counts
    /// as given back at once: a new coordinator must not be told of it, and the next open file may have the same owner.
    pub(crate) fn end_through(&self, handle: u64, pid: u32) -> Vec<proto::SetLock> {
        let keys = self.owners_through(handle);
        let all = unlock_all(pid);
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
        let owners = self.owners_through(handle);
        let granted = self.granted.lock();
        owners
            .iter()
            .filter_map(|owner| granted.get(owner)?.pieces.starting_at(byte))
            .any(|piece| piece.range.end == byte)
    }

    fn owners_through(&self, handle: u64) -> Vec<Key> {
        let through = self.through.lock();
        let entries =
            through.by_handle.range((handle, Key::default())..).take_while(|entry| entry.0 == handle);
        entries.map(|entry| entry.1).collect()
    }

    /// Open files through which an owner has taken locks.
    pub(crate) fn handles(&self, file: FileId, flock: bool, owner: u64) -> BTreeSet<u64> {
        self.through.lock().handles((file, flock, owner))
    }

    /// What an owner held is lost: it is not taken again. Who locked it, and through which open files.
    pub(crate) fn lose(&self, file: FileId, flock: bool, owner: u64) -> (Vec<proto::Lock>, BTreeSet<u64>) {
        let key = (file, flock, owner);
        let mut all = self.granted.lock();
        let owned = all.remove(&key).unwrap_or_default();
        (0..owned.records.len()).rev().for_each(|number| write_record(&self.restart_file, key, number, None));
        drop(all);
        (owned.pieces.iter().map(lock_of).collect(), self.forget_through(key))
    }

    /// Does this owner hold anything?
    pub(crate) fn holds(&self, file: FileId, flock: bool, owner: u64) -> bool {
        self.granted.lock().contains_key(&(file, flock, owner))
    }

    /// Requests that take everything again.
    pub(crate) fn replay(&self) -> Vec<proto::SetLock> {
        let all = self.granted.lock();
        all.iter()
            .flat_map(|(key, owned)| owned.pieces.iter().map(|piece| request(*key, lock_of(piece), true)))
            .collect()
    }
}

fn request((file, flock, owner): Key, lock: proto::Lock, reclaim: bool) -> proto::SetLock {
    proto::SetLock { file: Some(file.into()), owner, lock: Some(lock), wait: false, flock, reclaim }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILE: FileId = FileId { ino: 9, generation: 1 };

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

    fn ranges(held: &HeldLocks) -> Vec<(u64, u64, u32)> {
        held.replay()
            .iter()
            .filter_map(|set| set.lock)
            .map(|lock| (lock.start, lock.end, lock.r#type))
            .collect()
    }

    #[test]
    fn a_log_of_requests_from_the_previous_release_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "v");
        let previous = RestartFile::begin(&path).unwrap();
        let log = [
            (0, 49, WRITE),
            (10, 19, UNLOCK),
            (15, 24, READ),
            (50, 59, WRITE),
            (100, 100, READ),
            (101, 101, READ),
        ];
        // Owner 8 has unlocked its range in two halves, which that release kept as three records.
        let spent = [(0, 9, WRITE), (0, 4, UNLOCK), (5, 9, UNLOCK)];
        for (owner, log) in [(7, &log[..]), (8, &spent)] {
            for (number, (start, end, kind)) in (0..).zip(log) {
                let value = restart_file::value([*start, *end, (*kind).into(), 1]);
                previous.put(restart_file::Key(Kind::Lock, [9, 1, owner, number]), value);
            }
        }
        previous.put(restart_file::Key(Kind::LockedThrough, [9, 1, 7, 3]), restart_file::value([1]));
        for _ in 0..2 {
            let held = HeldLocks::of(Arc::new(RestartFile::go_on(&path).unwrap()));
            assert_eq!(
                ranges(&held),
                [(0, 9, WRITE), (15, 24, READ), (25, 59, WRITE), (100, 100, READ), (101, 101, READ)]
            );
            assert!(held.holds_byte(3, 101) && !held.holds(FILE, false, 8));
            assert_eq!(held.restart_file.all(Kind::Lock).len(), 5);
        }
    }

    #[test]
    fn locks_that_the_coordinator_counts_as_one_take_one_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = RestartFile::path(dir.path(), "v");
        let held = HeldLocks::of(Arc::new(RestartFile::begin(&path).unwrap()));
        for byte in (1 << 40..).take(10_000) {
            held.granted(FILE, false, 7, lock(byte, byte + 1, WRITE));
            held.granted(FILE, false, 7, lock(byte + 1, byte + 1, UNLOCK));
        }
        assert_eq!(ranges(&held), [(1 << 40, (1 << 40) + 9_999, WRITE)]);
        assert!(std::fs::metadata(&path).unwrap().len() < 1024);
    }

    #[test]
    fn a_request_writes_a_few_records_however_many_locks_are_held() {
        let mut owned = Owned::default();
        for kind in [WRITE, READ, UNLOCK] {
            for byte in (0..8_000).step_by(2) {
                let mut writes = 0;
                owned.change(piece_of(Key::default(), lock(byte, byte, kind)), |_, _| writes += 1);
                assert!(writes <= 3, "{writes} writes for byte {byte}");
            }
        }
        assert!(owned.records.is_empty() && owned.numbers.is_empty());
    }

    /// They include the image locks from 100 on.
    const BYTES: std::ops::Range<u64> = 90..110;

    /// What each byte is locked as, after these requests.
    fn by_byte<'a>(requests: impl DoubleEndedIterator<Item = &'a Piece> + Clone) -> Vec<LockType> {
        let last =
            |byte| requests.clone().rfind(|piece| (piece.range.start..=piece.range.end).contains(&byte));
        BYTES.map(|byte| last(byte).map_or(LockType::Unlock, |piece| piece.lock_type)).collect()
    }

    fn requests() -> impl Strategy<Value = Vec<Piece>> {
        let request = |(start, more, kind)| piece_of(Key::default(), lock(start, start + more, kind));
        prop::collection::vec((BYTES, prop_oneof![Just(0u64), 0..8u64], 0..3u32).prop_map(request), 0..30)
    }

    fn store(file: &mut BTreeMap<usize, Piece>, number: usize, piece: Option<Piece>) {
        file.remove(&number);
        file.extend(piece.map(|piece| (number, piece)));
    }

    proptest! {
        #[test]
        fn a_kill_during_a_change_affects_only_the_bytes_of_its_request(requests in requests()) {
            let (mut owned, mut file) = (Owned::default(), BTreeMap::new());
            for done in 0..requests.len() {
                let (before, after) = (by_byte(requests[..done].iter()), by_byte(requests[..=done].iter()));
                owned.change(requests[done], |number, piece| {
                    store(&mut file, number, piece);
                    for (at, now) in by_byte(file.values()).into_iter().enumerate() {
                        assert!(now == before[at] || now == after[at]);
                    }
                });
                prop_assert_eq!(by_byte(file.values()), after);
                prop_assert!(file.keys().copied().eq(0..owned.pieces.iter().count()));
            }
        }

        #[test]
        fn a_kill_during_the_conversion_of_a_log_changes_nothing(log in requests()) {
            let recorded = Vec::from_iter(log.iter().copied().enumerate());
            let mut file = BTreeMap::from_iter(recorded.clone());
            let owned = Owned::of(&recorded, |number, piece| {
                store(&mut file, number, piece);
                assert_eq!(by_byte(file.values()), by_byte(log.iter()));
            });
            prop_assert!(file.into_iter().eq(owned.records.into_iter().enumerate()));
        }
    }
}
