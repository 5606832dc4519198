//! Sends what was gathered under a write delegation (decision 083).

use super::{Services, Syncer, WriteAt, Writer};
use crate::client::cache::attrs::Attributes;
use crate::client::cache::delegations::{Batch, Delegations, OnSent, Reason};
use crate::client::cache::meta::MetaCache;
use crate::client::channel::Caller;
use crate::client::layouts::LayoutClient;
use crate::client::open::OpenFiles;
use crate::client::state::modes::Modes;
use crate::client::state::{Base, Counts, count};
use crate::events::Events;
use crate::restart_file::RestartFile;
use csv_proto::{self as proto, call::Op};
use csv_sys::pool::Pool;
use csv_types::FileId;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// One for each buffer.
const THREADS_MAX: usize = 32;
/// How long gathered appends may delay a stop.
const STOP_LIMIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Gatherer {
    pool: Pool,
    modes: Arc<Modes>,
    counts: Arc<Counts>,
    events: Arc<Events>,
    restart_file: Arc<RestartFile>,
    delegations: Arc<Delegations>,
    meta: Arc<MetaCache>,
    attrs: Arc<Attributes>,
    files: Arc<OpenFiles>,
    layouts: Arc<LayoutClient>,
    writer: Arc<Writer>,
    syncer: Arc<Syncer>,
}

impl Gatherer {
    pub(crate) fn new(
        base: &Base,
        lower: &Services,
        writer: &Arc<Writer>,
        syncer: &Arc<Syncer>,
    ) -> Arc<Gatherer> {
        Arc::new(Gatherer {
            pool: Pool::new("gathered", THREADS_MAX),
            modes: base.modes.clone(),
            counts: base.counts.clone(),
            events: base.events.clone(),
            restart_file: base.restart_file.clone(),
            delegations: lower.delegations.clone(),
            meta: lower.meta.clone(),
            attrs: lower.attrs.clone(),
            files: lower.files.clone(),
            layouts: lower.layouts.clone(),
            writer: writer.clone(),
            syncer: syncer.clone(),
        })
    }

    /// Starts sending a file's changes. Returns `done` without running it if there are none.
    pub(crate) fn try_send(
        self: &Arc<Self>,
        file: FileId,
        reason: Reason,
        done: OnSent,
    ) -> Result<(), OnSent> {
        if let Some(batch) = self.delegations.begin_send(file, reason, done)? {
            let gatherer = self.clone();
            self.pool.run(move || gatherer.deliver(&batch));
        }
        Ok(())
    }

    /// Ends a delegation for the coordinator's sake, and then runs `done`.
    pub(crate) fn recalled(self: &Arc<Self>, file: FileId, done: impl FnOnce() + Send + 'static) {
        self.delegations.void_tickets();
        if let Err(done) = self.try_send(file, Reason::End, Box::new(|_| done())) {
            done(Ok(()));
        }
    }

    /// A new session has none of the delegations, except for those that it reclaims to send their changes.
    pub(crate) fn end_all(self: &Arc<Self>) {
        self.delegations.void_tickets();
        self.delegations.files().into_iter().for_each(|file| self.recalled(file, || ()));
    }

    /// Sends all that is gathered. Fails with EIO if that takes longer than `limit`, and then continues in the background.
    pub(crate) fn send_all(self: &Arc<Self>, limit: Duration) -> Result<(), Errno> {
        let (waiting, all_sent) = channel::<()>();
        for file in self.delegations.files() {
            let waiting = waiting.clone();
            let _nothing_gathered = self.try_send(file, Reason::Sync, Box::new(move |_| drop(waiting)));
        }
        drop(waiting);
        if all_sent.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) { Err(Errno::IO) } else { Ok(()) }
    }

    /// Sends all that is gathered, and gathers no more.
    pub(crate) fn stop(self: &Arc<Self>) {
        self.delegations.set_stopped(true);
        let _reported_by_close = self.send_all(STOP_LIMIT);
    }

    fn deliver(&self, batch: &Batch) {
        let (inode, asked) = (&batch.inode, self.meta.ask());
        let outcome = self.write(batch);
        let mut io = inode.io.lock();
        io.appended = batch.gathered.request;
        io.note(&self.restart_file, inode.file);
        if let Err(errno) = outcome {
            self.files.has_lost(inode.file, &mut io);
            io.losses.explain(errno);
        }
        drop(io);
        let reply = outcome.as_ref().ok().and_then(Option::as_ref);
        let is_kept = outcome.is_ok() && reply.is_none_or(|reply| reply.is_delegated);
        match reply {
            Some(reply) => self.attrs.got_gathered(inode, asked, reply),
            None => self.meta.changed(inode.file),
        }
        let waiters = self.delegations.end_send(batch, is_kept);
        let outcome = outcome.map(drop).inspect_err(|errno| {
            let text = format!(
                "the last {} bytes appended to file {} were not written: {errno}; fsync or close reports that to its writer",
                batch.gathered.len, inode.file
            );
            self.events.report("data-lost", text);
        });
        waiters.into_iter().for_each(|done| done(outcome));
    }

    /// A stream goes to the LUN under a layout. Anything else is one call, whose reply is returned.
    fn write(&self, batch: &Batch) -> Result<Option<proto::Reply>, Errno> {
        let Batch { inode, gathered, reason, tenure, keeps } = batch;
        let (caller, data, offset) =
            (Caller { tenure: *tenure, ..Caller::default() }, self.delegations.data(batch)?, gathered.start);
        let is_stream = *reason == Reason::Full || inode.io.lock().cache.eof().is_some();
        if is_stream && !gathered.sets_attr && !data.is_empty() && self.modes.is_direct() {
            let write = WriteAt { offset, data: &data, append: false, kill_setid: false, for_other: false };
            return self.writer.write(caller, inode, write).map(|()| None);
        }
        // The time of an earlier direct write must not overtake the one that is set now.
        self.syncer.commit(caller, inode)?;
        inode.io.lock().direct_write_time = None;
        let (file, attr) = (Some(inode.file.into()), Some(gathered.attr));
        let write = proto::Write {
            file,
            offset,
            data: data.into(),
            attr,
            delegate_to: *keeps,
            ..proto::Write::default()
        };
        let reply = self.layouts.change_data(caller, inode, Op::Write(write))?;
        count(&self.counts.control_writes, 1);
        let mut io = inode.io.lock();
        io.known_size = offset + gathered.len;
        io.prealloc.wrote(offset + gathered.len);
        Ok(Some(reply))
    }
}
