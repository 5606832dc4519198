//! Performs the I/O that other nodes redirect to this one while it coordinates the volume. Requests arrive over a data connection
//! ([`connection`]), or from smbd through [`crate::fuse::hidden`].
//!
//! * Block-redirected I/O has LUN offsets. Each access is checked against the layouts of its node, and delays recalls while it
//!   runs. It goes through the file that owns the blocks, since the device is mounted here.
//! * File-system-redirected I/O names a file by ID. This node performs it under its own layouts. A write that is more than an
//!   overwrite of whole blocks goes through the file system, whose page cache outlives this process.
//!
//! Each I/O names a right, which is checked when the I/O starts ([`csv_coordinator::RedirectRight`]).

pub(crate) mod connection;

use crate::client::VolumeClient;
use crate::client::cache::attrs::{Attributes, attr_of, with_own_writes};
use crate::client::channel::Caller;
use crate::client::data::WriteAt;
use crate::client::inode::Inode;
use crate::client::io::blocks::write_through_file;
use crate::client::io::reach::{Spot, through_file, through_file_now};
use crate::client::prepared::{Prepared, Preparer, Span};
use csv_coordinator::{BlockGuard, Coordinator, RedirectGuard, RedirectRight};
use csv_layout::cache::IoToken;
use csv_lun::{Lun, LunError};
use csv_types::{ByteRange, FS_BLOCK_BYTES, FileId, LunOffset};
use parking_lot::RwLock;
use rustix::io::Errno;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// What is done for another node is not carried over to the next coordinator: that node repeats it there, and nothing of it
/// may happen here afterwards.
const FOR_OTHER: Caller =
    Caller { request: 0, uid: 0, gid: 0, pid: 0, umask: 0, bound: true, tenure: 0, handle: 0 };

/// What a request addresses.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) right: RedirectRight,
    /// `None` for the LUN.
    pub(crate) file: Option<Arc<FileRef>>,
}

/// Keeps a file's inode, and with it this node's layouts, as a reference of the kernel does.
#[derive(Debug)]
pub(crate) struct FileRef {
    pub(crate) id: FileId,
    nodeid: u64,
    client: Arc<VolumeClient>,
}

impl Drop for FileRef {
    fn drop(&mut self) {
        if let Some(unused) = self.client.inodes.forget(self.nodeid, 1) {
            self.client.layouts.forgotten(&unused);
        }
    }
}

/// A running I/O on a file. [`RedirectServer::close`] and the next right of its node wait for it.
#[derive(Debug)]
pub(crate) struct FileIo {
    inode: Arc<Inode>,
    _file: Arc<FileRef>,
    _guard: RedirectGuard,
    owner: Arc<Owner>,
}

/// What a prepared I/O holds until [`Permit::end`].
#[derive(Debug)]
pub(crate) enum Permit {
    Blocks(BlockGuard),
    File(FileIo, IoToken),
}

