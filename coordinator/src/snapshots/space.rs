//! Measures which blocks of files are their own, and where the shared ones are. That reads every extent, so it is done in pages.

use super::paging::Windows;
use super::tree::{Tree, components, resolve};
use super::{Error, Result, Snapshots};
use csv_lun::sys::EXTENT_SHARED;
use csv_types::FileId;
use csv_types::snapshot::{Blocks, RefusalKind, Reply, SpaceCursor};
use rangemap::RangeSet;
use rustix::fs::FileType;
use rustix::io::Errno;

/// Keeps a reply within one message.
const RANGES_MAX: usize = 16_384;

pub(super) fn measure(service: &Snapshots, paths: &[String], from: SpaceCursor) -> Result<Reply> {
    let blocks = vec![Blocks::default(); paths.len()];
    let (mut page, mut next) =
        (Page { service, blocks, shared: RangeSet::new(), windows: Windows::default() }, None);
    for (path, text) in paths.iter().enumerate().skip(from.path) {
        let start = if path == from.path { from } else { SpaceCursor { path, ..SpaceCursor::default() } };
        next = match page.files(text).and_then(|files| page.add(&files, start)) {
            // It has been deleted.
            Err(Error::Failed(fail)) if fail.errno == Errno::STALE => None,
            Err(Error::Refused(refusal)) if refusal.kind == RefusalKind::NotFound => None,
            other => other?,
        };
        if next.is_some() {
            break;
        }
    }
    let shared = page.shared.iter().map(|range| (range.start, range.end)).collect();
    Ok(Reply::Space { blocks: page.blocks, shared, next })
}

struct Page<'a> {
    service: &'a Snapshots,
    blocks: Vec<Blocks>,
    shared: RangeSet<u64>,
    windows: Windows,
}

impl Page<'_> {
    fn files(&self, path: &str) -> Result<Vec<FileId>> {
        let fs = &self.service.fs;
        let tree = Tree::whole(fs, resolve(fs, fs.root(), &components(path)?, path)?)?;
        Ok(tree.all(FileType::RegularFile).into_iter().collect())
    }

    /// Measures the rest of one path. Returns where to continue if the page is full.
    fn add(&mut self, files: &[FileId], mut at: SpaceCursor) -> Result<Option<SpaceCursor>> {
        while let Some(file) = files.get(at.file) {
            if !self.windows.take(self.service) || self.shared.len() > RANGES_MAX {
                return Ok(Some(at));
            }
            let (extents, end) = self.service.fs.freeing().extents(*file, at.offset)?;
            for extent in extents {
                if extent.flags & EXTENT_SHARED == 0 {
                    self.blocks[at.path].own_bytes += extent.len;
                } else {
                    self.blocks[at.path].shared_bytes += extent.len;
                    self.shared.insert(extent.lun_offset..extent.lun_offset + extent.len);
                }
            }
            (at.file, at.offset) = if end == u64::MAX { (at.file + 1, 0) } else { (at.file, end) };
        }
        Ok(None)
    }
}
