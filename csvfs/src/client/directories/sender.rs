//! Sends the backlog to the coordinator, closes the log, and reports what is lost.

use super::backlog::Next;
use super::{Directories, State, directory_call};
use crate::client::channel::Caller;
use csv_proto::change_log::LogId;
use csv_proto::{Change, ChangeBatch, LogProgress, Reply, directory_call::Kind, reply::Body};
use csv_types::FileId;
use parking_lot::MutexGuard;
use rustix::io::Errno;
use std::collections::HashSet;
use std::time::{Duration, Instant};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Directories {
    pub(super) fn send_until_closed(&self, id: LogId) {
        let mut state = self.state.lock();
        while let Some(log) = state.log(id) {
            let next = match log.tree {
                _ if !self.chan.is_open() => Next::Wait(Instant::now() + RETRY_PAUSE),
                Some(_) => log.backlog.next(Instant::now()),
                None => Next::Send(log.backlog.closing_batch()),
            };
            match next {
                Next::Wait(until) => _ = self.to_send.wait_until(&mut state, until),
                Next::Close => self.begin_close(&mut state),
                // A bound call cannot overtake the registrations that the next connection repeats.
                Next::Send(batch) => match self.send(&mut state, id, batch, |op| {
                    self.chan.call(Caller { bound: true, ..Caller::default() }, op)
                }) {
                    Ok(()) => {}
                    Err(Errno::SHUTDOWN) => return,
                    Err(_) => _ = self.to_send.wait_for(&mut state, RETRY_PAUSE),
                },
            }
        }
    }

    /// The last step of a reclaim, since a file that is open must not be deleted. Fails if the connection breaks.
    pub(crate) fn reclaim(&self) -> Result<(), Errno> {
        let mut state = self.state.lock();
        self.begin_close(&mut state);
        while let Some(log) = &state.log {
            let (id, batch) = (log.id, ChangeBatch { reclaim: true, ..log.backlog.closing_batch() });
            match self.send(&mut state, id, batch, |op| self.chan.call_reclaim(op)) {
                Ok(()) => {}
                Err(errno @ (Errno::NOTCONN | Errno::SHUTDOWN)) => return Err(errno),
                Err(_) => _ = self.progress.wait_for(&mut state, RETRY_PAUSE),
            }
        }
        Ok(())
    }

    /// Releases the lock during the call.
    fn send(
        &self,
        state: &mut MutexGuard<'_, State>,
        id: LogId,
        batch: ChangeBatch,
        call: impl FnOnce(csv_proto::call::Op) -> Result<Reply, Errno>,
    ) -> Result<(), Errno> {
        let (epoch, outcome) = MutexGuard::unlocked(state, || {
            (self.chan.epoch(), call(directory_call(&id, Kind::Apply(batch))))
        });
        let progress = match outcome.map(|reply| reply.body) {
            Ok(Some(Body::Progress(progress))) => Ok(progress),
            // A coordinator of the previous release has no logs.
            Err(Errno::NOSYS) => Ok(LogProgress { is_closed: true, ..LogProgress::default() }),
            Ok(_) => Err(Errno::PROTO),
            Err(errno) => Err(errno),
        };
        let Some(log) = state.log(id) else { return Ok(()) };
        let Ok(progress) = progress else {
            self.begin_close(state);
            return progress.map(drop);
        };
        log.backlog.advance(progress);
        // The reply may be the last of a coordinator that is gone.
        if !self.chan.is_linked_in(epoch) {
            log.backlog.rewind();
        }
        log.mirror.trim(progress.durable);
        if progress.is_full {
            state.demand.pause(Instant::now());
        }
        if progress.is_full || progress.is_closed {
            self.begin_close(state);
        }
        if progress.is_closed {
            self.closed(state);
        }
        self.progress.notify_all();
        Ok(())
    }

    fn closed(&self, state: &mut MutexGuard<'_, State>) {
        let Some(log) = &state.log else { return };
        let (id, last) = (log.id, log.backlog.last());
        let (count, files) = (
            log.backlog.changes().count(),
            HashSet::from_iter(log.backlog.changes().flat_map(Change::objects)),
        );
        // First, so that no sync can succeed in between.
        if count > 0 {
            MutexGuard::unlocked(state, || self.report_loss(count, &files));
            state.lost = last + 1 - count as u64..last + 1;
        }
        state.last = state.last.max(last);
        state.log.take_if(|log| log.id == id).into_iter().for_each(|log| log.mirror.end());
        self.to_log.notify_all();
        self.to_send.notify_all();
    }

    fn report_loss(&self, count: usize, files: &HashSet<FileId>) {
        self.chan.changes_lost(files.iter().copied());
        for inode in files.iter().filter_map(|file| self.inodes.by_file(*file)) {
            self.files.has_lost(inode.file, &mut inode.io.lock());
        }
        self.gatherer.end_all();
        self.meta.clear();
        let text = format!(
            "the last {count} changes that this node has made to files are lost, because it was cut off or one of them \
             failed; fsync reports that. Check the files that were being copied, unpacked or deleted"
        );
        self.events.report("changes-lost", text);
    }
}
