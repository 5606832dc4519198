//! Uncached reads whose buffer may be a shared mapping of a volume's file (decision 097).
//!
//! The kernel pins such a buffer before it sends the request, and drops a pinned page like any other, for example at every mmap(2) of
//! the file. The reply would then fill a page that belongs to no file. It also locks the page, which may be waiting for writeback. So
//! these reads never run in the request loop, and:
//!
//! * The data of a synchronous read is written into the mapped file before the reply.
//! * The buffer of an asynchronous read cannot be found. A writeback that arrives meanwhile keeps its pages until the reply has filled
//!   them, and fetches them again. If a page may have left before the read arrived, the read fails with EAGAIN.

use super::abi::{self, IoIn};
use super::aside::Aside;
use super::device::Device;
use super::linux;
use super::mappers::{Mappers, Mapping};
use super::process_pools::ProcessPools;
use super::read_calls::{Doing, doing};
use super::waiting::Waiting;
use crate::client::VolumeClient;
use crate::client::channel::Caller;
use crate::client::channel::unanswered::SENT_AGAIN;
use crate::client::inode::Inode;
use crate::client::inode::mapped::PAGE_BYTES;
use csv_types::ByteRange;
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// From this number on, threads that have not read lately are forgotten.
const THREADS_MAX: usize = 4096;
/// For a thread to go to sleep after a synchronous request. It gets more time before its read is refused.
const SLEEP_PATIENCE: Duration = Duration::from_millis(1);
/// A buffer is pinned at most this long before its request arrives, and a writeback waits at most this long for a read.
const PINNED_MAX: Duration = Duration::from_secs(2);
/// A reply that takes longer has filled its pages, and waits for the lock of one.
const COPY_MAX: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct Reads {
    /// Those whose buffer is not known, by request, with the time at which their reply began.
    unknown: HashMap<u64, Option<Instant>>,
    /// When the last of them was answered.
    answered: Option<Instant>,
    last_of_thread: HashMap<u32, LastRead>,
}

#[derive(Debug, Default, Clone, Copy)]
struct LastRead {
    /// The thread has pinned its next buffer after this.
    arrived: Option<Instant>,
    is_refused: bool,
}

/// What was going on when a writeback arrived.
#[derive(Debug)]
pub(super) struct Race {
    reads: Vec<u64>,
    arrived: Instant,
    /// The offsets of its pages that may be a buffer.
    unchanged: Vec<u64>,
}

#[derive(Debug)]
pub(super) struct MappedBuffers {
    pub(super) mappers: Mappers,
    device: Arc<Device>,
    client: Arc<VolumeClient>,
    waiting: Arc<Waiting>,
    aside: Arc<Aside>,
    pools: ProcessPools,
    reads: Mutex<Reads>,
    read_ended: Condvar,
    retrievals: Mutex<HashMap<u64, Sender<Vec<u8>>>>,
}

impl MappedBuffers {
    pub(super) fn new(
        device: Arc<Device>,
        client: Arc<VolumeClient>,
        waiting: Arc<Waiting>,
        aside: Arc<Aside>,
    ) -> Arc<MappedBuffers> {
        Arc::new(MappedBuffers {
            mappers: Mappers::new(
                client.inodes.clone(),
                client.mount_point.clone(),
                client.page_rights.with_pages(),
            ),
            device,
            client,
            waiting,
            aside,
            pools: ProcessPools::new("mapped-reads"),
            reads: Mutex::default(),
            read_ended: Condvar::new(),
            retrievals: Mutex::default(),
        })
    }

    /// Takes a read for which [`Mappers::may_have_any`] holds.
    pub(super) fn read(self: &Arc<Self>, who: Caller, inode: Arc<Inode>, io: IoIn) {
        let (mut reads, now) = (self.reads.lock(), Instant::now());
        let earliest = now.checked_sub(PINNED_MAX);
        if reads.last_of_thread.len() >= THREADS_MAX {
            reads.last_of_thread.retain(|_, last| last.arrived > earliest);
        }
        let last = reads
            .last_of_thread
            .insert(who.pid, LastRead { arrived: Some(now), is_refused: false })
            .unwrap_or_default();
        let last = LastRead { arrived: last.arrived.max(earliest), ..last };
        drop(reads);
        if last.is_refused {
            let source = ByteRange::at(io.offset, io.size.into()).align_out(procfs::page_size());
            inode.mapped.lock().early_writebacks.explain(last.arrived, source);
        }
        let buffers = self.clone();
        let is_guest = self.client.chan.guests.contains(who.handle);
        let turn = self.pools.enter(who.pid, is_guest);
        // Writeback does not wait for a queue. A read that it overtakes there is refused if need be.
        let began = (!turn.is_queued).then(|| self.begin(who.request));
        turn.run(move || {
            let began = began.unwrap_or_else(|| buffers.begin(who.request));
            let held = linux::keeps_pages_during_writeback().then_some(began);
            let outcome = buffers.read_now(who, &inode, io, (last, held));
            // Any reply may wait for writeback, which need not wait for one that fills no unknown buffer.
            if outcome.is_err() || buffers.reads.lock().unknown.get(&who.request) == Some(&None) {
                buffers.end(who.request);
            }
            match outcome {
                Ok(data) => buffers.device.reply(who.request, &data),
                Err(errno) => buffers.device.error(who.request, errno),
            }
            buffers.end(who.request);
        });
    }

