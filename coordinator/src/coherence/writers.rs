//! One writer per guest disk (decision 068).
//!
//! A node enters a file's [`WriterRecord`] when it opens the file for a guest. Whoever opens the file for writing first removes all
//! nodes that are absent. A node that returns without its session may continue only if it is still in the record.

use super::holders::Holders;
use super::sizes::Sizes;
use crate::backing::{BackingFs, WriterRecord};
use crate::request::{Call, Fail};
use crate::state::{Core, State};
use csv_proto::Open;
use csv_types::{FileId, NodeId};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an open waits for a writer that has returned to reclaim its locks.
const RECLAIM_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct Writers {
    pub(super) state: Arc<State>,
    pub(super) fs: Arc<BackingFs>,
    pub(super) holders: Holders,
    pub(super) sizes: Sizes,
}

impl Writers {
    /// Runs before a new open for writing takes effect.
    pub(crate) async fn displace_absent(&self, file: FileId, opener: NodeId) -> Result<(), Errno> {
        let mut others = WriterRecord::load(&self.fs, file)?.unwrap_or_default().nodes;
        others.remove(&opener);
        if others.is_empty() || self.state.options.read_only {
            return Ok(());
        }
        self.state.phases.grace_over().await;
        let deadline = Instant::now() + RECLAIM_WAIT;
        let _lock = loop {
            // A node that has just been cut off still has its session.
            let present =
                others.iter().copied().filter(|node| has_open(&self.state.lock(), *node, file)).collect();
            self.holders.query_nodes(file, present).await;
            let lock = self.state.locks.exclusive(file).await;
            // The opener would not see the image locks that such a node is about to reclaim.
            if !others.iter().any(|node| is_reclaiming(&self.state.lock(), *node, file)) {
                break lock;
            }
            if Instant::now() >= deadline {
                return Err(Errno::BUSY);
            }
        };
        self.update(file, |record, core| {
            // Sessions are missing for another reason then.
            if core.grace.is_some() || core.is_stopped {
                return Err(Errno::INTR);
            }
            record.nodes.retain(|node| {
                *node == opener || (has_open(core, *node, file) && !is_reclaiming(core, *node, file))
            });
            Ok(())
        })
    }

    /// Records an open handle as a guest disk. Returns true if the size that the node could not commit has been restored.
    pub(crate) async fn claim(&self, call: &Call, file: FileId, open: &Open) -> Result<bool, Fail> {
        let node = call.at.node;
        if self.state.options.read_only {
            return Ok(false);
        }

        let lock = self.state.locks.exclusive(file).await;
        let mut tail = None;
        self.update(file, |record, core| {
            let is_displaced = record.nodes.insert(node) && open.was_away;
            if is_displaced || core.sessions.of_call(call.at).is_none() {
                return Err(Errno::STALE);
            }
            core.opens.file_mut(file).is_guest_disk = true;
            record.tail = core.layouts.file(file).eof.map(|eof| eof.node).or(record.tail);
            tail = record.tail;
            Ok(())
        })?;
        let Some(size) = open.uncommitted_size.filter(|_| tail == Some(node)) else {
            return Ok(false);
        };
        // A failure costs the size, which the node reports as a lost write, but not the claim.
        Ok(self.sizes.flush_locked(&lock, file).is_ok()
            && self.fs.sizes().restore_logical_size(file, size) == Ok(true))
    }

    /// Runs under the file's lock, before `node` gets the end-of-file right.
    pub(crate) fn note_tail(&self, file: FileId, node: NodeId) -> Result<(), Errno> {
        match WriterRecord::load(&self.fs, file)? {
            Some(record) if record.tail != Some(node) => {
                WriterRecord { tail: Some(node), ..record }.store(&self.fs, file)
            }
            _ => Ok(()),
        }
    }

    fn update(
        &self,
        file: FileId,
        change: impl FnOnce(&mut WriterRecord, &mut Core) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let before = WriterRecord::load(&self.fs, file)?.unwrap_or_default();
        let mut after = before.clone();
        change(&mut after, &mut self.state.lock())?;
        if after == before { Ok(()) } else { after.store(&self.fs, file) }
    }
}

fn has_open(core: &Core, node: NodeId, file: FileId) -> bool {
    core.sessions.get(node).is_some_and(|session| !session.is_revoked) && core.opens.is_open_on(node, file)
}

fn is_reclaiming(core: &Core, node: NodeId, file: FileId) -> bool {
    has_open(core, node, file) && core.sessions.get(node).is_some_and(|session| !session.has_reclaimed)
}
