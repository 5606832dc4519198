//! The snapshots of one volume, as its coordinator serves them.

use crate::node::worker::{COPY_LIMIT_S, follow_helper};
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, UsagePage};
use csv_file_helper::files::Operation;
use csv_types::admin::{self, Answer};
use csv_types::snapshot::{Change, Key, Refusal, RefusalKind, Reply, Request, Snapshot, UsageCursor};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// How often work is started if failovers interrupt it.
const TRIES_MAX: usize = 3;
/// How long a request waits for a volume that it may not need. It covers a failover.
const OPTIONAL_LIMIT: Duration = Duration::from_secs(10);
/// The same after that volume has timed out.
const STALLED_LIMIT: Duration = Duration::from_millis(300);
/// No name has this prefix.
pub(crate) const NO_NAME: &str = "/";

/// Receives the percentage of long work that is done.
pub type Report<'a> = &'a dyn Fn(u8);

/// Starts `attempt` again after an interruption, which has changed nothing.
pub fn retrying<T>(mut attempt: impl FnMut() -> Outcome<T>) -> Outcome<T> {
    for _ in 1..TRIES_MAX {
        match attempt() {
            Err(failure) if failure.is(RefusalKind::Interrupted) => {}
            outcome => return outcome,
        }
    }
    attempt()
}

/// Why a request has failed.
#[derive(Debug)]
pub enum Failure {
    Refused(Refusal),
    /// The outcome may be unknown.
    Other(Problem),
}

impl Failure {
    pub fn is(&self, kind: RefusalKind) -> bool {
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
            Failure::Refused(Refusal { kind: RefusalKind::Incomplete, message }) => Problem::new(
                ProblemKind::Conflict,
                message,
                "Fix the cause and repeat the restore before you use the files.",
            ),
            Failure::Refused(Refusal { message, .. }) => Problem::refusal(ProblemKind::Conflict, message, ""),
        }
    }
}

pub type Outcome<T> = std::result::Result<T, Failure>;

pub(crate) fn unexpected<T>() -> Outcome<T> {
    Err(Problem::internal("csvfs has sent a reply of the wrong kind").into())
}

pub(super) fn parse_cursor<T: serde::de::DeserializeOwned>(cursor: &str) -> Result<T> {
    serde_json::from_str(cursor)
        .map_err(|_| Problem::invalid("the cursor is invalid; use the `next` of the previous page"))
}

type Listing = (Vec<Snapshot>, BTreeSet<String>);

/// Which snapshots to list, and how.
#[derive(Debug, Clone, Copy, Default)]
pub struct Filter<'a> {
    /// What their names start with.
    pub prefix: &'a str,
    /// Only a hint: those of other VMs may be listed too.
    pub vm: Option<uuid::Uuid>,
    pub with_usage: bool,
    /// Finds those that have lost files.
    pub with_check: bool,
}

impl Filter<'_> {
    fn request(self, after: Option<String>) -> Request {
        Request::List {
            after,
            with_usage: false,
            prefix: self.prefix.to_owned(),
            vm: self.vm,
            with_check: self.with_check,
        }
    }
}

/// The free space of a volume.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    /// Until it counts as full.
    pub bytes: u64,
    /// The space of deleted files and snapshots is still being freed.
    pub is_freeing: bool,
}

#[derive(Clone, Copy)]
pub struct Store<'a> {
    pub node: &'a dyn Backend,
    pub volume: &'a str,
}

impl std::fmt::Debug for Store<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Store").field(&self.volume).finish()
    }
}

