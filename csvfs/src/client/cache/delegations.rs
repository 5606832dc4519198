//! The write delegations of this node, and what it has gathered under them (decision 083).
//!
//! Nothing here blocks. [`crate::client::data::Gatherer`] does the sending.

use super::append_buffers::{AppendBuffers, BUFFER_BYTES};
use super::gathered::Gathered;
use super::meta::MetaCache;
use crate::client::channel::Channel;
use crate::client::inode::Inode;
use crate::client::state::Base;
use crate::client::state::lease::SessionLease;
use crate::client::state::modes::Modes;
use crate::clock::proto_now;
use crate::restart_file::RestartFile;
use csv_proto::{Attr, SetAttr};
use csv_types::{FS_BLOCK_BYTES, FileId};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Past the first buffer of a file, a write of this size is faster on the direct path.
const STREAMED_BYTES_MIN: u64 = 64 << 10;
const SET_ID_BITS: u32 = 0o6000;

/// Runs when what was gathered has been sent, or is lost. It must not block.
pub(crate) type OnSent = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// What has become of a change that was offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Offer<T> {
    Taken(T),
    /// Offer it again when the buffer has been sent.
    Later,
    /// The delegation must end first.
    Refused,
}

impl<T> Offer<T> {
    pub(crate) fn map<U>(self, map: impl FnOnce(T) -> U) -> Offer<U> {
        match self {
            Offer::Taken(value) => Offer::Taken(map(value)),
            Offer::Later => Offer::Later,
            Offer::Refused => Offer::Refused,
        }
    }
}

/// Why the gathered changes are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// More appends are waiting for the buffer.
    Full,
    Sync,
    /// The delegation ends.
    End,
}

/// Taken before a call that requests a delegation. It is void if a recall or a new session may have overtaken the reply.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket(u64);

/// One file's changes on their way.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) inode: Arc<Inode>,
    pub(crate) gathered: Gathered,
    pub(crate) reason: Reason,
    /// See [`crate::client::channel::Caller::tenure`].
    pub(crate) tenure: u64,
    /// The handle that keeps the delegation, or 0.
    pub(crate) keeps: u64,
}

struct Delegation {
    inode: Arc<Inode>,
    handle: u64,
    tenure: u64,
    /// With all that was gathered.
    attr: Attr,
    gathered: Option<Gathered>,
    /// Not empty while a batch is on its way.
    waiters: Vec<OnSent>,
    is_ending: bool,
}

#[derive(Default)]
struct Table {
    files: HashMap<FileId, Delegation>,
    /// Counts the events that void a [`Ticket`].
    recalls: u64,
}

impl Table {
    fn remove(&mut self, file: FileId) {
        if let Some(ended) = self.files.remove(&file) {
            ended.inode.is_delegated.store(false, Ordering::Release);
        }
    }
}

pub(crate) struct Delegations {
    table: Mutex<Table>,
    is_stopped: AtomicBool,
    buffers: AppendBuffers,
    chan: Arc<Channel>,
    lease: Arc<SessionLease>,
    modes: Arc<Modes>,
    meta: Arc<MetaCache>,
    restart_file: Arc<RestartFile>,
}

impl std::fmt::Debug for Delegations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Delegations").finish_non_exhaustive()
    }
}

/// Whether writes through a handle with these open flags may be gathered.
pub(crate) fn allows_gathering(flags: u32) -> bool {
    let flags = flags.cast_signed();
    flags & libc::O_ACCMODE != libc::O_RDONLY && flags & (libc::O_DIRECT | libc::O_DSYNC) == 0
}

/// Whether a write of `len` bytes at the end of a file of `size` bytes is worth gathering.
pub(crate) fn is_small(size: u64, len: u64) -> bool {
    len < STREAMED_BYTES_MIN || size + len < BUFFER_BYTES
}

