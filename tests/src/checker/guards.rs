//! Changes that only an exclusive lock keeps apart, and what hangs on names: attributes, files that are
//! replaced whole.

use super::oracle::{Change, Claim};
use super::ways::Way;
use super::worker::{Worker, file_name};
use crate::cells::{Run, Seen};
use crate::ops::{By, How, LockKind, LockMode, Op, Reply};
use anyhow::{Result, bail};
use std::time::Duration;

/// Each lock is of one kind: they do not see each other.
pub(super) const KINDS: [LockKind; 3] = [LockKind::Flock, LockKind::Posix, LockKind::Ofd];
/// Cells of the file that a lock guards: two blocks, and part of one.
pub(super) const GUARDED_CELLS: u64 = 19;
/// Slots besides those of files.
const LOCK_SLOT: u32 = 1_000_000;
const NAME_SLOT: u32 = 1_000_001;
/// Names that each worker gives and takes.
const NAMES: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Guards {
    /// For each lock the file that it guards.
    pub(super) guarded: Vec<u32>,
    /// How many workers there are.
    pub(super) workers: u8,
}

impl Guards {
    /// One operation, or all that is done under a lock.
    ///
    /// # Errors
    /// A fault.
    pub(super) fn step(&mut self, worker: &mut Worker<'_>) -> Result<()> {
        let whose = u8::try_from(worker.rng.below(self.workers.into()))?;
        match worker.rng.below(10) {
            0..5 if worker.ways.has(Way::Locks) => self.section(worker),
            5 if worker.ways.has(Way::Attributes) => set_attribute(worker),
            6 if worker.ways.has(Way::Attributes) => check(worker, &attribute_name(whose)),
            7 if worker.ways.has(Way::Names) => give_or_take_name(worker),
            8 if worker.ways.has(Way::Names) => {
                let number = worker.rng.below(NAMES);
                check(worker, &name(whose, number))
            }
            _ => {
                std::thread::sleep(Duration::from_millis(1));
                Ok(())
            }
        }
    }

    fn section(&self, worker: &mut Worker<'_>) -> Result<()> {
        let lock = worker.rng.index(KINDS.len());
        let (kind, file) = (KINDS[lock], self.guarded[lock]);
        let number = u32::try_from(lock)?;
        let open = Op::Open { slot: LOCK_SLOT, name: format!("lock{lock}"), how: How::default() };
        if worker.call(&open)?.is_err() {
            return Ok(());
        }
        let wait = !worker.rng.one_in(3);
        let ask = |mode, wait| Op::Lock { slot: LOCK_SLOT, kind, mode, start: 0, len: 0, wait };
        if worker.call_or(&ask(LockMode::Exclusive, wait), &[libc::EAGAIN, libc::EACCES])?.is_err() {
            worker.call(&Op::Close { slot: LOCK_SLOT })?.ok();
            return Ok(());
        }
        let grant = {
            let mut book = worker.shared.book();
            let (now, who) = (book.oracle.tick(), worker.name());
            book.oracle.note(Some(file), format!("{who}: has lock {lock}, granted at {now}"));
            now
        };
        worker.has_lock = true;
        self.guarded_changes(worker, number, file, grant)?;
        // A close frees it as well.
        if worker.rng.one_in(2) {
            worker.call_or(&ask(LockMode::Unlock, false), &[libc::EBADF])?.ok();
        }
        let closed = worker.call_or(&Op::Close { slot: LOCK_SLOT }, &[libc::EBADF]);
        worker.has_lock = false;
        closed.map(drop)
    }

    /// Until an error says that the lock is lost.
    fn guarded_changes(&self, worker: &mut Worker<'_>, lock: u32, file: u32, grant: u64) -> Result<()> {
        let left = worker.left;
        let mut written = Vec::new();
        worker.look(file, (0, GUARDED_CELLS), By::Call, false)?;
        for _ in 0..1 + worker.rng.below(6) {
            let Some(slot) = worker.slot(file, false, false)? else { return Ok(()) };
            if worker.left != left {
                return Ok(());
            }
            let at = worker.rng.below(GUARDED_CELLS);
            let cells = 1 + worker.rng.below(GUARDED_CELLS - at);
            let stamp = worker.stamp(file, at);
            let sent = worker.now();
            let op = Op::WriteCells { slot, by: By::Call, at, cells, stamp };
            if !worker.change(&op, &Change::write(at, cells, stamp))? {
                return Ok(());
            }
            let wrote = worker.shared.book().locks.wrote(lock, &worker.name(), grant, sent);
            if let Err(wrong) = wrote {
                let recent = worker.shared.book().oracle.recent(Some(file));
                bail!("{}: {wrong}\n{recent}", worker.name());
            }
            written.push((file, at..at + cells));
            worker.look(file, (at, cells), By::Call, false)?;
            std::thread::sleep(Duration::from_millis(worker.rng.below(30)));
        }
        // The fsync of a new agent says nothing about what the previous one has written.
        if worker.left == left { sync_guarded(worker, file, written) } else { Ok(()) }
    }
}

