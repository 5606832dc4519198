//! Files that grow, shrink and get holes. One worker moves the end of each; another, on another node, writes
//! the first cells, in the block where the file of a few cells ends. Some of them are quiet: nobody else
//! looks at them while they grow, so nobody else knows their sizes when the writer dies. And the log, to
//! which all append.

use super::blocks::read;
use super::oracle::{Change, Claim};
use super::ways::Way;
use super::worker::Worker;
use crate::cells::CELL_BYTES;
use crate::ops::{Allocate, By, Op, Reply};
use anyhow::Result;

/// Cells at the start that belong to somebody else. The file never gets shorter.
pub(super) const HEAD_CELLS: u64 = 3;
/// Largest size of a file.
pub(super) const SIZE_MAX: u64 = 8000;
/// In one round the log gets about as long as this.
pub(super) const LOG_CELLS_MAX: u64 = 20_000;
const WRITE_CELLS_MAX: u64 = 400;
/// Shorter writes that make a file longer may go through the coordinator's file system; longer ones go to
/// space that is lent.
const LONG_CELLS: u64 = 129;
const GAP_CELLS_MAX: u64 = 600;

#[derive(Debug, Default)]
pub(super) struct Tails {
    /// Those at which all look.
    pub(super) files: Vec<u32>,
    pub(super) quiet: Vec<u32>,
    /// The log, if they use it.
    pub(super) log: Option<u32>,
}

impl Tails {
    /// One operation.
    ///
    /// # Errors
    /// A fault.
    pub(super) fn step(&mut self, worker: &mut Worker<'_>) -> Result<()> {
        let kind = worker.rng.below(100);
        if kind >= 75 {
            let at = worker.rng.index(self.files.len());
            let Some(file) = self.files.get(at).copied() else { return Ok(()) };
            let end = worker.shared.book().oracle.size_max(file) + 8;
            let at = worker.rng.below(end);
            let cells = 1 + worker.rng.below((end - at).min(2 * WRITE_CELLS_MAX));
            return read(worker, file, (at, cells), false);
        }
        if let Some(log) = self.log
            && kind >= 62
            && worker.ways.has(Way::Append)
        {
            return append(worker, log);
        }
        let at = worker.rng.index(worker.claims.len());
        let Some((file, cells)) = worker.claims.get(at).cloned() else { return Ok(()) };
        if cells.start == 0 {
            return write_head(worker, &(file, cells));
        }
        // What a writer leaves when it dies is for the next one to find.
        if worker.left > 0 && self.quiet.contains(&file) {
            return Ok(());
        }
        // After a loss the end may be anywhere; then it is set first.
        let Some(size) = worker.shared.book().oracle.size(file) else { return set_size(worker, file) };
        let room = size + GAP_CELLS_MAX + WRITE_CELLS_MAX < SIZE_MAX;
        if room && self.quiet.contains(&file) && !worker.rng.one_in(12) {
            return leap(worker, file, size);
        }
        match kind {
            0..25 if room => grow(worker, file, size),
            25..35 if size > HEAD_CELLS => {
                let at = HEAD_CELLS + worker.rng.below(size - HEAD_CELLS);
                let len = 1 + worker.rng.below(WRITE_CELLS_MAX.min(size - at));
                put(worker, file, (at, len), size, false)
            }
            35..50 => worker.sync(file),
            _ if worker.ways.has(Way::Truncate) => set_size(worker, file),
            _ => Ok(()),
        }
    }
}

fn append(worker: &mut Worker<'_>, log_file: u32) -> Result<()> {
    let Some(slot) = worker.slot(log_file, false, true)? else { return Ok(()) };
    if worker.rng.one_in(8) {
        let since = worker.now();
        let synced = worker.call(&Op::Sync { slot })?.is_ok();
        let log = &mut worker.shared.book().log;
        if synced {
            log.synced(worker.number, since)
        } else {
            log.doubt(worker.number)
        }
        return Ok(());
    }
    if worker.shared.book().log.cells() > LOG_CELLS_MAX {
        return Ok(());
    }
    let cells = 1 + worker.rng.below(12);
    let stamp = worker.stamp(log_file, 0);
    worker.shared.book().log.begin(stamp.write, u32::try_from(cells)?);
    let reply = worker.call(&Op::WriteCells { slot, by: By::Call, at: 0, cells, stamp })?;
    let mut book = worker.shared.book();
    if matches!(reply, Ok(Reply::Count { count }) if count == cells * CELL_BYTES) {
        let now = book.oracle.tick();
        book.log.finish(stamp.write, now);
    }
    let text = format!("{}: appends {cells} cells, {stamp:?}: {reply:?}", worker.name());
    book.oracle.note(Some(log_file), text);
    Ok(())
}

