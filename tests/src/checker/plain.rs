//! What plain programs do: read through the page cache, and append small records. A writer closes its file from time to time, so
//! that readers get leases, and the appender a write delegation.

use super::oracle::Change;
use super::tails::{self, SIZE_MAX};
use super::ways::Way;
use super::worker::Worker;
use crate::ops::{By, Op};
use anyhow::Result;
use std::time::Duration;

/// Files of a fixed size, in cells. The first one is read without a layout.
pub(super) const REWRITTEN: [(u32, u64); 2] = [(51, 37), (52, 700)];
/// Readers keep the first one open. They open the others only briefly, which recalls their delegations.
pub(super) const GROWING: [u32; 3] = [53, 54, 55];
const RECORD_CELLS_MAX: u64 = 4;
const RECORDS_MAX: u64 = 40;

/// One operation. With `apart`, only the worker's own files are touched.
pub(super) fn step(worker: &mut Worker<'_>, apart: bool) -> Result<()> {
    let files = Vec::from_iter(REWRITTEN.iter().map(|(file, _)| *file).chain(GROWING));
    let file = files[worker.rng.index(files.len())];
    let fixed_size = REWRITTEN.iter().find(|(other, _)| *other == file).map(|(_, size)| *size);
    let is_own = worker.claims.iter().any(|claim| claim.0 == file);
    match fixed_size {
        Some(size) if is_own && worker.rng.one_in(4) => rewrite(worker, file, size),
        None if is_own && worker.rng.one_in(2) && worker.ways.has(Way::Append) => append(worker, file),
        _ if apart && !is_own => {
            std::thread::sleep(Duration::from_millis(2));
            Ok(())
        }
        Some(size) => {
            let at = worker.rng.below(size);
            let cells = (at, 1 + worker.rng.below(size - at));
            // These two bypass the gate, and are current only as of their open.
            let by = match worker.rng.below(24) {
                0 => By::Sendfile,
                1 if worker.ways.has(Way::Map) => By::Map,
                _ => By::Call,
            };
            if by != By::Call {
                worker.close(file)?;
            }
            worker.look_cached(file, cells, by)
        }
        None if file == GROWING[0] || worker.rng.one_in(40) => {
            let end = worker.shared.book().oracle.size_max(file);
            worker.look_cached(file, (end.saturating_sub(24), 32), By::Call)?;
            if file == GROWING[0] { Ok(()) } else { worker.close(file) }
        }
        None => Ok(()),
    }
}

fn rewrite(worker: &mut Worker<'_>, file: u32, size: u64) -> Result<()> {
    for _ in 0..=worker.rng.below(3) {
        let Some(slot) = worker.slot(file, false, false)? else { return Ok(()) };
        let at = worker.rng.below(size);
        let (cells, stamp) = (1 + worker.rng.below(size - at), worker.stamp(file, at));
        worker.change(
            &Op::WriteCells { slot, by: By::Call, at, cells, stamp },
            &Change::write(at, cells, stamp),
        )?;
        // As `rsync --inplace --times` can. The kernel drops pages when the time changes, which would hide a fault of the gate.
        if worker.rng.below(4) > 0 && worker.call(&Op::Backdate { slot })?.is_err() {
            return Ok(());
        }
    }
    if worker.rng.one_in(3) {
        worker.sync(file)?;
    }
    worker.close(file)
}

fn append(worker: &mut Worker<'_>, file: u32) -> Result<()> {
    for _ in 0..=worker.rng.below(RECORDS_MAX) {
        let size = worker.shared.book().oracle.size(file).filter(|size| size + RECORD_CELLS_MAX < SIZE_MAX);
        let Some(size) = size else {
            tails::set_size(worker, file)?;
            return worker.close(file);
        };
        let cells = 1 + worker.rng.below(RECORD_CELLS_MAX);
        tails::put(worker, file, (size, cells), size, true)?;
    }
    match worker.rng.below(8) {
        0 => worker.close(file),
        1 => worker.sync_through(file, true),
        _ => Ok(()),
    }
}
