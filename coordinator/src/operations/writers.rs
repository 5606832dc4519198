//! One writer per guest disk (decision 068).
//!
//! A node enters a file's [`WriterRecord`] when it opens the file for a guest. Whoever opens the file for writing first removes all
//! nodes that are absent. A node that returns without its session may continue only if it is still in the record.

use crate::calls::{Call, Fail};
use crate::coordinator::Coordinator;
use crate::hidden::WriterRecord;
use crate::state::Core;
use csv_locks::{Kind, LockRequest, LockType};
use csv_proto::Open;
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::time::{Duration, Instant};

/// How long an open waits for a writer that has returned to reclaim its locks.
const RECLAIM_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(crate) struct Writers<'a>(pub(crate) &'a Coordinator);

impl Writers<'_> {
    /// Runs before a new open for writing takes effect.
    pub(crate) async fn displace_absent(self, file: FileId, opener: NodeId) -> Result<(), Errno> {
        let co = self.0;
        let mut others = WriterRecord::load(&co.fs, file)?.unwrap_or_default().nodes;
        others.remove(&opener);
        if others.is_empty() || co.options.read_only {
            return Ok(());
        }
        co.grace_over().await;
        let deadline = Instant::now() + RECLAIM_WAIT;
        let _lock = loop {
            // A node that has just been cut off still has its session.
            let present =
                others.iter().copied().filter(|node| has_open(&co.core.lock(), *node, file)).collect();
            co.query_nodes(file, present).await;
            let lock = co.exclusive(file).await;
            // The opener would not see the image locks that such a node is about to reclaim.
            if !others.iter().any(|node| is_reclaiming(&co.core.lock(), *node, file)) {
                break lock;
            }
            if Instant::now() >= deadline {
                return Err(Errno::BUSY);
            }
        };
        self.update(file, |record, core| {
            // Sessions are missing for another reason then.
            if core.grace.is_some() || core.stopped {
                return Err(Errno::INTR);
            }
            record.nodes.retain(|node| {
                *node == opener || (has_open(core, *node, file) && !is_reclaiming(core, *node, file))
            });
            Ok(())
        })
    }

    /// Records an open handle as a guest disk. Returns true if the size that the node could not commit has been restored.
    pub(crate) async fn claim(self, call: &Call, file: FileId, open: &Open) -> Result<bool, Fail> {
        let (co, node) = (self.0, call.at.node);
        if co.options.read_only {
            return Ok(false);
        }

        let lock = co.exclusive(file).await;
        let mut tail = None;
        self.update(file, |record, core| {
            let is_displaced = record.nodes.insert(node) && open.was_away;
            if is_displaced || core.session(node, call.at.session).is_none() {
                return Err(Errno::STALE);
            }
            let state = core.file(file);
            state.is_guest_disk = true;
            record.tail = state.eof.map(|eof| eof.node).or(record.tail);
            tail = record.tail;
            Ok(())
        })?;
        let Some(size) = open.uncommitted_size.filter(|_| tail == Some(node)) else {
            return Ok(false);
        };
        // A failure costs the size, which the node reports as a lost write, but not the claim.
        Ok(co.flush_locked(&lock, file).is_ok() && co.fs.restore_logical_size(file, size) == Ok(true))
    }

    /// Runs under the file's lock, before `node` gets the end-of-file right.
    pub(crate) fn note_tail(self, file: FileId, node: NodeId) -> Result<(), Errno> {
        match WriterRecord::load(&self.0.fs, file)? {
            Some(record) if record.tail != Some(node) => {
                WriterRecord { tail: Some(node), ..record }.store(&self.0.fs, file)
            }
            _ => Ok(()),
        }
    }

    /// Whether a reclaimed lock only announces the use of an image. The record decides for those, so they also survive a
    /// coordinator that does not know what was locked in the node's absence.
    pub(crate) fn covers_lock(request: &LockRequest) -> bool {
        (request.kind, request.lock_type) == (Kind::Posix, LockType::Read)
            && request.range.start == request.range.end
            && csv_lun::disk::is_image_lock(request.range.start)
    }

    fn update(
        self,
        file: FileId,
        change: impl FnOnce(&mut WriterRecord, &mut Core) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let before = WriterRecord::load(&self.0.fs, file)?.unwrap_or_default();
        let mut after = before.clone();
        change(&mut after, &mut self.0.core.lock())?;
        if after == before { Ok(()) } else { after.store(&self.0.fs, file) }
    }
}

fn has_open(core: &Core, node: NodeId, file: FileId) -> bool {
    let session = core.sessions.get(&node).filter(|session| !session.doomed);
    session.is_some_and(|session| session.opens.values().any(|open| *open == file))
}

fn is_reclaiming(core: &Core, node: NodeId, file: FileId) -> bool {
    has_open(core, node, file) && core.sessions.get(&node).is_some_and(|session| !session.reclaimed)
}
