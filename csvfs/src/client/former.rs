//! Going on after a csvfs of this node that has ended, with the files that programs have open (decision 035).
//!
//! What was held is in the book. The tables of inodes, locks and unanswered calls read their own records of
//! it when they are made; here is the rest: the session, its lease, open files, and what the coordinator may
//! not have been told.

use super::inode::{FileIo, Inode};
use super::unanswered::Taken;
use super::{OpenHandle, VolumeClient};
use crate::book::{Book, Key, Kind, value};
use csv_proto as proto;
use csv_types::{ByteRange, Epoch, FileId};
use proto::call::Op;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use uuid::Uuid;

const SESSION: Key = Key(Kind::Session, [0; 4]);
const LEASE: Key = Key(Kind::Lease, [0; 4]);
/// So many numbers a process may give out: more than it can use.
const NUMBERS_BITS: u32 = 40;
/// `F_UNLCK`.
const UNLOCK: u32 = 2;

/// Names csvfs to coordinators: whoever comes with the name of a session goes on with what it held.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Session {
    pub(crate) name: Uuid,
    /// How many processes have had it before this one.
    life: u64,
}

impl Session {
    /// The session of the process that has left the book, or a new one.
    pub(crate) fn begin(book: &Book) -> Session {
        let session = match book.get(SESSION) {
            Some([high, low, life, ..]) => Session { name: Uuid::from_u64_pair(high, low), life: life + 1 },
            None => Session { name: Uuid::new_v4(), life: 0 },
        };
        let (high, low) = session.name.as_u64_pair();
        book.put(SESSION, value([high, low, session.life]));
        session
    }

    /// From here on this process gives out numbers, so that none was a former one's.
    pub(crate) fn first_number(self) -> u64 {
        (self.life << NUMBERS_BITS) + 1
    }
}

/// The lease as the former process has noted it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Lease {
    pub(super) until_ms: u64,
    pub(super) lease_ms: u64,
    pub(super) epoch: Epoch,
    pub(super) reclaiming: bool,
}

impl Lease {
    pub(super) fn of(book: &Book) -> Lease {
        let [until_ms, lease_ms, epoch, reclaiming, ..] = book.get(LEASE).unwrap_or_default();
        Lease { until_ms, lease_ms, epoch: Epoch(epoch), reclaiming: reclaiming != 0 }
    }
}

pub(super) fn of_file(kind: Kind, file: FileId) -> Key {
    Key(kind, [file.ino, file.generation.into(), 0, 0])
}

pub(super) fn file_of(ino: u64, generation: u64) -> FileId {
    FileId { ino, generation: u32::try_from(generation).unwrap_or_default() }
}

/// Files that programs have open, and those whose end the coordinator may not know of.
pub(super) fn open_files(book: &Book) -> (HashMap<u64, OpenHandle>, Vec<(u64, FileId)>) {
    let (mut open, mut closing) = (HashMap::new(), Vec::new());
    for ([handle, ..], [ino, generation, flags, pid, is_closing, ..]) in book.all(Kind::Open) {
        let (file, small) = (file_of(ino, generation), |word| u32::try_from(word).unwrap_or_default());
        if is_closing == 0 {
            open.insert(handle, OpenHandle { file, flags: small(flags), pid: small(pid) });
        } else {
            closing.push((handle, file));
        }
    }
    (open, closing)
}

impl VolumeClient {
    /// Notes until when layouts may be used, and in which session.
    pub(super) fn note_lease(&self) {
        if self.book.is_kept() {
            let until_ms = self.lease_until_ms.load(Ordering::Acquire);
            let lease_ms = self.lease_ms.load(Ordering::Acquire);
            let words = [until_ms, lease_ms, self.chan.epoch().0, u64::from(self.is_reclaiming())];
            self.book.put(LEASE, value(words));
        }
    }

    /// A program of this node has opened a file.
    pub(crate) fn opened(&self, handle: u64, open: OpenHandle) {
        self.note_open(handle, open, false);
        self.chan.guests.opened(handle, open.flags);
        self.handles.lock().insert(handle, open);
    }

    /// An open file has come to its end, which the coordinator is to be told.
    pub(crate) fn closing(&self, handle: u64) -> Option<OpenHandle> {
        let open = self.handles.lock().remove(&handle)?;
        self.note_open(handle, open, true);
        self.book.remove(Key(Kind::Loss, [handle, 0, 0, 0]));
        Some(open)
    }

    /// The coordinator knows that an open file has come to its end.
    pub(crate) fn close_told(&self, handle: u64) {
        self.book.remove(Key(Kind::Open, [handle, 0, 0, 0]));
    }

