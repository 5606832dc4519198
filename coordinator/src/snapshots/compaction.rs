//! Defragments a file that is in use, one window at a time.
//!
//! A step guards its window, copies each fragmented run of data to contiguous blocks, and commits. It keeps no state, so a
//! compaction can stop at any time and continue under another coordinator. Holes and unwritten extents stay as they are.

use super::tree::{components, resolve};
use super::{Catalog, Result, Snapshots};
use crate::backing::{CAPABILITY, Piece, Staging};
use csv_types::compaction::{Progress, Step};
use csv_types::snapshot::{FULL_PERCENT, RefusalKind};
use csv_types::{ByteRange, FS_BLOCK_BYTES, FileId};
use rustix::fs::FileType;
use rustix::io::Errno;

/// I/O to a window waits while it is copied.
const WINDOW_BYTES: u64 = 8 << 20;
/// A run whose extents have this average size is not worth copying.
const LARGE_EXTENT_BYTES: u64 = 2 << 20;
/// A step ends after it has examined this many windows or extents, or has copied in one window.
const STEP_WINDOWS_MAX: usize = 1024;
const STEP_EXTENTS_MAX: u64 = 4096;

pub(super) async fn run(service: &Snapshots, step: &Step) -> Result<Progress> {
    let (fs, file) = (&service.fs, find(service, &step.path)?);
    let progress = Progress { size_bytes: fs.attr(file)?.size, ..Progress::default() };
    let mut compactor = Compactor { service, file, step, progress };
    let mut offset = step.offset;
    for _ in 0..STEP_WINDOWS_MAX {
        let data = match fs.seek(file, offset.min(progress.size_bytes), libc::SEEK_DATA.cast_unsigned()) {
            Err(Errno::NXIO) => progress.size_bytes,
            other => other?,
        };
        if data >= progress.size_bytes {
            return Ok(compactor.progress);
        }
        let window = ByteRange::at(data, 1).align_out(WINDOW_BYTES);
        offset = window.end;
        if compactor.visit(window).await? || compactor.progress.extents >= STEP_EXTENTS_MAX {
            break;
        }
    }
    Ok(Progress { next: Some(offset), ..compactor.progress })
}

fn find(service: &Snapshots, path: &str) -> Result<FileId> {
    let fs = &service.fs;
    let file = resolve(fs, fs.root(), &components(path)?, path)?;
    let obstacle = if FileType::from_raw_mode(fs.attr(file)?.mode) != FileType::RegularFile {
        "is not a regular file; give the real path of a disk image"
    } else if Catalog(service).contains(file)? {
        "is part of a snapshot; restore or clone it, and compact the result"
    } else if fs.xattrs().getxattr(file, CAPABILITY.as_bytes()).is_ok() {
        "has file capabilities, which compaction would remove; copy the file instead"
    } else {
        return Ok(file);
    };
    Err(RefusalKind::Invalid.because(format!("{path:?} {obstacle}")).into())
}

/// Fragmented data without a gap.
struct Run {
    range: ByteRange,
    extents: u64,
    shared_bytes: u64,
}

struct Compactor<'a> {
    service: &'a Snapshots,
    file: FileId,
    step: &'a Step,
    progress: Progress,
}

impl Compactor<'_> {
    /// Returns true if the window had to be guarded.
    async fn visit(&mut self, window: ByteRange) -> Result<bool> {
        // An extent that continues from the previous window has been counted there.
        let from = window.start.saturating_sub(FS_BLOCK_BYTES);
        let pieces = self.service.fs.reflinks().written(self.file, ByteRange::new(from, window.end))?;
        let is_counted = pieces.first().is_some_and(|first| first.range.start < window.start);
        self.progress.extents += Piece::extents(&pieces) - u64::from(is_counted);
        let runs = self.fragmented(window)?;
        if self.step.dry_run || runs.is_empty() {
            runs.iter().for_each(|run| self.count(run, 1));
            return Ok(false);
        }
        self.rewrite(window).await.map(|()| true)
    }

    fn fragmented(&self, window: ByteRange) -> Result<Vec<Run>> {
        let fs = &self.service.fs;
        let whole_blocks = ByteRange::new(0, self.service.fs.block_floor(fs.attr(self.file)?.size));
        let mut pieces = fs.reflinks().written(self.file, window.intersect(&whole_blocks))?;
        pieces.retain(|piece| self.step.unshare || !piece.is_shared);
        let runs = Piece::runs(&pieces).map(|run| Run {
            range: Piece::hull(run),
            extents: Piece::extents(run),
            shared_bytes: run.iter().filter(|piece| piece.is_shared).map(|piece| piece.range.len()).sum(),
        });
        Ok(runs.filter(|run| run.extents > run.range.len().div_ceil(LARGE_EXTENT_BYTES)).collect())
    }

    async fn rewrite(&mut self, window: ByteRange) -> Result<()> {
        let (service, fs, file) = (self.service, &self.service.fs, self.file);
        let _guard = service.guards.guard(file, window, None, false).await?;
        // The file may have changed before the guard was held.
        let runs = self.fragmented(window)?;
        if runs.iter().any(|run| run.shared_bytes > 0) {
            self.check_space()?;
        }
        let mut staging = Staging::new(fs, file)?;
        for run in runs {
            let extents = staging.allocate(run.range)?;
            // The free space may be as fragmented as the file.
            if extents < run.extents {
                staging.copy(run.range)?;
                self.count(&run, extents);
            }
        }
        let lock = service.state.locks.exclusive(file).await;
        fs.reflinks().prepare(file, |_| ())?;
        let moved = staging.move_file();
        drop(lock);
        Ok(fs.reflinks().commit_private(file, window).and(moved)?)
    }

    /// Guests need the last free space for their own first writes.
    fn check_space(&self) -> Result<()> {
        let space = self.service.fs.statfs()?;
        if space.blocks.saturating_sub(space.bavail) * 100 < space.blocks * FULL_PERCENT {
            return Ok(());
        }
        let text = format!(
            "the volume is at least {FULL_PERCENT} % full; grow it, delete files or snapshots, or compact with --keep-shared"
        );
        Err(RefusalKind::Full.because(text).into())
    }

    fn count(&mut self, run: &Run, new_extents: u64) {
        self.progress.removed_extents += run.extents - new_extents;
        self.progress.copied_bytes += run.range.len();
        self.progress.unshared_bytes += run.shared_bytes;
    }
}
