//! The differences between two snapshots, in pages of bounded size and time.

use super::store::{Outcome, Store, parse_cursor, unexpected};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{ChangedRange, DiffPage, FileChange, FileDiff, Problem};
use csv_file_helper::replication::Sources;
use csv_types::snapshot::{Change, DIRECTORY, Key, Reply, Request};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// A page ends after this many ranges, or this time.
const PAGE_RANGES: usize = 1 << 16;
const PAGE_TIME: Duration = Duration::from_secs(5);
/// Of a diff that is returned in one response.
const RANGES_MAX: usize = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Cursor {
    /// Of the old and the new snapshot, whose names may be reused between two pages.
    ids: (Option<Uuid>, Uuid),
    /// The index of a file of the new snapshot.
    file: usize,
    offset: u64,
}

#[derive(Debug)]
pub struct Diff<'a> {
    pub store: Store<'a>,
    pub old: Option<Key>,
    pub new: Key,
    /// The files that are compared with one of another name.
    pub sources: Sources,
}

impl Diff<'_> {
    pub fn whole(&self) -> Outcome<Vec<FileDiff>> {
        let (mut all, mut cursor) = (Vec::new(), None);
        loop {
            cursor = self.page(cursor.as_deref())?.append_to(&mut all);
            if all.iter().map(|file| file.ranges.len()).sum::<usize>() > RANGES_MAX {
                let detail = format!("the snapshots differ in more than {RANGES_MAX} ranges");
                let next = "Use `csvctl snapshot diff`, or read the pages of /v1/snapshots/NAME/changes.";
                return Err(Problem::new(ProblemKind::Conflict, detail, next).into());
            }
            if cursor.is_none() {
                return Ok(all);
            }
        }
    }

    pub fn page(&self, cursor: Option<&str>) -> Outcome<DiffPage> {
        let ids = (self.old.as_ref().map(|old| old.id), self.new.id);
        let mut at = cursor.map(parse_cursor).transpose()?.unwrap_or(Cursor { ids, file: 0, offset: 0 });
        if at.ids != ids {
            return Err(
                Problem::conflict("a snapshot was replaced during the comparison; start again").into()
            );
        }
        let mut removed = self.old.as_ref().map(|old| self.store.files(old)).transpose()?.unwrap_or_default();
        let sizes = self.store.files(&self.new)?.into_iter();
        let sizes: Vec<_> =
            sizes.map(|(path, size)| (removed.get(self.source(&path)).copied(), size, path)).collect();
        sizes.iter().for_each(|(_, _, path)| _ = removed.remove(path));
        let (began, mut files, mut ranges) = (Instant::now(), Vec::new(), 0);
        while let Some((old_size, size, path)) = sizes.get(at.file)
            && ranges < PAGE_RANGES
            && began.elapsed() < PAGE_TIME
        {
            let (file, next) = self.compare(path, (*old_size, *size), at.offset)?;
            ranges += file.as_ref().map_or(0, |file| file.ranges.len());
            DiffPage { files: file.into_iter().collect(), ..DiffPage::default() }.append_to(&mut files);
            (at.file, at.offset) = next.map_or((at.file + 1, 0), |offset| (at.file, offset));
        }
        let next = (at.file < sizes.len()).then(|| serde_json::json!(at).to_string());
        for (path, size_bytes) in removed.into_iter().filter(|_| next.is_none()) {
            files.push(FileDiff { path, change: FileChange::Removed, size_bytes, ranges: Vec::new() });
        }
        // The files were addressed by name, so both snapshots must still be the same ones.
        self.old.iter().chain([&self.new]).try_for_each(|key| self.store.finish(key, &drop).map(drop))?;
        let bytes = |count| sizes.iter().take(count).map(|(_, size, _)| u128::from(*size)).sum::<u128>();
        let percent = (bytes(at.file) + u128::from(at.offset)) * 100 / bytes(sizes.len()).max(1);
        Ok(DiffPage { files, percent: u8::try_from(percent).unwrap_or(100), next })
    }

    fn source<'p>(&'p self, path: &'p str) -> &'p str {
        self.sources.get(path).map_or(path, String::as_str)
    }

    /// Compares a part of one file. Also returns the offset at which to continue.
    fn compare(
        &self,
        path: &str,
        (old_size, size_bytes): (Option<u64>, u64),
        offset: u64,
    ) -> Outcome<(Option<FileDiff>, Option<u64>)> {
        let is_exact = !path.contains(char::REPLACEMENT_CHARACTER);
        let old_size = old_size.filter(|_| is_exact);
        let (changes, next) = if is_exact {
            let path_in = |key: &Key, path: &str| format!("{DIRECTORY}/{}/{path}", key.name);
            let old = old_size.and(self.old.as_ref()).map(|old| path_in(old, self.source(path)));
            let new = path_in(&self.new, path);
            let Reply::Changes { changes, next } = self.store.ask(Request::Compare { old, new, offset })?
            else {
                return unexpected();
            };
            (changes, next)
        } else {
            (vec![Change { offset: 0, len: size_bytes, is_hole: false }], None)
        };
        let range = |change: &Change| ChangedRange {
            offset_bytes: change.offset,
            length_bytes: change.len,
            hole: change.is_hole,
        };
        let file = (old_size != Some(size_bytes) || !changes.is_empty()).then(|| FileDiff {
            path: path.to_owned(),
            change: old_size.map_or(FileChange::Added, |_| FileChange::Modified),
            size_bytes,
            ranges: changes.iter().map(range).collect(),
        });
        Ok((file, next))
    }
}
