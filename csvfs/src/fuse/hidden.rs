//! `/.csvfs` of the FUSE mount on the coordinator: what smbd exports to the other nodes.
//!
//! * `block-<right>` stands for the LUN: block-redirected I/O by LUN offset. Every access is checked against the
//!   layouts of the node whose right it is, and holds off recalls while it lasts. It goes through the file that the
//!   blocks belong to, since the device is mounted here.
//! * `file-<token>-<ino>-<generation>`, with the right's number behind it, is a file by its id: fs-redirected I/O by file offset. The coordinator's node does
//!   it as its own, under its own layouts; but a write that is more than an overwrite of whole blocks goes through the
//!   file system, whose page cache outlives this process: what was acknowledged must not go with it.
//!
//! * `wire-<connection>` carries the control protocol of a node that cannot reach the control port
//!   ([`crate::wire`]). It goes on working while the volume is handed over, as the control port does.
//!
//! A right is the token of a session, and behind a dash its number, if that is not 0. Whether it counts is asked at each I/O;
//! a node whose write was lost on its way takes another one (`csv_coordinator::SmbRight`).
//!
//! The directory cannot be listed, the names of blocks and files cannot be guessed (the token has 128 random
//! bits), and it is root's alone. It exists while this node coordinates the volume: [`Hidden::open`] to
//! [`Hidden::close`].

use crate::client::VolumeClient;
use crate::client::cache::attrs::{Attributes, attr_of, with_own_writes};
use crate::client::channel::Caller;
use crate::client::data::WriteAt;
use crate::client::inode::Inode;
use crate::client::io::blocks::write_through_file;
use crate::client::io::reach::{Spot, through_file, through_file_now};
use crate::wire::{self, Wires};
use csv_coordinator::{BlockGuard, Coordinator, SmbGuard, SmbRight};
use csv_lun::{Lun, LunError, Place};
use csv_types::{ByteRange, FS_BLOCK_BYTES, FileId};
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;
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

/// What is done for another node is not carried over to the next coordinator: that node repeats it there, and nothing of it
/// may happen here afterwards.
const FOR_OTHER: Caller =
    Caller { request: 0, uid: 0, gid: 0, pid: 0, umask: 0, bound: true, tenure: 0, handle: 0 };

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Entry {
    Block(SmbRight),
    File(SmbRight, FileId),
    Wire(Uuid),
}

/// See [`Hidden::target`].
#[derive(Debug)]
pub(crate) enum Target {
    /// The LUN, for the node with this right.
    Blocks(SmbRight),
    /// The right to the owner's things is held until the I/O is over.
    File(Arc<Inode>, OwnerRef),
    /// A control connection, which [`Hidden::wires`] serves.
    Wire(Uuid),
}

/// As long as there is one, [`Hidden::close`] waits, and so does the node's next right.
#[derive(Debug)]
pub(crate) struct OwnerRef {
    _smb: SmbGuard,
    _owner: Arc<Owner>,
}

/// A block I/O that may go to the LUN now, and holds everybody else off as long as it lives.
#[derive(Debug)]
pub(crate) struct BlockIo {
    // Fields are dropped in this order: the next write may come only when this one holds nothing any more.
    _guard: BlockGuard,
}

#[derive(Debug)]
struct Known {
    entry: Entry,
    /// References of the kernel.
    lookups: u64,
    /// While there are any, an entry that is a file has one to the inode of this number.
    inode: Option<u64>,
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
    client: Arc<VolumeClient>,
    pub(crate) wires: Arc<Wires>,
    owner: RwLock<Option<Arc<Owner>>>,
    entries: Mutex<Entries>,
}

struct Owner {
    coordinator: Arc<Coordinator>,
    client: Arc<VolumeClient>,
    lun: Arc<Lun>,
    /// Dropped with the last reference, see [`Hidden::close`].
    _used: Sender<Infallible>,
}

impl std::fmt::Debug for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Owner").finish_non_exhaustive()
    }
}

/// See [`Hidden::open`].
#[derive(Debug)]
pub(crate) struct Open {
    unused: Receiver<Infallible>,
}

/// Attributes of a hidden inode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HiddenAttr {
    pub(crate) nodeid: u64,
    pub(crate) size: u64,
    pub(crate) directory: bool,
}

impl Hidden {
    /// There is no such directory yet.
    pub(crate) fn new(client: Arc<VolumeClient>, wires: Arc<Wires>) -> Hidden {
        // Not those that the kernel may remember of a previous csvfs.
        let entries = Entries { next: client.session.first_number() - 1, ..Entries::default() };
        Hidden { client, wires, owner: RwLock::default(), entries: Mutex::new(entries) }
    }

    /// This node coordinates the volume from now on. The result is for [`Hidden::close`].
    pub(crate) fn open(&self, coordinator: Arc<Coordinator>, lun: Arc<Lun>) -> Open {
        let (used, unused) = channel();
        let client = self.client.clone();
        let owner = Owner { coordinator, client, lun, _used: used };
        *self.owner.write() = Some(Arc::new(owner));
        Open { unused }
    }

