//! Measures the space that snapshots do not share. That reads every extent, so a page can end in the middle of a file.

use super::paging::Windows;
use super::tree::Tree;
use super::{Catalog, Error, Result, Snapshots};
use csv_types::snapshot::{Reply, UsageCursor};
use rustix::fs::FileType;
use rustix::io::Errno;
use std::collections::BTreeMap;

pub(super) fn measure(service: &Snapshots, from: &UsageCursor) -> Result<Reply> {
    let mut page = Page { service, own_bytes: BTreeMap::new(), windows: Windows::default() };
    let mut next = None;
    for name in Catalog(service).names(|name| *name >= *from.name)? {
        let start =
            if name == from.name { from.clone() } else { UsageCursor { name, ..UsageCursor::default() } };
        next = match page.add(start) {
            // It is being deleted.
            Err(Error::Failed(fail)) if fail.errno == Errno::STALE => None,
            other => other?,
        };
        if next.is_some() {
            break;
        }
    }
    Ok(Reply::Usage { own_bytes: page.own_bytes, next })
}

struct Page<'a> {
    service: &'a Snapshots,
    own_bytes: BTreeMap<String, u64>,
    windows: Windows,
}

impl Page<'_> {
    /// Measures the rest of one snapshot. Returns where to continue if the page is full.
    fn add(&mut self, mut at: UsageCursor) -> Result<Option<UsageCursor>> {
        let fs = &self.service.fs;
        // Each snapshot counts as a window, which bounds the size of the reply.
        if !self.windows.take(self.service) {
            return Ok(Some(at));
        }
        let Some((root, Some(_))) = Catalog(self.service).named(&at.name)? else { return Ok(None) };
        self.own_bytes.insert(at.name.clone(), 0);
        for file in Tree::whole(fs, root)?.all(FileType::RegularFile).into_iter().skip(at.file) {
            while at.offset < u64::MAX {
                if !self.windows.take(self.service) {
                    return Ok(Some(at));
                }
                let (bytes, end) = fs.freeing().own_bytes(file, at.offset)?;
                *self.own_bytes.entry(at.name.clone()).or_default() += bytes;
                at.offset = end;
            }
            (at.file, at.offset) = (at.file + 1, 0);
        }
        Ok(None)
    }
}
