//! Registers this node's opens, locks and layouts with a new coordinator.

use super::VolumeClient;
use super::channel::Caller;
use super::open::lock_rows::{Holder, holder};
use super::open::lost_locks::Lost;
use super::open::page_rights;
use crate::programs;
use csv_proto as proto;
use csv_types::{ByteRange, FileId};
use proto::call::Op;
use proto::client_message::Body as Out;
use rustix::io::Errno;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Nothing tells when the last I/O ends, so it is looked for this often.
const QUIET_LOOK: std::time::Duration = std::time::Duration::from_millis(10);
/// All nodes wait for a reclaim, so a node with many files has up to this many calls outstanding.
const RECLAIM_THREADS_MAX: usize = 16;

impl VolumeClient {
    /// The blocks of layouts that are not reclaimed are free, so I/O on them has to be over first. The coordinator has it
    /// fenced when that takes too long. False when another link has come meanwhile.
    pub(super) fn wait_off_lun(&self, link_number: u64, is_quiet: impl Fn() -> bool) -> bool {
        while self.links.load(Ordering::Acquire) == link_number {
            if self.modes.lun().is_none() || is_quiet() {
                return true;
            }
            std::thread::sleep(QUIET_LOOK);
        }
        false
    }

    pub(super) fn reclaim(self: &Arc<Self>, layouts: bool) {
        match self.reclaim_all(layouts) {
            Ok(()) => {
                self.lease.set_reclaiming(false);
                self.modes.wake();
                self.chan.post(Out::ReclaimDone(proto::ReclaimDone {}));
                self.chan.open(false);
            }
            Err(error) => {
                tracing::warn!(%error, "the reclaim was interrupted; the next session will restart it")
            }
        }
    }

    fn reclaim_all(self: &Arc<Self>, layouts: bool) -> Result<(), Errno> {
        let handles: Vec<_> = self.files.handles.lock().iter().map(|(id, open)| (*id, *open)).collect();
        concurrently(&handles, |&(handle, open)| {
            if self.chan.guests.is_displaced(handle) {
                return Ok(());
            }
            let delegate = layouts && self.delegations.needs_reclaim(open.file, handle);
            let op = proto::Open { reclaim: true, delegate, ..self.guests.request(handle, open) };
            let reply = self.gone_is_fine(self.chan.call_reclaim(Op::Open(op)))?;
            if delegate && reply.as_ref().is_ok_and(|reply| reply.body.is_none()) {
                self.chan.end_tenure();
            }
            if op.guest_disk {
                self.guests.answered(&op, open.file, reply.as_ref().map_err(|errno| *errno));
            }
            if let Err(error) = reply {
                let text = format!("an open file ({}) could not be reclaimed: {error}", open.file);
                self.events.report("reclaim-refused", text);
            }
            Ok(())
        })?;
        self.give_up_sizes();
        self.reclaim_locks()?;
        if layouts {
            self.reclaim_layouts(&handles.iter().map(|(_, open)| open.file).collect())?;
        }
        self.directories.reclaim()
    }

    pub(super) fn give_up_sizes(&self) {
        self.inodes.all().iter().for_each(|inode| self.guests.give_up_size(inode));
    }

    fn reclaim_locks(&self) -> Result<(), Errno> {
        let (lost, locks) = (AtomicBool::new(false), self.files.locks.replay());
        // The requests of one file keep their order.
        let by_file: Vec<_> = locks.chunk_by(|a, b| a.file == b.file).collect();
        concurrently(&by_file, |locks| {
            for &lock in *locks {
                let Ok(file) = proto::file_id(lock.file) else { continue };
                if self.files.locks.holds(file, lock.flock, lock.owner)
                    && self.gone_is_fine(self.chan.call_reclaim(Op::Setlk(lock)))?.is_err()
                {
                    self.lose_lock(file, lock.flock, lock.owner);
                    lost.store(true, Ordering::Relaxed);
                }
            }
            Ok(())
        })?;
        if lost.into_inner() {
            let barred = |call: &proto::Call| match &call.op {
                Some(Op::Write(op)) => self.bars_call(call, op.file),
                Some(Op::Fallocate(op)) => self.bars_call(call, op.file),
                Some(Op::ChangeRanges(op)) => self.bars_call(call, op.file),
                Some(Op::CopyRange(op)) => self.bars_call(call, op.dst),
                Some(Op::Setattr(op)) if op.size.is_some() => self.bars_call(call, op.file),
                _ => false,
            };
            self.chan.refuse(barred);
        }
        Ok(())
    }