impl Permit {
    pub(crate) fn end(self, has_written: bool) {
        match self {
            Permit::Blocks(guard) => drop(guard),
            // Such a write never extends the file, so it cannot be void.
            Permit::File(io, token) => {
                // The kernel knows nothing of it.
                if has_written {
                    io.owner.client.cached_pages.lease_broken(&io.inode);
                }
                io.owner.client.layouts.end_io(&io.inode, token, has_written);
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct RedirectServer {
    client: Arc<VolumeClient>,
    owner: RwLock<Option<Arc<Owner>>>,
    /// For I/O that may block. It must never wait behind this node's own requests, which may wait for it.
    pub(crate) pool: csv_sys::pool::Pool,
    file_pool: csv_sys::pool::Pool,
}

struct Owner {
    coordinator: Arc<Coordinator>,
    client: Arc<VolumeClient>,
    lun: Arc<Lun>,
    /// Dropped with the last reference, see [`RedirectServer::close`].
    _used: Sender<Infallible>,
}

impl std::fmt::Debug for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Owner").finish_non_exhaustive()
    }
}

/// See [`RedirectServer::open`].
#[derive(Debug)]
pub(crate) struct Open {
    unused: Receiver<Infallible>,
}

impl RedirectServer {
    pub(crate) fn new(client: Arc<VolumeClient>) -> Arc<RedirectServer> {
        let pool = csv_sys::pool::Pool::new("csvfs-hidden", 128);
        let file_pool = csv_sys::pool::Pool::new("csvfs-served", 128);
        Arc::new(RedirectServer { client, owner: RwLock::default(), pool, file_pool })
    }

    /// I/O to a file may wait for a recall, and the recall for I/O to the LUN. So they share no threads.
    pub(crate) fn pool_for(&self, target: &Target) -> &csv_sys::pool::Pool {
        if target.file.is_some() { &self.file_pool } else { &self.pool }
    }

    /// This node coordinates the volume from now on. The result is for [`RedirectServer::close`].
    pub(crate) fn open(&self, coordinator: Arc<Coordinator>, lun: Arc<Lun>) -> Open {
        let (used, unused) = channel();
        *self.owner.write() =
            Some(Arc::new(Owner { coordinator, client: self.client.clone(), lun, _used: used }));
        Open { unused }
    }

    /// Starts no more I/O, and waits for up to `limit` until the running I/O has ended. Returns false if it has not.
    pub(crate) fn close(&self, open: &Open, limit: Duration) -> bool {
        self.owner.write().take();
        // Nothing is ever sent: it ends when the sender is dropped.
        matches!(open.unused.recv_timeout(limit), Err(RecvTimeoutError::Disconnected))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.owner.read().is_some()
    }

    fn owner(&self) -> Result<Arc<Owner>, Errno> {
        self.owner.read().clone().ok_or(Errno::NOENT)
    }

    pub(crate) fn accepts(&self, right: &RedirectRight) -> bool {
        self.owner().is_ok_and(|owner| owner.coordinator.is_right_valid(right))
    }

    /// Whether the file still exists shows only when it is used.
    pub(crate) fn reference(&self, id: FileId) -> Result<Arc<FileRef>, Errno> {
        let nodeid = self.client.inodes.reference_unless_other(id).ok_or(Errno::STALE)?.nodeid;
        Ok(Arc::new(FileRef { id, nodeid, client: self.client.clone() }))
    }

    fn begin(&self, right: &RedirectRight, file: &Arc<FileRef>) -> Result<FileIo, Errno> {
        let owner = self.owner()?;
        let guard = owner.coordinator.redirect_begin(right)?;
        // Looked up each time: the number may have been given to another file.
        let inode = self.client.inodes.by_file(file.id).ok_or(Errno::STALE)?;
        // This node has gathered appends before it became the coordinator. A call waits for them.
        if inode.has_gathered.load(Ordering::Acquire) {
            return Err(Errno::STALE);
        }
        Ok(FileIo { inode, _file: file.clone(), _guard: guard, owner })
    }

    /// Returns `None` if the I/O has to wait for something, or is refused. The blocking methods then find out which.
    pub(crate) fn prepare(
        &self,
        preparer: &mut Preparer,
        target: &Target,
        range: ByteRange,
        is_write: bool,
    ) -> Option<Prepared<Permit>> {
        let Some(file) = &target.file else {
            return self.owner().ok()?.prepare_blocks(&target.right, range, is_write);
        };
        let io = self.begin(&target.right, file).ok()?;
        let prepared = match is_write {
            true if !io.inode.io.lock().overwrites(range, FS_BLOCK_BYTES) => return None,
            true => preparer.write(&io.inode, range)?,
            false => preparer.read(&io.inode, range)?,
        };
        Some(prepared.map(|token| Permit::File(io, token)))
    }

    /// May block.
    pub(crate) fn size(&self, target: &Target) -> Result<u64, Errno> {
        let (owner, client) = (self.owner()?, &self.client);
        let Some(file) = &target.file else { return Ok(owner.lun.capacity_bytes()) };
        let inode = client.inodes.by_file(file.id).ok_or(Errno::STALE)?;
        let asked = client.meta.ask();
        let reply = client.chan.call(FOR_OTHER, Attributes::getattr_op(&inode))?;
        Ok(client.attrs.note(&inode, &with_own_writes(&inode, asked, attr_of(&reply)?)).size)
    }

    /// May block.
    pub(crate) fn read(&self, target: &Target, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let Some(file) = &target.file else { return self.owner()?.read_block(&target.right, offset, len) };
        let io = self.begin(&target.right, file)?;
        self.client.reader.read(FOR_OTHER, &io.inode, offset, len)
    }

    /// May block.
    pub(crate) fn write(&self, target: &Target, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let Some(file) = &target.file else { return self.owner()?.write_block(&target.right, offset, data) };
        let io = self.begin(&target.right, file)?;
        let write = WriteAt { offset, data, append: false, kill_setid: false, for_other: true };
        let written = self.client.writer.write(FOR_OTHER, &io.inode, write);
        self.client.cached_pages.lease_broken(&io.inode);
        written
    }

    /// May block.
    pub(crate) fn fsync(&self, target: &Target) -> Result<(), Errno> {
        let Some(file) = &target.file else { return self.owner()?.coordinator.fs().flush_device() };
        let io = self.begin(&target.right, file)?;
        self.client.syncer.fsync(FOR_OTHER, &io.inode, false)
    }
}

impl Owner {
    fn prepare_blocks(
        &self,
        right: &RedirectRight,
        range: ByteRange,
        is_write: bool,
    ) -> Option<Prepared<Permit>> {
        // An injected fault must show on the blocking path.
        if self.lun.is_faulty()
            || range.is_empty()
            || range.end > self.lun.capacity_bytes()
            || is_write && !range.is_aligned(FS_BLOCK_BYTES)
        {
            return None;
        }
        let guard = self.coordinator.block_begin(right, range.start, range.len(), is_write).ok()?;
        let [granted] = guard.parts() else { return None };
        let (spot, span) =
            (Spot::from(granted), Span::around(LunOffset(range.start), range.len(), &self.lun)?);
        let place = through_file_now(&self.coordinator, spot.begin_at(span.from))?;
        // An exclusive right reaches to the end of a block, where the file may have ended before.
        if is_write && self.coordinator.fs().ends_before(spot.file, spot.offset + range.len()).ok()? {
            return None;
        }
        Some(Prepared { holds: Permit::Blocks(guard), place, span })
    }

    fn read_block(&self, right: &RedirectRight, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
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

    fn write_block(&self, right: &RedirectRight, offset: u64, data: &[u8]) -> Result<(), Errno> {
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
