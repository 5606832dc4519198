//! Recalls write delegations before a call sees their files (decision 083).
//!
//! The holder answers with an ordinary write, so a caller must hold no guard or lock of the file. A slow holder is waited for; only
//! the end of its session ends the wait.

use crate::state::{NOBODY, State};
use csv_proto::{DelegationRecall, server_message::Body};
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;

/// No delegation of a file, or of any file, is granted until this is dropped.
#[derive(Debug)]
pub(crate) struct Undelegated {
    state: Arc<State>,
    files: Option<FileId>,
}

impl Drop for Undelegated {
    fn drop(&mut self) {
        self.state.lock().delegations.unblock(self.files);
    }
}

#[derive(Clone)]
pub(crate) struct Delegations {
    pub(super) state: Arc<State>,
}

impl Delegations {
    /// Waits until the coordinator has all that any node has gathered for the file, and keeps it so.
    pub(crate) async fn exclude(&self, file: FileId) -> Result<Undelegated, Errno> {
        let blocked = self.block(Some(file));
        self.recall(file, NOBODY).await.map(|()| blocked)
    }

    /// As [`Delegations::exclude`], for the files that `is_needed` accepts. Other files keep their delegations, but get no new one.
    pub(crate) async fn exclude_all(&self, is_needed: impl Fn(FileId) -> bool) -> Result<Undelegated, Errno> {
        let blocked = self.block(None);
        let files = self.state.lock().delegations.files();
        for file in files {
            if is_needed(file) {
                self.recall(file, NOBODY).await?;
            }
        }
        Ok(blocked)
    }

    /// Ends the file's delegation, unless `except` holds it. Fails with EINTR at a handover, during which the holder cannot write.
    pub(crate) async fn recall(&self, file: FileId, except: NodeId) -> Result<(), Errno> {
        let (delegation, wait) = {
            let core = &mut *self.state.lock();
            let Some(delegation) = core.delegations.begin_recall(file, except) else { return Ok(()) };
            let body = |id| Body::DelegationRecall(DelegationRecall { id, file: Some(file.into()) });
            (delegation, core.callbacks.send(&core.sessions, delegation.node, body))
        };
        if let Some(wait) = wait {
            tokio::select! {
                _ = wait.done => {}
                () = self.state.phases.handover_begun() => return Err(Errno::INTR),
            }
        }
        let mut core = self.state.lock();
        core.delegations.returned(file, delegation);
        if core.is_stopped { Err(Errno::SHUTDOWN) } else { Ok(()) }
    }

    fn block(&self, files: Option<FileId>) -> Undelegated {
        self.state.lock().delegations.block(files);
        Undelegated { state: self.state.clone(), files }
    }
}
