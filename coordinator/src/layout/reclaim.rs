//! Restores the layouts that a node held at the previous coordinator.

use super::Granter;
use crate::request::{Call, Done, Fail};
use crate::state::{Core, Eof, access_of};
use csv_layout::Extent;
use csv_layout::table::Input;
use csv_proto::{LayoutGrant, LayoutReclaim};
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;

impl Granter {
    /// A node tells what it holds from the previous coordinator. Its blocks may be in flight, so it is believed as
    /// long as nobody contradicts.
    pub(crate) fn layout_reclaim(&self, call: &Call, reclaim: LayoutReclaim) -> Result<Done, Fail> {
        let file = csv_proto::file_id(reclaim.file)?;
        may_reclaim(&mut self.state.lock(), call)?;
        let size = self.fs.attr(file)?.size;
        let known =
            ByteRange::new(0, reclaim.grants.iter().map(|grant| grant.alloc_end).fold(size, u64::max));
        for grant in reclaim.grants {
            // Not from the message: the block service is to trust nobody but the file system.
            let extents = if reclaim.rights_only {
                Vec::new()
            } else {
                self.fs.space().map(file, grant.range().intersect(&known))?
            };
            self.reclaim_grant(call, file, &grant, &extents)?;
        }
        Ok(Done::nothing())
    }

    fn reclaim_grant(
        &self,
        call: &Call,
        file: FileId,
        grant: &LayoutGrant,
        extents: &[Extent],
    ) -> Result<(), Fail> {
        let node = call.at.node;
        let range = csv_proto::byte_range(grant.offset, grant.end)?;
        let access = access_of(grant.access)?;
        let core = &mut *self.state.lock();
        // Once more: grace may have ended, or the session, while the file was looked at.
        may_reclaim(core, call)?;
        core.layouts.step(&mut core.sessions, Input::Reclaim { node, file, range, access, seq: grant.seq });
        if !core.layouts.table.holds(node, file, range, access) {
            return Err(Fail::new(
                Errno::STALE,
                "another node holds conflicting state; all reclaimed state is revoked",
            ));
        }
        if let Some(session) = core.sessions.of_call(call.at) {
            session.extents.granted(file, range, grant.seq, extents);
        }

        // Nobody granted it while it was being cached here: this coordinator has only just begun.
        if grant.eof && range.end == u64::MAX {
            let (start, alloc_end) = (range.start, grant.alloc_end);
            core.layouts.update(file, |layout| {
                (layout.eof, layout.needs_settling) =
                    (Some(Eof { node, start, alloc_end, since_seq: grant.seq }), false);
                layout.pending.size = layout.pending.size.max(Some(grant.size));
            });
        }
        Ok(())
    }
}

fn may_reclaim(core: &mut Core, call: &Call) -> Result<(), Fail> {
    let node = call.at.node;
    if core.may_reclaim(node) && core.sessions.of_call(call.at).is_some() {
        return Ok(());
    }
    Err(Fail::new(Errno::STALE, "the grace period has expired; the previous state is lost"))
}