    fn note_open(&self, handle: u64, open: OpenHandle, is_closing: bool) {
        let OpenHandle { file, flags, pid } = open;
        let words = [file.ino, file.generation.into(), flags.into(), pid.into(), u64::from(is_closing)];
        self.book.put(Key(Kind::Open, [handle, 0, 0, 0]), value(words));
    }

    /// Acknowledged data of a file may be lost: whoever has it open has to be told, if need be by the next
    /// process.
    pub(crate) fn has_lost(&self, file: FileId, io: &mut FileIo) {
        let open = self.open_as(file);
        self.record_loss(&open);
        io.losses.happened(open);
    }

    /// The next csvfs will report lost data to these open files.
    pub(super) fn record_loss(&self, handles: &[u64]) {
        for handle in handles {
            self.book.put(Key(Kind::Loss, [*handle, 0, 0, 0]), value([1]));
        }
    }

    /// An open file has been told of lost data.
    pub(crate) fn loss_told(&self, handle: u64) {
        self.book.remove(Key(Kind::Loss, [handle, 0, 0, 0]));
    }

    /// Takes up what a former csvfs has left undone. Before the first link, so that all of it goes out first.
    pub(super) fn go_on(&self, closing: Vec<(u64, FileId)>) {
        for (handle, open) in self.handles.lock().iter() {
            self.chan.guests.opened(*handle, open.flags);
            let Some(inode) = self.inodes.by_file(open.file) else { continue };
            let mut io = inode.io.lock();
            match open.flags.cast_signed() & libc::O_ACCMODE {
                libc::O_RDONLY => {}
                access => {
                    if inode.is_unsynced() {
                        io.at_coordinator.made(self.chan.epoch());
                        self.sync_soon(&inode, &mut io);
                    }
                    inode.may_be_mapped.fetch_or(access == libc::O_RDWR, Ordering::Relaxed);
                }
            }
            if self.book.get(Key(Kind::Loss, [*handle, 0, 0, 0])).is_some() {
                io.losses.happened([*handle]);
            }
        }
        for ([ino, generation, ..], noted) in self.book.all(Kind::End) {
            if let Some(inode) = self.inodes.by_file(file_of(ino, generation)) {
                let mut io = inode.io.lock();
                io.go_on(noted);
                self.returned_sizes.drop_returned_right(inode.file, &mut io);
                self.sync_soon(&inode, &mut io);
            }
        }
        for unlock in self.locks.unlocking() {
            self.start_former(Op::Setlk(unlock));
        }
        for (handle, file) in closing {
            self.start_former(Op::Close(proto::Close { handle, file: Some(file.into()) }));
            self.close_told(handle);
        }
    }

    /// What the previous process may have left unsynced is synced with the next commits, so that a later crash of the
    /// coordinator does not report it as lost.
    fn sync_soon(&self, inode: &Inode, io: &mut FileIo) {
        io.size_left = true;
        self.inodes.note_written(inode.file);
    }

    fn start_former(&self, op: Op) {
        let done = Box::new(|outcome: Result<proto::Reply, Errno>| {
            if let Err(error) = outcome {
                tracing::debug!(%error, "giving back what the former csvfs had");
            }
        });
        // There are no other calls yet.
        let _started = self.chan.start(super::channel::Caller::default(), op, done);
    }

    /// The kernel has sent every request again that a former csvfs had not answered. What others had taken,
    /// whose programs were killed, is given back. And the kernel drops the pages of mappings: what of them
    /// programs change cannot be told any more.
    pub(crate) fn requests_are_back(&self) {
        for (id, taken) in self.chan.unanswered.not_back() {
            let undo = match taken {
                // Its program may have had the answer.
                Taken::Open { handle, .. } if self.handles.lock().contains_key(&handle) => continue,
                Taken::Lock { file, flock, owner, .. } if self.locks.holds(file, flock, owner) => continue,
                Taken::Open { handle, file } => {
                    Op::Close(proto::Close { handle, file: Some(file.into()).filter(|_| file.ino != 0) })
                }
                Taken::Lock { file, flock, owner, lock } => {
                    let lock = Some(proto::Lock { r#type: UNLOCK, ..lock });
                    let (file, wait, reclaim) = (Some(file.into()), false, false);
                    Op::Setlk(proto::SetLock { file, owner, lock, wait, flock, reclaim })
                }
            };
            self.chan.withdraw_former(id, undo);
        }
        for inode in self.inodes.all() {
            if inode.may_be_mapped.load(Ordering::Relaxed) {
                self.pages_stale(&inode, ByteRange::ALL);
            }
        }
    }
}
