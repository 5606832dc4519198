//! Attributes, extended attributes, and what holders of layouts commit and reclaim.

use crate::calls::{Call, Done, Fail};
use crate::coordinator::Coordinator;
use crate::hidden::{CAPABILITY, SET_ID_BITS};
use crate::lending::layouts::{Guard, access_of};
use crate::lending::metadata_leases::Change;
use crate::state::{Core, Eof};
use csv_layout::table::Input;
use csv_proto::{GetAttr, LayoutCommit, LayoutGrant, LayoutReclaim, RemoveXattr, SetAttr, SetXattr};
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;

impl Coordinator {
    pub(crate) async fn getattr(&self, call: &Call, get: GetAttr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(get.file)?;
        Ok(self.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    pub(crate) async fn setattr(&self, call: &Call, set: SetAttr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(set.file)?;
        if let Some(size) = set.size {
            self.truncate(call, file, size).await?;
        }
        let rest = SetAttr { size: None, ..set };
        if rest != (SetAttr { file: rest.file, ..SetAttr::default() }) {
            if rest.mtime.is_some() || rest.mtime_now {
                // What was written before must not move the time afterwards.
                self.freshen(file, Some(call.at.node)).await?;
            }
            let _unlent = self.no_writers(file, rest.mode.unwrap_or(0) & SET_ID_BITS != 0).await?;
            // Whoever fills or cuts the file puts its time back afterwards.
            let lock = self.exclusive(file).await;
            if rest.mtime.is_some() || rest.mtime_now {
                self.flush_locked(&lock, file)?;
            }
            if !self.try_logged(call, |fs| fs.setattr_logged(file, &rest)) {
                self.fs.setattr(file, &rest)?;
            }
        }
        self.changed(call.at.node, &[Change::attr(file)]).await;
        Ok(self.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    /// What a write takes away is set while nobody may write under a layout: a node learns of set-id bits by its next
    /// grant, and capabilities go before that is given.
    async fn no_writers(&self, file: FileId, needed: bool) -> Result<Option<Guard>, Errno> {
        if !needed {
            return Ok(None);
        }
        let guard = self.guard(file, ByteRange::ALL, None, false).await?;
        // Cut to its size later, the file would lose its capabilities by that.
        self.settle_locked(&self.exclusive(file).await, file)?;
        Ok(Some(guard))
    }

    pub(crate) async fn setxattr(&self, call: &Call, set: SetXattr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(set.file)?;
        let _unlent = self.no_writers(file, set.name == CAPABILITY.as_bytes()).await?;
        match self.fs.setxattr(file, &set.name, &set.value, set.flags, set.acl_kill_sgid) {
            // The call before may have created it.
            Err(Errno::EXIST)
                if call.resent && self.fs.getxattr(file, &set.name).is_ok_and(|now| set.value == now) => {}
            other => other?,
        }
        self.changed(call.at.node, &[Change::attr_untold(file)]).await;
        Ok(Done::nothing())
    }

    pub(crate) async fn removexattr(&self, call: &Call, remove: RemoveXattr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(remove.file)?;
        match self.fs.removexattr(file, &remove.name) {
            Err(Errno::NODATA) if call.resent => {}
            other => other?,
        }
        self.changed(call.at.node, &[Change::attr_untold(file)]).await;
        Ok(Done::nothing())
    }

    /// The size and time were noted when the message came; here they are written down.
    pub(crate) async fn layout_commit(&self, call: &Call, commit: LayoutCommit) -> Result<Done, Fail> {
        let file = csv_proto::file_id(commit.file)?;
        self.flush(file).await?;
        self.kill_set_id(file, commit.kill_suidgid)?;
        self.changed(call.at.node, &[Change::attr(file)]).await;
        Ok(self.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    /// A node tells what it holds from the former coordinator. Its blocks may be in flight, so it is believed as
    /// long as nobody contradicts.
    pub(crate) fn layout_reclaim(&self, call: &Call, reclaim: LayoutReclaim) -> Result<Done, Fail> {
        let file = csv_proto::file_id(reclaim.file)?;
        may_reclaim(&mut self.core.lock(), call)?;
        self.fs.attr(file)?;
        for grant in reclaim.grants {
            self.reclaim_grant(call, file, &grant)?;
        }
        Ok(Done::nothing())
    }

    fn reclaim_grant(&self, call: &Call, file: FileId, grant: &LayoutGrant) -> Result<(), Fail> {
        let node = call.at.node;
        let range = csv_proto::byte_range(grant.offset, grant.end)?;
        let access = access_of(grant.access)?;
        let known = self.fs.attr(file)?.size.max(grant.alloc_end);
        // Not from the message: the block service is to trust nobody but the file system.
        let extents = self.fs.map(file, range.intersect(&ByteRange::new(0, known)))?;
        let core = &mut *self.core.lock();
        // Once more: grace may have ended, or the session, while the file was looked at.
        may_reclaim(core, call)?;
        self.step(core, Input::Reclaim { node, file, range, access, seq: grant.seq });
        if !core.table.holds(node, file, range, access) {
            return Err(Fail::new(Errno::STALE, "another node holds a part of this; everything is revoked"));
        }
        if let Some(session) = core.session(node, call.at.session) {
            session.pieces.granted(file, range, grant.seq, &extents);
        }
        let state = core.file(file);
        // Nobody lent it while it was being cached here: this coordinator has only just begun.
        if grant.eof && range.end == u64::MAX {
            let (start, alloc_end) = (range.start, grant.alloc_end);
            state.eof = Some(Eof { node, start, alloc_end, since_seq: grant.seq });
            state.settle = false;
            state.pending.size = state.pending.size.max(Some(grant.size));
        }
        Ok(())
    }
}

fn may_reclaim(core: &mut Core, call: &Call) -> Result<(), Fail> {
    let node = call.at.node;
    if core.grace.as_ref().is_some_and(|grace| grace.members.contains(&node))
        && core.session(node, call.at.session).is_some()
    {
        return Ok(());
    }
    Err(Fail::new(Errno::STALE, "the grace period is over; what was held is gone"))
}
