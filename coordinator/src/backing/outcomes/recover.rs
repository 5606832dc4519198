//! Resolves calls that had started when their coordinator ended.
//!
//! A call holds the lock of what it changes until its outcome is recorded, so the journal has no later change
//! of that object. File data is not in the journal. A call from another node therefore keeps the lock until
//! its outcome is committed; only then is it safe to complete or undo its change of data here.

use super::Ownership;
use super::record::{Applied, Entry, Slot, Span, State, digest};
use crate::backing::{BackingFs, Result, id_in};
use csv_types::FileId;
use rustix::io::Errno;

const PAGE_BYTES: u32 = 256 << 10;

pub(super) fn is_started(state: State) -> bool {
    !matches!(state, State::Applied(_) | State::Failed(_) | State::Unknown(_))
}

/// The outcome of a call that had only started; `None` for any other entry.
pub(super) fn resolve(fs: &BackingFs, entry: &Entry, ownership: Ownership) -> Option<State> {
    let state = entry.state.filter(|state| is_started(*state))?;
    let is_untouched = ownership.follows(entry) && (!entry.is_buffered || ownership.has_cache_of(entry));
    let resolved = match state {
        _ if !is_untouched => Ok(State::UNKNOWN),
        State::ChangingName(slot) => name(fs, slot),
        State::ChangingXattr(slot) => xattr(fs, slot),
        State::Truncating(span) => complete(fs, span, |file| fs.sizes().truncate(file, span.offset)),
        State::Clearing(span) => {
            complete(fs, span, |file| fs.fallocate(file, span.mode, span.offset, span.len))
        }
        State::Appending(span) => undo_append(fs, span),
        State::Applied(_) | State::Failed(_) | State::Unknown(_) => Ok(state),
    };
    Some(resolved.unwrap_or_else(|error| {
        tracing::warn!(%error, ?state, "the outcome of an interrupted call cannot be determined");
        State::UNKNOWN
    }))
}

/// Calls `visit` with the name and inode number of each entry of a directory.
pub(super) fn scan(fs: &BackingFs, dir: FileId, mut visit: impl FnMut(&[u8], u64)) -> Result<()> {
    let mut cookie = 0;
    loop {
        let page = fs.names().internal_readdir(dir, cookie, PAGE_BYTES)?;
        for entry in &page.entries {
            visit(&entry.name, entry.ino);
            cookie = entry.cookie;
        }
        if page.end {
            return Ok(());
        }
    }
}

fn name(fs: &BackingFs, slot: Slot) -> Result<State> {
    let (dir, mut found) = (id_in(Some(slot.owner))?, None);
    let scanned = scan(fs, dir, |name, ino| {
        if digest(name) == slot.name_digest {
            found = Some((name.to_vec(), ino));
        }
    });
    // Only an empty directory can have been removed.
    if scanned != Err(Errno::STALE) {
        scanned?;
    }
    if found.as_ref().map_or(0, |(_, ino)| *ino) == slot.before {
        return Ok(State::NOT_APPLIED);
    }
    let file = found.map(|(name, _)| fs.names().lookup(dir, &name)).transpose()?.and_then(|attr| attr.file);
    Ok(State::Applied(Applied { file, count: 0 }))
}

fn xattr(fs: &BackingFs, slot: Slot) -> Result<State> {
    let names = fs.xattrs().listxattr(id_in(Some(slot.owner))?, true)?;
    let exists = names.iter().any(|name| digest(name) == slot.name_digest);
    Ok(if u64::from(exists) == slot.before { State::NOT_APPLIED } else { State::Applied(Applied::default()) })
}

/// Truncating and punching take several transactions and cannot be undone, so they are run again.
fn complete(fs: &BackingFs, span: Span, change: impl FnOnce(FileId) -> Result<()>) -> Result<State> {
    let file = id_in(Some(span.file))?;
    change(file)?;
    fs.fsync(file, false)?;
    Ok(State::Applied(Applied { file: Some(span.file), count: 0 }))
}

/// The journal may have the new size while the data never reached the LUN. The append was not acknowledged,
/// so it is removed, and its node sends it again.
fn undo_append(fs: &BackingFs, span: Span) -> Result<State> {
    let file = id_in(Some(span.file))?;
    let size = fs.attr(file)?.size;
    if size > span.offset.saturating_add(span.len) {
        // The file was extended on a mount without csvfs.
        return Ok(State::UNKNOWN);
    }
    if size > span.offset {
        fs.sizes().truncate(file, span.offset)?;
        fs.fsync(file, false)?;
    }
    Ok(State::NOT_APPLIED)
}
