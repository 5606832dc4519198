//! What a guest does to a thin, aged image, all with `O_DIRECT`: first writes, sector writes, discards, flushes and `lseek`.
//!
//! Workers change only the head of an image, which the oracle models. They read its other extents at random, which competes with
//! the head for the layout budget.

use super::oracle::{Change, Claim, Oracle};
use super::ways::Way;
use super::worker::{IMAGES, Worker};
use crate::aging::{BLOCK_CELLS, Extents, MIB_CELLS, SCATTERED_FROM_CELL};
use crate::cells::{self, CELL_BYTES, Run, Seen};
use crate::ops::{Allocate, By, Op, Reply, Whence};
use crate::rng::Rng;
use anyhow::{Context as _, Result, bail, ensure};
use std::ops::Range;
use std::time::Duration;

/// The part of an image that changes.
pub(super) const HEAD_CELLS: u64 = 16 * MIB_CELLS;
const IO_CELLS_MAX: u64 = 64;
const TAIL_BURST: u32 = 24;
const IDLE: Duration = Duration::from_millis(20);

/// The first half of the head is fragmented, and the second half is empty.
fn head(file: u32) -> Extents {
    let stride_cells = 8 * BLOCK_CELLS;
    Extents { file, first_cell: 0, stride_cells, count: HEAD_CELLS / 2 / stride_cells }
}

/// Adds a new image to the oracle, and returns the extents that it must be created with.
pub(super) fn add(oracle: &mut Oracle, file: u32, tail_extents: u64) -> [Extents; 2] {
    oracle.add(file, HEAD_CELLS, HEAD_CELLS);
    let values = (0..HEAD_CELLS).map(|cell| head(file).value(cell)).collect();
    let aged = Change { file, at: 0, values, size: None };
    oracle.begin(&aged);
    oracle.finish(&aged);
    let now = oracle.tick();
    oracle.synced(&[(file, 0..HEAD_CELLS)], now);
    [head(file), Extents::scattered(file, tail_extents)]
}

/// The claims of each node for one round. One image has a single writer, like the disk of a guest that migrates between rounds.
/// Unless the nodes must stay `apart`, they share the other one, with borders inside blocks.
pub(super) fn deal(rng: &mut Rng, nodes: usize, apart: bool) -> Vec<Vec<Claim>> {
    let [private, shared] = IMAGES;
    let mut claims = vec![Vec::new(); nodes];
    let (mut start, mut node) = (0, rng.index(nodes));
    claims[node].push((private, 0..HEAD_CELLS));
    while start < HEAD_CELLS {
        let end = if apart { HEAD_CELLS } else { (start + 1 + rng.below(4 * MIB_CELLS)).min(HEAD_CELLS) };
        node = (node + 1) % nodes;
        claims[node].push((shared, start..end));
        start = end;
    }
    claims
}

/// One operation. With `apart`, the worker reads only its own images.
pub(super) fn step(worker: &mut Worker<'_>, apart: bool) -> Result<()> {
    let index = if worker.rng.one_in(2) { 0 } else { worker.rng.index(worker.claims.len()) };
    let Some((file, region)) = worker.claims.get(index).cloned() else {
        std::thread::sleep(IDLE);
        return Ok(());
    };
    let at = region.start + worker.rng.below(region.end - region.start);
    let cells = at..(at + 1 + worker.rng.below(IO_CELLS_MAX)).min(region.end);
    let aligned =
        |unit: u64| (at / unit * unit).max(region.start)..cells.end.next_multiple_of(unit).min(region.end);
    let any = if apart { file } else { IMAGES[worker.rng.index(IMAGES.len())] };
    let may_discard = worker.ways.has(Way::Allocate);
    match worker.rng.below(100) {
        0..25 => write(worker, file, aligned(BLOCK_CELLS)),
        25..32 => write(worker, file, at..at + 1),
        32..40 => write(worker, file, cells),
        40..43 if may_discard => discard(worker, file, cells),
        43..50 if may_discard => discard(worker, file, aligned(BLOCK_CELLS)),
        50..53 if may_discard => discard(worker, file, aligned(MIB_CELLS)),
        53..60 => worker.sync(file),
        60..72 => inspect(worker, file, cells),
        72..82 => {
            let at = worker.rng.below(HEAD_CELLS - IO_CELLS_MAX);
            inspect(worker, any, at..at + IO_CELLS_MAX)
        }
        _ => read_tail(worker, any),
    }
}

/// Reads enough scattered extents in a row to exceed a small layout budget before a snapshot or a fault empties the cache.
fn read_tail(worker: &mut Worker<'_>, file: u32) -> Result<()> {
    let count = if worker.rng.one_in(4) { TAIL_BURST } else { 1 };
    for _ in 0..count {
        let Some(slot) = worker.slot(file, true, false)? else { break };
        check_tail(worker, slot, file)?;
    }
    Ok(())
}

/// The pieces of an unaligned asynchronous write collide in the blocks that they share.
fn write(worker: &mut Worker<'_>, file: u32, range: Range<u64>) -> Result<()> {
    let (at, cells) = (range.start, range.end - range.start);
    if !worker.is_direct(at, cells) {
        return Ok(());
    }
    let Some(slot) = worker.slot(file, true, false)? else { return Ok(()) };
    let by = if worker.ways.has(Way::Aio) && worker.rng.one_in(2) { By::Aio } else { By::Call };
    let stamp = worker.stamp(file, at);
    worker.change(&Op::WriteCells { slot, by, at, cells, stamp }, &Change::write(at, cells, stamp))?;
    if worker.rng.one_in(4) { inspect(worker, file, range) } else { Ok(()) }
}