    /// This node does not coordinate the volume any more. Nothing is begun for other nodes from now on; waits until what was
    /// begun is over, for up to `limit`. False when it was not in time.
    pub(crate) fn close(&self, open: &Open, limit: Duration) -> bool {
        self.owner.write().take();
        // Nothing is ever sent: it ends when the sender is dropped.
        matches!(open.unused.recv_timeout(limit), Err(RecvTimeoutError::Disconnected))
    }

    /// Is this the number of a hidden inode?
    pub(crate) fn owns(nodeid: u64) -> bool {
        nodeid & HIDDEN != 0
    }

    fn owner(&self) -> Result<Arc<Owner>, Errno> {
        self.owner.read().clone().ok_or(Errno::NOENT)
    }

    /// Looks up the directory itself.
    pub(crate) fn directory(&self) -> Result<HiddenAttr, Errno> {
        self.owner()?;
        Ok(HiddenAttr { nodeid: DIR, size: 0, directory: true })
    }

    /// Looks up a name in the directory.
    pub(crate) fn lookup(&self, name: &[u8]) -> Result<HiddenAttr, Errno> {
        let owner = self.owner()?;
        let entry = parse(name).ok_or(Errno::NOENT)?;
        if let Entry::Block(right) | Entry::File(right, _) = &entry
            && !owner.coordinator.smb_valid(right)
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
            entries.by_node.drain().for_each(|(_, known)| self.release(&known));
        }
        let inode = match entry {
            Entry::Block(_) | Entry::Wire(_) => None,
            // Whether the file is still there is seen when its attributes are asked for.
            Entry::File(_, file) => {
                Some(self.client.inodes.reference_unless_other(*file).ok_or(Errno::STALE)?.nodeid)
            }
        };
        entries.next += 1;
        let nodeid = HIDDEN | entries.next;
        entries.by_entry.insert(entry.clone(), nodeid);
        entries.by_node.insert(nodeid, Known { entry: entry.clone(), lookups: 1, inode });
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
        if let Some(known) = gone {
            self.release(&known);
        }
    }

    /// An entry that the kernel referenced is gone.
    fn release(&self, known: &Known) {
        if let Some(unused) = known.inode.and_then(|nodeid| self.client.inodes.forget(nodeid, 1)) {
            self.client.layouts.forgotten(&unused);
        }
    }

    fn entry(&self, nodeid: u64) -> Result<Entry, Errno> {
        self.entries.lock().by_node.get(&nodeid).map(|known| known.entry.clone()).ok_or(Errno::STALE)
    }

    /// What a hidden file stands for now.
    ///
    /// # Errors
    /// ESTALE for one that nobody looked up or whose file is gone; EACCES for a file when the right does not count any more
    /// (of blocks that is asked with the layout).
    pub(crate) fn target(&self, nodeid: u64) -> Result<Target, Errno> {
        match self.entry(nodeid)? {
            Entry::Wire(wire) => Ok(Target::Wire(wire)),
            Entry::Block(right) => self.owner().map(|_| Target::Blocks(right)),
            Entry::File(right, file) => {
                let owner = self.owner()?;
                let smb = owner.coordinator.smb_begin(&right)?;
                // Looked up each time: the number may have been given to another file.
                let inode = owner.client.inodes.by_file(file).ok_or(Errno::STALE)?;
                // This node has gathered appends before it became the coordinator. A call waits for them.
                if inode.has_gathered.load(std::sync::atomic::Ordering::Acquire) {
                    return Err(Errno::STALE);
                }
                Ok(Target::File(inode, OwnerRef { _smb: smb, _owner: owner }))
            }
        }
    }

    /// Attributes by number.
    pub(crate) fn attr(&self, nodeid: u64) -> Result<HiddenAttr, Errno> {
        if nodeid == DIR {
            return self.directory();
        }
        let size = match self.entry(nodeid)? {
            Entry::Block(_) => self.owner()?.lun.capacity_bytes(),
            Entry::File(_, file) => self.owner()?.size(file)?,
            Entry::Wire(_) => WIRE_BYTES,
        };
        Ok(HiddenAttr { nodeid, size, directory: false })
    }

    /// The right to read or write these blocks of the LUN without waiting for anybody, and the way to them,
    /// for the hot path. A read begins at a whole multiple of `block`. `None`: the blocking way has to look.
    pub(crate) fn block_io(
        &self,
        right: &SmbRight,
        range: ByteRange,
        block: u64,
        write: bool,
    ) -> Option<(BlockIo, Place)> {
        let owner = self.owner().ok()?;
        if range.is_empty()
            || range.end > owner.lun.capacity_bytes()
            || write && !range.is_aligned(FS_BLOCK_BYTES)
        {
            return None;
        }
        let guard = owner.coordinator.block_begin(right, range.start, range.len(), write).ok()?;
        let [granted] = guard.parts() else { return None };
        let spot = Spot::from(granted);
        let place = through_file_now(&owner.coordinator, spot.begin_at(range.start / block * block))?;
        // An exclusive right reaches to the end of a block, where the file may have ended before.
        if write && owner.coordinator.fs().ends_before(spot.file, spot.offset + range.len()).ok()? {
            return None;
        }
        Some((BlockIo { _guard: guard }, place))
    }

    /// Reads; may block.
    pub(crate) fn read(&self, nodeid: u64, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        match self.target(nodeid)? {
            Target::Blocks(right) => self.owner()?.read_block(&right, offset, len),
            Target::File(inode, _owner) => self.client.reader.read(FOR_OTHER, &inode, offset, len),
            Target::Wire(_) => Err(Errno::INVAL),
        }
    }

    /// Writes; may block.
    pub(crate) fn write(&self, nodeid: u64, offset: u64, data: &[u8]) -> Result<(), Errno> {
        match self.target(nodeid)? {
            Target::Blocks(right) => self.owner()?.write_block(&right, offset, data),
            Target::File(inode, _owner) => {
                let write = WriteAt { offset, data, append: false, kill_setid: false, for_other: true };
                let written = self.client.writer.write(FOR_OTHER, &inode, write);
                self.client.cached_pages.lease_broken(&inode);
                written
            }
            Target::Wire(_) => Err(Errno::INVAL),
        }
    }

    /// fsync of a hidden file: the LUN, or the file behind it.
    pub(crate) fn fsync(&self, nodeid: u64) -> Result<(), Errno> {
        match self.target(nodeid)? {
            Target::Blocks(_) => self.owner()?.coordinator.fs().flush_device(),
            Target::File(inode, _owner) => self.client.syncer.fsync(FOR_OTHER, &inode, false),
            Target::Wire(_) => Ok(()),
        }
    }
}

