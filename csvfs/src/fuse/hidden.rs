//! `/.csvfs` of the FUSE mount on the coordinator: what smbd exports to the other nodes.
//!
//! * `block-<right>` stands for the LUN, and `file-<token>-<ino>-<generation>`, with the right's number behind it, for a file.
//!   [`crate::redirected`] performs their I/O.
//! * `wire-<connection>` carries the control protocol of a node that cannot reach the control port
//!   ([`crate::wire`]). It goes on working while the volume is handed over, as the control port does.
//!
//! A right is the token of a session, and behind a dash its number, if that is not 0.
//!
//! The directory cannot be listed, the names of blocks and files cannot be guessed (the token has 128 random
//! bits), and it is root's alone. It exists while this node coordinates the volume.

use crate::redirected::{RedirectServer, Target};
use crate::wire::{self, Wires};
use csv_coordinator::RedirectRight;
use csv_types::FileId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use uuid::Uuid;

/// Name of the directory in the volume's root.
pub(crate) const DIR_NAME: &[u8] = b".csvfs";
/// Node numbers of hidden inodes have this bit.
const HIDDEN: u64 = 1 << 62;
/// Number of the directory.
pub(crate) const DIR: u64 = HIDDEN;
/// Hidden files looked up and not forgotten, at most; older ones are looked up again.
const ENTRIES_MAX: usize = 65_536;
/// Size that a control connection's file shows: no stream becomes as long, so nothing is written behind the
/// end, for which the kernel would have writers wait for each other.
const WIRE_BYTES: u64 = 1 << 50;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Entry {
    Block(RedirectRight),
    File(RedirectRight, FileId),
    Wire(Uuid),
}

/// What a hidden file stands for.
#[derive(Debug, Clone)]
pub(crate) enum Content {
    Data(Target),
    /// A control connection, which [`Hidden::wires`] serves.
    Wire(Uuid),
}

#[derive(Debug)]
struct Known {
    entry: Entry,
    /// References of the kernel.
    lookups: u64,
    content: Content,
}

#[derive(Debug, Default)]
struct Entries {
    by_node: HashMap<u64, Known>,
    by_entry: HashMap<Entry, u64>,
    next: u64,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Hidden {
    pub(crate) server: Arc<RedirectServer>,
    pub(crate) wires: Arc<Wires>,
    entries: Mutex<Entries>,
}

/// Attributes of a hidden inode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HiddenAttr {
    pub(crate) nodeid: u64,
    pub(crate) size: u64,
    pub(crate) directory: bool,
}

impl Hidden {
    /// The kernel may remember numbers below `first_number` from a previous csvfs.
    pub(crate) fn new(server: Arc<RedirectServer>, wires: Arc<Wires>, first_number: u64) -> Hidden {
        Hidden {
            server,
            wires,
            entries: Mutex::new(Entries { next: first_number - 1, ..Entries::default() }),
        }
    }

    /// Is this the number of a hidden inode?
    pub(crate) fn owns(nodeid: u64) -> bool {
        nodeid & HIDDEN != 0
    }

    /// Looks up the directory itself.
    pub(crate) fn directory(&self) -> Result<HiddenAttr, Errno> {
        self.server
            .is_open()
            .then_some(HiddenAttr { nodeid: DIR, size: 0, directory: true })
            .ok_or(Errno::NOENT)
    }

    /// Looks up a name in the directory.
    pub(crate) fn lookup(&self, name: &[u8]) -> Result<HiddenAttr, Errno> {
        self.directory()?;
        let entry = parse(name).ok_or(Errno::NOENT)?;
        if let Entry::Block(right) | Entry::File(right, _) = &entry
            && !self.server.accepts(right)
        {
            return Err(Errno::NOENT);
        }
        let nodeid = self.number(&entry)?;
        self.attr(nodeid).inspect_err(|_| self.forget(nodeid, 1))
    }

