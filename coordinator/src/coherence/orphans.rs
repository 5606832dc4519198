//! Files that lose their last name while they are needed: they move to `/.csvfs/orphans`, so that no crash frees
//! blocks under a layout (safety rule 8), and are deleted when nobody has them open and nothing of them is granted.

use super::guards::Guards;
use super::holders::Holders;
use super::turns::Turns;
use crate::backing::BackingFs;
use crate::state::{NOBODY, State};
use csv_proto::Attr;
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Instant;

/// Keep this until the file has lost its last name. It gets no lease meanwhile.
pub(crate) struct Removal {
    state: Arc<State>,
    file: FileId,
    pub(crate) needs_orphan: bool,
}

impl Drop for Removal {
    fn drop(&mut self) {
        self.state.lock().leases.dying.remove(&self.file);
    }
}

#[derive(Clone)]
pub(crate) struct Orphans {
    pub(super) state: Arc<State>,
    pub(super) fs: Arc<BackingFs>,
    pub(super) guards: Guards,
    pub(super) holders: Holders,
    pub(super) turns: Turns,
}

impl Orphans {
    /// Does anybody need the file besides its names? With its lock held, the answer cannot become yes.
    fn in_use(&self, file: FileId) -> bool {
        let core = self.state.lock();
        let layout = core.layouts.file(file);
        core.layouts.table.is_busy(file)
            || core.opens.file(file).count > 0
            || !layout.mapping.is_empty()
            || layout.eof.is_some()
    }

    /// Decides whether the file must become an orphan when it loses its last name. The caller holds its lock. Node `by` has registered
    /// the handles that it opened under a lease; others do that only when their lease is broken.
    pub(crate) fn begin_removal(&self, file: FileId, by: NodeId) -> Removal {
        let is_leased = {
            let mut core = self.state.lock();
            core.leases.dying.insert(file);
            core.is_leased(file, by)
        };
        let needs_orphan = is_leased || self.in_use(file) || self.fs.freeing().is_slow(file);
        Removal { state: self.state.clone(), file, needs_orphan }
    }

    /// True if the space of a deleted file is about to become free.
    pub(crate) fn is_freeing(&self) -> bool {
        let is_freed = |file| self.state.lock().opens.file(file).is_freeing;
        self.fs.orphans().all().into_iter().any(is_freed)
    }

    /// Holds a file open for a moment, if it is small and the volume has room.
    pub(crate) fn linger(&self, file: FileId, attr: &Attr) {
        if !self.fs.has_room() {
            return;
        }
        self.state.lock().opens.linger(Instant::now(), file, attr.blocks.saturating_mul(512));
    }

    /// Marks a file as an orphan, and deletes it at once if it is no longer needed by now.
    pub(crate) fn orphaned(&self, file: FileId) {
        let core = &mut *self.state.lock();
        core.opens.file_mut(file).is_orphan = true;
        core.review(file);
    }

    /// Deletes an orphan, if it is still true that nobody has it open. What is granted of it is taken back first.
    pub(crate) async fn free_orphan(&self, file: FileId) {
        self.holders.take_attr_leases(file, NOBODY).await;
        let Ok(guard) = self.guards.guard(file, ByteRange::ALL, None, false).await else { return };
        let lock = self.state.locks.exclusive(file).await;
        let needed = {
            let core = &mut *self.state.lock();
            let grace = core.grace.is_some();
            let open = core.opens.file_mut(file);
            let needed = grace || !open.is_orphan || open.count > 0;
            open.is_freeing &= !needed;
            needed
        };
        if needed {
            return;
        }
        let Ok(Some(size)) = self.fs.freeing().begin(file) else { return self.delete_orphan(file) };
        drop((lock, guard));
        // After another error, the kernel frees the rest.
        if self.empty_orphan(file, size).await != Err(Errno::SHUTDOWN)
            && let Ok(_guard) = self.guards.guard(file, ByteRange::ALL, None, false).await
        {
            let _lock = self.state.locks.exclusive(file).await;
            self.delete_orphan(file);
        }
    }

    /// Truncates a marked orphan by one window of extents at a time. Fails with ESHUTDOWN when the coordinator ends.
    async fn empty_orphan(&self, file: FileId, size: u64) -> Result<(), Errno> {
        let check = || if self.state.is_ending() { Err(Errno::SHUTDOWN) } else { Ok(()) };
        let (mut starts, mut at) = (Vec::new(), 0);
        while at < size {
            check()?;
            starts.push(at);
            at = self.turns.in_turn(|| self.fs.reflinks().window(file, ByteRange::new(at, size))).await?.end;
        }
        for start in starts.into_iter().rev() {
            self.state.phases.maintenance_over().await;
            check()?;
            let _guard = self.guards.guard(file, ByteRange::new(start, u64::MAX), None, false).await?;
            let _lock = self.state.locks.exclusive(file).await;
            self.turns.in_turn(|| self.fs.freeing().truncate(file, start)).await?;
        }
        Ok(())
    }

    fn delete_orphan(&self, file: FileId) {
        match self.fs.orphans().delete(file) {
            Ok(()) | Err(Errno::NOENT) => tracing::debug!(%file, "orphan deleted"),
            Err(errno) => {
                self.state.events.report(
                    "orphan",
                    format!("deleting orphan {file} failed: {errno}; it will be retried at the next start"),
                );
            }
        }
        let core = &mut *self.state.lock();
        let open = core.opens.file_mut(file);
        (open.is_orphan, open.is_freeing) = (false, false);
        core.layouts.note_written(&core.sessions, file, core.layouts.file(file).pending);
        core.layouts.update(file, |layout| (layout.needs_settling, layout.eof) = (false, None));
        core.review(file);
        self.state.phases.progress.notify_all();
    }
}
