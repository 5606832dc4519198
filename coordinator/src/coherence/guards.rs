//! Recalls layouts, so that the coordinator has a range of a file to itself.

use super::copies::PendingCopies;
use crate::backing::BackingFs;
use crate::state::{NOBODY, State};
use csv_layout::table::RequestId;
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;

/// No node is granted the range until this is dropped.
#[derive(Debug)]
pub(crate) struct Guard {
    state: Arc<State>,
    request: RequestId,
    file: FileId,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let core = &mut *self.state.lock();
        core.layouts.release_guard(&mut core.sessions, self.request);
        if core.opens.file(self.file).is_orphan {
            core.review(self.file);
        }
    }
}

#[derive(Clone)]
pub(crate) struct Guards {
    pub(super) state: Arc<State>,
    pub(super) fs: Arc<BackingFs>,
    pub(super) copies: Arc<PendingCopies>,
}

impl Guards {
    /// Waits until the layouts in a range are returned, apart from what `except` and `keep_read` leave, and no block I/O is running
    /// there. Unfinished copies of the range are completed. Fails with ESHUTDOWN when the coordinator ends.
    pub(crate) async fn guard(
        &self,
        file: FileId,
        range: ByteRange,
        except: Option<NodeId>,
        keep_read: bool,
    ) -> Result<Guard, Errno> {
        // This can take long, so it is done while others can still use the range.
        self.copies.complete(&self.fs, file, range);
        let guard = self.recall(file, range, except, keep_read).await?;
        // Another copy may have begun meanwhile.
        self.copies.complete(&self.fs, file, range);
        Ok(guard)
    }

    /// As [`Guards::guard`], for a caller that changes no data and so need not wait for unfinished copies of the file.
    pub(crate) async fn recall(
        &self,
        file: FileId,
        range: ByteRange,
        except: Option<NodeId>,
        keep_read: bool,
    ) -> Result<Guard, Errno> {
        let (request, held) = {
            let core = &mut *self.state.lock();
            if core.is_stopped {
                return Err(Errno::SHUTDOWN);
            }
            core.layouts.begin_guard(&mut core.sessions, (file, range), except, keep_read)
        };
        let guard = Guard { state: Arc::clone(&self.state), request, file };
        held.await.map_err(|_| Errno::SHUTDOWN)?;
        self.block_idle(file, range, except.unwrap_or(NOBODY)).await;
        Ok(guard)
    }

    /// Waits for the block I/O that nodes other than `except` have running in the range. It waits only for the local LUN, so it ends.
    pub(crate) async fn block_idle(&self, file: FileId, range: ByteRange, except: NodeId) {
        let Some(idle) = self.state.lock().redirect.wait_for_range(file, range, except) else { return };
        let _sender_is_dropped = idle.await;
    }
}
