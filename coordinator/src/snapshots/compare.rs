//! Finds the ranges in which two files of snapshots may differ, without reading data.
//!
//! Files are equal wherever they map the same blocks. Nothing is tracked, so the result survives any restart or crash.

use super::tree::{components, resolve};
use super::{Catalog, Result, Snapshots};
use csv_layout::Extent;
use csv_types::snapshot::{Change, RefusalKind, Reply};
use csv_types::{ByteRange, FileId};
use rustix::fs::FileType;
use std::collections::BTreeSet;

/// A page covers this many windows, which bounds its size and its time.
const WINDOWS_MAX: usize = 16;

pub(super) async fn compare(service: &Snapshots, old: Option<&str>, new: &str, offset: u64) -> Result<Reply> {
    let fs = &service.fs;
    let (old, (new, size)) =
        (old.map(|path| open(service, path, false)).transpose()?, open(service, new, true)?);
    // The last block of a file says nothing about what follows its end.
    let old = old.map(|(file, old_size)| (file, if old_size >= size { size } else { old_size }));
    let (mut changes, mut at) = (Vec::new(), offset);
    for _ in 0..WINDOWS_MAX {
        if at >= size {
            break;
        }
        // A writer moves the blocks of snapshots only while it holds their locks.
        let mut locks = Vec::new();
        for file in old.iter().map(|(file, _)| *file).chain([new]).collect::<BTreeSet<_>>() {
            locks.push(service.state.locks.shared(file).await);
        }
        let mut window = fs.reflinks().window(new, ByteRange::new(at, size))?;
        let mut before = Vec::new();
        if let Some((file, end)) = old.filter(|(_, end)| at < *end) {
            window = fs.reflinks().window(file, window.intersect(&ByteRange::new(0, end)))?;
            before = fs.space().map(file, window)?;
        }
        add_differences(&before, &fs.space().map(new, window)?, &mut changes);
        at = window.end;
    }
    Ok(Reply::Changes { changes, next: (at < size).then_some(at) })
}

/// The ID and size of a regular file. Shared blocks are never written, so one of the two files may be writable.
fn open(service: &Snapshots, path: &str, needs_snapshot: bool) -> Result<(FileId, u64)> {
    let file = resolve(&service.fs, service.fs.root(), &components(path)?, path)?;
    let attr = service.fs.attr(file)?;
    if FileType::from_raw_mode(attr.mode) != FileType::RegularFile
        || needs_snapshot && !Catalog(service).contains(file)?
    {
        return Err(RefusalKind::Invalid
            .because(format!("{path:?} is not a regular file in a snapshot"))
            .into());
    }
    Ok((file, attr.size))
}

/// Both maps are in order and have no gaps. What `old` does not cover counts as a hole.
fn add_differences(old: &[Extent], new: &[Extent], changes: &mut Vec<Change>) {
    let shift = |extent: &Extent| extent.lun_offset.map(|at| at.0.wrapping_sub(extent.file_offset));
    let mut old = old.iter().peekable();
    for extent in new {
        let mut at = extent.file_offset;
        while at < extent.end() {
            while old.next_if(|before| before.end() <= at).is_some() {}
            let end = old.peek().map_or(extent.end(), |before| before.end().min(extent.end()));
            if old.peek().and_then(|before| shift(before)) != shift(extent) {
                let is_hole = extent.lun_offset.is_none();
                match changes.last_mut() {
                    Some(last) if last.offset + last.len == at && last.is_hole == is_hole => {
                        last.len += end - at
                    }
                    _ => changes.push(Change { offset: at, len: end - at, is_hole }),
                }
            }
            at = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::LunOffset;

    fn map(extents: &[(u64, u64, Option<u64>)]) -> Vec<Extent> {
        let extent = |&(file_offset, len, lun): &(u64, u64, Option<u64>)| Extent {
            file_offset,
            len,
            lun_offset: lun.map(LunOffset),
            is_shared: false,
            is_reserved: false,
        };
        extents.iter().map(extent).collect()
    }

    #[test]
    fn only_other_addresses_and_new_holes_are_changes() {
        let old = map(&[(0, 40, Some(1000)), (40, 20, None), (60, 20, Some(2000))]);
        let new = map(&[
            (0, 10, Some(1000)),
            (10, 10, Some(5000)),
            (20, 10, Some(9000)),
            (30, 10, Some(1030)),
            (40, 50, None),
            (90, 5, Some(7)),
        ]);
        let mut changes = Vec::new();
        add_differences(&old, &new, &mut changes);
        let found: Vec<_> =
            changes.iter().map(|change| (change.offset, change.len, change.is_hole)).collect();
        assert_eq!(found, [(10, 20, false), (60, 20, true), (90, 5, false)]);
    }
}