impl Owner {
    fn size(&self, file: FileId) -> Result<u64, Errno> {
        let inode = self.client.inodes.by_file(file).ok_or(Errno::STALE)?;
        let asked = self.client.meta.ask();
        let reply = self.client.chan.call(FOR_OTHER, Attributes::getattr_op(&inode))?;
        Ok(self.client.attrs.note(&inode, &with_own_writes(&inode, asked, attr_of(&reply)?)).size)
    }

    fn read_block(&self, right: &SmbRight, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        // smbd may ask past the end.
        let len = len.min(usize::try_from(self.lun.capacity_bytes().saturating_sub(offset)).unwrap_or(len));
        let asked = ByteRange::at(offset, len as u64);
        let guard = self.coordinator.block_begin(right, offset, asked.len(), false)?;
        let mut data = vec![0; len];
        for granted in guard.parts() {
            // What is granted may end within a block, where the file ends.
            let wide = ByteRange::at(granted.at.0, granted.range.len()).align_out(FS_BLOCK_BYTES);
            let part = wide.intersect(&asked);
            let wide = part.align_out(FS_BLOCK_BYTES);
            let wide_len = usize::try_from(wide.len()).map_err(|_| Errno::INVAL)?;
            let place = through_file(&self.coordinator, Spot::from(granted).begin_at(wide.start))?;
            let mut buf = self.client.blocks.bufs.get(wide_len);
            self.lun.read_at(&mut buf, wide_len, place).map_err(|error| self.failed(&error))?;
            let at = |from: u64| usize::try_from(part.start - from).map_err(|_| Errno::INVAL);
            let (to, from) = (at(asked.start)?, at(wide.start)?);
            let part_len = usize::try_from(part.len()).map_err(|_| Errno::INVAL)?;
            data[to..to + part_len].copy_from_slice(&buf[from..from + part_len]);
        }
        Ok(data)
    }

    fn write_block(&self, right: &SmbRight, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let range = ByteRange::at(offset, data.len() as u64);
        if !range.is_aligned(FS_BLOCK_BYTES) {
            return Err(Errno::INVAL);
        }
        // Before the check: a write that had to wait may have lost its right meanwhile.
        let guard = self.coordinator.block_begin(right, offset, data.len() as u64, true)?;
        for granted in guard.parts() {
            let from = usize::try_from(granted.at.0 - offset).map_err(|_| Errno::INVAL)?;
            let len = usize::try_from(granted.range.len()).map_err(|_| Errno::INVAL)?;
            let mut buf = self.client.blocks.bufs.get(len);
            buf[..len].copy_from_slice(&data[from..from + len]);
            write_through_file(&self.coordinator, &self.lun, granted.into(), &buf, len)
                .map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    /// Whoever asked repeats it; meanwhile it is found out here whether the path to the LUN failed.
    fn failed(&self, error: &LunError) -> Errno {
        self.client.events.report("block-service-error", error.to_string());
        self.client.path.lun_lost(error);
        Errno::IO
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
    let right = SmbRight { token, number };
    Some(file.map_or(Entry::Block(right.clone()), |file| Entry::File(right, file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_what_they_stand_for() {
        let right = |number| SmbRight { token: "abc".into(), number };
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