    /// A thread has sent a request that shows that it has no buffer pinned: one that it waits for, or its first fault after a refusal.
    /// Without this, the writeback of a refused read's buffer would get every repetition refused.
    pub(super) fn heard(&self, thread: u32, is_fault: bool) {
        if !self.mappers.has_files() {
            return;
        }
        if let Some(last) =
            self.reads.lock().last_of_thread.get_mut(&thread).filter(|last| last.is_refused || !is_fault)
        {
            *last = LastRead { arrived: Some(Instant::now()), is_refused: last.is_refused && !is_fault };
        }
    }

    /// Every writeback after the returned time waits for this read.
    fn begin(&self, request: u64) -> Instant {
        self.reads.lock().unknown.insert(request, None);
        Instant::now()
    }

    fn end(&self, request: u64) {
        let mut reads = self.reads.lock();
        if let Some(Some(_)) = reads.unknown.remove(&request) {
            reads.answered = Some(Instant::now());
        }
        self.read_ended.notify_all();
    }

    fn read_now(
        &self,
        who: Caller,
        inode: &Arc<Inode>,
        io: IoIn,
        (last, held): (LastRead, Option<Instant>),
    ) -> Result<Vec<u8>, Errno> {
        let read = || self.client.reader.read(who, inode, io.offset, io.size as usize);
        let (data, mappings) = (self.waiting.during(who, inode.file, read)?, self.mappers.recent(who.pid));
        if data.is_empty() || mappings.iter().all(|mapping| mapping.inode.is_none()) {
            return Ok(data);
        }
        let may_have_left = |mappings: &[Mapping]| {
            let mut files = mappings.iter().filter_map(|mapping| mapping.inode.as_ref());
            files.any(|file| {
                file.mapped.lock().early_writebacks.any_since(last.arrived, held, last.is_refused)
            })
        };
        let patience = if may_have_left(&mappings) { COPY_MAX } else { SLEEP_PATIENCE };
        let call = match doing(who.pid, patience) {
            Doing::Splice => return Ok(data),
            Doing::Read(call) => Some(call),
            Doing::Other => None,
        };
        let range = ByteRange::at(io.offset, data.len() as u64);
        if let Some((call, pieces)) = call.and_then(|call| call.buffer_of(range).map(|pieces| (call, pieces)))
        {
            let is_mapped = stores(&pieces, &mappings).next().is_some();
            if !is_mapped || call.is_of_inode(who.pid, inode.file.ino) {
                // The stores wait for writeback.
                self.end(who.request);
                return if is_mapped { self.store(who, &pieces, &data).map(|()| data) } else { Ok(data) };
            }
        }
        let mut mappings = mappings.to_vec();
        if may_have_left(&mappings) {
            mappings =
                self.mappers.current(who.pid).iter().filter(|mapping| mapping.is_writable).cloned().collect();
        }
        // No writeback gives up between the check and the reply.
        let mut reads = self.reads.lock();
        if may_have_left(&mappings) {
            reads.last_of_thread.entry(who.pid).or_default().is_refused = true;
            return Err(Errno::AGAIN);
        }
        reads.unknown.insert(who.request, Some(Instant::now()));
        Ok(data)
    }

    fn store(&self, who: Caller, pieces: &[ByteRange], data: &[u8]) -> Result<(), Errno> {
        let writer = Caller { request: 0, handle: 0, ..who };
        stores(pieces, &self.mappers.current(who.pid))
            .try_for_each(|(inode, offset, part)| self.client.pages.store(writer, inode, offset, &data[part]))
    }

    /// Call this in the request loop. A buffer is dirty from the moment it is pinned, so it comes back unchanged.
    pub(super) fn writeback_arrived(&self, inode: &Inode, offset: u64, data: &[u8]) -> Race {
        let (mut mapped, arrived) = (inode.mapped.lock(), Instant::now());
        let unchanged = mapped.unchanged(offset, data);
        if !unchanged.is_empty() {
            mapped.early_writebacks.add(arrived, ByteRange::at(offset, data.len() as u64));
        }
        drop(mapped);
        Race { reads: self.reads.lock().unknown.keys().copied().collect(), arrived, unchanged }
    }

