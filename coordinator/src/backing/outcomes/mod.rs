//! The outcome log: what became of each node's recent non-idempotent calls. A call that is sent again after a
//! change of coordinator is answered from it, so it takes effect exactly once.
//!
//! ```text
//!             before the change              after it, under the same lock
//! (no entry) ───────────────────> started ───────────────────────────────> applied | failed
//!                                    └── crash: the next coordinator resolves it before any other change
//! ```
//!
//! ext4 and XFS commit metadata changes in order, and entries are metadata ([`record`]). After a crash:
//!
//! * No entry means that the change is not in the file system either.
//! * A started entry means that nothing else has touched the same object since. [`recover`] reads the
//!   outcome off that object, or completes or undoes the change.
//!
//! A missing entry proves something only for a *covered* session, and only above its *floor*. The floor
//! rises when old entries are reused, when an entry cannot be written, and when the session has talked to a
//! coordinator of a release without this log. At or below it the outcome is unknown.

mod record;
mod recover;

pub(crate) use record::{Applied, CallKey, Slot, Span, State};

use super::{BackingFs, Result, id_in};
use csv_proto::CallHistory;
use csv_types::{Epoch, NodeId};
use parking_lot::Mutex;
use record::Entry;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap};
use std::os::fd::OwnedFd;

/// A node has at most 1,024 calls outstanding, so that many of its newest entries are kept.
const KEPT_MIN: usize = 1024;
/// The floor rises past this many entries at a time.
const REUSED_AT_ONCE: usize = 256;
/// While a call waits, the floor stays below it and the log grows, up to this many entries of one node.
const ENTRIES_MAX: usize = 16_384;

/// What earlier coordinators did with a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    NotApplied,
    Applied(Applied),
    Failed(Errno),
    Unknown,
}

/// Which ownership this is, and how the one before it ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ownership {
    pub(crate) epoch: Epoch,
    /// The previous coordinator ended without writing its page cache back.
    pub(crate) unsynced_lost: bool,
}

impl Ownership {
    /// Is it certain that no coordinator came between the one that wrote `entry` and this one?
    fn follows(self, entry: &Entry) -> bool {
        entry.epoch + 1 == self.epoch.0
    }