    fn number(&self, entry: &Entry) -> Result<u64, Errno> {
        let entries = &mut *self.entries.lock();
        if let Some(nodeid) = entries.by_entry.get(entry)
            && let Some(known) = entries.by_node.get_mut(nodeid)
        {
            known.lookups += 1;
            return Ok(*nodeid);
        }
        if entries.by_node.len() >= ENTRIES_MAX {
            entries.by_entry.clear();
            entries.by_node.clear();
        }
        let content = match entry {
            Entry::Wire(wire) => Content::Wire(*wire),
            Entry::Block(right) => Content::Data(Target { right: right.clone(), file: None }),
            Entry::File(right, file) => {
                Content::Data(Target { right: right.clone(), file: Some(self.server.reference(*file)?) })
            }
        };
        entries.next += 1;
        let nodeid = HIDDEN | entries.next;
        entries.by_entry.insert(entry.clone(), nodeid);
        entries.by_node.insert(nodeid, Known { entry: entry.clone(), lookups: 1, content });
        Ok(nodeid)
    }

    /// The kernel drops references.
    pub(crate) fn forget(&self, nodeid: u64, count: u64) {
        let gone = {
            let entries = &mut *self.entries.lock();
            let Some(known) = entries.by_node.get_mut(&nodeid) else { return };
            known.lookups = known.lookups.saturating_sub(count);
            if known.lookups > 0 {
                return;
            }
            let gone = entries.by_node.remove(&nodeid);
            if let Some(known) = &gone {
                entries.by_entry.remove(&known.entry);
            }
            gone
        };
        // Its file's layouts are returned outside the lock.
        drop(gone);
    }

    /// Fails with ESTALE for a number that nobody has looked up.
    pub(crate) fn content(&self, nodeid: u64) -> Result<Content, Errno> {
        self.entries.lock().by_node.get(&nodeid).map(|known| known.content.clone()).ok_or(Errno::STALE)
    }

    /// Attributes by number.
    pub(crate) fn attr(&self, nodeid: u64) -> Result<HiddenAttr, Errno> {
        if nodeid == DIR {
            return self.directory();
        }
        let size = match self.content(nodeid)? {
            Content::Data(target) => self.server.size(&target)?,
            Content::Wire(_) => WIRE_BYTES,
        };
        Ok(HiddenAttr { nodeid, size, directory: false })
    }

    /// fsync of a hidden file: the LUN, or the file behind it.
    pub(crate) fn fsync(&self, nodeid: u64) -> Result<(), Errno> {
        match self.content(nodeid)? {
            Content::Data(target) => self.server.fsync(&target),
            Content::Wire(_) => Ok(()),
        }
    }
}

fn parse(name: &[u8]) -> Option<Entry> {
    let name = std::str::from_utf8(name).ok()?;
    if let Some(wire) = wire::parse(name) {
        return Some(Entry::Wire(wire));
    }
    let (kind, name) = name.split_once('-')?;
    let mut parts = name.split('-');
    let token = parts.next()?.into();
    let file = match kind {
        "block" => None,
        "file" => Some(FileId { ino: parts.next()?.parse().ok()?, generation: parts.next()?.parse().ok()? }),
        _ => return None,
    };
    let number = parts.next().map_or(Ok(0), str::parse).ok()?;
    if parts.next().is_some() {
        return None;
    }
    let right = RedirectRight { token, number };
    Some(file.map_or(Entry::Block(right.clone()), |file| Entry::File(right, file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_what_they_stand_for() {
        let right = |number| RedirectRight { token: "abc".into(), number };
        assert_eq!(parse(b"block-abc"), Some(Entry::Block(right(0))));
        assert_eq!(parse(b"block-abc-5"), Some(Entry::Block(right(5))));
        let file = FileId { ino: 12, generation: 7 };
        assert_eq!(parse(b"file-abc-12-7"), Some(Entry::File(right(0), file)));
        assert_eq!(parse(b"file-abc-12-7-5"), Some(Entry::File(right(5), file)));
        let wire = Uuid::from_u128(77);
        assert_eq!(parse(format!("wire-{}", wire.simple()).as_bytes()), Some(Entry::Wire(wire)));
        for bad in [&b"wire-12"[..], b"file-abc-12", b"file-abc-12-7-8-9", b"file-abc-x-7", b"other", b"\xff"]
        {
            assert_eq!(parse(bad), None);
        }
    }

    #[test]
    fn hidden_numbers_are_told_from_others() {
        assert!(Hidden::owns(DIR) && !Hidden::owns(77));
    }
}