    /// Adds to `data` what asynchronous reads have put into its pages since the kernel copied them. Fails if that may be lost.
    pub(super) fn complete_writeback(
        &self,
        race: Race,
        request: u64,
        inode: &Inode,
        offset: u64,
        data: &mut [u8],
    ) -> Result<(), Errno> {
        let mut reads = self.reads.lock();
        let mut has_given_up = false;
        let is_awaited = |reply: &Option<Instant>, has_given_up: bool| {
            reply.map_or(!has_given_up, |began| began.elapsed() < COPY_MAX)
        };
        while race
            .reads
            .iter()
            .filter_map(|read| reads.unknown.get(read))
            .any(|reply| is_awaited(reply, has_given_up))
        {
            if !has_given_up && race.arrived.elapsed() >= PINNED_MAX {
                inode.mapped.lock().early_writebacks.give_up(Instant::now());
                has_given_up = true;
            }
            self.read_ended.wait_for(&mut reads, COPY_MAX / 4);
        }
        let was_answered = reads.answered.is_some_and(|at| at + COPY_MAX > race.arrived);
        if !was_answered && !race.reads.iter().any(|read| reads.unknown.contains_key(read)) {
            return Ok(());
        }
        drop(reads);
        let now = self.retrieve(request, inode, offset, data.len());
        if !linux::keeps_pages_during_writeback() {
            // The kernel may have replaced a page, and returns its successor before that has been read. A successor is never dirty.
            let is_safe = |page: &u64| {
                is_same_page(data, now.as_deref().unwrap_or_default(), page - offset)
                    || self.aside.is_dirty(inode, ByteRange::at(*page, PAGE_BYTES as u64))
            };
            return race.unchanged.iter().all(is_safe).then_some(()).ok_or(Errno::IO);
        }
        match now {
            Some(now) => data.iter_mut().zip(now).for_each(|(byte, now)| *byte = now),
            None if race.unchanged.is_empty() => {}
            None => return Err(Errno::IO),
        }
        Ok(())
    }

    fn retrieve(&self, request: u64, inode: &Inode, offset: u64, len: usize) -> Option<Vec<u8>> {
        let (number, (sender, pages)) = (request & !SENT_AGAIN, channel());
        self.retrievals.lock().insert(number, sender);
        let is_sent = self.device.notify(&abi::retrieve(
            number,
            inode.nodeid,
            offset,
            u32::try_from(len).unwrap_or(u32::MAX),
        ));
        let pages = is_sent.then(|| pages.recv_timeout(self.client.op_timeout).ok()).flatten();
        self.retrievals.lock().remove(&number);
        pages
    }

    /// Takes the kernel's reply to a retrieval.
    pub(super) fn retrieved(&self, number: u64, data: &[u8]) {
        self.retrievals.lock().get(&number).inspect(|sender| _ = sender.send(data.to_vec()));
    }
}

/// Whether the page at `offset` of a writeback is still in the cache, with the same bytes.
fn is_same_page(written: &[u8], cached: &[u8], offset: u64) -> bool {
    let start = usize::try_from(offset).unwrap_or(usize::MAX);
    let range = start..written.len().min(start.saturating_add(PAGE_BYTES));
    written.get(range.clone()) == cached.get(range)
}

/// For the buffer `pieces`: each file that it maps, the offset there, and the part of the data.
fn stores<'a>(
    pieces: &'a [ByteRange],
    mappings: &'a [Mapping],
) -> impl Iterator<Item = (&'a Arc<Inode>, u64, std::ops::Range<usize>)> {
    let starts = pieces.iter().scan(0, |next, piece| Some(std::mem::replace(next, *next + piece.len())));
    pieces.iter().zip(starts).flat_map(move |(piece, start)| {
        mappings.iter().filter_map(move |mapping| {
            let shared = Some(mapping.addresses.intersect(piece)).filter(|shared| !shared.is_empty())?;
            let index = |address: u64| usize::try_from(start + (address - piece.start)).ok();
            let offset = mapping.offset + (shared.start - mapping.addresses.start);
            Some((mapping.inode.as_ref()?, offset, index(shared.start)?..index(shared.end)?))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::inode::InodeTable;
    use csv_types::FileId;

    #[test]
    fn a_page_that_is_missing_or_filled_is_not_the_same() {
        let (written, mut cached) = (vec![1; 2 * PAGE_BYTES + 10], vec![1; 2 * PAGE_BYTES]);
        cached[PAGE_BYTES] = 2;
        assert_eq!([0, 4096, 8192].map(|at| is_same_page(&written, &cached, at)), [true, false, false]);
        assert!(is_same_page(&written, &written, 8192));
    }

    #[test]
    fn a_buffer_is_split_at_the_edges_of_mappings() {
        let inode = Some(InodeTable::new().reference(FileId { ino: 12, generation: 1 }));
        let mappings = [
            Mapping { addresses: ByteRange::new(100, 200), offset: 1000, is_writable: true, inode },
            Mapping { addresses: ByteRange::new(200, 300), offset: 0, is_writable: true, inode: None },
        ];
        let pieces = [ByteRange::new(90, 110), ByteRange::new(500, 505), ByteRange::new(190, 210)];
        let found = Vec::from_iter(stores(&pieces, &mappings).map(|(_, offset, part)| (offset, part)));
        assert_eq!(found, [(1000, 10..20), (1090, 25..35)]);
    }
}