impl Store<'_> {
    pub fn ask(self, what: Request) -> Outcome<Reply> {
        self.call(what, None)
    }

    /// With `job`, the reply may be [`Reply::Working`].
    pub(crate) fn call(self, what: Request, job: Option<Uuid>) -> Outcome<Reply> {
        self.call_within(what, job, None)
    }

    fn call_within(self, what: Request, job: Option<Uuid>, limit: Option<Duration>) -> Outcome<Reply> {
        let task = self.node.running().and_then(crate::Running::reference);
        let (volume, span) = (self.volume.to_owned(), csv_sys::log::current());
        let request = admin::Request::Snapshot { volume, what, job, task, span, limit };
        let Answer::Snapshot { reply } = self.node.volume(&request)? else { return unexpected() };
        if let Reply::Refused(Refusal { kind, message }) = reply {
            return Err(Failure::Refused(kind.because(format!("{}: {message}", self.volume))));
        }
        Ok(reply)
    }

    /// Repeats a request until its work is done. The coordinator refuses it if the work stops advancing.
    pub(crate) fn follow(self, what: &Request, report: Report<'_>) -> Outcome<Reply> {
        let job = Uuid::new_v4();
        loop {
            let reply = self.call(what.clone(), Some(job))?;
            let Reply::Working { percent } = reply else { return Ok(reply) };
            report(percent);
            self.node.check_wanted()?;
        }
    }

    pub fn finish(self, key: &Key, report: Report<'_>) -> Outcome<Snapshot> {
        let Reply::Taken(snapshot) = self.follow(&Request::Finish(key.clone()), report)? else {
            return unexpected();
        };
        Ok(*snapshot)
    }

    pub fn usage_page(self, cursor: Option<&str>) -> Outcome<UsagePage> {
        let from: Option<UsageCursor> = cursor.map(parse_cursor).transpose()?;
        let Reply::Usage { own_bytes, next } = self.ask(Request::Usage(from.unwrap_or_default()))? else {
            return unexpected();
        };
        Ok(UsagePage { own_bytes, next: next.map(|next| serde_json::json!(next).to_string()) })
    }

    /// The intact snapshots and the names of the damaged ones. `None` if the volume cannot have snapshots. Unless the volume
    /// `is_needed`, a stall of it delays the caller only briefly.
    pub fn list(self, filter: Filter<'_>, is_needed: bool) -> Outcome<Option<Listing>> {
        let (stalled, began) = (&self.node.ledger().stalled, Instant::now());
        if !is_needed && stalled.lock().contains(self.volume) {
            self.call_within(
                Filter { prefix: NO_NAME, ..Filter::default() }.request(None),
                None,
                Some(STALLED_LIMIT),
            )?;
        }
        let listed = self.list_within(filter, Some(OPTIONAL_LIMIT).filter(|_| !is_needed));
        match listed.is_err() && began.elapsed() >= OPTIONAL_LIMIT {
            true => stalled.lock().insert(self.volume.to_owned()),
            false => stalled.lock().remove(self.volume),
        };
        listed
    }

    fn list_within(self, filter: Filter<'_>, limit: Option<Duration>) -> Outcome<Option<Listing>> {
        let mut listing = self.list_pages(filter, limit)?;
        let Some((snapshots, _)) = listing.as_mut().filter(|_| filter.with_usage) else { return Ok(listing) };
        let (mut sums, mut page) = (BTreeMap::new(), self.usage_page(None)?);
        while let Some(cursor) = page.add_to(&mut sums) {
            page = self.usage_page(Some(&cursor))?;
        }
        for snapshot in snapshots {
            snapshot.own_bytes = sums.get(&snapshot.label.name).copied();
        }
        Ok(listing)
    }

    pub fn room(self) -> Outcome<Room> {
        let Reply::Page { is_freeing, room_bytes, .. } =
            self.ask(Filter { prefix: NO_NAME, ..Filter::default() }.request(None))?
        else {
            return unexpected();
        };
        Ok(Room { bytes: room_bytes, is_freeing })
    }

    fn list_pages(self, filter: Filter<'_>, limit: Option<Duration>) -> Outcome<Option<Listing>> {
        let mut all: Vec<Snapshot> = Vec::new();
        let mut all_damaged = BTreeSet::new();
        loop {
            let after = all.last().map(|snapshot| snapshot.label.name.clone());
            let Reply::Page { is_supported, snapshots, damaged, has_more, .. } =
                self.call_within(filter.request(after), None, limit)?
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

    /// Clones `source` within the volume.
    pub(crate) fn share(self, source: &str, target: &str, report: Report<'_>) -> Outcome<()> {
        let request = Request::Clone { source: source.to_owned(), target: target.to_owned() };
        retrying(|| self.follow(&request, report)).map(drop)
    }

    /// Clones `source`, or copies it if that is impossible. Returns true for a clone.
    pub fn clone_to(self, source: &str, (volume, target): (&str, &str), report: Report<'_>) -> Result<bool> {
        if volume == self.volume {
            match self.share(source, target, report) {
                Err(failure) if failure.is(RefusalKind::Unsupported) => {}
                other => return Ok(other.map(|()| true)?),
            }
        }
        let (source_volume, source, path) = (self.volume.to_owned(), source.to_owned(), target.to_owned());
        let copy = Operation::Copy { source_volume, source, path, with_progress: true };
        follow_helper::<()>(self.node, volume, copy, COPY_LIMIT_S, &|_, percent| {
            percent.into_iter().for_each(report)
        })?;
        Ok(false)
    }

    /// Passes on each range in which `new` may differ from `old`, in order, until `found` returns false.
    pub(crate) fn compare(
        self,
        old: Option<&str>,
        new: &str,
        mut found: impl FnMut(Change) -> bool,
    ) -> Outcome<()> {
        let mut at = Some(0);
        while let Some(offset) = at {
            self.node.check_wanted()?;
            let request = Request::Compare { old: old.map(str::to_owned), new: new.to_owned(), offset };
            let Reply::Changes { changes, next } = self.ask(request)? else { return unexpected() };
            at = next;
            if !changes.into_iter().all(&mut found) {
                break;
            }
        }
        Ok(())
    }

    /// The offsets and lengths at which a file and its copy in a snapshot share no blocks. `None` if they are many, or not known.
    pub(crate) fn unshared(self, file: &str, copy: &str) -> Option<Vec<(u64, u64)>> {
        const RANGES_MAX: usize = 1 << 16;
        let mut ranges = Vec::new();
        let add = |change: Change| {
            ranges.push((change.offset, change.len));
            ranges.len() < RANGES_MAX
        };
        self.compare(Some(file), copy, add).ok()?;
        (ranges.len() < RANGES_MAX).then_some(ranges)
    }

    /// The size of each regular file of a snapshot, by its path.
    pub(crate) fn files(self, key: &Key) -> Outcome<BTreeMap<String, u64>> {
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
}