    fn bars_call(&self, call: &proto::Call, file: Option<proto::FileId>) -> bool {
        let pid = call.cred.map_or(0, |cred| cred.pid);
        proto::file_id(file)
            .is_ok_and(|file| self.files.lost.bars_write(Caller { pid, ..Caller::default() }, file))
    }

    /// Another node has had a lock that a program here believes to hold.
    fn lose_lock(&self, file: FileId, flock: bool, owner: u64) {
        let (locks, mut handles) = self.files.locks.lose(file, flock, owner);
        if owner == page_rights::owner(file) {
            handles = self.files.read_write_handles(file);
            if handles.is_empty() {
                return;
            }
        }
        let processes: Vec<u32> = locks
            .iter()
            .map(|lock| lock.pid)
            .filter(|pid| *pid != 0)
            .chain(self.files.openers(&handles))
            .collect();
        let Holder { pid, program, path } =
            holder(&programs::open_files(&self.mount_point.path()), file, &processes);
        let processes = processes.into_iter().collect();
        self.files.lost.add(Lost { file, flock, owner, handles, processes });
        let text = format!(
            "process {pid} ({program}) has lost its lock on {path}: another node held it while this node was \
             partitioned. Its writes fail with EIO until it closes the file"
        );
        self.events.report("lock-lost", text);
        if let Some(inode) = self.inodes.by_file(file) {
            self.kernel.invalidate(&inode, ByteRange::ALL);
        }
    }

    fn reclaim_layouts(self: &Arc<Self>, open: &HashSet<FileId>) -> Result<(), Errno> {
        let link_number = self.links.load(Ordering::Acquire);
        concurrently(&self.inodes.all(), |inode| {
            let reclaim = inode.io.lock().begin_reclaim(inode.file, open.contains(&inode.file));
            let Some(op) = reclaim else { return Ok(()) };
            if let Err(error) = self.gone_is_fine(self.chan.call_reclaim(Op::LayoutReclaim(op)))? {
                let text = format!("the layout of {} could not be reclaimed: {error}", inode.file);
                self.events.report("reclaim-refused", text);
                self.drop_layout(inode);
                self.guests.give_up_size(inode);
                if !self.wait_off_lun(link_number, || inode.io.lock().cache.in_flight() == 0) {
                    return Err(Errno::NOTCONN);
                }
            }
            Ok(())
        })
    }

    /// A refusal concerns one object; a broken link ends the reclaim.
    fn gone_is_fine(
        &self,
        outcome: Result<proto::Reply, Errno>,
    ) -> Result<Result<proto::Reply, Errno>, Errno> {
        match outcome {
            Ok(reply) => Ok(Ok(reply)),
            Err(error @ (Errno::NOTCONN | Errno::SHUTDOWN)) => Err(error),
            Err(error) => Ok(Err(error)),
        }
    }
}

/// Calls `reclaim` for each item, in several threads if there are many, until one fails.
fn concurrently<T: Sync>(items: &[T], reclaim: impl Fn(&T) -> Result<(), Errno> + Sync) -> Result<(), Errno> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut taken = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        taken.try_for_each(&reclaim).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))
    };
    std::thread::scope(|scope| {
        let spawn = |_| std::thread::Builder::new().name("reclaim".into()).spawn_scoped(scope, work).ok();
        let threads: Vec<_> = (1..RECLAIM_THREADS_MAX.min(items.len() / 8)).filter_map(spawn).collect();
        work().and(threads.into_iter().try_for_each(|thread| thread.join().unwrap_or(Err(Errno::IO))))
    })
}
