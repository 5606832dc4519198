//! Attributes, extended attributes, and what holders of layouts commit and reclaim.

use crate::calls::{Call, Done, Fail};
use crate::coordinator::Coordinator;
use crate::hidden::{CAPABILITY, SET_ID_BITS, Slot, State};
use crate::lending::layouts::{Guard, access_of};
use crate::lending::metadata_leases::Change;
use crate::operations::once::Once;
use crate::state::{Core, Eof};
use csv_layout::Extent;
use csv_layout::table::Input;
use csv_proto::{GetAttr, LayoutCommit, LayoutGrant, LayoutReclaim, RemoveXattr, SetAttr, SetXattr};
use csv_types::{ByteRange, FileId};
use rustix::io::Errno;
use std::sync::atomic::Ordering;

impl Coordinator {
    pub(crate) async fn getattr(&self, call: &Call, get: GetAttr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(get.file)?;
        Ok(self.attr_answer(call.at.node, file, Vec::new()).await?.into())
    }

    pub(crate) async fn setattr(&self, call: &Call, set: SetAttr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(set.file)?;
        if let Some(size) = set.size.filter(|_| call.applied.is_none()) {
            self.truncate(call, file, size).await?;
        }
        let rest = SetAttr { size: None, ..set };
        // With a size, the outcome log speaks of the truncation only.
        let is_applied = call.applied.is_some() && set.size.is_none();
        if !is_applied && rest != (SetAttr { file: rest.file, ..SetAttr::default() }) {
            call.is_committed.store(false, Ordering::Relaxed);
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
            let change = || self.fs.setattr(file, &rest).map(drop);
            if set.size.is_some() {
                change()?;
            } else if !self.try_logged(call, |fs| fs.setattr_logged(file, &rest)) {
                Once::new(self, call, None).run_plain(change)?;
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
        let guard = self.recall(file, ByteRange::ALL, None, false).await?;
        // Cut to its size later, the file would lose its capabilities by that.
        self.settle_locked(&self.exclusive(file).await, file)?;
        Ok(Some(guard))
    }

    pub(crate) async fn setxattr(&self, call: &Call, set: SetXattr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(set.file)?;
        let _unlent = self.no_writers(file, set.name == CAPABILITY.as_bytes()).await?;
        let change = || self.fs.setxattr(file, &set.name, &set.value, set.flags, set.acl_kill_sgid);
        let creates = set.flags & libc::XATTR_CREATE.cast_unsigned() != 0;
        self.change_xattr(call, file, creates.then_some(&set.name), change).await
    }

    pub(crate) async fn removexattr(&self, call: &Call, remove: RemoveXattr) -> Result<Done, Fail> {
        let file = csv_proto::file_id(remove.file)?;
        self.change_xattr(call, file, Some(&remove.name), || self.fs.removexattr(file, &remove.name)).await
    }

    /// `toggled` is the name of the attribute, if the change succeeds only by creating or removing it.
    async fn change_xattr(
        &self,
        call: &Call,
        file: FileId,
        toggled: Option<&[u8]>,
        change: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<Done, Fail> {
        if call.applied.is_none() {
            let _lock = self.exclusive(file).await;
            let slot = |name| Slot::new(file, name, self.fs.getxattr(file, name).is_ok().into());
            Once::new(self, call, toggled.map(slot).map(State::ChangingXattr)).run_plain(change)?;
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
        let size = self.fs.attr(file)?.size;
        let known =
            ByteRange::new(0, reclaim.grants.iter().map(|grant| grant.alloc_end).fold(size, u64::max));
        for grant in reclaim.grants {
            // Not from the message: the block service is to trust nobody but the file system.
            let extents = if reclaim.rights_only {
                Vec::new()
            } else {
                self.fs.map(file, grant.range().intersect(&known))?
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
        let core = &mut *self.core.lock();
        // Once more: grace may have ended, or the session, while the file was looked at.
        may_reclaim(core, call)?;
        self.step(core, Input::Reclaim { node, file, range, access, seq: grant.seq });
        if !core.table.holds(node, file, range, access) {
            return Err(Fail::new(
                Errno::STALE,
                "another node holds conflicting state; all reclaimed state is revoked",
            ));
        }
        if let Some(session) = core.session(node, call.at.session) {
            session.pieces.granted(file, range, grant.seq, extents);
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
    Err(Fail::new(Errno::STALE, "the grace period has expired; the previous state is lost"))
}
