//! Makes a file share the blocks of another where both have the same contents. Both may be in use.
//!
//! The data is compared while both ranges are guarded, so no request can change what a file contains. A step keeps no state.

use super::tree::{components, resolve};
use super::{Catalog, Result, Snapshots};
use crate::backing::{CAPABILITY, Piece};
use csv_types::deduplication::{Pair, Step};
use csv_types::snapshot::RefusalKind;
use csv_types::{ByteRange, FS_BLOCK_BYTES, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;

/// Shorter runs would fragment the file for little gain.
const RUN_BYTES_MIN: u64 = 64 << 10;

pub(super) async fn run(service: &Snapshots, step: &Step) -> Result<()> {
    let Some((from, to)) = step.hulls() else { return Ok(()) };
    let (fs, source, target) = (&service.fs, find(service, &step.source)?, find(service, &step.target)?);
    let is_fixed =
        Catalog(service).contains(target)? || fs.xattrs().getxattr(target, CAPABILITY.as_bytes()).is_ok();
    if !step.is_valid() || source == target || is_fixed {
        return Err(RefusalKind::Invalid
            .because(format!("these ranges of {:?} cannot share blocks", step.target))
            .into());
    }
    if private(service, target, &step.pairs)?.is_empty() {
        return Ok(());
    }
    let mut ordered = [(source, from), (target, to)];
    ordered.sort_by_key(|(file, _)| *file);
    let (mut guards, mut locks) = (Vec::new(), Vec::new());
    for (file, range) in ordered {
        guards.push(service.guards.guard(file, range, None, file == source).await?);
    }
    let mut equal = Vec::new();
    // The file may have changed before the guards were held.
    for pair in private(service, target, &step.pairs)? {
        let len = u32::try_from(pair.len).map_err(|_| Errno::INVAL)?;
        let (theirs, own) =
            (fs.read_direct(source, pair.source, len)?, fs.read_direct(target, pair.target, len)?);
        equal.extend(equal_runs(&theirs, &own).into_iter().map(|run| pair.part(run)));
    }
    if equal.is_empty() {
        return Ok(());
    }
    for (file, _) in ordered {
        locks.push(service.state.locks.exclusive(file).await);
        fs.reflinks().prepare(file, |_| ())?;
    }
    let shared = fs.reflinks().share_equal(source, target, &equal);
    drop(locks);
    Ok(fs.commit().and(shared)?)
}

fn find(service: &Snapshots, path: &str) -> Result<FileId> {
    let file = resolve(&service.fs, service.fs.root(), &components(path)?, path)?;
    if FileType::from_raw_mode(service.fs.attr(file)?.mode) != FileType::RegularFile {
        return Err(RefusalKind::Invalid.because(format!("{path:?} is not a regular file")).into());
    }
    Ok(file)
}

/// The parts of `pairs` in which only `target` has its blocks.
fn private(service: &Snapshots, target: FileId, pairs: &[Pair]) -> Result<Vec<Pair>> {
    let mut found = Vec::new();
    for pair in pairs {
        let mut pieces = service.fs.reflinks().written(target, ByteRange::at(pair.target, pair.len))?;
        pieces.retain(|piece| !piece.is_shared);
        let runs = Piece::runs(&pieces).map(Piece::hull).filter(|run| run.len() >= RUN_BYTES_MIN);
        found.extend(runs.map(|run| pair.part(ByteRange::at(run.start - pair.target, run.len()))));
    }
    Ok(found)
}

/// The runs of whole blocks in which both are equal.
fn equal_runs(a: &[u8], b: &[u8]) -> Vec<ByteRange> {
    let (mut runs, block_bytes) =
        (Vec::<ByteRange>::new(), usize::try_from(FS_BLOCK_BYTES).unwrap_or(usize::MAX));
    let blocks = (0..).step_by(block_bytes).zip(a.chunks_exact(block_bytes).zip(b.chunks_exact(block_bytes)));
    for (at, _) in blocks.filter(|(_, (a, b))| a == b) {
        match runs.last_mut() {
            Some(last) if last.end == at => last.end += FS_BLOCK_BYTES,
            _ => runs.push(ByteRange::at(at, FS_BLOCK_BYTES)),
        }
    }
    runs.retain(|run| run.len() >= RUN_BYTES_MIN);
    runs
}
