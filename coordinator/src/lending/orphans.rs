//! Files that lose their last name while they are needed: they move to `/.csvfs/orphans`, so that no crash frees
//! blocks under a layout (safety rule 8), and are deleted when nobody has them open and nothing of them is lent.

use crate::coordinator::Coordinator;
use crate::state::Core;
use csv_proto::Attr;
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;
use std::time::Instant;

impl Coordinator {
    /// Does anybody need the file besides its names? With its lock held, the answer cannot become yes.
    pub(crate) fn in_use(&self, file: FileId) -> bool {
        let core = self.core.lock();
        core.table.is_busy(file)
            || core
                .files
                .get(&file)
                .is_some_and(|state| state.opens > 0 || state.mapping > 0 || state.eof.is_some())
    }

    /// True if the file must become an orphan when it loses its last name. The caller holds its lock.
    pub(crate) fn needs_orphan(&self, file: FileId) -> bool {
        self.in_use(file) || self.fs.freeing().is_slow(file)
    }

    /// True if the space of a deleted file is about to become free.
    pub(crate) fn is_freeing(&self) -> bool {
        let is_freed = |file| self.core.lock().files.get(&file).is_some_and(|state| state.freeing);
        self.fs.orphans().into_iter().any(is_freed)
    }

    /// Holds a file open for a moment, if it is small and the volume has room ([`super::lingering`]).
    pub(crate) fn linger(&self, file: FileId, attr: &Attr) {
        if !self.fs.has_room() {
            return;
        }
        let core = &mut *self.core.lock();
        if core.lingering.add(Instant::now(), file, attr.blocks.saturating_mul(512)) {
            core.file(file).opens += 1;
        }
    }

    pub(crate) fn end_lingering(&self, core: &mut Core) {
        while let Some(file) = core.lingering.take_expired(Instant::now()) {
            core.file(file).opens -= 1;
            self.look_after(core, file);
        }
    }

    /// Marks a file as an orphan, and deletes it at once if it is no longer needed by now.
    pub(crate) fn orphaned(&self, file: FileId) {
        let core = &mut *self.core.lock();
        core.file(file).unlinked = true;
        self.look_after(core, file);
    }

    /// Deletes an orphan, if it is still true that nobody has it open. What is lent of it is taken back first.
    pub(crate) async fn free_orphan(&self, file: FileId) {
        let Ok(guard) = self.guard(file, ByteRange::ALL, None, false).await else { return };
        let lock = self.exclusive(file).await;
        let needed = {
            let core = &mut *self.core.lock();
            let grace = core.grace.is_some();
            let state = core.file(file);
            let needed = grace || !state.unlinked || state.opens > 0;
            if needed {
                state.freeing = false;
            }
            needed
        };
        if needed {
            return;
        }
        let Ok(Some(size)) = self.fs.freeing().begin(file) else { return self.delete_orphan(file) };
        drop((lock, guard));
        // After another error, the kernel frees the rest.
        if self.empty_orphan(file, size).await != Err(Errno::SHUTDOWN)
            && let Ok(_guard) = self.guard(file, ByteRange::ALL, None, false).await
        {
            let _lock = self.exclusive(file).await;
            self.delete_orphan(file);
        }
    }

    /// Truncates a marked orphan by one window of extents at a time. Fails with ESHUTDOWN when the coordinator ends.
    async fn empty_orphan(&self, file: FileId, size: u64) -> Result<(), Errno> {
        let check = || if self.is_ending() { Err(Errno::SHUTDOWN) } else { Ok(()) };
        let (mut starts, mut at) = (Vec::new(), 0);
        while at < size {
            check()?;
            starts.push(at);
            at =
                self.sharing.in_turn(|| self.fs.reflinks().window(file, ByteRange::new(at, size))).await?.end;
        }
        for start in starts.into_iter().rev() {
            self.maintenance_over().await;
            check()?;
            let _guard = self.guard(file, ByteRange::new(start, u64::MAX), None, false).await?;
            let _lock = self.exclusive(file).await;
            self.sharing.in_turn(|| self.fs.freeing().truncate(file, start)).await?;
        }
        Ok(())
    }

    fn delete_orphan(&self, file: FileId) {
        match self.fs.orphan_delete(file) {
            Ok(()) | Err(Errno::NOENT) => tracing::debug!(%file, "orphan deleted"),
            Err(errno) => {
                self.event(
                    "orphan",
                    format!("deleting orphan {file} failed: {errno}; it will be retried at the next start"),
                );
            }
        }
        let core = &mut *self.core.lock();
        let state = core.file(file);
        state.unlinked = false;
        state.freeing = false;
        state.settle = false;
        state.eof = None;
        state.pending = crate::state::Pending::default();
        self.confirm_size(core, file);
    }
}