impl Delegations {
    /// What a previous csvfs has gathered is only sent.
    pub(crate) fn new(base: &Base, meta: &Arc<MetaCache>) -> Arc<Delegations> {
        let recorded = Gathered::recorded(&base.restart_file);
        let buffers = AppendBuffers::open(
            &base.restart_file,
            &Vec::from_iter(recorded.iter().map(|(_, left)| left.buffer)),
        );
        let inherit = |(file, left): (FileId, Gathered)| {
            let inode = base.inodes.by_file(file)?;
            inode.is_delegated.store(true, Ordering::Release);
            inode.has_gathered.store(true, Ordering::Release);
            let (handle, tenure, attr) = (left.handle, base.chan.tenure(), Attr::default());
            Some((
                file,
                Delegation {
                    inode,
                    handle,
                    tenure,
                    attr,
                    gathered: Some(left),
                    waiters: Vec::new(),
                    is_ending: true,
                },
            ))
        };
        Arc::new(Delegations {
            table: Mutex::new(Table {
                files: recorded.into_iter().filter_map(inherit).collect(),
                recalls: 0,
            }),
            is_stopped: false.into(),
            buffers,
            chan: base.chan.clone(),
            lease: base.lease.clone(),
            modes: base.modes.clone(),
            meta: meta.clone(),
            restart_file: base.restart_file.clone(),
        })
    }

    /// `None` if no delegation should be requested now.
    pub(crate) fn ticket(&self) -> Option<Ticket> {
        let ticket = Ticket(self.table.lock().recalls);
        self.is_usable().then_some(ticket)
    }

    /// Takes the delegation that a reply with these attributes has granted.
    pub(crate) fn granted(&self, ticket: Ticket, inode: &Arc<Inode>, handle: u64, attr: Attr) {
        let mut table = self.table.lock();
        let is_plain = attr.mode & SET_ID_BITS == 0 && attr.xattr_bits.is_some();
        if table.recalls == ticket.0 && is_plain && inode.pages.lock().handles().all == 1 {
            let (inode, tenure) = (inode.clone(), self.chan.tenure());
            inode.is_delegated.store(true, Ordering::Release);
            let file = inode.file;
            let new = Delegation {
                inode,
                handle,
                tenure,
                attr,
                gathered: None,
                waiters: Vec::new(),
                is_ending: false,
            };
            table.files.entry(file).or_insert(new);
        }
    }

    /// Call this before a delegation is ended for the coordinator's sake.
    pub(crate) fn void_tickets(&self) {
        self.table.lock().recalls += 1;
    }

    pub(crate) fn files(&self) -> Vec<FileId> {
        self.table.lock().files.keys().copied().collect()
    }

    /// True if a new coordinator must keep other nodes away from the file until this handle's changes have arrived.
    pub(crate) fn needs_reclaim(&self, file: FileId, handle: u64) -> bool {
        self.table
            .lock()
            .files
            .get(&file)
            .is_some_and(|held| held.handle == handle && held.gathered.is_some())
    }

    /// The file's attributes, while the delegation guarantees them.
    pub(crate) fn attr(&self, file: FileId) -> Option<Attr> {
        let table = self.table.lock();
        table
            .files
            .get(&file)
            .filter(|held| !held.is_ending && self.lease.is_session_live())
            .map(|held| held.attr)
    }

    /// Gathers a write through `handle`, if it begins at the end of the file. `offset` is `None` with `O_APPEND`.
    pub(crate) fn append(
        &self,
        file: FileId,
        (handle, request): (u64, u64),
        offset: Option<u64>,
        data: &[u8],
    ) -> Offer<()> {
        let len = data.len() as u64;
        let offer = self.change(file, |attr, gathered| {
            if handle != gathered.handle
                || offset.is_some_and(|offset| offset != attr.size)
                || !is_small(attr.size, len)
            {
                return Offer::Refused;
            }
            if gathered.len + len > BUFFER_BYTES {
                return Offer::Later;
            }
            if self.buffers.write(gathered.buffer, gathered.len, data).is_err() {
                return Offer::Refused;
            }
            (gathered.len, gathered.request, gathered.attr.mtime) =
                (gathered.len + len, request, Some(proto_now()));
            attr.size += len;
            // Programs take a file with too few blocks for a sparse one.
            attr.blocks = attr.blocks.max(attr.size.next_multiple_of(FS_BLOCK_BYTES) / 512);
            Offer::Taken(())
        });
        offer.map(drop)
    }

    /// Gathers a change of mode, owner or times. Extended attributes and set-id bits would give it side effects.
    pub(crate) fn set_attr(&self, file: FileId, set: SetAttr) -> Offer<Attr> {
        self.change(file, |attr, gathered| {
            if set.size.is_some()
                || set.mode.is_some_and(|mode| mode & SET_ID_BITS != 0)
                || attr.xattr_bits != Some(0)
            {
                return Offer::Refused;
            }
            let (held, now) = (&mut gathered.attr, proto_now());
            (held.mode, held.uid, held.gid) =
                (set.mode.or(held.mode), set.uid.or(held.uid), set.gid.or(held.gid));
            held.atime = set.atime_now.then_some(now).or(set.atime).or(held.atime);
            held.mtime = set.mtime_now.then_some(now).or(set.mtime).or(held.mtime);
            gathered.sets_attr = true;
            Offer::Taken(())
        })
    }

