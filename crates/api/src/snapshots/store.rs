//! The snapshots of one volume, as its coordinator serves them.

use super::in_helper;
use crate::{Backend, Result};
use csv_admin::model::{ChangedRange, FileChange, FileDiff, Problem};
use csv_host::files::Operation;
use csv_types::admin::{self, Answer};
use csv_types::snapshot::{DIRECTORY, Key, Refusal, RefusalKind, Reply, Request, Snapshot};
use std::collections::{BTreeMap, BTreeSet};

const COPY_LIMIT_S: u32 = 24 * 3600;
/// A diff with more ranges is refused.
const RANGES_MAX: usize = 1 << 20;

/// Why a request has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    Refused(Refusal),
    /// The outcome may be unknown.
    Other(Problem),
}

impl Failure {
    pub(crate) fn is(&self, kind: RefusalKind) -> bool {
        matches!(self, Failure::Refused(refusal) if refusal.kind == kind)
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure::Other(problem)
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        match failure {
            Failure::Other(problem) => problem,
            Failure::Refused(Refusal { kind: RefusalKind::Invalid, message }) => Problem::invalid(message),
            Failure::Refused(Refusal { kind: RefusalKind::NotFound, message }) => Problem::not_found(message),
            Failure::Refused(Refusal { kind: RefusalKind::Incomplete, message }) => {
                Problem::new(409, message, "Fix the cause and repeat the restore before you use the files.")
            }
            Failure::Refused(Refusal { message, .. }) => Problem::new(409, message, "Nothing was changed."),
        }
    }
}

pub(crate) type Outcome<T> = std::result::Result<T, Failure>;

fn unexpected<T>() -> Outcome<T> {
    Err(Problem::internal("csvfs has sent a reply of the wrong kind").into())
}

#[derive(Clone, Copy)]
pub(crate) struct Store<'a> {
    pub(crate) node: &'a dyn Backend,
    pub(crate) volume: &'a str,
}

impl Store<'_> {
    pub(crate) fn ask(self, what: Request) -> Outcome<Reply> {
        let request = admin::Request::Snapshot { volume: self.volume.to_owned(), what };
        let Answer::Snapshot { reply } = self.node.volume(&request)? else { return unexpected() };
        if let Reply::Refused(Refusal { kind, message }) = reply {
            return Err(Failure::Refused(kind.because(format!("{}: {message}", self.volume))));
        }
        Ok(reply)
    }

    pub(crate) fn finish(self, key: &Key) -> Outcome<Snapshot> {
        let Reply::Taken(snapshot) = self.ask(Request::Finish(key.clone()))? else { return unexpected() };
        Ok(*snapshot)
    }

    /// The intact snapshots and the names of the damaged ones. `None` if the volume cannot have snapshots.
    pub(crate) fn list(self, with_usage: bool) -> Outcome<Option<(Vec<Snapshot>, BTreeSet<String>)>> {
        let mut all: Vec<Snapshot> = Vec::new();
        let mut all_damaged = BTreeSet::new();
        loop {
            let after = all.last().map(|snapshot| snapshot.label.name.clone());
            let Reply::Page { is_supported, snapshots, damaged, has_more } =
                self.ask(Request::List { after, with_usage })?
            else {
                return unexpected();
            };
            all.extend(snapshots);
            all_damaged.extend(damaged);
            if !has_more {
                return Ok(is_supported.then_some((all, all_damaged)));
            }
        }
    }

    /// Clones `source`, or copies it if that is impossible. Returns true for a clone.
    pub(crate) fn clone_to(self, source: &str, (volume, target): (&str, &str)) -> Result<bool> {
        if volume == self.volume && super::check_level(&*self.node.db()?).is_ok() {
            match self.ask(Request::Clone { source: source.to_owned(), target: target.to_owned() }) {
                Err(failure) if failure.is(RefusalKind::Unsupported) => {}
                other => return Ok(other.map(|_| true)?),
            }
        }
        let (source_volume, source, path) = (self.volume.to_owned(), source.to_owned(), target.to_owned());
        in_helper::<()>(self.node, volume, Operation::Copy { source_volume, source, path }, COPY_LIMIT_S)?;
        Ok(false)
    }

    /// The size of each regular file of a snapshot, by its path.
    fn files(self, key: &Key) -> Outcome<BTreeMap<String, u64>> {
        let (mut all, mut from) = (BTreeMap::new(), Some(0));
        while let Some(skip) = from {
            let Reply::Files { files, next } = self.ask(Request::Files { key: key.clone(), skip })? else {
                return unexpected();
            };
            all.extend(files);
            from = next;
        }
        Ok(all)
    }

    pub(crate) fn diff(self, old: Option<&Key>, new: &Key) -> Outcome<Vec<FileDiff>> {
        let mut before = old.map(|old| self.files(old)).transpose()?.unwrap_or_default();
        let (mut diffs, mut room) = (Vec::new(), RANGES_MAX);
        for (path, size_bytes) in self.files(new)? {
            let is_exact = !path.contains(char::REPLACEMENT_CHARACTER);
            let old_size = before.remove(&path).filter(|_| is_exact);
            let ranges = if is_exact {
                self.compare(old.filter(|_| old_size.is_some()), new, &path, room)?
            } else {
                vec![ChangedRange { offset_bytes: 0, length_bytes: size_bytes, hole: false }]
            };
            room = room.saturating_sub(ranges.len());
            if old_size != Some(size_bytes) || !ranges.is_empty() {
                let change = old_size.map_or(FileChange::Added, |_| FileChange::Modified);
                diffs.push(FileDiff { path, change, size_bytes, ranges });
            }
        }
        let removed = |(path, size_bytes)| FileDiff {
            path,
            change: FileChange::Removed,
            size_bytes,
            ranges: Vec::new(),
        };
        diffs.extend(before.into_iter().map(removed));
        // The files were addressed by name, so both snapshots must still be the same ones.
        old.into_iter().chain([new]).try_for_each(|key| self.finish(key).map(drop))?;
        Ok(diffs)
    }

    fn compare(self, old: Option<&Key>, new: &Key, path: &str, room: usize) -> Outcome<Vec<ChangedRange>> {
        let path_in = |key: &Key| format!("{DIRECTORY}/{}/{path}", key.name);
        let (mut ranges, mut from) = (Vec::new(), Some(0));
        while let Some(offset) = from {
            let request = Request::Compare { old: old.map(path_in), new: path_in(new), offset };
            let Reply::Changes { changes, next } = self.ask(request)? else { return unexpected() };
            ranges.extend(changes.iter().map(|change| ChangedRange {
                offset_bytes: change.offset,
                length_bytes: change.len,
                hole: change.is_hole,
            }));
            if ranges.len() > room {
                let detail = format!("the snapshots differ in more than {RANGES_MAX} ranges");
                return Err(Problem::new(409, detail, "Take snapshots of fewer files, or more often.").into());
            }
            from = next;
        }
        Ok(ranges)
    }
}