    /// Is everything that the writer of `entry` had in its page cache still there or on the LUN?
    fn has_cache_of(self, entry: &Entry) -> bool {
        entry.epoch == self.epoch.0 || self.follows(entry) && !self.unsynced_lost
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct OutcomeLog {
    /// `None` on a read-only mount, and on a volume that is too full for the directory.
    dir: Option<OwnedFd>,
    ownership: Ownership,
    nodes: Mutex<HashMap<u32, NodeLog>>,
}

#[derive(Debug, Default)]
struct NodeLog {
    /// The session that connected last.
    session: Option<u64>,
    /// The last epoch in which it connected to a coordinator with this log.
    seen_in: u64,
    floor: u64,
    /// The lowest number among its calls that are not answered.
    oldest_running: u64,
    /// The stored entry that covers the session.
    cover: Option<Entry>,
    /// By session and call number.
    entries: BTreeMap<(u64, u64), Entry>,
}

impl OutcomeLog {
    /// A log that stores nothing. What earlier coordinators did with a call is unknown.
    pub(crate) fn disabled(ownership: Ownership) -> OutcomeLog {
        OutcomeLog { dir: None, ownership, nodes: Mutex::default() }
    }

    /// Loads the log and resolves the calls that a crash interrupted. This must come before any other change
    /// of the file system. Entries of nodes that are not among `members` are removed.
    ///
    /// # Errors
    /// The directory cannot be created, read or changed.
    pub(crate) fn open(fs: &BackingFs, ownership: Ownership, members: &[NodeId]) -> Result<OutcomeLog> {
        let found = match fs.names().lookup(fs.csvfs_dir, record::DIRECTORY) {
            Err(Errno::NOENT) => fs.names().mkdir(fs.csvfs_dir, record::DIRECTORY, 0o700),
            other => other,
        };
        let dir = id_in(found?.file)?;
        let log = OutcomeLog { dir: Some(fs.fds.open_dir(dir)?), ..OutcomeLog::disabled(ownership) };
        let mut entries = Vec::new();
        recover::scan(fs, dir, |name, _| entries.extend(Entry::parse(name)))?;
        for entry in &entries {
            let mut nodes = log.nodes.lock();
            if !members.contains(&NodeId(entry.key.node)) {
                log.remove(entry)?;
                continue;
            }
            let node = nodes.entry(entry.key.node).or_default();
            if entry.state.is_some() {
                node.entries.insert((entry.key.session, entry.key.id), *entry);
            } else {
                (node.session, node.floor) = (Some(entry.key.session), entry.key.id);
                (node.seen_in, node.cover) = (entry.epoch, Some(*entry));
            }
        }
        for entry in entries.iter().filter(|entry| members.contains(&NodeId(entry.key.node))) {
            if let Some(state) = recover::resolve(fs, entry, ownership) {
                log.finish(entry.key, state, false);
            }
        }
        Ok(log)
    }

    /// Covers a session that connects. Returns true if the log has changed and should be committed.
    pub(crate) fn connect(&self, node: NodeId, session: u64, history: CallHistory) -> bool {
        let mut nodes = self.nodes.lock();
        let log = nodes.entry(node.0).or_default();
        let is_unbroken = log.session == Some(session) && history.epoch <= log.seen_in;
        log.floor = match history.epoch {
            _ if is_unbroken && log.floor < u64::MAX => log.floor,
            0 => 0,
            _ => history.last_call.unwrap_or(u64::MAX),
        };
        log.session = Some(session);
        log.seen_in = self.ownership.epoch.0;
        let before = log.cover;
        self.store_cover(node.0, log);
        log.cover != before
    }

    /// What became of a call that was sent before.
    pub(crate) fn outcome(&self, key: CallKey) -> Outcome {
        let nodes = self.nodes.lock();
        let Some(log) = nodes.get(&key.node) else { return Outcome::Unknown };
        let Some(entry) = log.entries.get(&(key.session, key.id)) else {
            let is_covered = log.session == Some(key.session) && key.id > log.floor;
            return if is_covered { Outcome::NotApplied } else { Outcome::Unknown };
        };
        match entry.state {
            Some(State::Applied(applied)) if !entry.is_buffered || self.ownership.has_cache_of(entry) => {
                Outcome::Applied(applied)
            }
            Some(State::NOT_APPLIED) => Outcome::NotApplied,
            Some(State::Failed(errno)) => Outcome::Failed(Errno::from_raw_os_error(errno)),
            Some(_) | None => Outcome::Unknown,
        }
    }

    /// Tells which of a node's calls has waited longest for its reply.
    pub(crate) fn set_oldest_running(&self, node: NodeId, id: u64) {
        self.nodes.lock().entry(node.0).or_default().oldest_running = id;
    }

    /// Records that a change starts. Returns false, and records nothing, if the call has started before.
    #[must_use]
    pub(crate) fn start(&self, key: CallKey, change: State, is_buffered: bool) -> bool {
        let mut nodes = self.nodes.lock();
        let log = nodes.entry(key.node).or_default();
        let known = log.entries.get(&(key.session, key.id));
        let is_new = known.is_none_or(|entry| entry.state == Some(State::NOT_APPLIED));
        if is_new {
            self.store(log, self.entry(key, Some(change), is_buffered));
        }
        is_new
    }

    /// Records how a call has ended.
    pub(crate) fn finish(&self, key: CallKey, state: State, is_buffered: bool) {
        let entry = self.entry(key, Some(state), is_buffered);
        self.store(self.nodes.lock().entry(key.node).or_default(), entry);
    }

    fn entry(&self, key: CallKey, state: Option<State>, is_buffered: bool) -> Entry {
        Entry { key, epoch: self.ownership.epoch.0, is_buffered, state }
    }

    /// Stores an entry, or else makes sure that the call counts as unknown. A full volume must not keep
    /// anyone from deleting files, so this does not fail.
    fn store(&self, log: &mut NodeLog, entry: Entry) {
        let place = (entry.key.session, entry.key.id);
        let old = log.entries.remove(&place).or_else(|| self.take_oldest(entry.key.node, log));
        let is_stored = self.replace(old.as_ref(), &entry);
        if log.session == Some(entry.key.session) {
            if !is_stored {
                log.floor = log.floor.max(entry.key.id);
            }
            // This also covers a session again whose own entry could not be written.
            self.store_cover(entry.key.node, log);
        }
        if is_stored {
            log.entries.insert(place, entry);
        } else {
            // Only now that the floor is above it, or the call would read as not applied.
            self.discard(old);
        }
    }

    /// The entry to reuse, once the node has its share.
    fn take_oldest(&self, node: u32, log: &mut NodeLog) -> Option<Entry> {
        if log.entries.len() < KEPT_MIN + REUSED_AT_ONCE {
            return None;
        }
        let mut ends = log.entries.keys().take(1).chain(log.entries.keys().next_back()).copied();
        if let Some(of_old_session) = ends.find(|(session, _)| Some(*session) != log.session) {
            return log.entries.remove(&of_old_session);
        }
        let keep_from = if log.entries.len() < ENTRIES_MAX { log.oldest_running } else { u64::MAX };
        let has_ended = |entry: &&Entry| !entry.state.is_some_and(recover::is_started);
        let mut ended =
            log.entries.values().filter(has_ended).map(|entry| entry.key.id).take_while(|id| *id < keep_from);
        let oldest = ended.next()?;
        if oldest > log.floor {
            log.floor = ended.take(REUSED_AT_ONCE - 1).last().unwrap_or(oldest);
            self.store_cover(node, log);
        }
        log.entries.remove(&(log.session?, oldest))
    }

    fn store_cover(&self, node: u32, log: &mut NodeLog) {
        let Some(session) = log.session else { return };
        let cover =
            Entry { epoch: log.seen_in, ..self.entry(CallKey { node, session, id: log.floor }, None, false) };
        if log.cover == Some(cover) {
            return;
        }
        let old = log.cover.take();
        if self.replace(old.as_ref(), &cover) {
            log.cover = Some(cover);
        } else {
            self.discard(old);
        }
    }

    /// Puts `new` in the place of `old`. Returns false if nothing has changed.
    fn replace(&self, old: Option<&Entry>, new: &Entry) -> bool {
        let Some(dir) = &self.dir else { return false };
        let stored = match old {
            Some(old) => rustix::fs::renameat(dir, old.name(), dir, new.name()),
            None => link(dir, new),
        };
        stored.inspect_err(|error| tracing::debug!(%error, "the outcome of a call is not recorded")).is_ok()
    }

    /// Removing needs no space. If it fails anyway, the file system has stopped and commits nothing that follows.
    fn discard(&self, outdated: Option<Entry>) {
        let _removed = outdated.map(|entry| self.remove(&entry));
    }

    fn remove(&self, entry: &Entry) -> Result<()> {
        self.dir.as_ref().map_or(Ok(()), |dir| rustix::fs::unlinkat(dir, entry.name(), AtFlags::empty()))
    }
}

/// Each node has its own empty file, since ext4 allows only 65,000 links to one.
fn link(dir: &OwnedFd, entry: &Entry) -> Result<()> {
    let anchor = format!("node.{}", entry.key.node);
    let link = || rustix::fs::linkat(dir, &anchor, dir, entry.name(), AtFlags::empty());
    match link() {
        Err(Errno::NOENT) => {
            rustix::fs::openat(dir, &anchor, OFlags::CREATE | OFlags::CLOEXEC, Mode::RUSR)?;
            link()
        }
        other => other,
    }
}