    fn change(
        &self,
        file: FileId,
        change: impl FnOnce(&mut Attr, &mut Gathered) -> Offer<()>,
    ) -> Offer<Attr> {
        let mut table = self.table.lock();
        let Some(held) = table.files.get_mut(&file).filter(|held| !held.is_ending && self.is_usable()) else {
            return Offer::Refused;
        };
        if !held.waiters.is_empty() {
            return Offer::Later;
        }
        let (handle, start, attr) = (held.handle, held.attr.size, SetAttr::default());
        let empty = |buffer| Gathered { handle, buffer, start, len: 0, request: 0, attr, sets_attr: false };
        let Some(mut gathered) = held.gathered.or_else(|| self.buffers.take().map(empty)) else {
            return Offer::Refused;
        };
        let offer = change(&mut held.attr, &mut gathered);
        if offer != Offer::Taken(()) {
            if held.gathered.is_none() {
                self.buffers.release(gathered.buffer);
            }
            return offer.map(|()| held.attr);
        }
        gathered.record(&self.restart_file, file);
        if held.gathered.replace(gathered).is_none() {
            held.inode.has_gathered.store(true, Ordering::Release);
            self.meta.changed(file);
        }
        let (shown, set) = (&mut held.attr, gathered.attr);
        shown.mode = set.mode.map_or(shown.mode, |mode| shown.mode & libc::S_IFMT | mode & 0o7777);
        (shown.uid, shown.gid) = (set.uid.unwrap_or(shown.uid), set.gid.unwrap_or(shown.gid));
        (shown.atime, shown.mtime, shown.ctime) =
            (set.atime.or(shown.atime), set.mtime.or(shown.mtime), Some(proto_now()));
        Offer::Taken(*shown)
    }

    /// Returns `done` if nothing is gathered. Otherwise it runs later, and the caller must send the batch, if there is one.
    pub(crate) fn begin_send(
        &self,
        file: FileId,
        reason: Reason,
        done: OnSent,
    ) -> Result<Option<Batch>, OnSent> {
        let mut table = self.table.lock();
        let Some(held) = table.files.get_mut(&file) else { return Err(done) };
        held.is_ending |= reason == Reason::End;
        let Some(gathered) = held.gathered else {
            if held.is_ending {
                table.remove(file);
            }
            return Err(done);
        };
        held.waiters.push(done);
        let keeps = if held.is_ending { 0 } else { held.handle };
        Ok((held.waiters.len() == 1).then(|| Batch {
            inode: held.inode.clone(),
            gathered,
            reason,
            tenure: held.tenure,
            keeps,
        }))
    }

    pub(crate) fn data(&self, batch: &Batch) -> Result<Vec<u8>, Errno> {
        self.buffers.read(batch.gathered.buffer, batch.gathered.len).map_err(|_| Errno::IO)
    }

    /// Forgets a batch, which has arrived or is lost, and returns those who wait for that. The delegation continues if `is_kept`.
    pub(crate) fn end_send(&self, batch: &Batch, is_kept: bool) -> Vec<OnSent> {
        let (mut table, file) = (self.table.lock(), batch.inode.file);
        batch.gathered.erase(&self.restart_file, file);
        self.buffers.release(batch.gathered.buffer);
        batch.inode.has_gathered.store(false, Ordering::Release);
        let Some(held) = table.files.get_mut(&file) else { return Vec::new() };
        held.gathered = None;
        let waiters = std::mem::take(&mut held.waiters);
        if held.is_ending || !is_kept {
            table.remove(file);
        }
        waiters
    }

    /// While it is stopped, nothing more is gathered.
    pub(crate) fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.store(is_stopped, Ordering::Release);
    }

    pub(crate) fn release_memory(&self) {
        self.buffers.shrink();
    }

    fn is_usable(&self) -> bool {
        !self.is_stopped.load(Ordering::Acquire)
            && self.lease.is_session_live()
            && self.modes.is_direct()
            && !self.chan.has_cancelled()
    }
}
