//! Recalls directory delegations before a call sees their directories and files (decision 099).
//!
//! The holder's changes are applied without any lock, so a caller may hold locks. A holder that has acknowledged the recall is waited for.

use crate::state::State;
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;

/// An object, or any, is not delegated until this is dropped.
#[derive(Debug)]
pub(crate) struct Excluded {
    state: Arc<State>,
    file: Option<FileId>,
}

impl Drop for Excluded {
    fn drop(&mut self) {
        self.state.lock().directories.unblock(self.file);
    }
}

#[derive(Clone)]
pub(crate) struct Directories {
    pub(super) state: Arc<State>,
    /// It is never delegated.
    pub(super) root: FileId,
}

impl Directories {
    /// Prevents new delegations of an object, or of all.
    pub(crate) fn block(&self, file: Option<FileId>) -> Excluded {
        self.state.lock().directories.block(file);
        Excluded { state: self.state.clone(), file }
    }

    /// Waits until the file system has all changes of an object, and keeps it so. `by` is the node that needs it.
    pub(crate) async fn exclude(&self, file: FileId, by: NodeId) -> Result<Excluded, Errno> {
        let blocked = self.block(Some(file));
        if file != self.root && self.state.lock().may_be_inherited(file) {
            self.await_inherited().await?;
        }
        let holder = self.state.lock().directories.holder(file);
        if let Some(holder) = holder {
            let _counts_as_awaited = self.state.lock().recall_directory(holder, Some(file), holder != by);
            self.until(|table| table.holder(file).is_none().then_some(())).await?;
        }
        Ok(blocked)
    }

    /// As [`Directories::exclude`], for everything.
    pub(crate) async fn exclude_all(&self) -> Result<Excluded, Errno> {
        let blocked = self.block(None);
        let nodes = self.state.lock().directories.nodes();
        let _count_as_awaited =
            Vec::from_iter(nodes.iter().map(|node| self.state.lock().recall_directory(*node, None, false)));
        self.until(|table| nodes.iter().all(|node| !table.has_log(*node)).then_some(())).await?;
        Ok(blocked)
    }

    /// Waits until a change of the node's is applied. Fails with EIO if it is lost.
    pub(crate) async fn await_change(&self, node: NodeId, number: u64) -> Result<(), Errno> {
        if number == 0 || self.until(|table| table.is_applied(node, number)).await? {
            Ok(())
        } else {
            Err(Errno::IO)
        }
    }

    pub(crate) async fn await_inherited(&self) -> Result<(), Errno> {
        self.until(|table| (!table.has_inherited()).then_some(())).await
    }

    /// Fails with EINTR at a handover, after which the node asks the next coordinator.
    pub(crate) async fn until<T>(
        &self,
        check: impl Fn(&crate::state::DirectoryTable) -> Option<T>,
    ) -> Result<T, Errno> {
        loop {
            let mut progress = {
                let table = &self.state.lock().directories;
                match check(table) {
                    Some(found) => return Ok(found),
                    None => table.subscribe(),
                }
            };
            tokio::select! {
                _ = progress.changed() => {}
                () = self.state.phases.handover_begun() => return Err(Errno::INTR),
            }
        }
    }
}