/// Whoever has the lock makes durable what all before have written; but not what a node has lost meanwhile.
fn sync_guarded(worker: &mut Worker<'_>, file: u32, written: Vec<Claim>) -> Result<()> {
    let losing = worker.shared.book().oracle.is_losing();
    worker.claims.extend(if losing { written } else { vec![(file, 0..GUARDED_CELLS)] });
    let synced = worker.sync(file);
    worker.claims.retain(|claim| claim.0 != file);
    synced
}

fn attribute_name(worker: u8) -> String {
    format!("a{worker}")
}

fn name(worker: u8, number: u64) -> String {
    format!("n{worker}-{number}")
}

fn set_attribute(worker: &mut Worker<'_>) -> Result<()> {
    let (name, value) = (attribute_name(worker.number), worker.shared.book().oracle.number(worker.number));
    set(worker, &name, value, &Op::SetAttribute { name: name.clone(), value })
}

fn set(worker: &mut Worker<'_>, name: &str, value: u64, op: &Op) -> Result<()> {
    worker.shared.book().oracle.begin_place(name, value);
    let reply = worker.call(op)?;
    let mut book = worker.shared.book();
    if reply.is_ok() {
        book.oracle.finish_place(name, value);
    }
    book.oracle.note(None, format!("{}: {op:?}: {reply:?}", worker.name()));
    Ok(())
}

/// A file that is written under another name takes the name, or the name goes.
fn give_or_take_name(worker: &mut Worker<'_>) -> Result<()> {
    let number = worker.rng.below(NAMES);
    let name = name(worker.number, number);
    if worker.rng.one_in(3) {
        worker.shared.book().oracle.begin_place(&name, 0);
        let reply = worker.call_or(&Op::Unlink { name: name.clone() }, &[libc::ENOENT])?;
        let mut book = worker.shared.book();
        if matches!(reply, Ok(_) | Err(libc::ENOENT)) {
            book.oracle.finish_place(&name, 0);
        }
        book.oracle.note(None, format!("{}: unlinks {name}: {reply:?}", worker.name()));
        return Ok(());
    }
    let from = format!("new{}", worker.number);
    let how = How { create: true, truncate: true, ..How::default() };
    let stamp = worker.stamp(u32::MAX, 0);
    let steps = [
        Op::Open { slot: NAME_SLOT, name: from.clone(), how },
        Op::WriteCells { slot: NAME_SLOT, by: By::Call, at: 0, cells: 1, stamp },
        Op::Sync { slot: NAME_SLOT },
        Op::Close { slot: NAME_SLOT },
    ];
    for step in &steps {
        if worker.call(step)?.is_err() {
            return Ok(());
        }
    }
    set(worker, &name, stamp.write, &Op::Rename { from, to: name.clone() })
}

/// Reads a name's file, or an attribute, and checks it.
///
/// # Errors
/// A fault.
pub(super) fn check(worker: &mut Worker<'_>, place: &str) -> Result<()> {
    let since = worker.shared.book().oracle.begin_read();
    let value = value(worker, place);
    let mut book = worker.shared.book();
    book.oracle.end_read(since);
    let Some(value) = value? else { return Ok(()) };
    if let Err(wrong) = book.oracle.check_place(place, since, value) {
        let recent = book.oracle.recent(None);
        bail!("{}: {wrong}\n{recent}", worker.name());
    }
    Ok(())
}

/// What a place has now; nothing when an error came instead.
///
/// # Errors
/// As `Worker::call`.
pub(super) fn value(worker: &mut Worker<'_>, place: &str) -> Result<Option<u64>> {
    if place.starts_with('a') {
        return Ok(match worker.call(&Op::GetAttribute { name: place.into() })? {
            Ok(Reply::Attribute { value }) => Some(value.unwrap_or(0)),
            _ => None,
        });
    }
    let open = Op::Open { slot: NAME_SLOT, name: place.into(), how: How::default() };
    match worker.call_or(&open, &[libc::ENOENT])? {
        Ok(_) => {}
        Err(libc::ENOENT) => return Ok(Some(0)),
        Err(_) => return Ok(None),
    }
    let read = worker.call(&Op::ReadCells { slot: NAME_SLOT, by: By::Call, at: 0, cells: 2 })?;
    worker.call_or(&Op::Close { slot: NAME_SLOT }, &[libc::EBADF])?.ok();
    match read {
        Ok(Reply::Cells { runs, .. }) => match &runs[..] {
            [Run { cells: 1, seen }] if let [Seen::Stamp(stamp)] = seen[..] => Ok(Some(stamp.write)),
            _ => {
                bail!("{}: {place} holds {runs:?}; its file was whole before it got the name", worker.name())
            }
        },
        _ => Ok(None),
    }
}

/// Makes what the guards need, besides the files that are guarded.
///
/// # Errors
/// Something cannot be made.
pub(super) fn prepare(make: &mut dyn FnMut(&str) -> Result<()>, workers: u8) -> Result<()> {
    (0..KINDS.len()).try_for_each(|lock| make(&format!("lock{lock}")))?;
    (0..workers).try_for_each(|worker| make(&attribute_name(worker)))?;
    make("here")?;
    make(&file_name(0))
}
