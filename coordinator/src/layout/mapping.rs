//! A request for a layout, from when the table admits it until its grant.

use crate::state::{CallRef, Plan, State};
use csv_layout::Access;
use csv_layout::table::RequestId;
use csv_types::{ByteRange, FileId, NodeId};
use rustix::io::Errno;

/// Dropping this ends the request without a grant.
#[derive(Debug)]
pub(super) struct Mapping<'a> {
    state: &'a State,
    /// `None` once the request has ended.
    request: Option<RequestId>,
    file: FileId,
    writer: Option<NodeId>,
    /// The most that may be granted.
    pub(super) limit: ByteRange,
}

impl<'a> Mapping<'a> {
    /// Fails with EINTR if the call is cancelled, ESTALE if its session has ended, and EAGAIN if the table refuses the request.
    pub(super) async fn begin(
        state: &'a State,
        call: CallRef,
        file: FileId,
        range: ByteRange,
        access: Access,
    ) -> Result<Mapping<'a>, Errno> {
        let (request, limit) = {
            let core = &mut *state.lock();
            if core.is_stopped {
                return Err(Errno::SHUTDOWN);
            }
            core.layouts.begin_get(&mut core.sessions, call, (file, range), access)?
        };
        let limit = limit.await;
        let core = &mut *state.lock();
        let limit =
            limit.map_err(|_| if core.sessions.is_withdrawn(call) { Errno::INTR } else { Errno::AGAIN })?;
        let writer = (access != Access::Read).then_some(call.node);
        core.layouts.update(file, |layout| layout.mapping.push(writer));
        Ok(Mapping { state, request: Some(request), file, writer, limit })
    }

    /// Sends the grant. Returns false if the table no longer allows it.
    pub(super) fn grant(mut self, range: ByteRange, plan: Plan) -> bool {
        self.end(Some((range, plan)))
    }

    fn end(&mut self, mapped: Option<(ByteRange, Plan)>) -> bool {
        let Some(request) = self.request.take() else { return false };
        let core = &mut *self.state.lock();
        let is_granted = core.layouts.end_get(&mut core.sessions, request, mapped);
        core.layouts.update(self.file, |layout| {
            layout
                .mapping
                .iter()
                .position(|writer| *writer == self.writer)
                .map(|at| layout.mapping.swap_remove(at))
        });
        is_granted
    }
}

impl Drop for Mapping<'_> {
    fn drop(&mut self) {
        self.end(None);
    }
}
