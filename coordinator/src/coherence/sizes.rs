//! Writes the sizes and times that nodes have reported, and truncates a file to its logical size once the end-of-file right is back.
//!
//! While a node has the right, the on-disk size runs ahead and the logical size is in the journal ([`crate::backing::SizeJournal`]).
//! A report is recorded at once, in the order of the node's messages, and is written under the file's lock before anyone reads it.
//! After a crash the next coordinator shows the logical size, and settles the file on its next use unless the right is reclaimed.

use super::guards::Guards;
use super::holders::Holders;
use crate::backing::BackingFs;
use crate::state::{Eof, Exclusive, Pending, State};
use csv_proto::Attr;
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct Sizes {
    pub(super) state: Arc<State>,
    pub(super) fs: Arc<BackingFs>,
    pub(super) guards: Guards,
    pub(super) holders: Holders,
}

impl Sizes {
    pub(crate) fn eof(&self, file: FileId) -> Option<Eof> {
        self.state.lock().layouts.file(file).eof
    }

    pub(crate) fn pending(&self, file: FileId) -> Pending {
        self.state.lock().layouts.file(file).pending
    }

    /// Cuts a file to its logical size, if nobody holds the end-of-file right.
    pub(crate) async fn settle(&self, file: FileId) {
        if let Err(errno) = self.try_settle(file).await
            && errno != Errno::SHUTDOWN
            && errno != Errno::STALE
        {
            self.state.events.report(
                "settle",
                format!("truncating file {file} to its logical size failed: {errno}; space stays allocated"),
            );
        }
        let core = &mut *self.state.lock();
        // Tried once: what is left behind the logical size does no harm, and the next touch tries again.
        core.layouts.update(file, |layout| layout.needs_settling = false);
        core.review(file);
    }

    async fn try_settle(&self, file: FileId) -> Result<(), Errno> {
        // A returned size is only in memory, and the guard can wait for other I/O.
        self.flush(file).await?;
        if !self.state.lock().layouts.file(file).needs_settling {
            return Ok(());
        }
        let size = self.fs.attr(file)?.size;
        let _guard =
            self.guards.guard(file, ByteRange::new(self.fs.block_floor(size), u64::MAX), None, false).await?;
        let lock = self.state.locks.exclusive(file).await;
        self.settle_locked(&lock, file)
    }

    /// With the tail of the file guarded and its lock held: the size on disk becomes the logical one. Nothing to do
    /// while somebody holds the right, which a guarded tail excludes.
    pub(crate) fn settle_locked(&self, lock: &Exclusive, file: FileId) -> Result<(), Errno> {
        self.flush_locked(lock, file)?;
        if self.eof(file).is_some() {
            return Ok(());
        }
        if let Some(size) = self.fs.sizes().logical_size(file)? {
            self.fs.sizes().settle_size(file, size)?;
        }
        self.state
            .lock()
            .layouts
            .update(file, |layout| (layout.needs_settling, layout.is_tail_zeroed) = (false, false));
        Ok(())
    }

    /// Writes what holders told to the file system.
    pub(crate) async fn flush(&self, file: FileId) -> Result<(), Errno> {
        if !self.pending(file).is_empty() {
            let lock = self.state.locks.exclusive(file).await;
            self.flush_locked(&lock, file)?;
        }
        Ok(())
    }

    /// As `flush`, with the file's lock held. What is written stays noted until it is in the file system, so that
    /// nobody else takes the file for up to date meanwhile; after an error it is there for the next one who looks, who
    /// gets the error too if it stays.
    pub(crate) fn flush_locked(&self, _lock: &Exclusive, file: FileId) -> Result<(), Errno> {
        let pending = self.pending(file);
        if pending.is_empty() {
            return Ok(());
        }
        let flushed = self.write_pending(file, pending);
        if flushed.is_ok() || flushed == Err(Errno::STALE) {
            let core = &mut *self.state.lock();
            core.layouts.note_written(&core.sessions, file, pending);
            self.state.phases.progress.notify_all();
        }
        flushed
    }

    /// Writes the returned sizes that background tasks have not written. Call this after the coordinator has ended.
    pub(crate) fn write_returned_sizes(&self) -> Result<(), Errno> {
        let returned: Vec<(FileId, Pending)> = {
            let core = self.state.lock();
            let files =
                core.layouts.files().filter(|(_, state)| state.eof.is_none() && state.pending.size.is_some());
            files.map(|(file, state)| (file, state.pending)).collect()
        };
        returned.into_iter().try_for_each(|(file, pending)| match self.write_pending(file, pending) {
            Err(Errno::STALE) => Ok(()),
            written => written,
        })
    }

    fn write_pending(&self, file: FileId, pending: Pending) -> Result<(), Errno> {
        if let Some(size) = pending.size
            && let Some(known) = self.fs.sizes().logical_size(file)?
            && known < size
        {
            self.fs.sizes().set_logical_size(file, size)?;
        }
        if let Some(mtime) = pending.mtime {
            let now = self.fs.attr(file)?.mtime.unwrap_or_default();
            if (now.s, now.ns) < (mtime.s, mtime.ns) {
                self.fs.written_at(file, mtime)?;
            }
        }
        Ok(())
    }

    /// Attributes as of now for a node that itself overlays what it has written: everybody else who may have
    /// written is asked first.
    pub(crate) async fn fresh_attr(&self, file: FileId, node: Option<NodeId>) -> Result<Attr, Errno> {
        self.freshen(file, node).await?;
        self.fs.attr(file)
    }

    /// Makes sure that the file system knows what writers other than `except` know.
    pub(crate) async fn freshen(&self, file: FileId, except: Option<NodeId>) -> Result<(), Errno> {
        if !self.state.lock().layouts.is_active(file) {
            return Ok(());
        }
        self.holders.query_writers(file, |node| Some(node) != except).await;
        self.flush(file).await
    }

    /// The logical size, with everything that holders told so far.
    pub(crate) async fn size(&self, file: FileId) -> Result<u64, Errno> {
        self.flush(file).await?;
        Ok(self.fs.attr(file)?.size)
    }

    /// If another node than `node` holds the end-of-file right, takes it back and settles the file.
    pub(crate) async fn quiet_tail(&self, file: FileId, node: NodeId) -> Result<(), Errno> {
        let other = self.eof(file).filter(|eof| eof.node != node);
        if let Some(eof) = other {
            let _guard = self.guards.guard(file, ByteRange::new(eof.start, u64::MAX), None, false).await?;
            let lock = self.state.locks.exclusive(file).await;
            self.settle_locked(&lock, file)?;
        }
        Ok(())
    }

    /// Recalls every layout, and waits until all files are settled.
    pub(crate) async fn recall_everything(&self) {
        let files: Vec<FileId> = self.state.lock().layouts.table.files().collect();
        for file in files {
            self.reclaim_file(file).await;
        }
    }

    /// Takes everything of a file back and settles it.
    pub(crate) async fn reclaim_file(&self, file: FileId) {
        let Ok(_guard) = self.guards.guard(file, ByteRange::ALL, None, false).await else { return };
        let lock = self.state.locks.exclusive(file).await;
        if let Err(errno) = self.settle_locked(&lock, file)
            && errno != Errno::STALE
        {
            self.state
                .events
                .report("settle", format!("truncating file {file} to its logical size failed: {errno}"));
        }
    }
}