fn length(worker: &mut Worker<'_>) -> u64 {
    let most = if worker.rng.one_in(2) { LONG_CELLS / 4 } else { WRITE_CELLS_MAX };
    1 + worker.rng.below(most)
}

/// Writes at or behind the end, so that there may be a hole.
fn grow(worker: &mut Worker<'_>, file: u32, size: u64) -> Result<()> {
    let len = length(worker);
    if worker.ways.has(Way::Append) && worker.rng.one_in(3) {
        return put(worker, file, (size, len), size, true);
    }
    let gap = if worker.rng.one_in(2) { 0 } else { worker.rng.below(GAP_CELLS_MAX) };
    put(worker, file, (size + gap, len), size, false)
}

/// Writes behind the end, so that there is a hole.
pub(super) fn leap(worker: &mut Worker<'_>, file: u32, size: u64) -> Result<()> {
    let gap = if worker.rng.one_in(2) { 1 } else { 1 + worker.rng.below(GAP_CELLS_MAX) };
    let len = LONG_CELLS + worker.rng.below(WRITE_CELLS_MAX - LONG_CELLS);
    put(worker, file, (size + gap, len), size, false)
}

pub(super) fn put(
    worker: &mut Worker<'_>,
    file: u32,
    (at, len): (u64, u64),
    size: u64,
    append: bool,
) -> Result<()> {
    let direct = !append && worker.rng.one_in(3) && worker.is_direct(at, len) && worker.ways.has(Way::Direct);
    let Some(slot) = worker.slot(file, direct, append)? else { return Ok(()) };
    let stamp = worker.stamp(file, at);
    let mut change = Change::write(at, len, stamp);
    change.size = (at + len > size).then_some(at + len);
    if append {
        worker.shared.book().oracle.begin_append(stamp);
    }
    worker.change(&Op::WriteCells { slot, by: By::Call, at, cells: len, stamp }, &change)?;
    worker.shared.book().oracle.end_append(stamp);
    Ok(())
}

pub(super) fn set_size(worker: &mut Worker<'_>, file: u32) -> Result<()> {
    let Some(slot) = worker.slot(file, false, false)? else { return Ok(()) };
    let most = worker.shared.book().oracle.size_max(file);
    let certain = worker.shared.book().oracle.size(file).is_some();
    let size = match worker.rng.below(4) {
        0 => HEAD_CELLS,
        1 if most + GAP_CELLS_MAX < SIZE_MAX => most + worker.rng.below(GAP_CELLS_MAX),
        _ => HEAD_CELLS + worker.rng.below(most.saturating_sub(HEAD_CELLS) + 1),
    };
    let mut change = Change::zero(file, size, most.saturating_sub(size));
    change.size = Some(size);
    let extends = certain && size > most && worker.ways.has(Way::Allocate) && worker.rng.one_in(2);
    let op = if extends {
        let (offset, len) = (most * CELL_BYTES, (size - most) * CELL_BYTES);
        Op::Allocate { slot, kind: Allocate::Extend, offset, len }
    } else {
        Op::SetLen { slot, size: size * CELL_BYTES }
    };
    worker.change(&op, &change).map(drop)
}

/// The first cells: through a mapping, whose page is written back whole while another node may append to it,
/// or by a call.
fn write_head(worker: &mut Worker<'_>, (file, cells): &Claim) -> Result<()> {
    if worker.rng.one_in(6) {
        return worker.sync(*file);
    }
    let Some(slot) = worker.slot(*file, false, false)? else { return Ok(()) };
    let by = if worker.ways.has(Way::MapBeside) && worker.rng.one_in(2) { By::Map } else { By::Call };
    let stamp = worker.stamp(*file, 0);
    let op = Op::WriteCells { slot, by, at: 0, cells: cells.end, stamp };
    worker.change(&op, &Change::write(0, cells.end, stamp)).map(drop)
}