/// Repeats the discard, as each fstrim does. The node may skip that for a hole that it knows, but not after a write into it.
fn discard(worker: &mut Worker<'_>, file: u32, range: Range<u64>) -> Result<()> {
    let (at, cells) = (range.start, range.end - range.start);
    let first_block = at..range.end.min(at + BLOCK_CELLS);
    for _ in 0..=worker.rng.below(3) {
        let Some(slot) = worker.slot(file, true, false)? else { return Ok(()) };
        let op =
            Op::Allocate { slot, kind: Allocate::Punch, offset: at * CELL_BYTES, len: cells * CELL_BYTES };
        worker.change(&op, &Change::zero(file, at, cells))?;
        if worker.rng.one_in(2) {
            inspect(worker, file, first_block.clone())?;
        }
        if worker.rng.one_in(3) {
            write(worker, file, first_block.clone())?;
        }
    }
    Ok(())
}

/// Reads the cells, or seeks from the first one.
fn inspect(worker: &mut Worker<'_>, file: u32, range: Range<u64>) -> Result<()> {
    match worker.rng.below(4) {
        0 => seek(worker, file, range.start, Whence::Data),
        1 => seek(worker, file, range.start, Whence::Hole),
        _ => worker.look(file, (range.start, range.end - range.start), By::Call, true),
    }
}

fn seek(worker: &mut Worker<'_>, file: u32, at: u64, whence: Whence) -> Result<()> {
    let Some(slot) = worker.slot(file, true, false)? else { return Ok(()) };
    let op = Op::Seek { slot, offset: at * CELL_BYTES, whence };
    let since = worker.shared.book().oracle.begin_read();
    let reply = worker.call(&op);
    let oracle = &mut worker.shared.book().oracle;
    oracle.end_read(since);
    let Ok(Reply::Offset { offset }) = reply? else { return Ok(()) };
    let result = || format!("{}: {op:?} returned {offset}", worker.name());
    let is_aligned = offset == at * CELL_BYTES || offset.is_multiple_of(BLOCK_CELLS * CELL_BYTES);
    ensure!(is_aligned, "{}, which is not a block boundary", result());
    check_seek(oracle, (file, since), whence, at..offset / CELL_BYTES).with_context(result)
}

/// Allocated zeros may count as data, but whatever is reported as a hole must be able to read as zeros.
fn check_seek(oracle: &Oracle, (file, since): (u32, u64), whence: Whence, skipped: Range<u64>) -> Result<()> {
    let found = skipped.end;
    ensure!(
        (skipped.start..=SCATTERED_FROM_CELL).contains(&found),
        "that is before the start or past the next aged extent"
    );
    let hole = match whence {
        Whence::Data => skipped,
        Whence::Hole => found..(found + 1).next_multiple_of(BLOCK_CELLS),
    };
    let cells = hole.end.min(HEAD_CELLS).saturating_sub(hole.start);
    let zeros = [Run { cells: u32::try_from(cells)?, seen: vec![Seen::Zeros] }];
    if let Err(wrong) = oracle.check(file, since, (hole.start, cells), (cells * CELL_BYTES, &zeros)) {
        bail!("it reports data as a hole: {wrong}\n{}", oracle.recent(Some(file)));
    }
    Ok(())
}

/// Checks the data or a border of a random extent that never changes, in an image or a copy of it. Returns false after an error
/// that a fault explains.
pub(super) fn check_tail(worker: &mut Worker<'_>, slot: u32, file: u32) -> Result<bool> {
    let extents = Extents::scattered(file, worker.node.aged_extents());
    let index = worker.rng.below(extents.count - 1);
    let (at, cells) = (extents.start(index), 2 * BLOCK_CELLS);
    let (op, end) = match worker.rng.below(4) {
        0 => (Op::Seek { slot, offset: at * CELL_BYTES, whence: Whence::Hole }, at + BLOCK_CELLS),
        1 => (
            Op::Seek { slot, offset: (at + cells) * CELL_BYTES, whence: Whence::Data },
            extents.start(index + 1),
        ),
        _ => (Op::ReadCells { slot, by: By::Call, at, cells }, at + cells),
    };
    let Ok(reply) = worker.call(&op)? else { return Ok(false) };
    let call = || format!("{}: image {file}: {op:?}", worker.name());
    if let Reply::Cells { runs, .. } = &reply {
        cells::compare(runs, at..end, |cell| extents.value(cell)).with_context(call)?;
    } else {
        let expected = Reply::Offset { offset: end * CELL_BYTES };
        ensure!(reply == expected, "{} returned {reply:?} instead of {expected:?}", call());
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_that_is_reported_as_a_hole_is_found() {
        let mut oracle = Oracle::default();
        let [head, tail] = add(&mut oracle, 1, 2);
        let since = oracle.tick();
        let is_valid = |whence, skipped| check_seek(&oracle, (1, since), whence, skipped).is_ok();
        assert!(is_valid(Whence::Data, BLOCK_CELLS..head.start(1)));
        assert!(!is_valid(Whence::Data, BLOCK_CELLS..head.start(2)));
        assert!(is_valid(Whence::Hole, 0..BLOCK_CELLS));
        assert!(!is_valid(Whence::Hole, 0..head.start(1)));
        assert!(is_valid(Whence::Data, HEAD_CELLS / 2..tail.start(0)));
        assert!(!is_valid(Whence::Data, HEAD_CELLS / 2..tail.start(1)));
    }
}
